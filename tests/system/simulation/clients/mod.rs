//! The clients that use a cluster while a seed injects its faults.
//!
//! - [`applications`]: the referee's applications, which use the real client library
//! - [`guarantees`]: what those applications may rely on
//! - [`faults`]: pauses and partitions of a client's own machine
//! - [`api`]: a client that sends every route and option of the API
//! - [`greedy`], [`bulk`]: clients that take more than their share
//! - [`abandoned`]: a client that never renews its leases
//! - [`revocations`]: an admin who creates and revokes access tokens

pub mod abandoned;
pub mod api;
pub mod applications;
pub mod bulk;
pub mod faults;
pub mod greedy;
mod guarantees;
pub mod revocations;
