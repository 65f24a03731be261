//! The path of a client's request, from this node to the leader and into the log.
//!
//! - [`router`]: finds the leader, and retries while the leadership changes
//! - [`forward`]: requests from a follower to the leader
//! - [`frozen`]: the encoding of forwarded keep-alives, and of failures
//! - [`batcher`]: combines concurrent requests into batches
//! - [`leader`]: hands each request at the leader to the part that executes it
//! - [`admission`]: what the leader checks before it proposes a command
//! - [`quorum_disks`]: how much space the disks of a quorum have
//! - [`propose`]: writes commands to the Raft log
//! - [`reads`]: when this node's state is new enough for a linearizable read
//! - [`waits`]: requests that wait in the queue of a name
//! - [`history`]: where a client's position is in this node's history
//! - [`watch`]: streams of changes
//! - [`state_pages`]: the entries with which such a stream may begin

pub mod admission;
pub mod batcher;
pub mod forward;
pub mod frozen;
pub mod history;
pub mod leader;
pub mod propose;
pub mod quorum_disks;
pub mod reads;
pub mod router;
mod state_pages;
pub mod waits;
pub mod watch;
