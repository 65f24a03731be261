//! The Rust client, against scripted servers and real nodes.

mod elections;
mod keep_alive;
mod messaging;
mod nodes;
mod recovery;
mod watching;
