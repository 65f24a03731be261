//! Raft's traffic between nodes, and the changes of the cluster's membership.
//!
//! The openraft library implements the Raft algorithm, and leaves the network to us. Sending:
//!
//! - [`message`]: the messages, and their encoding
//! - [`network`]: turns openraft's calls into requests to a peer
//! - [`connection`]: one outgoing connection, which matches responses to requests
//! - [`window`]: when the leader may send its next entries
//! - [`pool`], [`standby`]: keep the connections open that the next leader will need
//!
//! Receiving:
//!
//! - [`inbox`]: reads requests, and merges those that have queued up
//! - [`validate`]: rejects messages that would harm openraft
//! - [`rpc`]: handles each request, and responds
//!
//! Measuring:
//!
//! - [`progress`]: how long a member has been stuck in the leader's log
//! - [`staleness`]: how old this node's state may be
//!
//! Changing the membership:
//!
//! - [`plan`]: which changes are allowed
//! - [`members`]: carries out a change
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
