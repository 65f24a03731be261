//! Judges by its handlers whether a worker should get shards. This module does no I/O.
//!
//! A broken worker, for example one that cannot reach its database, would claim its *share* of the
//! shards and fail at them forever. Such a worker *withdraws*: it announces for a while that it is
//! failing, so that the ready workers take its shards.
//!
//! For example, a worker has a share of 2. If shard 4 fails again and again while shard 7 keeps
//! running, the fault lies with shard 4. If both fail within a minute, the worker withdraws.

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
    /// The start time of each running handler, by the index of its shard.
    started: BTreeMap<usize, Instant>,
    /// The time of each shard's last failure, by its index.
    failed: BTreeMap<usize, Instant>,
    /// The latest withdrawal, which may be over.
    withdrawal: Option<Withdrawal>,
}

#[derive(Clone, Copy, Debug)]
struct Withdrawal {
    end: Instant,
    length: Duration,
}

impl HandlerHistory {
    pub fn on_start(&mut self, index: usize, now: Instant) {
        let previous = self.started.insert(index, now);
        debug_assert!(previous.is_none(), "shard {index} has two handlers");
    }

    pub fn on_stop(&mut self, index: usize) {
        self.started.remove(&index);
    }

    /// Records a handler that has exited early, and withdraws if the worker is failing.
    pub fn on_failure(&mut self, index: usize, now: Instant) {
        self.on_stop(index);
        self.failed.insert(index, now);
        self.failed.retain(|_, time| now - *time <= FAILURE_WINDOW);

        if self.has_whole_share_failed() {
            let length = self.next_withdrawal_length(now);
            self.withdrawal = Some(Withdrawal { end: now + length, length });
            self.failed.clear();
        }
    }

    /// Returns whether a share of shards has failed, and no handler has run since before that.
    fn has_whole_share_failed(&self) -> bool {
        let mut failures = Vec::from_iter(self.failed.values().copied());
        failures.sort();

        // Only the latest failures count, as many as make up one share.
        let Some(first) = failures.len().checked_sub(self.share.max(1)) else { return false };
        self.started.values().all(|start| *start >= failures[first])
    }

    fn next_withdrawal_length(&self, now: Instant) -> Duration {
        let Some(Withdrawal { end, length }) = self.withdrawal else { return WITHDRAWAL_MIN };
        if now < end {
            // The worker is still withdrawn, so this was not a new try.
            length
        } else if now < end + WITHDRAWAL_MAX {
            WITHDRAWAL_MAX.min(2 * length)
        } else {
            // The worker has been healthy for a long time.
            WITHDRAWAL_MIN
        }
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
        let Withdrawal { end, length } = self.withdrawal?;
        if now < end { Some(length) } else { None }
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
