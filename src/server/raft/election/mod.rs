//! Elections, heartbeats and resignation.
//!
//! - [`machine`]: all decisions, as a state machine without I/O. Read this file first.
//! - `tests/scripts/`: golden scripts that show those decisions over time
//! - [`ranking`]: which voter should lead, also without I/O
//! - [`fitness`]: which members work, and the other facts for that ranking
//! - [`disk_lag`]: how far one voter's disk is behind those of the others
//! - [`driver`]: feeds the state machine, and executes its effects with openraft
//! - [`timing`]: the configured timeouts
//! - [`contacts`]: what this node has last heard from each peer
//! - [`suspicion_timeout`]: how long a leader may be silent, given its recent punctuality
//! - [`leadership`]: who leads, and whether this node is in contact with a majority
//! - [`status`]: reports to watchers when this node has lost contact with the leader
//! - `tests/system/simulation/openraft_assumptions.rs`, at the root of the repository: the
//!   undocumented behaviour that the driver relies on

pub mod contacts;
mod disk_lag;
pub mod driver;
pub mod fitness;
pub mod leadership;
pub mod machine;
pub mod ranking;
pub mod status;
mod suspicion_timeout;
pub mod timing;

#[cfg(test)]
mod tests;
