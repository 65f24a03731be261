//! A registry wrapper that corrupts requests and responses.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use quorate_api::injected_bugs::{InjectedBug, InjectedBugs};
use quorate_api::{
    Action, Condition, Consistency, FailureReason, Holder, KeepAliveReply, Mode, Name, Outcome,
    Position, Provenance, Query, QueryResult, Rejection, Reply, Revision, TTL_MS_MAX, Token,
    WatchFrom, WatchRequest, injected,
};
use tokio::time::{Instant, timeout};

use crate::limits::WindowPermit;
use crate::raft::RaftRegistry;
use crate::raft::table::Events;
use crate::registry::{
    CommandFailure, CommandOptions, HistoryCheck, KeepAlive, QueryFailure, QueryOptions, Registry,
    WatchFailure, WatchStream,
};

/// The fencing token of every grant when fencing is disabled.
const ONLY_TOKEN: Token = Token::Cp(1);
/// The time after which a leader that acknowledges early stops waiting for its followers.
const REPLICATION_TIMEOUT: Duration = Duration::from_millis(100);

/// Wraps a correct registry, and injects bugs that clients can observe.
pub struct BuggyRegistry {
    inner: Arc<dyn Registry>,
    /// The same registry, if it is `cp`.
    raft: Option<Arc<RaftRegistry>>,
    bugs: InjectedBugs,
}

impl BuggyRegistry {
    pub fn cp(inner: Arc<RaftRegistry>, bugs: InjectedBugs) -> Self {
        Self { inner: inner.clone(), raft: Some(inner), bugs }
    }

    /// Wraps `ap`, and injects only the bugs that apply to both modes.
    pub fn ap(inner: Arc<dyn Registry>, bugs: InjectedBugs) -> Self {
        Self {
            inner,
            raft: None,
            bugs: injected!(bugs, DropOnResume)
                .then_some(InjectedBug::DropOnResume)
                .into_iter()
                .collect(),
        }
    }

    /// Returns the fraction of its TTL that a lease really lasts, as numerator and denominator.
    fn lease_share(&self) -> (u64, u64) {
        match (injected!(self.bugs, EarlyExpiry), injected!(self.bugs, LateExpiry)) {
            (true, _) => (1, 2),
            (false, true) => (3, 1),
            (false, false) => (1, 1),
        }
    }

    /// Converts a lease's real duration back to the duration that its holder requested.
    fn disguise(&self, time_ms: &mut u64) {
        let (numerator, denominator) = self.lease_share();
        *time_ms = *time_ms * denominator / numerator;
    }

    fn damage_action(&self, action: Action) -> Action {
        match action {
            Action::CreateLease { lease, ttl_ms, credential } => {
                let (numerator, denominator) = self.lease_share();
                Action::CreateLease {
                    lease,
                    ttl_ms: (ttl_ms * numerator / denominator).min(TTL_MS_MAX),
                    credential,
                }
            }
            _ if !injected!(self.bugs, NoFencing) => action,
            Action::Unregister { name, .. } => Action::Unregister { name, token: None },
            Action::Leave { group, member, .. } => Action::Leave { group, member, token: None },
            Action::Register { condition: Condition::Token(_), .. } => {
                action.with_condition(Condition::Free)
            }
            _ => action,
        }
    }

    fn damage_outcome(&self, outcome: &mut Outcome) {
        match outcome {
            Outcome::LeaseCreated { ttl_ms, .. } | Outcome::LeaseHeld { ttl_ms, .. } => {
                self.disguise(ttl_ms)
            }
            _ if !injected!(self.bugs, NoFencing) => {}
            Outcome::Granted { entry, .. } | Outcome::Held { entry } => entry.token = ONLY_TOKEN,
            Outcome::Rejected(Rejection::NameTaken { current }) => current.token = ONLY_TOKEN,
            _ => {}
        }
    }

    fn damage_result(&self, response: &mut QueryResult, lists_members: bool) {
        match response {
            QueryResult::Entry(entry) if injected!(self.bugs, NoFencing) => {
                entry.token = ONLY_TOKEN
            }
            QueryResult::Entries { entries, .. } => {
                if injected!(self.bugs, NoFencing) {
                    entries.iter_mut().for_each(|entry| entry.token = ONLY_TOKEN);
                }
                if injected!(self.bugs, DuplicateMember) && lists_members {
                    entries.extend(entries.first().cloned());
                }
            }
            QueryResult::Lease(status) => {
                self.disguise(&mut status.info.ttl_ms);
                self.disguise(&mut status.expires_in_ms);
            }
            QueryResult::Leases { leases, .. } => {
                leases.iter_mut().for_each(|info| self.disguise(&mut info.ttl_ms))
            }
            _ => {}
        }
    }
}

/// Executes a command. If the followers are slow, the leader does not wait for them, and responds
/// with the outcome computed on a copy of its table.
async fn acknowledge_early(
    raft: &Arc<RaftRegistry>,
    action: Action,
    call: &CommandOptions,
) -> Result<Reply<Outcome>, CommandFailure> {
    // The copy would choose a different id for a new lease than the node does.
    let table =
        if let Action::CreateLease { .. } = action { None } else { raft.table_if_leading() };
    let Some(mut table) = table else { return raft.execute(action, call).await };
    let command = raft.command(action.clone());
    let raft = raft.clone();
    let call = call.clone();
    let executing = tokio::spawn(async move { raft.execute(action, &call).await });
    if let Ok(Ok(Ok(reply))) = timeout(REPLICATION_TIMEOUT, executing).await {
        return Ok(reply);
    }
    let value = table.apply(&command, &mut Events::default());
    Ok(Reply { value, revision: Revision::Cp(table.revision()), provenance: Provenance::default() })
}

#[async_trait]
impl Registry for BuggyRegistry {
    async fn execute(
        &self,
        action: Action,
        call: &CommandOptions,
    ) -> Result<Reply<Outcome>, CommandFailure> {
        let action = self.damage_action(action);
        let mut reply = match &self.raft {
            Some(raft) if injected!(self.bugs, AckEarly) => {
                acknowledge_early(raft, action, call).await?
            }
            _ => self.inner.execute(action, call).await?,
        };
        self.damage_outcome(&mut reply.value);
        Ok(reply)
    }

    fn release_when_replicated(&self, room: WindowPermit) {
        self.inner.release_when_replicated(room);
    }

    async fn query(
        &self,
        query: Query,
        call: &QueryOptions,
    ) -> Result<Reply<QueryResult>, QueryFailure> {
        let lists_members = matches!(query, Query::Members { .. });
        let is_local = injected!(self.bugs, LocalReads)
            && call.consistency == Consistency::Linearizable
            // Only the leader knows the time of a lease.
            && !matches!(query, Query::Lease { .. });
        let mut reply = if is_local {
            let stale = QueryOptions { consistency: Consistency::Stale, ..call.clone() };
            Reply { provenance: Provenance::default(), ..self.inner.query(query, &stale).await? }
        } else {
            self.inner.query(query, call).await?
        };
        self.damage_result(&mut reply.value, lists_members);
        Ok(reply)
    }

    async fn keep_alive(
        &self,
        keep: KeepAlive,
        call: &CommandOptions,
    ) -> Result<Reply<Vec<Result<KeepAliveReply, Rejection>>>, CommandFailure> {
        let mut reply = self.inner.keep_alive(keep, call).await?;
        reply.value.iter_mut().flatten().for_each(|kept| self.disguise(&mut kept.expires_in_ms));
        Ok(reply)
    }

    async fn watch(
        &self,
        mut watch: WatchRequest,
        deadline: Instant,
    ) -> Result<Box<dyn WatchStream>, WatchFailure> {
        if injected!(self.bugs, DropOnResume) && !matches!(watch.from, WatchFrom::Now) {
            watch.from = WatchFrom::Now;
            watch.initial = false;
        }
        self.inner.watch(watch, deadline).await
    }

    async fn batch(
        &self,
        actions: Vec<Action>,
        call: &CommandOptions,
    ) -> Result<Reply<Vec<Outcome>>, CommandFailure> {
        self.inner.batch(actions, call).await
    }

    fn mode(&self) -> Mode {
        self.inner.mode()
    }

    fn may_have_issued(&self, revision: &Revision) -> bool {
        self.inner.may_have_issued(revision)
    }

    fn read_nodes_max(&self) -> Option<usize> {
        self.inner.read_nodes_max()
    }

    fn check_history(
        &self,
        since: Option<&Position>,
        wants: &dyn Fn(&Name) -> bool,
    ) -> Option<HistoryCheck> {
        self.inner.check_history(since, wants)
    }

    fn has_ended(&self, holder: &Holder, token: Token) -> bool {
        self.inner.has_ended(holder, token)
    }

    async fn ready(&self, deadline: Instant) -> Result<(), FailureReason> {
        self.inner.ready(deadline).await
    }
}
