//! The Rust client, against scripted servers and real nodes.

mod keep_alive;
mod messaging;
mod nodes;
mod watching;
