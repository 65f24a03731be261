//! Health checks, for the agent and for `quorate run`.
//!
//! - [`probe`]: one HTTP request or TCP connection, and its result
//! - [`hosts`]: the addresses of the hosts that are probed
//! - [`status`]: the status that follows from a series of results

mod hosts;
mod probe;
mod status;

pub(crate) use self::hosts::with_addresses;
pub use self::probe::{HealthProbe, HttpProbe, InvalidProbe, ProbeResult, Redirects};
pub use self::status::{HealthStatus, HealthTracker, Thresholds};
