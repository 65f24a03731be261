//! Waits until no operation from before a certain moment can still be in flight.

use std::collections::BTreeMap;

use quorate_api::NodeId;

use crate::clock::Now;
use crate::contacts::PeerContacts;
use crate::crdt::version_vector::VersionVector;

/// A barrier. It completes when every reachable peer has applied what this node had at the start,
/// and this node has applied what each peer had by then.
#[derive(Debug)]
pub struct Round {
    /// Reports from before this time are ignored.
    pub from_ms: u64,
    mark: VersionVector,
    had: BTreeMap<NodeId, VersionVector>,
}

impl Round {
    pub fn new(own: &VersionVector, from_ms: u64) -> Self {
        Self { from_ms, mark: own.clone(), had: BTreeMap::new() }
    }

    pub fn is_complete(&mut self, own: &VersionVector, contacts: &PeerContacts, now: Now) -> bool {
        let mut is_complete = now.ms >= self.from_ms;
        for node in contacts.peers_in_reach() {
            let report =
                contacts.peers[&node].report.as_ref().filter(|report| report.at_ms >= self.from_ms);
            if let Some(report) = report.filter(|report| report.version.covers_all(&self.mark)) {
                // Keep the first vector, which a busy peer cannot outrun, unless the peer has lost
                // those operations in a restart. They would never arrive.
                if self.had.get(&node).is_none_or(|had| !report.version.covers_all(had)) {
                    self.had.insert(node, report.version.clone());
                }
            }
            is_complete &= self.had.get(&node).is_some_and(|had| own.covers_all(had));
        }
        is_complete
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contacts::{Liveness, PeerReport};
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
