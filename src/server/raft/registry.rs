//! Implements the `Registry` trait for `cp`: the entry point for every client request to this mode.
//!
//! Any node accepts any request, but only the leader can write to the log or renew a lease. So each
//! request is handed to the part that can serve it:
//!
//! ```text
//! request             path
//! write, batch        Router -> the leader's LeaderService -> log -> table
//! keep-alive          Router -> the leader's LeaderService -> lease timers
//! linearizable read   wait until this node has caught up, then read its table
//! stale read          read this node's table immediately
//! wait for a name     a write, and then this node's WaitingRequests
//! wait for a permit   this node's Semaphores
//! watch               this node's RevisionHistory
//! membership change   MembershipChanger, if this node leads
//! ```
//!
//! The futures of rare paths are boxed. A future is as large as its largest path, and each request
//! would have to allocate and copy that much.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::try_join_all;
use quorate_api::{
    Action, BATCH_LEN_MAX, Condition, Consistency, DeleteOutcome, DescriptionBody, Entry,
    FailureReason, Holder, KeepAliveReply, LeaseId, Mode, Name, NameHistory, NodeId, Outcome,
    Position, Provenance, Query, QueryResult, Rejection, Reply, Revision, Token, UnixMillis,
    WatchRequest,
};
use quorate_table::{
    ActionOptions, Admission, Author, Command, CommandResult, DescribedParts, Proposal, QueryScope,
    Table, Write,
};
use tokio::time::{Instant, sleep, timeout_at};

use super::election::leadership::Leadership;
use super::handles::RaftHandles;
use super::replication::members::{Decision, MembershipChanger};
use super::requests::admission::rejected;
use super::requests::forward::{ForwardReply, ForwardRequest, ForwardResult, unexpected_reply};
use super::requests::history::RevisionHistory;
use super::requests::leader::LeaderService;
use super::requests::reads::check_disk;
use super::requests::router::Router;
use super::requests::waits;
use super::requests::watch::pinned_backlog;
use super::state_machine::{PublishedState, StateView};
use super::storage::log::store::LogStore;
use crate::cluster::MembershipChange;
use crate::env::Env;
use crate::limits::{TableLimits, TableUsage};
use crate::registry::{
    CommandFailure, CommandOptions, HistoryCheck, KeepAlive, OUTDATED_ADMISSION, PinnedVersion,
    QueryFailure, QueryOptions, QueuedName, Registry, WatchFailure, WatchStream, WatchedPlace,
    look_up_each,
};

/// The staleness that a node reports if it has not caught up since it started: about 25 days. The
/// HTTP reference documents this value, the largest that fits a signed 32-bit integer.
const STALENESS_UNKNOWN_MS: u64 = i32::MAX as u64;
/// The staleness from which a node holds no waiter's request. An election takes less time.
const CUT_OFF_AFTER: Duration = Duration::from_secs(3);
/// Maximum number of holders in a description for which the leader is asked about the time left.
const TIMED_HOLDERS_MAX: usize = 64;

/// The `cp` registry as one node offers it to clients.
pub struct RaftRegistry {
    // The parts that serve requests.
    router: Router,
    history: RevisionHistory,
    leader: Arc<LeaderService>,
    changer: Arc<MembershipChanger>,

    // This node and its state.
    node: NodeId,
    view: StateView,
    log: LogStore,
    leadership: Arc<Leadership>,
    env: Env,
    /// See [`RaftConfig::counts_from_clock`](super::RaftConfig::counts_from_clock).
    counts_from_clock: bool,
}

impl RaftRegistry {
    pub(super) fn new(
        handles: &RaftHandles,
        router: Router,
        history: RevisionHistory,
        leader: Arc<LeaderService>,
        changer: Arc<MembershipChanger>,
        counts_from_clock: bool,
    ) -> Self {
        Self {
            router,
            history,
            leader,
            changer,
            node: handles.node,
            view: handles.view.clone(),
            log: handles.log.clone(),
            leadership: handles.leadership.clone(),
            env: handles.env.clone(),
            counts_from_clock,
        }
    }
}

#[async_trait]
impl Registry for RaftRegistry {
    fn mode(&self) -> Mode {
        Mode::Cp
    }

    /// Returns a random decimal number, so that two nodes are unlikely to choose the same id.
    fn new_lease_id(&self) -> Option<LeaseId> {
        Some(self.env.random().to_string().parse().expect("digits make an id"))
    }

    async fn execute(
        &self,
        action: Action,
        options: &CommandOptions,
    ) -> Result<Reply<Outcome>, CommandFailure> {
        let action = match action {
            // Choose the id before proposing, so that every replica stores the same id.
            Action::CreateLease { lease: None, ttl_ms, credential } => {
                Action::CreateLease { lease: self.new_lease_id(), ttl_ms, credential }
            }
            action => action,
        };
        let revoked = match &action {
            Action::RevokeLease { lease, .. } if options.action.yields.is_none() => {
                Some(lease.clone())
            }
            _ => None,
        };
        let defers_release = revoked.as_ref().is_some_and(|lease| self.is_large_lease(lease));

        let command =
            self.command(action).with(ActionOptions { defers_release, ..self.rules(options) });
        let write = self.write(vec![command], options);
        if options.action.waits
            && let Some(reply) = Box::pin(self.read_repeated_wait(&write, options)).await?
        {
            return Ok(reply);
        }

        let Some(proposal) = Proposal::encode(&write.into()) else {
            return Err(rejected("the command is too long for the log"));
        };
        let result = self.execute_proposal(proposal, options).await?.pop();
        let Some(CommandResult { outcome, mut revision }) = result else {
            return Err(unknown_outcome("a command had no outcome"));
        };

        // A revocation gets its response only when all of the lease's entries are gone. A large
        // lease takes several log entries (protocol C5), which an earlier attempt may have begun.
        if let Some(lease) = revoked
            && (defers_release || outcome == Outcome::Ended(DeleteOutcome::Before))
        {
            revision = Box::pin(self.wait_until_released(&lease, revision, options)).await?;
        }

        if let Outcome::LeaseCreated { .. } = outcome {
            return Ok(lease_reply_at(revision, outcome));
        }
        Ok(reply_at(revision, outcome))
    }

    async fn wait_for_turn(
        &self,
        QueuedName { name, owner, lease }: &QueuedName,
        queued_at: Revision,
    ) -> Result<Reply<Outcome>, CommandFailure> {
        let Revision::Cp(queued_at) = queued_at else { unreachable!("this registry issued it") };
        let result = waits::wait_for_turn(&self.view, name, owner, lease, queued_at).await;
        let CommandResult { outcome, revision } = result.map_err(CommandFailure::Unknown)?;
        Ok(reply_at(revision, outcome))
    }

    async fn watch_place(
        &self,
        name: Name,
        place: Entry,
    ) -> Result<Box<dyn WatchedPlace>, FailureReason> {
        let Revision::Cp(changed) = place.revision else { unreachable!("this registry issued it") };
        self.view.wait_until(|state| state.table.revision() >= changed).await?;

        let view = self.view.clone();
        Ok(Box::new(self.view.semaphores().follow(name, place, move || view.now().table.clone())))
    }

    async fn cut_off(&self) {
        loop {
            sleep(CUT_OFF_AFTER / 3).await;
            if self.leadership.staleness().is_none_or(|age| age >= CUT_OFF_AFTER) {
                return;
            }
        }
    }

    fn local_table(&self) -> Option<Table> {
        Some(self.view.now().table.clone())
    }

    async fn describe(
        &self,
        name: &Name,
        parts: &DescribedParts,
        options: &QueryOptions,
    ) -> Result<Reply<DescriptionBody>, QueryFailure> {
        let provenance = self.prepare_read(options).await?;
        let table = self.view.now().table.clone();
        let mut value = table.describe(name, parts, UnixMillis(self.env.clock.wall_ms()));

        // Lease deadlines are not replicated, so only the leader knows how much time is left.
        if options.consistency != Consistency::Stale {
            let mut asking = Vec::new();
            for holder in value.holders.iter_mut().take(TIMED_HOLDERS_MAX) {
                let lease = holder.lease.as_ref().and_then(|id| id.parse().ok());
                let (Some(lease), Some(details)) = (lease, &mut holder.lease_details) else {
                    continue;
                };
                asking.push(async move {
                    let left_ms = self.lease_time_left(&lease, options).await;
                    left_ms.map(|left_ms| details.expires_in_ms = left_ms)
                });
            }
            try_join_all(asking).await?;
        }
        Ok(Reply { value, revision: Revision::Cp(table.revision()), provenance })
    }

    async fn query(
        &self,
        query: Query,
        options: &QueryOptions,
    ) -> Result<Reply<QueryResult>, QueryFailure> {
        let pinned = options.version.as_deref();
        if let Some(PinnedVersion { table, provenance, .. }) = pinned.and_then(OnceLock::get) {
            let value = table.query_in(&query, scope_of(options));
            let revision = Revision::Cp(table.revision());
            return Ok(Reply { value, revision, provenance: *provenance });
        }

        // Lease deadlines are not replicated, so only the leader knows how much time is left.
        let lease_left_ms = match &query {
            Query::Lease { lease, .. } if options.consistency != Consistency::Stale => {
                Box::pin(self.lease_time_left(lease, options)).await?
            }
            _ => None,
        };

        let provenance = self.prepare_read(options).await?;
        let state = self.view.now();
        let revision = Revision::Cp(state.table.revision());
        let mut value = state.table.query_in(&query, scope_of(options));
        if let (QueryResult::Lease(status), Some(left_ms)) = (&mut value, lease_left_ms) {
            status.expires_in_ms = left_ms;
        }

        if let Some(pinned) = pinned {
            let table = state.table.clone();
            let pin = Arc::new(self.view.events().pin_state());
            let backlog = pinned_backlog(&table, &pin);
            let _ = pinned.set(PinnedVersion { table, provenance, backlog, _pin: pin });
        }
        Ok(Reply { value, revision, provenance })
    }

    async fn look_up(
        &self,
        names: &[Name],
        options: &QueryOptions,
    ) -> Result<Reply<Vec<Option<Entry>>>, QueryFailure> {
        let provenance = self.prepare_read(options).await?;
        let state = self.view.now();
        let value = look_up_each(names, |query| state.table.query_in(query, scope_of(options)));
        Ok(Reply { value, revision: Revision::Cp(state.table.revision()), provenance })
    }

    async fn history(
        &self,
        name: &Name,
        options: &QueryOptions,
    ) -> Result<Reply<NameHistory>, QueryFailure> {
        let provenance = self.prepare_read(options).await?;
        let table = &self.view.now().table;
        let revision = Revision::Cp(table.revision());
        Ok(Reply { value: table.history(name), revision, provenance })
    }

    async fn batch(
        &self,
        actions: Vec<Action>,
        options: &CommandOptions,
    ) -> Result<Reply<Vec<Outcome>>, CommandFailure> {
        check_batch(&actions)?;
        let count = actions.len();

        // A client's batch always goes into a single log entry (protocol C9).
        let at = UnixMillis(self.env.clock.wall_ms());
        let rules = self.rules(options);
        let command = |action| Command { action, options: rules.clone(), node: self.node, at };
        let write = self.write(actions.into_iter().map(command).collect(), options);
        let Some(proposal) = Proposal::encode(&write.into()) else {
            return Err(rejected("the batch is too long for the log: send it in parts"));
        };

        let results = self.execute_proposal(proposal, options).await?;
        let revision = match results.last() {
            Some(last) if results.len() == count => last.revision,
            _ => return Err(unknown_outcome("a batch returned the wrong number of outcomes")),
        };

        let outcomes = results.into_iter().map(|result| result.outcome).collect();
        Ok(reply_at(revision, outcomes))
    }

    async fn keep_alive(
        &self,
        mut request: KeepAlive,
        options: &CommandOptions,
    ) -> Result<Reply<Vec<Result<KeepAliveReply, Rejection>>>, CommandFailure> {
        // `seen` refers to conflict records, which only `ap` has, so it need not be forwarded.
        request.seen.clear();

        match self.execute_at_leader(ForwardRequest::KeepAlive(request), options).await? {
            ForwardReply::KeptAlive { leases, revision } if leases.iter().any(Result::is_ok) => {
                Ok(lease_reply_at(revision, leases))
            }
            ForwardReply::KeptAlive { leases, revision } => Ok(reply_at(revision, leases)),
            _ => Err(unexpected_reply()),
        }
    }

    async fn watch(
        &self,
        watch: WatchRequest,
        deadline: Instant,
    ) -> Result<Box<dyn WatchStream>, WatchFailure> {
        Ok(Box::new(self.history.watch(watch, deadline).await?))
    }

    fn check_history(
        &self,
        since: Option<&Position>,
        wants: &dyn Fn(&Name) -> bool,
    ) -> Option<HistoryCheck> {
        self.history.check(since, wants)
    }

    fn upholds(&self, admission: &Admission) -> bool {
        self.view.now().table.credentials().uphold(admission)
    }

    fn has_ended(&self, holder: &Holder, token: Token) -> bool {
        // A fencing token of `ap` cannot belong to any grant in this table.
        let Token::Cp(issued) = token else { return true };
        let state = self.view.now();

        // A fencing token is the revision of its grant (protocol C1). A node that has not applied
        // that revision lacks the entry, although the grant may be current.
        issued <= state.table.revision()
            && state.table.entry_of(holder).is_none_or(|entry| entry.token != token)
    }

    async fn ready(&self, deadline: Instant) -> Result<(), FailureReason> {
        check_disk(&self.log)?;

        // Heartbeats, and therefore reads, can succeed while nothing commits (protocol C18).
        if self.leadership.replication_stall(self.node).is_some() {
            return Err(FailureReason::NoQuorum);
        }

        self.catch_up(&QueryOptions::new(deadline, Consistency::Linearizable)).await
    }
}

/// The steps of a write, at the node that received it.
impl RaftRegistry {
    /// Returns the options of a client's commands, as far as the cluster's version has them. A
    /// yield or an edit stays, and is rejected, because it must never become an ordinary command.
    fn rules(&self, options: &CommandOptions) -> ActionOptions {
        let has_version_5 = self.view.version() >= 5;
        let asked = options.action.clone();
        ActionOptions {
            records_time: has_version_5,
            is_late: has_version_5 && asked.is_late,
            ends_lingering: has_version_5 && asked.ends_lingering,
            ..asked
        }
    }

    /// Returns the write of a client's commands.
    fn write(&self, commands: Vec<Command>, options: &CommandOptions) -> Write {
        let write = Write::new(commands, options.by.as_ref(), options.epoch.clone());

        // Any write may be the cluster's first, until this node has applied one (protocol C11).
        let may_be_first = self.counts_from_clock && self.view.now().table.revision() == 0;
        let first_revision = may_be_first.then(|| self.env.clock.wall().as_micros() as u64);

        let needs_author = write.commands.iter().any(may_end_name);

        Write {
            author: needs_author.then(|| Author { credential: options.author.clone() }),
            guards: options.guards.clone(),
            first_revision,
            ..write
        }
    }

    /// Responds to a waiter's request with a read, unless it would change the table.
    async fn read_repeated_wait(
        &self,
        write: &Write,
        options: &CommandOptions,
    ) -> Result<Option<Reply<Outcome>>, CommandFailure> {
        if self.view.now().table.repeated_wait(write).is_none() {
            return Ok(None);
        }

        // This node may lag, and show a place or a grant that the client has given up since.
        let read = QueryOptions::new(options.deadline, Consistency::Linearizable);
        let read = QueryOptions { forward: options.forward, ..read };
        self.catch_up(&read).await.map_err(CommandFailure::NotApplied)?;
        if options.admission.is_some_and(|admission| !self.upholds(&admission)) {
            return Err(CommandFailure::NotApplied(OUTDATED_ADMISSION));
        }

        let table = &self.view.now().table;
        Ok(table.repeated_wait(write).map(|outcome| reply_at(table.revision(), outcome)))
    }

    /// Turns an action into a command by adding this node's id and wall-clock time.
    pub(crate) fn command(&self, action: Action) -> Command {
        Command::new(action, self.node, UnixMillis(self.env.clock.wall_ms()))
    }

    /// Returns whether a lease has too many entries to be deleted by one log entry.
    ///
    /// This reads the local table, which may be stale. A lagging follower can take a large lease
    /// for a small one, and the whole lease is then deleted by one log entry.
    fn is_large_lease(&self, lease: &LeaseId) -> bool {
        self.view.now().table.live_lease(lease).is_some_and(|facts| facts.is_long())
    }

    /// Executes a command or a batch, and returns the result of each command.
    async fn execute_proposal(
        &self,
        proposal: Proposal,
        options: &CommandOptions,
    ) -> Result<Vec<CommandResult>, CommandFailure> {
        match self.execute_at_leader(ForwardRequest::Command { proposal }, options).await? {
            ForwardReply::Applied(results) => Ok(results),
            _ => Err(unexpected_reply()),
        }
    }

    /// Executes a request at the leader, which may be this node.
    fn execute_at_leader(
        &self,
        request: ForwardRequest,
        options: &CommandOptions,
    ) -> impl Future<Output = ForwardResult> + Send {
        let respond = |request, deadline| self.leader.respond(request, options.admission, deadline);
        self.router.at_leader(request, options, respond)
    }

    /// Waits until this node has applied `revision`, by which the lease had ended, and has deleted
    /// all of the lease's entries (protocol C5). Returns the table's revision at that point.
    async fn wait_until_released(
        &self,
        lease: &LeaseId,
        revision: u64,
        options: &CommandOptions,
    ) -> Result<u64, CommandFailure> {
        let is_released = |state: &PublishedState| {
            state.table.revision() >= revision && !state.table.ending().contains(lease)
        };
        match timeout_at(options.deadline, self.view.wait_until(is_released)).await {
            Ok(released) => released.map_err(CommandFailure::Unknown)?,
            Err(_) => return Err(CommandFailure::Unknown(FailureReason::Timeout)),
        };

        Ok(self.view.now().table.revision())
    }
}

/// The steps of a read.
impl RaftRegistry {
    /// Waits until this node's table is as new as the client requires (protocol C8).
    async fn prepare_read(&self, options: &QueryOptions) -> Result<Provenance, QueryFailure> {
        let mut provenance = Provenance::default();
        match options.consistency {
            Consistency::Linearizable => self.catch_up(options).await.map_err(QueryFailure)?,
            Consistency::Stale => {
                // Measure before reading the state, so that the staleness is never underestimated.
                provenance.staleness_ms = Some(self.staleness_ms().map_err(QueryFailure)?);
            }
            Consistency::Local | Consistency::Quorum(_) => {
                return Err(QueryFailure(FailureReason::Internal(
                    "this consistency level belongs to the other mode".into(),
                )));
            }
        }
        if let Some(position) = &options.min_revision {
            Box::pin(self.history.wait_for(position, options.deadline))
                .await
                .map_err(QueryFailure)?;
        }
        Ok(provenance)
    }

    /// Waits until this node has applied every write that was committed before this call.
    pub(super) fn catch_up(
        &self,
        options: &QueryOptions,
    ) -> impl Future<Output = Result<(), FailureReason>> {
        self.router.catch_up(options)
    }

    /// Returns this node's staleness: the age of the last commit index that it has received and
    /// applied. Fails if the node must not serve stale reads.
    fn staleness_ms(&self) -> Result<u64, FailureReason> {
        if let Some(reason) = self.view.failure() {
            return Err(FailureReason::Internal(reason));
        }

        // After a restart, this state may be older than the state that was served before.
        if !self.is_recovered() {
            return Err(FailureReason::Starting);
        }

        let staleness = self.leadership.staleness();
        Ok(staleness.map_or(STALENESS_UNKNOWN_MS, |staleness| staleness.as_millis() as u64))
    }

    /// Returns whether this node has reapplied everything that it may have served before its
    /// restart.
    fn is_recovered(&self) -> bool {
        let state = self.view.now();
        self.log.recovery().is_none_or(|index| state.next_index() > index)
    }

    /// Asks the leader for a lease's remaining TTL, and waits until this node has applied the log
    /// as far as the leader's response requires. Returns `None` if the lease does not exist.
    async fn lease_time_left(
        &self,
        lease: &LeaseId,
        options: &QueryOptions,
    ) -> Result<Option<u64>, QueryFailure> {
        let command_options =
            CommandOptions { forward: options.forward, ..CommandOptions::new(options.deadline) };
        let request = ForwardRequest::Lease(lease.clone());
        let (index, left_ms) = match self.execute_at_leader(request, &command_options).await {
            Ok(ForwardReply::Lease { index, left_ms }) => (index, left_ms),
            Ok(_) => return Err(QueryFailure(unexpected_reply().into())),
            Err(failure) => return Err(QueryFailure(failure.into())),
        };

        match timeout_at(options.deadline, self.view.wait_for(index)).await {
            Ok(applied) => applied.map_err(QueryFailure)?,
            Err(_) => return Err(QueryFailure(FailureReason::Timeout)),
        };
        Ok(left_ms)
    }
}

/// Changes of the cluster.
impl RaftRegistry {
    /// Changes the membership, or transfers the leadership. Only a transfer is forwarded to the
    /// leader. For a membership change, the client must contact the leader directly.
    pub async fn change(
        &self,
        change: MembershipChange,
        options: &CommandOptions,
    ) -> Result<Decision, CommandFailure> {
        let MembershipChange::Lead { node: to } = change else {
            self.leader.check_admission(options.admission, options.deadline).await?;
            return self.changer.make_change(change, options.deadline).await;
        };
        match self.execute_at_leader(ForwardRequest::TransferLead { to }, options).await? {
            ForwardReply::LeadDecided(decision) => Ok(decision),
            _ => Err(unexpected_reply()),
        }
    }
}

/// The table and its limits, for the rest of the node.
impl RaftRegistry {
    /// Fails while the cluster has a version that this release only reads (protocol V3).
    pub(crate) fn check_version(&self) -> Result<(), FailureReason> {
        self.view.check_version()
    }

    /// Returns the usage of the table, and its limits as far as this node knows them.
    pub(crate) fn table_usage(&self) -> (TableUsage, TableLimits) {
        self.leader.admission().table_usage()
    }

    /// Reports the table's usage to admission control, once this node has recovered its data after
    /// a restart.
    pub(crate) fn observe_usage(&self, tenants: usize) {
        if self.is_recovered() && self.leadership.staleness().is_some() {
            self.leader.admission().observe_usage(tenants);
        }
    }

    /// Returns the voter whose disk limits the table, and that limit in bytes.
    pub(crate) fn limiting_disk(&self) -> (NodeId, u64) {
        self.leader.admission().disks().limiting_disk()
    }
}

/// Read-only views for the simulation and the injected bugs.
#[cfg(any(test, feature = "injected-bugs"))]
impl RaftRegistry {
    /// Returns a copy of the table, if this node believes that it leads.
    pub(crate) fn table_if_leading(&self) -> Option<Table> {
        use super::election::leadership::KnownLeader;

        (self.leadership.leader() == KnownLeader::ThisNode).then(|| self.view.now().table.clone())
    }

    /// Returns the bytes that are reserved in the backlog (protocol C17).
    pub(super) fn backlog_bytes(&self) -> usize {
        let (bytes, _large_bytes) = self.leader.admission().backlog_bytes();
        bytes
    }

    /// Returns named counts of what requests hold. All must be zero while no request is in
    /// progress.
    pub(super) fn resources_in_use(&self) -> Vec<(&'static str, usize)> {
        let mut resources = self.leader.resources_in_use();
        resources.push(("requests and permits of the forwarder", self.router.queued()));
        resources
    }
}

fn scope_of(options: &QueryOptions) -> QueryScope {
    QueryScope { hidden: options.include_hidden, large_meta: options.large_meta }
}

fn may_end_name(command: &Command) -> bool {
    match &command.action {
        Action::Unregister { .. } | Action::RevokeLease { .. } => true,
        Action::Register { condition, .. } => {
            command.options.edits.is_some()
                || !matches!(condition, Condition::Free | Condition::Absent)
        }
        Action::Join { .. } | Action::Leave { .. } | Action::CreateLease { .. } => false,
    }
}

/// Rejects a batch that is too long, or that creates or revokes a lease.
fn check_batch(actions: &[Action]) -> Result<(), CommandFailure> {
    if actions.len() > BATCH_LEN_MAX {
        return Err(rejected("the batch has more commands than the limit allows"));
    }

    let changes_lease =
        |action: &Action| matches!(action, Action::CreateLease { .. } | Action::RevokeLease { .. });
    if actions.iter().any(changes_lease) {
        return Err(rejected("a batch cannot create or revoke a lease"));
    }
    Ok(())
}

/// Returns the reply to a write or a keep-alive that the leader executed at this revision.
fn reply_at<T>(revision: u64, value: T) -> Reply<T> {
    Reply { value, revision: Revision::Cp(revision), provenance: Provenance::default() }
}

/// Returns a reply about leases that were alive at this revision, which serves as their incarnation
/// (protocol C6).
fn lease_reply_at<T>(revision: u64, value: T) -> Reply<T> {
    let mut reply = reply_at(revision, value);
    reply.provenance.incarnation = Some(revision);
    reply
}

/// Returns the failure for results that do not match their request, which may have been applied.
fn unknown_outcome(reason: &str) -> CommandFailure {
    CommandFailure::Unknown(FailureReason::Internal(reason.to_owned()))
}
