//! Connections between nodes.
//!
//! To follow a message from one node to another, read in this order:
//!
//! - [`fault`]: links that a test has cut, slowed down or made lossy
//! - [`identity`]: what a node says of itself, and the versions of the protocol
//! - [`link`]: one connection, cut into frames
//! - [`links`]: all connections of a node, dialled and accepted
//! - [`unproven`]: the limit of connections that may come from anybody
//! - [`handshake`]: the first frames of a connection, by which two nodes get to know each other
//! - [`peers`]: the peers that are admitted, and those that were rejected or removed
//! - [`tls`]: certificates, and mutual TLS between nodes
//! - [`cluster_key`]: the key that all nodes share
//! - [`rpc`]: many requests and their answers over one connection
//! - [`batch_timer`]: when waiting calls go on in one batch

pub mod batch_timer;
pub mod cluster_key;
pub mod fault;
pub mod handshake;
pub mod identity;
pub mod link;
pub mod links;
pub mod peers;
pub mod rpc;
pub mod tls;
mod unproven;

#[cfg(test)]
pub mod tests;
