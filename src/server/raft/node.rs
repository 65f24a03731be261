//! A running `cp` node, as the rest of the server sees it.
//!
//! [`start`](super::start) turns a [`RaftConfig`] into a [`RaftNode`]. Client requests go to the
//! node's [`RaftRegistry`]. The node itself serves operators and tests: it reports its status,
//! takes snapshots and backups, and stops.
//!
//! Raft can end in three ways (protocol T6):
//!
//! - [`RaftNode::stop`] shuts it down in an orderly way.
//! - If a log entry cannot be applied, [`stop_raft_when_apply_fails`] stops Raft, and `ap` keeps
//!   running.
//! - If openraft itself fails, [`end_node_when_raft_fails`] ends the whole process.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal as RaftFatal;
use openraft::{Config, SnapshotPolicy};
use quorate_api::injected_bugs::InjectedBugs;
use quorate_api::{
    Consistency, CpStatus, DiskFault, DiskStatus, FailureReason, NodeId, Role, UnixMillis,
};
use quorate_table::Table;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout_at};

use super::credentials::CredentialLog;
use super::election::fitness::MemberHealth;
use super::election::leadership::Leadership;
use super::election::timing::Timing;
use super::handles::RaftHandles;
use super::registry::RaftRegistry;
use super::replication::autopilot::DeadMemberPolicy;
use super::replication::members::MembershipChanger;
use super::requests::reads::check_disk;
use super::state_machine::{Raft, StateView};
use super::storage::backup::BackupDraft;
use super::storage::log::durable::{Barrier, Fdatasync, RaftStartError};
use super::storage::log::fault::DiskFaultSwitch;
use super::storage::log::store::{CloseSignal, LogLimits};
use super::storage::snapshot::SnapshotStore;
use super::types::{LogId, Membership, StoredMembership};
use crate::cluster::{Backup, ClusterMember};
use crate::env::Env;
use crate::limits::{Budget, MemoryUsed};
use crate::metrics::Meter;
use crate::net::identity::RELEASE;
use crate::registry::QueryOptions;

/// The time that a stopping node waits for its disk.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The interval at which a snapshot is requested again until it exists.
const SNAPSHOT_POLL: Duration = Duration::from_millis(200);

/// The number of chunks of a backup that are buffered ahead of the client that downloads it.
const BACKUP_PIECES_AHEAD: usize = 2;

/// Configuration of a `cp` node.
#[derive(Clone)]
pub struct RaftConfig {
    pub node: NodeId,
    /// The initial members, including this node. Once there is a log, its membership is used
    /// instead.
    pub cluster_members: BTreeMap<NodeId, ClusterMember>,
    /// True if this node bootstraps the cluster by writing the initial membership to an empty log.
    /// The other nodes wait for it.
    pub may_bootstrap: bool,
    /// True if the revisions of a new cluster begin at the time in microseconds, instead of at 1.
    pub counts_from_clock: bool,
    /// The rules by which the leader removes members that are down.
    pub dead_members: Option<DeadMemberPolicy>,
    /// The directory of the log (`raft/`), the snapshots (`snap/`), and the file that says which
    /// cluster and node they belong to.
    pub data_dir: PathBuf,
    pub timing: Timing,
    /// Creates the operation that makes writes to the log durable, by default `fdatasync`. Tests
    /// use slower ones.
    pub barrier: fn() -> Box<dyn Barrier>,
    /// The number of log entries between snapshots. Large entries lower the effective number, and a
    /// large table raises it.
    pub snapshot_every: u64,
    /// The number of log entries that are kept before a snapshot's index, so that a peer that was
    /// briefly offline does not need the whole snapshot.
    pub log_kept: u64,
    /// The size at which half of the log is purged, regardless of the number of entries. A larger
    /// snapshot raises this limit to its own size, and a small disk lowers it.
    pub log_bytes_max: u64,
    /// The memory budget, which limits the table and the watch history.
    pub budget: Budget,
    /// Maximum number of events that are kept for resuming watches. The memory budget also limits
    /// them.
    pub watch_history: usize,
    /// Time between two progress messages to a watcher.
    pub watch_progress: Duration,
    pub log_limits: LogLimits,
    pub env: Env,
    pub meter: Meter,
    pub bugs: InjectedBugs,
}

impl RaftConfig {
    /// Returns the defaults, for members with these peer addresses.
    pub fn new(node: NodeId, cluster_members: BTreeMap<NodeId, String>, data_dir: PathBuf) -> Self {
        Self {
            node,
            // Only one node bootstraps, because simultaneous candidates would split the vote.
            may_bootstrap: cluster_members.keys().next() == Some(&node),
            counts_from_clock: false,
            dead_members: None,
            cluster_members: cluster_members
                .into_iter()
                .map(|(id, addr)| (id, ClusterMember::new(addr)))
                .collect(),
            data_dir,
            timing: Timing::default(),
            barrier: || Box::new(Fdatasync),
            snapshot_every: 50_000,
            log_kept: 20_000,
            log_bytes_max: 64 * 1024 * 1024,
            budget: Budget::default(),
            watch_history: usize::MAX,
            watch_progress: Duration::from_secs(15),
            log_limits: LogLimits::default(),
            env: Env::system(),
            meter: Meter::default(),
            bugs: InjectedBugs::default(),
        }
    }
}

/// A node's view of its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// `None` while no majority is reachable.
    pub leader: Option<NodeId>,
    /// True if this node is in touch with a majority, itself or through the leader.
    pub quorum: bool,
    pub term: u64,
    /// Index of the last log entry applied here; 0 before the first.
    pub applied: u64,
    /// Index of the last log entry that this node knows to be committed.
    pub committed: u64,
    pub members: BTreeMap<NodeId, MemberStatus>,
}

/// A member's address and role from the log, and its lag as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    pub name: String,
    /// The address at which other nodes reach the member.
    pub peer: String,
    pub role: Role,
    /// Log entries that the member lacks, if this node leads.
    pub behind: Option<u64>,
    /// The time for which the member's disk has been busy with one write, if that is unusually
    /// long.
    pub disk_stall: Option<Duration>,
    /// The time for which a broken link has kept entries from the member, if that is unusually
    /// long.
    pub replication_stall: Option<Duration>,
    /// True for a learner that is waiting to become a voter.
    pub is_joining: bool,
}

/// The indexes of the last purged entry, the last entry in the snapshot, and the last entry in the
/// log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogExtent {
    pub purged: Option<u64>,
    pub snapshot: Option<u64>,
    pub last: Option<u64>,
}

/// The parts of a node's state that Raft's safety properties concern, for tests that compare nodes.
#[derive(Clone)]
pub struct RaftInsight {
    /// The term in which this node leads, as far as it knows.
    pub leads: Option<u64>,
    /// The last entry of the log, durable or not.
    pub last: Option<LogId>,
    /// The last entry that was applied to the table.
    pub applied: Option<LogId>,
    pub table: Table,
    /// The members and the removed nodes as of `applied`.
    pub membership: Arc<Membership>,
    /// The last membership in the log, committed or not.
    pub last_membership: Arc<StoredMembership>,
    /// The term of this node's vote.
    pub term: u64,
    /// The index of the last membership in the log, committed or not.
    pub membership_index: Option<u64>,
    /// The number of snapshots that this process has sent to followers.
    pub snapshots_sent: u64,
    /// The number of leadership transfers that this process has begun.
    pub handovers: u64,
    /// The bytes of the log entries in memory.
    pub log_bytes: usize,
}

/// A running node.
pub struct RaftNode {
    pub registry: Arc<RaftRegistry>,
    pub credentials: Arc<CredentialLog>,
    pub(super) health: Arc<MemberHealth>,
    pub(super) changer: Arc<MembershipChanger>,
    pub(super) handles: RaftHandles,
    pub(super) disk_fault: DiskFaultSwitch,
    /// The background tasks, which [`stop`](Self::stop) aborts.
    pub(super) tasks: Vec<AbortHandle>,
    /// Fires once the log has closed its files.
    pub(super) log_closed: CloseSignal,
    pub(super) snapshots: Arc<SnapshotStore>,
    /// Fires once the snapshot store has closed its files.
    pub(super) snapshots_closed: Option<CloseSignal>,
    /// A permit for each backup that may be in progress.
    pub(super) backup_permits: Arc<Semaphore>,
}

/// Status reports.
impl RaftNode {
    /// Returns this node's view of the cluster. It contacts no other node.
    pub fn status(&self) -> RaftStatus {
        let metrics = self.handles.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let quorum = self.handles.leadership.has_quorum();
        let latest = self.handles.leadership.latest();

        // A new node hears from the leader before its log has a membership, and cannot dial it yet.
        let leader = latest
            .map(|leader| leader.node)
            .filter(|leader| quorum && membership.get_node(leader).is_some());

        let is_leading = latest.is_some_and(|leader| leader.node == self.handles.node);
        let members = membership.nodes().map(|(id, member)| {
            let role = if leader == Some(*id) {
                Role::Leader
            } else if membership.voter_ids().any(|voter| voter == *id) {
                Role::Voter
            } else {
                Role::Learner
            };
            let status = MemberStatus {
                name: member.name.clone(),
                peer: member.addr.clone(),
                role,
                behind: is_leading.then(|| self.health.missing_entries(*id)),
                disk_stall: self.health.disk_stall(*id),
                replication_stall: self.stall_by_broken_link(*id),
                is_joining: role == Role::Learner && !member.stays_learner,
            };
            (*id, status)
        });

        let index = |id: Option<LogId>| id.map_or(0, |id| id.index());
        RaftStatus {
            leader,
            quorum,
            term: latest.map_or(0, |leader| leader.term).max(metrics.current_term),
            applied: index(metrics.last_applied),
            committed: index(metrics.local_committed),
            members: members.collect(),
        }
    }

    /// Returns how long a broken link has kept entries from a member, if that is unusually long. A
    /// member that is silent, or whose disk hangs, lacks entries for another reason.
    fn stall_by_broken_link(&self, member: NodeId) -> Option<Duration> {
        let leadership = &self.handles.leadership;
        let is_working = leadership.follower_capacity(member).is_some();

        if is_working && self.health.is_cut_off(member) {
            leadership.replication_stall(member)
        } else {
            None
        }
    }

    /// Returns the leader that this node follows, or this node if a majority follows it.
    pub fn working_leader(&self) -> Option<NodeId> {
        self.handles.leadership.working_leader()
    }

    /// Returns how long this node has heard nothing from a member.
    pub fn silence(&self, member: NodeId) -> Duration {
        self.health.silence(member)
    }

    /// Returns the state that tests compare between nodes.
    pub fn insight(&self) -> RaftInsight {
        let metrics = self.handles.raft.server_metrics();
        let state = self.handles.view.now();
        let metrics = metrics.borrow_watched();
        RaftInsight {
            leads: metrics.state.is_leader().then(|| metrics.vote.leader_id().term),
            last: self.handles.log.last(),
            applied: state.applied,
            table: state.table.clone(),
            membership: self.membership().borrow().clone(),
            last_membership: metrics.membership_config.clone(),
            term: metrics.vote.leader_id().term,
            membership_index: metrics.membership_config.log_id().map(|id| id.index()),
            snapshots_sent: self.handles.slow_followers.snapshots(),
            handovers: self.changer.handovers(),
            log_bytes: self.handles.log.cached_bytes(),
        }
    }

    /// Returns the sizes of the table and its files.
    pub fn table_status(&self) -> CpStatus {
        let table = &self.handles.view.now().table;
        CpStatus {
            names: table.names_len(),
            members: table.members_len(),
            leases: table.leases_len(),
            log_bytes: self.handles.disk.state().usage.log_file,
            snapshot: self.log_extent().snapshot,
            snapshot_bytes: self.snapshots.size(),
        }
    }

    /// Returns which entries this node's log has.
    pub fn log_extent(&self) -> LogExtent {
        let metrics = self.handles.raft.metrics().borrow_watched().clone();
        let index = |id: Option<LogId>| id.map(|id| id.index());
        LogExtent {
            purged: index(metrics.purged),
            snapshot: index(metrics.snapshot),
            last: metrics.last_log_index,
        }
    }

    pub fn memory_used(&self) -> MemoryUsed {
        let RaftHandles { view, log, .. } = &self.handles;
        MemoryUsed {
            table: view.now().table.bytes(),
            events: view.events().weight(),
            log: log.cached_bytes(),
        }
    }

    pub fn disk_status(&self) -> DiskStatus {
        let times = self.handles.log.sync_times().summary();
        let ms = |time: Duration| time.as_micros() as f64 / 1e3;
        DiskStatus {
            sync_ms: times.map(|times| ms(times.median)),
            sync_ms_max: times.map(|times| ms(times.slowest)),
            ..self.handles.disk.status()
        }
    }

    /// Returns the disk fault that a test has injected into this node.
    pub fn disk_fault(&self) -> DiskFault {
        self.disk_fault.get()
    }

    pub fn set_disk_fault(&self, fault: DiskFault) {
        self.disk_fault.set(fault);
    }

    /// Returns the voters of the last membership in this node's log, applied or not. There is one
    /// set, or two during joint consensus.
    pub fn voters(&self) -> Vec<BTreeSet<NodeId>> {
        let metrics = self.handles.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().get_joint_config().clone()
    }

    /// Returns a watch on the members and removed nodes, as far as this node has applied the log.
    pub fn membership(&self) -> watch::Receiver<Arc<Membership>> {
        self.handles.view.membership()
    }
}

/// Snapshots, backups and shutdown.
impl RaftNode {
    /// Writes a snapshot of everything applied before this call. Returns the index of its last
    /// entry.
    pub async fn take_snapshot(&self, deadline: Instant) -> Result<u64, FailureReason> {
        let Some(applied) = self.handles.view.now().applied else {
            return Err(FailureReason::Starting);
        };
        self.handles.view.check_version()?;
        if !self.handles.disk.state().capacity.fits_snapshot() {
            return Err(internal_failure(
                "this server's disk has no room for a snapshot: free up disk space",
            ));
        }

        let taking = async {
            tokio::select! {
                biased;
                taken = self.wait_for_snapshot(applied.index()) => taken,
                failure = self.request_snapshots() => Err(failure),
            }
        };
        let taken = timeout_at(deadline, taking).await.unwrap_or(Err(FailureReason::Timeout));

        self.handles.view.want_snapshot(false);
        taken
    }

    /// Waits for a snapshot that includes `index`, and returns the index of its last entry.
    async fn wait_for_snapshot(&self, index: u64) -> Result<u64, FailureReason> {
        let mut metrics = self.handles.raft.metrics();
        loop {
            let snapshot = metrics.borrow_and_update().snapshot;
            if let Some(snapshot) = snapshot
                && snapshot.index() >= index
            {
                return Ok(snapshot.index());
            }

            metrics.changed().await.map_err(internal_failure)?;
        }
    }

    /// Requests snapshots until it is cancelled, or until Raft fails.
    async fn request_snapshots(&self) -> FailureReason {
        // Repeat the request, because a snapshot that was already in progress may be too old. Use a
        // timer for that: each request changes the metrics, so reacting to them would be a busy
        // loop.
        loop {
            self.handles.view.want_snapshot(true);
            if let Err(e) = self.handles.raft.trigger().snapshot().await {
                return internal_failure(e);
            }
            tokio::time::sleep(SNAPSHOT_POLL).await;
        }
    }

    /// Returns a backup of the whole table, taken with a linearizable read.
    pub async fn backup(&self, deadline: Instant) -> Result<Backup, FailureReason> {
        let permit = self
            .backup_permits
            .clone()
            .try_acquire_owned()
            .map_err(|_| FailureReason::Overloaded)?;

        let call = QueryOptions::new(deadline, Consistency::Linearizable);
        self.registry.catch_up(&call).await?;

        let table = self.handles.view.now().table.clone();
        let revision = table.revision();
        let term = self.handles.raft.metrics().borrow_watched().current_term;
        let cluster = self.handles.transport.identity().cluster.clone();
        let at = UnixMillis(self.handles.env.clock.wall_ms());

        // Preparing the backup is blocking work. The permit moves to that thread, which keeps
        // running if this request times out.
        let env = self.handles.env.clone();
        let drafting = env.spawn_blocking(move || {
            BackupDraft::new(RELEASE, &cluster, table, term, at).map(|draft| (draft, permit))
        });
        let Ok(joined) = timeout_at(deadline, drafting).await else {
            return Err(FailureReason::Timeout);
        };
        let drafted = joined.map_err(internal_failure)?;
        let (draft, permit) = drafted.map_err(internal_failure)?;

        // The pieces are written only as fast as the client reads them.
        let (sender, pieces) = mpsc::channel(BACKUP_PIECES_AHEAD);
        let len = draft.len;
        let writing = self.handles.env.spawn_blocking(move || {
            // This fails if the client has disconnected.
            let _ = draft
                .write(&mut |piece| env.block_on(sender.send(piece)).map_err(io::Error::other));
            drop(permit);
        });

        // Dropping the handle detaches the thread, which outlives this call.
        drop(writing);
        Ok(Backup { revision, len, pieces })
    }

    /// Transfers the leadership to the best successor, if this node leads. Returns by the deadline.
    pub async fn resign(&self, deadline: Instant) {
        self.changer.resign(deadline).await;
    }

    /// Stops the node. On return the data directory is unlocked, unless a request is still in
    /// progress or the disk hangs.
    pub async fn stop(self) {
        self.tasks.iter().for_each(AbortHandle::abort);
        let Self {
            registry,
            credentials,
            health,
            changer,
            handles,
            snapshots,
            log_closed,
            snapshots_closed,
            ..
        } = self;

        // Do not wait for a hanging disk. Everything that was acknowledged is already durable.
        let time_limit =
            if check_disk(&handles.log).is_ok() { CLOSE_TIMEOUT } else { Duration::ZERO };
        let deadline = Instant::now() + time_limit;
        let _ = timeout_at(deadline, shut_down(handles.raft.clone())).await;

        // The log and the snapshot store close when their last handles are dropped.
        let env = handles.env.clone();
        drop((registry, credentials, health, changer, handles, snapshots));

        // A snapshot in progress is finished first.
        let closing = env.spawn_blocking(move || {
            for closed in [Some(log_closed), snapshots_closed].into_iter().flatten() {
                closed.wait(deadline - Instant::now());
            }
        });
        let _ = closing.await;
    }
}

/// Returns openraft's configuration for this node.
pub fn openraft_config(
    config: &RaftConfig,
    cluster_name: String,
) -> Result<Config, RaftStartError> {
    let ms = |duration: Duration| duration.as_millis() as u64;
    let timing = &config.timing;
    let raft = Config {
        cluster_name,
        // We send heartbeats and campaign ourselves, as `election/machine.rs` explains, so
        // openraft's two timers and its campaign after a restart are off.
        enable_tick: false,
        enable_elect: false,
        enable_leader_restore: Some(false),

        // With the timers off, these times only set the timeouts of a heartbeat and of a vote
        // request, and the leader lease. openraft draws its election timeout at random from
        // `min..max`, so the range has one value, which keeps a simulation deterministic.
        heartbeat_interval: ms(timing.election_max * 3 / 2),
        election_timeout_min: ms(timing.election_limit()),
        election_timeout_max: ms(timing.election_limit()) + 1,

        max_payload_entries: 1024,
        install_snapshot_timeout: 10_000,

        // Only `storage/trim.rs` decides when to take a snapshot and purge the log. openraft's own
        // policy would replace a purge that is still waiting for a follower with a shorter one.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        ..Config::default()
    };
    raft.validate().map_err(|e| RaftStartError::Raft(e.to_string()))
}

/// Stops the node if Raft terminates unexpectedly.
pub async fn end_node_when_raft_fails(
    raft: Raft,
    mut role_changes: watch::Receiver<()>,
    Env { fatal, .. }: Env,
) {
    // This channel closes when openraft's task exits. So does the channel of the metrics, but that
    // one would wake this task whenever Raft does anything.
    while role_changes.changed().await.is_ok() {}

    match raft.metrics().borrow_watched().running_state.clone() {
        Err(RaftFatal::Stopped) => {}
        Err(e) => fatal(&format!("Raft has failed: {e}; this server stops")),
        // The task exited without recording an error.
        Ok(()) => fatal("Raft has crashed because of a bug (see the log above); this server stops"),
    }
}

/// Stops Raft, but not the rest of the node, if a log entry cannot be applied (protocol T6).
pub(super) async fn stop_raft_when_apply_fails(
    raft: Raft,
    view: StateView,
    leadership: Arc<Leadership>,
) {
    view.wait_for_failure().await;
    if let Some(reason) = view.failure() {
        tracing::error!("cp has stopped on this server, but ap keeps running: {reason}");
        leadership.stop();
        shut_down(raft).await;
    }
}

/// Stops Raft and waits until it has stopped. This is cancel safe: openraft's `shutdown` runs in
/// its own task, because cancelling it would make each pending proposal panic.
async fn shut_down(raft: Raft) {
    let _ = tokio::spawn(async move { raft.shutdown().await }).await;
}

fn internal_failure(error: impl ToString) -> FailureReason {
    FailureReason::Internal(error.to_string())
}
