//! How old a node's state may be (protocol C8).

use std::collections::VecDeque;

use tokio::time::Instant;

/// Maximum number of commit indexes that wait to be applied. Beyond that, the latest one is
/// replaced, which can only overestimate the staleness.
const UNAPPLIED_MAX: usize = 64;

/// Tracks the last time at which this node's state included every committed entry.
///
/// Contact with the leader is not enough, because a node that lags, or whose disk hangs, receives
/// heartbeats too. A commit index therefore counts only once it is applied, and it shows that the
/// state was current at the time when the index was received.
#[derive(Debug, Default)]
pub struct Freshness {
    /// The commit indexes that are not applied yet. They rise strictly, so the applied ones are
    /// always at the front.
    unapplied: VecDeque<CommitReport>,
    /// The latest time of an applied mark. It never moves back.
    last_current_at: Option<Instant>,
}

/// A time at which nothing beyond an index was committed.
#[derive(Debug)]
struct CommitReport {
    committed: u64,
    at: Instant,
}

impl Freshness {
    /// Records that nothing beyond this index was committed at this time.
    pub fn note(&mut self, committed: u64, at: Instant) {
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

    /// Returns the last time at which a state with all entries before `next` was current. Returns
    /// `None` if the node has not caught up since it started.
    pub fn fresh_at(&mut self, next_to_apply: u64) -> Option<Instant> {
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
        let mut freshness = Freshness::default();
        assert_eq!(freshness.fresh_at(100), None);
        (1..=1_000).for_each(|second| freshness.note(10 * second, at(second)));
        assert_eq!(freshness.fresh_at(10), None);
        assert_eq!(freshness.fresh_at(35), Some(at(3)));
        assert_eq!(freshness.fresh_at(10_000), Some(at(UNAPPLIED_MAX as u64 - 1)));
        assert_eq!(freshness.fresh_at(10_001), Some(at(1_000)));
    }
}
