//! The runtime of the `ap` registry: every node responds immediately, and the nodes agree later.
//!
//! The protocol is in [`quorate_gossip`], whose core decides without a clock, socket or disk. This
//! module supplies them, and carries out the effects that the core returns. In reading order:
//!
//! - [`node`]: starts and stops the registry
//! - [`registry`]: executes the requests of clients
//! - [`waiters`]: the requests that wait for peers
//! - [`runtime`]: the lock around the core, and its effects
//! - [`tasks`], [`connection`], [`send_queue`]: the timer, and the connections to peers
//! - [`watch`]: the streams of events for watchers
//! - [`clock_mark`]: the only state that `ap` keeps on disk

mod clock_mark;
mod connection;
mod node;
mod registry;
mod runtime;
mod send_queue;
mod tasks;
mod waiters;
mod watch;

#[cfg(test)]
mod tests;

pub use node::{GossipConfig, GossipNode, GossipStartError, start};
