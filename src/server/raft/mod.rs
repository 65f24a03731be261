//! The `cp` registry: one replicated table, agreed upon by Raft (openraft) and kept on disk (sled).
//!
//! To follow a registration, read in this order:
//!
//! - [`registry`]: the interface, which hands each request to the part that serves it
//! - [`requests`]: routes, batches and proposes commands, and serves reads and watches
//! - [`storage`]: the log and the snapshots
//! - [`replication`]: Raft's messages, and changes of the membership
//! - [`state_machine`]: applies each entry's [`log_command`] to the [`table`]
//!
//! The other modules:
//!
//! - [`election`]: who leads, and when this node campaigns, votes, sends heartbeats and resigns
//! - `gauges`: read-only views for the simulation
//! - `handles`: the shared state from which the parts are built
//! - [`lease`]: renews and expires leases
//! - [`node`]: configuration, status and shutdown
//! - [`proposal`]: a log command in its encoded form
//! - [`startup`]: how all these parts are put together
//! - [`types`]: the types that openraft works with

pub mod election;
#[cfg(any(test, feature = "injected-bugs"))]
pub mod gauges;
mod handles;
pub mod lease;
pub mod log_command;
pub mod node;
pub mod proposal;
pub mod registry;
pub mod replication;
pub mod requests;
mod startup;
pub mod state_machine;
pub mod storage;
pub mod table;
pub mod types;

#[cfg(test)]
mod tests;

#[cfg(any(test, feature = "injected-bugs"))]
pub use election::leadership::Timing;
pub use node::{RaftConfig, RaftNode};
pub use registry::RaftRegistry;
pub use startup::start;
pub use storage::log::durable::RaftStartError;
