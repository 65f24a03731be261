//! Measures whether a leader's entries reach its followers (protocol C18).
//!
//! Heartbeats are small and have their own connection, so they pass on a link that drops large
//! packets, and on a link on which no new connection can be opened.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::time::Instant;

/// A stall counts as a repetition if it begins within this time after the previous one has ended.
const REPEATS_WITHIN: Duration = Duration::from_secs(30);
const DOUBLINGS_MAX: u32 = 4;

/// The facts about one follower at one instant.
pub struct FollowerSample {
    pub node: NodeId,
    /// The last index that the follower has acknowledged.
    pub matched: Option<u64>,
    /// True if the follower responds to heartbeats, and its disk is neither busy nor full.
    pub is_idle: bool,
}

/// The progress of replication in the last term in which this node led.
///
/// - A follower is *stalled* while it lacks entries, is idle, and receives none of them. Any other
///   follower either makes progress, or has a problem that its heartbeats show.
/// - Each piece of a snapshot counts only once. The first pieces of every attempt fit into the
///   socket's buffer, so repeated attempts would look like progress.
#[derive(Debug, Default)]
pub struct ReplicationProgress {
    term: u64,
    followers: BTreeMap<NodeId, FollowerProgress>,
    /// The commit index, and the last time at which it advanced or nothing was pending.
    commit: Option<(Option<u64>, Instant)>,
    last_failed: Option<FailedTerm>,
}

#[derive(Debug)]
struct FollowerProgress {
    matched: Option<u64>,
    /// The most pieces of a snapshot that were sent since `matched` last changed.
    pieces: u32,
    stalled_since: Instant,
}

/// A term whose leader has reported that it has no quorum.
#[derive(Clone, Copy, Debug)]
struct FailedTerm {
    term: u64,
    reported_at: Instant,
    /// The number of terms that failed shortly before this one.
    predecessors: u32,
}

impl ReplicationProgress {
    /// Records the leader's last index, its commit index and its followers. Call this at short
    /// intervals.
    pub fn observe(
        &mut self,
        term: u64,
        (last, committed): (Option<u64>, Option<u64>),
        samples: &[FollowerSample],
        now: Instant,
    ) {
        if term != self.term {
            *self = Self { term, last_failed: self.last_failed, ..Self::default() };
        }
        if committed >= last || self.commit.is_none_or(|(known, _)| known != committed) {
            self.commit = Some((committed, now));
        }

        self.followers.retain(|node, _| samples.iter().any(|sample| sample.node == *node));
        for &FollowerSample { node, matched, is_idle } in samples {
            match self.followers.get_mut(&node).filter(|known| known.matched == matched) {
                Some(known) if matched >= last || !is_idle => known.stalled_since = now,
                Some(_) => {}
                None => {
                    let progress = FollowerProgress { matched, pieces: 0, stalled_since: now };
                    self.followers.insert(node, progress);
                }
            }
        }
    }

    /// Records a step of the search for the last entry that a follower shares with the leader.
    pub fn note_conflict(&mut self, node: NodeId, now: Instant) {
        if let Some(follower) = self.followers.get_mut(&node) {
            follower.stalled_since = now;
        }
    }

    /// Records that this many pieces of a snapshot were sent to a follower.
    pub fn note_pieces(&mut self, node: NodeId, pieces: u32, now: Instant) {
        if let Some(follower) = self.followers.get_mut(&node).filter(|it| pieces > it.pieces) {
            follower.pieces = pieces;
            follower.stalled_since = now;
        }
    }

    /// Returns how long a follower has been stalled in this term.
    pub fn follower_stall(&self, term: u64, node: NodeId, now: Instant) -> Duration {
        let follower = self.followers.get(&node).filter(|_| term == self.term);
        follower.map_or(Duration::ZERO, |follower| now - follower.stalled_since)
    }

    /// Returns how long entries have been pending in this term without any being committed.
    pub fn commit_stall(&self, term: u64, now: Instant) -> Duration {
        self.commit.filter(|_| term == self.term).map_or(Duration::ZERO, |(_, since)| now - since)
    }

    /// Records that the leader of a term, which may be this node, reports that it has no quorum.
    pub fn note_no_quorum(&mut self, term: u64, first_timeout: Duration, now: Instant) {
        let predecessors = self.failed_predecessors(term, first_timeout, now);
        self.last_failed = Some(FailedTerm { term, reported_at: now, predecessors });
    }

    /// Returns the stall at which the leader of this term gives up. It doubles with each term that
    /// fails in a row, because an election does not help against a fault that all nodes share.
    pub fn stall_timeout(&self, term: u64, first_timeout: Duration, now: Instant) -> Duration {
        doubled(first_timeout, self.failed_predecessors(term, first_timeout, now))
    }

    fn failed_predecessors(&self, term: u64, first_timeout: Duration, now: Instant) -> u32 {
        let Some(last) = self.last_failed else { return 0 };
        if last.term >= term {
            return last.predecessors;
        }
        let count = last.predecessors.saturating_add(1);
        let is_recent = now - last.reported_at < REPEATS_WITHIN + doubled(first_timeout, count);
        if is_recent { count } else { 0 }
    }
}

fn doubled(timeout: Duration, times: u32) -> Duration {
    timeout * (1 << times.min(DOUBLINGS_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn repeated_attempts_to_send_a_snapshot_are_not_progress() {
        let began = Instant::now();
        let mut progress = ReplicationProgress::default();
        let follower = FollowerSample { node: 2, matched: None, is_idle: true };
        progress.observe(1, (Some(9), Some(8)), &[follower], began);
        for (second, pieces) in [(1, 1), (2, 2), (3, 1), (4, 2)] {
            progress.note_pieces(2, pieces, began + second * SECOND);
        }
        assert_eq!(progress.follower_stall(1, 2, began + 4 * SECOND), 2 * SECOND);
        assert_eq!(progress.follower_stall(2, 2, began + 4 * SECOND), Duration::ZERO);
    }

    #[test]
    fn the_timeout_doubles_while_terms_fail_in_a_row() {
        let mut now = Instant::now();
        let mut progress = ReplicationProgress::default();
        let timeouts = [1, 2, 3, 4, 5, 6].map(|term| {
            let timeout = progress.stall_timeout(term, 5 * SECOND, now);
            now += timeout;
            progress.note_no_quorum(term, 5 * SECOND, now);
            assert_eq!(progress.stall_timeout(term, 5 * SECOND, now), timeout);
            timeout.as_secs()
        });
        assert_eq!(timeouts, [5, 10, 20, 40, 80, 80]);
        assert_eq!(progress.stall_timeout(7, 5 * SECOND, now + 120 * SECOND), 5 * SECOND);
    }
}
