//! Deliberate bugs, which prove that the tests can detect a broken protocol. Only test builds have
//! them.
//!
//! A test switches on one bug, such as `DropRelayed`, and expects the simulation or the referee
//! (the checker of running clusters) to report a violation. `injected!(bugs, Name)` is true if that
//! bug is on.
//!
//! To keep the bugs out of the protocol code, the core passes its data through the `damage_`
//! functions of this module: each incoming message, its state, its responses to keep-alives, its
//! events, and its rule for ranking grants. The comments below describe the *wrong* behaviour that
//! each bug causes.

use std::collections::BTreeSet;

use quorate_api::injected_bugs::InjectedBugs;
use quorate_api::{Change, ChangeSet, KeepAliveReply, NodeId, Rejection, Token, injected};

use crate::conflicts::ConflictResolver;
use crate::contacts::{Liveness, PeerContacts};
use crate::crdt::entries::GrantSlot;
use crate::crdt::injected_bugs::RankBug;
use crate::crdt::map::ReplicatedMap;
use crate::crdt::operation::{Operation, RemoveReason, TimerEnd};
use crate::crdt::version_vector::VersionVector;
use crate::crdt::visibility::Visibility;
use crate::message::{Heartbeat, Message, OperationsPage};
use crate::sync::SyncHandler;

/// The injected bugs of one process, with their state.
#[derive(Debug)]
pub struct BugInjector {
    bugs: InjectedBugs,
    /// The fencing tokens of members that have left before. Only `LeaveOnce` uses them.
    left: BTreeSet<Token>,
}

impl BugInjector {
    pub fn new(bugs: InjectedBugs) -> Self {
        Self { bugs, left: BTreeSet::new() }
    }

    /// Corrupts an incoming message. Returns false if the message should be dropped.
    pub fn damage_message(
        &self,
        from: NodeId,
        via: Option<NodeId>,
        message: &mut Message,
        sync: SyncHandler,
    ) -> bool {
        // Every page counts as the response to the running pull, so the pages of two states can
        // mix.
        if injected!(self.bugs, MixPages)
            && let Some(id) = sync.exchange.pull_id()
        {
            readdress_page(message, id);
        }

        // The arbiter has said "wait", but the node hears "reserved" (protocol A16).
        if injected!(self.bugs, IgnoreWait)
            && let Message::Reserved { granted, deferred, .. } = message
        {
            granted.append(deferred);
        }

        let is_catching_up = matches!(message, Message::Operations(_))
            || sync.contacts.liveness(from) != Liveness::Alive;
        if let Message::Push { operations }
        | Message::Operations(OperationsPage { operations, .. }) = message
        {
            self.damage_operations(operations, is_catching_up);
        }

        if injected!(self.bugs, KeepFormerIncarnation)
            && let Message::Pong { heartbeats, .. } = message
        {
            conceal_restarts(heartbeats, sync.contacts);
        }

        // Two nodes without a direct link never hear from each other.
        if injected!(self.bugs, DropRelayed) {
            return via.is_none();
        }
        true
    }

    fn damage_operations(&self, operations: &mut [Operation], is_catching_up: bool) {
        let keeps_removed = injected!(self.bugs, ForgetContext) && is_catching_up;
        let ends_all = injected!(self.bugs, ExpiryEndsAll);

        for operation in operations {
            match operation {
                // A delete that this node has missed never takes effect.
                Operation::Remove { grants, reason: RemoveReason::Given, .. } if keeps_removed => {
                    grants.clear()
                }
                // One expired timer ends the lease, although other nodes keep it alive.
                Operation::EndTimers { timers, reason: TimerEnd::Expired { others }, .. }
                    if ends_all =>
                {
                    timers.extend(others.iter().map(|timer| timer.id));
                }
                _ => {}
            }
        }
    }

    /// Damages the state of a node, before and after it resolves conflicts.
    pub fn damage_state(
        &self,
        SyncHandler { replica, contacts, now, .. }: SyncHandler,
        conflicts: &mut ConflictResolver,
    ) {
        // The node forgets its conflicts at one of three stages: new, postponed or recorded.
        let map = &mut replica.map;
        if injected!(self.bugs, NeverResolve) {
            map.grants.take_contested(usize::MAX);
        }
        if injected!(self.bugs, ForgetUndecided) {
            *conflicts = ConflictResolver::default();
        }
        if injected!(self.bugs, ForgetRecords) {
            map.records = Default::default();
        }

        // The node is sure that it knows all live entries as soon as it has a majority, without
        // waiting for clients to return (protocol A15). It pretends to have just started from a
        // sure peer's state.
        if injected!(self.bugs, SureWithMajority) && contacts.has_majority() {
            contacts.certainty.note_sure_state();
            let has_majority = true;
            for is_serving in [false, true] {
                contacts.certainty.update(has_majority, is_serving, now);
            }
        }

        if injected!(self.bugs, HideWithContact) {
            hide_absent_timers(map, contacts);
        }

        // A returning peer counts as alive before this node has caught up (protocol A5).
        if injected!(self.bugs, CountOnContact) {
            let returning =
                contacts.peers.values_mut().filter(|peer| peer.liveness == Liveness::CatchingUp);
            for peer in returning {
                peer.liveness = Liveness::Alive;
            }
        }

        // The node waits for removed members as if they could come back.
        if injected!(self.bugs, KeepRemoved) {
            contacts.removed.clear();
        }

        if injected!(self.bugs, DoubtAbsentHome) {
            require_winners_node(map, contacts, conflicts);
        }

        // Garbage collection does not wait for timers that may be in flight (protocol A3).
        if injected!(self.bugs, CollectAtOnce) {
            let grants = map.grants.orphaned().keys().flat_map(|lease| map.grants.bound_to(lease));
            let grants = grants.collect::<Vec<_>>();
            replica.remove_all(&grants, &RemoveReason::LeaseEnded, now);
        }
    }

    /// Removes what the responses to a keep-alive report about conflicts.
    pub fn damage_replies(
        &self,
        mut replies: Vec<Result<KeepAliveReply, Rejection>>,
    ) -> Vec<Result<KeepAliveReply, Rejection>> {
        for reply in replies.iter_mut().flatten() {
            if injected!(self.bugs, DoubtAbsentHome) {
                reply.unconfirmed.clear();
            }
            if injected!(self.bugs, MuteLosers) {
                reply.lost.clear();
            }
        }
        replies
    }

    /// Drops changes that watchers should receive.
    pub fn damage_events(&mut self, mut events: Vec<ChangeSet>) -> Vec<ChangeSet> {
        for event in &mut events {
            if injected!(self.bugs, ForgetRecords) {
                event.changes.retain(|change| !matches!(change, Change::Conflict { .. }));
            }

            // A member that was hidden and has reappeared is not reported when it leaves again.
            if injected!(self.bugs, LeaveOnce) {
                event.changes.retain(|change| {
                    let Change::Left { entry, .. } = change else { return true };
                    let is_first_leave = !self.left.contains(&entry.token);
                    self.left.insert(entry.token);
                    is_first_leave
                });
            }
        }
        events
    }
}

/// Rewrites a page so that it seems to respond to the request `id`, and to be built for this node.
fn readdress_page(message: &mut Message, id: u64) {
    match message {
        Message::State(page) => {
            page.id = id;
            page.delta.receiver = VersionVector::default();
        }
        Message::Operations(page) => page.id = id,
        _ => {}
    }
}

/// Attributes the heartbeats of third nodes to the incarnations that this node already knows, so
/// that only a direct connection reveals a restart (protocol A1).
fn conceal_restarts(heartbeats: &mut [Heartbeat], contacts: &PeerContacts) {
    // The first heartbeat is the sender's own.
    for heartbeat in heartbeats.iter_mut().filter(|heartbeat| heartbeat.is_direct).skip(1) {
        if let Some(peer) = contacts.peers.get(&heartbeat.incarnation.node)
            && let Some(former) = peer.incarnation
        {
            heartbeat.incarnation = former;
        }
    }
}

/// Hides the timers of every process that is not alive, without waiting for their TTL.
fn hide_absent_timers(map: &mut ReplicatedMap, contacts: &PeerContacts) {
    let absent = map
        .timers
        .incarnations()
        .filter(|incarnation| contacts.liveness_of(*incarnation) != Liveness::Alive);
    for incarnation in absent.collect::<Vec<_>>() {
        map.set_hidden_ttl(incarnation, u64::MAX);
    }
}

/// Leaves a conflict unresolved while the node that made the winning grant is down.
fn require_winners_node(
    map: &mut ReplicatedMap,
    contacts: &PeerContacts,
    conflicts: &mut ConflictResolver,
) {
    // Forget all new conflicts, and then queue only those whose winner's node is reachable.
    map.grants.take_contested(usize::MAX);

    let is_winners_node_reachable = |slot: &GrantSlot| {
        let Some(winner) = slot.shown(&map.grants.visibility) else { return false };
        contacts.liveness(winner.grant.id.incarnation.node) != Liveness::Down
    };
    let decidable = map.grants.names().iter().filter(|(_, slot)| is_winners_node_reachable(slot));
    conflicts.undecided = decidable.map(|(name, _)| name.clone()).collect();
}

/// Changes how this node picks one of several owners of a name: it prefers the grant that arrived
/// first, or the grant of another node. The nodes then disagree about the winner.
pub fn damage_visibility(bugs: InjectedBugs, mut visibility: Visibility, me: NodeId) -> Visibility {
    if injected!(bugs, NeverResolve) {
        visibility.bug = Some(RankBug::FirstCome);
    } else if injected!(bugs, RemoteWins) {
        visibility.bug = Some(RankBug::Remote(me));
    }
    visibility
}
