//! The types that the stages of a comparison share. Nothing here depends on a stage.
//!
//! The things that a run acts on:
//!
//! - [`system`]: the interface for sending operations to a system and injecting faults
//! - [`deployment`]: the regions of the servers, and the distances between them
//! - [`faults`]: the faults as plain data
//!
//! The things that a run records:
//!
//! - [`history`]: the events, with [`watched`] for watches, [`noticed`] for applications, and
//!   [`registers`] for the workload `lin-kv`
//! - [`finished`], [`facts`]: a finished run, which is the input of the analysis
//!
//! Help with reading histories and files:
//!
//! - [`conventions`]: the names and limits of the workload that the readers of a history rely on
//! - [`token_order`]: compares fencing tokens
//! - [`leases`]: the lifetime of each lease in a history
//! - [`toml_file`]: reads the files that describe a scenario or a system

pub mod conventions;
pub mod deployment;
pub mod facts;
pub mod faults;
pub mod finished;
pub mod history;
pub mod leases;
pub mod noticed;
pub mod registers;
pub mod system;
pub mod token_order;
pub mod toml_file;
pub mod watched;
