//! Queries, conflict records, and the state of this node.

use std::collections::BTreeMap;

use quorate_api::{
    ApStatus, ConflictRecord, NodeId, PeerState, Provenance, Query, QueryResult, RecordId, Revision,
};

use super::Core;
use crate::clock::Now;
use crate::contacts::PeerContacts;
use crate::crdt::map::ReplicatedMap;
use crate::crdt::version_vector::{Incarnation, OpId, VersionVector};
use crate::revision;
use crate::view::View;

impl Core {
    /// Evaluates a query locally. `include_hidden` adds the entries whose lease is *hidden*,
    /// because the nodes that run its timers are silent.
    pub fn query(&self, query: &Query, include_hidden: bool, now: Now) -> QueryResult {
        let result = match query {
            Query::Lease { lease, page } => self.lease_view().status(lease, page, now),
            Query::Leases { page, of } => self.lease_view().list(page, of.as_ref()),
            Query::Whereis { .. }
            | Query::Names { .. }
            | Query::Membership { .. }
            | Query::Members { .. }
            | Query::Groups { .. } => self.map().grants.shown().query(query, include_hidden),
        };
        observe!(self.replica, Queried { query, include_hidden, result: &result });
        result
    }

    /// Returns a copy of the entries, which later steps do not change. The time that this takes
    /// does not depend on their number.
    pub fn view(&self) -> View {
        View {
            grants: self.map().grants.shown(),
            version: self.version().clone(),
            baselines: self.map().closed.clone(),
            position: self.position_of_entries(),
            contacts: self.contacts.summary(),
            is_serving: self.is_serving(),
        }
    }

    /// Returns the conflict records after the one with this id, the oldest first.
    pub fn conflicts(&self, after: Option<&RecordId>, limit: usize) -> Vec<ConflictRecord> {
        let after = after.and_then(|id| OpId::parse(id.as_str()));
        self.replica.map.records.after(after).take(limit).map(|record| record.shown()).collect()
    }

    /// Acknowledges a conflict record. Returns whether the record exists.
    pub fn acknowledge(&mut self, id: &RecordId, now: Now) -> bool {
        let Some(loser) = OpId::parse(id.as_str()) else { return false };
        self.replica.acknowledge(loser, now)
    }

    /// Returns how current and complete this node's responses are.
    pub fn provenance(&self, now: Now) -> Provenance {
        let provenance = self.contacts.summary().provenance(now);
        observe!(self.replica, Provenance(&provenance, now));
        provenance
    }

    /// Returns the revision to include in a response now.
    pub fn revision(&self) -> Revision {
        let revision = revision::for_response(self.map().revision(), self.position_of_entries());
        observe!(self.replica, Revision(&revision));
        revision
    }

    /// Returns the state of each other member.
    pub fn peer_states(&self) -> BTreeMap<NodeId, PeerState> {
        self.contacts.states()
    }

    /// Returns the size of the registry, and a digest that is equal on nodes that have converged.
    pub fn status(&self, now: Now) -> ApStatus {
        let map = &self.replica.map;
        let totals = map.grants.totals();
        ApStatus {
            names: totals.names,
            members: totals.members,
            leases: map.grants.visibility.live_count() as u64,
            sure: self.contacts.certainty.is_sure(now),
            digest: format!("{:032x}", totals.digest),
            // The API calls an incarnation a run.
            run: format!("{:x}", self.replica.incarnation.bits),
            conflicts: map.records.count() as u64,
        }
    }

    /// Returns whether this node has finished starting. Do not pass it requests before that.
    pub fn is_serving(&self) -> bool {
        self.startup.is_over()
    }

    /// Returns the id of this process, which changes with each restart.
    pub fn incarnation(&self) -> Incarnation {
        self.replica.incarnation
    }

    /// Returns this node's replica of the registry.
    pub fn map(&self) -> &ReplicatedMap {
        &self.replica.map
    }

    /// Returns the version vector of the operations that this node has applied.
    pub fn version(&self) -> &VersionVector {
        &self.replica.map.version
    }

    /// Returns this node's knowledge of which peers are alive, and what they have applied.
    pub fn contacts(&self) -> &PeerContacts {
        &self.contacts
    }

    /// Returns an applied operation, if the log still has it.
    #[cfg(test)]
    pub(crate) fn kept_operation(&self, id: OpId) -> Option<&crate::crdt::operation::Operation> {
        self.replica.log.get(id)
    }

    /// Returns the size of the operation log in bytes.
    pub fn kept_bytes(&self) -> usize {
        self.replica.log.bytes()
    }

    /// Returns the latest timestamp of the hybrid logical clock that this node has issued or seen.
    pub fn last_stamp(&self) -> u64 {
        self.replica.clock.last()
    }

    /// Returns whether the peer has yet to confirm some of this process's operations.
    pub fn is_behind(&self, node: NodeId) -> bool {
        let Some(peer) = self.contacts.peers.get(&node) else { return false };
        peer.applied.get(self.replica.incarnation) < self.replica.own_number()
    }
}

/// Reports the reads of a [`View`] to the simulation, which compares them with this core.
#[cfg(feature = "injected-bugs")]
#[doc(hidden)]
impl Core {
    pub fn observe_query(&self, query: &Query, include_hidden: bool, result: &QueryResult) {
        observe!(self.replica, Queried { query, include_hidden, result });
    }

    pub fn observe_reply<T>(&self, reply: &quorate_api::Reply<T>, now: Now) {
        observe!(self.replica, Revision(&reply.revision));
        observe!(self.replica, Provenance(&reply.provenance, now));
    }
}
