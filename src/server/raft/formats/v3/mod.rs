//! The formats of cluster version 3, which releases 0.5 and 0.6 write.
//!
//! They use postcard, which has no field names and writes a variant as its position, so nothing
//! here may ever change. They are written only until the cluster is upgraded, except for the
//! requests and replies that contain no entry.
//!
//! - [`types`]: frozen copies of the domain types
//! - [`log`]: log commands
//! - [`snapshot`]: the table

pub mod log;
pub mod snapshot;
pub mod types;

/// The cluster version of these formats.
pub const VERSION: u16 = 3;
