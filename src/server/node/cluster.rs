//! The node's view of its cluster, as `/v1/cluster` and `quorate cluster` show it.
//!
//! A node runs two registries: `cp`, which Raft replicates, and `ap`, which gossip replicates. No
//! single component knows the state of the whole cluster, so [`NodeView`] combines these sources:
//!
//! | Source         | What it knows                                                        |
//! |----------------|----------------------------------------------------------------------|
//! | Raft           | the members, their roles and replication progress, and the leader    |
//! | gossip         | which members respond                                                |
//! | transport      | each peer's release and memory budget, rejections, and broken links  |
//! | data directory | the last known members, which stand in for Raft's until `cp` starts  |
//!
//! `NodeView` also passes the operator's requests, such as membership changes, backups and injected
//! faults, to the component that handles them. Two background tasks follow at the end of the file:
//! [`redial_rejected`] keeps the rejections up to date, and [`observe_usage`] the tables' limits.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use quorate_api::{
    ApStatus, BrokenLink, ClusterStatus, ConflictRecord, CredentialListBody, FailureReason, Faults,
    LimitedResource, LinkFault, LostTraffic, MemoryShare, MemoryStatus, Mode, NodeId, NodeStatus,
    PeerFaults, PeerState, RecordId, RegistryUsage, RejectedStatus, RelayedBody, Role,
    SelfCheckBody, ServerSettings, TableLimit,
};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::cp_slot::CpSlot;
use super::credential_sync::CredentialSync;
use super::identity_store::IdentityStore;
use super::relay::Relay;
use super::self_check::SelfCheck;
use super::usage::registry_usage;
use crate::cluster::{
    Backup, Cluster, CredentialChangeResult, MembershipChange, MembershipOutcome,
    MembershipRejection, one_more_raises_quorum, promotion_waits,
};
use crate::credentials::CredentialChange;
use crate::gossip::GossipNode;
use crate::limits::Budget;
use crate::metrics::FileGauges;
use crate::net::fault::{Direction, InjectedFault};
use crate::net::identity::{Purpose, RELEASE};
use crate::net::peers::Rejections;
use crate::net::transport::PeerTransport;
use crate::raft::node::{MemberStatus, RaftStatus};
use crate::registry::{CommandFailure, CommandOptions};

/// For this long after its start, a node may not have heard from healthy peers yet, and so does not
/// blame them for its delayed promotion.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval of [`observe_usage`].
const OBSERVE_PERIOD: Duration = Duration::from_millis(250);
/// The interval and the timeout for redialling a member that this node has rejected.
const REDIAL_PERIOD: Duration = Duration::from_secs(2);

/// The [`Cluster`] of one node. It caches no status, but asks `cp`, gossip and the transport on
/// each call. `cp` may be missing at any time, because it does not start on a full disk.
pub struct NodeView {
    pub transport: PeerTransport,
    pub cp: Arc<CpSlot>,
    pub gossip: Arc<GossipNode>,
    pub identity: Arc<IdentityStore>,
    /// True if clients may inject faults (`--enable-faults`).
    pub faults_enabled: bool,
    /// This node's memory budget, and its division among tables, histories and logs.
    pub budget: Budget,
    /// A message for the operator, while this node does not serve because it may have formed a
    /// second cluster by accident (protocol T11).
    pub suspension: watch::Receiver<Option<String>>,
    /// A message for the operator, while this node does not serve because a peer reports that it
    /// was removed (protocol T3).
    pub reported_removal: watch::Sender<Option<String>>,
    pub started: Instant,
    pub default_mode: Mode,
    pub credentials: Arc<CredentialSync>,
    pub has_open_peer_port: bool,
    pub self_check: SelfCheck,
    pub relay: Relay,
    /// For each flag that names files: 1 if their last reload has failed, and otherwise 0.
    pub reload_failures: FileGauges,
}

impl NodeView {
    /// Returns whether this node is still joining its cluster.
    fn is_joining(&self) -> bool {
        if !self.identity.is_joining() {
            return false;
        }

        // The data directory may be out of date, because a background task copies the membership
        // from the Raft log. Ask the log, if `cp` runs.
        let me = self.transport.identity().node;
        let Some(cp) = self.cp.get() else { return true };
        !cp.membership().borrow().has_joined(me)
    }

    /// Returns a message if this node's promotion from learner to voter waits for an unhealthy
    /// voter (protocol T12).
    pub fn promotion_obstacle(&self) -> Option<String> {
        if !self.is_joining() || self.started.elapsed() < FIRST_CONTACT_TIMEOUT {
            return None;
        }

        let status = self.status();
        let is_learner =
            status.nodes.iter().any(|node| node.id == status.node && node.role == Role::Learner);
        if !is_learner || status.leader.is_none() {
            return None;
        }

        // The leader waits for all voters only if the promotion would raise the quorum.
        if !one_more_raises_quorum(status.voters().count()) {
            return None;
        }
        let down = status.voters().find(|voter| !voter.is_healthy())?;
        Some(promotion_waits(status.node, down.id, &down.name))
    }

    /// Returns Raft's view of the cluster or, before `cp` has started, the last known members.
    fn raft_status(&self) -> RaftStatus {
        if let Some(cp) = self.cp.get() {
            return cp.status();
        }

        let mut members = BTreeMap::new();
        for (id, member) in self.identity.current().members {
            // The actual roles are only in the log. Assume the role that the member has asked for.
            let role = if member.stays_learner { Role::Learner } else { Role::Voter };
            let status = MemberStatus {
                name: member.name,
                peer: member.addr,
                role,
                behind: None,
                disk_stall: None,
                replication_stall: None,
                is_joining: false,
            };
            members.insert(id, status);
        }
        RaftStatus { members, ..RaftStatus::default() }
    }

    /// Describes each member, in the order of their ids. The release, the version and the HTTP
    /// address come from the member's last handshake, and are missing until there has been one.
    fn node_statuses(
        &self,
        raft: &RaftStatus,
        ap: &ApStatus,
        rejections: &Rejections,
    ) -> Vec<NodeStatus> {
        let me = self.transport.identity().node;
        let states = self.gossip.peer_states();
        let infos = self.transport.node_infos();

        let nodes = raft.members.iter().map(|(&id, member)| {
            let info = infos.get(&id);
            let state = states.get(&id).copied().unwrap_or(PeerState::Unknown);
            NodeStatus {
                id,
                name: member.name.clone(),
                release: info.map(|info| info.release.clone()),
                version: info.map(|info| info.versions.max),
                peer: self.transport.address(id).unwrap_or_else(|| member.peer.clone()),
                http: info.map(|info| info.http.clone()).filter(|url| !url.is_empty()),
                role: member.role,
                state: if id == me { PeerState::Me } else { state },
                sure: if id == me { Some(ap.sure) } else { self.gossip.is_peer_sure(id) },
                behind: member.behind,
                disk_stalled_ms: member.disk_stall.map(|stall| stall.as_millis() as u64),
                replication_stalled_ms: member
                    .replication_stall
                    .map(|stall| stall.as_millis() as u64),
                joining: member.is_joining,
                rejected: rejections.of(id).map(str::to_owned),
            }
        });
        nodes.collect()
    }

    /// Returns the memory budgets that limit the tables, by node id. A learner's budget does not
    /// count while the learner is down (protocol M2).
    fn member_budgets(&self, raft: &RaftStatus) -> BTreeMap<NodeId, usize> {
        let me = self.transport.identity().node;
        let states = self.gossip.peer_states();

        let mut budgets = BTreeMap::new();
        for (id, info) in self.transport.node_infos() {
            let responds =
                matches!(states.get(&id), Some(PeerState::Alive | PeerState::CatchingUp));
            let limits_tables = match raft.members.get(&id) {
                _ if id == me => true,
                Some(member) => responds || member.role != Role::Learner,
                None => false,
            };

            if limits_tables && let Some(bytes) = info.memory {
                budgets.insert(id, usize::try_from(bytes).unwrap_or(usize::MAX));
            }
        }
        budgets
    }

    /// Returns the lowest limit of each table, and the node that causes it.
    fn table_limits(&self, raft: &RaftStatus) -> Vec<TableLimit> {
        let name_of = |node: NodeId| match raft.members.get(&node) {
            Some(member) => member.name.clone(),
            None => node.to_string(),
        };

        // Every member holds a full copy, so the smallest budget limits both tables.
        let smallest = self.member_budgets(raft).into_iter().min_by_key(|(_, bytes)| *bytes);
        let limiting_node = smallest.map_or(self.transport.identity().node, |(id, _)| id);
        let ap_limit = TableLimit {
            mode: Mode::Ap,
            bytes: self.budget.table() as u64,
            server: name_of(limiting_node),
            resource: LimitedResource::Memory,
        };

        // Only the `cp` table is also stored on disk.
        let cp_limit = match self.cp.get().map(|cp| cp.registry.limiting_disk()) {
            Some((node, bytes)) if bytes < ap_limit.bytes => TableLimit {
                mode: Mode::Cp,
                bytes,
                server: name_of(node),
                resource: LimitedResource::Disk,
            },
            _ => TableLimit { mode: Mode::Cp, ..ap_limit.clone() },
        };
        vec![cp_limit, ap_limit]
    }

    /// Returns the broken links among these nodes.
    fn broken_links(&self, nodes: &[NodeStatus]) -> Vec<BrokenLink> {
        let ids = Vec::from_iter(nodes.iter().map(|node| node.id));
        let responds = |id| nodes.iter().any(|node| node.id == id && node.responds());

        // All traffic to a node that is down is lost, although the network may be fine. A total
        // loss therefore counts only if both ends of the link are known to be running.
        let mut links = self.transport.table().broken_links(&ids);
        links.retain(|link| {
            link.lost != LostTraffic::Everything || (responds(link.from) && responds(link.to))
        });
        links
    }

    /// Returns the settings that should be equal on all members, or `None` if the members are not
    /// known yet.
    fn settings(&self, raft: &RaftStatus) -> Option<ServerSettings> {
        // The digest shows whether all members have the same credentials. With a plain hash, a
        // client could test guessed access tokens against it. It is therefore keyed with the first
        // member's disk id, which all members know, and clients do not.
        let first_member = raft.members.keys().next()?;
        let secret = self.identity.current().members.get(first_member)?.disk;
        let credentials = self.credentials.copy.current.load();

        Some(ServerSettings {
            default_mode: self.default_mode,
            credentials: credentials.are_required.then(|| credentials.digest(secret)),
            open_peer_port: credentials.are_required && self.has_open_peer_port,
        })
    }

    /// Returns the flags whose files could not be used at their last reload.
    fn failed_reloads(&self) -> Vec<String> {
        let failed = self.reload_failures.all().into_iter().filter(|(_, gauge)| *gauge != 0);
        failed.map(|(flag, _)| flag.to_owned()).collect()
    }

    /// Returns how much of its share of the memory budget each part of the node uses.
    pub fn memory_status(&self) -> MemoryStatus {
        let cp = self.cp.get().map(|cp| cp.memory_used()).unwrap_or_default();
        let ap = self.gossip.memory_used();
        let budget = &self.budget;
        let share = |used: usize, limit: usize| MemoryShare {
            used_bytes: used as u64,
            limit_bytes: limit as u64,
        };

        MemoryStatus {
            budget_bytes: budget.bytes() as u64,
            cp_table: share(cp.table, budget.table()),
            ap_table: share(ap.table, budget.table()),
            cp_events: share(cp.events, budget.history()),
            ap_events: share(ap.events, budget.history()),
            cp_log: share(cp.log, budget.log_cache()),
            ap_log: share(ap.log, budget.history()),
            ap_conflicts: share(self.gossip.conflict_bytes(), budget.history()),
        }
    }
}

#[async_trait]
impl Cluster for NodeView {
    fn status(&self) -> ClusterStatus {
        let cp = self.cp.get();
        let raft = self.raft_status();
        let rejections = self.transport.rejections();
        let rejections = rejections.borrow();
        let rejected_traffic = self.transport.rejected();
        let ap = self.gossip.status();

        let nodes = self.node_statuses(&raft, &ap, &rejections);
        let broken_links = self.broken_links(&nodes);
        let cluster_version = match &cp {
            Some(cp) => cp.membership().borrow().version(),
            None => self.identity.current().version,
        };

        let status = ClusterStatus {
            cluster: self.transport.identity().cluster.clone(),
            node: self.transport.identity().node,
            release: RELEASE.to_owned(),
            cluster_version,
            leader: raft.leader,
            quorum: raft.quorum,
            failure_tolerance: None,
            suspended: self.suspension(),
            term: raft.term,
            applied: raft.applied,
            committed: raft.committed,
            cp: cp.map(|cp| cp.table_status()).unwrap_or_default(),
            ap,
            disk: self.cp.disk_status(),
            memory: self.memory_status(),
            nodes,
            rejected: RejectedStatus {
                connections: rejected_traffic.connections,
                last: rejected_traffic.last,
            },
            settings: self.settings(&raft),
            table_limits: self.table_limits(&raft),
            broken_links,
            failed_reloads: self.failed_reloads(),
        };

        // The failure tolerance is derived from the other fields.
        ClusterStatus { failure_tolerance: Some(status.spare_voters() as u64), ..status }
    }

    async fn check_self(&self) -> Result<SelfCheckBody, FailureReason> {
        self.self_check.run(&self.transport, &self.cp, self.status().nodes).await
    }

    async fn relay(
        &self,
        to: NodeId,
        path: &str,
        deadline: Instant,
    ) -> Result<RelayedBody, FailureReason> {
        let members = self.status().nodes;
        self.relay.request(members, to, path, deadline).await.ok_or(FailureReason::Timeout)
    }

    /// Returns a peer's reason if a majority of the other members rejects this node. Members that
    /// are still joining do not count.
    fn rejected(&self) -> Option<String> {
        let members = self.raft_status().members.into_iter();
        let joined = members.filter(|(_, member)| !member.is_joining).map(|(id, _)| id);
        majority_rejection_reason(&self.transport, joined)
    }

    /// Returns a message that says what this node is waiting for, if it is still joining.
    fn joining(&self) -> Option<String> {
        const CATCHING_UP: &str = "this server has not joined its cluster yet: it becomes a voter \
            once it has caught up, and `quorate cluster` at a voter shows no broken link";

        if !self.is_joining() {
            return None;
        }

        // Prefer a cause that the operator has to fix, since catching up needs only time.
        if let Some(obstacle) = self.promotion_obstacle() {
            return Some(obstacle);
        }
        if let Some(rejection) = self.status().nodes.into_iter().find_map(|node| node.rejected) {
            return Some(rejection);
        }
        Some(CATCHING_UP.to_owned())
    }

    fn suspension(&self) -> Option<String> {
        match &*self.suspension.borrow() {
            Some(reason) => Some(reason.clone()),
            None => self.reported_removal.borrow().clone(),
        }
    }

    async fn change(
        &self,
        change: MembershipChange,
        options: &CommandOptions,
    ) -> Result<Result<MembershipOutcome, MembershipRejection>, CommandFailure> {
        let cp = self.cp.require().map_err(CommandFailure::NotApplied)?;
        cp.registry.change(change, options).await
    }

    async fn change_credentials(
        &self,
        change: CredentialChange,
        is_allowed: Box<dyn FnOnce() -> bool + Send>,
        deadline: Instant,
    ) -> CredentialChangeResult {
        self.credentials.change(change, is_allowed, deadline).await
    }

    async fn list_credentials(
        &self,
        deadline: Instant,
    ) -> Result<CredentialListBody, FailureReason> {
        self.credentials.list(deadline).await
    }

    async fn backup(&self, deadline: Instant) -> Result<Backup, FailureReason> {
        self.cp.require()?.backup(deadline).await
    }

    async fn usage(&self, mode: Mode, deadline: Instant) -> Result<RegistryUsage, FailureReason> {
        registry_usage(&self.cp, &self.gossip, mode, deadline).await
    }

    async fn take_snapshot(&self, deadline: Instant) -> Result<u64, FailureReason> {
        self.cp.require()?.take_snapshot(deadline).await
    }

    fn conflicts(
        &self,
        after: Option<&RecordId>,
        limit: usize,
    ) -> Result<Vec<ConflictRecord>, FailureReason> {
        self.gossip.conflicts(after, limit)
    }

    fn acknowledge_conflict(&self, id: &RecordId) -> Result<bool, FailureReason> {
        self.gossip.acknowledge(id)
    }

    fn faults(&self) -> Option<Faults> {
        if !self.faults_enabled {
            return None;
        }

        let mut peers = BTreeMap::<NodeId, PeerFaults>::new();
        for ((peer, direction), fault) in self.transport.faults().all() {
            let InjectedFault { drop, delay, loss } = fault;
            let fault = LinkFault { drop, delay_ms: delay.as_millis() as u64, loss };
            let faults = peers.entry(peer).or_default();
            match direction {
                Direction::Outgoing => faults.outgoing = fault,
                Direction::Incoming => faults.incoming = fault,
            }
        }

        let disk = self.cp.get().map(|cp| cp.disk_fault()).unwrap_or_default();
        Some(Faults { peers, disk })
    }

    fn set_faults(&self, faults: Faults) -> bool {
        if !self.faults_enabled {
            return false;
        }

        if let Some(cp) = self.cp.get() {
            cp.set_disk_fault(faults.disk);
        }

        let mut links = Vec::new();
        for (peer, PeerFaults { outgoing, incoming }) in faults.peers {
            links.push(((peer, Direction::Outgoing), to_injected_fault(outgoing)));
            links.push(((peer, Direction::Incoming), to_injected_fault(incoming)));
        }
        self.transport.faults().set(links);
        true
    }

    async fn probe(&self, deadline: Instant) -> BTreeMap<NodeId, bool> {
        let me = self.transport.identity().node;
        let peers = self.raft_status().members.into_iter().filter(|(id, _)| *id != me);

        // The probes run concurrently, so that a silent peer cannot use up the time of the others.
        let mut tasks = Vec::new();
        for (id, member) in peers {
            let transport = self.transport.clone();
            let address = transport.address(id).unwrap_or(member.peer);
            let probe = async move { (id, transport.probe(id, &address, deadline).await) };
            tasks.push(tokio::spawn(probe));
        }

        let mut results = BTreeMap::new();
        for task in tasks {
            if let Ok((id, responds)) = task.await {
                results.insert(id, responds);
            }
        }
        results
    }
}

fn to_injected_fault(LinkFault { drop, delay_ms, loss }: LinkFault) -> InjectedFault {
    InjectedFault { drop, delay: Duration::from_millis(delay_ms), loss }
}

/// Returns the first peer's reason, if more than half of the other `members` reject this node.
fn majority_rejection_reason(
    transport: &PeerTransport,
    members: impl Iterator<Item = NodeId>,
) -> Option<String> {
    let me = transport.identity().node;
    let peers = members.filter(|id| *id != me).collect::<Vec<_>>();
    let rejections = transport.rejections();
    let rejections = rejections.borrow();

    // A peer that is still connected does not count, because a server whose certificate has
    // expired keeps working over its open connections.
    let mut reasons = Vec::new();
    for peer in &peers {
        if !transport.table().is_connected(*peer)
            && let Some(rejection) = rejections.by_peers.get(peer)
        {
            reasons.push(&rejection.reason);
        }
    }

    let is_majority = reasons.len() * 2 > peers.len();
    if is_majority { Some(reasons[0].clone()) } else { None }
}

/// Dials the members that this node has rejected, until the task is aborted.
///
/// The status shows a rejection until the next successful handshake with that member. Suppose that
/// a second process has claimed the id of node 2, and was rejected. The real node 2 is still
/// connected, and has no reason for a new handshake, so it would keep being shown as rejected.
pub async fn redial_rejected(transport: PeerTransport, identity: Arc<IdentityStore>) {
    loop {
        sleep(REDIAL_PERIOD).await;

        let rejected = transport.rejections().borrow().by_me.clone();
        for (peer, address) in identity.current().addresses() {
            if rejected.contains_key(&peer) {
                // The handshake records its own result.
                let dial = transport.dial(peer, &address, Purpose::Probe);
                let _ = timeout(REDIAL_PERIOD, dial).await;
            }
        }
    }
}

/// Keeps the limits of both tables up to date, until the node is dropped. Whether a write fits
/// depends on the smallest memory budget among the members, on the table's usage, and on the number
/// of credentials that may write (protocol M2).
pub async fn observe_usage(node: Weak<NodeView>) {
    while let Some(view) = node.upgrade() {
        let budgets = view.member_budgets(&view.raft_status());
        view.budget.set_members(budgets.into_values());

        let writers = view.credentials.copy.current.load().writers;
        view.gossip.registry.observe_usage(writers);
        if let Some(cp) = view.cp.get() {
            cp.registry.observe_usage(writers);
        }

        // A sleeping task must not keep a stopped node alive.
        drop(view);
        sleep(OBSERVE_PERIOD).await;
    }
}
