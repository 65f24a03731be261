//! The connections that outlive an election and a leadership (protocol C19).
//!
//! openraft creates a new network client for every election and every term as leader. If each
//! client dialled its own connections, every change of leader would wait for several handshakes.
//! The pool therefore keeps three connections to each peer, which `standby.rs` holds open:
//!
//! - one for election requests
//! - one for heartbeats
//! - a spare one for log entries, which this node takes out when it becomes the leader
//!
//! An idle connection has its own risk: a firewall may have forgotten it without telling either
//! end. An election cannot wait for TCP to notice, so a request on an idle connection is *hedged*:
//! if there is no response within 100 ms, it is also sent over a new connection.

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use quorate_api::NodeId;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout_at};

use super::connection::{CallError, PeerConnection, timed_out};
use super::message::RaftResponse;
use super::window::RoundTrip;
use crate::net::identity::Purpose;
use crate::net::transport::PeerTransport;
use crate::raft::election::contacts::Contacts;
use crate::raft::types::Vote;

/// An election connection counts as idle once it has had no response for this long.
const IDLE_AFTER: Duration = Duration::from_secs(2);
/// The time that a request waits on an idle connection, before it also tries a new one.
const HEDGE_AFTER: Duration = Duration::from_millis(100);

/// The shared connections to every peer.
pub struct PeerPool {
    transport: PeerTransport,
    contacts: Arc<Contacts>,
    /// Closes when openraft stops.
    running: watch::Receiver<()>,
    peers: std::sync::Mutex<BTreeMap<NodeId, Arc<SharedConnections>>>,
    /// The beginning of the last quorum round that has waited behind a periodic heartbeat.
    delayed_round: watch::Sender<Option<Instant>>,
}

impl PeerPool {
    pub fn new(
        transport: PeerTransport,
        contacts: Arc<Contacts>,
        running: watch::Receiver<()>,
    ) -> Self {
        Self {
            transport,
            contacts,
            running,
            peers: Default::default(),
            delayed_round: Default::default(),
        }
    }

    /// Lets the heartbeats of a quorum round overlap those that were sent before it `began`.
    pub fn hurry_heartbeats(&self, began: Instant) {
        self.delayed_round.send_replace(Some(began));
    }

    pub fn delayed_round(&self) -> watch::Receiver<Option<Instant>> {
        self.delayed_round.subscribe()
    }

    /// Returns a connection that is neither open nor shared.
    pub fn connection(&self, peer: NodeId, addr: &str, purpose: Purpose) -> PeerConnection {
        let running = self.running.clone();
        PeerConnection::new(
            self.transport.clone(),
            self.contacts.clone(),
            running,
            peer,
            addr,
            purpose,
        )
    }

    /// Returns the connections to a peer, which are replaced when its address changes.
    pub fn shared(&self, peer: NodeId, addr: &str) -> Arc<SharedConnections> {
        let mut peers = self.peers.lock().expect("no panic while held");
        if let Some(known) = peers.get(&peer).filter(|known| known.addr == addr) {
            return known.clone();
        }

        let unopened = |purpose| Mutex::new(self.connection(peer, addr, purpose));
        let shared = Arc::new(SharedConnections {
            addr: addr.to_owned(),
            election: unopened(Purpose::Election),
            heartbeat: unopened(Purpose::Heartbeat),
            spare_replication: unopened(Purpose::Replication),
            round_trip: Default::default(),
            last_election_response: Default::default(),
        });
        peers.insert(peer, shared.clone());
        shared
    }

    /// Returns the round-trip time to a peer, or zero if this node has sent it no heartbeat.
    pub fn round_trip(&self, peer: NodeId) -> Duration {
        let peers = self.peers.lock().expect("no panic while held");
        peers.get(&peer).map_or(Duration::ZERO, |shared| shared.round_trip().estimate())
    }

    /// Drops the connections to the peers that are no longer members.
    pub fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        self.peers.lock().expect("no panic while held").retain(|peer, _| is_member(*peer));
    }

    /// Drops all connections. Their closing tells the followers that this node no longer leads.
    pub fn clear(&self) {
        self.peers.lock().expect("no panic while held").clear();
    }
}

/// The connections to one peer, which all of openraft's clients for that peer share.
///
/// - A request holds a connection's lock until its response arrives. Code that only opens or closes
///   a connection therefore uses `try_lock`, and skips one that is in use.
/// - All connections go to `addr`. If the peer moves, the pool replaces the whole set.
pub struct SharedConnections {
    addr: String,
    pub election: Mutex<PeerConnection>,
    pub heartbeat: Mutex<PeerConnection>,
    /// The connection that the next term takes over, and returns when it ends. Terms do not share
    /// one, because a term would then wait for the last request of its predecessor.
    spare_replication: Mutex<PeerConnection>,
    round_trip: std::sync::Mutex<RoundTrip>,
    last_election_response: std::sync::Mutex<Option<Instant>>,
}

impl SharedConnections {
    pub fn round_trip(&self) -> MutexGuard<'_, RoundTrip> {
        self.round_trip.lock().expect("no panic while held")
    }

    fn last_election_response(&self) -> MutexGuard<'_, Option<Instant>> {
        self.last_election_response.lock().expect("no panic while held")
    }

    /// Sends a request over the election connection, which the caller has locked.
    pub async fn call_election(
        &self,
        election: &mut PeerConnection,
        request: &[u8],
        vote: &Vote,
        time_limit: Duration,
    ) -> Result<RaftResponse, CallError> {
        // A connection that was just used, or has yet to be dialled, needs no hedge.
        let was_just_used =
            self.last_election_response().is_some_and(|at| at.elapsed() < IDLE_AFTER);
        let response = if was_just_used || election.is_closed() {
            election.call(request, vote, time_limit).await?
        } else {
            self.call_hedged(election, request, vote, time_limit).await?
        };

        *self.last_election_response() = Some(Instant::now());
        Ok(response)
    }

    /// Sends a request over an idle connection, and soon repeats it over a new one. The idle one is
    /// not given up, because a firewall may instead be dropping new connections. The peer may get
    /// the request twice, which is safe because election requests are idempotent.
    async fn call_hedged(
        &self,
        idle: &mut PeerConnection,
        request: &[u8],
        vote: &Vote,
        time_limit: Duration,
    ) -> Result<RaftResponse, CallError> {
        let hedge = call_after_pause(idle.unopened_copy(), request, vote, time_limit);
        let (new, response) = tokio::select! {
            biased;
            result = idle.call(request, vote, time_limit) => return result,
            Some(hedged) = hedge => hedged,
        };

        // The new connection has responded first, so the idle one is probably dead, and so are the
        // other idle connections to this peer.
        *idle = new;
        for connection in [&self.heartbeat, &self.spare_replication] {
            if let Ok(mut connection) = connection.try_lock() {
                connection.close();
            }
        }
        keep_open(&self.heartbeat);
        Ok(response)
    }

    pub fn open_for_votes_and_heartbeats(&self) {
        keep_open(&self.election);
        keep_open(&self.heartbeat);
    }

    /// Opens the connection for the next term. The peer reads only the newest replication
    /// connection (protocol T7), so this ends the one that the present term uses, if any.
    pub fn open_for_replication(&self) {
        keep_open(&self.spare_replication);
    }

    /// Swaps a client's `own` replication connection for the spare one, if its own is closed.
    pub fn take_replication(&self, own: &mut PeerConnection) {
        if own.is_closed()
            && let Ok(mut spare) = self.spare_replication.try_lock()
        {
            debug_assert_eq!(own.peer, spare.peer, "the connections lead to different peers");
            std::mem::swap(own, &mut spare);
            own.keep_open();
        }
    }

    /// Makes the `own` connection of a client that is being dropped the spare one, unless it is
    /// closed.
    pub fn return_replication(&self, own: &mut PeerConnection) {
        if !own.is_closed()
            && let Ok(mut spare) = self.spare_replication.try_lock()
        {
            std::mem::swap(own, &mut spare);
        }
    }
}

/// Waits for [`HEDGE_AFTER`], opens a connection, and sends a request over it. Returns the
/// connection with the response, or `None` after any failure.
async fn call_after_pause(
    mut connection: PeerConnection,
    request: &[u8],
    vote: &Vote,
    time_limit: Duration,
) -> Option<(PeerConnection, RaftResponse)> {
    sleep(HEDGE_AFTER).await;

    // The dial runs in a task so that it finishes even if this future is dropped, because a peer
    // reports an aborted TLS handshake.
    let opening =
        tokio::spawn(async move { connection.open().await.is_ok().then_some(connection) });
    let Ok(Some(mut connection)) = opening.await else { return None };

    let response = connection.call(request, vote, time_limit).await.ok()?;
    Some((connection, response))
}

/// Keeps a connection open, unless a request is using it. Such a request dials by itself.
fn keep_open(connection: &Mutex<PeerConnection>) {
    if let Ok(mut connection) = connection.try_lock() {
        connection.keep_open();
    }
}

/// Waits for a shared connection, and returns it with the rest of the time limit. Without that
/// limit, requests would pile up while the peer is silent.
pub async fn lock_within(
    connection: &Mutex<PeerConnection>,
    time_limit: Duration,
) -> Result<(tokio::sync::MutexGuard<'_, PeerConnection>, Duration), CallError> {
    let deadline = Instant::now() + time_limit;
    let connection =
        timeout_at(deadline, connection.lock()).await.map_err(|_| timed_out(time_limit))?;
    Ok((connection, deadline - Instant::now()))
}
