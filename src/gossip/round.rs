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
    mark: VersionVector,
    /// What each peer had applied when it first reported that it covers `mark`.
    targets: BTreeMap<NodeId, VersionVector>,
}

impl Round {
    /// Begins a round at a node that has applied `own`. It cannot complete before `from_ms`.
    pub fn new(own: &VersionVector, from_ms: u64) -> Self {
        Self { from_ms, mark: own.clone(), targets: BTreeMap::new() }
    }

    /// Takes the peers' latest reports into account, and returns whether the round is complete.
    /// The caller has to ask the peers for those reports.
    pub fn is_complete(&mut self, own: &VersionVector, contacts: &PeerContacts, now: Now) -> bool {
        let mut is_complete = now.ms >= self.from_ms;

        // The loop visits every peer, so that each target is fixed as early as possible.
        for node in contacts.peers_in_reach() {
            if let Some(report) = &contacts.peers[&node].report {
                self.note_report(node, report);
            }
            is_complete &= self.targets.get(&node).is_some_and(|target| own.covers_all(target));
        }
        is_complete
    }

    fn note_report(&mut self, node: NodeId, report: &PeerReport) {
        // A peer that lacks some of the marked operations may still act in ignorance of them.
        if report.at_ms < self.from_ms || !report.version.covers_all(&self.mark) {
            return;
        }

        // Keep the first vector, because this node might never catch up with the latest vector of
        // a busy peer. Replace it only if the peer has lost those operations in a restart.
        if self.targets.get(&node).is_none_or(|target| !report.version.covers_all(target)) {
            self.targets.insert(node, report.version.clone());
        }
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
