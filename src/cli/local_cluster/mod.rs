//! A local cluster to try things out.
//!
//! - [`dev`]: starts the cluster
//! - [`supervise`]: the process of one server
//! - [`control`]: the HTTP API through which other commands kill and restart those processes
//! - [`faults`]: the commands that inject and heal faults

pub mod control;
pub mod dev;
pub mod faults;
pub mod supervise;
