//! Injected bugs that clients can observe, added by wrapping a correct registry.
//!
//! [`BuggyRegistry`] changes requests on their way in, and responses on their way out. It also
//! disguises each bug, for example by reporting the TTL that the client asked for. A test's checker
//! thus has to detect the bug by its consequences, as it would a real one.
//!
//! | Bug               | What the wrapper does                                             |
//! |-------------------|-------------------------------------------------------------------|
//! | `EarlyExpiry`     | halves the TTL of each new lease                                  |
//! | `LateExpiry`      | triples the TTL of each new lease                                 |
//! | `NoFencing`       | strips fencing tokens from commands, and shows 1 for every grant  |
//! | `IgnoreGuards`    | strips the guards from commands and batches                       |
//! | `AckEarly`        | acknowledges a command that has not been replicated               |
//! | `LocalReads`      | serves a linearizable read from local state                       |
//! | `DuplicateMember` | lists the first member of a group twice                           |
//! | `DropOnResume`    | resumes a watch from now, and so skips the events that it missed  |
//!
//! `GuardsWithoutEpochs`, `SplitTransactions` and `TornLists` each remove one option of a request.
//!
//! Only `DropOnResume` applies to `ap`, and commands in a batch are passed on unchanged.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use quorate_api::injected_bugs::{InjectedBug, InjectedBugs};
use quorate_api::{
    Action, Condition, Consistency, DescriptionBody, Entry, FailureReason, Holder, KeepAliveReply,
    LeaseId, Mode, Name, NameHistory, Outcome, Position, Provenance, Query, QueryResult, Rejection,
    Reply, Revision, TTL_MS_MAX, Token, WatchFrom, WatchRequest, injected,
};
use quorate_table::{Admission, DescribedParts, Events, Table};
use tokio::time::{Instant, timeout};

use crate::limits::WindowPermit;
use crate::raft::RaftRegistry;
use crate::registry::{
    CommandFailure, CommandOptions, HistoryCheck, KeepAlive, QueryFailure, QueryOptions,
    QueuedName, Registry, WatchFailure, WatchStream, WatchedPlace,
};

/// With `EarlyExpiry`, a lease's TTL is divided by this factor.
const EARLY_EXPIRY_FACTOR: u64 = 2;
/// With `LateExpiry`, a lease's TTL is multiplied by this factor.
const LATE_EXPIRY_FACTOR: u64 = 3;
/// With `NoFencing`, the fencing token that clients see for every grant.
const ONLY_TOKEN: Token = Token::Cp(1);
/// With `AckEarly`, the time after which the leader stops waiting for its followers.
const REPLICATION_TIMEOUT: Duration = Duration::from_millis(100);

/// A wrapper around a correct registry, which injects bugs that clients can observe.
pub struct BuggyRegistry {
    inner: Arc<dyn Registry>,
    /// The same registry as `inner`, if it is `cp`. `AckEarly` needs access to its table.
    raft: Option<Arc<RaftRegistry>>,
    bugs: InjectedBugs,
}

impl BuggyRegistry {
    pub fn cp(inner: Arc<RaftRegistry>, bugs: InjectedBugs) -> Self {
        Self { inner: inner.clone(), raft: Some(inner), bugs }
    }

    /// Wraps `ap`, and injects only the bugs that apply to both modes.
    pub fn ap(inner: Arc<dyn Registry>, bugs: InjectedBugs) -> Self {
        let mut ap_bugs = InjectedBugs::default();
        if injected!(bugs, DropOnResume) {
            ap_bugs = InjectedBug::DropOnResume.into();
        }
        Self { inner, raft: None, bugs: ap_bugs }
    }

    /// Converts a TTL that a client has requested to the wrong TTL that its lease gets.
    fn corrupt_ttl(&self, ttl_ms: &mut u64) {
        if injected!(self.bugs, EarlyExpiry) {
            *ttl_ms /= EARLY_EXPIRY_FACTOR;
        } else if injected!(self.bugs, LateExpiry) {
            *ttl_ms *= LATE_EXPIRY_FACTOR;
        }
        *ttl_ms = (*ttl_ms).min(TTL_MS_MAX);
    }

    /// Scales a lease's TTL or remaining time back to what its client expects, so that responses do
    /// not give the bug away.
    fn disguise_time(&self, time_ms: &mut u64) {
        if injected!(self.bugs, EarlyExpiry) {
            *time_ms *= EARLY_EXPIRY_FACTOR;
        } else if injected!(self.bugs, LateExpiry) {
            *time_ms /= LATE_EXPIRY_FACTOR;
        }
    }

    fn corrupt_options(&self, options: &CommandOptions) -> CommandOptions {
        let ignores_epoch = injected!(self.bugs, IgnoreEpochs)
            || (injected!(self.bugs, GuardsWithoutEpochs) && options.guards.is_some());
        let epoch = if ignores_epoch { None } else { options.epoch.clone() };

        // An empty list keeps a guarded batch atomic, so that only the guards are wrong.
        let mut guards = options.guards.clone();
        if injected!(self.bugs, IgnoreGuards) && guards.is_some() {
            guards = Some(Vec::new());
        }
        if injected!(self.bugs, SplitTransactions) {
            guards.take_if(|guards| guards.is_empty());
        }
        CommandOptions { epoch, guards, ..options.clone() }
    }

    /// Changes the TTL of a new lease, or removes the fencing token from a command.
    fn corrupt_action(&self, mut action: Action) -> Action {
        if let Action::CreateLease { ttl_ms, .. } = &mut action {
            self.corrupt_ttl(ttl_ms);
        }

        if injected!(self.bugs, NoFencing) {
            return without_fencing_token(action);
        }
        action
    }

    /// Hides the real TTL or the real fencing token in the outcome of a command.
    fn corrupt_outcome(&self, outcome: &mut Outcome) {
        match outcome {
            Outcome::LeaseCreated { ttl_ms, .. } | Outcome::LeaseHeld { ttl_ms, .. } => {
                self.disguise_time(ttl_ms)
            }
            Outcome::Granted { entry, .. } | Outcome::Held { entry } => {
                self.corrupt_token(&mut entry.token)
            }
            Outcome::Rejected(Rejection::NameTaken { current }) => {
                self.corrupt_token(&mut current.token)
            }
            _ => {}
        }
    }

    /// Hides the real TTLs or the real fencing tokens in the result of a query.
    fn corrupt_result(&self, result: &mut QueryResult) {
        match result {
            QueryResult::Entry(entry) => self.corrupt_token(&mut entry.token),
            QueryResult::Entries { entries, .. } => {
                for entry in entries {
                    self.corrupt_token(&mut entry.token);
                }
            }
            QueryResult::Lease(status) => {
                self.disguise_time(&mut status.info.ttl_ms);
                self.disguise_time(&mut status.expires_in_ms);
            }
            QueryResult::Leases { leases, .. } => {
                for lease in leases {
                    self.disguise_time(&mut lease.ttl_ms);
                }
            }
            _ => {}
        }
    }

    fn corrupt_token(&self, token: &mut Token) {
        if injected!(self.bugs, NoFencing) {
            *token = ONLY_TOKEN;
        }
    }
}

/// Returns a command that no longer checks the fencing token of its caller.
fn without_fencing_token(action: Action) -> Action {
    match action {
        Action::Unregister { name, .. } => Action::Unregister { name, token: None },
        Action::Leave { group, member, .. } => Action::Leave { group, member, token: None },
        Action::Register { condition: Condition::Token(_), .. } => {
            action.with_condition(Condition::Free)
        }
        _ => action,
    }
}

/// Executes a command. If the followers are slow, the leader does not wait for them, and responds
/// with the outcome computed on a copy of its table.
async fn acknowledge_early(
    raft: &Arc<RaftRegistry>,
    action: Action,
    options: &CommandOptions,
) -> Result<Reply<Outcome>, CommandFailure> {
    // New leases are exempt, because the copy of the table would choose another lease id than the
    // real command does.
    if let Action::CreateLease { .. } = action {
        return raft.execute(action, options).await;
    }
    let Some(mut table) = raft.table_if_leading() else {
        return raft.execute(action, options).await;
    };
    let command = raft.command(action.clone());

    // The real command runs in its own task, so that it can still commit after the timeout.
    let raft = raft.clone();
    let options = options.clone();
    let executing = tokio::spawn(async move { raft.execute(action, &options).await });
    let finished = timeout(REPLICATION_TIMEOUT, executing).await;
    if let Ok(task_result) = finished
        && let Ok(command_result) = task_result
        && let Ok(reply) = command_result
    {
        return Ok(reply);
    }

    // This is the bug: the client sees an outcome that the next leader may know nothing about.
    let value = table.apply(&command, &mut Events::default());
    Ok(Reply { value, revision: Revision::Cp(table.revision()), provenance: Provenance::default() })
}

#[async_trait]
impl Registry for BuggyRegistry {
    async fn execute(
        &self,
        action: Action,
        options: &CommandOptions,
    ) -> Result<Reply<Outcome>, CommandFailure> {
        let action = self.corrupt_action(action);
        let options = &self.corrupt_options(options);
        let mut reply = match &self.raft {
            Some(raft) if injected!(self.bugs, AckEarly) => {
                acknowledge_early(raft, action, options).await?
            }
            _ => self.inner.execute(action, options).await?,
        };

        self.corrupt_outcome(&mut reply.value);
        Ok(reply)
    }

    fn release_when_replicated(&self, permit: WindowPermit) {
        self.inner.release_when_replicated(permit);
    }

    async fn wait_for_turn(
        &self,
        waiter: &QueuedName,
        queued_at: Revision,
    ) -> Result<Reply<Outcome>, CommandFailure> {
        self.inner.wait_for_turn(waiter, queued_at).await
    }

    async fn watch_place(
        &self,
        name: Name,
        place: Entry,
    ) -> Result<Box<dyn WatchedPlace>, FailureReason> {
        self.inner.watch_place(name, place).await
    }

    async fn cut_off(&self) {
        self.inner.cut_off().await
    }

    fn local_table(&self) -> Option<Table> {
        self.inner.local_table()
    }

    async fn describe(
        &self,
        name: &Name,
        parts: &DescribedParts,
        options: &QueryOptions,
    ) -> Result<Reply<DescriptionBody>, QueryFailure> {
        self.inner.describe(name, parts, options).await
    }

    async fn query(
        &self,
        query: Query,
        options: &QueryOptions,
    ) -> Result<Reply<QueryResult>, QueryFailure> {
        let lists_members = matches!(query, Query::Members { .. });
        let unpinned = QueryOptions { version: None, ..options.clone() };
        let options = if injected!(self.bugs, TornLists) { &unpinned } else { options };

        // A lease's status is never read locally, because only the leader knows its remaining time.
        let can_be_stale = options.consistency == Consistency::Linearizable
            && !matches!(query, Query::Lease { .. });
        let mut reply = if injected!(self.bugs, LocalReads) && can_be_stale {
            // The provenance says how current a response is, and would give the stale read away.
            let stale = QueryOptions { consistency: Consistency::Stale, ..options.clone() };
            Reply { provenance: Provenance::default(), ..self.inner.query(query, &stale).await? }
        } else {
            self.inner.query(query, options).await?
        };

        self.corrupt_result(&mut reply.value);
        if injected!(self.bugs, DuplicateMember)
            && lists_members
            && let QueryResult::Entries { entries, .. } = &mut reply.value
        {
            entries.extend(entries.first().cloned());
        }
        Ok(reply)
    }

    async fn keep_alive(
        &self,
        request: KeepAlive,
        options: &CommandOptions,
    ) -> Result<Reply<Vec<Result<KeepAliveReply, Rejection>>>, CommandFailure> {
        let mut reply = self.inner.keep_alive(request, options).await?;
        for renewal in reply.value.iter_mut().flatten() {
            self.disguise_time(&mut renewal.expires_in_ms);
        }
        Ok(reply)
    }

    async fn watch(
        &self,
        mut watch: WatchRequest,
        deadline: Instant,
    ) -> Result<Box<dyn WatchStream>, WatchFailure> {
        // A resumed watch silently skips the events that happened while its client was away.
        if injected!(self.bugs, DropOnResume) && !matches!(watch.from, WatchFrom::Now) {
            watch.from = WatchFrom::Now;
            watch.initial = false;
        }
        self.inner.watch(watch, deadline).await
    }

    async fn look_up(
        &self,
        names: &[Name],
        options: &QueryOptions,
    ) -> Result<Reply<Vec<Option<Entry>>>, QueryFailure> {
        let mut reply = self.inner.look_up(names, options).await?;
        for entry in reply.value.iter_mut().flatten() {
            self.corrupt_token(&mut entry.token);
        }
        Ok(reply)
    }

    async fn history(
        &self,
        name: &Name,
        options: &QueryOptions,
    ) -> Result<Reply<NameHistory>, QueryFailure> {
        self.inner.history(name, options).await
    }

    async fn batch(
        &self,
        actions: Vec<Action>,
        options: &CommandOptions,
    ) -> Result<Reply<Vec<Outcome>>, CommandFailure> {
        self.inner.batch(actions, &self.corrupt_options(options)).await
    }

    fn mode(&self) -> Mode {
        self.inner.mode()
    }

    fn new_lease_id(&self) -> Option<LeaseId> {
        self.inner.new_lease_id()
    }

    fn may_have_issued(&self, revision: &Revision) -> bool {
        self.inner.may_have_issued(revision)
    }

    fn quorum_max(&self) -> Option<usize> {
        self.inner.quorum_max()
    }

    fn check_history(
        &self,
        since: Option<&Position>,
        wants: &dyn Fn(&Name) -> bool,
    ) -> Option<HistoryCheck> {
        self.inner.check_history(since, wants)
    }

    fn upholds(&self, admission: &Admission) -> bool {
        self.inner.upholds(admission)
    }

    fn has_ended(&self, holder: &Holder, token: Token) -> bool {
        self.inner.has_ended(holder, token)
    }

    async fn ready(&self, deadline: Instant) -> Result<(), FailureReason> {
        self.inner.ready(deadline).await
    }
}
