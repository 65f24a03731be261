//! Times how long entries have been pending, at the leader and for each follower.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::time::Instant;

/// A log index for each member, and the last time at which it advanced or nothing was pending.
#[derive(Debug, Default)]
pub struct ReplicationProgress(BTreeMap<NodeId, (Option<u64>, Instant)>);

impl ReplicationProgress {
    /// Records the members' indexes, given the leader's last one. Call this at short intervals.
    pub fn observe(&mut self, last: Option<u64>, indexes: BTreeMap<NodeId, Option<u64>>) {
        self.0.retain(|node, (known, _)| *known < last && indexes.get(node) == Some(known));
        for (node, index) in indexes {
            self.0.entry(node).or_insert((index, Instant::now()));
        }
    }

    pub fn stall(&self, node: NodeId) -> Duration {
        self.0.get(&node).map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c18_a_stall_lasts_only_while_entries_are_pending_and_the_index_stays() {
        let minute = Duration::from_secs(60);
        for (last, index, is_stalled) in [(7, 5, true), (7, 6, false), (5, 5, false)] {
            let mut progress =
                ReplicationProgress([(1, (Some(5), Instant::now() - minute))].into());
            progress.observe(Some(last), [(1, Some(index))].into());
            assert_eq!(progress.stall(1) >= minute, is_stalled, "{index} of {last}");
        }
    }
}
