//! Connections between nodes.
//!
//! To follow a message from one node to another, read in this order:
//!
//! - [`fault`]: partitions, delays and packet loss that a test has injected
//! - [`identity`]: how a node describes itself, and the protocol versions
//! - [`connection`]: one framed connection
//! - [`dialer`]: host names, and their last known addresses
//! - [`transport`]: all connections of a node, dialled and accepted
//! - [`shared`]: what a node knows about its peers, which every handshake consults
//! - [`unauthenticated`]: the limit on unauthenticated connections
//! - [`handshake`]: the first frames of a connection, in which two nodes identify each other
//! - [`incoming`]: the limit on accepted connections
//! - [`peers`]: the peers that are admitted, and those that were rejected or removed
//! - [`advice`]: what the operator of a rejected node should do
//! - [`security`]: closes the connections whose CA or key is withdrawn
//! - [`tls`]: certificates, and mutual TLS between nodes
//! - [`tls_stream`]: TLS over the two halves of a stream
//! - [`cluster_key`]: the key that all nodes share
//! - [`link_table`], [`link_monitor`], [`link_responder`]: which links work, and how to tell
//! - [`rpc`]: requests and responses, multiplexed over one connection
//! - [`batch_timer`]: when pending requests are sent as one batch

pub mod advice;
pub mod batch_timer;
pub mod cluster_key;
pub mod connection;
mod dialer;
pub mod fault;
pub mod handshake;
pub mod identity;
mod incoming;
pub mod link_monitor;
mod link_responder;
pub mod link_table;
pub mod peers;
pub mod rpc;
pub mod security;
pub mod shared;
pub mod tls;
mod tls_stream;
pub mod transport;
mod unauthenticated;

#[cfg(test)]
pub mod tests;
