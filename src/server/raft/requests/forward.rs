//! Forwards requests from a follower to the leader.
//!
//! A client may talk to any node, but only the leader can write, renew leases and confirm reads.
//! This file has both ends of the exchange: the [`Forwarder`] that sends, [`serve`] that receives,
//! and the messages between them. There is one connection to each peer, and one RPC carries the
//! requests of many clients:
//!
//! ```text
//! small commands ─▶ batcher ─┐
//! large commands ─▶ batcher ─┤   (timeout in ms, [request, ...], [admission, ...])
//! keep-alives ────▶ batcher ─┼─────────────────────────────────▶ leader
//! other requests ────────────┘ ◀──────── [result, ...] ─────────
//! ```
//!
//! A *client batch* differs from a batcher's batch, in that it is a single request in which one
//! client has sent several commands. Its response can be large, so the forwarder limits how many
//! such responses are outstanding. Their *weight* estimates their size.
//!
//! [`RpcError`] says what is known about a request that got no response. If it was never written to
//! the connection, it was definitely not executed. Otherwise its outcome is unknown.

use std::collections::BTreeMap;
use std::sync::{Arc, RwLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_api::{FailureReason, KeepAliveReply, LeaseId, NodeId, Rejection, committed};
use quorate_table::{Admission, COMMANDS_WEIGHT_MAX, CommandResult, Proposal};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::{Instant, timeout, timeout_at};

use super::batcher::{BatchLimits, Batcher};
use super::frozen::{Freeze, Frozen, Thaw};
use crate::cluster::{MembershipOutcome, MembershipRejection};
use crate::net::batch_timer::BatchTimer;
use crate::net::connection::Connection;
use crate::net::identity::Purpose;
use crate::net::rpc::{self, LateResponse, RpcClient, RpcError, RpcQueue};
use crate::net::transport::{DIAL_TIMEOUT, PeerTransport};
use crate::raft::election::contacts::Contacts;
use crate::registry::{CommandFailure, KeepAlive};

/// Maximum number of queued requests for one peer. Further requests are rejected as overloaded.
const QUEUE_LEN_MAX: usize = 16 * 1024;
/// The time for which keep-alives are collected into a batch under load.
pub const KEEP_ALIVE_SPACING_MS: u64 = 50;
/// Maximum number of lease ids and fencing tokens in one RPC or keep-alive round, unless a single
/// client sends more. An id has at most [`ID_LEN_MAX`](quorate_api::ID_LEN_MAX) bytes, so a request
/// stays far below the frame limit.
pub const IDS_MAX: usize = 10_000;
/// Maximum weight of the response to a client batch. One unit is the size of a result with the
/// largest possible metadata. The maximum amounts to 1 MiB of metadata and about as much other
/// data, so the response to one RPC stays far below the frame limit.
const RESPONSE_WEIGHT_MAX: usize = 128;
/// Maximum total weight of the outstanding responses to client batches. The leader closes a
/// connection with too many unread bytes, which would make the outcome of every request unknown.
const RESPONSE_WEIGHT_IN_FLIGHT_MAX: usize = 16 * RESPONSE_WEIGHT_MAX;

/// A request to the leader.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ForwardRequest {
    /// Proposes a command or a client batch for one log entry.
    Command { proposal: Proposal },
    /// Asks for the read index: the log index that a node must apply to serve a linearizable read.
    ReadIndex,
    /// Transfers the leadership to a node, or to the best-ranked voter if `to` is `None`. Other
    /// membership changes cannot be forwarded, because a compromised member could use that to
    /// remove all others.
    TransferLead { to: Option<NodeId> },
    /// Keeps leases alive.
    KeepAlive(#[serde(with = "Frozen")] KeepAlive),
    /// Asks how much time a lease has left, which only the leader knows.
    Lease(LeaseId),
}

/// The leader's response to a request that it has executed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ForwardReply {
    /// A position on the wire that cluster version 3 has used.
    Unused,
    /// The read index.
    Index(u64),
    /// The result of a leadership transfer.
    LeadDecided(Result<MembershipOutcome, MembershipRejection>),
    /// The result for each lease.
    KeptAlive {
        #[serde(with = "Frozen")]
        leases: Vec<Result<KeepAliveReply, Rejection>>,
        revision: u64,
    },
    /// A lease's remaining TTL, or `None` if it does not exist, along with the leader's read index.
    Lease { index: u64, left_ms: Option<u64> },
    /// The result of each command of a write.
    Applied(#[serde(with = "quorate_table::results")] Vec<CommandResult>),
}

/// The result of a request to the leader.
pub type ForwardResult = Result<ForwardReply, CommandFailure>;

/// The failure at a node that is not the leader. Nothing was applied, so try another node.
pub const NOT_LEADER: CommandFailure =
    CommandFailure::NotApplied(FailureReason::NotLeader { leader: None });

/// Returns the failure for a reply of the wrong type. That is a bug, and the command's outcome is
/// unknown.
pub fn unexpected_reply() -> CommandFailure {
    CommandFailure::Unknown(FailureReason::Internal(
        "the leader sent an unexpected response".into(),
    ))
}

impl ForwardRequest {
    /// Returns whether the request may be sent again after an attempt with an unknown outcome.
    pub fn is_idempotent(&self) -> bool {
        match self {
            ForwardRequest::ReadIndex | ForwardRequest::KeepAlive(_) | ForwardRequest::Lease(_) => {
                true
            }
            ForwardRequest::Command { .. } | ForwardRequest::TransferLead { .. } => false,
        }
    }

    /// Returns how much this request counts towards the limit of one RPC, which is
    /// [`COMMANDS_WEIGHT_MAX`] for commands and [`IDS_MAX`] for keep-alives.
    fn weight(&self) -> usize {
        match self {
            ForwardRequest::Command { proposal } => proposal.weight().max(self.response_weight()),
            ForwardRequest::KeepAlive(keep_alive) => count_ids(keep_alive),
            ForwardRequest::ReadIndex
            | ForwardRequest::TransferLead { .. }
            | ForwardRequest::Lease(_) => 1,
        }
    }

    /// Returns the weight of the response to a client batch, or 0 for other requests. Each command
    /// counts, because even a small one can be rejected with a result that has large metadata.
    fn response_weight(&self) -> usize {
        let ForwardRequest::Command { proposal } = self else { return 0 };
        proposal.batch_len().map_or(0, |len| len.min(RESPONSE_WEIGHT_MAX))
    }
}

/// Sends requests to peers. Clones share the connections.
#[derive(Clone)]
pub struct Forwarder {
    connections: Arc<Connections>,
    /// The response to an RPC waits for all of its commands, so a small command must not share one
    /// with a large command that queues at the leader (protocol C17).
    small_commands: Arc<RequestBatcher>,
    large_commands: Arc<RequestBatcher>,
    keep_alives: Arc<RequestBatcher>,
    /// One permit for each unit of [`RESPONSE_WEIGHT_IN_FLIGHT_MAX`].
    response_permits: Arc<Semaphore>,
}

/// Batches requests into RPCs.
type RequestBatcher = Batcher<QueuedRequest, Result<ForwardResult, RpcError>>;

/// A request that waits for the next RPC to its peer.
struct QueuedRequest {
    peer: NodeId,
    request: ForwardRequest,
    client: Option<Admission>,
    deadline: Instant,
}

/// The connections to the peers. Each peer has at most one running task, which owns its connection.
/// The tasks hold only weak references to this value, so that they end when it is dropped.
struct Connections {
    transport: PeerTransport,
    contacts: Arc<Contacts>,
    peers: RwLock<BTreeMap<NodeId, PeerHandle>>,
    /// Returns a member's address, or `None` for a node that is not a member.
    address: Box<dyn Fn(NodeId) -> Option<String> + Send + Sync>,
}

/// The handle of the task that owns the connection to one peer.
struct PeerHandle {
    /// Queues RPCs for the task.
    client: RpcClient,
    /// Makes the task dial without waiting for a request.
    dial_now: Arc<Notify>,
}

impl Forwarder {
    /// Creates a forwarder. `address` returns a member's address, and is called at each dial.
    pub fn new(
        transport: PeerTransport,
        contacts: Arc<Contacts>,
        address: impl Fn(NodeId) -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        let connections = Arc::new(Connections {
            transport,
            contacts,
            peers: RwLock::default(),
            address: Box::new(address),
        });
        let keep_alive_timer = BatchTimer::new(KEEP_ALIVE_SPACING_MS);

        Self {
            small_commands: connections.start_batcher(COMMANDS_WEIGHT_MAX, None),
            large_commands: connections.start_batcher(COMMANDS_WEIGHT_MAX, None),
            keep_alives: connections.start_batcher(IDS_MAX, Some(keep_alive_timer)),
            response_permits: Arc::new(Semaphore::new(RESPONSE_WEIGHT_IN_FLIGHT_MAX)),
            connections,
        }
    }

    /// Returns the number of queued requests, plus the weight of the outstanding batch results.
    #[cfg(any(test, feature = "injected-bugs"))]
    pub fn queued(&self) -> usize {
        let batchers = [&self.small_commands, &self.large_commands, &self.keep_alives];
        let results = RESPONSE_WEIGHT_IN_FLIGHT_MAX - self.response_permits.available_permits();
        results + batchers.iter().map(|batcher| batcher.queued()).sum::<usize>()
    }

    /// Opens the connection to a peer in the background, unless it is open.
    pub fn open(&self, peer: NodeId) {
        self.connections.with_peer(peer, |handle| handle.dial_now.notify_one());
    }

    /// Sends a request of this node's own, as [`ask_for`](Self::ask_for) does.
    pub async fn ask(
        &self,
        peer: NodeId,
        request: &ForwardRequest,
        deadline: Instant,
    ) -> Result<ForwardResult, RpcError> {
        self.ask_for(None, peer, request, deadline).await
    }

    /// Sends a client's request to this peer. The outer error means that no response has arrived,
    /// and the inner one that the peer has responded with a failure.
    pub async fn ask_for(
        &self,
        client: Option<Admission>,
        peer: NodeId,
        request: &ForwardRequest,
        deadline: Instant,
    ) -> Result<ForwardResult, RpcError> {
        let batcher = match request {
            ForwardRequest::Command { proposal } if proposal.is_large() => &self.large_commands,
            ForwardRequest::Command { .. } => &self.small_commands,
            ForwardRequest::KeepAlive(_) => &self.keep_alives,

            // Reads are already batched into rounds, and the other two requests are rare.
            ForwardRequest::ReadIndex
            | ForwardRequest::TransferLead { .. }
            | ForwardRequest::Lease(_) => {
                let results =
                    self.connections.send_rpc(peer, &[request], &[client], deadline).await?;
                return results.into_iter().next().ok_or(RpcError::Lost);
            }
        };

        // A client batch waits until few enough other responses are outstanding.
        let _permit = match request.response_weight() as u32 {
            0 => None,
            weight => {
                // Leave half of the time for the response.
                let time_limit = deadline.saturating_duration_since(Instant::now()) / 2;
                let permit = timeout(time_limit, self.response_permits.acquire_many(weight)).await;
                Some(permit.map_err(|_| RpcError::Overloaded)?)
            }
        };

        // A request that the full queue rejects has certainly not been sent. After a timeout, it
        // may have been.
        let queued = QueuedRequest { peer, request: request.clone(), client, deadline };
        match timeout_at(deadline, batcher.call(queued)).await {
            Ok(Ok(result)) => result,
            Ok(Err(CommandFailure::NotApplied(_))) => Err(RpcError::Overloaded),
            Ok(Err(CommandFailure::Unknown(_))) | Err(_) => Err(RpcError::Lost),
        }
    }
}

impl Connections {
    /// Starts a batcher whose batches are sent over these connections.
    fn start_batcher(
        self: &Arc<Self>,
        weight_max: usize,
        timer: Option<BatchTimer>,
    ) -> Arc<RequestBatcher> {
        let weight = |queued: &QueuedRequest| queued.request.weight();
        let limits = BatchLimits { weight, weight_max, timer };
        let connections = self.clone();
        Arc::new(Batcher::new(limits, move |batch| connections.clone().forward_all(batch)))
    }

    /// Sends consecutive requests for the same peer in one RPC. Returns a result for each request.
    async fn forward_all(
        self: Arc<Self>,
        batch: Vec<QueuedRequest>,
    ) -> Vec<Result<ForwardResult, RpcError>> {
        let mut responses = Vec::with_capacity(batch.len());

        // All requests go to the same peer, except during a leader change.
        for chunk in batch.chunk_by(|one, other| one.peer == other.peer) {
            let requests = chunk.iter().map(|queued| &queued.request).collect::<Vec<_>>();
            let clients = chunk.iter().map(|queued| queued.client).collect::<Vec<_>>();
            let deadline =
                chunk.iter().map(|queued| queued.deadline).max().expect("there is a call");

            match self.send_rpc(chunk[0].peer, &requests, &clients, deadline).await {
                Ok(results) => responses.extend(results.into_iter().map(Ok)),
                Err(error) => responses.extend(chunk.iter().map(|_| Err(error))),
            }
        }
        responses
    }

    /// Sends one RPC, and returns a result for each request.
    async fn send_rpc(
        self: &Arc<Self>,
        peer: NodeId,
        requests: &[&ForwardRequest],
        clients: &[Option<Admission>],
        deadline: Instant,
    ) -> Result<Vec<ForwardResult>, RpcError> {
        // The peers share no clock, so the deadline travels as a duration.
        let timeout_ms = deadline.saturating_duration_since(Instant::now()).as_millis() as u64;
        let client = self.with_peer(peer, |handle| handle.client.clone());
        let asking = client.ask(encode_requests(timeout_ms, requests, clients), deadline);
        let response = self.transport.observe(peer, asking).await?;

        match decode_results(&response) {
            Some(results) if results.len() == requests.len() => Ok(results),
            // The peer may have executed the requests, so their outcome is unknown.
            Some(_) | None => {
                tracing::warn!(peer, "the response to a forwarded request cannot be read");
                Err(RpcError::Lost)
            }
        }
    }

    /// Calls `work` with the handle for a peer, after starting the peer's task if none is running.
    fn with_peer<T>(self: &Arc<Self>, peer: NodeId, work: impl FnOnce(&PeerHandle) -> T) -> T {
        let peers = self.peers.read().expect("no panic while held");
        if let Some(handle) = peers.get(&peer)
            && handle.client.is_open()
        {
            return work(handle);
        }
        drop(peers);

        // Another thread may have started the task between the two locks.
        let mut peers = self.peers.write().expect("no panic while held");
        if !peers.get(&peer).is_some_and(|handle| handle.client.is_open()) {
            let (client, requests) = rpc::client(QUEUE_LEN_MAX);
            let dial_now = Arc::new(Notify::new());
            tokio::spawn(run_connection(Arc::downgrade(self), peer, requests, dial_now.clone()));
            peers.insert(peer, PeerHandle { client, dial_now });
        }
        work(&peers[&peer])
    }
}

/// Owns the connection to one peer, and opens it when a request is queued or `dial_now` is
/// notified. Returns when the [`Forwarder`] is dropped.
async fn run_connection(
    connections: Weak<Connections>,
    peer: NodeId,
    mut requests: RpcQueue,
    dial_now: Arc<Notify>,
) {
    loop {
        tokio::select! {
            has_clients = requests.wait() => if !has_clients { return },
            () = dial_now.notified() => {}
        }

        // Hold the strong reference only briefly. During a dial or a connection, it would keep this
        // task alive after the forwarder is dropped.
        let Some(strong) = connections.upgrade() else { return };
        let transport = strong.transport.clone();
        let contacts = strong.contacts.clone();
        let address = (strong.address)(peer);
        drop(strong);

        // Without a connection, the queued requests fail as not sent, and can be retried.
        let Some(address) = address else {
            requests.give_up();
            continue;
        };
        match timeout(DIAL_TIMEOUT, transport.dial(peer, &address, Purpose::Forward)).await {
            Ok(Ok(connection)) => {
                let on_response = move || contacts.heard(peer);
                requests.carry(connection, LateResponse::ClosesSilentConnection, on_response).await;
            }
            Ok(Err(_)) | Err(_) => requests.give_up(),
        }
    }
}

/// Encodes requests together with their timeout in milliseconds, and the admission of each one's
/// client. The admissions come last, where a node of protocol version 4 ignores them.
pub fn encode_requests(
    timeout_ms: u64,
    requests: &[&ForwardRequest],
    clients: &[Option<Admission>],
) -> Bytes {
    let mut bytes = postcard::to_stdvec(&(timeout_ms, requests)).expect("requests are plain data");
    if clients.iter().any(Option::is_some) {
        bytes = postcard::to_extend(clients, bytes).expect("admissions are plain data");
    }
    bytes.into()
}

/// Returns the arguments of [`encode_requests`], or `None` if the bytes are malformed.
pub fn decode_requests(bytes: &[u8]) -> Option<(u64, Vec<ForwardRequest>, Vec<Option<Admission>>)> {
    let ((timeout_ms, requests), rest): ((u64, Vec<_>), _) =
        postcard::take_from_bytes(bytes).ok()?;
    let clients = if rest.is_empty() {
        vec![None; requests.len()]
    } else {
        postcard::from_bytes(rest).ok()?
    };
    if clients.len() == requests.len() { Some((timeout_ms, requests, clients)) } else { None }
}

/// Encodes a response, which has a result for each request.
pub fn encode_results(results: &[ForwardResult]) -> Bytes {
    let results = Vec::from_iter(results.iter().map(|result| result.as_ref().map_err(Freeze)));
    postcard::to_stdvec(&results).expect("results are plain data").into()
}

/// Decodes a response. Its strings come from the leader's table, and are not validated again.
pub fn decode_results(bytes: &[u8]) -> Option<Vec<ForwardResult>> {
    let results: Vec<Result<_, _>> = committed::decode(|| postcard::from_bytes(bytes).ok())?;
    Some(results.into_iter().map(|result| result.map_err(|Thaw(failure)| failure)).collect())
}

/// Returns the number of lease ids and fencing tokens in a keep-alive.
pub fn count_ids(keep_alive: &KeepAlive) -> usize {
    keep_alive.leases.len() + keep_alive.tokens.len()
}

/// Serves forwarded requests concurrently. `respond` executes one request.
pub async fn serve<Respond, Responding>(
    accepted: mpsc::Receiver<Connection>,
    contacts: Arc<Contacts>,
    respond: Respond,
) where
    Respond: Fn(ForwardRequest, Option<Admission>, Instant) -> Responding
        + Clone
        + Send
        + Sync
        + 'static,
    Responding: Future<Output = ForwardResult> + Send + 'static,
{
    let serve_rpc = move |peer: NodeId, bytes: &[u8]| {
        contacts.heard(peer);
        let (timeout_ms, requests, clients) = decode_requests(bytes)?;
        let deadline = Instant::now() + Duration::from_millis(timeout_ms);

        // The requests run concurrently, so that the leader can combine them into one log entry or
        // one keep-alive round.
        let requests = requests.into_iter().zip(clients);
        let results =
            join_all(requests.map(|(request, client)| respond(request, client, deadline)));
        Some(async move { encode_results(&results.await) })
    };

    rpc::serve(accepted, serve_rpc).await;
}
