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
