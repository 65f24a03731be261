//! Raft's traffic between nodes, and the nodes that take part in it.
//!
//! - [`message`]: the messages, and their encoding
//! - [`network`]: the sending side
//! - [`rpc`]: the receiving side
//! - [`staleness`]: how old this node's state may be
//! - [`members`]: adds and removes nodes

pub mod members;
pub mod message;
pub mod network;
pub mod rpc;
pub mod staleness;
