//! The `ap` registry, which executes the commands, queries and watches of this node's clients.
//!
//! Each node has its own copy of all entries, and replicates its changes (*operations*) in the
//! background. A request is executed against the local copy, so it works during a partition.
//!
//! The local copy may lag behind the peers. Before a command is executed, it therefore waits a
//! limited time in these cases, and then goes ahead even if no peer has responded:
//!
//! - It uses an unknown lease, which the client may just have created through another node.
//! - It acts on an entry that an earlier write at another node may have changed (protocol A17).
//! - It registers a free name. The node asks the name's *arbiter*, a node chosen by hashing the
//!   name, for a *reservation*, so that two nodes do not grant the name together (protocol A16).
//!
//! After the execution, the response waits for two more things:
//!
//! - The *clock mark*, an upper bound on this node's timestamps that is kept on disk, must cover
//!   the command's timestamp. The clock then cannot go back across a restart.
//! - With `w=3`, for example, two peers should confirm the operation. If only one does so in time,
//!   the outcome is unknown (protocol A8).
//!
//! A query waits for peers only if it asks for a minimum revision or for a quorum.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use quorate_api::{
    Action, Consistency, DeleteOutcome, Entry, FailureReason, Holder, KeepAliveReply, LeaseId,
    META_LEN_MAX, Mode, Name, Outcome, Position, Query, QueryResult, Rejection, Reply, Revision,
    Token, WatchRequest,
};
#[cfg(feature = "injected-bugs")]
use quorate_gossip::insight;
use quorate_gossip::{
    Attempt, Core, Executed, Inquiry, Now, OpId, RevisionParts, VersionVector, catch_up_ms_max,
    must_catch_up,
};
use tokio::time::Instant;

use super::runtime::GossipRuntime;
use super::waiters::{wait_for, wait_until};
use super::watch;
use crate::limits::{Budget, TableAdmission, TableLimits, TableUsage, WindowPermit, growth_of};
use crate::registry::{
    CommandFailure, CommandOptions, HistoryCheck, KeepAlive, QueryFailure, QueryOptions, Registry,
    WatchFailure, WatchStream, grants_name, look_up_each,
};

/// The time reserved for sending the response before the deadline.
const RESPONSE_MARGIN: Duration = Duration::from_millis(20);
/// Maximum interval at which a waiting request asks the peers again what they have applied.
const POLL_PERIOD: Duration = Duration::from_millis(100);
/// The interval at which a write that is still being replicated checks whether the peers have
/// stalled.
const STALL_CHECK_PERIOD: Duration = Duration::from_millis(50);
/// The time limit for a lease that was created on another node to arrive here. It includes the
/// [`RESPONSE_MARGIN`].
const LEASE_TIMEOUT: Duration = Duration::from_millis(200);
/// No command adds more bytes to the map than this.
const COMMAND_GROWTH_MAX: usize = 2 * META_LEN_MAX;

/// The `ap` registry of one node.
///
/// - Commands, queries and watches fail with `Starting` while the node fetches its peers' state, so
///   that a restarted node does not present an empty registry (protocol A13).
/// - The memory limit is checked under the same lock as the command is executed, so that two
///   commands cannot both take the last free bytes.
/// - Once a command has been executed, its only possible failure has an unknown outcome.
pub struct GossipRegistry {
    pub runtime: Arc<GossipRuntime>,
    /// The node's memory limits, one of which applies to the map of entries.
    pub budget: Budget,
    /// Rejects commands that would exceed the map's limit, or a tenant's share of it.
    pub(super) admission: TableAdmission,
}

/// A command that the core has executed, and whose reply has not been sent yet.
struct ExecutedCommand {
    /// The operation that peers have to confirm, if there is one.
    operation: Option<OpId>,
    /// The latest timestamp after the command, which the clock mark has to cover.
    timestamp: u64,
    reply: Reply<Outcome>,
}

/// A guard for an *inquiry*, the core's state of one registration that asks an arbiter. It abandons
/// the inquiry if the request fails or is cancelled.
struct OpenInquiry<'a> {
    runtime: &'a Arc<GossipRuntime>,
    inquiry: Inquiry,
}

impl Drop for OpenInquiry<'_> {
    fn drop(&mut self) {
        // After a panic in a step, the lock is poisoned.
        if self.inquiry.is_open() && !std::thread::panicking() {
            self.runtime.step(|core, _, _| core.abandon(&mut self.inquiry));
        }
    }
}

#[async_trait]
impl Registry for GossipRegistry {
    fn mode(&self) -> Mode {
        Mode::Ap
    }

    async fn execute(
        &self,
        action: Action,
        options: &CommandOptions,
    ) -> Result<Reply<Outcome>, CommandFailure> {
        // The client may have created its lease through another node a moment ago.
        self.await_leases(action.lease_bound_to(), options.deadline).await;

        let actions = std::slice::from_ref(&action);
        let mut has_caught_up = false;
        let ExecutedCommand { operation, timestamp, mut reply } = loop {
            self.clear_reused_lease(&action, options).await?;

            // A registration may have to ask the name's arbiter first (protocol A16). Any other
            // command takes a single step of the core.
            let executed = match action {
                // Boxed, so that other commands do not pay for the size of this future.
                Action::Register { .. } if options.reserves => {
                    Box::pin(self.register(&action, options, has_caught_up)).await?
                }
                _ => self.step_if_current(actions, options, has_caught_up, |core, now| {
                    let executed = core.execute(options.by.as_ref(), &action, now);
                    let is_reserved = false;
                    self.build_executed(core, now, executed, is_reserved)
                })?,
            };
            if let Some(executed) = executed {
                break executed;
            }

            self.catch_up_for(actions, options.deadline).await;
            has_caught_up = true;
        };

        // The command has taken effect, so nothing below may report it as not applied.
        self.runtime.await_clock_mark(timestamp, options.deadline).await;
        let found_nothing = has_found_nothing(&action, &reply.value);
        reply.provenance.acks = self.await_acks(operation, found_nothing, options).await?;
        Ok(reply)
    }

    async fn batch(
        &self,
        actions: Vec<Action>,
        options: &CommandOptions,
    ) -> Result<Reply<Vec<Outcome>>, CommandFailure> {
        let mut has_caught_up = false;
        let (operations, timestamp, mut reply) = loop {
            // The whole batch is one step of the core, so no other request sees a part of it here.
            let executed =
                self.step_if_current(&actions, options, has_caught_up, |core, now| {
                    let mut operations = Vec::with_capacity(actions.len());
                    let mut outcomes = Vec::with_capacity(actions.len());
                    for action in &actions {
                        let executed = core.execute(options.by.as_ref(), action, now);
                        operations.push(executed.operation);
                        outcomes.push(executed.outcome);
                    }
                    (operations, core.last_stamp(), self.reply(core, now, outcomes))
                })?;
            if let Some(executed) = executed {
                break executed;
            }

            self.catch_up_for(&actions, options.deadline).await;
            has_caught_up = true;
        };
        self.runtime.await_clock_mark(timestamp, options.deadline).await;

        // A batch asks no arbiter, so any name that it grants is unreserved (protocol A16).
        reply.provenance.is_reserved = reply.value.iter().any(grants_name).then_some(false);
        let operations = operations.into_iter().flatten();

        // A deletion by prefix that finds nothing is an empty batch.
        let mut results = actions.iter().zip(&reply.value);
        let found_nothing = actions.is_empty()
            || results.any(|(action, outcome)| has_found_nothing(action, outcome));
        reply.provenance.acks = self.await_acks(operations, found_nothing, options).await?;
        Ok(reply)
    }

    fn release_when_replicated(&self, permit: WindowPermit) {
        // The permit limits how many bytes of large writes a tenant has on the way to the peers
        // (protocol M7). They apply this node's operations in order, so it is enough to wait for
        // the latest one.
        let last = {
            let core = self.runtime.read_core();
            core.version().get(core.incarnation())
        };

        // A peer that stops confirming must not hold up the permit. Nothing announces such a stall,
        // so the check is also repeated periodically.
        let runtime = self.runtime.clone();
        tokio::spawn(async move {
            let has_arrived = || !runtime.read_core().contacts().is_in_transit(last, runtime.now());
            loop {
                let next_check = Instant::now() + STALL_CHECK_PERIOD;
                if wait_until(&runtime.peer_confirmed, next_check, has_arrived).await {
                    break;
                }
            }
            drop(permit);
        });
    }

    async fn keep_alive(
        &self,
        keep: KeepAlive,
        options: &CommandOptions,
    ) -> Result<Reply<Vec<Result<KeepAliveReply, Rejection>>>, CommandFailure> {
        self.await_leases(&keep.leases, options.deadline).await;

        // The memory limit does not apply to keep-alives (protocol M2).
        let (timestamp, reply) = self.step_if_serving(|core, now| {
            let results = core.keep_alive(&keep, now);
            (core.last_stamp(), self.reply(core, now, results))
        })?;
        self.runtime.await_clock_mark(timestamp, options.deadline).await;
        Ok(reply)
    }

    fn may_have_issued(&self, revision: &Revision) -> bool {
        RevisionParts::of(revision) != RevisionParts::default()
    }

    fn quorum_max(&self) -> Option<usize> {
        let core = self.runtime.read_core();
        core.is_serving().then(|| core.contacts().cluster_size())
    }

    async fn query(
        &self,
        query: Query,
        options: &QueryOptions,
    ) -> Result<Reply<QueryResult>, QueryFailure> {
        self.prepare_read(options).await?;

        // Only the core has the timers of leases.
        if matches!(query, Query::Lease { .. } | Query::Leases { .. }) {
            let core = self.runtime.read_core();
            let now = self.runtime.now();
            return Ok(self.reply(&core, now, core.query(&query, options.include_hidden, now)));
        }

        Ok(self.read_view(options, |evaluate| evaluate(&query)))
    }

    async fn look_up(
        &self,
        names: &[Name],
        options: &QueryOptions,
    ) -> Result<Reply<Vec<Option<Entry>>>, QueryFailure> {
        self.prepare_read(options).await?;
        Ok(self.read_view(options, |evaluate| look_up_each(names, evaluate)))
    }

    async fn watch(
        &self,
        request: WatchRequest,
        _deadline: Instant,
    ) -> Result<Box<dyn WatchStream>, WatchFailure> {
        Ok(Box::new(watch::begin(&self.runtime, request)?))
    }

    fn check_history(
        &self,
        since: Option<&Position>,
        wants: &dyn Fn(&Name) -> bool,
    ) -> Option<HistoryCheck> {
        self.runtime.start_events();

        // When a lease with many entries changes its state, queries show the change immediately,
        // but its events are produced gradually. Until then the history is incomplete.
        let core = self.runtime.read_core();
        if core.map().has_pending_events() {
            return None;
        }
        let present = core.position();
        drop(core);

        // Event numbers can be compared only within one incarnation (protocol A10).
        let since = since.and_then(|since| RevisionParts::of(&since.revision).position);
        let is_unchanged = since.is_some_and(|since| {
            since.incarnation == present.incarnation
                && self.runtime.feed.is_unchanged(since.next..present.next, wants)
        });
        Some(HistoryCheck { position: present.revision().into(), is_unchanged })
    }

    fn has_ended(&self, _: &Holder, token: Token) -> bool {
        let Token::Ap(token) = token else { return true };
        let id = OpId::of(&token);
        self.runtime.read_core().map().has_removed(id)
    }

    async fn ready(&self, _deadline: Instant) -> Result<(), FailureReason> {
        if self.runtime.view().is_serving { Ok(()) } else { Err(FailureReason::Starting) }
    }
}

impl GossipRegistry {
    /// Returns the usage of the map, and its limits.
    pub(crate) fn table_usage(&self) -> (TableUsage, TableLimits) {
        (self.runtime.read_core().map().usage(), TableLimits::of_memory(self.budget.table()))
    }

    /// Reports the usage to admission control, once this node has recovered its state after
    /// starting.
    pub(crate) fn observe_usage(&self, tenants: usize) {
        if self.runtime.read_core().is_serving() {
            let (usage, limits) = self.table_usage();
            self.admission.observe(&usage, limits, tenants);
        }
    }

    /// Removes the entries of an expired lease if `action` creates a lease with the same id
    /// (protocol A2). They are removed a few at a time, so that other requests get the lock.
    async fn clear_reused_lease(
        &self,
        action: &Action,
        options: &CommandOptions,
    ) -> Result<(), CommandFailure> {
        let Action::CreateLease { lease: Some(lease), credential, .. } = action else {
            return Ok(());
        };

        loop {
            let has_more =
                self.step_if_admitted(std::slice::from_ref(action), options, |core, now| {
                    core.clear_lease(lease, credential.as_ref(), now)
                })?;
            if !has_more {
                return Ok(());
            }

            tokio::time::sleep(Duration::from_millis(1)).await;
            if Instant::now() + RESPONSE_MARGIN >= options.deadline {
                return Err(CommandFailure::NotApplied(FailureReason::Timeout));
            }
        }
    }

    /// Executes a registration as soon as the name's arbiter allows it, or the time for asking the
    /// arbiter has run out (protocol A16). Returns `None` if this node has to catch up first, which
    /// can also become necessary while it waits for the arbiter.
    async fn register(
        &self,
        action: &Action,
        options: &CommandOptions,
        has_caught_up: bool,
    ) -> Result<Option<ExecutedCommand>, CommandFailure> {
        let id = self.runtime.inquiries.next_id();
        let timeout_ms = time_left_ms(options.deadline);
        let wait_ms = Inquiry::wait_ms(self.runtime.read_core().contacts(), timeout_ms);
        let inquiry = Inquiry::new(id, wait_ms, self.runtime.now());
        let mut open = OpenInquiry { runtime: &self.runtime, inquiry };

        let actions = std::slice::from_ref(action);
        let by = options.by.as_ref();
        let mut responses = None;
        loop {
            // The core either executes the command (`Break`), or says how long to wait for the
            // arbiter before the next attempt (`Continue`).
            let attempt = self.step_if_current(actions, options, has_caught_up, |core, now| {
                match core.attempt(&mut open.inquiry, by, action, now) {
                    Attempt::Executed { executed, is_reserved } => {
                        ControlFlow::Break(self.build_executed(core, now, *executed, is_reserved))
                    }
                    Attempt::Pending { until_ms } => {
                        // Start listening while the core is locked, so that the arbiter's response
                        // cannot arrive first.
                        if responses.is_none() {
                            responses = Some(self.runtime.inquiries.listen(id));
                        }
                        ControlFlow::Continue(Duration::from_millis(until_ms - now.ms))
                    }
                }
            })?;
            let wait = match attempt {
                None => return Ok(None),
                Some(ControlFlow::Break(executed)) => return Ok(Some(executed)),
                Some(ControlFlow::Continue(wait)) => wait,
            };

            // Try again when the arbiter responds, or at the time that the core has asked for.
            if let Some(responses) = &mut responses
                && let Some(response) = responses.next(Instant::now() + wait).await
            {
                open.inquiry.record(response);
            }
        }
    }

    /// Waits a limited time for the earlier writes that are still on their way from the reachable
    /// peers (protocol A17).
    async fn catch_up_for(&self, actions: &[Action], deadline: Instant) {
        let (peers, wait_ms) = {
            let core = self.runtime.read_core();
            let peers = core.contacts().peers_in_reach().len();
            (peers, catch_up_ms_max(&core, actions, time_left_ms(deadline)))
        };

        // Availability comes first, so the commands are executed even if a peer is silent.
        let until = Instant::now() + Duration::from_millis(wait_ms);
        let _ = Box::pin(self.catch_up(peers, until)).await;
    }

    /// Builds the result of a command. The core must still be locked, so that the revision and the
    /// timestamp are those right after the command. `is_reserved` tells whether an arbiter has
    /// reserved the name, and is reported only if a name was granted.
    fn build_executed(
        &self,
        core: &Core,
        now: Now,
        Executed { outcome, operation }: Executed,
        is_reserved: bool,
    ) -> ExecutedCommand {
        let mut reply = self.reply(core, now, outcome);
        reply.provenance.is_reserved = grants_name(&reply.value).then_some(is_reserved);
        ExecutedCommand { operation, timestamp: core.last_stamp(), reply }
    }

    /// Runs `work` like [`Self::step_if_admitted`], or returns `None` if this node has to catch up
    /// first (protocol A17). Once is enough, because later writes are concurrent with the request.
    fn step_if_current<T>(
        &self,
        actions: &[Action],
        options: &CommandOptions,
        has_caught_up: bool,
        work: impl FnOnce(&mut Core, Now) -> T,
    ) -> Result<Option<T>, CommandFailure> {
        self.step_if_admitted(actions, options, |core, now| {
            if !has_caught_up && actions.iter().any(|action| must_catch_up(core, action)) {
                return None;
            }
            Some(work(core, now))
        })
    }

    /// Runs `work` as one step of the core, unless the node is still starting, or `actions` would
    /// exceed the memory limit. Operations from peers have no such check (protocol M3).
    fn step_if_admitted<T>(
        &self,
        actions: &[Action],
        options: &CommandOptions,
        work: impl FnOnce(&mut Core, Now) -> T,
    ) -> Result<T, CommandFailure> {
        let limits = TableLimits::of_memory(self.budget.table());
        self.step_if_serving(|core, now| {
            // The last part of the map's memory is set aside, and admission control decides who may
            // use it (protocol M2). Commands that cannot reach that part skip the exact
            // calculation.
            let map = core.map();
            if map.bytes() + actions.len() * COMMAND_GROWTH_MAX >= limits.unreserved() {
                // `reserve` returns a guard for the admitted bytes. It can be dropped, because
                // `work` adds them to the map under this same lock.
                let growth = growth_of(actions, options.by.as_ref(), map);
                self.admission
                    .reserve(growth, None, limits, || map.usage())
                    .map_err(CommandFailure::NotApplied)?;
            }
            Ok(work(core, now))
        })?
    }

    /// Runs `work` as one step of the core, unless the node is still starting.
    fn step_if_serving<T>(
        &self,
        work: impl FnOnce(&mut Core, Now) -> T,
    ) -> Result<T, CommandFailure> {
        self.runtime.step(|core, now, _| {
            if !core.is_serving() {
                return Err(CommandFailure::NotApplied(FailureReason::Starting));
            }
            Ok(work(core, now))
        })
    }

    /// Lets `read` evaluate queries, all of which see the latest view.
    fn read_view<T>(
        &self,
        options: &QueryOptions,
        read: impl FnOnce(&dyn Fn(&Query) -> QueryResult) -> T,
    ) -> Reply<T> {
        let view = self.runtime.view();
        let include_hidden = options.include_hidden;
        let value = read(&|query| {
            let result = view.query(query, include_hidden);
            #[cfg(feature = "injected-bugs")]
            insight::report_query(&self.runtime.read_core(), query, include_hidden, &result);
            result
        });

        let now = self.runtime.now();
        let reply = view.reply(value, now);
        #[cfg(feature = "injected-bugs")]
        insight::report_reply(&self.runtime.read_core(), &reply, now);
        reply
    }

    fn reply<T>(&self, core: &Core, now: Now, value: T) -> Reply<T> {
        Reply { value, revision: core.revision(), provenance: core.provenance(now) }
    }

    /// Waits for as many copies of these operations as the client has requested (protocol A8).
    /// Returns the actual and the requested number of copies, or `None` if this node's copy is all
    /// that was requested.
    async fn await_acks(
        &self,
        operations: impl IntoIterator<Item = OpId>,
        found_nothing: bool,
        options: &CommandOptions,
    ) -> Result<Option<(usize, usize)>, CommandFailure> {
        if options.acks <= 1 {
            return Ok(None);
        }

        let mut wanted: VersionVector = operations
            .into_iter()
            .map(|operation| (operation.incarnation, operation.number))
            .collect();
        // The retry of a delete finds nothing, although the delete may have only this one copy.
        if found_nothing {
            wanted.merge(self.runtime.read_core().version());
        }

        // Other rejected commands leave nothing for peers to confirm.
        if wanted.is_empty() {
            return Ok(Some((1, options.acks)));
        }
        let copies = self.await_copies(&wanted, options).await;
        if copies < options.acks {
            return Err(CommandFailure::Unknown(FailureReason::NoQuorum));
        }
        Ok(Some((copies, options.acks)))
    }

    /// Waits until `options.acks` nodes have the `wanted` operations, or all reachable nodes if
    /// those are fewer, or until the deadline is near. Returns how many nodes have them.
    async fn await_copies(&self, wanted: &VersionVector, options: &CommandOptions) -> usize {
        let confirmed = &self.runtime.peer_confirmed;
        let copies_if_enough = || {
            let (copies, attainable) = self.runtime.read_core().contacts().holders(wanted);
            (copies >= options.acks.min(attainable)).then_some(copies)
        };

        // Peers confirm this incarnation's operations without being asked. They must be polled for
        // operations that originated elsewhere.
        let incarnation = self.runtime.read_core().incarnation();
        let must_poll = wanted.iter().any(|(origin, _)| origin != incarnation);
        while must_poll && Instant::now() + POLL_PERIOD < options.deadline {
            self.runtime.step(|core, _, effects| core.contacts().ask_applied(None, effects));

            let next_poll = respond_by(Instant::now() + POLL_PERIOD);
            if let Some(copies) = wait_for(confirmed, next_poll, copies_if_enough).await {
                return copies;
            }
        }

        let give_up_at = respond_by(options.deadline);
        if let Some(copies) = wait_for(confirmed, give_up_at, copies_if_enough).await {
            return copies;
        }

        let (copies, _) = self.runtime.read_core().contacts().holders(wanted);
        copies
    }

    /// Waits until this node's copy is as new as the client requires.
    async fn prepare_read(&self, options: &QueryOptions) -> Result<(), QueryFailure> {
        if !self.runtime.view().is_serving {
            return Err(QueryFailure(FailureReason::Starting));
        }

        // The client has seen this revision, and must not get an older state (protocol A11).
        if let Some(position) = &options.min_revision {
            self.await_revision(&position.revision, options.deadline).await?;
        }

        // A quorum includes this node, so one peer fewer is asked.
        if let Consistency::Quorum(nodes @ 2..) = options.consistency {
            self.catch_up(nodes - 1, options.deadline).await?;
        }
        Ok(())
    }

    /// Waits until this node has applied a revision. A revision that is only a watch position
    /// cannot be waited for: it is accepted if this incarnation has issued it, and fails otherwise.
    async fn await_revision(
        &self,
        revision: &Revision,
        deadline: Instant,
    ) -> Result<(), QueryFailure> {
        let RevisionParts { applied, position } = RevisionParts::of(revision);
        let has_applied = match applied {
            Some(wanted) => self.runtime.await_applied(&wanted, respond_by(deadline)).await,
            None => position.is_some_and(|position| {
                position.incarnation == self.runtime.read_core().incarnation()
            }),
        };

        if !has_applied {
            let applied = self.runtime.read_core().revision();
            return Err(QueryFailure(FailureReason::Behind { applied }));
        }
        Ok(())
    }

    /// Waits until this node has applied everything that `others` peers have currently applied
    /// (protocol A8).
    async fn catch_up(&self, others: usize, deadline: Instant) -> Result<(), QueryFailure> {
        let mut request = self.runtime.quorum_reads.begin();
        let mut applied_by_peers = VersionVector::default();
        let mut responded = BTreeSet::new();

        // Collect the peers' version vectors. The request is repeated, because it is lost if a
        // connection breaks, a link is cut, or the peer is starting.
        while responded.len() < others {
            if self.runtime.read_core().contacts().peers_in_reach().len() < others
                || Instant::now() + RESPONSE_MARGIN >= deadline
            {
                return Err(QueryFailure(FailureReason::NoQuorum));
            }

            self.runtime
                .step(|core, _, effects| core.contacts().ask_applied(Some(request.id), effects));

            // A peer may respond to several repetitions, but counts only once.
            let retry_at = respond_by(deadline).min(Instant::now() + POLL_PERIOD);
            while responded.len() < others
                && let Some((peer, version)) = request.next(retry_at).await
            {
                let is_first_response = responded.insert(peer);
                if is_first_response {
                    applied_by_peers.merge(&version);
                }
            }
        }

        if !self.runtime.await_applied(&applied_by_peers, respond_by(deadline)).await {
            return Err(QueryFailure(FailureReason::NoQuorum));
        }
        Ok(())
    }

    /// Waits briefly for unknown leases, which may still be replicating to this node.
    async fn await_leases<'a>(
        &self,
        leases: impl IntoIterator<Item = &'a LeaseId>,
        deadline: Instant,
    ) {
        let is_undecided = |lease: &&LeaseId| !self.runtime.read_core().is_lease_decided(lease);
        let missing = leases.into_iter().filter(is_undecided).collect::<Vec<_>>();
        if missing.is_empty() {
            return;
        }

        // A generated id names the node that created the lease, so this node can pull from there.
        self.runtime.step(|core, now, effects| {
            for lease in &missing {
                core.look_for(lease, now, effects);
            }
        });

        let are_all_decided = || !missing.iter().any(is_undecided);
        let give_up_at = respond_by(deadline.min(Instant::now() + LEASE_TIMEOUT));
        wait_until(&self.runtime.registry_changed, give_up_at, are_all_decided).await;
    }
}

/// Returns whether a delete or a revocation has found nothing to end.
fn has_found_nothing(action: &Action, outcome: &Outcome) -> bool {
    match outcome {
        Outcome::Ended(DeleteOutcome::Before) | Outcome::Rejected(Rejection::NotFound) => true,
        Outcome::Rejected(Rejection::LeaseUnknown) => matches!(action, Action::RevokeLease { .. }),
        _ => false,
    }
}

fn time_left_ms(deadline: Instant) -> u64 {
    deadline.saturating_duration_since(Instant::now()).as_millis() as u64
}

/// Returns the latest time that still allows sending a response before the deadline.
fn respond_by(deadline: Instant) -> Instant {
    deadline - RESPONSE_MARGIN.min(deadline.saturating_duration_since(Instant::now()))
}
