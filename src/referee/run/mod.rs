//! One run of one system, and what it records. In reading order:
//!
//! - [`system`]: the interface for sending operations to a system and injecting faults
//! - [`runner`]: drives the run, with its [`workload`] and its [`faults`]
//! - [`adapters`]: tells a slow adapter from an unavailable server
//! - [`scenario`]: a file that plans the faults, and describes the [`deployment`]
//! - [`history`]: the recorded events, with [`watched`] for watches, [`noticed`] for applications,
//!   and [`leases`] for lease lifetimes
//! - [`registers`]: the keys and results of `lin-kv` in a history
//! - [`toml_file`]: reads the files that describe a scenario or a system
//! - [`finished`], [`facts`]: a finished run, which is the input of the analysis

mod adapters;
pub mod deployment;
pub mod facts;
pub mod faults;
pub mod finished;
pub mod history;
pub mod leases;
pub mod noticed;
pub mod registers;
pub mod runner;
pub mod scenario;
pub mod system;
pub mod toml_file;
pub mod watched;
pub mod workload;
