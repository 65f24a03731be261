//! Tests of the top-level modules and of several layers together, and the helpers that the
//! `tests` directories of this crate share.

#[path = "../../../tests/clusters/mod.rs"]
pub mod clusters;
mod decoders;
mod delivery;
mod feed;
mod golden;
pub mod memory_registry;
