//! The system `reference`: a trivially correct in-process registry behind one lock, for testing the
//! referee.
//!
//! All its nodes share the same data. A node that cannot reach a majority rejects all operations,
//! and a stopped node serves none.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::ensure;
use async_trait::async_trait;
use quorate_api::{NodeId, TokenDigest};
use quorate_referee::{
    BrokenLinks, Capabilities, ChangeKind, Completion, Conflict, CreateLeaseResult, EndResult,
    FailureCause, Guarantees, JoinResult, KeepAliveResult, MembersResult, Operation, Reach,
    RegisterResult, Running, System, SystemClient, View, WatchedChange, Watcher, WatcherEvent,
    WhereisResult,
};
use tokio::time::Instant;

/// How often a stream polls for new changes.
const POLL_PERIOD: Duration = Duration::from_millis(5);

/// The time that a request takes to reach its node. Without it, an invocation and its effect would
/// have the same simulated time, but the referee requires a cause to be strictly earlier.
const LATENCY: Duration = Duration::from_millis(1);

/// Locks a mutex whose data is consistent even after a panic.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// The system `reference`.
pub struct Reference;

#[async_trait]
impl System for Reference {
    fn name(&self) -> &str {
        "reference"
    }

    fn guarantees(&self) -> Guarantees {
        Guarantees { lease_lives: true, lease_ends: true, ..Guarantees::LINEARIZABLE }
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { conflicts: false, leader: false, ..Capabilities::ALL }
    }

    async fn start(&self, nodes: usize, _seed: u64) -> anyhow::Result<Box<dyn Running>> {
        let nodes = (1..=nodes as NodeId).collect();
        Ok(Box::new(Cluster(Arc::new(Mutex::new(State { nodes, ..State::default() })))))
    }
}

struct Cluster(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    table: Table,
    nodes: Vec<NodeId>,
    partition: BTreeSet<(NodeId, NodeId)>,
    stopped: BTreeSet<NodeId>,
    /// How often each node was stopped.
    stops: BTreeMap<NodeId, u64>,
}

impl Cluster {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }
}

impl State {
    fn stop(&mut self, node: NodeId) {
        self.stopped.insert(node);
        *self.stops.entry(node).or_default() += 1;
    }

    /// Returns the peers that a node reaches in both directions.
    fn reach(&self, node: NodeId) -> BTreeSet<NodeId> {
        let is_reached = |peer: &NodeId| {
            let is_partitioned =
                self.partition.contains(&(node, *peer)) || self.partition.contains(&(*peer, node));
            *peer != node && !is_partitioned && !self.stopped.contains(peer)
        };
        self.nodes.iter().copied().filter(is_reached).collect()
    }

    fn stops_of(&self, node: NodeId) -> u64 {
        self.stops.get(&node).copied().unwrap_or(0)
    }

    fn has_majority(&self, node: NodeId) -> bool {
        (self.reach(node).len() + 1) * 2 > self.nodes.len()
    }
}

#[async_trait]
impl Running for Cluster {
    fn nodes(&self) -> Vec<NodeId> {
        self.state().nodes.clone()
    }

    fn client(&self, node: NodeId) -> Box<dyn SystemClient> {
        Box::new(NodeClient { state: self.0.clone(), node })
    }

    async fn set_links(&self, links: &BrokenLinks) -> anyhow::Result<()> {
        self.state().partition = links.partition.clone();
        Ok(())
    }

    async fn reached(&self, node: NodeId, _deadline: Instant) -> anyhow::Result<Reach> {
        Ok(Reach { fully: self.state().reach(node), ..Reach::default() })
    }

    async fn kill(&self, node: NodeId) -> anyhow::Result<()> {
        self.state().stop(node);
        Ok(())
    }

    async fn restart(&self, node: NodeId, _limit: Duration) -> anyhow::Result<()> {
        self.state().stopped.remove(&node);
        Ok(())
    }

    async fn pause(&self, node: NodeId) -> anyhow::Result<()> {
        self.state().stop(node);
        Ok(())
    }

    async fn resume(&self, node: NodeId) -> anyhow::Result<()> {
        self.state().stopped.remove(&node);
        Ok(())
    }

    async fn view(&self, node: NodeId, _deadline: Instant) -> anyhow::Result<View> {
        let mut state = self.state();
        state.table.expire_leases(Instant::now());
        Ok(state.table.view(node))
    }

    async fn conflicts(
        &self,
        _node: NodeId,
        _deadline: Instant,
    ) -> anyhow::Result<Option<Vec<Conflict>>> {
        Ok(None)
    }

    async fn watch(
        &self,
        node: NodeId,
        after: Option<&str>,
        prefix: Option<&str>,
        _deadline: Instant,
    ) -> anyhow::Result<Box<dyn Watcher>> {
        let state = self.state();
        ensure!(!state.stopped.contains(&node), "the node is stopped");
        let first = after.is_none().then(|| state.table.state(prefix.unwrap_or_default()));
        let after = after.map_or(Ok(state.table.revision), str::parse)?;
        let first = Some(first.unwrap_or(WatcherEvent::Progress { revision: Some(after) }));
        let stops = state.stops_of(node);
        let prefix = prefix.unwrap_or_default().to_owned();
        Ok(Box::new(ChangeStream { state: self.0.clone(), node, prefix, first, after, stops }))
    }

    async fn stop(self: Box<Self>) -> anyhow::Result<()> {
        Ok(())
    }
}

struct NodeClient {
    state: Arc<Mutex<State>>,
    node: NodeId,
}

#[async_trait]
impl SystemClient for NodeClient {
    async fn call(&mut self, operation: &Operation, _deadline: Instant) -> Completion {
        tokio::time::sleep(LATENCY).await;
        let mut state = lock(&self.state);
        if state.stopped.contains(&self.node) {
            return Completion::Fail(FailureCause::Rejected.with("the node is stopped"));
        }
        if !state.has_majority(self.node) {
            return Completion::Fail(FailureCause::Rejected.with("no majority is in reach"));
        }
        let now = Instant::now();
        state.table.expire_leases(now);
        match state.table.call(operation, now) {
            Some(operation) => Completion::Ok(operation),
            None => Completion::Fail(FailureCause::Rejected.with("a client makes no such call")),
        }
    }
}

struct ChangeStream {
    state: Arc<Mutex<State>>,
    node: NodeId,
    prefix: String,
    /// The initial state or position, until the stream has returned it.
    first: Option<WatcherEvent>,
    /// The revision of the last change that was returned.
    after: u64,
    /// The node's stop count when the stream began. Another stop ends the stream.
    stops: u64,
}

impl ChangeStream {
    /// Returns the next changes of the table with the prefix, if there are any.
    fn next_changes(&mut self, table: &Table) -> Option<(WatcherEvent, Option<String>)> {
        for (revision, changes) in table.changes_after(self.after) {
            self.after = *revision;
            let is_wanted = |change: &WatchedChange| change.key.starts_with(&self.prefix);
            if changes.iter().any(is_wanted) {
                let changes =
                    changes.iter().filter(|change| change.key.is_empty() || is_wanted(change));
                let watched = WatcherEvent::Change {
                    revision: Some(*revision),
                    changes: changes.cloned().collect(),
                };
                return Some((watched, Some(revision.to_string())));
            }
        }
        None
    }
}

#[async_trait]
impl Watcher for ChangeStream {
    async fn next(&mut self) -> (WatcherEvent, Option<String>) {
        if let Some(first) = self.first.take() {
            return (first, Some(self.after.to_string()));
        }
        let shared = self.state.clone();
        loop {
            {
                let mut state = lock(&shared);
                if state.stops_of(self.node) != self.stops {
                    return (
                        WatcherEvent::Ended { reason: "the node was stopped".to_owned() },
                        None,
                    );
                }
                state.table.expire_leases(Instant::now());
                if let Some(next) = self.next_changes(&state.table) {
                    return next;
                }
            }
            tokio::time::sleep(POLL_PERIOD).await;
        }
    }
}

/// Names, groups and leases, and all changes in their order.
#[derive(Default)]
struct Table {
    revision: u64,
    names: BTreeMap<String, Grant>,
    groups: BTreeMap<String, BTreeMap<String, Grant>>,
    leases: BTreeMap<String, Lease>,
    changes: Vec<(u64, Vec<WatchedChange>)>,
}

#[derive(Clone)]
struct Grant {
    of_group: bool,
    owner: String,
    /// The revision that created the grant.
    token: u64,
    lease: Option<String>,
}

struct Lease {
    ttl: Duration,
    /// `None` once the lease has expired or been revoked.
    expires_at: Option<Instant>,
}

impl Table {
    fn changes_after(&self, revision: u64) -> &[(u64, Vec<WatchedChange>)] {
        &self.changes[self.changes.partition_point(|(at, _)| *at <= revision)..]
    }

    fn state(&self, prefix: &str) -> WatcherEvent {
        let members = self
            .groups
            .iter()
            .flat_map(|(group, members)| members.values().map(move |grant| (group, grant)));
        let wanted = self.names.iter().chain(members).filter(|(key, _)| key.starts_with(prefix));
        let entries = wanted.map(|(key, grant)| change(ChangeKind::Granted, key, grant)).collect();
        WatcherEvent::State { revision: Some(self.revision), entries }
    }

    fn view(&self, node: NodeId) -> View {
        let names = self
            .names
            .iter()
            .map(|(name, g)| (name.clone(), (g.owner.clone(), g.token.to_string())));
        let groups = self.groups.iter().filter(|(_, members)| !members.is_empty());
        let groups =
            groups.map(|(group, members)| (group.clone(), members.keys().cloned().collect()));
        View { node, names: names.collect(), groups: groups.collect(), leader: None }
    }

    /// Expires the leases that are due. This runs before every operation and view.
    fn expire_leases(&mut self, now: Instant) {
        let expired =
            self.leases.iter().filter(|(_, lease)| lease.expires_at.is_some_and(|at| at <= now));
        for lease in expired.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.end_lease(&lease, true);
        }
    }

    /// Applies an operation, and returns it with its result, or `None` if it is not a client
    /// operation.
    fn call(&mut self, operation: &Operation, now: Instant) -> Option<Operation> {
        let mut operation = operation.clone();
        match &mut operation {
            Operation::Register { name, owner, lease, result } => {
                *result = Some(self.register(name, owner, lease.as_deref()));
            }
            Operation::Renew { name, owner, lease, token, result } => {
                *result = Some(match self.names.get(name) {
                    _ if !self.is_alive(lease.as_deref()) => RegisterResult::NoLease,
                    Some(grant) if grant.owner == *owner && grant.token.to_string() == *token => {
                        RegisterResult::Held { token: token.clone() }
                    }
                    _ => RegisterResult::Stale,
                });
            }
            Operation::Unregister { name, token, result } => {
                *result = Some(self.unregister(name, token.as_deref()))
            }
            Operation::Whereis { name, result } => {
                let grant = self.names.get(name).cloned();
                let (owner, token) =
                    grant.map(|grant| (grant.owner, grant.token.to_string())).unzip();
                *result = Some(WhereisResult { owner, token });
            }
            Operation::Join { group, member, lease, result } => {
                *result = Some(self.join(group, member, lease.as_deref()))
            }
            Operation::Leave { group, member, token, result } => {
                *result = Some(self.leave(group, member, token.as_deref()));
            }
            Operation::Members { group, result } => {
                let members =
                    self.groups.get(group).map(|members| members.keys().cloned().collect());
                let members = members.unwrap_or_default();
                let revision = Some(self.revision);
                *result = Some(MembersResult { members, twice: BTreeSet::new(), revision });
            }
            Operation::CreateLease { lease, ttl_ms, result } => {
                *result = Some(self.create_lease(lease, Duration::from_millis(*ttl_ms), now));
            }
            Operation::KeepAlive { lease, result, .. } => {
                *result = Some(self.keep_alive(lease, now))
            }
            Operation::Revoke { lease, result } => {
                *result =
                    Some(match self.leases.get(lease).map(|lease| lease.expires_at.is_some()) {
                        None => EndResult::Absent,
                        Some(false) => EndResult::Before,
                        Some(true) => {
                            self.end_lease(lease, false);
                            EndResult::Now
                        }
                    });
            }
            Operation::GuardedWrite { .. }
            | Operation::Watched(_)
            | Operation::Fault(_)
            | Operation::Probe { .. }
            | Operation::Stall { .. }
            | Operation::Noticed(_)
            | Operation::LateMismatch { .. }
            | Operation::End
            | Operation::View(_)
            | Operation::Read { .. }
            | Operation::Write { .. }
            | Operation::Cas { .. }
            | Operation::Conflicts { .. } => return None,
        }
        Some(operation)
    }

    /// Returns whether a lease is alive. Entries without a lease never expire.
    fn is_alive(&self, lease: Option<&str>) -> bool {
        lease.is_none_or(|lease| {
            self.leases.get(lease).is_some_and(|lease| lease.expires_at.is_some())
        })
    }

    /// Adds changes under a new revision.
    fn record(&mut self, changes: Vec<WatchedChange>) {
        self.revision += 1;
        self.changes.push((self.revision, changes));
    }

    /// Creates a grant, whose token is the next revision, and records the change.
    fn grant(&mut self, of_group: bool, key: &str, owner: &str, lease: Option<&str>) -> Grant {
        let token = self.revision + 1;
        let lease = lease.map(str::to_owned);
        let grant = Grant { of_group, owner: owner.to_owned(), token, lease };
        self.record(vec![change(ChangeKind::Granted, key, &grant)]);
        grant
    }

    fn register(&mut self, name: &str, owner: &str, lease: Option<&str>) -> RegisterResult {
        if !self.is_alive(lease) {
            return RegisterResult::NoLease;
        }
        match self.names.get(name) {
            Some(grant) if grant.owner == owner && grant.lease.as_deref() == lease => {
                RegisterResult::Held { token: grant.token.to_string() }
            }
            Some(grant) => {
                RegisterResult::Taken { owner: grant.owner.clone(), token: grant.token.to_string() }
            }
            None => {
                let grant = self.grant(false, name, owner, lease);
                let token = grant.token.to_string();
                self.names.insert(name.to_owned(), grant);
                RegisterResult::granted(token)
            }
        }
    }

    fn unregister(&mut self, name: &str, token: Option<&str>) -> EndResult {
        let result = self.check_end(self.names.get(name), token);
        if result == EndResult::Now
            && let Some(grant) = self.names.remove(name)
        {
            self.record(vec![change(ChangeKind::Ended, name, &grant)]);
        }
        result
    }

    fn join(&mut self, group: &str, member: &str, lease: Option<&str>) -> JoinResult {
        if !self.is_alive(lease) {
            return JoinResult {
                token: String::new(),
                new: false,
                no_lease: true,
                revision: Some(self.revision),
            };
        }
        let current =
            self.groups.get(group).and_then(|members| members.get(member)).map(|grant| grant.token);
        let token = current.unwrap_or_else(|| {
            let grant = self.grant(true, group, member, lease);
            let token = grant.token;
            self.groups.entry(group.to_owned()).or_default().insert(member.to_owned(), grant);
            token
        });
        JoinResult {
            token: token.to_string(),
            new: current.is_none(),
            no_lease: false,
            revision: Some(self.revision),
        }
    }

    fn leave(&mut self, group: &str, member: &str, token: Option<&str>) -> EndResult {
        let current = self.groups.get(group).and_then(|members| members.get(member));
        let result = self.check_end(current, token);
        if result == EndResult::Now
            && let Some(grant) =
                self.groups.get_mut(group).and_then(|members| members.remove(member))
        {
            self.record(vec![change(ChangeKind::Ended, group, &grant)]);
        }
        result
    }

    /// Returns the result of deleting a grant. If it is `Now`, the caller has to delete the grant.
    fn check_end(&self, current: Option<&Grant>, token: Option<&str>) -> EndResult {
        match (token, current.map(|grant| grant.token.to_string())) {
            (None, None) => EndResult::Absent,
            (Some(token), current) if current.as_deref() != Some(token) => {
                // Tokens are revisions, so every token up to the last revision has been issued.
                let was_issued =
                    token.parse::<u64>().is_ok_and(|token| (1..=self.revision).contains(&token));
                if was_issued { EndResult::Before } else { EndResult::Never }
            }
            _ => EndResult::Now,
        }
    }

    fn create_lease(&mut self, id: &str, ttl: Duration, now: Instant) -> CreateLeaseResult {
        if self.leases.contains_key(id) {
            return CreateLeaseResult::Rejected;
        }
        self.leases.insert(id.to_owned(), Lease { ttl, expires_at: Some(now + ttl) });
        CreateLeaseResult::Made
    }

    fn keep_alive(&mut self, id: &str, now: Instant) -> KeepAliveResult {
        match self.leases.get_mut(id) {
            None => KeepAliveResult::Unknown,
            Some(Lease { expires_at: None, .. }) => KeepAliveResult::Ended,
            Some(lease) => {
                lease.expires_at = Some(now + lease.ttl);
                let grants =
                    self.names.values().chain(self.groups.values().flat_map(BTreeMap::values));
                let held = grants
                    .filter(|grant| grant.lease.as_deref() == Some(id))
                    .map(|grant| grant.token);
                KeepAliveResult::Alive {
                    lost: Vec::new(),
                    digest: Some(TokenDigest::from_iter(held).to_string()),
                }
            }
        }
    }

    /// Removes a lease and all its grants in one revision.
    fn end_lease(&mut self, id: &str, expired: bool) {
        let Some(lease) = self.leases.get_mut(id) else { return };
        lease.expires_at = None;
        let kind = if expired { ChangeKind::Expired } else { ChangeKind::Revoked };
        let is_bound = |grant: &Grant| grant.lease.as_deref() == Some(id);
        let names = self.names.extract_if(.., |_, grant| is_bound(grant));
        let mut changes =
            names.map(|(name, grant)| change(kind, &name, &grant)).collect::<Vec<_>>();
        for (group, members) in &mut self.groups {
            let members = members.extract_if(.., |_, grant| is_bound(grant));
            changes.extend(members.map(|(_, grant)| change(kind, group, &grant)));
        }
        if expired {
            changes.push(WatchedChange {
                lease: Some(id.to_owned()),
                ..WatchedChange::of_kind(ChangeKind::LeaseExpired)
            });
        }
        if !changes.is_empty() {
            self.record(changes);
        }
    }
}

fn change(kind: ChangeKind, key: &str, grant: &Grant) -> WatchedChange {
    let owner = grant.owner.clone();
    let token = grant.token.to_string();
    let of_group = grant.of_group;
    let lease = grant.lease.clone();
    WatchedChange { kind, key: key.to_owned(), of_group, owner, token, lease }
}
