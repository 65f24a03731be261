//! The `cp` registry: one replicated table, agreed upon by Raft (openraft) and kept on disk (sled).
//!
//! To follow a registration, read in this order:
//!
//! - [`registry`]: the interface, and how a request reaches the leader
//! - [`forward`]: requests from a follower to the leader
//! - [`batcher`]: combines concurrent requests into batches
//! - [`admission`]: what the leader checks before it proposes a log command
//! - [`backlog`]: limits what is proposed and not applied yet
//! - [`propose`]: writes commands to the Raft log
//! - [`log`]: keeps the log in memory and on disk
//! - [`network`] and [`rpc`]: the sending and the receiving side of Raft's [`message`]s
//! - [`state_machine`]: applies each log entry's content, a [`log_command`], to the [`table`]
//!
//! The other modules:
//!
//! - [`reads`]: when this node's state is new enough for a linearizable read
//! - [`watch`]: streams of changes
//! - [`lease`]: renews and expires leases
//! - [`leadership`]: who leads, and whether this node is in contact with the leader
//! - [`election`]: when this node campaigns, votes, sends heartbeats and resigns
//! - [`staleness`]: how old this node's state may be
//! - [`members`]: adds and removes nodes
//! - [`snapshot`] and [`snapshot_format`]: the whole table on disk
//! - [`disk_budget`]: how much of the disk the log and the snapshots may use
//! - [`trim`]: when a snapshot is taken and the log is purged
//! - [`backup`]: backup and restore
//! - [`node`]: configuration, status and shutdown
//! - [`startup`]: how all these parts are put together
//! - [`types`]: the types that openraft works with, and their [`encoding`]

mod admission;
pub mod backlog;
pub mod backup;
pub mod batcher;
pub mod disk_budget;
pub mod election;
pub mod encoding;
pub mod forward;
pub mod leadership;
pub mod lease;
pub mod log;
pub mod log_command;
pub mod members;
pub mod message;
pub mod network;
pub mod node;
pub mod propose;
pub mod reads;
pub mod registry;
pub mod rpc;
pub mod snapshot;
pub mod snapshot_format;
pub mod staleness;
mod startup;
pub mod state_machine;
pub mod table;
pub mod trim;
pub mod types;
pub mod watch;

#[cfg(test)]
mod tests;

#[cfg(any(test, feature = "injected-bugs"))]
pub use leadership::Timing;
pub use log::durable::RaftStartError;
pub use node::{RaftConfig, RaftNode};
pub use registry::RaftRegistry;
pub use startup::start;
