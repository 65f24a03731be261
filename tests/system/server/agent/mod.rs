//! Tests `quorate agent` with real nodes, over real sockets (protocol G1 to G9).
//!
//! - [`support`], [`relay`]: an agent process, and a proxy that injects faults
//! - [`dns`], [`catalog`]: queries that are served from the agent's copy of the registry
//! - [`copy`]: that copy during server faults
//! - [`on_demand`], [`costs`]: a copy of only some services, and what an agent costs its servers
//! - [`keys`], [`sessions`], [`transactions`]: requests that are forwarded to the servers
//! - [`registration`], [`registration_faults`], [`probes`]: services that register themselves
//! - [`critical`]: instances that fail, or whose machine has died
//! - [`crash_loops`]: services that leave their old ids behind
//! - [`config_dir`]: services that are defined in files
//! - [`machine`]: the address, the name and the health of the agent's own node
//! - [`address_changes`]: a machine that gets another address while its agent runs
//! - [`prefixes`], [`floods`], [`large_members`]: the cost of many keys, and of hostile clients
//! - [`process`], [`fuzz`]: startup, shutdown, health and invalid input

#[cfg(target_os = "linux")]
mod address_changes;
mod catalog;
mod config_dir;
mod copy;
mod costs;
mod crash_loops;
mod critical;
mod dns;
#[cfg(target_os = "linux")]
mod floods;
mod fuzz;
mod keys;
#[cfg(target_os = "linux")]
mod large_members;
mod machine;
mod on_demand;
mod prefixes;
mod probes;
mod process;
mod registration;
mod registration_faults;
pub mod relay;
mod sessions;
pub mod support;
mod transactions;
