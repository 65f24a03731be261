//! Requests and responses, multiplexed over one connection.
//!
//! Many callers share a connection, and a slow request must not delay the others. Each request
//! therefore gets an id, which the response repeats. Responses may arrive in any order:
//!
//! ```text
//! | id: u64, little-endian | payload |
//! ```
//!
//! On the client side, [`RpcClient::ask`] puts a request into an [`RpcQueue`]. One task owns the
//! queue and the connection, and sends the requests in batches. A caller that gets no response must
//! know whether a retry could execute its request twice, so each request has a state:
//!
//! ```text
//! QUEUED --> SENT         a response, or else RpcError::Lost: it may have been executed
//!    |
//!    +-----> WITHDRAWN    RpcError::NotSent: it is safe to retry
//! ```
//!
//! On the server side, [`serve`] runs a task for each request. It bounds the bytes of the requests
//! in progress and of the unwritten responses, so that a peer cannot exhaust this node's memory
//! (protocol T7).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use quorate_api::NodeId;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout, timeout_at};

use super::connection::{Connection, ConnectionReader, ConnectionWriter, FRAME_LEN_MAX};
use super::identity::Purpose;
use super::transport::{DIAL_TIMEOUT, PeerTransport};
use crate::panics::contained;

const ID_LEN: usize = 8;
const PAYLOAD_LEN_MAX: usize = FRAME_LEN_MAX - ID_LEN;
/// Maximum number of requests or responses in one write.
const BATCH_LEN_MAX: usize = 256;
/// Maximum number of responses that are queued for one connection.
const RESPONSES_MAX: usize = 1_024;
/// Maximum bytes of responses that a peer may leave unread before its connection is closed.
const UNREAD_BYTES_MAX: usize = 4 * FRAME_LEN_MAX;
/// Maximum bytes of requests from one connection that are processed concurrently. Further requests
/// wait in the socket.
const IN_PROGRESS_BYTES_MAX: usize = 2 * FRAME_LEN_MAX;
/// A request counts as at least this many bytes towards [`IN_PROGRESS_BYTES_MAX`], because its task
/// takes memory too.
const REQUEST_COST_MIN: usize = 4 * 1_024;
/// The time between two checks for responses that are overdue: past their request's deadline.
const OVERDUE_CHECK_PERIOD: Duration = Duration::from_millis(200);
/// An overdue response closes the connection only after this long without any response. With a
/// shorter time, one caller's short deadline would fail the requests of all callers.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why a request got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RpcError {
    /// The request was not sent, and never will be.
    NotSent,
    /// Like [`NotSent`](Self::NotSent), because the queue is full or the request exceeds a frame.
    Overloaded,
    /// The request may have arrived.
    Lost,
}

/// The effect of an overdue response on the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LateResponse {
    /// The connection is closed if no other response has arrived for a second.
    ClosesSilentConnection,
    /// The connection is closed in any case. That discards a request which is stuck behind a
    /// partition, and which would otherwise arrive long after its deadline.
    ClosesConnection,
}

/// Sends requests to one peer. Clones share the connection.
#[derive(Clone)]
pub struct RpcClient {
    queue: mpsc::Sender<Arc<Request>>,
}

/// The queued requests of an [`RpcClient`], read by the task that owns the connection.
pub struct RpcQueue {
    queue: mpsc::Receiver<Arc<Request>>,
    /// The request that [`wait`](Self::wait) has taken from the queue. It is sent first.
    first: Option<Arc<Request>>,
}

// The states of a request.
const QUEUED: u8 = 0;
const SENT: u8 = 1;
const WITHDRAWN: u8 = 2;

/// A request, which its caller shares with the task that owns the connection.
///
/// A request leaves the state `QUEUED` exactly once, in an atomic step. The task moves it to `SENT`
/// before writing it, and a caller that gives up moves it to `WITHDRAWN`. Whichever comes second
/// fails, so a request that is reported as [`RpcError::NotSent`] never reaches the peer.
struct Request {
    payload: Bytes,
    deadline: Instant,
    state: AtomicU8,
    /// The channel to the caller, until a result has been sent.
    response: Mutex<Option<oneshot::Sender<Result<Bytes, RpcError>>>>,
}

impl Request {
    /// Passes the result to the caller. Only the first result counts.
    fn finish(&self, result: Result<Bytes, RpcError>) {
        if let Some(response) = self.response.lock().expect("no panic while held").take() {
            let _ = response.send(result);
        }
    }

    /// Moves the request from `QUEUED` to another state. Returns false if it is no longer `QUEUED`.
    fn try_leave_queue(&self, to: u8) -> bool {
        self.state.compare_exchange(QUEUED, to, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    /// Fails the request with [`RpcError::NotSent`], if it is still queued.
    fn withdraw(&self) {
        if self.try_leave_queue(WITHDRAWN) {
            self.finish(Err(RpcError::NotSent));
        }
    }
}

/// Returns a client, and the queue in which its requests wait for a connection. Requests beyond
/// `queue_len_max` fail with [`RpcError::Overloaded`].
pub fn client(queue_len_max: usize) -> (RpcClient, RpcQueue) {
    let (sender, queue) = mpsc::channel(queue_len_max);
    (RpcClient { queue: sender }, RpcQueue { queue, first: None })
}

impl RpcClient {
    /// Returns whether there is still a task that takes requests.
    pub fn is_open(&self) -> bool {
        !self.queue.is_closed()
    }

    /// Sends a request and returns its response. Dropping the future does not withdraw the request.
    pub async fn ask(&self, payload: Bytes, deadline: Instant) -> Result<Bytes, RpcError> {
        if payload.len() > PAYLOAD_LEN_MAX {
            return Err(RpcError::Overloaded);
        }

        let (response, responded) = oneshot::channel();
        let state = AtomicU8::new(QUEUED);
        let request =
            Arc::new(Request { payload, deadline, state, response: Mutex::new(Some(response)) });
        if self.queue.try_send(request.clone()).is_err() {
            return Err(RpcError::Overloaded);
        }

        if let Ok(Ok(result)) = timeout_at(deadline, responded).await {
            return result;
        }

        // No response came in time. The outcome is certain only if the request can be withdrawn.
        let is_withdrawn = request.try_leave_queue(WITHDRAWN);
        if is_withdrawn { Err(RpcError::NotSent) } else { Err(RpcError::Lost) }
    }
}

impl RpcQueue {
    /// Waits for a request. Returns false if all clients have been dropped.
    pub async fn wait(&mut self) -> bool {
        while self.first.is_none() {
            let Some(request) = self.queue.recv().await else { return false };
            if request.state.load(Ordering::Acquire) == QUEUED {
                self.first = Some(request);
            }
        }
        true
    }

    /// Fails all queued requests, because there is no connection.
    pub fn give_up(&mut self) {
        if let Some(first) = self.first.take() {
            first.withdraw();
        }
        while let Ok(request) = self.queue.try_recv() {
            request.withdraw();
        }
    }

    /// Sends the queued requests over a connection until it breaks, an overdue response closes it,
    /// or all clients are dropped. Calls `on_response` for each response. Requests that are still
    /// in the queue afterwards wait for the next connection.
    pub async fn carry(
        &mut self,
        connection: Connection,
        late: LateResponse,
        on_response: impl Fn() + Send + 'static,
    ) {
        let in_flight = Arc::new(Mutex::new(InFlight {
            requests: BTreeMap::new(),
            last_response: Instant::now(),
        }));

        // Responses are read by another task, so that they arrive even while a write is blocked.
        let Connection { reader, mut writer, .. } = connection;
        let mut reading = JoinSet::new();
        reading.spawn(read_responses(reader, on_response, in_flight.clone()));

        let mut batch = self.first.take().into_iter().collect::<Vec<_>>();
        let mut overdue_check = interval(OVERDUE_CHECK_PERIOD);
        overdue_check.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_id = 0;

        loop {
            let sent = send_batch(&mut writer, &mut batch, &mut last_id, &in_flight).await;
            if sent.is_err() {
                break;
            }

            // Wait for more requests, for the connection to break, or for the next check of overdue
            // responses. A count of 0 means that all clients have been dropped.
            let is_awaiting = !in_flight.lock().expect("no panic while held").requests.is_empty();
            tokio::select! {
                count = self.queue.recv_many(&mut batch, BATCH_LEN_MAX) => if count == 0 { break },
                _ = reading.join_next() => break,
                _ = overdue_check.tick(), if is_awaiting => {
                    if in_flight.lock().expect("no panic while held").must_close(late) {
                        break;
                    }
                }
            }
        }

        // Requests that were not sent can safely be retried. The others may have arrived.
        reading.shutdown().await;
        for request in &batch {
            request.withdraw();
        }
        let lost = std::mem::take(&mut in_flight.lock().expect("no panic while held").requests);
        for sent in lost.into_values() {
            sent.request.finish(Err(RpcError::Lost));
        }
    }

    /// Dials a peer, and sends the requests over that one connection. A dial that times out is
    /// repeated, and requests fail immediately meanwhile. Any other failure ends the task.
    async fn dial_and_carry(
        mut self,
        transport: PeerTransport,
        peer: NodeId,
        addr: String,
        purpose: Purpose,
        late: LateResponse,
    ) {
        let mut is_silent = false;
        loop {
            // Requests wait for the first dial. Once a dial has timed out, the peer is probably
            // down, so `fail_all` fails them while the next dial runs. It ends when all clients are
            // dropped.
            let fail_all = async {
                while self.wait().await {
                    self.give_up()
                }
            };
            let dialled = tokio::select! {
                dialled = timeout(DIAL_TIMEOUT, transport.dial(peer, &addr, purpose)) => dialled,
                () = fail_all, if is_silent => return,
            };

            match dialled {
                Ok(Ok(connection)) => return self.carry(connection, late, || {}).await,
                Ok(Err(error)) => {
                    tracing::debug!(peer, "cannot connect for {purpose:?}: {error}");
                    return self.give_up();
                }
                Err(_) => {
                    is_silent = true;
                    self.give_up();
                }
            }
        }
    }
}

/// Clients for many peers, with one connection to each. A connection closes when all clones of its
/// client have been dropped.
pub struct RpcClients {
    transport: PeerTransport,
    purpose: Purpose,
    queue_len_max: usize,
    late: LateResponse,
    open: Mutex<BTreeMap<NodeId, RpcClient>>,
}

impl RpcClients {
    pub fn new(
        transport: PeerTransport,
        purpose: Purpose,
        queue_len_max: usize,
        late: LateResponse,
    ) -> Self {
        Self { transport, purpose, queue_len_max, late, open: Mutex::default() }
    }

    /// Returns a client for each of these peers, in the order of their ids, and forgets the clients
    /// of all other peers. A peer without a connection is dialled at the given address.
    pub fn connect(&self, peers: impl IntoIterator<Item = (NodeId, String)>) -> Vec<RpcClient> {
        let mut open = self.open.lock().expect("no panic while held");
        let mut previous = std::mem::take(&mut *open);
        for (peer, addr) in peers {
            let client = match previous.remove(&peer) {
                Some(client) if client.is_open() => client,
                Some(_) | None => self.spawn_client(peer, addr),
            };
            open.insert(peer, client);
        }
        open.values().cloned().collect()
    }

    /// Returns a new client, whose task dials the peer and ends with that one connection.
    fn spawn_client(&self, peer: NodeId, addr: String) -> RpcClient {
        let (client, queue) = client(self.queue_len_max);
        tokio::spawn(queue.dial_and_carry(
            self.transport.clone(),
            peer,
            addr,
            self.purpose,
            self.late,
        ));
        client
    }
}

/// Requests that were sent over a connection and await a response.
struct InFlight {
    /// The requests by id.
    requests: BTreeMap<u64, SentRequest>,
    /// The time of the last response, or else the time at which the connection was put to use.
    last_response: Instant,
}

struct SentRequest {
    request: Arc<Request>,
    sent_at: Instant,
}

impl InFlight {
    /// Returns whether the connection must be closed because of an overdue response.
    fn must_close(&self, late: LateResponse) -> bool {
        let now = Instant::now();
        let mut overdue = self.requests.values().filter(|sent| sent.request.deadline < now);
        match late {
            LateResponse::ClosesConnection => overdue.next().is_some(),
            LateResponse::ClosesSilentConnection => overdue.any(|sent| {
                let silent_since = self.last_response.max(sent.sent_at);
                now - silent_since > SILENCE_TIMEOUT
            }),
        }
    }
}

/// Sends the requests of a batch that have not been withdrawn, and empties the batch.
async fn send_batch(
    writer: &mut ConnectionWriter,
    batch: &mut Vec<Arc<Request>>,
    last_id: &mut u64,
    in_flight: &Mutex<InFlight>,
) -> std::io::Result<()> {
    // From here on these requests may arrive, even if the write fails.
    batch.retain(|request| request.try_leave_queue(SENT));

    // Register the requests before writing them, because a response can arrive immediately.
    let mut payloads = Vec::with_capacity(batch.len());
    {
        let mut in_flight = in_flight.lock().expect("no panic while held");
        for request in batch.drain(..) {
            *last_id += 1;
            payloads.push(prepend_id(*last_id, &request.payload));
            in_flight.requests.insert(*last_id, SentRequest { request, sent_at: Instant::now() });
        }
    }

    if payloads.is_empty() { Ok(()) } else { writer.send_all(&payloads).await }
}

/// Passes each response to its caller, until the connection breaks or a frame is malformed.
async fn read_responses(
    mut reader: ConnectionReader,
    on_response: impl Fn(),
    in_flight: Arc<Mutex<InFlight>>,
) {
    while let Ok(bytes) = reader.recv().await {
        on_response();
        let Some((id, response)) = split_id(bytes) else { return };

        let mut in_flight = in_flight.lock().expect("no panic while held");
        in_flight.last_response = Instant::now();
        if let Some(sent) = in_flight.requests.remove(&id) {
            sent.request.finish(Ok(response));
        }
    }
}

/// Returns the frame of a request or response: the id, followed by the payload.
fn prepend_id(id: u64, payload: &[u8]) -> Bytes {
    let mut bytes = BytesMut::with_capacity(ID_LEN + payload.len());
    bytes.put_u64_le(id);
    bytes.extend_from_slice(payload);
    bytes.freeze()
}

/// Splits a frame into its id and its payload. Returns `None` if the frame is too short.
fn split_id(bytes: Bytes) -> Option<(u64, Bytes)> {
    let id = bytes.first_chunk::<ID_LEN>()?;
    Some((u64::from_le_bytes(*id), bytes.slice(ID_LEN..)))
}

/// Serves the requests that peers send over these connections. Calls `respond` with the peer and
/// the payload, in the order of each connection's requests, and awaits the returned futures
/// concurrently. `respond` returns `None` for a malformed request, which closes the connection.
pub async fn serve<Respond, Responding>(mut accepted: mpsc::Receiver<Connection>, respond: Respond)
where
    Respond: Fn(NodeId, &[u8]) -> Option<Responding> + Clone + Send + Sync + 'static,
    Responding: Future<Output = Bytes> + Send + 'static,
{
    let mut open = JoinSet::new();
    while let Some(connection) = accepted.recv().await {
        open.spawn(contained(serve_connection(connection, respond.clone())));
        while open.try_join_next().is_some() {}
    }
}

/// A response that waits to be written, and its share of [`UNREAD_BYTES_MAX`].
type QueuedResponse = (Bytes, OwnedSemaphorePermit);

/// The responses of one connection that have not been written yet. Clones share the queue.
#[derive(Clone)]
struct ResponseQueue {
    sender: mpsc::Sender<QueuedResponse>,
    /// One permit for each byte of [`UNREAD_BYTES_MAX`] that is not in use.
    free_bytes: Arc<Semaphore>,
    /// Notified when a response does not fit.
    overflow: Arc<Notify>,
}

impl ResponseQueue {
    /// Queues a response. If that would exceed [`UNREAD_BYTES_MAX`], the connection is closed.
    /// Waiting would keep the response in memory, and a peer that never reads could pile up more
    /// (protocol T7).
    async fn push(&self, response: Bytes) {
        match self.free_bytes.clone().try_acquire_many_owned(response.len() as u32) {
            Ok(permit) => _ = self.sender.send((response, permit)).await,
            Err(_) => self.overflow.notify_one(),
        }
    }
}

/// Serves one connection until it breaks, or until the peer misbehaves.
async fn serve_connection<Respond, Responding>(connection: Connection, respond: Respond)
where
    Respond: Fn(NodeId, &[u8]) -> Option<Responding>,
    Responding: Future<Output = Bytes> + Send + 'static,
{
    let Connection { peer, reader, writer, .. } = connection;
    let (sender, queued) = mpsc::channel(RESPONSES_MAX);
    let overflow = Arc::new(Notify::new());
    let free_bytes = Arc::new(Semaphore::new(UNREAD_BYTES_MAX));
    let responses = ResponseQueue { sender, free_bytes, overflow: overflow.clone() };

    tokio::select! {
        () = write_responses(writer, queued) => {}
        () = read_requests(peer, reader, respond, responses) => {}
        () = overflow.notified() => tracing::warn!(peer, "closing the connection, because the \
            peer does not read its responses"),
    }
}

/// Reads requests, and spawns a task for each that queues its response.
async fn read_requests<Respond, Responding>(
    peer: NodeId,
    mut reader: ConnectionReader,
    respond: Respond,
    responses: ResponseQueue,
) where
    Respond: Fn(NodeId, &[u8]) -> Option<Responding>,
    Responding: Future<Output = Bytes> + Send + 'static,
{
    let in_progress_bytes = Arc::new(Semaphore::new(IN_PROGRESS_BYTES_MAX));
    while let Ok(frame) = reader.recv().await {
        // While too much is in progress, nothing more is read, and TCP slows the peer down.
        let cost = frame.len().max(REQUEST_COST_MIN) as u32;
        let Ok(permit) = in_progress_bytes.clone().acquire_many_owned(cost).await else { return };

        let request = match split_id(frame) {
            Some((id, payload)) => respond(peer, &payload).map(|responding| (id, responding)),
            None => None,
        };
        let Some((id, responding)) = request else {
            return tracing::warn!(peer, "a request cannot be read");
        };

        // A slow request must not delay the responses to later ones.
        let responses = responses.clone();
        tokio::spawn(contained(async move {
            let response = prepend_id(id, &responding.await);
            responses.push(response).await;
            drop(permit);
        }));
    }
}

/// Writes the queued responses, several at a time.
async fn write_responses(mut writer: ConnectionWriter, mut queued: mpsc::Receiver<QueuedResponse>) {
    let mut batch = Vec::new();
    while queued.recv_many(&mut batch, BATCH_LEN_MAX).await > 0 {
        let (payloads, permits): (Vec<Bytes>, Vec<OwnedSemaphorePermit>) = batch.drain(..).unzip();
        if writer.send_all(&payloads).await.is_err() {
            return;
        }

        // The bytes count until they have been written.
        drop(permits);
    }
}
