//! Raft's traffic between nodes, and the nodes that take part in it.
//!
//! - [`message`]: the messages, and their encoding
//! - [`validate`]: the checks of what peers send
//! - [`connection`], [`pool`], [`network`]: the sending side
//! - [`window`]: when the leader may send its next entries
//! - [`inbox`], [`rpc`]: the receiving side
//! - [`progress`]: how long the leader's entries have been pending
//! - [`staleness`]: how old this node's state may be
//! - [`standby`]: keeps the connections open that the next leader will need
//! - [`plan`]: which changes of the membership are allowed
//! - [`members`]: adds and removes nodes
//! - [`autopilot`]: promotes new nodes and removes dead ones, without an operator

pub mod autopilot;
pub mod connection;
pub mod inbox;
pub mod members;
pub mod message;
pub mod network;
mod plan;
pub mod pool;
pub mod progress;
pub mod rpc;
pub mod staleness;
pub mod standby;
pub mod validate;
pub mod window;
