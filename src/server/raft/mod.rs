//! The `cp` registry: one table of names, groups and leases, which Raft (openraft) replicates and
//! sled keeps on disk. It stays consistent during a network partition, because only the side with a
//! majority accepts writes.
//!
//! A write goes to the leader, which appends it to the log. Once a majority has stored the log
//! entry, every node applies it to its own table. To follow a registration, read in this order:
//!
//! - [`registry`]: the interface, which hands each request to the part that serves it
//! - [`requests`]: routes, batches and proposes commands, and serves reads and watches
//! - [`storage`]: the log and the snapshots
//! - [`replication`]: Raft's messages, and changes of the membership
//! - [`state_machine`]: applies each entry to the table, which is the crate [`quorate_table`]
//!
//! The other modules:
//!
//! - [`credentials`]: reads and writes the cluster's credentials
//! - [`election`]: who leads, and when this node campaigns, votes, sends heartbeats and resigns
//! - `gauges`: read-only views for the simulation
//! - `handles`: the shared state from which the parts are built
//! - [`lease`]: renews and expires leases
//! - [`node`]: configuration, status, backups and shutdown
//! - `semaphores`: tells the waiters of a semaphore their turn
//! - [`startup`]: how all these parts are put together
//! - [`types`]: the types that openraft works with
//! - `waiting_requests`: wakes the requests that wait for a name

pub mod credentials;
pub mod election;
#[cfg(any(test, feature = "injected-bugs"))]
pub mod gauges;
mod handles;
pub mod lease;
pub mod node;
pub mod registry;
pub mod replication;
pub mod requests;
mod semaphores;
mod startup;
pub mod state_machine;
pub mod storage;
pub mod types;
mod waiting_requests;

#[cfg(test)]
mod tests;

#[cfg(any(test, feature = "injected-bugs"))]
pub use election::timing::Timing;
pub use node::{RaftConfig, RaftNode};
pub use registry::RaftRegistry;
pub use startup::start;
pub use storage::log::durable::RaftStartError;
