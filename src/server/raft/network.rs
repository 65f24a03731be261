//! The calling side of Raft: openraft's network over [`Links`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use openraft::OptionalSend;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use quorate_api::NodeId;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::disk_budget::DiskRoom;
use super::leadership::{Contacts, DISK_TIMEOUT};
use super::message::{self, ROOM_SINCE_VERSION, RaftResponse, SmallRequest};
use super::rpc;
use super::snapshot::{Snapshot, SnapshotData};
use super::trim::SlowFollowers;
use super::types::{ClusterMember, LogId, TypeConfig, Vote};
use crate::net::link::Link;
use crate::net::links::{Links, Purpose, older_copy};

/// Longer than a slow `fdatasync` takes: a follower answers when the entries are on its disk. With
/// a shorter timeout, a slow disk would look like a dead peer and be sent everything again.
const REPLICATION_TIMEOUT: Duration = DISK_TIMEOUT;
/// A follower answers when the snapshot is on its disk.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which a dial is given up and begun again.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Abandoned requests that may still be answered. With more of them the connection is opened anew.
const OWED_MAX: u32 = 1;
/// Time that a new commit index waits for entries to travel with.
const COMMIT_DELAY: Duration = Duration::from_millis(1);
/// Commit indexes that are sent at once, at the start and after one has waited in vain.
const PROMPT_COMMITS: u32 = 32;

type Append = AppendEntriesRequest<TypeConfig>;
type CallError = RPCError<TypeConfig>;

/// A connection that carries one request at a time. It is opened when needed.
pub struct PeerConnection {
    links: Links,
    contacts: Arc<Contacts>,
    peer: NodeId,
    addr: String,
    purpose: Purpose,
    /// Used only through `&mut`. The lock is there because openraft requires `Sync`.
    link: Option<std::sync::Mutex<Link>>,
    /// At most one dial. It outlives the call that began it, because a dial may take longer than a
    /// heartbeat may.
    dialling: JoinSet<Result<Link, String>>,
    /// Number of answers to come for requests that nobody waits for. Answers come in order, so
    /// these are skipped.
    owed: u32,
}

impl PeerConnection {
    fn new(factory: &NetworkFactory, peer: NodeId, addr: &str, purpose: Purpose) -> Self {
        let links = factory.links.clone();
        let contacts = factory.contacts.clone();
        Self {
            links,
            contacts,
            peer,
            addr: addr.to_owned(),
            purpose,
            link: None,
            dialling: JoinSet::new(),
            owed: 0,
        }
    }

    /// Sends a request under this vote, and returns the answer. Cancelling loses only the answer.
    async fn call(
        &mut self,
        request: &[u8],
        vote: &Vote,
        time_limit: Duration,
    ) -> Result<RaftResponse, CallError> {
        if self.owed > OWED_MAX {
            self.link = None;
        }
        self.begin_dial();
        // An older connection may have died with the peer's last run. Snapshots are not sent again:
        // on a new connection their first pieces would be missing.
        let perhaps_dead = self.link.is_some() && self.purpose != Purpose::Snapshot;
        let exchange = async {
            match self.exchange(request).await {
                Err(_) if perhaps_dead => {
                    self.link = None;
                    self.exchange(request).await
                }
                result => result,
            }
        };
        match timeout(time_limit, exchange).await {
            Ok(Ok(RaftResponse::Refused(why))) => Err(failed(why)),
            Ok(Ok(mut answer)) => {
                rpc::check_response(&mut answer, self.peer, vote).map(|()| answer).map_err(|why| {
                    tracing::warn!(peer = self.peer, "a Raft answer is refused: {why}");
                    failed(why)
                })
            }
            Ok(Err(e)) => {
                self.link = None;
                Err(e)
            }
            Err(_) => Err(RPCError::Unreachable(Unreachable::from_string(format!(
                "no answer within {time_limit:?}"
            )))),
        }
    }

    async fn exchange(&mut self, request: &[u8]) -> Result<RaftResponse, CallError> {
        let link = self.open().await?;
        // If this is cancelled in the middle of a frame, the writer refuses more, and the next call
        // opens a new connection.
        link.writer.send(request).await.map_err(failed)?;
        self.owed += 1;
        self.answer().await
    }

    /// Returns the answer to the last request.
    async fn answer(&mut self) -> Result<RaftResponse, CallError> {
        let Some(Ok(link)) = self.link.as_mut().map(std::sync::Mutex::get_mut) else {
            return Err(failed("the connection is gone"));
        };
        loop {
            let bytes = tokio::select! {
                biased;
                received = link.reader.recv() => received.map_err(failed)?,
                // A peer that loses power closes no connection, and the timeouts are long.
                () = self.contacts.restarted(self.peer, link.peer_run) => {
                    return Err(failed("the peer has restarted"));
                }
            };
            self.contacts.heard(self.peer);
            let Some(owed) = self.owed.checked_sub(1) else { return Err(unexpected()) };
            self.owed = owed;
            if owed == 0 {
                return match message::decode_response(&bytes).map_err(failed)? {
                    RaftResponse::WithRoom(room, response) => {
                        self.contacts.heard_room(self.peer, room);
                        Ok(*response)
                    }
                    response => Ok(response),
                };
            }
        }
    }

    /// Begins a dial, unless there is a connection or a dial is under way.
    fn begin_dial(&mut self) {
        // The error of a dial that nobody waited for says nothing about the present.
        if let Some(Ok(Ok(link))) = self.dialling.try_join_next() {
            self.use_link(link);
        }
        if self.link.is_none() && self.dialling.is_empty() {
            let links = self.links.clone();
            let peer = self.peer;
            let addr = self.addr.clone();
            let purpose = self.purpose;
            self.dialling.spawn(async move {
                let dialled = timeout(DIAL_TIMEOUT, links.dial(peer, &addr, purpose)).await;
                dialled.map_err(|e| e.to_string())?.map_err(|e| e.to_string())
            });
        }
    }

    fn use_link(&mut self, link: Link) {
        self.contacts.note_incarnation(self.peer, link.peer_run);
        // The peer has gone back to a release that would never correct its last report.
        if link.version < ROOM_SINCE_VERSION {
            self.contacts.heard_room(self.peer, DiskRoom::UNLIMITED);
        }
        self.link = Some(std::sync::Mutex::new(link));
        self.owed = 0;
    }

    async fn open(&mut self) -> Result<&mut Link, CallError> {
        self.begin_dial();
        if self.link.is_none() {
            let dialled = self.dialling.join_next().await.expect("a dial is under way");
            let link = dialled.unwrap_or_else(|e| Err(e.to_string()));
            let link = link.map_err(|why| RPCError::Unreachable(Unreachable::from_string(why)))?;
            self.use_link(link);
        }
        Ok(self.link.as_mut().expect("just opened").get_mut().expect("never locked"))
    }
}

/// The last entry that a peer has acknowledged under one leadership. openraft relies on the peer's
/// log never going back behind it, and this is checked here.
#[derive(Clone, Default)]
struct AcknowledgedEntry(Arc<std::sync::Mutex<(u64, Option<LogId>)>>);

impl AcknowledgedEntry {
    /// Notes that the peer has this entry.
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

/// The connections to one peer that all its clients share: openraft makes a new client for every
/// election and every leadership.
struct SharedConnections {
    addr: String,
    election: Mutex<PeerConnection>,
    heartbeat: Mutex<PeerConnection>,
}

impl SharedConnections {
    /// Dials for heartbeats while this node is still a candidate. A dial takes several round trips,
    /// and voters that hear nothing of the winner for so long elect another one.
    fn prepare_to_lead(&self) {
        if let Ok(mut heartbeat) = self.heartbeat.try_lock() {
            heartbeat.begin_dial();
        }
    }
}

/// Makes openraft's connections.
pub struct NetworkFactory {
    links: Links,
    contacts: Arc<Contacts>,
    shared: BTreeMap<NodeId, Arc<SharedConnections>>,
    acknowledged: BTreeMap<NodeId, AcknowledgedEntry>,
    slow_followers: Arc<SlowFollowers>,
    election_timeout: Duration,
}

impl NetworkFactory {
    pub fn new(links: Links, contacts: Arc<Contacts>, election_timeout: Duration) -> Self {
        Self {
            links,
            contacts,
            shared: Default::default(),
            acknowledged: Default::default(),
            slow_followers: Default::default(),
            election_timeout,
        }
    }

    /// Returns the record of followers that get a snapshot in place of the log.
    pub fn slow_followers(&self) -> Arc<SlowFollowers> {
        self.slow_followers.clone()
    }

    fn client(&mut self, peer: NodeId, node: &ClusterMember, purpose: Purpose) -> PeerClient {
        let known = self.shared.get(&peer).filter(|shared| shared.addr == node.addr).cloned();
        let shared = known.unwrap_or_else(|| {
            let new = |purpose| Mutex::new(PeerConnection::new(self, peer, &node.addr, purpose));
            let election = new(Purpose::Election);
            let heartbeat = new(Purpose::Heartbeat);
            Arc::new(SharedConnections { addr: node.addr.clone(), election, heartbeat })
        });
        self.shared.insert(peer, shared.clone());
        let connection = PeerConnection::new(self, peer, &node.addr, purpose);
        let acknowledged = self.acknowledged.entry(peer).or_default().clone();
        let slow_followers = self.slow_followers.clone();
        let election_timeout = self.election_timeout;
        PeerClient { connection, shared, acknowledged, slow_followers, election_timeout }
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
    /// Sends a message whose answer waits for the peer's disk. openraft limits the whole call.
    async fn elect(
        &mut self,
        request: &SmallRequest,
        vote: &Vote,
        option: RPCOption,
    ) -> Result<RaftResponse, CallError> {
        self.shared
            .election
            .lock()
            .await
            .call(&message::encode_small(request), vote, option.hard_ttl())
            .await
    }

    /// Sends a heartbeat, and notes what the answer says about the peer's disk.
    async fn heartbeat(
        &mut self,
        rpc: &Append,
        option: RPCOption,
    ) -> Result<RaftResponse, CallError> {
        let contacts = self.connection.contacts.clone();
        let peer = self.connection.peer;
        let mut connection = self.shared.heartbeat.lock().await;
        let request = message::encode_heartbeat(rpc, contacts.report());
        let (response, stall_ms) =
            match connection.call(&request, &rpc.vote, option.hard_ttl()).await? {
                // openraft takes the answer to a heartbeat only as proof that it leads.
                RaftResponse::Alive { stall_ms } => {
                    (RaftResponse::Append(AppendEntriesResponse::Success), stall_ms)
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
                    "the peer does not take the snapshot",
                ))
            };
            timeout(REPLICATION_TIMEOUT, sending).await.map_err(late)??;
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

/// Drops a request that has only a commit index if the next request follows at once. This halves
/// the messages of a steady writer (protocol C9).
fn piggyback_commits(requests: impl Stream<Item = Append> + Unpin) -> impl Stream<Item = Append> {
    stream::unfold((requests.fuse(), PROMPT_COMMITS), |(mut requests, mut prompt)| async move {
        let mut request = requests.next().await?;
        if request.entries.is_empty() && prompt > 0 {
            prompt -= 1;
        } else if request.entries.is_empty() {
            // Always send the last request taken: openraft counts an answer as proof that it led
            // when it made that request, and reads rely on this.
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
    tracing::warn!(peer, "takes the log more slowly than it grows: it gets a snapshot");
    failed("the follower is too far behind")
}

fn unexpected() -> CallError {
    failed("the answer is to another question")
}

fn failed(why: impl ToString) -> CallError {
    RPCError::Network(NetworkError::from_string(why))
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: Append,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, CallError> {
        rpc::check_append(&rpc).map_err(failed)?;
        if !rpc.entries.is_empty() && self.slow_followers.includes(rpc.prev_log_id) {
            return Err(too_far_behind(self.connection.peer));
        }
        // Before the request: the peer may get the entry over another connection after it answered.
        let was_acknowledged = self.acknowledged.covers(&rpc.vote, rpc.prev_log_id);
        let response = match self.connection.purpose {
            Purpose::Heartbeat => self.heartbeat(&rpc, option).await?,
            _ => {
                let peer = self.connection.peer;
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
        match response {
            RaftResponse::Append(AppendEntriesResponse::Conflict) if was_acknowledged => {
                self.connection
                    .links
                    .refuse(self.connection.peer, &older_copy(self.connection.peer));
                Err(failed(
                    "the peer's log has gone back behind what it has acknowledged".to_owned(),
                ))
            }
            RaftResponse::Append(response) => {
                if !matches!(response, AppendEntriesResponse::HigherVote(_)) {
                    self.connection.contacts.heard_follower(self.connection.peer);
                }
                // A heartbeat is also answered without a look at the log.
                if response.is_success() && self.connection.purpose != Purpose::Heartbeat {
                    self.acknowledged.note(
                        &rpc.vote,
                        rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id),
                    );
                }
                Ok(response)
            }
            _ => Err(unexpected()),
        }
    }

    fn stream_append<'s, S: Stream<Item = Append> + OptionalSend + Unpin + 'static>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<StreamAppendResult<TypeConfig>, CallError>>, CallError>,
    > {
        stream_append_sequential(self, piggyback_commits(requests).boxed(), option)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, CallError> {
        let vote = rpc.vote;
        self.shared.prepare_to_lead();
        match self.elect(&SmallRequest::Vote(rpc), &vote, option).await? {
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
        // Pre-votes are repeated. In a queue they would delay the vote that follows them.
        let busy = |_| {
            RPCError::Unreachable(Unreachable::from_string(
                "an earlier request still waits for this peer",
            ))
        };
        let mut connection = self.shared.election.try_lock().map_err(busy)?;
        let ways_given = self.connection.contacts.ways_given();
        let request = message::encode_small(&SmallRequest::PreVote(rpc));
        match connection.call(&request, &vote, self.election_timeout).await? {
            _ if self.connection.contacts.ways_given() != ways_given => {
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
        // Half a snapshot must not be followed by another one on the same connection.
        sent.inspect_err(|_| self.connection.link = None)
    }
}
