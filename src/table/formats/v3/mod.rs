//! The decoders of cluster version 3, whose entries and snapshots a directory may have forever.
//!
//! The encoding is postcard, which has no field names and writes a variant as its position, so the
//! order of the fields and variants in these files must never change.
//!
//! - [`log`]: log commands
//! - [`snapshot`]: the table

pub mod log;
pub mod snapshot;

/// The cluster version of these formats.
pub const VERSION: u16 = 3;
