//! One node of Quorate: the registries `cp` (Raft) and `ap` (gossip) behind one HTTP API, and one
//! port for all traffic between nodes. `quorate serve` is a thin shell around this crate.
//!
//! ```no_run
//! use clap::Parser;
//! use quorate_server::{Config, RunningNode, ServeArgs, World};
//!
//! #[derive(Parser)]
//! struct Flags {
//!     #[command(flatten)]
//!     serve: ServeArgs,
//! }
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! // A cluster of one node.
//! let flags = Flags::parse_from(["node", "--http", "127.0.0.1:7401", "--data", "node-1"]);
//! let node = RunningNode::start(Config::try_from(flags.serve)?, World::system()).await?;
//! println!("{}", node.greeting());
//! tokio::signal::ctrl_c().await?;
//! node.stop().await;
//! # Ok(()) }
//! ```
//!
//! [`ServeArgs`] has all settings. [`restore`] makes the first node of a new cluster from a backup.
//! To read the code, begin with `docs/architecture.md` in the repository.

// These macros wait for the reader of the output. `log_queue` does not.
#![cfg_attr(not(test), deny(clippy::print_stderr, clippy::print_stdout))]
// Unit tests run in the real world. `clippy.toml` is for the node.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod budget;
mod cluster;
mod delivery;
mod feed;
mod flaws;
mod gossip;
mod http;
mod live_page;
mod log_queue;
mod messages;
mod metrics;
mod net;
mod node;
mod panics;
mod raft;
mod registry;
mod room;
mod service;
mod world;

#[cfg(test)]
mod tests;

// The simulation shares `tests/clusters/` with the unit tests, so those files name this crate.
#[cfg(test)]
extern crate self as quorate_server;

pub use crate::http::message_body;
pub use crate::log_queue::{LogQueue, STDERR, STDOUT};
pub use crate::net::identity::{RELEASE, Versions};
pub use crate::node::config::{Config, ConflictPolicy, LogFormat, ServeArgs};
pub use crate::node::flags::{host_pattern, node_name, number, peer_address};
pub use crate::node::identity::StoredIdentity;
pub use crate::node::memory::{cgroup_limit, purge_in_background};
pub use crate::node::node::RunningNode;
pub use crate::node::restore::{RESTORED_REVISION_MAX, Restored, Source, VerifiedBackup, restore, verify_backup};
pub use crate::panics::end_process_on_panic;
pub use crate::raft::backup::{BackupCheck, BackupDefect, BackupError, BackupHead};
pub use crate::service::{AUDIT, Rights, create_credential};
pub use crate::world::World;

pub mod identity {
    pub use crate::node::identity::read;
}

/// For this project's tests and benchmarks. Anything here may change in any release.
#[doc(hidden)]
pub mod internals {
    pub use crate::budget::Budget;
    pub use crate::cluster::{Backup, ChangeRefusal, Cluster, MembershipChange, MembershipOutcome};
    pub use crate::delivery::MessageRouter;
    pub use crate::feed::{Feed, FollowError, Gone, Reader};
    pub use crate::messages::{Delivery, InboxQueue, InboxReader, Messaging};
    pub use crate::metrics::Meter;
    pub use crate::registry::{
        CommandFailure, CommandOptions, HistoryCheck, KeepAlive, QueryFailure, QueryOptions, Registry, WatchFailure,
        WatchItem, WatchStream,
    };

    #[cfg(feature = "flaws")]
    pub mod flaws {
        pub use crate::flaws::Flaw;
        pub use crate::node::flaws::registry::FlawedRegistry;
    }

    pub mod gossip {
        #[cfg(feature = "flaws")]
        pub use crate::gossip::GossipFlaws;
        pub use crate::gossip::{GossipConfig, GossipNode, start};
    }

    pub mod http {
        pub use crate::budget::ConnectionLimits;
        pub use crate::http::{
            HttpApi, HttpState, MAX_IN_FLIGHT_DEFAULT, MAX_STREAMS_DEFAULT, ServeOptions, router, serve, serve_with,
        };
        pub use crate::service::{Backends, Credentials, Principal, Service, WriteOptions};
    }

    pub mod net {
        pub use crate::net::cluster_key::ClusterKeys;
        pub use crate::net::fault::{Direction, FaultTable, InjectedFault};
        pub use crate::net::handshake::{Hello, HelloReply};
        pub use crate::net::identity::NextVersion;
        pub use crate::net::link::{FRAME_LEN_MAX, Link, encode_frame, read_frame, to_payload};
        pub use crate::net::links::{DialError, Links, NodeIdentity, NodeInfo, PeerSecurity, Purpose};
        pub use crate::net::rpc::{LateAnswer, RpcClient, RpcError};
        pub use crate::net::tls::{PeerTls, certificate_name};
        pub use crate::node::identity::{BootstrapProposal, ClusterRecord};
        pub use crate::node::seeds::{EmptyNode, SeedAnswer, SeedQuestion, ask};

        pub mod rpc {
            pub use crate::net::rpc::{client, serve};
        }
    }

    pub mod world {
        pub use crate::node::config::Thresholds;
        pub use crate::world::clock::{Clock, SystemClock};
        pub use crate::world::disk::{Database, DatabaseError, DatabaseRow, Disk, DiskFile, DiskSpace};
        pub use crate::world::network::{
            BoundAddress, CallerListener, CallerStream, IncomingStream, ReadHalf, StreamListener, SystemTransport,
            Transport, WriteHalf,
        };
        pub use crate::world::system_disk::SystemDisk;
        pub use crate::world::threads::{BlockingWork, Threads};
    }

    pub mod raft {
        pub use crate::net::identity::PROTOCOL_VERSION;
        pub use crate::raft::backlog::BACKLOG_BYTES_MAX;
        pub use crate::raft::backup::{BackupDraft, BackupError};
        pub use crate::raft::disk_budget::DiskRoom;
        pub use crate::raft::encoding::Encodable;
        pub use crate::raft::forward::{ForwardReply, ForwardRequest, Forwarder, NOT_LEADER};
        pub use crate::raft::leadership::{Contacts, LeaderStatus};
        pub use crate::raft::lease::timers::{LeaseTimers, TimerState};
        pub use crate::raft::log::durable::{Barrier, DataOwner, Fdatasync, SledDatabase};
        pub use crate::raft::log::gap_check::{GapCheck, LogEnd};
        pub use crate::raft::log::journal::Journal;
        pub use crate::raft::log::layout::{ChunkWriter, DATA_FORMAT, JOURNAL, META, PURGED, chunk_key, piece_key};
        pub use crate::raft::log::store::{CloseSignal, LogLimits, LogStore};
        pub use crate::raft::message::{LeaderReport, RaftRequest, RaftResponse, SmallRequest};
        pub use crate::raft::network::{NetworkFactory, PeerClient};
        pub use crate::raft::node::{RaftInsight, end_node_when_raft_fails};
        pub use crate::raft::propose::note;
        pub use crate::raft::reads::{Rounds, rounds};
        pub use crate::raft::rpc::LogProgress;
        pub use crate::raft::snapshot::{Snapshot, SnapshotData, SnapshotStore};
        pub use crate::raft::snapshot_format::{SNAPSHOT_VERSION, SnapshotContent};
        pub use crate::raft::state_machine::{Raft, StateMachine};
        pub use crate::raft::step::Step;
        pub use crate::raft::table::{ENDED_KEPT_MAX, Events, LeaseEvent, RELEASES_PER_EVENT_MAX, Table};
        pub use crate::raft::types::{
            ClusterMember, LogEntry, LogId, Proposal, RaftMembership, STEP_VERSION, SnapshotMeta, StoredMembership,
            TypeConfig, Vote,
        };
        pub use crate::raft::watch::{RaftWatch, WatchSource};
        pub use crate::raft::{RaftConfig, RaftNode, RaftRegistry, RaftStartError, Timing, start};

        pub mod backup {
            pub use crate::raft::backup::{read, read_survivor};
        }

        pub mod forward {
            pub use crate::raft::forward::{decode_requests, decode_results, encode_requests, encode_results, serve};
        }

        pub mod journal {
            pub use crate::raft::log::journal::LEN;
        }

        pub mod rpc {
            pub use crate::raft::message::{
                decode_request, decode_response, encode_append, encode_heartbeat, encode_piece, encode_response,
                encode_small,
            };
            pub use crate::raft::rpc::{check_append, check_request, check_response};
        }

        pub mod snapshot_format {
            pub use crate::raft::snapshot_format::{decode, encode};
        }
    }
}

/// True in test builds, which can inject bugs and speak a made-up next protocol version.
const FLAWS: bool = cfg!(feature = "flaws");
