//! The Rust client against real nodes, and the clients for Elixir and Python.
//!
//! Tests start in alphabetical order, and the Elixir and Python tests take longest, so the name of
//! this module should sort early.

mod access_files;
mod elixir;
mod handlers;
mod inboxes;
mod nodes;
mod python;
