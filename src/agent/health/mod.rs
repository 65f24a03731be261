//! Health checks, for the agent and for `quorate run`.
//!
//! - [`status`]: the status that follows from a series of results

mod status;

pub use self::status::{HealthStatus, HealthTracker, Thresholds};
