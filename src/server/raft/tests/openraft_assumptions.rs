//! Behaviour of openraft that this project relies on, and whose change no other test would notice.
//! Read this again at every upgrade.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RPCError, RaftError, ReplicationClosed, StreamingError};
use openraft::network::{NetSnapshot, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{Config, LinearizerOption, OptionalSend};
use quorate_table::{LogCommand, Proposal};
use tempfile::TempDir;
use test_support::temporary;
use tokio::sync::{mpsc, watch};

use crate::cluster::{ClusterMember, MembershipChange};
use crate::feed::Feed;
use crate::net::fault::FaultTable;
use crate::net::identity::NodeIdentity;
use crate::net::transport::PeerTransport;
use crate::raft::election::contacts::Contacts;
use crate::raft::election::leadership::watch_role;
use crate::raft::node::end_node_when_raft_fails;
use crate::raft::replication::network::NetworkFactory;
use crate::raft::requests::forward::NOT_LEADER;
use crate::raft::requests::propose::propose_internal;
use crate::raft::state_machine::{Raft, StateMachine};
use crate::raft::storage::log::durable::Fdatasync;
use crate::raft::storage::log::store::{LogLimits, LogStore};
use crate::raft::storage::snapshot::{Snapshot, SnapshotData, SnapshotStore};
use crate::raft::types::{LogEntry, LogId, RaftMembership, TypeConfig, Vote};
use crate::tests::clusters::raft::{Cluster, addition, change_members};
use crate::tests::clusters::test_env;

/// Starts node 1 with the real network and log, and returns it with a handle to its log.
async fn node(data: &TempDir) -> (Raft, LogStore) {
    node_over(network().await, data).await
}

/// Returns the real network of node 1, on a free port.
async fn network() -> NetworkFactory {
    let identity =
        NodeIdentity { cluster: "test".into(), node: 1, incarnation: 1, policy: "oldest".into() };
    let transport = PeerTransport::bind(
        test_env().network,
        identity,
        "127.0.0.1:0".parse().unwrap(),
        FaultTable::new(1),
    )
    .await;

    let contacts = Arc::new(Contacts::default());
    NetworkFactory::new(transport.unwrap(), contacts, Duration::from_millis(300))
}

/// Starts node 1 with this network and the real log, and returns it with a handle to its log.
async fn node_over<N>(network: N, data: &TempDir) -> (Raft, LogStore)
where
    N: RaftNetworkFactory<
            TypeConfig,
            Network: NetSnapshot<TypeConfig, SnapshotData = SnapshotData>,
        >,
{
    let log = log(data);
    (node_with(network, log.clone(), log.clone(), data).await, log)
}

fn log(data: &TempDir) -> LogStore {
    LogStore::open(
        &test_env(),
        &data.path().join("raft"),
        false,
        Box::new(Fdatasync),
        LogLimits::default(),
    )
    .unwrap()
    .0
}

/// Starts node 1 with this network and `store`, which is `log` or a wrapper around it. The node
/// campaigns only when the test triggers an election.
async fn node_with<N, S>(network: N, store: S, log: LogStore, data: &TempDir) -> Raft
where
    N: RaftNetworkFactory<
            TypeConfig,
            Network: NetSnapshot<TypeConfig, SnapshotData = SnapshotData>,
        >,
    S: RaftLogStorage<TypeConfig>,
{
    let snapshots =
        SnapshotStore::open(&test_env(), &data.path().join("snap"), false, Box::new(Fdatasync))
            .unwrap();
    let (machine, _) =
        StateMachine::new(snapshots, Some(log.durable()), Feed::new(1, 100), Arc::default());

    let config = Config { enable_elect: false, ..Config::default() };
    Raft::new(1, Arc::new(config), network, store, machine).await.unwrap()
}

/// Protocol C4: an expiry is appended in the term in which its timer fired, or not at all. openraft
/// checks the term when it appends, so a node that was paused or re-elected cannot append a stale
/// expiry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_internal_step_of_an_earlier_term_is_not_appended_in_a_later_term() {
    let data = temporary();
    let (raft, mut log) = node(&data).await;
    raft.initialize(BTreeMap::from([(1, ClusterMember::new("127.0.0.1:1"))])).await.unwrap();

    // Elects this node, and returns its new term.
    let lead_after = async |former: u64| {
        raft.trigger().elect(false).await.unwrap();
        let led = raft.wait(Some(Duration::from_secs(20)));
        let leads = |metrics: &openraft::RaftMetrics<_>| {
            metrics.current_leader == Some(1)
                && metrics.current_term > former
                && metrics.last_applied.is_some()
        };
        led.metrics(leads, "it leads anew").await.unwrap().current_term
    };

    // The expiry is accepted while the node leads in the term that it names.
    let expiry = LogCommand::Expire { leases: vec![7], at: None };
    let first = lead_after(0).await;
    propose_internal(&raft, first, &expiry).await.unwrap();

    // Another node leads in between.
    let last = log.get_log_state().await.unwrap().last_log_id;
    let vote = Vote::new_committed(first + 1, 2);
    let request =
        AppendEntriesRequest { vote, prev_log_id: last, entries: Vec::new(), leader_commit: None };
    assert!(matches!(raft.append_entries(request).await, Ok(Ok(_))));
    assert_eq!(propose_internal(&raft, first, &expiry).await, Err(NOT_LEADER));

    // The node leads again, and accepts only an expiry of its new term.
    let second = lead_after(first).await;
    propose_internal(&raft, second, &expiry).await.unwrap();
    let before = log.get_log_state().await.unwrap().last_log_id;
    for other in [first, second + 1] {
        assert_eq!(propose_internal(&raft, other, &expiry).await, Err(NOT_LEADER));
    }
    assert_eq!(log.get_log_state().await.unwrap().last_log_id, before);

    raft.shutdown().await.unwrap();
}

/// Protocol C3 calls a command "not applied" when openraft names another leader. That is true only
/// if openraft does so before it appends.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_redirected_to_the_leader_has_not_been_appended() {
    let data = temporary();
    let (raft, mut log) = node(&data).await;
    let command = || Proposal::from_bytes(vec![1; 100].into());
    let redirect_target = |result: Result<_, RaftError<_, ClientWriteError<_>>>| match result {
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => forward.leader_id,
        Err(other) => panic!("{other}"),
        Ok::<openraft::raft::ClientWriteResponse<_>, _>(_) => panic!("it was written"),
    };

    // The node knows no leader yet.
    assert_eq!(redirect_target(raft.client_write(command()).await), None);
    assert_eq!(log.get_log_state().await.unwrap().last_log_id, None);

    // A leader appears: node 2 of three.
    let members = (1..=3)
        .map(|id| (id, ClusterMember::new(format!("127.0.0.1:{id}"))))
        .collect::<BTreeMap<_, _>>();
    let entry = openraft::entry::RaftEntry::new(
        LogId::new_term_index(5, 0),
        openraft::EntryPayload::Membership(RaftMembership::from(members)),
    );
    let vote = Vote::new_committed(5, 2);
    let request =
        AppendEntriesRequest { vote, prev_log_id: None, entries: vec![entry], leader_commit: None };
    assert!(matches!(raft.append_entries(request).await, Ok(Ok(_))));

    let before = log.get_log_state().await.unwrap().last_log_id;
    assert!(before.is_some());
    assert_eq!(redirect_target(raft.client_write(command()).await), Some(2));
    assert_eq!(log.get_log_state().await.unwrap().last_log_id, before);

    raft.shutdown().await.unwrap();
}

/// openraft's server metrics change at each request of the leader, which must not wake the tasks
/// that wait for a new role.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_change_of_the_role_or_the_vote_is_reported() {
    let data = temporary();
    let (raft, _log) = node(&data).await;
    let hear_leader = async |term| {
        let vote = Vote::new_committed(term, 2);
        let request = AppendEntriesRequest {
            vote,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        raft.append_entries(request).await.unwrap().unwrap();
        let is_saved = |metrics: &openraft::RaftMetrics<_>| metrics.vote == vote;
        raft.wait(None).metrics(is_saved, "the vote is saved").await.unwrap();
    };
    hear_leader(5).await;

    // Further heartbeats of the same leadership are not reported.
    let mut changes = watch_role(&raft);
    for _ in 0..20 {
        hear_leader(5).await;
    }
    assert!(!changes.has_changed().unwrap());

    // A new term is reported.
    hear_leader(6).await;
    changes.changed().await.unwrap();

    // The channel closes when openraft stops.
    raft.shutdown().await.unwrap();
    while changes.changed().await.is_ok() {}
}

/// openraft changes one voter with a single entry, which a removed voter would never get.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_of_one_voter_passes_through_joint_consensus() {
    let mut cluster = Cluster::start(1).await;
    cluster.leader().await;
    let address = cluster.newcomer(2).await;
    change_members(&cluster, 1, addition(2, &address)).await.unwrap().unwrap();

    // Joint consensus takes two entries: the joint membership, and then the new one.
    let last_index = || cluster.nodes[&1].handles.log.last().unwrap().index();
    for change in [MembershipChange::Promote { node: 2 }, MembershipChange::Remove { node: 2 }] {
        let before = last_index();
        change_members(&cluster, 1, change.clone()).await.unwrap().unwrap();
        assert_eq!(last_index(), before + 2, "{change:?}");
    }
}

/// A peer that grants every vote and responds to heartbeats, but accepts entries only once the test
/// allows it.
#[derive(Clone)]
struct GatedPeer {
    takes_entries: watch::Receiver<bool>,
    is_for_heartbeats: bool,
}

impl RaftNetworkFactory<TypeConfig> for GatedPeer {
    type Network = Self;

    async fn new_client(&mut self, _: u64, _: &ClusterMember) -> Self {
        self.clone()
    }

    async fn new_heartbeat_client(&mut self, _: u64, _: &ClusterMember) -> Self {
        Self { is_for_heartbeats: true, ..self.clone() }
    }
}

impl RaftNetworkV2<TypeConfig> for GatedPeer {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        if !self.is_for_heartbeats {
            self.takes_entries.wait_for(|takes| *takes).await.expect("the test lasts longer");
        }

        // Acknowledge everything that the request covers.
        Ok(Ok(request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        Ok(VoteResponse::new(request.vote, None, true))
    }

    async fn full_snapshot(
        &mut self,
        _: Vote,
        _: Snapshot,
        _: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        unreachable!("the log is short")
    }

    async fn transfer_leader(
        &mut self,
        _: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        unreachable!("nobody wants another leader")
    }
}

/// A new leader does not know how much of its log is committed until an entry of its own term is
/// committed (Raft paper, section 8; rqlite once responded earlier). Heartbeats do not tell it, so
/// a read has to wait for more than the known commit index.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leaders_reads_wait_for_an_entry_of_its_own_term() {
    let data = temporary();
    let (let_take, takes_entries) = watch::channel(false);
    let (raft, _log) =
        node_over(GatedPeer { takes_entries, is_for_heartbeats: false }, &data).await;

    // This node has the former leader's last entry, but does not know that it was committed and
    // acknowledged.
    let members = (1..=2)
        .map(|id| (id, ClusterMember::new(format!("127.0.0.1:{id}"))))
        .collect::<BTreeMap<_, _>>();
    let entry =
        |index, payload| openraft::entry::RaftEntry::new(LogId::new_term_index(5, index), payload);
    let entries = vec![
        entry(0, openraft::EntryPayload::Membership(RaftMembership::from(members))),
        entry(1, openraft::EntryPayload::Blank),
    ];
    let committed = Some(LogId::new_term_index(5, 0));
    let vote = Vote::new_committed(5, 2);
    let request =
        AppendEntriesRequest { vote, prev_log_id: None, entries, leader_commit: committed };
    assert!(matches!(raft.append_entries(request).await, Ok(Ok(_))));

    // The node wins the election, but cannot commit its own first entry.
    raft.trigger().elect(false).await.unwrap();
    let timeout = Duration::from_secs(20);
    let leads = |metrics: &openraft::RaftMetrics<_>| {
        metrics.current_leader == Some(1) && metrics.current_term > 5
    };
    raft.wait(Some(timeout)).metrics(leads, "it leads").await.unwrap();

    // A read is confirmed by heartbeats, and must wait for that entry: index 2 of term 6.
    let option = LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(timeout);
    let linearizer = raft.get_read_linearizer(option).await.unwrap();
    let read = linearizer.read_log_id();
    assert_eq!((read.committed_leader_id().term, read.index()), (6, 2));
    let applied = raft.metrics().borrow_watched().last_applied;
    assert!(applied.is_none_or(|applied| applied.index() == 0), "{applied:?}");

    // The entry that the read waits for is committed as soon as the peer takes entries.
    let_take.send_replace(true);
    raft.wait(Some(timeout))
        .applied_index_at_least(Some(2), "its own entry is committed")
        .await
        .unwrap();

    raft.shutdown().await.unwrap();
}

/// A log that panics at its first entry, as if it had a bug.
#[derive(Clone)]
struct Panicking(LogStore);

impl RaftLogReader<TypeConfig> for Panicking {
    async fn try_get_log_entries<
        RB: std::ops::RangeBounds<u64> + Clone + std::fmt::Debug + OptionalSend,
    >(
        &mut self,
        range: RB,
    ) -> std::io::Result<Vec<LogEntry>> {
        self.0.try_get_log_entries(range).await
    }

    async fn read_vote(&mut self) -> std::io::Result<Option<Vote>> {
        self.0.read_vote().await
    }
}

impl RaftLogStorage<TypeConfig> for Panicking {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> std::io::Result<LogState<TypeConfig>> {
        self.0.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> std::io::Result<()> {
        self.0.save_vote(vote).await
    }

    async fn append<I>(&mut self, _: I, _: IOFlushed<TypeConfig>) -> std::io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        panic!("a bug in the log");
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> std::io::Result<()> {
        self.0.truncate_after(last).await
    }

    async fn purge(&mut self, log_id: LogId) -> std::io::Result<()> {
        self.0.purge(log_id).await
    }
}

/// A panic stops openraft's task without a trace in its metrics. The node must exit too, because
/// nobody restarts a node that still responds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_in_openrafts_task_stops_the_node() {
    let data = temporary();
    let log = log(&data);
    let raft = node_with(network().await, Panicking(log.clone()), log, &data).await;
    let (fatal, mut fatal_lines) = mpsc::unbounded_channel();
    tokio::spawn(end_node_when_raft_fails(
        raft.clone(),
        watch_role(&raft),
        test_env().on_fatal(move |line| fatal.send(line.to_owned()).unwrap()),
    ));

    // Bootstrapping appends the first entry, at which the log panics.
    let bootstrapped =
        raft.initialize(BTreeMap::from([(1, ClusterMember::new("127.0.0.1:1"))])).await;
    assert!(bootstrapped.is_err(), "the log took an entry");

    let line =
        tokio::time::timeout(Duration::from_secs(20), fatal_lines.recv()).await.unwrap().unwrap();
    assert!(line.contains("this server stops") && !line.contains('\n'), "{line}");
}
