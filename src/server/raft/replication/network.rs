//! The client side of Raft's RPCs: openraft's network traits, implemented over [`PeerTransport`].
//!
//! openraft asks the [`NetworkFactory`] for a [`PeerClient`] for each peer and purpose, and calls
//! it to send a request. Each kind of request has its own connection, so that a vote or a heartbeat
//! never waits behind megabytes of entries:
//!
//! | request                  | how it is sent                                    |
//! |--------------------------|---------------------------------------------------|
//! | vote, pre-vote, transfer | one at a time, over a connection from the pool    |
//! | heartbeat                | likewise, over another one, unless a read waits   |
//! | log entries              | several in flight, through a [`Pipeline`]         |
//! | snapshot                 | in pieces, of which only the last gets a response |
//!
//! The client also records which peers have responded, and detects a follower that has lost entries
//! (see [`AcknowledgedEntry`]).
//!
//! openraft waits for a request as long as this module lets it, even after a step down or a
//! shutdown. Every request therefore has a timeout, and openraft's stop ends the wait for a
//! response.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, Fuse, Stream, StreamExt};
use openraft::OptionalSend;
use openraft::errors::{ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, SnapshotResponse,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use quorate_api::NodeId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::connection::{
    CallError, PeerConnection, network_error, unexpected_response, unreachable_peer,
};
use super::message::{self, AppendResponse, RaftResponse, SmallRequest};
use super::pool::{PeerPool, SharedConnections, lock_within};
use super::validate;
use super::window::{REQUESTS_MAX, SendWindow, SentAppend};
use crate::cluster::ClusterMember;
use crate::net::advice::older_copy;
use crate::net::fault::Direction;
use crate::net::identity::Purpose;
use crate::net::transport::PeerTransport;
use crate::raft::election::contacts::Contacts;
use crate::raft::election::timing::DISK_TIMEOUT;
use crate::raft::storage::snapshot::{Snapshot, SnapshotData};
use crate::raft::storage::trim::SlowFollowers;
use crate::raft::types::{LogId, TypeConfig, Vote};

/// The timeout of AppendEntries. It must outlast a slow `fdatasync`, because a follower responds
/// only once the entries are on its disk. With a shorter timeout, a slow follower would look dead,
/// and the leader would resend everything.
const REPLICATION_TIMEOUT: Duration = DISK_TIMEOUT;
/// The timeout of a snapshot's last piece. A follower responds once the snapshot is on its disk.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
/// The time that a new commit index waits for entries to piggyback on.
const COMMIT_DELAY: Duration = Duration::from_millis(1);
/// The number of requests with only a commit index that are sent without [`COMMIT_DELAY`], both
/// initially and after a delay in which no other request arrived.
const UNDELAYED_COMMITS: u32 = 32;

type Append = AppendEntriesRequest<TypeConfig>;
/// The outer error means that there is no usable response. The inner one is the follower's: a
/// conflict with its log, or a higher vote.
type AppendOutcome = Result<AppendResult<TypeConfig>, CallError>;

/// The last entry that a peer has acknowledged in one term.
///
/// openraft assumes that a peer never loses an acknowledged entry, but a peer that was restarted on
/// an older copy of its data directory does. If it acknowledged entry 90 and now reports that it
/// lacks entry 80, this record shows that it is not merely behind (protocol T9).
///
/// - Within a term, the entry never moves back, although responses arrive over several connections.
/// - The entry says nothing about another term, because another leader may have replaced it.
#[derive(Clone, Default)]
struct AcknowledgedEntry(Arc<std::sync::Mutex<Acknowledgement>>);

#[derive(Default)]
struct Acknowledgement {
    term: u64,
    entry: Option<LogId>,
}

impl AcknowledgedEntry {
    /// Records that the peer has this entry.
    fn record(&self, vote: &Vote, entry: Option<LogId>) {
        let mut known = self.0.lock().expect("no panic while held");
        let term = vote.leader_id().term;
        if known.term == term {
            known.entry = known.entry.max(entry);
        } else {
            *known = Acknowledgement { term, entry };
        }
    }

    /// Returns whether the peer is known to have this entry.
    fn covers(&self, vote: &Vote, entry: Option<LogId>) -> bool {
        let known = self.0.lock().expect("no panic while held");
        entry.is_none() || (known.term == vote.leader_id().term && entry <= known.entry)
    }
}

/// The factory of openraft's network clients. It keeps the state that outlives a client.
pub struct NetworkFactory {
    pool: Arc<PeerPool>,
    acknowledged: BTreeMap<NodeId, AcknowledgedEntry>,
    slow_followers: Arc<SlowFollowers>,
    election_timeout: Duration,
    /// openraft drops its factory when it stops, which closes this channel.
    _running: watch::Sender<()>,
}

impl NetworkFactory {
    pub fn new(
        transport: PeerTransport,
        contacts: Arc<Contacts>,
        election_timeout: Duration,
    ) -> Self {
        let running = watch::Sender::new(());
        Self {
            pool: Arc::new(PeerPool::new(transport, contacts, running.subscribe())),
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

    pub fn pool(&self) -> Arc<PeerPool> {
        self.pool.clone()
    }

    fn client(&mut self, peer: NodeId, node: &ClusterMember, purpose: Purpose) -> PeerClient {
        PeerClient {
            shared: self.pool.shared(peer, &node.addr),
            connection: self.pool.connection(peer, &node.addr, purpose),
            acknowledged: self.acknowledged.entry(peer).or_default().clone(),
            slow_followers: self.slow_followers.clone(),
            election_timeout: self.election_timeout,
            delayed_round: self.pool.delayed_round(),
            overtaken: None,
        }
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
    /// See [`PeerPool::hurry_heartbeats`].
    delayed_round: watch::Receiver<Option<Instant>>,
    /// The previous heartbeat, if openraft has stopped waiting for its response.
    overtaken: Option<SentAppend>,
}

impl Drop for PeerClient {
    fn drop(&mut self) {
        if self.connection.purpose == Purpose::Replication {
            self.shared.return_replication(&mut self.connection);
        }
    }
}

impl PeerClient {
    /// Sends a vote or transfer request, after any earlier election request to this peer has ended.
    async fn call_election(
        &mut self,
        request: &SmallRequest,
        vote: &Vote,
        option: RPCOption,
    ) -> Result<RaftResponse, CallError> {
        let request = message::encode_small(request);
        let (mut election, time_left) =
            lock_within(&self.shared.election, option.hard_ttl()).await?;
        self.shared.call_election(&mut election, &request, vote, time_left).await
    }

    /// Sends a heartbeat, and waits for its response.
    ///
    /// openraft sends one heartbeat at a time, so a read would wait for the periodic one in flight,
    /// which cannot confirm it. That heartbeat therefore fails early, and its response is recorded
    /// while the next one is on its way (protocol C8).
    async fn heartbeat(&mut self, rpc: &Append, option: RPCOption) -> AppendOutcome {
        let sent = self.check_and_describe(rpc)?;
        let request = message::encode_heartbeat(rpc, self.connection.contacts.report());
        let shared = self.shared.clone();
        let (mut connection, time_left) = lock_within(&shared.heartbeat, option.hard_ttl()).await?;

        // The peer must not seem silent, so two heartbeats in a row are never cut short.
        if let Some(overtaken) = self.overtaken.take()
            && connection.outstanding() == 1
        {
            let deadline = Instant::now() + time_left;
            let time_left = || deadline.saturating_duration_since(Instant::now());
            connection.send(&request, time_left()).await?;

            // Only the later response counts for openraft.
            if let Ok(response) = connection.receive(1, &overtaken.vote, time_left()).await {
                let _ = self.handle_heartbeat_response(&overtaken, response);
            }
            let response = connection.receive(0, &rpc.vote, time_left()).await?;
            return self.handle_heartbeat_response(&sent, response);
        }

        let is_alone = connection.outstanding() == 0 && !connection.is_closed();
        let delays_round = |began: &Option<Instant>| *began > Some(sent.sent_at);
        let is_in_the_way = async { self.delayed_round.wait_for(delays_round).await.is_ok() };
        let response = tokio::select! {
            biased;
            response = connection.call(&request, &rpc.vote, time_left) => response?,
            true = is_in_the_way, if is_alone => {
                self.overtaken = Some(sent);
                return Err(network_error("a read needs a later heartbeat"));
            }
        };
        self.handle_heartbeat_response(&sent, response)
    }

    /// Records what the response to a heartbeat says about the peer's disk and its distance.
    fn handle_heartbeat_response(
        &self,
        sent: &SentAppend,
        response: RaftResponse,
    ) -> AppendOutcome {
        let (response, stall_ms) = match response {
            // openraft uses a heartbeat response only as proof of its leadership.
            RaftResponse::Alive { stall_ms } => {
                (RaftResponse::Append(AppendResponse::Success), stall_ms)
            }
            response => (response, 0),
        };

        self.connection.contacts.heard_stall(self.connection.peer, Duration::from_millis(stall_ms));
        self.shared.round_trip().record(sent.sent_at.elapsed());
        self.handle_response(sent, response)
    }

    /// Checks a request, and returns the facts that are needed to interpret its response.
    fn check_and_describe(&self, rpc: &Append) -> Result<SentAppend, CallError> {
        // If this node has just been deposed, openraft can build a request with the next leader's
        // commit index. Such a request must not be sent (see `check_append`).
        validate::check_append(rpc).map_err(network_error)?;

        if !rpc.entries.is_empty() && self.slow_followers.includes(rpc.prev_log_id) {
            return Err(too_far_behind(self.connection.peer));
        }

        Ok(SentAppend {
            vote: rpc.vote,
            previous: rpc.prev_log_id,
            last: rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id),
            // Look this up now, and not when the response arrives. The peer may rightly report a
            // conflict, and then acknowledge the entry over another connection.
            is_previous_acknowledged: self.acknowledged.covers(&rpc.vote, rpc.prev_log_id),
            bytes: 0,
            sent_at: Instant::now(),
        })
    }

    /// Records a follower's response, and converts it for openraft.
    fn handle_response(&self, sent: &SentAppend, response: RaftResponse) -> AppendOutcome {
        let RaftResponse::Append(response) = response else { return Err(unexpected_response()) };

        let peer = self.connection.peer;
        let result = match (response, sent.previous) {
            (AppendResponse::HigherVote(vote), _) => return Ok(Err(AppendError::HigherVote(vote))),

            // The follower is behind, or has the entries of another leader.
            (AppendResponse::Conflict(hint), Some(log_id)) if !sent.is_previous_acknowledged => {
                Err(AppendError::Conflict { log_id, hint: hint.map(ConflictHint::new) })
            }

            // The follower lacks an entry that it has acknowledged, so it runs on an older copy of
            // its data directory (protocol T9).
            (AppendResponse::Conflict(_), _) => {
                self.connection.transport.reject(peer, &older_copy(peer));
                return Err(network_error("the peer has lost log entries that it acknowledged"));
            }

            (AppendResponse::Success, _) => {
                // A follower may respond to a heartbeat without checking its log.
                if self.connection.purpose != Purpose::Heartbeat {
                    self.acknowledged.record(&sent.vote, sent.last);
                }
                Ok(sent.last)
            }
        };

        // Even a conflict shows that the peer accepts this node as its leader.
        self.connection.contacts.heard_follower(peer);
        self.connection.transport.note_message(peer, Direction::Outgoing, sent.bytes);
        Ok(result)
    }

    /// Sends a snapshot piece by piece, and returns once the follower has installed it.
    async fn send_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse<TypeConfig>, CallError> {
        let pieces = snapshot.snapshot.pieces();
        let last = snapshot.meta.last_log_id;

        // Only the last frame gets a response. The loop therefore sends the announcement and all
        // pieces but the last, which it leaves in `frame`.
        let mut frame =
            message::encode_small(&SmallRequest::Snapshot { vote, meta: snapshot.meta, pieces });
        for number in 0..pieces {
            self.send_snapshot_frame(&frame).await?;
            let piece = snapshot.snapshot.read_piece(number).await.map_err(network_error)?;
            frame = message::encode_piece(&piece);
        }

        let response = self.connection.call(&frame, &vote, SNAPSHOT_TIMEOUT).await?;
        let RaftResponse::Snapshot(response) = response else { return Err(unexpected_response()) };
        self.acknowledged.record(&vote, last);
        self.slow_followers.note_snapshot();
        Ok(response)
    }

    /// Sends a frame that gets no response, so the connection must not count it as outstanding.
    async fn send_snapshot_frame(&mut self, frame: &[u8]) -> Result<(), CallError> {
        let transport = self.connection.transport.clone();
        let peer = self.connection.peer;

        let sending =
            async { self.connection.open().await?.writer.send(frame).await.map_err(network_error) };
        match timeout(REPLICATION_TIMEOUT, transport.observe(peer, sending)).await {
            Ok(result) => result,
            Err(_) => Err(unreachable_peer("timed out sending the snapshot to the peer")),
        }
    }
}

/// A stream of AppendEntries requests that do not wait for earlier responses (protocol C20).
///
/// - The window holds exactly the requests that were sent and have no response yet. Responses
///   arrive in order, so the next one belongs to the oldest request.
/// - A pipeline must be dropped after any outcome other than a success. Its requests therefore all
///   use one connection, which counts those that are left as abandoned.
struct Pipeline<'c> {
    client: &'c mut PeerClient,
    requests: Fuse<BoxStream<'static, Append>>,
    window: SendWindow,
    last_response: Instant,
}

impl<'c> Pipeline<'c> {
    fn new(client: &'c mut PeerClient, requests: BoxStream<'static, Append>) -> Self {
        client.connection.close_if_congested();
        client.shared.take_replication(&mut client.connection);

        let window = SendWindow::new(client.shared.round_trip().estimate());
        Self { client, requests: requests.fuse(), window, last_response: Instant::now() }
    }

    /// Sends requests until the next response arrives. Returns `None` after the last response.
    async fn next_outcome(&mut self) -> Result<Option<AppendResult<TypeConfig>>, CallError> {
        loop {
            // With nothing in flight, there is no response to wait for.
            let Some(oldest) = self.window.oldest() else {
                let Some(request) = self.requests.next().await else { return Ok(None) };
                self.send(request).await?;
                continue;
            };

            // Take the next request only when the window allows it. openraft builds the request at
            // that moment, so it has all entries that have arrived during the wait.
            let next_request = async {
                let delay = self.window.delay(Instant::now())?;
                if !delay.is_zero() {
                    sleep(delay).await;
                }
                self.requests.next().await
            };

            // The follower handles requests in order, so a request's timeout starts only when the
            // one before it has its response.
            let waited = oldest.sent_at.max(self.last_response).elapsed();
            let time_left = REPLICATION_TIMEOUT.saturating_sub(waited);
            let later_count = self.window.later_count();

            tokio::select! {
                biased;
                response = self.client.connection.receive(later_count, &oldest.vote, time_left) => {
                    self.last_response = Instant::now();
                    let round_trip = self.client.shared.round_trip().estimate();
                    self.window.complete(round_trip, self.last_response);
                    return self.client.handle_response(&oldest, response?).map(Some);
                }
                () = self.client.slow_followers.wait_until_too_far_behind(oldest.previous) => {
                    return Err(too_far_behind(self.client.connection.peer));
                }
                Some(request) = next_request => self.send(request).await?,
            }
        }
    }

    async fn send(&mut self, request: Append) -> Result<(), CallError> {
        let mut sent = self.client.check_and_describe(&request)?;
        let encoded = message::encode_append(&request);
        sent.bytes = encoded.len();

        // If other requests are in flight, this response is read only after they have succeeded.
        // By then the follower has acknowledged the entry that this request builds on.
        if self.window.oldest().is_some() {
            sent.is_previous_acknowledged = true;
        }

        let oldest = self.window.oldest().unwrap_or(sent);
        tokio::select! {
            biased;
            result = self.client.connection.send(&encoded, REPLICATION_TIMEOUT) => result?,
            () = self.client.slow_followers.wait_until_too_far_behind(oldest.previous) => {
                return Err(too_far_behind(self.client.connection.peer));
            }
        }

        self.window.push(sent);
        debug_assert!(
            (self.window.later_count() as usize) < REQUESTS_MAX,
            "{} requests follow the oldest one, which overfills the window",
            self.window.later_count()
        );
        Ok(())
    }
}

/// Drops a request that carries only a commit index if the next request follows immediately.
///
/// After each commit, openraft sends the new commit index in a request without entries. Under a
/// steady write load, the next entries follow within a moment and carry that index too, so waiting
/// for them halves the number of messages (protocol C9).
fn piggyback_commits(requests: impl Stream<Item = Append> + Unpin) -> impl Stream<Item = Append> {
    stream::unfold(
        (requests.fuse(), UNDELAYED_COMMITS),
        |(mut requests, undelayed_left)| async move {
            let request = requests.next().await?;
            if !request.entries.is_empty() {
                return Some((request, (requests, undelayed_left)));
            }

            // When writes are rare, a delay would save nothing, and only hold the followers back.
            if undelayed_left > 0 {
                return Some((request, (requests, undelayed_left - 1)));
            }

            // Keep the later of two requests, never the earlier. openraft takes a response as proof
            // that this node still led when the request was built, and linearizable reads rely on
            // that.
            match timeout(COMMIT_DELAY, requests.next()).await {
                Ok(Some(next)) => Some((next, (requests, 0))),
                Ok(None) | Err(_) => Some((request, (requests, UNDELAYED_COMMITS))),
            }
        },
    )
}

/// Returns the error after which openraft stops sending entries to a follower, and purges them.
fn too_far_behind(peer: NodeId) -> CallError {
    tracing::warn!(peer, "the follower cannot keep up with the log, so it gets a snapshot");
    network_error("the follower is too far behind")
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotData;

    async fn append_entries(&mut self, rpc: Append, option: RPCOption) -> AppendOutcome {
        if self.connection.purpose == Purpose::Heartbeat {
            return self.heartbeat(&rpc, option).await;
        }

        let mut pipeline = Pipeline::new(self, stream::iter([rpc]).boxed());
        pipeline.next_outcome().await?.ok_or_else(unexpected_response)
    }

    fn stream_append<'s, S: Stream<Item = Append> + OptionalSend + Unpin + 'static>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendOutcome>, CallError>> {
        if self.connection.purpose == Purpose::Heartbeat {
            return stream_append_sequential(self, requests, option);
        }

        // The stream ends after the first outcome that is not a success, as the pipeline requires.
        let pipeline = Pipeline::new(self, piggyback_commits(requests).boxed());
        let outcomes = stream::unfold(Some(pipeline), async |pipeline| {
            let mut pipeline = pipeline?;
            match pipeline.next_outcome().await.transpose()? {
                success @ Ok(Ok(_)) => Some((success, Some(pipeline))),
                failure => Some((failure, None)),
            }
        });
        Box::pin(std::future::ready(Ok(outcomes.boxed())))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, CallError> {
        let vote = rpc.vote;
        let response = self.call_election(&SmallRequest::Vote(rpc.into()), &vote, option).await?;
        let RaftResponse::Vote(response) = response else { return Err(unexpected_response()) };

        // A granted vote counts as contact with a follower. Otherwise a new leader would seem to
        // lack a majority until its first heartbeats return.
        if response.vote_granted {
            self.connection.contacts.heard_follower(self.connection.peer);
        }
        Ok(response)
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, CallError> {
        // Do not queue pre-votes. They are retried anyway, and would delay the real vote request.
        let Ok(mut connection) = self.shared.election.try_lock() else {
            return Err(unreachable_peer("an earlier request still waits for this peer"));
        };

        let yield_count = self.connection.contacts.yield_count();
        let vote = rpc.vote;
        let request = message::encode_small(&SmallRequest::PreVote(rpc.into()));
        let time_limit = self.election_timeout;
        let response =
            self.shared.call_election(&mut connection, &request, &vote, time_limit).await?;

        // While it waited, this node may have let another candidate go first. Its own campaign
        // would then split the vote (protocol C13).
        if self.connection.contacts.yield_count() != yield_count {
            return Err(network_error("another candidate goes first"));
        }

        let RaftResponse::Vote(response) = response else { return Err(unexpected_response()) };
        Ok(response)
    }

    async fn transfer_leader(
        &mut self,
        mut request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, CallError> {
        let vote = *request.from_leader();
        let successor = *request.to_node_id();
        let transport = &self.connection.transport;
        let me = transport.identity().node;

        // A successor normally waits for the leader's last entry before it campaigns, but that
        // entry cannot arrive over a broken link. Skipping the wait is safe, because the voters
        // still compare their logs with the successor's.
        if transport.table().is_broken(me, successor) {
            let entry_to_wait_for = None;
            request = TransferLeaderRequest::new(vote, successor, entry_to_wait_for);
        }

        let response = self.call_election(&SmallRequest::Transfer(request), &vote, option).await?;
        let RaftResponse::Transfer(response) = response else { return Err(unexpected_response()) };
        Ok(response)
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
        if sent.is_err() {
            self.connection.close();
        }
        sent
    }
}
