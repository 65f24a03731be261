//! Links between nodes, over real sockets.

mod bounds;
mod handshake;
mod incarnations;
mod links;
pub mod rpc;
mod secure_links;
