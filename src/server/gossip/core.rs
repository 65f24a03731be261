//! The `ap` protocol of one node: a command, message or timer comes in, effects come out.
//!
//! The core reads no clock and touches no socket or disk. [`Core::step`] does everything that must
//! follow a change, whatever caused the change.

use std::collections::BTreeSet;

use quorate_api::{
    Action, Answer, ApStatus, ChangeSet, ConflictRecord, CredentialName, KeepAliveReply, LeaseId, NodeId, Provenance,
    Query, RecordId, Refusal, Revision, TTL_MS_MAX,
};

use super::clock::{HybridClock, Now};
use super::commands::CommandHandler;
use super::conflicts::{AcknowledgedRecords, UndecidedNames};
use super::contacts::{Contact, Peer, PeerContacts, PeerReport};
use super::crdt::lease_timers::VIEW_LEN_MAX;
use super::crdt::map::ReplicatedMap;
use super::crdt::operation::Operation;
use super::crdt::queries;
use super::crdt::rank::RankPolicy;
use super::crdt::version_vector::{OpId, Run, VersionVector};
use super::crdt::visibility::Visibility;
use super::effects::{Effect, Effects, Executed};
use super::flaws::GossipFlaws;
use super::garbage::GarbageCollector;
use super::leases::{LeaseHandler, LeaseView, OwnLeases};
use super::message::{Envelope, Message, Relay};
use super::replica::{MissedEvents, Replica};
use super::sync::{Exchange, PullProgress, SyncHandler};
use super::validate::is_possible;
use super::{quorum_read, watch_cursor};
use crate::registry::KeepAlive;

/// A new process stops waiting for its peers' state after this long without progress.
const START_TIMEOUT_MS: u64 = 2_000;
/// The limit on that wait, so that a peer that never stops sending cannot block the start.
const START_TIMEOUT_MS_MAX: u64 = 600_000;
/// After a gap this long, the process assumes that it or its machine was paused.
const STANDSTILL_MS: u64 = 1_000;

#[derive(Clone, Debug)]
pub struct CoreConfig {
    /// This process's run.
    pub run: Run,
    pub peers: Vec<NodeId>,
    /// Nodes that were removed from the cluster for good.
    pub removed: BTreeSet<NodeId>,
    /// Whether the cluster has yet to accept this node as a member. Until then no peer would
    /// answer, so the node does not serve.
    pub is_joining: bool,
    pub policy: RankPolicy,
    /// How long entries without a lease still count after their home node became unreachable, in
    /// milliseconds. Longer than a restart takes.
    pub down_after_ms: u64,
    /// The maximum number of operations that are kept for lagging peers and watchers.
    pub kept_operations: usize,
    /// The approximate size limit of an answer to a pull, in bytes.
    pub page_bytes: usize,
    pub seed: u64,
    pub flaws: GossipFlaws,
}

pub struct Core {
    flaws: GossipFlaws,
    down_after_ms: u64,
    replica: Replica,
    contacts: PeerContacts,
    exchange: Exchange,
    leases: OwnLeases,
    garbage: GarbageCollector,
    undecided: UndecidedNames,
    acknowledged: AcknowledgedRecords,
    startup: Startup,
    last_tick_ms: u64,
    /// Whether work is left over. Steps are kept short so that others get the lock in time.
    is_unfinished: bool,
    /// How many changes and own operations there were after the last step.
    seen_changes: u64,
    seen_own: u64,
}

/// A new process asks its peers for their state before it serves (protocol A13).
#[derive(Debug)]
struct Startup {
    /// None: the peers do not know this node as a member yet.
    began_ms: Option<u64>,
    /// When a peer last sent part of its state.
    progress_ms: u64,
    is_over: bool,
}

impl Core {
    pub fn new(config: CoreConfig, clock: HybridClock, now: Now) -> Self {
        let CoreConfig { run, peers, removed, is_joining, policy, down_after_ms, seed, flaws, .. } = config;
        let visibility = Visibility::new(policy, flaws.tie_break(run.node));
        let startup = Startup {
            began_ms: (!is_joining).then_some(now.ms),
            progress_ms: 0,
            is_over: peers.is_empty() && !is_joining,
        };
        Self {
            flaws,
            down_after_ms,
            replica: Replica::new(run, visibility, config.kept_operations, clock),
            contacts: PeerContacts::new(run, &peers, removed, seed, now),
            exchange: Exchange::new(config.page_bytes),
            leases: OwnLeases::default(),
            garbage: GarbageCollector::default(),
            undecided: UndecidedNames::default(),
            acknowledged: AcknowledgedRecords::default(),
            startup,
            last_tick_ms: now.ms,
            is_unfinished: false,
            seen_changes: 0,
            seen_own: 0,
        }
    }

    /// Does one step of work, and then all that has to follow a change: conflicts are resolved,
    /// waiting callers are woken, and peers are sent what is new.
    pub fn step<T>(
        &mut self,
        now: Now,
        effects: &mut Effects,
        work: impl FnOnce(&mut Self, Now, &mut Effects) -> T,
    ) -> T {
        self.replica.map.grants.budget = Some(VIEW_LEN_MAX);
        let result = work(self, now, effects);
        self.plant_flaws(now);
        // A new process has only part of the state, and treats peers that it has not heard from yet
        // as gone. It would wrongly withdraw their grants.
        if self.is_serving() {
            self.undecided.resolve_changed(&mut self.replica, &self.contacts, now);
            self.is_unfinished |= self.replica.map.grants.has_changed_contested();
        }
        self.plant_flaws(now);
        let changes = self.replica.map.grants.changes;
        if std::mem::replace(&mut self.seen_changes, changes) != changes {
            effects.push(Effect::Changed);
        }
        let own = self.replica.own_number();
        if std::mem::replace(&mut self.seen_own, own) != own {
            self.sync(now).push_to_all(effects);
        }
        self.is_unfinished |= self.replica.map.grants.is_stale();
        if std::mem::take(&mut self.is_unfinished) || self.exchange.is_merging() {
            effects.push(Effect::Unfinished);
        }
        result
    }

    /// Does what is due. To be called about every 50 ms.
    pub fn tick(&mut self, now: Now, effects: &mut Effects) {
        if now.ms.saturating_sub(self.last_tick_ms) > STANDSTILL_MS {
            self.contacts.distrust_all(now);
        }
        self.last_tick_ms = now.ms;
        self.update_hidden_homes(now);
        self.update_timers(now);
        let mut leases = self.lease_handler(now);
        let has_more = leases.expire() | leases.replace_former_runs() | leases.continue_revoking();
        leases.end_for_removed_nodes();
        self.is_unfinished |= has_more;
        self.garbage.tick(&mut self.replica, &self.contacts, now, effects);
        self.undecided.resolve_some(&mut self.replica, &self.contacts, now);
        self.replica.map.grants.recount_some();
        self.replica.map.timers.forget_idle();
        self.contacts.send_heartbeats(&self.replica.map.timers, now, effects);
        self.sync(now).tick(effects);
        if let Some((from, progress)) = self.sync(now).merge_some(effects) {
            self.after_pull(from, progress, now, effects);
        }
        self.acknowledged.forget_old(&mut self.replica.map.records, now);
        if let Some(began_ms) = self.startup.began_ms {
            self.startup.is_over |= now.ms >= began_ms.max(self.startup.progress_ms) + START_TIMEOUT_MS
                || now.ms >= began_ms + START_TIMEOUT_MS_MAX;
        }
    }

    fn plant_flaws(&mut self, now: Now) {
        let Self { replica, contacts, exchange, undecided, flaws, .. } = self;
        flaws.damage_state(SyncHandler { replica, contacts, exchange, now }, undecided);
    }

    fn sync(&mut self, now: Now) -> SyncHandler<'_> {
        SyncHandler { replica: &mut self.replica, contacts: &mut self.contacts, exchange: &mut self.exchange, now }
    }

    pub fn lease_handler(&mut self, now: Now) -> LeaseHandler<'_> {
        LeaseHandler { replica: &mut self.replica, contacts: &mut self.contacts, own: &mut self.leases, now }
    }
}

/// Calls from clients.
impl Core {
    /// Carries out a command. `by` is the caller's credential; none for an admin.
    pub fn execute(&mut self, by: Option<&CredentialName>, action: &Action, now: Now) -> Executed {
        CommandHandler { leases: self.lease_handler(now) }.execute(by, action)
    }

    /// Keeps leases alive. Each lease succeeds or fails separately.
    pub fn keep_alive(&mut self, keep: &KeepAlive, now: Now) -> Vec<Result<KeepAliveReply, Refusal>> {
        let replies = self.lease_handler(now).keep_alive(keep);
        replies.into_iter().map(|reply| Ok(self.flaws.damage_reply(reply?))).collect()
    }

    /// Returns this node's view of leases.
    pub fn leases(&self) -> LeaseView<'_> {
        LeaseView { replica: &self.replica, contacts: &self.contacts, own: &self.leases }
    }

    /// Pulls from the node named in a lease's id, which knows whether the lease was ever created.
    pub fn look_for(&mut self, lease: &LeaseId, now: Now, effects: &mut Effects) {
        let node = OpId::parse(lease.as_str()).map(|id| id.run.node);
        if let Some(node) = node.filter(|node| self.contacts.live_peers().contains(node)) {
            let mut sync = self.sync(now);
            sync.want(node);
            sync.start_pull(effects);
        }
    }

    /// Answers a query from what this node has applied. `include_hidden`: also with entries that do
    /// not count here.
    pub fn query(&self, query: &Query, include_hidden: bool, now: Now) -> Answer {
        match query {
            Query::Lease { lease, page } => self.leases().status(lease, page, now),
            Query::Leases { page, of } => self.leases().list(page, of.as_ref()),
            Query::Whereis { .. }
            | Query::Names { .. }
            | Query::Membership { .. }
            | Query::Members { .. }
            | Query::Groups { .. } => queries::query(&self.replica.map.grants, query, include_hidden),
        }
    }

    pub fn conflicts(&self, after: Option<&RecordId>, limit: usize) -> Vec<ConflictRecord> {
        let after = after.and_then(|id| OpId::parse(id.as_str()));
        self.replica.map.records.after(after).take(limit).map(|record| record.shown()).collect()
    }

    /// Acknowledges a conflict record. Returns whether the record exists.
    pub fn acknowledge(&mut self, id: &RecordId, now: Now) -> bool {
        OpId::parse(id.as_str()).is_some_and(|loser| self.replica.acknowledge(loser, now))
    }

    /// Returns how far this node's answers may be relied on.
    pub fn provenance(&self, now: Now) -> Provenance {
        let members = || self.contacts.members().map(|(_, peer)| peer);
        let is_reachable = |peer: &&Peer| peer.contact == Contact::Reachable;
        let silent_since = members().filter(|peer| !is_reachable(peer)).map(|peer| peer.down_since_ms).min();
        Provenance {
            peers: Some((members().filter(is_reachable).count(), members().count())),
            staleness_ms: Some(silent_since.map_or(0, |since_ms| now.ms.saturating_sub(since_ms))),
            acks: None,
        }
    }

    pub fn status(&self) -> ApStatus {
        let map = &self.replica.map;
        let totals = map.grants.totals();
        ApStatus {
            names: totals.names,
            members: totals.members,
            leases: map.timers.leases().len() as u64,
            digest: format!("{:032x}", totals.digest),
            run: format!("{:x}", self.replica.run.bits),
            conflicts: map.records.count() as u64,
        }
    }

    pub fn is_serving(&self) -> bool {
        self.startup.is_over
    }

    pub fn run(&self) -> Run {
        self.replica.run
    }

    pub fn map(&self) -> &ReplicatedMap {
        &self.replica.map
    }

    pub fn version(&self) -> &VersionVector {
        &self.replica.map.version
    }

    pub fn contacts(&self) -> &PeerContacts {
        &self.contacts
    }

    /// Returns an operation that was applied here, if it is kept.
    pub fn kept_operation(&self, id: OpId) -> Option<&Operation> {
        self.replica.log.get(id)
    }

    /// Returns the latest stamp that this node has issued or seen.
    pub fn last_stamp(&self) -> u64 {
        self.replica.clock.last()
    }

    /// Returns whether the peer has yet to confirm some of this process's operations.
    pub fn is_behind(&self, node: NodeId) -> bool {
        let applied = self.contacts.peers.get(&node).map(|peer| peer.applied.get(self.replica.run));
        applied.is_some_and(|applied| applied < self.replica.own_number())
    }

    /// Returns the last number that the peer confirmed, if later pushes are still unconfirmed.
    pub fn owes_confirmation(&self, node: NodeId) -> Option<u64> {
        let peer = self.contacts.peers.get(&node)?;
        let confirmed = peer.applied.get(self.replica.run);
        (peer.pushed > confirmed).then_some(confirmed)
    }
}

/// Watches.
impl Core {
    /// Starts producing events. The core produces none while nobody watches.
    pub fn start_events(&mut self) {
        self.replica.start_events();
    }

    pub fn makes_events(&self) -> bool {
        self.replica.makes_events()
    }

    pub fn take_events(&mut self) -> Vec<ChangeSet> {
        self.replica.take_events().into_iter().map(|event| self.flaws.damage_event(event)).collect()
    }

    /// Returns up to `len_max` events that a watcher has missed. None: some are no longer kept.
    pub fn missed(&self, version: &VersionVector, len_max: usize) -> Option<MissedEvents> {
        self.replica.missed(&self.map().closed.expand(version), len_max)
    }

    /// Returns whether the visible entries may differ from what the version vector implies, because
    /// some are hidden or a merge is half done. If so, watchers from other nodes must resync.
    pub fn has_local_view(&self) -> bool {
        self.replica.map.grants.hides() || self.exchange.is_merging()
    }

    /// Returns the position of a watcher that has got all events; `next` is the next one's number.
    pub fn position(&self, next: u64) -> Revision {
        match self.has_local_view() {
            true => watch_cursor::local(self.run(), next),
            false => watch_cursor::position(self.map().revision(), self.run(), next),
        }
    }

    /// Returns whether the planted flaw is on that makes a resumed watch skip missed events.
    pub fn skips_missed(&self) -> bool {
        self.flaws.drop_on_resume
    }
}

/// Messages.
impl Core {
    /// Handles or relays a message from a peer's connection.
    pub fn receive(&mut self, peer: NodeId, envelope: Envelope, now: Now, effects: &mut Effects) {
        let Envelope { relay, message } = envelope;
        match relay {
            None => self.handle(peer, None, message, now, effects),
            Some(Relay { from, to }) if to == self.run().node => self.handle(from, Some(peer), message, now, effects),
            // Only one hop, and only for the peer itself: it must not speak for another node.
            Some(Relay { from, to }) if from == peer && self.contacts.live_peers().contains(&to) => {
                effects.push(Effect::Send { to, relay, message });
            }
            Some(_) => {}
        }
    }

    /// Handles one message. `via` is the node that relayed it.
    pub fn handle(&mut self, from: NodeId, via: Option<NodeId>, mut message: Message, now: Now, effects: &mut Effects) {
        let flaws = self.flaws;
        if !self.is_plausible(from, &message) || !flaws.damage_message(from, via, &mut message, self.sync(now)) {
            return;
        }
        self.contacts.meet(from);
        self.contacts.set_way(from, via);
        match message {
            Message::Push { operations } => {
                self.sync(now).on_push(from, operations, effects);
                self.update_timers(now);
            }
            Message::Confirmed { last } => self.sync(now).on_confirmed(from, last, effects),
            Message::AskApplied => {
                let (version, side) = (self.version().clone(), self.contacts.side());
                effects.push(self.contacts.post(from, Message::Applied { version, side }));
            }
            Message::Applied { version, side } => {
                self.contacts.set_applied(from, &version, effects);
                let report = PeerReport { version, side, at_ms: now.ms };
                self.contacts.peers.entry(from).and_modify(|peer| peer.report = Some(report));
            }
            Message::Compare { hash } => self.sync(now).on_compare(from, hash, effects),
            Message::Vector { version, answer } => self.sync(now).on_vector(from, version, answer, effects),
            Message::Pull { id, version, part } => self.sync(now).on_pull(from, id, version, part, effects),
            Message::Operations(page) => {
                let progress = self.sync(now).on_operations(from, page, effects);
                self.after_pull(from, progress, now, effects);
            }
            Message::State(page) => {
                let progress = self.sync(now).on_state(from, page, effects);
                self.after_pull(from, progress, now, effects);
            }
            Message::Heartbeats { heartbeats } => self.contacts.on_heartbeats(&heartbeats, now),
            Message::TakeOver { leases } => self.lease_handler(now).on_take_over(from, leases, effects),
            Message::TookOver { timers } => self.lease_handler(now).on_took_over(timers, effects),
            Message::AskTimeLeft { id, lease } => {
                let left_ms = self.lease_handler(now).own_time_left_ms(&lease);
                effects.push(self.contacts.post(from, Message::TimeLeft { id, left_ms }));
            }
            Message::TimeLeft { id, left_ms } => {
                let left_ms = left_ms.map(|left_ms| left_ms.min(TTL_MS_MAX));
                effects.push(Effect::LeaseTimeLeft { from, id, left_ms });
            }
            // Entries that this process has not received yet would look removed.
            Message::AskPart { .. } if !self.is_serving() => {}
            Message::AskPart { id, query } => {
                let (delta, upto) = quorum_read::part(self.map(), &query);
                effects.push(self.contacts.post(from, Message::Part { id, delta: Box::new(delta), upto }));
            }
            Message::Part { id, delta, upto } => {
                // The reader may wait until this node has what the peer has.
                self.sync(now).on_vector(from, delta.version.clone(), false, effects);
                effects.push(Effect::ReadPart { from, id, delta, upto });
            }
        }
    }

    /// Returns whether a correct peer could have sent this message. Logs once if not.
    fn is_plausible(&mut self, from: NodeId, message: &Message) -> bool {
        // Keep nothing about unknown nodes, or made-up ids would pile up.
        let Some(peer) = self.contacts.peers.get_mut(&from) else { return false };
        let is_possible = is_possible(message, self.replica.run, self.replica.own_number());
        if !is_possible && !std::mem::replace(&mut peer.has_lied, true) {
            tracing::warn!(peer = from, "a message that cannot be true was dropped; more of them are not mentioned");
        }
        is_possible
    }

    fn after_pull(&mut self, from: NodeId, progress: PullProgress, now: Now, effects: &mut Effects) {
        match progress {
            PullProgress::Stale => {}
            PullProgress::Some => self.note_progress(from, now),
            PullProgress::Ended | PullProgress::CaughtUp => {
                self.note_progress(from, now);
                self.stop_waiting_for(from);
                if let (PullProgress::CaughtUp, Some(peer)) = (progress, self.contacts.peers.get_mut(&from))
                    && peer.contact == Contact::Returning
                {
                    peer.contact = Contact::Reachable;
                    self.update_hidden_homes(now);
                }
                self.sync(now).start_pull(effects);
            }
        }
        self.update_timers(now);
    }
}

/// Members and contacts.
impl Core {
    /// The failure detector hears the peer, perhaps by way of others.
    pub fn peer_up(&mut self, node: NodeId, now: Now, effects: &mut Effects) {
        self.contacts.meet(node);
        let peer = self.contacts.peers.entry(node).or_insert_with(|| Peer::new(true, now));
        peer.is_member = true;
        let is_back = peer.contact == Contact::Down;
        if is_back {
            peer.contact = Contact::Returning;
            peer.returned_ms = now.ms;
            self.contacts.has_answered(node);
            self.contacts.set_way(node, None);
        }
        let mut sync = self.sync(now);
        sync.want(node);
        sync.start_pull(effects);
        if is_back {
            sync.resume_pushes(node, effects);
        }
    }

    /// The failure detector has declared the peer dead.
    pub fn peer_down(&mut self, node: NodeId, now: Now, effects: &mut Effects) {
        let Some(peer) = self.contacts.peers.get_mut(&node) else { return };
        if peer.contact == Contact::Reachable {
            peer.down_since_ms = now.ms;
        }
        peer.contact = Contact::Down;
        peer.push_due_ms = None;
        self.contacts.peers.values_mut().for_each(|peer| peer.report = None);
        let mut sync = self.sync(now);
        sync.drop_pull(node);
        sync.start_pull(effects);
        effects.push(Effect::Confirmed);
    }

    /// A connection to the peer is open. `run` is the process at its other end.
    pub fn link_up(&mut self, node: NodeId, run: u64, now: Now, effects: &mut Effects) {
        if let Some(peer) = self.contacts.peers.get_mut(&node) {
            peer.set_run(run);
            peer.is_linked = true;
            self.sync(now).resume_pushes(node, effects);
        }
    }

    pub fn link_down(&mut self, node: NodeId) {
        if let Some(peer) = self.contacts.peers.get_mut(&node) {
            peer.is_linked = false;
        }
    }

    /// Notes the run of a peer that has dialled this node, in case this node cannot dial it.
    pub fn dialled_by(&mut self, node: NodeId, run: u64) {
        if let Some(peer) = self.contacts.peers.get_mut(&node).filter(|peer| !peer.is_linked) {
            peer.set_run(run);
        }
    }

    /// Sets the members of the cluster. Nothing waits for removed nodes any more.
    pub fn set_members(
        &mut self,
        members: &BTreeSet<NodeId>,
        removed: &BTreeSet<NodeId>,
        now: Now,
        effects: &mut Effects,
    ) {
        self.contacts.removed.extend(removed);
        let me = self.run().node;
        for node in members.iter().filter(|node| **node != me) {
            self.contacts.peers.entry(*node).or_insert_with(|| Peer::new(true, now)).is_member = true;
        }
        if members.contains(&me) && self.startup.began_ms.is_none() {
            self.startup.began_ms = Some(now.ms);
            // Peers that refused this node before may answer now.
            self.contacts.peers.values_mut().for_each(|peer| peer.was_asked &= peer.contact == Contact::Reachable);
        }
        let gone = self.contacts.peers.iter().filter(|(node, peer)| peer.is_member && !members.contains(node));
        for node in gone.map(|(node, _)| *node).collect::<Vec<_>>() {
            self.peer_down(node, now, effects);
            if let Some(peer) = self.contacts.peers.get_mut(&node) {
                (peer.is_member, peer.is_linked) = (false, false);
            }
        }
        self.end_startup_once_asked();
    }

    /// A peer has sent some of its state.
    fn note_progress(&mut self, from: NodeId, now: Now) {
        if self.contacts.peers.get(&from).is_some_and(|peer| !peer.was_asked) {
            self.startup.progress_ms = now.ms;
        }
    }

    /// Stops waiting for the state of a peer, which has sent it or has refused a connection.
    pub fn stop_waiting_for(&mut self, node: NodeId) {
        if let Some(peer) = self.contacts.peers.get_mut(&node) {
            peer.was_asked = true;
        }
        self.end_startup_once_asked();
    }

    fn end_startup_once_asked(&mut self) {
        let all_asked = self.contacts.peers.values().all(|peer| peer.was_asked || !peer.is_member);
        self.startup.is_over |= self.startup.began_ms.is_some() && all_asked;
    }

    /// Hides entries without a lease whose home node has been unreachable for too long, and shows
    /// them again when it returns (protocol A1).
    fn update_hidden_homes(&mut self, now: Now) {
        for (node, peer) in &self.contacts.peers {
            let is_silent = peer.contact != Contact::Reachable && now.ms >= peer.down_since_ms + self.down_after_ms;
            self.replica.map.grants.set_hidden(*node, is_silent);
        }
    }

    /// Lets the lease timers of a process count while it is present, and then for their ttl after
    /// it was last heard (protocol A1). Former processes of a node are never present.
    fn update_timers(&mut self, now: Now) {
        for run in self.replica.map.timers.runs().collect::<Vec<_>>() {
            let former = self.replica.map.timers.hidden_ttl(run);
            let hidden = match self.contacts.is_present(run) {
                true => None,
                false => {
                    // A timer whose ttl is shorter than this silence has run out.
                    let silence_ms = self.contacts.silence_ms(run, now).map(|ms| ms.max(0) as u64);
                    // Hidden timers stay hidden until this node has caught up, because they may
                    // have ended in the meantime.
                    Some(silence_ms.unwrap_or(u64::MAX).max(former.unwrap_or(0)))
                }
            };
            self.is_unfinished |= !self.replica.map.hide_timers(run, hidden);
        }
    }
}
