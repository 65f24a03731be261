//! One run of one system, and what it records. In reading order:
//!
//! - [`system`]: how the referee calls a system and causes faults in it
//! - [`runner`]: drives the run, with its [`workload`] and its [`faults`]
//! - [`history`]: what a run records ([`watched`]: events of watchers, [`leases`]: what it says of
//!   each lease)
//! - [`registers`]: the keys and results of `lin-kv` in a history
//! - [`finished`]: a run that has ended, as the analyses get it

pub mod faults;
pub mod finished;
pub mod history;
pub mod leases;
pub mod registers;
pub mod runner;
pub mod system;
pub mod watched;
pub mod workload;
