//! One run of one system, and what it records. In reading order:
//!
//! - [`system`]: the interface for sending operations to a system and injecting faults
//! - [`runner`]: drives the run, with its [`workload`] and its [`faults`]
//! - [`history`]: the recorded events, with [`watched`] for watch events and [`leases`] for lease
//!   lifetimes
//! - [`registers`]: the keys and results of `lin-kv` in a history
//! - [`finished`]: a finished run, which is the input of the analysis

pub mod faults;
pub mod finished;
pub mod history;
pub mod leases;
pub mod registers;
pub mod runner;
pub mod system;
pub mod watched;
pub mod workload;
