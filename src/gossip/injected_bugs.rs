//! Injected bugs, which the simulation and the referee have to detect. Only test builds have them.
//!
//! The protocol code is unaware of them. At each `flaw!`, the core passes a message, its state or
//! its responses through a function in this module, which corrupts them.

use std::collections::BTreeSet;

use quorate_api::{Change, ChangeSet, KeepAliveReply, NodeId, Rejection, Token};

use crate::conflicts::UndecidedNames;
use crate::contacts::Liveness;
use crate::crdt::entries::GrantSlot;
use crate::crdt::injected_bugs::RankBug;
use crate::crdt::operation::{Operation, RemoveReason, TimerEnd};
use crate::crdt::version_vector::VersionVector;
use crate::crdt::visibility::Visibility;
use crate::message::{Message, OperationsPage};
use crate::sync::SyncHandler;

/// The bugs to inject into a node. The default has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GossipBugs {
    /// No loser of a conflict is withdrawn: each node shows the owner that it heard of first.
    pub never_resolve: bool,
    /// A node that catches up keeps what its peer has removed, like a union without versions.
    pub transfer_without_version: bool,
    /// A conflict that cannot be decided immediately is never retried.
    pub forget_undecided: bool,
    /// Any page of a peer's state is accepted as the requested page.
    pub mix_pages: bool,
    /// Each node ranks the grants of other nodes above its own.
    pub remote_wins: bool,
    /// Keep-alives do not report which names were lost.
    pub mute_losers: bool,
    /// The loser of a conflict is removed without a conflict record.
    pub forget_records: bool,
    /// The second `left` of a token is dropped as a duplicate, though the member had come back.
    pub leaves_once: bool,
    /// A node is sure as soon as it reaches a majority.
    pub sure_with_majority: bool,
    pub leases: Option<LeaseBug>,
}

/// An injected bug in lease handling.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseBug {
    /// An expired timer ends the lease's timers at all other nodes too.
    ExpiryEndsAll,
    /// Entries are removed as soon as this node knows no timer of their lease.
    CollectsAtOnce,
    /// A node's timers are hidden as soon as the node is unreachable.
    HidesWithContact,
    /// A peer counts as alive before this node has caught up with it.
    CountsOnContact,
    /// Relayed messages are dropped.
    GoesStraight,
    /// The timers of a node that was removed from the cluster are never ended.
    KeepsRemoved,
    /// A grant whose home is down wins no conflict, and keep-alives do not report that.
    DoubtsAbsentHome,
    /// A peer that is heard only through a third node is mistaken for its previous incarnation.
    KeepsFormerIncarnation,
}

/// The injected bugs of one process, with their state.
#[derive(Debug)]
pub struct BugInjector {
    bugs: GossipBugs,
    /// The fencing tokens of members that have left before. Empty unless `leaves_once` is set.
    left: BTreeSet<Token>,
}

impl BugInjector {
    pub fn new(bugs: GossipBugs) -> Self {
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
        match (&mut *message, sync.exchange.pull_id().filter(|_| self.bugs.mix_pages)) {
            (Message::State(page), Some(id)) => {
                page.id = id;
                page.delta.receiver = VersionVector::default();
            }
            (Message::Operations(page), Some(id)) => page.id = id,
            _ => {}
        }
        let is_catching_up = matches!(message, Message::Operations(_))
            || sync.contacts.liveness(from) != Liveness::Alive;
        let keeps_removed = self.bugs.transfer_without_version && is_catching_up;
        let ends_all = self.bugs.leases == Some(LeaseBug::ExpiryEndsAll);
        if let Message::Push { operations }
        | Message::Operations(OperationsPage { operations, .. }) = message
        {
            operations.iter_mut().for_each(|operation| match operation {
                Operation::Remove { grants, reason: RemoveReason::Given, .. } if keeps_removed => {
                    grants.clear()
                }
                Operation::EndTimers { timers, reason: TimerEnd::Expired { others }, .. }
                    if ends_all =>
                {
                    timers.extend(others.iter().map(|timer| timer.id));
                }
                _ => {}
            });
        }
        if let (Message::Pong { heartbeats, .. }, Some(LeaseBug::KeepsFormerIncarnation)) =
            (message, self.bugs.leases)
        {
            for heartbeat in heartbeats.iter_mut().filter(|heartbeat| heartbeat.is_direct).skip(1) {
                let former = sync
                    .contacts
                    .peers
                    .get(&heartbeat.incarnation.node)
                    .and_then(|peer| peer.incarnation);
                heartbeat.incarnation = former.unwrap_or(heartbeat.incarnation);
            }
        }
        via.is_none() || self.bugs.leases != Some(LeaseBug::GoesStraight)
    }

    /// Damages the state of a node, before and after it resolves conflicts.
    pub fn damage_state(
        &self,
        SyncHandler { replica, contacts, now, .. }: SyncHandler,
        names: &mut UndecidedNames,
    ) {
        let map = &mut replica.map;
        if self.bugs.never_resolve {
            map.grants.take_contested(usize::MAX);
        }
        if self.bugs.forget_undecided {
            *names = UndecidedNames::default();
        }
        if self.bugs.forget_records {
            map.records = Default::default();
        }
        if self.bugs.sure_with_majority && contacts.has_majority() {
            contacts.certainty.note_sure_state();
            contacts.certainty.update(true, false, now);
            contacts.certainty.update(true, true, now);
        }
        let Some(bug) = self.bugs.leases else { return };
        let absent = map
            .timers
            .incarnations()
            .filter(|incarnation| contacts.liveness_of(*incarnation) != Liveness::Alive)
            .collect::<Vec<_>>()
            .into_iter();
        match bug {
            LeaseBug::CollectsAtOnce => {
                let grants =
                    map.grants.orphaned().keys().flat_map(|lease| map.grants.bound_to(lease));
                let grants = grants.collect::<Vec<_>>();
                replica.remove_all(&grants, &RemoveReason::LeaseEnded, now);
            }
            LeaseBug::HidesWithContact => {
                absent.for_each(|incarnation| _ = map.hide_timers(incarnation, u64::MAX))
            }
            LeaseBug::CountsOnContact => {
                let returning = contacts
                    .peers
                    .values_mut()
                    .filter(|peer| peer.liveness == Liveness::CatchingUp);
                returning.for_each(|peer| peer.liveness = Liveness::Alive);
            }
            LeaseBug::KeepsRemoved => contacts.removed.clear(),
            LeaseBug::DoubtsAbsentHome => {
                map.grants.take_contested(usize::MAX);
                let shown = |slot: &GrantSlot| {
                    slot.shown(&map.grants.visibility).map(|held| held.grant.id.incarnation.node)
                };
                let is_present = |home| contacts.liveness(home) != Liveness::Down;
                let decidable = map
                    .grants
                    .names()
                    .iter()
                    .filter(|(_, slot)| shown(slot).is_some_and(is_present));
                names.names = decidable.map(|(name, _)| name.clone()).collect();
            }
            LeaseBug::ExpiryEndsAll | LeaseBug::GoesStraight | LeaseBug::KeepsFormerIncarnation => {
            }
        }
    }

    pub fn damage_replies(
        &self,
        mut replies: Vec<Result<KeepAliveReply, Rejection>>,
    ) -> Vec<Result<KeepAliveReply, Rejection>> {
        for reply in replies.iter_mut().flatten() {
            if self.bugs.leases == Some(LeaseBug::DoubtsAbsentHome) {
                reply.unconfirmed.clear();
            }
            if self.bugs.mute_losers {
                reply.lost.clear();
            }
        }
        replies
    }

    pub fn damage_events(&mut self, mut events: Vec<ChangeSet>) -> Vec<ChangeSet> {
        for event in &mut events {
            event.changes.retain(|change| match change {
                Change::Conflict { .. } => !self.bugs.forget_records,
                Change::Left { entry, .. } => {
                    !self.bugs.leaves_once || self.left.insert(entry.token)
                }
                _ => true,
            });
        }
        events
    }
}

impl GossipBugs {
    /// Changes how this node picks one of several owners.
    pub(crate) fn damage_visibility(&self, mut visibility: Visibility, me: NodeId) -> Visibility {
        visibility.bug = match (self.never_resolve, self.remote_wins) {
            (true, _) => Some(RankBug::FirstCome),
            (false, true) => Some(RankBug::Remote(me)),
            (false, false) => None,
        };
        visibility
    }
}
