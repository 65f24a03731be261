//! The Rust client against real nodes, and the clients for Elixir and Python.
//!
//! Tests start in the order of their names. Those of Elixir and Python are the longest, so it
//! matters that they start early.

pub mod elixir;
mod inboxes;
mod nodes;
mod python;
