//! The pause between the attempts of a request or a stream.
//!
//! A *round* tries each server once. The first round has no pauses, because the next server
//! probably works. Afterwards the pause doubles with each round: up to 20 ms, 40 ms, and so on to
//! 500 ms. Each pause is shortened by a random amount of up to half, so that the clients of a
//! failed server do not all hit the next server together.

use std::time::Duration;

use super::env::ClientEnv;

/// The longest pause in the second round.
pub(super) const PAUSE_MIN: Duration = Duration::from_millis(20);
/// The longest pause in any round.
pub(super) const PAUSE_MAX: Duration = Duration::from_millis(500);
/// A limit that keeps the doubling from overflowing. [`PAUSE_MAX`] is reached much earlier.
const DOUBLINGS_MAX: u32 = 16;

/// An exponential backoff with jitter.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    /// The number of failed attempts since the last success. A skipped server counts as one.
    pub(super) attempts: usize,
    /// True to skip the short pauses, which would only add to the servers' load (protocol M6).
    pub(super) is_overloaded: bool,
}

impl Backoff {
    /// Counts a failed attempt, and returns the pause before the next one. `servers` is the length
    /// of a round.
    pub fn next(&mut self, servers: usize, env: &dyn ClientEnv) -> Duration {
        self.attempts += 1;
        let completed_rounds = (self.attempts / servers) as u32;
        if completed_rounds == 0 {
            return Duration::ZERO;
        }

        let longest = if self.is_overloaded {
            PAUSE_MAX
        } else {
            let doublings = (completed_rounds - 1).min(DOUBLINGS_MAX);
            PAUSE_MIN.saturating_mul(1 << doublings).min(PAUSE_MAX)
        };
        longest.mul_f64(env.jitter(0.5..1.0))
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
