//! A barrier that waits until the peers can no longer act on an outdated view.
//!
//! Suppose that a lease has just expired at node A. Node B has not heard of that yet, so it may
//! still accept a keep-alive, which would bring the lease back. Node A must rule that out before it
//! removes the lease's entries or grants its names again. It does so with a *round* of two phases:
//!
//! 1. A waits until B reports that it has applied everything that A had when the round began. From
//!    then on, B knows of the expiry. The version vector in that report becomes B's *target*.
//! 2. A waits until it has applied the target, which includes every operation that B created before
//!    it knew.
//!
//! If the lease is still expired after both phases, B has not renewed it. A round does this with
//! all reachable peers in parallel. It proves nothing about peers that are down.

use std::collections::BTreeMap;

use quorate_api::NodeId;

use crate::clock::Now;
use crate::contacts::{PeerContacts, PeerReport};
use crate::crdt::version_vector::VersionVector;

/// One round. It sends no messages: its owner has to keep asking the peers for reports.
#[derive(Debug)]
pub struct Round {
    /// The earliest time at which the round can complete. Earlier reports are ignored.
    pub from_ms: u64,
    /// The operations that this node had applied when the round began.
    start_version: VersionVector,
    /// The target of each peer that has finished the first phase.
    targets: BTreeMap<NodeId, VersionVector>,
}

impl Round {
    /// Begins a round at a node that has applied `own`.
    pub fn new(own: &VersionVector, from_ms: u64) -> Self {
        Self { from_ms, start_version: own.clone(), targets: BTreeMap::new() }
    }

    /// Advances the round with the peers' latest reports, and returns whether it is complete. `own`
    /// is what this node has applied by now.
    pub fn poll_complete(
        &mut self,
        own: &VersionVector,
        contacts: &PeerContacts,
        now: Now,
    ) -> bool {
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

        // Keep the first target, because this node might never catch up with the latest report of a
        // busy peer. Replace it only if the peer has lost the target's operations in a restart.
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
        let now = Now::from_ms(0, 0);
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
            assert_eq!(round.poll_complete(&own, &contacts, now), is_complete);
        }
    }
}
