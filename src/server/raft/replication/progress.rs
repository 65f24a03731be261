//! Times how long entries have been pending, at the leader and for each follower.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::time::Instant;

/// How far each member has come in the leader's log, and since when it has been stuck there.
#[derive(Debug, Default)]
pub struct ReplicationProgress(BTreeMap<NodeId, Position>);

#[derive(Debug)]
struct Position {
    index: Option<u64>,
    /// The last time at which the index changed, or no entry was pending.
    since: Instant,
}

impl ReplicationProgress {
    /// Records the members' indexes, given the leader's last one. Call this at short intervals.
    pub fn observe(&mut self, last: Option<u64>, indexes: BTreeMap<NodeId, Option<u64>>) {
        // A stall goes on only while entries are pending and the index stays the same.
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
