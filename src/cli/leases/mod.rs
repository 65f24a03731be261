//! The commands for leases and changes.
//!
//! - [`lease`]: creating, renewing, listing and revoking leases
//! - [`watch`]: prints changes as they happen
//! - [`stream`]: the parts that `watch` shares with `inbox`
//! - [`batch`]: many commands in one request

pub mod batch;
pub mod lease;
pub mod stream;
pub mod watch;
