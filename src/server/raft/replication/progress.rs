//! Measures how long each member has been stuck in the leader's log.
//!
//! A member whose disk hangs still responds to heartbeats, so silence does not reveal it. An index
//! that stands still does not reveal it either, because the cluster may be idle. A member is
//! therefore *stalled* only while the leader has entries that the member lacks, and the member's
//! index does not move. With a leader at index 7, a member that stays at 5 is stalled. One that
//! moves from 5 to 6, or stays at 7, is not.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::time::Instant;

/// Each member's position in the leader's log, and the time since which it has been stuck there.
#[derive(Debug, Default)]
pub struct ReplicationProgress(BTreeMap<NodeId, Position>);

#[derive(Debug)]
struct Position {
    /// The last entry that the member has, or `None` if it is not known to have any.
    index: Option<u64>,
    /// The last time at which the index changed, or no entry was pending.
    since: Instant,
}

impl ReplicationProgress {
    /// Records each member's last index. `last` is that of the leader's log. Call this at short
    /// intervals, because a stall is measured from the call that first sees it.
    pub fn observe(&mut self, last: Option<u64>, indexes: BTreeMap<NodeId, Option<u64>>) {
        // Keep only the stalled members. All others are inserted again below, which restarts their
        // clocks.
        self.0.retain(|node, known| known.index < last && indexes.get(node) == Some(&known.index));

        for (node, index) in indexes {
            self.0.entry(node).or_insert(Position { index, since: Instant::now() });
        }
    }

    /// Returns how long a member has made no progress with the pending entries.
    pub fn stall(&self, node: NodeId) -> Duration {
        self.0.get(&node).map_or(Duration::ZERO, |position| position.since.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c18_a_stall_lasts_only_while_entries_are_pending_and_the_index_stays() {
        let minute = Duration::from_secs(60);
        for (last, index, is_stalled) in [(7, 5, true), (7, 6, false), (5, 5, false)] {
            let position = Position { index: Some(5), since: Instant::now() - minute };
            let mut progress = ReplicationProgress([(1, position)].into());
            progress.observe(Some(last), [(1, Some(index))].into());
            assert_eq!(progress.stall(1) >= minute, is_stalled, "{index} of {last}");
        }
    }
}
