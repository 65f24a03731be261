//! The HTTP API on a real socket, in front of in-memory registries.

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
mod messages;
mod permissions;
mod round_trip;
mod scripts;
mod subjects;
mod support;
mod tenants;
mod turns;
mod undeclared;
mod watch;
mod windows;
mod without_rights;
