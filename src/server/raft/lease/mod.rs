//! Leases of `cp`, while this node leads (protocol C4 and C5).
//!
//! - [`timers`]: when each lease runs out
//! - [`keep_alive`]: answers keep-alives
//! - [`expiry`]: ends the leases that have run out

pub mod expiry;
pub mod keep_alive;
pub mod timers;
