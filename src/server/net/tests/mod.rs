//! Connections between nodes, over real sockets.

mod bounds;
mod handshake;
mod incarnations;
pub mod rpc;
mod secure_connections;
mod transport;
