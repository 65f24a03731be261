//! The client side of Raft's RPCs: openraft's network traits, implemented over [`Links`].
//!
//! openraft waits for a request as long as this module lets it, even after a step down or a
//! shutdown. Every request therefore has a timeout, and fails when openraft stops.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use openraft::OptionalSend;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use quorate_api::NodeId;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::connection::{CallError, PeerConnection, failed, unexpected};
use super::message::{self, AppendResponse, RaftResponse, SmallRequest};
use super::pool::{ConnectionPool, SharedConnections, call_shared};
use super::validate;
use crate::net::links::{Links, Purpose, older_copy};
use crate::raft::election::leadership::{Contacts, DISK_TIMEOUT};
use crate::raft::storage::snapshot::{Snapshot, SnapshotData};
use crate::raft::storage::trim::SlowFollowers;
use crate::raft::types::{ClusterMember, LogId, TypeConfig, Vote};

/// The timeout of AppendEntries. It must outlast a slow `fdatasync`, because a follower responds
/// only once the entries are on its disk. With a shorter timeout, a slow follower would look dead,
/// and the leader would resend everything.
const REPLICATION_TIMEOUT: Duration = DISK_TIMEOUT;
/// The timeout of a snapshot's last piece. A follower responds once the snapshot is on its disk.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a new commit index waits for entries to piggyback on.
const COMMIT_DELAY: Duration = Duration::from_millis(1);
/// The number of commit index updates that are sent without that delay, both initially and after a
/// delay in which no entries arrived.
const PROMPT_COMMITS: u32 = 32;

type Append = AppendEntriesRequest<TypeConfig>;
type AppendReply = Result<AppendResult<TypeConfig>, CallError>;

/// The last entry that a peer has acknowledged in one term. openraft assumes that a peer never
/// loses an acknowledged entry, and this type is used to verify that.
#[derive(Clone, Default)]
struct AcknowledgedEntry(Arc<std::sync::Mutex<(u64, Option<LogId>)>>);

impl AcknowledgedEntry {
    /// Records that the peer has this entry.
    fn note(&self, vote: &Vote, entry: Option<LogId>) {
        let mut known = self.0.lock().expect("no panic while held");
        let term = vote.leader_id().term;
        *known = (term, if known.0 == term { known.1.max(entry) } else { entry });
    }

    /// Returns whether the peer is known to have this entry.
    fn covers(&self, vote: &Vote, entry: Option<LogId>) -> bool {
        let known = self.0.lock().expect("no panic while held");
        entry.is_none() || (known.0 == vote.leader_id().term && entry <= known.1)
    }
}

/// Creates openraft's network clients.
pub struct NetworkFactory {
    pool: Arc<ConnectionPool>,
    acknowledged: BTreeMap<NodeId, AcknowledgedEntry>,
    slow_followers: Arc<SlowFollowers>,
    election_timeout: Duration,
    /// openraft drops its factory when it stops, which closes this channel.
    _running: watch::Sender<()>,
}

impl NetworkFactory {
    pub fn new(links: Links, contacts: Arc<Contacts>, election_timeout: Duration) -> Self {
        let running = watch::Sender::new(());
        Self {
            pool: Arc::new(ConnectionPool::new(links, contacts, running.subscribe())),
            acknowledged: Default::default(),
            slow_followers: Default::default(),
            election_timeout,
            _running: running,
        }
    }

    /// Returns the tracker of followers that need a snapshot instead of log entries.
    pub fn slow_followers(&self) -> Arc<SlowFollowers> {
        self.slow_followers.clone()
    }

    pub fn pool(&self) -> Arc<ConnectionPool> {
        self.pool.clone()
    }

    fn client(&mut self, peer: NodeId, node: &ClusterMember, purpose: Purpose) -> PeerClient {
        let shared = self.pool.shared(peer, &node.addr);
        let connection = self.pool.connection(peer, &node.addr, purpose);
        let acknowledged = self.acknowledged.entry(peer).or_default().clone();
        let slow_followers = self.slow_followers.clone();
        let election_timeout = self.election_timeout;
        PeerClient { connection, shared, acknowledged, slow_followers, election_timeout }
    }
}

impl Drop for NetworkFactory {
    fn drop(&mut self) {
        self.pool.clear();
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = PeerClient;

    async fn new_client(&mut self, target: NodeId, node: &ClusterMember) -> PeerClient {
        self.client(target, node, Purpose::Replication)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &ClusterMember) -> PeerClient {
        self.client(target, node, Purpose::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: NodeId, node: &ClusterMember) -> PeerClient {
        self.client(target, node, Purpose::Snapshot)
    }
}

/// openraft's client for one peer and purpose. Elections and heartbeats use shared connections.
pub struct PeerClient {
    connection: PeerConnection,
    shared: Arc<SharedConnections>,
    acknowledged: AcknowledgedEntry,
    slow_followers: Arc<SlowFollowers>,
    election_timeout: Duration,
}

impl PeerClient {
    /// Sends an election message, whose response waits for the peer's disk.
    async fn elect(
        &mut self,
        request: &SmallRequest,
        vote: &Vote,
        option: RPCOption,
    ) -> Result<RaftResponse, CallError> {
        let request = message::encode_small(request);
        call_shared(&self.shared.election, &request, vote, option.hard_ttl()).await
    }

    /// Sends a heartbeat, and records what the response says about the peer's disk.
    async fn heartbeat(
        &mut self,
        rpc: &Append,
        option: RPCOption,
    ) -> Result<RaftResponse, CallError> {
        let contacts = self.connection.contacts.clone();
        let peer = self.connection.peer;
        let request = message::encode_heartbeat(rpc, contacts.report());
        let (response, stall_ms) =
            match call_shared(&self.shared.heartbeat, &request, &rpc.vote, option.hard_ttl())
                .await?
            {
                // openraft uses a heartbeat response only as proof of its leadership.
                RaftResponse::Alive { stall_ms } => {
                    (RaftResponse::Append(AppendResponse::Success), stall_ms)
                }
                response => (response, 0),
            };
        contacts.heard_stall(peer, Duration::from_millis(stall_ms));
        Ok(response)
    }

    async fn send_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse<TypeConfig>, CallError> {
        let pieces = snapshot.snapshot.pieces();
        let last = snapshot.meta.last_log_id;
        let mut next =
            message::encode_small(&SmallRequest::Snapshot { vote, meta: snapshot.meta, pieces });
        for at in 0..pieces {
            let sending =
                async { self.connection.open().await?.writer.send(&next).await.map_err(failed) };
            let late = |_| {
                RPCError::Unreachable(Unreachable::from_string(
                    "timed out sending the snapshot to the peer",
                ))
            };
            timeout(REPLICATION_TIMEOUT, sending).await.map_err(late)??;
            let PeerConnection { contacts, peer, .. } = &self.connection;
            contacts.replication().note_pieces(*peer, at + 1, Instant::now());
            next = message::encode_piece(&snapshot.snapshot.read_piece(at).await.map_err(failed)?);
        }
        match self.connection.call(&next, &vote, SNAPSHOT_TIMEOUT).await? {
            RaftResponse::Snapshot(response) => {
                self.acknowledged.note(&vote, last);
                self.slow_followers.note_snapshot();
                Ok(response)
            }
            _ => Err(unexpected()),
        }
    }
}

/// Drops a request that carries only a commit index if the next request follows immediately. This
/// halves the number of messages under a steady write load (protocol C9).
fn piggyback_commits(requests: impl Stream<Item = Append> + Unpin) -> impl Stream<Item = Append> {
    stream::unfold((requests.fuse(), PROMPT_COMMITS), |(mut requests, mut prompt)| async move {
        let mut request = requests.next().await?;
        if request.entries.is_empty() && prompt > 0 {
            prompt -= 1;
        } else if request.entries.is_empty() {
            // Always send the last request that was taken from the stream. openraft treats a
            // response as proof that it was the leader when it created that request, and reads rely
            // on this.
            match timeout(COMMIT_DELAY, requests.next()).await {
                Ok(Some(next)) => request = next,
                Ok(None) | Err(_) => prompt = PROMPT_COMMITS,
            }
        }
        Some((request, (requests, prompt)))
    })
}

/// Returns the error after which openraft stops sending entries to a follower, and purges them.
fn too_far_behind(peer: NodeId) -> CallError {
    tracing::warn!(peer, "the follower cannot keep up with the log, so it gets a snapshot");
    failed("the follower is too far behind")
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotData;

    async fn append_entries(&mut self, rpc: Append, option: RPCOption) -> AppendReply {
        validate::check_append(&rpc).map_err(failed)?;
        if !rpc.entries.is_empty() && self.slow_followers.includes(rpc.prev_log_id) {
            return Err(too_far_behind(self.connection.peer));
        }
        // Check this before sending, because the peer may receive the entry over another connection
        // after it has responded.
        let was_acknowledged = self.acknowledged.covers(&rpc.vote, rpc.prev_log_id);
        let response = match self.connection.purpose {
            Purpose::Heartbeat => self.heartbeat(&rpc, option).await?,
            _ => {
                let peer = self.connection.peer;
                self.shared.take_replication(&mut self.connection);
                let request = message::encode_append(&rpc);
                tokio::select! {
                    biased;
                    response = self.connection.call(&request, &rpc.vote, REPLICATION_TIMEOUT) => {
                        response?
                    }
                    () = self.slow_followers.give_up_on(rpc.prev_log_id) => {
                        return Err(too_far_behind(peer));
                    }
                }
            }
        };
        let RaftResponse::Append(response) = response else { return Err(unexpected()) };

        let peer = self.connection.peer;
        let result = match (response, rpc.prev_log_id) {
            (AppendResponse::HigherVote(vote), _) => return Ok(Err(AppendError::HigherVote(vote))),
            (AppendResponse::Conflict, Some(log_id)) if !was_acknowledged => {
                if self.connection.purpose != Purpose::Heartbeat {
                    self.connection.contacts.replication().note_conflict(peer, Instant::now());
                }
                Err(AppendError::Conflict { log_id, hint: None })
            }
            (AppendResponse::Conflict, _) => {
                self.connection.links.reject(peer, &older_copy(peer));
                return Err(failed("the peer has lost log entries that it acknowledged"));
            }
            (AppendResponse::Success, previous) => {
                let last = rpc.entries.last().map(|entry| entry.log_id).or(previous);
                // A follower may respond to a heartbeat without checking its log.
                if self.connection.purpose != Purpose::Heartbeat {
                    self.acknowledged.note(&rpc.vote, last);
                }
                Ok(last)
            }
        };
        self.connection.contacts.heard_follower(peer);
        Ok(result)
    }

    fn stream_append<'s, S: Stream<Item = Append> + OptionalSend + Unpin + 'static>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendReply>, CallError>> {
        stream_append_sequential(self, piggyback_commits(requests).boxed(), option)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, CallError> {
        let vote = rpc.vote;
        self.shared.prepare_to_lead();
        match self.elect(&SmallRequest::Vote(rpc.into()), &vote, option).await? {
            RaftResponse::Vote(response) => {
                if response.vote_granted {
                    self.connection.contacts.heard_follower(self.connection.peer);
                }
                Ok(response)
            }
            _ => Err(unexpected()),
        }
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, CallError> {
        let vote = rpc.vote;
        self.shared.prepare_to_lead();
        // Do not queue pre-votes. They are retried anyway, and would delay the real vote request.
        let busy = |_| {
            RPCError::Unreachable(Unreachable::from_string(
                "an earlier request still waits for this peer",
            ))
        };
        let mut connection = self.shared.election.try_lock().map_err(busy)?;
        let yield_count = self.connection.contacts.yield_count();
        let request = message::encode_small(&SmallRequest::PreVote(rpc.into()));
        match connection.call(&request, &vote, self.election_timeout).await? {
            _ if self.connection.contacts.yield_count() != yield_count => {
                Err(failed("another candidate goes first"))
            }
            RaftResponse::Vote(response) => Ok(response),
            _ => Err(unexpected()),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, CallError> {
        let vote = *req.from_leader();
        match self.elect(&SmallRequest::Transfer(req), &vote, option).await? {
            RaftResponse::Transfer(response) => Ok(response),
            _ => Err(unexpected()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let sent = tokio::select! {
            sent = self.send_snapshot(vote, snapshot) => sent.map_err(StreamingError::from),
            closed = cancel => Err(StreamingError::Closed(closed)),
        };
        // A partial snapshot must not be followed by another snapshot on the same connection.
        sent.inspect_err(|_| self.connection.close())
    }
}
