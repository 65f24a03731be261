//! Runs one system through a fault plan, and records its history.
//!
//! - [`runner`]: drives the run from the start of the system to its stop
//! - [`tasks`]: starts and stops the tasks of the workload
//! - [`phase`]: the phases that the runner announces
//! - [`workload`]: the clients and observers, and the recorder of their operations
//! - [`injection`]: injects the planned faults
//! - [`adapters`]: tells a slow adapter from an unavailable server

mod adapters;
pub mod injection;
pub mod phase;
pub mod runner;
mod tasks;
pub mod workload;
