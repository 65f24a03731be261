//! Behaviour of openraft that our election driver relies on. Check it at every upgrade.
//! The configuration is the real one, and the test plays both peers of node 1.
//!
//! These tests pause tokio's clock, which only the build of the system suites can do.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::entry::RaftEntry;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{EntryPayload, OptionalSend};
use quorate_api::NodeId;
use quorate_server::internals::Feed;
use quorate_server::internals::raft::{
    ClusterMember, Fdatasync, LogId, LogStore, Raft, RaftConfig, RaftMembership, Snapshot,
    SnapshotData, SnapshotStore, StateMachine, TypeConfig, Vote, campaign, openraft_config,
};
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio::time::{pause, resume, sleep};

const TERM: u64 = 5;
const SHORT_TIME: Duration = Duration::from_millis(10);
/// Longer than every timeout.
const LONG_TIME: Duration = Duration::from_secs(600);

#[tokio::test]
async fn a_transfer_from_the_stored_vote_bypasses_the_leader_lease_and_no_rule_of_raft() {
    let node = TestNode::follower(1).await;
    let grants = async |vote, last_log_id, leadership_transfer_from| {
        let request = VoteRequest { vote, last_log_id, leadership_transfer_from };
        node.raft.vote(request).await.unwrap().vote_granted
    };
    let stored = || node.log.stored_vote();
    let last = node.log.last();
    let candidate = Vote::new(TERM + 1, 3);
    let former_leader = Vote::new_committed(TERM - 1, 2);

    assert!(!grants(candidate, last, None).await, "the lease applies without a transfer");
    assert!(!grants(candidate, last, Some(former_leader)).await, "the transfer is out of date");
    assert!(!grants(candidate, None, stored()).await, "the candidate's log is behind");
    assert!(!grants(Vote::new(TERM, 3), last, stored()).await, "the term already has a leader");
    assert!(grants(candidate, last, stored()).await);
    assert_eq!(stored(), Some(candidate));
    assert!(!grants(Vote::new(TERM + 1, 2), last, stored()).await, "a term has only one vote");
}

#[tokio::test]
async fn a_transfer_from_the_stored_vote_also_deposes_a_leader() {
    let node = TestNode::leader().await;
    let request = VoteRequest::new(Vote::new(TERM + 2, 3), node.log.last());
    assert!(!node.raft.vote(request.clone()).await.unwrap().vote_granted);

    let request = VoteRequest { leadership_transfer_from: node.log.stored_vote(), ..request };
    assert!(node.raft.vote(request).await.unwrap().vote_granted);
}

#[tokio::test]
async fn a_transfer_from_the_leader_to_itself_only_allows_a_pre_vote() {
    let mut node = TestNode::follower(1).await;
    let vote = node.log.stored_vote().unwrap();
    node.raft.trigger().elect(true).await.unwrap();
    assert_eq!(node.sent_within(SHORT_TIME).await, [], "the lease applies without the transfer");

    campaign(&node.raft, 1, vote).await.unwrap();
    assert_eq!(node.sent_within(SHORT_TIME).await, [Sent::PreVote; 2]);
    assert_eq!(node.log.stored_vote(), Some(vote));
    assert_eq!(node.raft.current_leader().await, Some(2));
}

#[tokio::test]
async fn a_node_that_is_not_a_voter_ignores_a_campaign() {
    let mut node = TestNode::follower(4).await;
    campaign(&node.raft, 4, node.log.stored_vote().unwrap()).await.unwrap();
    assert_eq!(node.sent_within(SHORT_TIME).await, []);
}

#[tokio::test]
async fn a_follower_never_campaigns_by_itself() {
    let mut node = TestNode::follower(1).await;
    assert_eq!(node.sent_within(LONG_TIME).await, []);
}

#[tokio::test]
async fn a_leader_sends_heartbeats_only_on_request_and_none_after_a_transfer() {
    let mut node = TestNode::leader().await;
    assert_eq!(node.sent_within(LONG_TIME).await, []);

    node.raft.trigger().heartbeat().await.unwrap();
    assert_eq!(node.sent_within(SHORT_TIME).await, [Sent::Append; 2]);

    node.raft.trigger().transfer_leader(2).await.unwrap();
    assert_eq!(node.sent_within(LONG_TIME).await, [Sent::Transfer; 2]);
    node.raft.trigger().heartbeat().await.unwrap();
    assert_eq!(node.sent_within(SHORT_TIME).await, []);
}

struct TestNode {
    raft: Raft,
    log: LogStore,
    sent: mpsc::UnboundedReceiver<Sent>,
    _data: TempDir,
}

impl TestNode {
    /// Starts a node that has just heard from node 2, the leader of the voters 1 to 3.
    async fn follower(id: NodeId) -> Self {
        let data = tempfile::tempdir().unwrap();
        let mut config = RaftConfig::new(id, BTreeMap::new(), data.path().to_owned());
        // The lease must not expire while the test waits for a busy machine.
        config.timing.election_max = Duration::from_secs(30);
        let env = config.env.clone().on_fatal(|line| panic!("{line}"));
        let (log, _) = LogStore::open(
            &env,
            &data.path().join("raft"),
            false,
            Box::new(Fdatasync),
            config.log_limits,
        )
        .unwrap();
        let snapshots =
            SnapshotStore::open(&env, &data.path().join("snap"), false, Box::new(Fdatasync))
                .unwrap();
        let (machine, _) = StateMachine::new(
            snapshots,
            Some(log.durable()),
            Feed::of_events(100, usize::MAX),
            Arc::default(),
        );
        let config = Arc::new(openraft_config(&config, "test".to_owned()).unwrap());
        let (sender, sent) = mpsc::unbounded_channel();
        let raft =
            Raft::new(id, config, RecordingPeer(sender), log.clone(), machine).await.unwrap();

        let members = BTreeMap::from([1, 2, 3].map(|id| (id, ClusterMember::new("unused:1"))));
        let membership = EntryPayload::Membership(RaftMembership::from(members));
        let request = AppendEntriesRequest {
            vote: Vote::new_committed(TERM, 2),
            prev_log_id: None,
            entries: vec![RaftEntry::new(LogId::new_term_index(TERM, 0), membership)],
            leader_commit: None,
        };
        assert!(raft.append_entries(request).await.unwrap().is_ok());
        Self { raft, log, sent, _data: data }
    }

    /// Starts node 1, and makes it the leader of the next term.
    async fn leader() -> Self {
        let mut node = Self::follower(1).await;
        node.raft.trigger().elect(false).await.unwrap();
        let wait = node.raft.wait(Some(Duration::from_secs(30)));
        wait.applied_index_at_least(Some(1), "it leads").await.unwrap();
        node.sent_within(SHORT_TIME).await;
        node
    }

    /// Returns the messages since the last call. A paused clock advances only when all tasks are
    /// idle, so the result does not depend on the speed of the machine.
    async fn sent_within(&mut self, time: Duration) -> Vec<Sent> {
        pause();
        sleep(time).await;
        resume();
        std::iter::from_fn(|| self.sent.try_recv().ok()).collect()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sent {
    PreVote,
    Vote,
    Append,
    Transfer,
}

/// A peer that rejects pre-votes, and accepts all other messages.
#[derive(Clone)]
struct RecordingPeer(mpsc::UnboundedSender<Sent>);

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

impl RaftNetworkFactory<TypeConfig> for RecordingPeer {
    type Network = Self;

    async fn new_client(&mut self, _: NodeId, _: &ClusterMember) -> Self {
        self.clone()
    }
}

impl RaftNetworkV2<TypeConfig> for RecordingPeer {
    type SnapshotData = SnapshotData;

    async fn pre_vote(
        &mut self,
        _: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let _ = self.0.send(Sent::PreVote);
        Ok(VoteResponse::new(Vote::new_committed(TERM, 2), None, false))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let _ = self.0.send(Sent::Vote);
        Ok(VoteResponse::new(request.vote, None, true))
    }

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let _ = self.0.send(Sent::Append);
        Ok(Ok(request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)))
    }

    async fn transfer_leader(
        &mut self,
        _: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let _ = self.0.send(Sent::Transfer);
        Ok(Ok(()))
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
}
