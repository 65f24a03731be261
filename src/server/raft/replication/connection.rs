//! One outgoing connection for Raft's RPCs, which dials on demand and matches responses to
//! requests.
//!
//! Messages carry no request id. The peer responds in order, so it is enough to count the requests
//! that have no response yet. A caller that times out or is cancelled *abandons* its request: the
//! response may still arrive, and the next caller has to skip it.
//!
//! ```text
//! send A                      1 outstanding
//! A's caller times out        1 outstanding
//! send B                      2 outstanding
//! read a response, skip it    1 outstanding
//! read a response, return it  0 outstanding
//! ```
//!
//! A caller with several requests in flight selects a response by the number of requests that it
//! has sent after the one in question.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use openraft::errors::{NetworkError, RPCError, Unreachable};
use quorate_api::NodeId;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::message::{self, RaftResponse};
use super::validate;
use crate::net::connection::Connection;
use crate::net::identity::Purpose;
use crate::net::transport::{DIAL_TIMEOUT, PeerTransport};
use crate::raft::election::contacts::Contacts;
use crate::raft::types::{TypeConfig, Vote};

/// Maximum number of abandoned requests that still await a response. Beyond that, the connection is
/// reopened.
const ABANDONED_MAX: u32 = 1;
/// Selects the response to the last request that was sent.
const NO_LATER_REQUESTS: u32 = 0;

pub type CallError = RPCError<TypeConfig>;

/// A connection to one peer for one purpose, such as heartbeats.
///
/// - It is open, or being dialled, or closed. A dial never runs beside an open connection.
/// - After an error in reading or writing, `outstanding` is unreliable, so the connection is
///   dropped.
pub struct PeerConnection {
    pub transport: PeerTransport,
    /// Records when each peer was last heard.
    pub contacts: Arc<Contacts>,
    pub peer: NodeId,
    addr: String,
    pub purpose: Purpose,
    /// Closes when openraft stops.
    running: watch::Receiver<()>,
    /// Used only through `&mut`. The lock is there because openraft requires `Sync`.
    connection: Option<std::sync::Mutex<Connection>>,
    /// At most one dial. It outlives the RPC that started it, because a dial may take longer than
    /// the timeout of a heartbeat.
    dialling: JoinSet<Result<Connection, String>>,
    /// The number of requests on the open connection whose responses have not been read.
    outstanding: u32,
}

impl PeerConnection {
    pub fn new(
        transport: PeerTransport,
        contacts: Arc<Contacts>,
        running: watch::Receiver<()>,
        peer: NodeId,
        addr: &str,
        purpose: Purpose,
    ) -> Self {
        Self {
            transport,
            contacts,
            peer,
            addr: addr.to_owned(),
            purpose,
            running,
            connection: None,
            dialling: JoinSet::new(),
            outstanding: 0,
        }
    }

    /// Returns another connection to the same peer for the same purpose, which is not open yet.
    pub fn unopened_copy(&self) -> Self {
        let Self { transport, contacts, running, peer, addr, purpose, .. } = self;
        Self::new(transport.clone(), contacts.clone(), running.clone(), *peer, addr, *purpose)
    }

    /// Sends a request, and returns the response. `vote` is the one in the request, against which
    /// the response is validated. Cancelling the call abandons the request.
    pub async fn call(
        &mut self,
        request: &[u8],
        vote: &Vote,
        time_limit: Duration,
    ) -> Result<RaftResponse, CallError> {
        self.close_if_congested();
        self.begin_dial();

        // An existing connection is dead if the peer has restarted, so retry once on a new one.
        // Snapshots are not retried, because the new connection would lack their earlier pieces.
        let perhaps_dead = self.connection.is_some() && self.purpose != Purpose::Snapshot;
        let limit = self.exchange_limit(time_limit);
        let exchange = async {
            match self.exchange(request).await {
                Err(_) if perhaps_dead => self.exchange(request).await,
                result => result,
            }
        };

        let response = limit.run(exchange).await?;
        self.check_response(response, vote)
    }

    /// Sends a request without waiting for earlier responses.
    pub async fn send(&mut self, request: &[u8], time_limit: Duration) -> Result<(), CallError> {
        self.exchange_limit(time_limit).run(self.write(request)).await
    }

    /// Waits for the response to the request that was followed by `later_requests` more. This
    /// method is cancel safe.
    pub async fn receive(
        &mut self,
        later_requests: u32,
        vote: &Vote,
        time_limit: Duration,
    ) -> Result<RaftResponse, CallError> {
        let response =
            self.exchange_limit(time_limit).run(self.read_or_close(later_requests)).await?;
        self.check_response(response, vote)
    }

    fn exchange_limit(&self, time: Duration) -> ExchangeLimit {
        let running = self.running.clone();
        ExchangeLimit { time, running, transport: self.transport.clone(), peer: self.peer }
    }

    /// Closes the connection if a new request would wait behind several abandoned ones.
    pub fn close_if_congested(&mut self) {
        if self.outstanding > ABANDONED_MAX {
            self.connection = None;
        }
    }

    /// Turns a rejection, or a response that fails validation, into an error.
    fn check_response(
        &self,
        mut response: RaftResponse,
        vote: &Vote,
    ) -> Result<RaftResponse, CallError> {
        if let RaftResponse::Rejected(error) = response {
            return Err(network_error(error));
        }

        if let Err(error) = validate::check_response(&mut response, self.peer, vote) {
            tracing::warn!(peer = self.peer, "a Raft response was rejected: {error}");
            return Err(network_error(error));
        }
        Ok(response)
    }

    async fn exchange(&mut self, request: &[u8]) -> Result<RaftResponse, CallError> {
        self.write(request).await?;
        self.read_or_close(NO_LATER_REQUESTS).await
    }

    async fn write(&mut self, request: &[u8]) -> Result<(), CallError> {
        // If this is cancelled in the middle of a frame, the writer rejects further frames, and the
        // next RPC opens a new connection.
        let written = self.open().await?.writer.send(request).await;
        if let Err(error) = written {
            self.connection = None;
            return Err(network_error(error));
        }

        self.outstanding += 1;
        Ok(())
    }

    async fn read_or_close(&mut self, later_requests: u32) -> Result<RaftResponse, CallError> {
        let result = self.read(later_requests).await;
        if result.is_err() {
            self.connection = None;
        }
        result
    }

    /// Skips the responses to abandoned requests, and returns the one that leaves `later_requests`
    /// outstanding.
    async fn read(&mut self, later_requests: u32) -> Result<RaftResponse, CallError> {
        let Some(Ok(connection)) = self.connection.as_mut().map(std::sync::Mutex::get_mut) else {
            return Err(network_error("the connection is gone"));
        };

        let bytes = loop {
            let bytes = connection.reader.recv().await.map_err(network_error)?;
            self.contacts.heard(self.peer);

            // Only a faulty peer sends more responses than there were requests.
            if self.outstanding == 0 {
                return Err(unexpected_response());
            }
            self.outstanding -= 1;
            if self.outstanding == later_requests {
                break bytes;
            }
        };

        match message::decode_response(&bytes).map_err(network_error)? {
            RaftResponse::WithCapacity(capacity, response) => {
                self.contacts.heard_capacity(self.peer, capacity);
                Ok(*response)
            }
            response => Ok(response),
        }
    }

    /// Starts a dial, unless there is a connection or a dial is in progress.
    fn begin_dial(&mut self) {
        // Use a dial that has succeeded while nobody waited. If it has failed, its error is out of
        // date, so dial again.
        if let Some(Ok(Ok(connection))) = self.dialling.try_join_next() {
            self.use_connection(connection);
        }
        if !self.is_closed() {
            return;
        }

        let transport = self.transport.clone();
        let peer = self.peer;
        let addr = self.addr.clone();
        let purpose = self.purpose;
        self.dialling.spawn(async move {
            match timeout(DIAL_TIMEOUT, transport.dial(peer, &addr, purpose)).await {
                Ok(dialled) => dialled.map_err(|e| e.to_string()),
                Err(elapsed) => Err(elapsed.to_string()),
            }
        });
    }

    /// Starts a dial, unless the connection still works. Nobody reads an idle connection, so it may
    /// have been closed long ago.
    pub fn keep_open(&mut self) {
        self.begin_dial();

        // Read whatever has arrived, without waiting. That discards the responses to abandoned
        // requests, and fails if the peer has closed the connection, which is then dialled again.
        while let Some(Ok(_)) = self.read_or_close(NO_LATER_REQUESTS).now_or_never() {}
        self.begin_dial();
    }

    /// Returns the number of requests on the open connection that have no response yet.
    pub fn outstanding(&self) -> u32 {
        if self.connection.is_some() { self.outstanding } else { 0 }
    }

    /// Returns whether there is neither a connection nor a dial.
    pub fn is_closed(&self) -> bool {
        self.connection.is_none() && self.dialling.is_empty()
    }

    pub fn close(&mut self) {
        self.connection = None;
        self.dialling = JoinSet::new();
    }

    fn use_connection(&mut self, connection: Connection) {
        debug_assert!(
            self.connection.is_none(),
            "a dial replaces the open {:?} connection to {}",
            self.purpose,
            self.peer
        );
        self.connection = Some(std::sync::Mutex::new(connection));
        self.outstanding = 0;
    }

    /// Returns the open connection, after waiting for a dial if there is none.
    pub async fn open(&mut self) -> Result<&mut Connection, CallError> {
        self.begin_dial();
        if self.connection.is_none() {
            match self.dialling.join_next().await.expect("a dial is under way") {
                Ok(Ok(connection)) => self.use_connection(connection),
                Ok(Err(dial_error)) => return Err(unreachable_peer(dial_error)),
                Err(task_error) => return Err(unreachable_peer(task_error)),
            }
        }

        Ok(self.connection.as_mut().expect("just opened").get_mut().expect("never locked"))
    }
}

/// The bounds of one exchange, which ends at its time limit or when openraft stops. The transport
/// observes the exchange, so that a stall leads to a probe of the link (protocol T15).
struct ExchangeLimit {
    time: Duration,
    running: watch::Receiver<()>,
    transport: PeerTransport,
    peer: NodeId,
}

impl ExchangeLimit {
    async fn run<T>(
        mut self,
        exchange: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        let exchange = pin!(exchange);
        tokio::select! {
            biased;
            result = timeout(self.time, self.transport.observe(self.peer, exchange)) => {
                result.map_err(|_| timed_out(self.time))?
            }
            // A replication task holds the log open, so it would delay the end of the node.
            _ = self.running.changed() => Err(network_error("this server is stopping")),
        }
    }
}

pub fn timed_out(time_limit: Duration) -> CallError {
    unreachable_peer(format!("no response within {time_limit:?}"))
}

/// Returns the error for a peer that cannot be dialled or does not respond. openraft backs off
/// before it retries.
pub fn unreachable_peer(reason: impl ToString) -> CallError {
    RPCError::Unreachable(Unreachable::from_string(reason))
}

pub fn unexpected_response() -> CallError {
    network_error("the peer sent an unexpected response")
}

/// Returns the error for any other failed request.
pub fn network_error(reason: impl ToString) -> CallError {
    RPCError::Network(NetworkError::from_string(reason))
}
