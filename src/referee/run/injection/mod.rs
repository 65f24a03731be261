//! Injects the [faults](crate::shared::faults) of a plan into a running system.
//!
//! - [`nemesis`]: aims the plan at the system's leader, and carries it out
//! - [`execute`]: begins and ends one action
//! - [`probes`]: checks that a partition has taken effect

pub mod execute;
pub mod nemesis;
pub mod probes;
