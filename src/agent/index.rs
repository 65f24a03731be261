//! Numbers for Consul's `X-Consul-Index` where the registry has none.
//!
//! Consul's clients detect a change by comparing the index of a response with that of the previous
//! one. The agent stores no indexes on disk, so it derives new ones from the clock.

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns an index above `last`, based on the time in microseconds. Such indexes keep increasing
/// across restarts of the agent, and stay below 2^53, as JavaScript requires.
pub(crate) fn next_index(last: u64) -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    (now.as_micros() as u64).max(last + 1)
}
