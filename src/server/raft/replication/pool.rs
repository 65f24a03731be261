//! The connections that outlive an election and a leadership (protocol C19).

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use quorate_api::NodeId;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout_at};

use super::connection::{CallError, PeerConnection, timed_out};
use super::message::RaftResponse;
use super::window::RoundTrip;
use crate::net::links::{Links, Purpose};
use crate::raft::election::leadership::Contacts;
use crate::raft::types::Vote;

/// The shared connections to every peer.
pub struct PeerPool {
    links: Links,
    contacts: Arc<Contacts>,
    /// Closes when openraft stops.
    running: watch::Receiver<()>,
    peers: std::sync::Mutex<BTreeMap<NodeId, Arc<SharedConnections>>>,
}

impl PeerPool {
    pub fn new(links: Links, contacts: Arc<Contacts>, running: watch::Receiver<()>) -> Self {
        Self { links, contacts, running, peers: Default::default() }
    }

    /// Returns a connection that is neither open nor shared.
    pub fn connection(&self, peer: NodeId, addr: &str, purpose: Purpose) -> PeerConnection {
        let running = self.running.clone();
        PeerConnection::new(self.links.clone(), self.contacts.clone(), running, peer, addr, purpose)
    }

    /// Returns the connections to a peer, which are replaced when its address changes.
    pub fn shared(&self, peer: NodeId, addr: &str) -> Arc<SharedConnections> {
        let mut peers = self.peers.lock().expect("no panic while held");
        if let Some(known) = peers.get(&peer).filter(|known| known.addr == addr) {
            return known.clone();
        }

        let new = |purpose| Mutex::new(self.connection(peer, addr, purpose));
        let shared = Arc::new(SharedConnections {
            addr: addr.to_owned(),
            election: new(Purpose::Election),
            heartbeat: new(Purpose::Heartbeat),
            next_replication: new(Purpose::Replication),
            round_trip: Default::default(),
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

/// The connections to one peer that all its clients share, because openraft creates a new client
/// for every election and every term as leader.
pub struct SharedConnections {
    addr: String,
    pub election: Mutex<PeerConnection>,
    pub heartbeat: Mutex<PeerConnection>,
    /// The connection that the next term takes over, and returns when it ends. Terms do not share
    /// one, because a term would then wait for the last request of its predecessor.
    next_replication: Mutex<PeerConnection>,
    round_trip: std::sync::Mutex<RoundTrip>,
}

impl SharedConnections {
    pub fn round_trip(&self) -> MutexGuard<'_, RoundTrip> {
        self.round_trip.lock().expect("no panic while held")
    }

    pub fn open_for_votes_and_heartbeats(&self) {
        keep_open(&self.election);
        keep_open(&self.heartbeat);
    }

    /// Opens the connection for the next term. This closes that of the present term, if any.
    pub fn open_for_replication(&self) {
        keep_open(&self.next_replication);
    }

    /// Replaces a closed replication connection with the one that was kept open.
    pub fn take_replication(&self, own: &mut PeerConnection) {
        if own.is_closed()
            && let Ok(mut next) = self.next_replication.try_lock()
        {
            std::mem::swap(own, &mut next);
            own.keep_open();
        }
    }

    /// Keeps the replication connection of a term that has ended, for the next one.
    pub fn return_replication(&self, own: &mut PeerConnection) {
        if !own.is_closed()
            && let Ok(mut next) = self.next_replication.try_lock()
        {
            std::mem::swap(own, &mut next);
        }
    }
}

/// Keeps a connection open. If a request is using the connection, that request does so.
fn keep_open(connection: &Mutex<PeerConnection>) {
    if let Ok(mut connection) = connection.try_lock() {
        connection.keep_open();
    }
}

/// Sends a request over a shared connection. The time limit includes the wait for earlier requests,
/// which would otherwise pile up while the peer is silent.
pub async fn call_shared(
    connection: &Mutex<PeerConnection>,
    request: &[u8],
    vote: &Vote,
    time_limit: Duration,
) -> Result<RaftResponse, CallError> {
    let deadline = Instant::now() + time_limit;
    let mut connection =
        timeout_at(deadline, connection.lock()).await.map_err(|_| timed_out(time_limit))?;
    connection.call(request, vote, deadline - Instant::now()).await
}
