//! Guesses which node leads, from who exchanges messages with whom.
//!
//! Some faults target the leader, but Maelstrom's protocol has no request that asks for it, and
//! every author names their messages differently. The pattern of the traffic is the same, though.
//! A follower talks only to its leader, and a candidate in a minority hears from too few nodes. In
//! Raft, the node that most recently exchanged messages with a majority is therefore the latest
//! leader, even while it is partitioned and has no successor yet.

use std::collections::BTreeMap;

use quorate_api::NodeId;
use tokio::time::Instant;

use crate::shared::faults::actions::DirectedLink;

/// The time of the latest message on each link.
#[derive(Default)]
pub struct LinkTraffic {
    pub sent: BTreeMap<DirectedLink, Instant>,
    /// Like `sent`, but without the messages that were dropped when they were sent.
    pub passed: BTreeMap<DirectedLink, Instant>,
}

impl LinkTraffic {
    /// Returns the node that most recently exchanged messages with a majority of `nodes`.
    pub fn guess_leader(&self, nodes: impl ExactSizeIterator<Item = NodeId>) -> Option<NodeId> {
        let peers_needed = nodes.len() / 2;
        let candidates = nodes.filter_map(|node| Some((self.last_led(node, peers_needed)?, node)));
        let (_, leader) = candidates.max()?;
        Some(leader)
    }

    /// Returns the latest time since which a node has both heard from and sent to enough peers.
    /// The node forms a majority together with `peers_needed` peers.
    fn last_led(&self, node: NodeId, peers_needed: usize) -> Option<Instant> {
        let incoming = self.passed.iter().filter(|((from, to), _)| *to == node && *from != node);
        let heard_since = nth_latest(incoming.map(|(_, time)| *time), peers_needed)?;

        // Among three nodes, a follower also hears from enough peers, but it sends to only one.
        let outgoing = self.sent.iter().filter(|((from, to), _)| *from == node && *to != node);
        let sent_since = nth_latest(outgoing.map(|(_, time)| *time), peers_needed + 1)?;

        Some(heard_since.min(sent_since))
    }
}

/// Returns the latest time for `rank` 1, the second latest for `rank` 2, and so on.
fn nth_latest(times: impl Iterator<Item = Instant>, rank: usize) -> Option<Instant> {
    let mut times: Vec<Instant> = times.collect();
    times.sort_unstable();
    let index = times.len().checked_sub(rank)?;
    times.get(index).copied()
}
