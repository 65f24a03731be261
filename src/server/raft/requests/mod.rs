//! The path of a client's request, from this node to the leader and into the log.
//!
//! - [`forward`]: requests from a follower to the leader
//! - [`batcher`]: combines concurrent requests into batches
//! - [`admission`]: what the leader checks before it proposes a command
//! - [`propose`]: writes commands to the Raft log
//! - [`reads`]: when this node's state is new enough for a linearizable read
//! - [`watch`]: streams of changes

pub mod admission;
pub mod batcher;
pub mod forward;
pub mod propose;
pub mod reads;
pub mod watch;
