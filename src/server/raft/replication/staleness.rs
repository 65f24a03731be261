//! Measures how old a node's copy of the `cp` state may be (protocol C8).
//!
//! Recent contact with the leader does not show that the copy is recent, because a node that lags,
//! or whose disk hangs, receives heartbeats too. The node therefore remembers when it received each
//! of the leader's commit indexes. Once it has applied the log up to such an index, it has
//! everything that was committed at that time. For example:
//!
//! ```text
//! time  event                           the state is known to be current as of
//! 1 s   the leader reports commit 10    unknown
//! 2 s   the leader reports commit 20    unknown
//! 3 s   this node has applied entry 15  1 s
//! 4 s   this node has applied entry 20  2 s
//! ```
//!
//! The *staleness* is the age of the time in the last column: 2 s in each of the last two rows.

use std::collections::VecDeque;

use tokio::time::Instant;

/// Maximum number of reports that are kept until their commit index is applied.
const UNAPPLIED_MAX: usize = 64;

/// The last time at which this node's state included every committed entry, and the reports that
/// will advance that time.
#[derive(Debug, Default)]
pub struct StalenessTracker {
    /// The reports whose commit index was not applied at the last check. The indexes rise strictly,
    /// so they are applied from the front.
    unapplied: VecDeque<CommitReport>,
    /// The time of the latest report whose commit index is applied. It never moves back.
    last_current_at: Option<Instant>,
}

/// The leader's commit index, and the time at which it was known to be the latest.
#[derive(Debug)]
struct CommitReport {
    committed: u64,
    at: Instant,
}

impl StalenessTracker {
    /// Records that the leader's commit index was `committed` at the time `at`.
    pub fn record_commit_index(&mut self, committed: u64, at: Instant) {
        if let Some(last) = self.unapplied.back() {
            // Heartbeats and entries use separate connections, so an older index can arrive late.
            if committed < last.committed {
                return;
            }

            // A later report of the same index supersedes the earlier one. In a full queue, losing
            // the last report only makes the state look older than it is.
            let is_repeated = committed == last.committed;
            let is_full = self.unapplied.len() == UNAPPLIED_MAX;
            if is_repeated || is_full {
                self.unapplied.pop_back();
            }
        }

        debug_assert!(
            self.unapplied.back().is_none_or(|last| last.committed < committed),
            "commit index {committed} follows {:?}",
            self.unapplied.back()
        );
        self.unapplied.push_back(CommitReport { committed, at });
    }

    /// Discards the reports of indexes below `next_to_apply`, and returns the last time at which
    /// the state is known to have been current. Returns `None` if the node has not caught up since
    /// it started.
    pub fn advance_to(&mut self, next_to_apply: u64) -> Option<Instant> {
        while let Some(applied) =
            self.unapplied.pop_front_if(|report| report.committed < next_to_apply)
        {
            self.last_current_at = self.last_current_at.max(Some(applied.at));
        }
        self.last_current_at
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_state_is_as_old_as_the_last_commit_index_that_it_has_applied() {
        let began = Instant::now();
        let at = |seconds| began + Duration::from_secs(seconds);
        let mut staleness = StalenessTracker::default();
        assert_eq!(staleness.advance_to(100), None);
        (1..=1_000).for_each(|second| staleness.record_commit_index(10 * second, at(second)));
        assert_eq!(staleness.advance_to(10), None);
        assert_eq!(staleness.advance_to(35), Some(at(3)));
        assert_eq!(staleness.advance_to(10_000), Some(at(UNAPPLIED_MAX as u64 - 1)));
        assert_eq!(staleness.advance_to(10_001), Some(at(1_000)));
    }
}
