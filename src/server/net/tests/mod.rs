//! Links between nodes, over real sockets.

mod handshake;
mod links;
pub mod rpc;
mod secure_links;
