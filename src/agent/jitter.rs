//! Random pauses, so that the agents of a fleet do not act in lockstep.

use std::time::Duration;

/// Returns a random duration between 0.5 and 1.5 times the mean.
pub(crate) fn jittered(mean: Duration) -> Duration {
    mean.mul_f64(rand::random_range(0.5..1.5))
}
