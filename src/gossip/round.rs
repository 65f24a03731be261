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
                self.had.entry(node).or_insert_with(|| report.version.clone());
            }
            is_complete &= self.had.get(&node).is_some_and(|had| own.covers_all(had));
        }
        is_complete
    }
}
