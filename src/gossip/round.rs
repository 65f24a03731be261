//! Waits until no operation from before a certain moment can still be in flight.

use std::collections::BTreeMap;

use quorate_api::NodeId;

use crate::clock::Now;
use crate::contacts::{PeerContacts, PeerReport};
use crate::crdt::version_vector::VersionVector;

/// A barrier. It completes when every reachable peer has applied what this node had at the start,
/// and this node has applied what each peer had by then.
#[derive(Debug)]
pub struct Round {
    /// Reports from before this time are ignored.
    pub from_ms: u64,
    /// What this node had applied at the start.
    start_version: VersionVector,
    /// What each peer had applied when it first reported that it covers `start_version`.
    targets: BTreeMap<NodeId, VersionVector>,
}

impl Round {
    /// Begins a round at a node that has applied `own`. It cannot complete before `from_ms`.
    pub fn new(own: &VersionVector, from_ms: u64) -> Self {
        Self { from_ms, start_version: own.clone(), targets: BTreeMap::new() }
    }

    /// Takes the peers' latest reports into account, and returns whether the round is complete.
    /// The caller has to ask the peers for those reports.
    pub fn is_complete(&mut self, own: &VersionVector, contacts: &PeerContacts, now: Now) -> bool {
        let peers = contacts.peers_in_reach();
        for &node in &peers {
            if let Some(report) = &contacts.peers[&node].report {
                self.update_target(node, report);
            }
        }

        let has_reached_target =
            |node: &NodeId| self.targets.get(node).is_some_and(|target| own.covers_all(target));
        now.ms >= self.from_ms && peers.iter().all(has_reached_target)
    }

    /// Makes a peer's report its target, if the report shows that the first phase is over.
    fn update_target(&mut self, node: NodeId, report: &PeerReport) {
        if report.at_ms < self.from_ms {
            return;
        }

        // Until the peer has this node's operations, it may create operations that contradict them.
        if !report.version.covers_all(&self.start_version) {
            return;
        }

        // Keep the first vector, because this node might never catch up with the latest vector of
        // a busy peer. Replace it only if the peer has lost those operations in a restart.
        if let Some(target) = self.targets.get(&node)
            && report.version.covers_all(target)
        {
            return;
        }
        self.targets.insert(node, report.version.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contacts::Liveness;
    use crate::crdt::version_vector::Incarnation;

    #[test]
    fn a_round_does_not_wait_for_operations_that_a_peer_has_lost() {
        let now = Now { ms: 0, wall_ms: 0 };
        let me = Incarnation { node: 1, bits: 1 };
        let own = VersionVector::default();
        let ahead = VersionVector::from_iter([(Incarnation { node: 2, bits: 1 }, 1)]);
        let mut contacts = PeerContacts::new(me, &[2], [].into(), 0, now);
        let mut round = Round::new(&own, now.ms);

        let side = contacts.side();
        for (version, is_complete) in [(ahead, false), (own.clone(), true)] {
            let peer = contacts.peers.get_mut(&2).unwrap();
            peer.liveness = Liveness::Alive;
            peer.report = Some(PeerReport { version, side, at_ms: now.ms });
            assert_eq!(round.is_complete(&own, &contacts, now), is_complete);
        }
    }
}
