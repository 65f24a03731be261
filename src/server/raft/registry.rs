//! Implements the `Registry` trait for `cp`. Each request is routed to the node that can serve it,
//! and each failure says whether the command may have been applied (protocol C3).
//!
//! The futures of rare paths are boxed. A future is as large as its largest path, and each request
//! would have to allocate and copy that much.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use async_trait::async_trait;
use quorate_api::injected_bugs::InjectedBugs;
use quorate_api::{
    Action, BATCH_LEN_MAX, Command, Consistency, DeleteOutcome, FailureReason, Filter, Holder,
    KeepAliveReply, LeaseId, Mode, Name, NodeId, Outcome, Position, Provenance, Query, QueryResult,
    Rejection, Reply, Revision, Token, UnixMillis, WatchFrom, WatchRequest, injected,
};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout_at};

use super::election::leadership::{Contacts, KnownLeader, Leadership, Timing};
use super::lease::keep_alive::{KeepAliveBatcher, LeaseRenewer};
use super::replication::pool::PeerPool;
use super::requests::forward::{
    ForwardReply, ForwardRequest, ForwardResult, Forwarder, NOT_LEADER, unexpected_reply,
};
use super::requests::propose::Proposals;
use super::requests::reads::{Reads, check_disk};
use super::requests::watch::{RaftWatch, WatchSource};
use super::state_machine::{PublishedState, Raft, StateView};
use super::storage::disk_budget::{DiskBudget, DiskCapacity};
use super::storage::log::store::LogStore;
use super::types::Proposal;
use crate::cluster::MembershipChange;
use crate::env::Env;
use crate::limits::{Backlog, Budget, TableAdmission};
use crate::net::rpc::RpcError;
use crate::net::transport::PeerTransport;
use crate::raft::log_command::{CommandResult, LogCommand};
use crate::registry::{
    CommandFailure, CommandOptions, HistoryCheck, KeepAlive, QueryFailure, QueryOptions, Registry,
    WatchFailure, WatchStream,
};

/// Maximum number of forwarded commands in flight, in case a peer ignores the limits on its
/// clients. A large command counts once for each [`COMMAND_UNIT`] bytes.
const COMMANDS_MAX: usize = 16 * 1024;
const COMMAND_UNIT: usize = 4 * 1024;

/// A forwarded request fails after this many "not leader" responses. Several can occur in a row,
/// because this node may be late to learn of a new leader, and because a leader that is being
/// removed first transfers the leadership.
const FORWARDS_MAX: u32 = 10;
/// The pause after the first forwarding attempt. Later pauses grow linearly.
const PAUSE: Duration = Duration::from_millis(20);

/// The staleness of a node that has not caught up since it started: more than any client accepts.
const STALENESS_UNKNOWN_MS: u64 = i32::MAX as u64;

/// One node's side of the `cp` registry.
pub struct RaftRegistry {
    pub(super) node: NodeId,
    pub(super) raft: Raft,
    pub(super) view: StateView,
    pub(super) log: LogStore,
    pub(super) leadership: Arc<Leadership>,
    pub(super) transport: PeerTransport,
    pub(super) pool: Arc<PeerPool>,
    pub(super) forwarder: Forwarder,
    pub(super) reads: Arc<Reads>,
    /// Commands to propose while this node leads.
    pub(super) proposals: Proposals,
    pub(super) backlog: Backlog,
    pub(super) admission: TableAdmission,
    /// Renews leases while this node leads.
    pub(super) renewer: Arc<LeaseRenewer>,
    pub(super) keep_alives: KeepAliveBatcher,
    pub(super) env: Env,
    pub(super) commands: Semaphore,
    pub(super) budget: Budget,
    pub(super) disk: DiskBudget,
    /// The commands that a quorum has disk space for, as of the last heartbeat (protocol S4).
    /// `None` if no quorum has working disks.
    pub(super) quorum_capacity: std::sync::Mutex<Option<DiskCapacity>>,
    pub(super) bugs: InjectedBugs,
    pub(super) watches: WatchSource,
    pub(super) contacts: Arc<Contacts>,
    pub(super) timing: Timing,
    /// Held while this node, as the leader, changes the cluster.
    pub(super) change: tokio::sync::Mutex<()>,
    /// The number of handovers that this process has begun.
    pub(super) handovers: AtomicU64,
}

impl RaftRegistry {
    pub(super) fn commands() -> Semaphore {
        Semaphore::new(COMMANDS_MAX)
    }

    /// Turns an action into a command by adding this node's id and wall-clock time.
    pub(crate) fn command(&self, action: Action) -> Command {
        Command { action, node: self.node, at: UnixMillis(self.env.clock.wall_ms()) }
    }

    fn cluster_version(&self) -> u16 {
        self.view.membership().borrow().version()
    }

    /// Returns a copy of the table, if this node believes that it leads.
    #[cfg(any(test, feature = "injected-bugs"))]
    pub(crate) fn table_if_leading(&self) -> Option<super::table::Table> {
        (self.leadership.leader() == KnownLeader::ThisNode).then(|| self.view.now().table.clone())
    }

    #[cfg(any(test, feature = "injected-bugs"))]
    pub(super) fn admitted_commands(&self) -> usize {
        COMMANDS_MAX - self.commands.available_permits()
    }

    /// Returns a permit for a command of `len` bytes, unless too many commands are in flight.
    fn admit(&self, len: usize) -> Result<SemaphorePermit<'_>, CommandFailure> {
        let permit = self.commands.try_acquire_many(1 + (len / COMMAND_UNIT) as u32);
        permit.map_err(|_| CommandFailure::NotApplied(FailureReason::Overloaded))
    }

    /// Returns whether this node has reapplied everything that it may have served before its
    /// restart.
    pub(super) fn is_recovered(&self, state: &PublishedState) -> bool {
        self.log.recovery().is_none_or(|index| state.next_index() > index)
    }

    /// Returns the error for a missing quorum, or this node's own failure if that is the cause.
    fn no_quorum(&self) -> FailureReason {
        self.view.failure().map_or(FailureReason::NoQuorum, FailureReason::Internal)
    }

    /// Waits until this node has applied every write that was committed before this call.
    pub(super) async fn catch_up(&self, call: &QueryOptions) -> Result<(), FailureReason> {
        let deadline = call.deadline;
        let began = Instant::now();
        let retry_until = began + deadline.saturating_duration_since(began) / 2;
        loop {
            let (target, term) = self.leadership.current();
            if !call.forward
                && let KnownLeader::Other(leader) = target
            {
                return Err(FailureReason::NotLeader { leader: Some(leader) });
            }
            match timeout_at(deadline, self.reads.catch_up()).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(
                    FailureReason::NoLeader
                    | FailureReason::NoQuorum
                    | FailureReason::NotLeader { .. }
                    | FailureReason::Timeout,
                )) => {}
                Ok(Err(
                    error @ (FailureReason::Starting
                    | FailureReason::Behind { .. }
                    | FailureReason::Overloaded
                    | FailureReason::Full
                    | FailureReason::Internal(_)),
                )) => return Err(error),
                Err(_) => return Err(FailureReason::Timeout),
            }
            if self.leadership.current().1 > term {
                continue;
            }
            if !self.leadership.has_quorum() {
                return Err(self.no_quorum());
            }
            if Instant::now() >= retry_until {
                return Err(FailureReason::NoLeader);
            }
            Box::pin(self.leadership.wait(target, retry_until)).await;
        }
    }

    /// Asks the leader for a lease's remaining TTL, and waits until this node has applied the
    /// leader's read index. Returns `None` if the lease does not exist.
    async fn lease_time_left(
        &self,
        lease: &LeaseId,
        call: &QueryOptions,
    ) -> Result<Option<u64>, QueryFailure> {
        let options =
            CommandOptions { forward: call.forward, ..CommandOptions::new(call.deadline) };
        let reply = self.at_leader(ForwardRequest::Lease(lease.clone()), &options).await;
        let ForwardReply::Lease { index, left_ms } =
            reply.map_err(|failure| QueryFailure(failure.into()))?
        else {
            return Err(QueryFailure(unexpected_reply().into()));
        };
        let applied = timeout_at(call.deadline, self.view.wait_for(index)).await;
        applied.unwrap_or(Err(FailureReason::Timeout)).map(|()| left_ms).map_err(QueryFailure)
    }

    fn is_long(&self, lease: &LeaseId) -> bool {
        self.view.now().table.renewable(lease, None).is_ok_and(|facts| facts.is_long())
    }

    /// Waits until this node has applied `revision`, by which the lease had ended, and has deleted
    /// all of the lease's entries (protocol C5). Returns the table's revision at that point.
    async fn wait_until_released(
        &self,
        lease: &LeaseId,
        revision: u64,
        call: &CommandOptions,
    ) -> Result<u64, CommandFailure> {
        let is_over = |state: &PublishedState| {
            state.table.revision() >= revision && !state.table.ending().contains(lease)
        };
        let released = timeout_at(call.deadline, self.view.wait_until(is_over)).await;
        released.unwrap_or(Err(FailureReason::Timeout)).map_err(CommandFailure::Unknown)?;
        Ok(self.view.now().table.revision())
    }

    async fn begin_watch(
        &self,
        watch: WatchRequest,
        deadline: Instant,
    ) -> Result<RaftWatch, WatchFailure> {
        let WatchRequest { filter, from, initial } = watch;
        match from {
            WatchFrom::Now => {
                // Changes that were acknowledged before the request must not appear as new events.
                let consistency = Consistency::Linearizable;
                let call = QueryOptions::new(deadline, consistency);
                self.catch_up(&call).await.map_err(WatchFailure::Failed)?;
                let table = self.view.now().table.clone();
                Ok(self.watches.after_state(table, filter, initial))
            }
            WatchFrom::After(position) => match self.reach_position(&position, deadline).await? {
                Some(revision) => self.watches.after(self.bridge_gap(revision, &filter), filter),
                None => Err(self.watches.compacted()),
            },
            WatchFrom::Resume(position) => {
                Ok(match self.reach_position(&position, deadline).await? {
                    Some(revision) => {
                        self.watches.resume(self.bridge_gap(revision, &filter), filter)
                    }
                    None => self.watches.lost(filter),
                })
            }
        }
    }

    /// Returns the revision after which a watch resumes, which is normally `revision`. If that has
    /// been compacted, a watch of a single unchanged name can skip to the current revision, because
    /// it has missed nothing.
    fn bridge_gap(&self, revision: u64, filter: &Filter) -> u64 {
        let table = &self.view.now().table;
        let entry = filter.only_name().and_then(|name| table.name(name));
        let is_unchanged = entry
            .is_some_and(|entry| matches!(entry.revision, Revision::Cp(last) if last <= revision));
        if is_unchanged && revision + 1 < self.watches.feed.bounds().0 {
            table.revision()
        } else {
            revision
        }
    }

    /// Waits until this node has reached a position, which may come from a node that was ahead, and
    /// returns its revision. Returns `None` if the position is not in this cluster's history
    /// (protocol C10).
    async fn reach_position(
        &self,
        position: &Position,
        deadline: Instant,
    ) -> Result<Option<u64>, WatchFailure> {
        let is_ahead = || {
            matches!(
                position.revision,
                Revision::Cp(wanted) if wanted > self.view.now().table.revision()
            )
        };
        let call = QueryOptions::new(deadline, Consistency::Linearizable);
        if self.watches.is_foreign(position)
            || (is_ahead() && self.catch_up(&call).await.is_ok() && is_ahead())
        {
            return Ok(None);
        }
        self.wait_for_revision(position, deadline).await.map(Some).map_err(WatchFailure::Failed)
    }

    /// Waits until this node has applied a position's revision, and returns that revision.
    async fn wait_for_revision(
        &self,
        position: &Position,
        deadline: Instant,
    ) -> Result<u64, FailureReason> {
        let Revision::Cp(wanted) = &position.revision else {
            return Err(FailureReason::Internal("the revision belongs to the other mode".into()));
        };
        let behind =
            || FailureReason::Behind { applied: Revision::Cp(self.view.now().table.revision()) };
        if self.watches.is_foreign(position) {
            return Err(behind());
        }
        let is_reached = |state: &PublishedState| state.table.revision() >= *wanted;
        match timeout_at(deadline, self.view.wait_until(is_reached)).await {
            Ok(reached) => reached.map(|()| *wanted),
            Err(_) => Err(behind()),
        }
    }
}

#[async_trait]
impl Registry for RaftRegistry {
    fn mode(&self) -> Mode {
        Mode::Cp
    }

    /// Returns a decimal number that is random, so that two nodes do not choose the same one.
    fn new_lease_id(&self) -> Option<LeaseId> {
        Some(self.env.random().to_string().parse().expect("digits make an id"))
    }

    async fn execute(
        &self,
        action: Action,
        call: &CommandOptions,
    ) -> Result<Reply<Outcome>, CommandFailure> {
        let action = match action {
            // Choose the id before proposing, so that every replica stores the same id.
            Action::CreateLease { lease: None, ttl_ms, credential } => {
                Action::CreateLease { lease: self.new_lease_id(), ttl_ms, credential }
            }
            action => action,
        };
        let revoked = match &action {
            Action::RevokeLease { lease, .. } => Some(lease.clone()),
            _ => None,
        };
        let log_command = match action {
            Action::RevokeLease { lease, by } if self.is_long(&lease) => {
                LogCommand::Revoke { lease, by }
            }
            action => LogCommand::of_one(self.command(action), call.by.as_ref(), || {
                self.cluster_version()
            }),
        };
        let Some(proposal) = Proposal::encode(&log_command) else {
            return Err(CommandFailure::NotApplied(FailureReason::Internal(
                "the command is too long for the log".into(),
            )));
        };
        let Some(CommandResult { outcome: value, mut revision }) =
            self.execute_proposal(proposal, call).await?.pop()
        else {
            return Err(CommandFailure::Unknown(FailureReason::Internal(
                "a command had no outcome".into(),
            )));
        };
        if let Some(lease) = revoked
            && (value == Outcome::Ended(DeleteOutcome::Before)
                || matches!(log_command, LogCommand::Revoke { .. }))
        {
            revision = Box::pin(self.wait_until_released(&lease, revision, call)).await?;
        }
        let revision = Revision::Cp(revision);
        Ok(Reply { value, revision, provenance: Provenance::default() })
    }

    async fn query(
        &self,
        query: Query,
        call: &QueryOptions,
    ) -> Result<Reply<QueryResult>, QueryFailure> {
        let lease_left_ms = match &query {
            // Only the leader knows how much time is left.
            Query::Lease { lease, .. } if call.consistency != Consistency::Stale => {
                Box::pin(self.lease_time_left(lease, call)).await?
            }
            _ => None,
        };
        let mut provenance = Provenance::default();
        match call.consistency {
            Consistency::Linearizable => self.catch_up(call).await.map_err(QueryFailure)?,
            Consistency::Stale => {
                // After a restart, this state may be older than the state that was served before.
                if let Some(reason) = self.view.failure() {
                    return Err(QueryFailure(FailureReason::Internal(reason)));
                }
                if !self.is_recovered(&self.view.now()) {
                    return Err(QueryFailure(FailureReason::Starting));
                }
                // Measure before reading the state, so that the staleness is never underestimated.
                let staleness_ms =
                    self.leadership.staleness().map(|staleness| staleness.as_millis() as u64);
                provenance.staleness_ms = Some(staleness_ms.unwrap_or(STALENESS_UNKNOWN_MS));
            }
            Consistency::Local | Consistency::Quorum(_) => {
                return Err(QueryFailure(FailureReason::Internal(
                    "this consistency level belongs to the other mode".into(),
                )));
            }
        }
        if let Some(position) = &call.min_revision {
            Box::pin(self.wait_for_revision(position, call.deadline))
                .await
                .map_err(QueryFailure)?;
        }
        let state = self.view.now();
        let revision = Revision::Cp(state.table.revision());
        let mut value = state.table.query(&query);
        if let (QueryResult::Lease(status), Some(left_ms)) = (&mut value, lease_left_ms) {
            status.expires_in_ms = left_ms;
        }
        Ok(Reply { value, revision, provenance })
    }

    async fn batch(
        &self,
        actions: Vec<Action>,
        call: &CommandOptions,
    ) -> Result<Reply<Vec<Outcome>>, CommandFailure> {
        let rejected =
            |reason: &str| CommandFailure::NotApplied(FailureReason::Internal(reason.to_owned()));
        let count = actions.len();
        if count > BATCH_LEN_MAX {
            return Err(rejected("the batch has more commands than the limit allows"));
        }
        if actions
            .iter()
            .any(|a| matches!(a, Action::CreateLease { .. } | Action::RevokeLease { .. }))
        {
            return Err(rejected("a batch cannot create or revoke a lease"));
        }
        let at = UnixMillis(self.env.clock.wall_ms());
        let commands =
            actions.into_iter().map(|action| Command { action, node: self.node, at }).collect();
        let log_command = LogCommand::of_batch(commands, call.by.as_ref());
        let Some(proposal) = Proposal::encode(&log_command) else {
            return Err(rejected("the batch is too long for the log: send it in parts"));
        };
        let applied = self.execute_proposal(proposal, call).await?;
        match applied.last().map(|last| last.revision) {
            Some(revision) if applied.len() == count => {
                let value = applied.into_iter().map(|one| one.outcome).collect();
                Ok(Reply {
                    value,
                    revision: Revision::Cp(revision),
                    provenance: Provenance::default(),
                })
            }
            _ => Err(CommandFailure::Unknown(FailureReason::Internal(
                "a batch returned the wrong number of outcomes".into(),
            ))),
        }
    }

    async fn keep_alive(
        &self,
        mut keep: KeepAlive,
        call: &CommandOptions,
    ) -> Result<Reply<Vec<Result<KeepAliveReply, Rejection>>>, CommandFailure> {
        // This mode has no conflict records.
        keep.seen.clear();
        match self.at_leader(ForwardRequest::KeepAlive(keep), call).await? {
            ForwardReply::KeptAlive { leases, revision } => Ok(Reply {
                value: leases,
                revision: Revision::Cp(revision),
                provenance: Provenance::default(),
            }),
            _ => Err(unexpected_reply()),
        }
    }

    async fn watch(
        &self,
        watch: WatchRequest,
        deadline: Instant,
    ) -> Result<Box<dyn WatchStream>, WatchFailure> {
        Ok(Box::new(self.begin_watch(watch, deadline).await?))
    }

    fn check_history(
        &self,
        since: Option<&Position>,
        wants: &dyn Fn(&Name) -> bool,
    ) -> Option<HistoryCheck> {
        let table = &self.view.now().table;
        // While a large lease is being deleted, reads already omit entries whose events are not in
        // the history yet (protocol C5).
        if !table.ending().is_empty() {
            return None;
        }

        let is_unchanged = match since.filter(|since| !self.watches.is_foreign(since)) {
            Some(Position { revision: Revision::Cp(since), .. }) => {
                self.watches.feed.is_unchanged(since.saturating_add(1)..table.revision() + 1, wants)
            }
            Some(_) | None => false,
        };
        let position = Position {
            revision: Revision::Cp(table.revision()),
            cluster: Some(self.watches.cluster),
        };
        Some(HistoryCheck { position, is_unchanged })
    }

    fn has_ended(&self, holder: &Holder, token: Token) -> bool {
        let Token::Cp(issued) = token else { return true };
        let state = self.view.now();
        issued <= state.table.revision()
            && state.table.entry_of(holder).is_none_or(|entry| entry.token != token)
    }

    async fn ready(&self, deadline: Instant) -> Result<(), FailureReason> {
        check_disk(&self.log)?;
        if self.leadership.replication_stall(self.node).is_some() {
            return Err(FailureReason::NoQuorum);
        }
        self.catch_up(&QueryOptions::new(deadline, Consistency::Linearizable)).await
    }
}

impl RaftRegistry {
    /// Executes a request at the leader, which may be this node.
    pub(super) async fn at_leader(
        &self,
        request: ForwardRequest,
        call: &CommandOptions,
    ) -> ForwardResult {
        use CommandFailure::{NotApplied, Unknown};
        let deadline = call.deadline;
        let began = Instant::now();
        let retry_until = began + deadline.saturating_duration_since(began) / 2;
        let mut forwards = 0;
        let mut was_lost = false;
        let reason = loop {
            let (target, term) = self.leadership.current();
            let mut until = retry_until;
            if let (KnownLeader::Other(leader), false) = (target, call.forward) {
                break FailureReason::NotLeader { leader: Some(leader) };
            }
            match self.ask(target, term, &request, deadline).await {
                Ok(Err(NotApplied(FailureReason::NotLeader { .. })))
                    if target != KnownLeader::ThisNode =>
                {
                    forwards += 1;
                    if forwards == FORWARDS_MAX {
                        break FailureReason::NoLeader;
                    }
                    until = until.min(Instant::now() + PAUSE * forwards);
                }
                Ok(Err(NotApplied(FailureReason::NotLeader { .. }))) | Err(RpcError::NotSent) => {}
                Ok(Err(NotApplied(reason))) => break reason,
                Ok(result) => return result,
                Err(RpcError::Overloaded) => break FailureReason::Overloaded,
                Err(RpcError::Lost) if Instant::now() >= deadline => {
                    return Err(Unknown(FailureReason::Timeout));
                }
                // The connection broke, or the leader was replaced.
                Err(RpcError::Lost) if request.is_repeatable() => was_lost = true,
                Err(RpcError::Lost) => return Err(Unknown(FailureReason::NoLeader)),
            }
            if self.leadership.current().1 > term && Instant::now() < deadline {
                continue;
            }
            if !self.leadership.has_quorum() {
                break self.no_quorum();
            }
            if Instant::now() >= retry_until {
                break FailureReason::NoLeader;
            }
            Box::pin(self.leadership.wait(target, until)).await;
        };
        Err(if was_lost { Unknown(reason) } else { NotApplied(reason) })
    }

    /// Sends a request to the leader of this term, once. Gives up when a new leader is known,
    /// because the old leader may be paused, or blocked by a hanging disk (protocol C3).
    async fn ask(
        &self,
        target: KnownLeader,
        term: u64,
        request: &ForwardRequest,
        deadline: Instant,
    ) -> Result<ForwardResult, RpcError> {
        let asking = async {
            match target {
                KnownLeader::ThisNode => Ok(self.respond(request.clone(), deadline).await),
                KnownLeader::Other(leader) => self.forwarder.ask(leader, request, deadline).await,
                KnownLeader::Nobody => Err(RpcError::NotSent),
            }
        };
        let replaced = async {
            self.leadership.replaced(term).await;
            // Wait briefly: after a leadership transfer, the old leader still reports the outcome.
            match request {
                ForwardRequest::Command { .. } => sleep(self.timing.election_min / 2).await,
                ForwardRequest::TransferLead { .. } => sleep(self.timing.election_max).await,
                ForwardRequest::KeepAlive(_) if injected!(self.bugs, WaitForOldLeader) => {
                    std::future::pending().await
                }
                ForwardRequest::ReadIndex
                | ForwardRequest::KeepAlive(_)
                | ForwardRequest::Lease(_) => {}
            }
        };
        tokio::select! {
            biased;
            response = asking => response,
            () = replaced => Err(RpcError::Lost),
        }
    }

    /// Executes a command or a batch, and returns the result of each command.
    async fn execute_proposal(
        &self,
        proposal: Proposal,
        call: &CommandOptions,
    ) -> Result<Vec<CommandResult>, CommandFailure> {
        match self.at_leader(ForwardRequest::Command { proposal }, call).await? {
            ForwardReply::Applied(results) => Ok(results),
            _ => Err(unexpected_reply()),
        }
    }

    /// Executes a request at this node, which is expected to be the leader.
    async fn respond(&self, request: ForwardRequest, deadline: Instant) -> ForwardResult {
        if self.leadership.leader() != KnownLeader::ThisNode {
            return Err(NOT_LEADER);
        }
        match request {
            ForwardRequest::Command { proposal } => {
                self.check_version(&proposal)?;
                let permit = self.admit_to_log(&proposal, deadline).await?;
                let permit = (!injected!(self.bugs, UnlimitedBacklog)).then_some(permit);
                until_deadline(deadline, self.proposals.call((proposal, permit)))
                    .await
                    .map(ForwardReply::Applied)
            }
            ForwardRequest::TransferLead { to } => {
                let change = MembershipChange::Lead { node: to };
                Box::pin(self.make_change(change, deadline)).await.map(ForwardReply::LeadDecided)
            }
            ForwardRequest::ReadIndex => {
                let read = timeout_at(deadline, self.reads.leaders_index()).await;
                let read = read.unwrap_or(Err(FailureReason::Timeout));
                read.map(|read| ForwardReply::Index(read.index)).map_err(CommandFailure::NotApplied)
            }
            ForwardRequest::KeepAlive(keep) => {
                Box::pin(until_deadline(deadline, self.keep_alives.call((keep, deadline)))).await
            }
            ForwardRequest::Lease(lease) => {
                let left = Box::pin(timeout_at(deadline, self.renewer.time_left(&lease))).await;
                left.unwrap_or(Err(CommandFailure::NotApplied(FailureReason::Timeout)))
            }
        }
    }

    /// Executes a request that a peer has forwarded. It is not forwarded again.
    pub(super) async fn respond_to_peer(
        &self,
        request: ForwardRequest,
        deadline: Instant,
    ) -> ForwardResult {
        let _permit = match &request {
            ForwardRequest::Command { proposal } => {
                let rejected = |reason| CommandFailure::NotApplied(FailureReason::Internal(reason));
                proposal.check_forwarded().map_err(rejected)?;
                Some(self.admit(proposal.bytes().len())?)
            }
            ForwardRequest::KeepAlive(_) => Some(self.admit(0)?),
            ForwardRequest::TransferLead { .. }
            | ForwardRequest::ReadIndex
            | ForwardRequest::Lease(_) => None,
        };
        self.respond(request, deadline).await
    }
}

/// Waits for the result of a batch until the deadline.
async fn until_deadline<T>(
    deadline: Instant,
    result: impl Future<Output = Result<Result<T, CommandFailure>, CommandFailure>>,
) -> Result<T, CommandFailure> {
    timeout_at(deadline, result)
        .await
        .unwrap_or(Err(CommandFailure::Unknown(FailureReason::Timeout)))?
}
