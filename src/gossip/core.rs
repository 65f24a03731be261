//! The `ap` protocol of one node: a command, message or timer comes in, effects come out.
//!
//! [`Core`] owns the node's state, and is the interface for its runtime. It reads no clock and
//! touches no socket or disk, so the same code runs in a server and in a simulation. The runtime
//! wraps each input in a *step*:
//!
//! ```text
//! core.step(now, &mut effects, |core, now, effects| core.receive(peer, envelope, now, effects));
//! ```
//!
//! The closure applies the input, and [`Core::step`] then does what must follow any change, such as
//! resolving conflicts and pushing new operations to peers. The runtime holds a lock during a step,
//! so large jobs are done in batches, and [`Effect::Unfinished`] asks for the next batch.
//!
//! Most methods delegate to *handlers*, which borrow parts of the core for one call: `commands.rs`
//! and `leases.rs` for clients, and `peers.rs` for other nodes. An *incarnation* is one process of
//! a node, from its start to its end.
//!
//! Skip two kinds of lines, which do nothing in a release. `observe!` reports a decision to the
//! simulation, which checks it. The `damage` calls under `#[cfg]` let tests switch on bugs, to
//! prove that those checks detect them.

#[cfg(any(test, feature = "injected-bugs"))]
pub(crate) mod tests;

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::{
    Action, ApStatus, ChangeSet, ConflictRecord, CredentialName, KeepAlive, KeepAliveReply,
    LeaseId, NodeId, PeerState, Provenance, Query, QueryResult, RecordId, Rejection, Revision,
};

use crate::clock::{HybridClock, Now};
use crate::commands::CommandHandler;
use crate::config::CoreConfig;
use crate::conflicts::{ConflictResolver, RecordRetention};
use crate::contacts::PeerContacts;
use crate::crdt::lease_timers::TIMER_BATCH_LEN_MAX;
use crate::crdt::map::ReplicatedMap;
use crate::crdt::queries::ShownGrants;
use crate::crdt::version_vector::{Incarnation, OpId, VersionVector};
use crate::crdt::visibility::Visibility;
use crate::effects::{Effect, Effects, Executed};
use crate::garbage::GarbageCollector;
use crate::leases::{LeaseHandler, LeaseView, OwnDeadlines};
use crate::message::{Envelope, Message, Relay};
use crate::operation_log::OperationLog;
use crate::peers::PeerHandler;
use crate::pushes::PushSender;
use crate::replica::Replica;
use crate::reservations::{Attempt, Claims, Inquiry};
use crate::revision::{self, EventPosition};
use crate::startup::Startup;
use crate::sync::Exchange;
use crate::validate::screen_message;

/// After this long without a tick, the process assumes that it or its machine was paused.
const PAUSE_THRESHOLD_MS: u64 = 1_000;

/// One node of the registry, as a state machine without I/O.
///
/// Call the methods that change the registry inside [`Core::step`], and then carry out the
/// effects. Methods that only read need no step.
///
/// After every step:
/// - Each change of the registry has woken the waiting requests, and each new operation has been
///   pushed to the peers that are ready for it. No handler has to remember either.
/// - If work was left over to keep the step short, [`Effect::Unfinished`] asks for the next tick.
/// - If the node has become *unsure* (it may be missing live entries) or sure again,
///   [`Effect::Certainty`] has woken the watchers (protocol A15).
pub struct Core {
    #[cfg(any(test, feature = "injected-bugs"))]
    bugs: crate::injected_bugs::BugInjector,
    /// This node's copy of the registry, with its clock and its log of operations.
    replica: Replica,
    contacts: PeerContacts,
    /// The progress of fetching missing operations or state from peers.
    exchange: Exchange,
    /// The deadlines of the lease timers that this process runs.
    own_deadlines: OwnDeadlines,
    /// This node's pending requests to reserve names. See [`Core::attempt`].
    claims: Claims,
    garbage: GarbageCollector,
    conflicts: ConflictResolver,
    /// The schedule for forgetting conflict records.
    retention: RecordRetention,
    /// A new process's wait for the state of its peers, before which it serves no requests.
    startup: Startup,
    is_open_to_clients: bool,
    last_tick_ms: u64,
    /// The number of the first event since this node became sure. `None` while it is unsure.
    first_sure_event: Option<u64>,
    /// Set by any task that stops at the end of its batch with work left over. The end of the step
    /// turns it into [`Effect::Unfinished`], and clears it.
    is_unfinished: bool,
    /// The map's change counter when waiting requests were last woken.
    announced_changes: u64,
    /// The number of this process's last operation that was handed to the [`PushSender`].
    pushed_number: u64,
}

impl Core {
    /// Creates a node with an empty registry.
    pub fn new(config: CoreConfig, clock: HybridClock, now: Now) -> Self {
        let CoreConfig { incarnation, peers, removed, is_joining, policy, seed, .. } = config;
        let visibility = Visibility::new(policy);
        #[cfg(any(test, feature = "injected-bugs"))]
        let visibility =
            crate::injected_bugs::damage_visibility(config.bugs, visibility, incarnation.node);
        let startup = Startup::new(!peers.is_empty(), is_joining, now);
        let log = OperationLog::new(config.kept_operations, config.kept_bytes);

        let core = Self {
            #[cfg(any(test, feature = "injected-bugs"))]
            bugs: crate::injected_bugs::BugInjector::new(config.bugs),
            replica: Replica::new(incarnation, visibility, log, clock),
            contacts: PeerContacts::new(incarnation, &peers, removed, seed, now),
            exchange: Exchange::new(config.page_bytes),
            own_deadlines: OwnDeadlines::default(),
            claims: Claims::default(),
            garbage: GarbageCollector::default(),
            conflicts: ConflictResolver::default(),
            retention: RecordRetention::new(config.kept_bytes),
            startup,
            is_open_to_clients: config.is_open_to_clients,
            last_tick_ms: now.ms,
            first_sure_event: None,
            is_unfinished: false,
            announced_changes: 0,
            pushed_number: 0,
        };
        observe!(core.replica, tests::launched(&core));
        core
    }

    /// Runs `work`, and then does everything that must follow a change: resolves conflicts,
    /// produces events, wakes waiting requests, and sends new operations and claims to peers.
    pub fn step<T>(
        &mut self,
        now: Now,
        effects: &mut Effects,
        work: impl FnOnce(&mut Self, Now, &mut Effects) -> T,
    ) -> T {
        observe!(self.replica, Stepping(now));

        // When a lease expires or comes back, each of its entries needs an event (a *recount*).
        // Each step gets a new budget for that, so a large lease cannot hold the lock for long.
        self.replica.map.grants.limit_recounts(TIMER_BATCH_LEN_MAX);

        // After a pause, tick first. Otherwise a keep-alive that has waited in a socket could renew
        // a lease that expired during the pause.
        if now.ms > self.last_tick_ms + PAUSE_THRESHOLD_MS {
            self.tick(now, effects);
        }

        let result = work(self, now, effects);

        // Resolving a conflict creates operations, so it precedes the events and the pushes.
        self.resolve_conflicts(now);
        self.notify_clients(now, effects);
        self.send_to_peers(now, effects);

        let are_events_behind = self.replica.map.grants.is_recounting();
        if self.is_unfinished || are_events_behind || self.exchange.is_merging() {
            effects.push(Effect::Unfinished);
        }
        self.is_unfinished = false;

        observe!(self.replica, tests::stepped(self, now, effects));
        result
    }

    /// Removes the losing grants of the names that have several owners and have changed.
    fn resolve_conflicts(&mut self, now: Now) {
        #[cfg(any(test, feature = "injected-bugs"))]
        tests::damage_state(self, now);

        // A new process has only part of the state, and treats peers that it has not heard from yet
        // as gone. It would wrongly withdraw their grants.
        if self.is_serving() {
            let (conflicts, node) = self.conflict_resolver(now);
            conflicts.resolve_changed(node);
            self.is_unfinished |= self.replica.map.grants.has_changed_contested();
        }

        #[cfg(any(test, feature = "injected-bugs"))]
        tests::damage_state(self, now);
    }

    /// Produces the last events of a step, and wakes the watchers and requests that it concerns.
    fn notify_clients(&mut self, now: Now, effects: &mut Effects) {
        self.replica.events.finish_step(&mut self.replica.map);
        self.update_certainty(now, effects);

        let changes = self.replica.map.grants.changes;
        let has_changed = changes != self.announced_changes;
        self.announced_changes = changes;
        if has_changed {
            effects.push(Effect::Changed);
        }

        if cfg!(debug_assertions) {
            self.replica.assert_invariants(has_changed);
        }
    }

    /// Sends the operations and claims that a step has created.
    fn send_to_peers(&mut self, now: Now, effects: &mut Effects) {
        // A number that went back would be issued again, for a different operation.
        let own = self.replica.own_number();
        debug_assert!(
            own >= self.pushed_number,
            "operation number fell from {} to {own}",
            self.pushed_number
        );

        if own != self.pushed_number {
            self.pushed_number = own;
            self.push_sender(now).push_to_all(effects);
        }

        let has_unsent_claims = self.claims.send(&self.contacts, now, effects);
        self.is_unfinished |= has_unsent_claims;
    }

    /// Runs the periodic tasks. Call it about every 50 ms.
    pub fn tick(&mut self, now: Now, effects: &mut Effects) {
        observe!(self.replica, Ticking);
        self.last_tick_ms = now.ms;

        // Forget old conflict records before anything adds new ones. A record that was added and
        // forgotten in the same step would never reach the watchers.
        let has_more_to_forget = self.retention.forget_some(&mut self.replica.map.records, now);
        self.is_unfinished |= has_more_to_forget;

        // The decisions about leases, garbage and conflicts depend on which peers are alive.
        self.contacts.ping_all(now, effects);
        self.peer_handler(now).update_liveness(effects);

        // Peers learn from an operation that the wall clock has jumped ahead. If that were a
        // client's write, it could beat a later one at another node.
        let has_jumped = self.replica.clock.follow_wall(now);
        if has_jumped && self.is_serving() && !self.contacts.peers_in_reach().is_empty() {
            self.replica.announce_clock(now);
        }

        // Each of these tasks does a limited amount of work, and continues in a later tick.
        self.end_leases(now);
        self.garbage.tick(&mut self.replica, &self.contacts, now, effects);
        let (conflicts, node) = self.conflict_resolver(now);
        conflicts.retry_some(node);
        if self.is_serving() {
            let (conflicts, node) = self.conflict_resolver(now);
            conflicts.remove_unleased(node);
        }
        self.replica.map.grants.recount_some();
        observe!(self.replica, Ticked { is_unfinished: self.is_unfinished });

        // The rest is upkeep. `replicate` runs the timers of pushes and pulls.
        self.forget_incarnations(now);
        self.peer_handler(now).replicate(effects);
        self.drop_expired(now);
        self.continue_startup(now, effects);
    }

    /// Ends a batch of the lease timers that have expired or whose process is gone, and continues
    /// to remove the entries of revoked leases.
    fn end_leases(&mut self, now: Now) {
        let is_serving = self.is_serving();
        let mut leases = self.lease_handler(now);

        let has_more_expired = leases.expire();
        let has_more_revoked = leases.continue_revoking();
        let has_more_abandoned = if is_serving { leases.end_abandoned_timers() } else { false };

        self.is_unfinished |= has_more_expired || has_more_revoked || has_more_abandoned;
    }

    /// Forgets the processes that have no timers and that nobody hears any more. Each restart of a
    /// peer would otherwise leave something behind.
    fn forget_incarnations(&mut self, now: Now) {
        let me = self.replica.incarnation;
        let timers = &mut self.replica.map.timers;
        let heartbeats = &mut self.contacts.heartbeats;

        // The silence of a process decides when its timers end, so a process with timers stays.
        heartbeats.forget(|incarnation| timers.has_incarnation(incarnation), now);

        // The timers have their own state for each process, which goes after its heartbeat.
        let is_heard_of =
            |incarnation| incarnation == me || heartbeats.silence_ms(incarnation, now).is_some();
        timers.forget_idle(is_heard_of);
    }

    /// Drops old operations from the log, and the reservations that this node no longer has to keep
    /// as an arbiter.
    fn drop_expired(&mut self, now: Now) {
        self.replica.log.expire(now.ms);
        self.replica.reservations.expire(&self.replica.map, now);
    }

    /// Asks the peers whether they have state to send, and begins to serve once there is none left
    /// to wait for. Does nothing after the startup.
    fn continue_startup(&mut self, now: Now, effects: &mut Effects) {
        self.startup.ask_all(&self.contacts, now, effects);
        self.startup.update(&self.contacts, &self.replica, now.ms);
    }

    /// Borrows the parts of the core that handle messages and replication.
    fn peer_handler(&mut self, now: Now) -> PeerHandler<'_> {
        PeerHandler {
            replica: &mut self.replica,
            contacts: &mut self.contacts,
            exchange: &mut self.exchange,
            leases: &mut self.own_deadlines,
            claims: &mut self.claims,
            startup: &mut self.startup,
            is_unfinished: &mut self.is_unfinished,
            now,
        }
    }

    /// Borrows the resolver, and the parts of the core on which it acts.
    fn conflict_resolver(&mut self, now: Now) -> (&mut ConflictResolver, LeaseHandler<'_>) {
        let Self { conflicts, replica, contacts, own_deadlines, .. } = self;
        (conflicts, LeaseHandler { replica, contacts, own: own_deadlines, now })
    }

    fn push_sender(&mut self, now: Now) -> PushSender<'_> {
        PushSender { replica: &self.replica, contacts: &mut self.contacts, now }
    }

    /// Returns the read-only counterpart of [`Core::lease_handler`].
    pub(crate) fn lease_view(&self) -> LeaseView<'_> {
        LeaseView { replica: &self.replica, contacts: &self.contacts, own: &self.own_deadlines }
    }

    /// Borrows the parts of the core that create, renew and end leases.
    pub(crate) fn lease_handler(&mut self, now: Now) -> LeaseHandler<'_> {
        LeaseHandler {
            replica: &mut self.replica,
            contacts: &mut self.contacts,
            own: &mut self.own_deadlines,
            now,
        }
    }
}

/// Client requests.
impl Core {
    /// Records that clients can now reach this node. Until then it is unsure (protocol A15).
    pub fn open_to_clients(&mut self) {
        self.is_open_to_clients = true;
    }

    /// Executes a command immediately, without reserving a free name first as [`Core::attempt`]
    /// does. `by` is the client's credential, or `None` for an admin.
    pub fn execute(&mut self, by: Option<&CredentialName>, action: &Action, now: Now) -> Executed {
        CommandHandler { leases: self.lease_handler(now) }.execute(by, action)
    }

    /// Executes a command, unless it would grant a free name that is not reserved yet.
    ///
    /// Two nodes could grant the same free name simultaneously. A node therefore first asks the
    /// name's *arbiter*, a node chosen by hashing (protocol A16):
    ///
    /// - A *claim* is the message that asks the arbiter for the name.
    /// - A *reservation* is the arbiter's promise to let no other node grant the name for a while.
    /// - An [`Inquiry`] is the state of one client request while it waits for a reservation.
    /// - An [`Attempt`] is the result of one call: the command was executed, or is still pending.
    ///
    /// Call this again with the same inquiry, each time in a new step, until the command is
    /// executed. To give up, call [`Core::abandon`].
    pub fn attempt(
        &mut self,
        inquiry: &mut Inquiry,
        by: Option<&CredentialName>,
        action: &Action,
        now: Now,
    ) -> Attempt {
        let Self { replica, contacts, own_deadlines, claims, .. } = self;
        let leases = LeaseHandler { replica, contacts, own: own_deadlines, now };
        let attempt = CommandHandler { leases }.attempt(claims, inquiry, by, action);
        observe!(self.replica, Attempted(inquiry.insight(), action, &attempt));
        attempt
    }

    /// Ends an inquiry whose command will not be executed.
    pub fn abandon(&mut self, inquiry: &mut Inquiry) {
        self.claims.withdraw(inquiry);
        inquiry.unwatch(&mut self.replica.competitors);
    }

    /// Keeps leases alive. Each lease succeeds or fails separately.
    pub fn keep_alive(
        &mut self,
        keep: &KeepAlive,
        now: Now,
    ) -> Vec<Result<KeepAliveReply, Rejection>> {
        observe!(self.replica, KeepingAlive(keep));
        let replies = self.lease_handler(now).keep_alive(keep);
        #[cfg(any(test, feature = "injected-bugs"))]
        let replies = self.bugs.damage_replies(replies);
        observe!(self.replica, KeptAlive(keep, &replies));
        replies
    }

    /// Removes some entries of an expired lease before its id is reused. Returns whether there may
    /// be more.
    pub fn clear_lease(&mut self, lease: &LeaseId, by: Option<&CredentialName>, now: Now) -> bool {
        self.lease_handler(now).clear_for_reuse(lease, by)
    }

    /// Returns whether a request for this lease need not wait: the lease is live, has certainly
    /// ended, or no peer is reachable. Otherwise it may be on its way: see [`Core::look_for`].
    pub fn is_lease_decided(&self, lease: &LeaseId) -> bool {
        self.lease_view().is_decided(lease)
    }

    /// Fetches missing operations from the node that created a lease which is unknown here. A
    /// generated lease id names that node. For any other id, this does nothing.
    pub fn look_for(&mut self, lease: &LeaseId, now: Now, effects: &mut Effects) {
        if let Some(id) = OpId::parse(lease.as_str()) {
            self.peer_handler(now).pull_from(id.incarnation.node, effects);
        }
    }
}

/// Queries, conflict records, and the state of this node.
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
            | Query::Groups { .. } => {
                ShownGrants::of(&self.map().grants).query(query, include_hidden)
            }
        };
        observe!(self.replica, Queried { query, include_hidden, result: &result });
        result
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
        let position = self.position().of_entries(self.map());
        let revision = revision::for_response(self.map().revision(), position);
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

/// Watches.
impl Core {
    /// Starts producing events. The core produces none while nobody watches.
    pub fn start_events(&mut self) {
        self.replica.map.grants.change_log.watch();
    }

    /// Returns whether the core produces events. See [`Core::start_events`].
    pub fn makes_events(&self) -> bool {
        self.replica.map.grants.change_log.is_watched()
    }

    /// Returns the events since the last call. See [`Core::start_events`].
    pub fn take_events(&mut self) -> Vec<ChangeSet> {
        let events = self.replica.events.take();
        #[cfg(any(test, feature = "injected-bugs"))]
        let events = self.bugs.damage_events(events);
        observe!(self.replica, Events(&events));
        events
    }

    /// Returns the position of a watcher that has received all events.
    pub fn position(&self) -> EventPosition {
        EventPosition { incarnation: self.incarnation(), next: self.replica.events.next() }
    }

    /// Returns whether this node has been continuously sure since it produced the event with this
    /// number.
    pub fn is_sure_since(&self, event: u64, now: Now) -> bool {
        self.first_sure_event.is_some_and(|first| first <= event)
            && self.contacts.certainty.is_sure(now)
    }

    /// Decides whether this node is sure, and wakes the watchers if that has changed.
    fn update_certainty(&mut self, now: Now, effects: &mut Effects) {
        self.contacts.update_certainty(self.is_serving() && self.is_open_to_clients, now);

        let was_sure = self.first_sure_event.is_some();
        let is_sure = self.contacts.certainty.is_sure(now);
        if is_sure != was_sure {
            self.first_sure_event = is_sure.then_some(self.position().next);
            effects.push(Effect::Certainty);
        }
    }
}

/// Messages.
impl Core {
    /// Handles a message that arrived on the connection to `peer`, or relays it if its envelope
    /// names another recipient.
    pub fn receive(&mut self, peer: NodeId, envelope: Envelope, now: Now, effects: &mut Effects) {
        let Envelope { relay, message } = envelope;
        let Some(Relay { from, to }) = relay else {
            let via = None;
            self.handle(peer, via, message, now, effects);
            return;
        };

        if to == self.incarnation().node {
            self.handle(from, Some(peer), message, now, effects);
            return;
        }

        // Relay only the peer's own messages, which allows a single hop and keeps the peer from
        // impersonating another node here. Relay even to a member that is marked as down, because a
        // restarted node fetches state before this node has had a pong from it.
        if from == peer && self.contacts.members().any(|(node, _)| node == to) {
            effects.push(Effect::Send { to, relay, message });
        }
    }

    /// Validates and handles one message. `via` is the node that relayed it.
    pub(crate) fn handle(
        &mut self,
        from: NodeId,
        via: Option<NodeId>,
        message: Message,
        now: Now,
        effects: &mut Effects,
    ) {
        let is_valid = screen_message(from, &message, &self.replica, &mut self.contacts);
        if !is_valid {
            return;
        }

        // Leases that have expired while this node's clock stood still must end before its pong
        // makes the peer trust their timers again (protocol A1).
        if let Message::Ping(ping) = message
            && let Some(lost_ms) = self.contacts.take_lost_ms(from, ping, now)
        {
            tracing::warn!(peer = from, lost_ms, "this machine was paused along with its clock");
            self.own_deadlines.advance(lost_ms);
            self.tick(now, effects);
        }

        observe!(self.replica, Received(from, &message));
        #[cfg(any(test, feature = "injected-bugs"))]
        let Some(message) = tests::damage(self, from, via, message, now) else { return };

        self.peer_handler(now).handle(from, via, message, effects);
    }
}

/// Connections and members.
impl Core {
    /// Handles a new connection to a peer by immediately resending what was lost without one.
    pub fn connected(&mut self, node: NodeId, now: Now, effects: &mut Effects) {
        observe!(self.replica, Dialled(node, DialProgress::Connected));
        effects.push(self.contacts.ping(node, now));
        self.push_sender(now).resume(node, effects);
    }

    /// Records that a peer to which there was a connection has begun to refuse connections. Its
    /// process has probably stopped, so it is no longer chosen as an arbiter (protocol A16).
    pub fn refused(&mut self, node: NodeId, now: Now) {
        observe!(self.replica, Dialled(node, DialProgress::Lost(now)));
        self.contacts.note_refusal(node, now);
    }

    /// Sets the members of the cluster. Nothing waits for removed nodes any more.
    pub fn set_members(
        &mut self,
        members: &BTreeSet<NodeId>,
        removed: &BTreeSet<NodeId>,
        now: Now,
        effects: &mut Effects,
    ) {
        self.peer_handler(now).set_members(members, removed, effects);
    }

    /// Sets the members without a vote. `joining` are those among them that are waiting to get one.
    pub fn set_learners(&mut self, learners: BTreeSet<NodeId>, joining: BTreeSet<NodeId>) {
        self.contacts.learners = learners;
        self.contacts.joining = joining;
    }

    /// Makes a new process wait for a peer that has accepted a connection but is still handshaking.
    pub fn start_waiting_for(&mut self, node: NodeId) {
        observe!(self.replica, Dialled(node, DialProgress::Accepted));
        self.startup.note_process(node);
    }

    /// Stops waiting for the state of a peer that has refused or rejected a connection.
    pub fn stop_waiting_for(&mut self, node: NodeId) {
        observe!(self.replica, Dialled(node, DialProgress::Failed));

        // Discard what the peer has said about its state, and then check whether the startup ends.
        self.startup.forget(node);
        self.startup.stop_waiting_for(node, &mut self.contacts, &self.replica, self.last_tick_ms);
    }
}
