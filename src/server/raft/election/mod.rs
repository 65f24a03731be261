//! Elections, heartbeats and resignation.
//!
//! - [`machine`]: all decisions, as a state machine without I/O. Read this file first.
//! - `tests/scripts/`: golden scripts that show those decisions over time
//! - [`disk_lag`]: how far the leader's disk is behind those of its followers
//! - [`fitness`]: which members work, and which voter should lead
//! - [`driver`]: feeds the state machine, and executes its effects with openraft
//! - [`leadership`]: who leads, and whether this node is in contact with a majority
//! - [`status`]: the same, as watchers see it
//! - `tests/system/simulation/openraft_assumptions.rs`, at the root of the repository: the
//!   undocumented behaviour that the driver relies on

mod disk_lag;
pub mod driver;
mod fitness;
pub mod leadership;
pub mod machine;
pub mod status;

#[cfg(test)]
mod tests;
