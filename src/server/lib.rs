//! One node of Quorate: the registries `cp` (Raft) and `ap` (gossip) behind one HTTP API, and one
//! port for all traffic between nodes. `quorate serve` is a thin shell around this crate.
//!
//! ```no_run
//! use clap::Parser;
//! use quorate_server::{Config, RunningNode, ServeArgs, Env};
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
//! let node = RunningNode::start(Config::try_from(flags.serve)?, Env::system()).await?;
//! node.opened().await;
//! println!("{}", node.greeting());
//! tokio::signal::ctrl_c().await?;
//! node.stop().await;
//! # Ok(()) }
//! ```
//!
//! [`ServeArgs`] has all settings. [`restore`] makes the first node of a new cluster from a backup.
//! To read the code, begin with `docs/internals/architecture.md` in the repository.

// `println!` and `eprintln!` block if nobody reads the output. Use `STDERR` instead.
#![cfg_attr(not(test), deny(clippy::print_stderr, clippy::print_stdout))]
// `clippy.toml` forbids direct use of the clock, the disk, the network and threads, so that the
// simulation can replace them (see `env`). Unit tests may use the real ones.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod cluster;
mod credentials;
mod delivery;
mod env;
mod feed;
mod gossip;
mod http;
mod limits;
mod live_page;
mod messages;
mod metrics;
mod net;
mod node;
mod panics;
mod raft;
mod registry;
mod service;
mod trust;

#[cfg(any(test, feature = "injected-bugs"))]
mod tests;

pub use quorate_table::{ClusterCredentials, FIRST_REVISION_MAX, Rights, TokenHash};

pub use crate::credentials::{
    CredentialsFile, check_not_token, create_credential, credential_line, generate_token,
    parse_token_id,
};
pub use crate::env::Env;
pub use crate::http::message_body;
pub use crate::metrics::AUDIT;
pub use crate::net::identity::{RELEASE, Versions};
pub use crate::node::config::{Config, ConflictPolicy, LogFormat, ServeArgs};
pub use crate::node::flags::{host_pattern, node_name, peer_address};
pub use crate::node::identity::StoredIdentity;
pub use crate::node::memory::{cgroup_limit, purge_in_background};
pub use crate::node::node::RunningNode;
pub use crate::node::restore::{Restored, Source, VerifiedBackup, restore, verify_backup};
pub use crate::panics::end_process_on_panic;
pub use crate::raft::storage::backup::{BackupCheck, BackupDefect, BackupError, BackupHeader};
pub use crate::service::AUDIT_WRITES;

/// Reads which node a data directory belongs to, without starting that node.
pub mod identity {
    pub use crate::node::identity::read;
}

/// Private parts that tests outside this crate need: the simulation, and the few tests that run the
/// real program or the referee (the consistency checker in `src/referee`). A test that needs any
/// other private part belongs in this crate.
#[cfg(any(test, feature = "injected-bugs"))]
#[doc(hidden)]
pub mod internals {
    pub use crate::cluster::{MembershipChange, MembershipOutcome, MembershipRejection};
    pub use crate::feed::Feed;
    pub use crate::http::ClientInsight;
    pub use crate::limits::Budget;
    pub use crate::registry::{
        CommandFailure, CommandOptions, KeepAlive, QueryFailure, QueryOptions, Registry,
        WatchFailure, WatchStream,
    };
    pub use crate::tests::{clusters, fuzzing};

    pub mod injected_bugs {
        pub use crate::node::injected_bugs::registry::BuggyRegistry;
    }

    pub mod gossip {
        pub use crate::gossip::{GossipConfig, GossipNode, start};
    }

    pub mod net {
        pub use crate::net::connection::{Connection, encode_frame, to_payload};
        pub use crate::net::fault::{Direction, FaultTable, InjectedFault};
        pub use crate::net::handshake::hello::{Hello, HelloReply};
        pub use crate::net::identity::{NodeIdentity, NodeInfo, Purpose};
        pub use crate::net::link_table::{LinkReport, Measurement};
        pub use crate::net::shared::DialError;
        pub use crate::net::transport::PeerTransport;
        pub use crate::node::identity::{BootstrapProposal, ClusterRecord};
        pub use crate::node::joining::seeds::{EmptyNode, SeedRequest, SeedResponse, ask};
    }

    pub mod env {
        pub use crate::env::clock::Clock;
        pub use crate::env::disk::{
            Database, DatabaseError, DatabaseRow, Disk, DiskFile, DiskSpace,
        };
        pub use crate::env::network::{
            BoundAddress, ClientListener, ClientStream, IncomingStream, ReadHalf, StreamListener,
            Transport, WriteHalf,
        };
        pub use crate::env::system_disk::SystemDisk;
        pub use crate::env::threads::{BlockingWork, Threads};
        pub use crate::node::config::Thresholds;
    }

    pub mod raft {
        pub use crate::cluster::ClusterMember;
        pub use crate::limits::BACKLOG_BYTES_MAX;
        pub use crate::net::identity::{PROTOCOL_VERSION, PROTOCOL_VERSION_MIN};
        pub use crate::raft::election::contacts::Contacts;
        pub use crate::raft::election::driver::campaign;
        pub use crate::raft::gauges::RaftGauges;
        pub use crate::raft::node::{RaftInsight, openraft_config};
        pub use crate::raft::replication::message::{
            AppendResponse, RaftRequest, RaftResponse, SmallRequest,
        };
        pub use crate::raft::requests::forward::{ForwardRequest, Forwarder};
        pub use crate::raft::state_machine::{Raft, StateMachine};
        pub use crate::raft::storage::disk_budget::DiskCapacity;
        pub use crate::raft::storage::log::durable::{Barrier, Fdatasync, SledDatabase};
        pub use crate::raft::storage::log::store::{CloseSignal, LogLimits, LogStore};
        pub use crate::raft::storage::snapshot::{Snapshot, SnapshotData, SnapshotStore};
        pub use crate::raft::types::{
            LogEntry, LogId, RaftMembership, SnapshotMeta, StoredMembership, TypeConfig, Vote,
        };
        pub use crate::raft::{RaftConfig, RaftNode, RaftRegistry, RaftStartError, Timing, start};

        pub mod backup {
            pub use crate::raft::storage::backup::read;
        }

        pub mod forward {
            pub use crate::raft::requests::forward::{
                ForwardReply, ForwardResult, decode_requests, decode_results, encode_requests,
            };
        }

        pub mod rpc {
            pub use crate::raft::replication::message::{
                decode_request, decode_response, encode_append, encode_response, encode_small,
            };
        }
    }
}
