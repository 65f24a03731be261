//! The agent's timers, and faults that take too long for real processes (protocol G1 to G9).
//!
//! - [`link`]: the agent's connections to its servers, which record and delay requests
//! - [`fixture`]: an agent on a simulated machine, and its clients
//! - [`copy`]: the copy of the registry, whole and on demand
//! - [`keys`]: writes, blocking reads and sessions
//! - [`budget`]: the limits that the clients of an agent share
//! - [`registrations`]: the services of the agent's machine
//!
//! The agent's own ports are real sockets on loopback, where only Linux delivers without a delay.
//! Its random pauses do not follow the seed, so each assertion has to hold for all of them.

mod budget;
mod copy;
mod fixture;
mod keys;
mod link;
mod registrations;
