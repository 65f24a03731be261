//! The delay between the attempts of a request or a stream.

use std::time::Duration;

use super::env::ClientEnv;

/// The backoff after every server has been tried once. It doubles with each further round.
pub(crate) const PAUSE_MIN: Duration = Duration::from_millis(20);
pub(crate) const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The delay between attempts: none until every server has been tried, then exponentially longer
/// each round. It is jittered, so that the clients of a failed server do not all hit the next
/// server together.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    pub attempts: usize,
    /// Skips the short delays, which would only add to the servers' load (protocol M6).
    pub is_overloaded: bool,
}

impl Backoff {
    /// Counts a failed attempt, and returns the delay before the next one.
    pub fn next(&mut self, servers: usize, env: &dyn ClientEnv) -> Duration {
        self.attempts += 1;
        match (self.attempts / servers) as u32 {
            0 => Duration::ZERO,
            _ if self.is_overloaded => PAUSE_MAX.mul_f64(env.jitter(0.5..1.0)),
            round => {
                let longest = PAUSE_MAX.min(PAUSE_MIN.saturating_mul(1 << (round - 1).min(16)));
                longest.mul_f64(env.jitter(0.5..1.0))
            }
        }
    }

    /// Returns whether every server was tried since the last success.
    pub fn all_were_tried(&self, servers: usize) -> bool {
        self.attempts >= servers
    }

    /// Resets the backoff after a success.
    pub fn reset(&mut self) {
        self.attempts = 0;
    }
}
