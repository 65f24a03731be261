//! The `ap` registry: every node answers at once, and the nodes agree later.
//!
//! The core decides without clock, socket or disk, and the runtime carries out what the core
//! returns as effects: so a simulation runs the same protocol. To follow a registration, read in
//! this order:
//!
//! - [`registry`]: what callers see
//! - [`core`]: one step: a command, message or timer in, effects out
//! - [`commands`]: register, join, and their ends
//! - [`leases`]: keep-alives, and the timers of this node
//! - [`replica`]: this node's copy of the replicated state, which is in [`crdt`]
//! - [`sync`]: how peers get what they lack, in [`message`]s that `validate` checks
//! - `heartbeats`, [`contacts`]: which processes are alive; `certainty`: whether that is enough
//! - [`conflicts`], `garbage`: what nodes clean up after a partition or the end of a lease
//! - `runtime`, `tasks`, `connection`: the core's surroundings
//! - `watch`: what watchers get, made by `events`; `revision`: where they resume

mod certainty;
mod clock;
pub mod commands;
pub mod conflicts;
mod connection;
pub mod contacts;
pub mod core;
pub mod crdt;
pub mod effects;
mod entry_scan;
mod events;
pub mod flaws;
mod garbage;
mod heartbeats;
pub mod leases;
pub mod message;
mod node;
mod operation_log;
mod registry;
pub mod replica;
mod revision;
mod runtime;
mod send_queue;
pub mod sync;
mod tasks;
mod validate;
mod waiters;
mod watch;

pub use clock::{HybridClock, Now};
pub use flaws::GossipFlaws;
pub use node::{GossipConfig, GossipNode, GossipStartError, start};
