//! The log and the snapshots on disk.
//!
//! - [`log`]: keeps the log in memory and on disk
//! - [`snapshot`]: the whole table on disk
//! - [`encoding`]: the encoding of openraft's types
//! - [`disk_budget`]: how much of the disk the log and the snapshots may use
//! - [`trim`]: when a snapshot is taken and the log is purged
//! - [`backup`]: backup and restore

pub mod backup;
pub mod disk_budget;
pub mod encoding;
pub mod log;
pub mod snapshot;
pub mod trim;
