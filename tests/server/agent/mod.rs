//! `quorate agent` beside real nodes, called over real sockets (protocol G1 to G7).
//!
//! - [`support`], [`relay`]: an agent's process, and a faulty way to its server
//! - [`dns`], [`catalog`]: the answers from the copy
//! - [`copy`]: the copy through faults of the servers
//! - [`keys`], [`sessions`]: the calls that go to the servers
//! - [`registration`], [`registration_faults`]: services that register themselves
//! - [`prefixes`], [`floods`]: the cost of many keys, and of hostile callers
//! - [`process`], [`fuzz`]: start, end and health, and input that is refused

mod catalog;
mod copy;
mod dns;
#[cfg(target_os = "linux")]
mod floods;
mod fuzz;
mod keys;
mod prefixes;
mod process;
mod registration;
mod registration_faults;
pub mod relay;
mod sessions;
pub mod support;
