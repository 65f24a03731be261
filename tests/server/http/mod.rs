//! The HTTP API on a real socket, in front of in-memory registries.

mod acquire;
mod admission;
mod api;
mod arbitrary;
mod batch;
mod deadlines;
mod discovery;
mod failing;
mod leases;
mod limits;
mod messages;
mod permissions;
mod promises;
pub mod raw;
mod round_trip;
mod scripts;
pub mod support;
mod watch;
mod without_rights;

pub use test_support::stream;
