//! Leases of `cp`, while this node leads (protocol C4 and C5).
//!
//! - [`timers`]: the deadline of each lease
//! - [`keep_alive`]: handles keep-alives
//! - [`expiry`]: expires the leases whose deadline has passed

pub mod expiry;
pub mod keep_alive;
pub mod timers;
