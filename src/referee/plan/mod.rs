//! Decides before a run which fault comes when. A plan comes from a seed or from a file, and needs
//! no running system.
//!
//! - [`fault_plan`]: the plan, and how a seed and the kinds in `--faults` determine it
//! - [`stress`]: plans many short faults
//! - [`scenario`]: reads a plan from a file that a user wrote

pub mod fault_plan;
pub mod scenario;
pub mod stress;
