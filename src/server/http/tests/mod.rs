//! The HTTP API on a real socket, in front of in-memory registries.
//!
//! Most files test one subject. These files hold what the tests share, in reading order:
//!
//! - `support.rs`: scripted registries, a fixed cluster, and a server in front of them.
//! - `tenants.rs`: an API with two credentials, for the tests of fairness.
//! - `subjects.rs`: the registries that the suite in `guarantees.rs` runs against.
//! - `arbitrary.rs`: generators for the property tests.

mod acquire;
mod admission;
mod api;
mod arbitrary;
mod batch;
mod client;
mod deadlines;
mod discovery;
mod failing;
mod guarantees;
mod leases;
mod limits;
mod lookup;
mod messages;
mod permissions;
mod round_trip;
mod scripts;
mod shared_streams;
mod subjects;
mod support;
mod tenants;
mod turns;
mod undeclared;
mod watch;
mod windows;
mod without_rights;
