//! Judges by its handlers whether a worker should get shards.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// Failures that are further apart than this are unrelated.
const FAILURE_WINDOW: Duration = Duration::from_secs(60);
/// The bounds of the time for which a failing worker withdraws. Each new try interrupts its share
/// of the shards, so the time doubles.
const WITHDRAWAL_MIN: Duration = Duration::from_secs(30);
const WITHDRAWAL_MAX: Duration = Duration::from_secs(300);
/// A handler that runs for this long shows that a failure of the whole pool is over.
const RECOVERY_TIME: Duration = Duration::from_secs(5);

/// The recent history of a worker's handlers.
///
/// A worker is failing only if a whole share of different shards has failed, and no handler has
/// outlasted those failures. One shard with bad data therefore does not discredit its worker.
#[derive(Debug, Default)]
pub(super) struct HandlerHistory {
    /// The worker's share when it last had one.
    pub share: usize,
    /// When each running handler was started.
    started: BTreeMap<usize, Instant>,
    /// When each shard has last failed.
    failed: BTreeMap<usize, Instant>,
    /// The end and the length of the latest withdrawal.
    withdrawal: Option<(Instant, Duration)>,
}

impl HandlerHistory {
    pub fn on_start(&mut self, index: usize, now: Instant) {
        self.started.insert(index, now);
    }

    pub fn on_stop(&mut self, index: usize) {
        self.started.remove(&index);
    }

    pub fn on_failure(&mut self, index: usize, now: Instant) {
        self.on_stop(index);
        self.failed.insert(index, now);
        self.failed.retain(|_, time| now - *time <= FAILURE_WINDOW);

        let mut times = Vec::from_iter(self.failed.values().copied());
        times.sort();
        let Some(first) = times.into_iter().nth_back(self.share.saturating_sub(1)) else { return };
        if self.started.values().any(|start| *start < first) {
            return;
        }

        let length = match self.withdrawal {
            Some((end, length)) if now < end => length,
            Some((end, length)) if now < end + WITHDRAWAL_MAX => WITHDRAWAL_MAX.min(2 * length),
            _ => WITHDRAWAL_MIN,
        };
        self.withdrawal = Some((now + length, length));
        self.failed.clear();
    }

    /// Forgets the withdrawal if a handler works again. This is for a pool without a ready worker,
    /// whose shares would otherwise keep going to workers that really are broken.
    pub fn recover(&mut self, now: Instant) {
        if self.started.values().any(|start| now - *start >= RECOVERY_TIME) {
            self.withdrawal = None;
        }
    }

    /// Returns the length of the current withdrawal, if the worker is failing.
    pub fn withdrawal(&self, now: Instant) -> Option<Duration> {
        self.withdrawal.filter(|(end, _)| now < *end).map(|(_, length)| length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_with_one_healthy_handler_is_not_failing() {
        let start = Instant::now();
        let mut history = HandlerHistory { share: 2, ..HandlerHistory::default() };
        history.on_start(0, start);
        for index in 1..10 {
            let now = start + Duration::from_secs(index as u64);
            history.on_failure(index, now);
            assert_eq!(history.withdrawal(now), None);
        }
    }

    #[test]
    fn withdrawals_grow_until_the_worker_has_been_healthy_for_a_while() {
        let mut now = Instant::now();
        let mut history = HandlerHistory { share: 2, ..HandlerHistory::default() };
        let lengths = [0, 10, 31, 61, 121, 241, 601].map(|pause| {
            now += Duration::from_secs(pause);
            history.on_failure(0, now);
            history.on_failure(1, now);
            history.withdrawal(now).unwrap().as_secs()
        });
        assert_eq!(lengths, [30, 30, 60, 120, 240, 300, 30]);
    }
}
