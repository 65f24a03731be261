//! The Rust client, against scripted servers and real nodes, and the clients for Elixir and Python.
//!
//! Tests start in the order of their names. Those of Elixir and Python are the longest, so it
//! matters that they start early.

pub mod elixir;
mod keep_alive;
mod messaging;
mod nodes;
mod python;
mod watching;
