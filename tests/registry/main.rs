//! The registry in one process: its model, its protocols, its links.

mod decoders;
mod delivery;
mod feed;
mod golden;
mod gossip;
mod handshake;
mod net;
mod raft;
mod rpc;
mod secure_links;
