//! Health checks, for the agent and for `quorate run`.
//!
//! - [`probe`]: one request or connection, and its result
//! - [`grpc`]: the request of a gRPC probe
//! - [`hosts`]: the addresses of the hosts that are probed
//! - [`tls_advice`]: what to do about an error of TLS
//! - [`status`]: the status that follows from a series of results

mod grpc;
mod hosts;
mod probe;
mod status;
mod tls_advice;

pub(crate) use self::hosts::with_addresses;
pub use self::probe::{GrpcProbe, HealthProbe, HttpProbe, InvalidProbe, ProbeResult, Redirects};
pub use self::status::{HealthStatus, HealthTracker, Thresholds};
