//! `quorate agent` beside real nodes, called over real sockets (protocol G1 to G4).
//!
//! - [`support`], [`relay`]: an agent's process, and a faulty way to its server
//! - [`dns`], [`catalog`]: the answers from the copy
//! - [`copy`]: the copy through faults of the servers
//! - [`keys`], [`sessions`]: the calls that go to the servers
//! - [`process`], [`fuzz`]: start, end and health, and input that is refused

mod catalog;
mod copy;
mod dns;
mod fuzz;
mod keys;
mod process;
mod relay;
mod sessions;
mod support;
