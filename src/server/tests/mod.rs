//! Tests of the top-level modules and of several layers together, and the helpers that the
//! `tests` directories of this crate share. The system suites use [`clusters`] too.

pub mod clusters;
#[cfg(test)]
mod decoders;
#[cfg(test)]
mod delivery;
#[cfg(test)]
mod feed;
pub mod fuzzing;
#[cfg(test)]
mod golden;
#[cfg(test)]
pub mod memory_registry;
