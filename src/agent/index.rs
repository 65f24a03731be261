//! Numbers for Consul's `X-Consul-Index` where the registry has none.
//!
//! Consul's clients detect a change by comparing the index of a response with that of the previous
//! one. The agent stores no indexes on disk, so it derives new ones from the clock.

use std::time::{SystemTime, UNIX_EPOCH};

/// The time that one index stands for. LuaJIT prints 14 digits of a number, and would send a longer
/// index back rounded.
const MICROS_PER_INDEX: u64 = 100;

/// Returns an index above `last`, based on the time. Such indexes keep increasing across restarts
/// of the agent, and stay below 10^14.
pub(crate) fn next_index(last: u64) -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    (now.as_micros() as u64 / MICROS_PER_INDEX).max(last + 1)
}
