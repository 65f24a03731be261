//! All commands of the table, checked together.
//!
//! - [`model`]: the rules, written as plainly as possible. The simulation uses it too.
//! - `inputs`: random log commands with every input
//! - `conformance`: the table gives the model's results, at the cost that was admitted

#[cfg(test)]
mod conformance;
#[cfg(test)]
pub mod inputs;
#[cfg_attr(
    not(feature = "model"),
    allow(dead_code, reason = "only the simulation needs all of it")
)]
pub mod model;
