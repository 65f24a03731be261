//! Injected bugs, which the simulation and the referee have to detect. Only test builds have them.
//!
//! The protocol code is unaware of them. In test builds, the core passes a message, its state or
//! its responses through a function in this module, which corrupts them.

use std::collections::BTreeSet;

use quorate_api::injected_bugs::InjectedBugs;
use quorate_api::{Change, ChangeSet, KeepAliveReply, NodeId, Rejection, Token, injected};

use crate::conflicts::UndecidedNames;
use crate::contacts::Liveness;
use crate::crdt::entries::GrantSlot;
use crate::crdt::injected_bugs::RankBug;
use crate::crdt::operation::{Operation, RemoveReason, TimerEnd};
use crate::crdt::version_vector::VersionVector;
use crate::crdt::visibility::Visibility;
use crate::message::{Message, OperationsPage};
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
        if injected!(self.bugs, MixPages)
            && let Some(id) = sync.exchange.pull_id()
        {
            match message {
                Message::State(page) => {
                    page.id = id;
                    page.delta.receiver = VersionVector::default();
                }
                Message::Operations(page) => page.id = id,
                _ => {}
            }
        }
        if injected!(self.bugs, IgnoreWait)
            && let Message::Reserved { granted, deferred, .. } = message
        {
            granted.append(deferred);
        }
        let is_catching_up = matches!(message, Message::Operations(_))
            || sync.contacts.liveness(from) != Liveness::Alive;
        let keeps_removed = injected!(self.bugs, ForgetContext) && is_catching_up;
        let ends_all = injected!(self.bugs, ExpiryEndsAll);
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
        if injected!(self.bugs, KeepFormerIncarnation)
            && let Message::Pong { heartbeats, .. } = message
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
        via.is_none() || !injected!(self.bugs, DropRelayed)
    }

    /// Damages the state of a node, before and after it resolves conflicts.
    pub fn damage_state(
        &self,
        SyncHandler { replica, contacts, now, .. }: SyncHandler,
        names: &mut UndecidedNames,
    ) {
        let map = &mut replica.map;
        if injected!(self.bugs, NeverResolve) {
            map.grants.take_contested(usize::MAX);
        }
        if injected!(self.bugs, ForgetUndecided) {
            *names = UndecidedNames::default();
        }
        if injected!(self.bugs, ForgetRecords) {
            map.records = Default::default();
        }
        if injected!(self.bugs, SureWithMajority) && contacts.has_majority() {
            contacts.certainty.note_sure_state();
            contacts.certainty.update(true, false, now);
            contacts.certainty.update(true, true, now);
        }
        if injected!(self.bugs, HideWithContact) {
            let absent = map
                .timers
                .incarnations()
                .filter(|incarnation| contacts.liveness_of(*incarnation) != Liveness::Alive);
            for incarnation in absent.collect::<Vec<_>>() {
                map.hide_timers(incarnation, u64::MAX);
            }
        }
        if injected!(self.bugs, CountOnContact) {
            let returning =
                contacts.peers.values_mut().filter(|peer| peer.liveness == Liveness::CatchingUp);
            returning.for_each(|peer| peer.liveness = Liveness::Alive);
        }
        if injected!(self.bugs, KeepRemoved) {
            contacts.removed.clear();
        }
        if injected!(self.bugs, DoubtAbsentHome) {
            map.grants.take_contested(usize::MAX);
            let shown = |slot: &GrantSlot| {
                slot.shown(&map.grants.visibility).map(|held| held.grant.id.incarnation.node)
            };
            let is_present = |home| contacts.liveness(home) != Liveness::Down;
            let decidable =
                map.grants.names().iter().filter(|(_, slot)| shown(slot).is_some_and(is_present));
            names.names = decidable.map(|(name, _)| name.clone()).collect();
        }
        if injected!(self.bugs, CollectAtOnce) {
            let grants = map.grants.orphaned().keys().flat_map(|lease| map.grants.bound_to(lease));
            let grants = grants.collect::<Vec<_>>();
            replica.remove_all(&grants, &RemoveReason::LeaseEnded, now);
        }
    }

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

    pub fn damage_events(&mut self, mut events: Vec<ChangeSet>) -> Vec<ChangeSet> {
        for event in &mut events {
            event.changes.retain(|change| match change {
                Change::Conflict { .. } => !injected!(self.bugs, ForgetRecords),
                Change::Left { entry, .. } => {
                    !injected!(self.bugs, LeaveOnce) || self.left.insert(entry.token)
                }
                _ => true,
            });
        }
        events
    }
}

/// Changes how this node picks one of several owners.
pub fn damage_visibility(bugs: InjectedBugs, mut visibility: Visibility, me: NodeId) -> Visibility {
    if injected!(bugs, NeverResolve) {
        visibility.bug = Some(RankBug::FirstCome);
    } else if injected!(bugs, RemoteWins) {
        visibility.bug = Some(RankBug::Remote(me));
    }
    visibility
}
