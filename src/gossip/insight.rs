//! Lets a test observe the decisions of each [`Core`](crate::Core) as they are made. Only builds
//! with the feature `injected-bugs` have this module.
//!
//! A node takes many steps within one millisecond, so its state afterwards does not show what a
//! decision was based on. A test therefore installs an observer with [`set_observer`]. Each
//! `observe!` in the protocol code calls the observer with an [`Observation`], which says what is
//! happening, and a [`ReplicaInsight`], which gives read access to the node's state at that moment.
//! For example, a registration may be observed as:
//!
//! ```text
//! Stepping, Executing, Created, Applied, Executed, Stepped
//! ```
//!
//! The types whose names end in `Insight` expose private state, from which the test draws its own
//! conclusions. [`Leftovers`] lists the temporary state that a node has not cleaned up yet.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_api::{
    Action, ChangeSet, CredentialName, KeepAlive, KeepAliveReply, LeaseId, Name, NodeId, Outcome,
    Provenance, Query, QueryResult, Rejection, Revision,
};

use crate::clock::Now;
use crate::conflicts::ConflictResolver;
use crate::contacts::{Liveness, Peer, PeerContacts};
pub use crate::core::tests::{leftovers, report_query, report_reply};
pub use crate::crdt::lease_timers::LeaseTimer;
pub use crate::crdt::losses::LossRecord;
pub use crate::crdt::operation::{
    CurrentGrant, Defeat, Grant, GrantKey, Operation, RemoveReason, TimerEnd, UnseenGrant,
};
use crate::crdt::rank::RankPolicy;
pub use crate::crdt::version_vector::Stamp;
use crate::crdt::version_vector::{Incarnation, OpId, VersionVector};
use crate::effects::Effect;
use crate::message::Message;
use crate::replica::Replica;
use crate::reservations::Attempt;
pub use crate::reservations::InquiryInsight;
use crate::sync::Exchange;

type Observer = Box<dyn FnMut(ReplicaInsight<'_>, Observation<'_>)>;

thread_local! {
    static OBSERVER: RefCell<Option<Observer>> = const { RefCell::new(None) };
}

/// Replaces the observer of all cores that run on this thread.
pub fn set_observer(observer: impl FnMut(ReplicaInsight<'_>, Observation<'_>) + 'static) {
    OBSERVER.set(Some(Box::new(observer)));
}

/// Passes an observation to this thread's observer. Without an observer, none is built.
pub(crate) fn report<'a>(replica: &Replica, observation: impl FnOnce() -> Observation<'a>) {
    OBSERVER.with_borrow_mut(|observer| {
        if let Some(observer) = observer {
            observer(ReplicaInsight(replica), observation());
        }
    });
}

/// A moment in the life of a core.
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum Observation<'a> {
    /// The core was created, and already serves if it has no peers.
    Launched { contacts: ContactsInsight, is_serving: bool },
    /// A step begins.
    Stepping(Now),
    /// The periodic tasks begin.
    Ticking,
    /// The periodic tasks have made their decisions. `is_unfinished` is true if work is left over.
    Ticked { is_unfinished: bool },
    /// A step ends.
    Stepped(StepInsight<'a>),
    /// The members or their liveness may have changed, and the timers have been updated.
    Updated { contacts: ContactsInsight, is_unfinished: bool },
    /// The node has finished starting.
    Started,
    /// A connection to a peer has made progress, or has failed.
    Dialled(NodeId, DialProgress),
    /// A message is about to be handled.
    Received(NodeId, &'a Message),
    /// The node has created an operation, and has not applied it yet.
    Created(&'a Operation),
    /// The node has applied an operation of any node.
    Applied(&'a Operation),
    /// The node is about to merge a page of a peer's state.
    Merging,
    /// The node stops waiting for an operation.
    Discarding(OpId),
    /// A command is about to be executed for a client with this credential.
    Executing(Option<&'a CredentialName>, &'a Action),
    /// A command has been executed, with this outcome.
    Executed(&'a Action, &'a Outcome),
    /// A command that may need a reservation has been attempted.
    Attempted(InquiryInsight, &'a Action, &'a Attempt),
    /// A keep-alive is about to be handled.
    KeepingAlive(&'a KeepAlive),
    /// A keep-alive has been handled, with one result for each lease.
    KeptAlive(&'a KeepAlive, &'a [Result<KeepAliveReply, Rejection>]),
    /// A query has been evaluated.
    Queried { query: &'a Query, include_hidden: bool, result: &'a QueryResult },
    /// The node has chosen the revision of a response.
    Revision(&'a Revision),
    /// The node has described itself for a response.
    Provenance(&'a Provenance, Now),
    /// The node hands out the events of its last step.
    Events(&'a [ChangeSet]),
}

/// The progress of a connection to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DialProgress {
    /// The peer's port has accepted the connection.
    Accepted,
    /// The handshake is complete.
    Connected,
    /// The peer's port has refused the connection, or the peer has rejected the handshake.
    Failed,
    /// The peer has refused a connection for the first time since it had a working one.
    Lost(Now),
}

/// The state of a core at the end of a step.
#[allow(missing_docs, reason = "the fields are those of the core")]
pub struct StepInsight<'a> {
    pub effects: &'a [Effect],
    /// The members that have no vote.
    pub learners: &'a BTreeSet<NodeId>,
    pub is_open_to_clients: bool,
    /// True if the node is sure that it knows all live entries (protocol A15).
    pub is_sure: bool,
    /// True while the node merges a peer's state.
    pub is_merging: bool,
}

/// A node's view of the other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are those of the core")]
pub struct ContactsInsight {
    pub peers: Vec<PeerInsight>,
    pub removed: Vec<NodeId>,
}

/// A node's view of one peer. A peer that is reachable but not alive is catching up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are those of the core")]
pub struct PeerInsight {
    pub node: NodeId,
    pub incarnation: Option<Incarnation>,
    pub is_member: bool,
    pub is_reachable: bool,
    pub is_alive: bool,
}

impl ContactsInsight {
    pub(crate) fn capture(contacts: &PeerContacts) -> Self {
        let peers = contacts.peers.iter().map(|(node, peer)| PeerInsight {
            node: *node,
            incarnation: peer.incarnation,
            is_member: peer.is_member,
            is_reachable: peer.liveness != Liveness::Down,
            is_alive: peer.liveness == Liveness::Alive,
        });
        Self { peers: peers.collect(), removed: contacts.removed.iter().copied().collect() }
    }
}

/// The state that a node keeps only while it has work to do. A test checks that none of it remains
/// in a quiet cluster. Each item is a plural noun, such as "pulls".
#[derive(Debug, Default)]
pub struct Leftovers {
    /// Items that disappear soon, even if other nodes are down.
    pub local: Vec<&'static str>,
    /// Items that may remain for as long as some member is not alive.
    pub shared: Vec<&'static str>,
}

impl Leftovers {
    pub(crate) fn find(
        replica: &Replica,
        contacts: &PeerContacts,
        exchange: &Exchange,
        conflicts: &ConflictResolver,
    ) -> Self {
        let map = &replica.map;

        let awaits_confirmation =
            |(_, peer): (_, &Peer)| peer.liveness != Liveness::Down && peer.push_due_ms.is_some();
        let local = [
            ("reservations", replica.reservations.names().next().is_some()),
            ("deferred requests", !replica.competitors.is_empty()),
            ("pulls", exchange.pull_id().is_some()),
            ("unconfirmed pushes", contacts.members().any(awaits_confirmation)),
            ("grants of disowned leases", !map.disowned.is_empty()),
            ("unreported changes", map.has_pending_events()),
            ("charges that differ from a recount", !map.has_right_charges()),
        ];

        // A delete by a forged fencing token may wait for an operation that a running incarnation
        // has yet to create. Such a wait is a leftover only once that incarnation has ended.
        let has_early = replica.awaited().any(|id| contacts.has_ended(id.incarnation))
            || replica.early.ids().next().is_some();
        let shared = [
            ("undecided conflicts", !conflicts.undecided.is_empty()),
            ("grants of ended leases", !map.grants.orphaned().is_empty()),
            ("early operations", has_early),
        ];

        let present = |(name, is_present): (_, bool)| is_present.then_some(name);
        Self {
            local: local.into_iter().filter_map(present).collect(),
            shared: shared.into_iter().filter_map(present).collect(),
        }
    }
}

/// Read access to a node's replica: its grants, lease timers, conflict records and reservations.
#[derive(Clone, Copy)]
pub struct ReplicaInsight<'a>(&'a Replica);

#[allow(missing_docs, reason = "each method returns the part of the state that it is named after")]
impl<'a> ReplicaInsight<'a> {
    pub fn incarnation(self) -> Incarnation {
        self.0.incarnation
    }

    pub fn version(self) -> &'a VersionVector {
        &self.0.map.version
    }

    /// Returns the rule that picks the winner among the grants of a name.
    pub fn policy(self) -> RankPolicy {
        self.0.map.grants.visibility.policy
    }

    pub fn grant(self, id: OpId) -> Option<&'a CurrentGrant> {
        self.0.map.grants.current(id)
    }

    pub fn grants(self) -> Vec<&'a CurrentGrant> {
        self.0.map.grants.slots().flat_map(|slot| slot.all()).collect()
    }

    pub fn grants_of(self, key: &GrantKey) -> &'a [CurrentGrant] {
        self.0.map.grants.slot_of(key).map_or(&[], |slot| slot.all())
    }

    /// Returns the first `len_max` grants that are bound to a lease.
    pub fn bound_to(self, lease: &LeaseId, len_max: usize) -> Vec<&'a CurrentGrant> {
        self.0.map.grants.bound_after(lease, None).take(len_max).collect()
    }

    pub fn timer(self, id: OpId) -> Option<&'a Arc<LeaseTimer>> {
        self.0.map.timers.get(id)
    }

    pub fn timers_of(self, lease: &LeaseId) -> &'a [Arc<LeaseTimer>] {
        self.0.map.timers.of_lease(lease)
    }

    /// Returns the timer with the shortest TTL of each incarnation that has any.
    pub fn shortest_timers(self) -> Vec<&'a Arc<LeaseTimer>> {
        let timers = &self.0.map.timers;
        timers
            .incarnations()
            .filter_map(|incarnation| timers.of_incarnation(incarnation).next())
            .collect()
    }

    pub fn has_timers(self, incarnation: Incarnation) -> bool {
        self.0.map.timers.has_incarnation(incarnation)
    }

    pub fn is_active(self, timer: &LeaseTimer) -> bool {
        self.0.map.timers.is_active(timer)
    }

    /// Returns the TTL up to which the timers of an incarnation are hidden.
    pub fn hidden_ttl(self, incarnation: Incarnation) -> u64 {
        self.0.map.timers.hidden_ttl(incarnation)
    }

    /// Returns the record of the conflict that the grant `loser` has lost.
    pub fn record(self, loser: OpId) -> Option<&'a LossRecord> {
        self.0.map.records.get(loser)
    }

    pub fn reserved_names(self) -> BTreeSet<&'a Name> {
        self.0.reservations.names().collect()
    }

    pub fn is_in_log(self, id: OpId) -> bool {
        self.0.log.get(id).is_some()
    }

    /// Returns whether the node produces events for watchers.
    pub fn is_watched(self) -> bool {
        self.0.map.grants.change_log.is_watched()
    }

    pub fn has_pending_events(self) -> bool {
        self.0.map.has_pending_events()
    }

    pub fn next_event(self) -> u64 {
        self.0.events.next()
    }
}
