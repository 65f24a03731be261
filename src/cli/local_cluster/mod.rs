//! A local cluster to try things out.
//!
//! - [`dev`]: starts the cluster
//! - [`supervise`]: the process of one server
//! - [`control`]: the port at which `quorate dev` kills and starts its servers
//! - [`faults`]: the commands that inject and heal faults

pub mod control;
pub mod dev;
pub mod faults;
pub mod supervise;
