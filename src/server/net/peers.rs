//! Controls which peers this node talks to, and how it stops talking to a peer. The parts follow
//! the life of a connection:
//!
//! 1. In the handshake, an [`AdmissionRule`] decides whether the peer may connect.
//! 2. A rejected handshake is recorded for the operator. [`RejectionLog`] keeps the reason under
//!    the peer's id. [`RejectedConnections`] counts those that cannot be attributed to a member,
//!    such as a failed TLS handshake.
//! 3. An admitted peer may later be removed from the cluster ([`RemovedNodes`]), be rejected, or
//!    restart ([`ConnectionsByPeer`]). Each open connection has a [`ConnectionGuard`], which checks
//!    for those events at every frame.
//!
//! An *incarnation*, called a `start` in the rule's methods, is one lifetime of a node's process. A
//! data directory lists all incarnations that have run on it. If a peer's directory lacks the last
//! one that this node has seen, the directory was rolled back (protocol T9).

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, RwLock, Weak};
use std::time::Duration;

use quorate_api::NodeId;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::identity::{NO_ID, NodeInfo, Purpose};

/// The decisions of a handshake that depend on the membership and on the data directory, which the
/// transport does not know. No method waits for the disk.
pub trait AdmissionRule: Send + Sync {
    /// Decides whether a peer is admitted, by its id, name and disk, and the purpose of the
    /// connection (protocol T1).
    fn admission(&self, peer: NodeId, info: &NodeInfo, purpose: Purpose) -> Admission;

    /// Returns the name of a member.
    fn name(&self, peer: NodeId) -> Option<String>;

    /// Returns whether this node's data directory lists this incarnation (protocol T9).
    fn has_start(&self, start: u64) -> bool;

    /// Returns the last incarnation of a peer that this node knows.
    fn last_start(&self, peer: NodeId) -> Option<u64>;

    /// Records a new incarnation of a peer whose data directory lists the incarnation `known`.
    /// Returns false, and records nothing, if a third incarnation has connected meanwhile.
    fn note_start(&self, peer: NodeId, known: Option<u64>, start: u64) -> bool;

    /// Rejects a peer from now on, with a message for both operators.
    fn reject(&self, peer: NodeId, reason: &str);
}

/// The decision of an [`AdmissionRule`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    Member,
    /// Not known as a member, but admitted for this purpose. For example, a node that was down must
    /// accept log entries from a leader that has joined meanwhile.
    Guest,
    /// Not known as a member yet. The connection waits until the membership changes.
    Later,
    /// Rejected, with a message for both operators.
    Rejected(String),
}

/// Maximum number of ids for which rejections are remembered, because anybody can claim any id.
const REJECTIONS_MAX: usize = 1_024;

/// The reason why a peer rejected this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerRejection {
    pub reason: String,
    /// The peer says that this node was removed from the cluster.
    pub as_removed: bool,
}

/// A node of another cluster, as it has described itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForeignMember {
    pub cluster: String,
    pub name: String,
    pub address: String,
}

/// The rejected handshakes. A peer's entries are cleared when a dial to that peer succeeds.
#[derive(Clone, Debug, Default)]
pub struct Rejections {
    /// Peers that rejected this node.
    pub by_peers: BTreeMap<NodeId, PeerRejection>,
    /// Peers that this node rejected, with the reason.
    pub by_me: BTreeMap<NodeId, String>,
    /// The last node of a running cluster that dialled this node as a fellow member while this node
    /// had no cluster, and the time of that dial. This node should join, and not bootstrap.
    pub claimed: Option<(NodeId, Instant)>,
    /// The first authenticated node of another cluster that dialled this node as a fellow member.
    pub foreign: Option<ForeignMember>,
}

impl Rejections {
    /// Returns the reason why this node rejected the peer or was rejected by it, if either
    /// happened.
    pub fn of(&self, peer: NodeId) -> Option<&str> {
        match self.by_peers.get(&peer) {
            Some(rejection) => Some(&rejection.reason),
            None => self.by_me.get(&peer).map(String::as_str),
        }
    }
}

/// Keeps the current [`Rejections`], and logs each once instead of at every new dial.
#[derive(Default)]
pub(super) struct RejectionLog(watch::Sender<Rejections>);

impl RejectionLog {
    pub(super) fn subscribe(&self) -> watch::Receiver<Rejections> {
        self.0.subscribe()
    }

    /// Records that a peer has rejected this node.
    pub(super) fn add_by_peer(&self, peer: NodeId, rejection: PeerRejection) {
        self.0.send_if_modified(|rejections| {
            // A dial without an id goes to a seed, and its caller logs the rejection itself.
            if peer == NO_ID || rejections.by_peers.get(&peer) == Some(&rejection) {
                return false;
            }

            tracing::error!(peer, "handshake rejected by the peer: {}", rejection.reason);
            rejections.by_peers.insert(peer, rejection);
            true
        });
    }

    /// Records that this node has rejected a peer.
    pub(super) fn add_by_me(&self, peer: NodeId, reason: &str) {
        self.0.send_if_modified(|rejections| {
            match rejections.by_me.get(&peer) {
                Some(known) if known == reason => return false,
                None if rejections.by_me.len() >= REJECTIONS_MAX => return false,
                Some(_) | None => {}
            }

            tracing::warn!(peer, "handshake rejected: {reason}");
            rejections.by_me.insert(peer, reason.to_owned());
            true
        });
    }

    /// Records that a member of a running cluster has dialled this node, which has no cluster yet.
    /// That holds off a bootstrap (protocol T4).
    pub(super) fn set_claimed(&self, by: NodeId) {
        self.0.send_modify(|rejections| rejections.claimed = Some((by, Instant::now())));
    }

    /// Records the first node of another cluster that dials this node as a member (protocol T11).
    pub(super) fn set_foreign(&self, member: ForeignMember) {
        self.0.send_if_modified(|rejections| {
            if rejections.foreign.is_some() {
                return false;
            }
            rejections.foreign = Some(member);
            true
        });
    }

    /// Forgets a peer's rejections after a successful handshake.
    pub(super) fn clear(&self, peer: NodeId) {
        self.0.send_if_modified(|rejections| {
            let by_peer = rejections.by_peers.remove(&peer).is_some();
            let by_me = rejections.by_me.remove(&peer).is_some();
            by_peer || by_me
        });
    }
}

/// The shortest time between two log lines about rejected connections.
const REJECTED_LOG_PERIOD: Duration = Duration::from_secs(1);

/// A summary of the rejected connections that cannot be attributed to a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RejectedTraffic {
    pub connections: u64,
    /// A description of the last of these connections.
    pub last: Option<String>,
}

/// Keeps the [`RejectedTraffic`], and logs it at a limited rate.
#[derive(Default)]
pub(super) struct RejectedConnections(Mutex<RejectedState>);

#[derive(Default)]
struct RejectedState {
    traffic: RejectedTraffic,
    logged_at: Option<Instant>,
}

impl RejectedConnections {
    pub(super) fn add(&self, from: SocketAddr, reason: &str) {
        let line = format!("a connection from {} was rejected: {reason}", from.ip());
        let mut state = self.0.lock().expect("no panic while held");
        state.traffic.connections += 1;

        // Anybody can open connections, and must not be able to flood the log with them.
        let is_new = state.traffic.last.as_ref() != Some(&line);
        let may_log = state.logged_at.is_none_or(|at| at.elapsed() > REJECTED_LOG_PERIOD);
        if is_new && may_log {
            tracing::error!("{line}");
            state.logged_at = Some(Instant::now());
        }
        state.traffic.last = Some(line);
    }

    pub(super) fn traffic(&self) -> RejectedTraffic {
        self.0.lock().expect("no panic while held").traffic.clone()
    }
}

/// The grace period in which a removed node may still pass on the writes to the `ap` (gossiped)
/// registry that it has acknowledged. Otherwise those writes would be lost.
pub const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Nodes that were permanently removed from the cluster. Clones share the set, which only grows.
#[derive(Clone, Default)]
pub(super) struct RemovedNodes {
    /// False while the set is empty, which is the usual case. Frames then avoid taking the lock.
    has_nodes: Arc<AtomicBool>,
    removed_at: Arc<RwLock<BTreeMap<NodeId, Instant>>>,
    /// The time after a removal for which this clone still treats the node as present.
    grace_period: Duration,
}

impl RemovedNodes {
    /// Adds a node. This also affects connections that are already open.
    pub(super) fn add(&self, node: NodeId) {
        self.removed_at
            .write()
            .expect("no panic while held")
            .entry(node)
            .or_insert_with(Instant::now);
        self.has_nodes.store(true, Ordering::Release);
    }

    /// Returns the set as an open connection sees it. Only `ap` operations get a grace period.
    pub(super) fn for_purpose(&self, purpose: Purpose) -> Self {
        Self {
            grace_period: if purpose == Purpose::Operations {
                LEAVE_TIMEOUT
            } else {
                Duration::ZERO
            },
            ..self.clone()
        }
    }

    /// Returns whether a node was removed, and this clone's grace period has passed since.
    pub(super) fn contains(&self, node: NodeId) -> bool {
        if !self.has_nodes.load(Ordering::Acquire) {
            return false;
        }

        let removed_at = self.removed_at.read().expect("no panic while held").get(&node).copied();
        removed_at.is_some_and(|at| at.elapsed() >= self.grace_period)
    }

    /// Fails if the node was removed.
    pub(super) fn check(&self, node: NodeId) -> io::Result<()> {
        if self.contains(node) {
            let reason = format!("server {node} was removed");
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason));
        }
        Ok(())
    }
}

/// The conditions that close an open connection at its next frame.
#[derive(Clone)]
pub(super) struct ConnectionGuard {
    removed: RemovedNodes,
    /// True once the peer has been rejected, or a newer incarnation of it has connected.
    is_closed: Arc<AtomicBool>,
    /// True once the peer's CA or cluster key is no longer trusted.
    pub is_withdrawn: Option<watch::Receiver<bool>>,
}

impl ConnectionGuard {
    /// Returns the guard for a handshake, which fails only if the peer is removed.
    pub(super) fn new(removed: RemovedNodes) -> Self {
        Self { removed, is_closed: Arc::default(), is_withdrawn: None }
    }

    /// Fails if the connection must be closed.
    pub(super) fn check(&self, peer: NodeId) -> io::Result<()> {
        let is_withdrawn = self.is_withdrawn.as_ref().is_some_and(|flag| *flag.borrow());
        if is_withdrawn || self.is_closed.load(Ordering::Relaxed) {
            let reason = format!("server {peer} has to dial again");
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason));
        }
        self.removed.check(peer)
    }
}

/// The open connections of each peer, which can be closed together.
///
/// All current connections of a peer share one flag. Closing them sets the flag and removes the
/// entry, so the peer's next connection gets a new flag and is not affected.
#[derive(Default)]
pub(super) struct ConnectionsByPeer(Mutex<BTreeMap<NodeId, StopSignals>>);

/// The means to close all current connections of one peer.
#[derive(Default)]
struct StopSignals {
    is_closed: Arc<AtomicBool>,
    /// The signals that make the readers stop.
    readers: Vec<Weak<Notify>>,
}

impl ConnectionsByPeer {
    /// Registers a new connection with the signal that stops its reader, and returns its guard.
    pub(super) fn add(
        &self,
        peer: NodeId,
        removed: RemovedNodes,
        stop_reader: Weak<Notify>,
    ) -> ConnectionGuard {
        let mut peers = self.0.lock().expect("no panic while held");

        // Anybody can claim any id, so only ids with a connection are kept.
        peers.retain(|_, signals| Arc::strong_count(&signals.is_closed) > 1);

        let signals = peers.entry(peer).or_default();
        signals.readers.retain(|reader| reader.strong_count() > 0);
        signals.readers.push(stop_reader);
        ConnectionGuard { removed, is_closed: signals.is_closed.clone(), is_withdrawn: None }
    }

    /// Closes the peer's currently open connections.
    pub(super) fn close_all(&self, peer: NodeId) {
        let Some(signals) = self.0.lock().expect("no panic while held").remove(&peer) else {
            return;
        };
        signals.is_closed.store(true, Ordering::Relaxed);

        // A peer that loses power does not close its connections, so no frame would wake a reader.
        for reader in signals.readers.iter().filter_map(Weak::upgrade) {
            reader.notify_one();
        }
    }
}
