//! The entry point to the peer network: [`PeerTransport`] opens and accepts a node's connections.
//!
//! Raft, gossip and the other parts of a node share one peer port. Every connection has a
//! [`Purpose`], by which the accepting node passes it to the right part:
//!
//! ```text
//! node 2:  let mut accepted = transport.accept(Purpose::Election);
//! node 1:  let connection = transport.dial(2, "beta:7001", Purpose::Election).await?;
//! node 2:  let connection = accepted.recv().await;
//! ```
//!
//! Both get the connection only after a handshake, in which each node checks the other. The
//! remaining methods supply what handshakes need (this node's info, the admission rule, the peers'
//! addresses, the removed nodes), and report what they have found (the peers' info, the
//! rejections).
//!
//! A partition that a test injects behaves like an unplugged cable. A dial hangs until the caller's
//! deadline, and frames in flight arrive after the partition heals, if the connection is still
//! open.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use quorate_api::NodeId;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout_at};

use super::connection::Connection;
use super::dialer::Dialer;
use super::fault::{Direction, FaultTable};
use super::handshake::{dial, listener};
use super::identity::{NodeIdentity, NodeInfo, Purpose};
use super::incoming::IncomingConnections;
use super::link_responder;
use super::link_table::LinkTable;
use super::peers::{
    AdmissionRule, ConnectionsByPeer, RejectedConnections, RejectedTraffic, RejectionLog,
    Rejections, RemovedNodes,
};
use super::security::PeerSecurity;
use super::shared::{DialError, Shared};
use crate::env::network::{BoundAddress, Transport};

/// The timeout of a dial. With TLS, a dial takes three round trips of up to 400 ms.
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of accepted connections that are queued for the receiver of a purpose. Further
/// connections wait until their handshake times out.
const ACCEPTED_MAX: usize = 64;

/// The connections of one node to its peers. Clones share them.
#[derive(Clone)]
pub struct PeerTransport {
    pub(super) shared: Arc<Shared>,
}

impl PeerTransport {
    /// Listens at an address, without encryption.
    #[cfg(any(test, feature = "injected-bugs"))]
    pub async fn bind(
        network: Arc<dyn Transport>,
        identity: NodeIdentity,
        listen: SocketAddr,
        faults: FaultTable,
    ) -> io::Result<Self> {
        let bound = network.bind(listen).await?;
        let security = None;
        Ok(Self::new(network, bound, identity, faults, security))
    }

    /// Listens at an address that is already bound. Without `security`, traffic is not encrypted.
    pub fn new(
        network: Arc<dyn Transport>,
        bound: BoundAddress,
        identity: NodeIdentity,
        faults: FaultTable,
        security: Option<PeerSecurity>,
    ) -> Self {
        let shared = Arc::new(Shared {
            link_table: watch::Sender::new(LinkTable::new(identity.node)),
            identity,
            dialer: Dialer::new(network.clone()),
            network,
            faults,
            removed: RemovedNodes::default(),
            local_addr: bound.at,
            acceptors: watch::Sender::default(),
            rejections: RejectionLog::default(),
            infos: Mutex::default(),
            addresses: Mutex::default(),
            admission_rule: OnceLock::new(),
            leader_source: OnceLock::new(),
            rejected_copies: Mutex::default(),
            connections: ConnectionsByPeer::default(),
            members_changed: watch::Sender::default(),
            security,
            incoming: IncomingConnections::default(),
            rejected_connections: RejectedConnections::default(),
            tasks: Mutex::default(),
        });

        let transport = Self { shared: shared.clone() };
        let probes = transport.accept(Purpose::Probe);
        let listening = tokio::spawn(listener::accept_all(shared.clone(), bound.streams));
        let responding =
            tokio::spawn(link_responder::respond_to_all(probes, shared.link_table.clone()));

        let tasks = [listening.abort_handle(), responding.abort_handle()];
        shared.tasks.lock().expect("no panic while held").extend(tasks);
        transport
    }

    pub fn local_addr(&self) -> SocketAddr {
        self.shared.local_addr
    }

    pub fn identity(&self) -> &NodeIdentity {
        &self.shared.identity
    }

    pub fn faults(&self) -> &FaultTable {
        &self.shared.faults
    }

    /// Returns the connections that peers open for one purpose from now on. Connections for a
    /// purpose without a receiver wait for one until the handshake times out.
    pub fn accept(&self, purpose: Purpose) -> mpsc::Receiver<Connection> {
        let (sender, receiver) = mpsc::channel(ACCEPTED_MAX);
        self.shared.acceptors.send_modify(|acceptors| {
            acceptors.insert(purpose, sender);
        });
        receiver
    }

    /// Opens a connection to a peer at a HOST:PORT, or at a newer address if this node knows one.
    /// With [`NO_ID`](super::identity::NO_ID), any node may respond. The caller must apply a
    /// timeout.
    pub async fn dial(
        &self,
        to: NodeId,
        addr: &str,
        purpose: Purpose,
    ) -> Result<Connection, DialError> {
        self.dial_and_notify(to, addr, purpose, || {}).await
    }

    /// Works like [`dial`](Self::dial), and calls `on_accepted` when the TCP connection is open,
    /// before the handshake begins.
    pub async fn dial_and_notify(
        &self,
        to: NodeId,
        addr: &str,
        purpose: Purpose,
        on_accepted: impl FnOnce(),
    ) -> Result<Connection, DialError> {
        let shared = &self.shared;
        if let Some(reason) = shared.removal_message(to) {
            return Err(DialError::Rejected(reason));
        }

        // A TCP handshake needs both directions, so a partition of either one makes the dial hang.
        shared.faults.wait_until_healed(to, &[Direction::Outgoing, Direction::Incoming]).await;

        let newer = self.address(to);
        let stream = shared.dialer.connect(newer.as_deref().unwrap_or(addr)).await?;
        on_accepted();
        dial::dial(shared, to, addr, stream, purpose).await
    }

    /// Resolves a HOST:PORT to at least one address. The caller must apply a timeout.
    pub async fn resolve(&self, name: &str) -> io::Result<Arc<[SocketAddr]>> {
        self.shared.dialer.resolve(name).await
    }

    /// Pings a peer over a new connection, and returns whether it responds before the deadline. The
    /// table of links is not updated.
    pub async fn probe(&self, to: NodeId, addr: &str, deadline: Instant) -> bool {
        let echo = timeout_at(deadline, async {
            let mut connection = self.dial(to, addr, Purpose::Probe).await.ok()?;
            connection.writer.send(b"ping").await.ok()?;
            connection.reader.recv().await.ok()
        });
        matches!(echo.await, Ok(Some(_)))
    }

    /// Returns the rejections by and of each peer. They last until a dial to that peer succeeds.
    pub fn rejections(&self) -> watch::Receiver<Rejections> {
        self.shared.rejections.subscribe()
    }

    /// Returns the info that this node sends in its handshakes.
    pub fn own_info(&self) -> NodeInfo {
        self.shared.own_info()
    }

    /// Sets the function that returns the current leader. The advice about an older copy of a data
    /// directory depends on who leads. May be called only once.
    pub fn set_leader_source(&self, leader: impl Fn() -> Option<NodeId> + Send + Sync + 'static) {
        assert!(self.shared.leader_source.set(Box::new(leader)).is_ok(), "one source, set once");
    }

    /// Sets the info that this node sends in its handshakes.
    pub fn set_own_info(&self, info: NodeInfo) {
        self.shared.set_info(self.shared.identity.node, info);
    }

    /// From now on, rejects peers that do not support the cluster version (protocol V2).
    pub fn require_version(&self, version: u16) {
        let mut infos = self.shared.infos.lock().expect("no panic while held");
        if let Some(own) = infos.get_mut(&self.shared.identity.node) {
            own.versions.min = own.versions.min.max(version);
        }
    }

    /// Sets the rule by which peers are admitted. May be called once, before any traffic.
    pub fn set_admission_rule(&self, rule: Arc<dyn AdmissionRule>) {
        assert!(self.shared.admission_rule.set(rule).is_ok(), "one rule, set once");
    }

    /// Applies the admission rule again to the peers that wait to become members.
    pub fn notify_members_changed(&self) {
        self.shared.members_changed.send_replace(());
    }

    /// Sets the addresses at which these peers are dialled, until they advertise other addresses in
    /// a handshake.
    pub fn set_addresses(&self, addresses: impl IntoIterator<Item = (NodeId, String)>) {
        self.shared.addresses.lock().expect("no panic while held").extend(addresses);
    }

    /// Records that an incarnation (a process) of a peer was found at a new address. Does nothing
    /// if the peer's known incarnation may still be running, because the one that was found may
    /// then be a copy (protocol T9).
    pub async fn relocate(&self, peer: NodeId, incarnation: u64, address: &str) {
        if let Some(known) = self.shared.known_incarnation(peer, Purpose::Probe)
            && known != incarnation
        {
            let succession = self.shared.check_succession(peer, known, incarnation).await;
            if succession.is_err() {
                return;
            }
        }

        self.set_addresses([(peer, address.to_owned())]);
    }

    /// Returns the address that overrides a peer's address in the Raft log, if there is one.
    pub fn address(&self, peer: NodeId) -> Option<String> {
        self.shared.addresses.lock().expect("no panic while held").get(&peer).cloned()
    }

    /// Rejects these nodes from now on, because they were removed from the cluster. Their open
    /// connections close at the next frame. Connections for new `ap` (gossiped) writes get a short
    /// grace period, in which a node can pass on the writes that it has acknowledged.
    pub fn reject_removed(&self, nodes: impl IntoIterator<Item = NodeId>) {
        for node in nodes {
            self.shared.removed.add(node);

            // Once its connection closes, the node redials, and learns that it was removed.
            self.shared.incoming.close(node, Purpose::Sync);
        }
    }

    /// Rejects a peer permanently, with a message for both operators, and closes its connections
    /// (protocol T9).
    pub fn reject(&self, peer: NodeId, reason: &str) {
        if let Some(rule) = self.shared.admission_rule.get() {
            rule.reject(peer, reason);
        }

        self.note_rejection(peer, reason);
        self.shared.connections.close_all(peer);

        // The peer redials immediately, and learns the reason.
        self.shared.incoming.close(peer, Purpose::Sync);
    }

    /// Logs why this node rejects a peer, and reports the reason until a dial to the peer succeeds.
    pub fn note_rejection(&self, peer: NodeId, reason: &str) {
        self.shared.rejections.add_by_me(peer, reason);
    }

    /// Returns this node's info, and the info from the latest handshake with each peer.
    pub fn node_infos(&self) -> BTreeMap<NodeId, NodeInfo> {
        self.shared.infos.lock().expect("no panic while held").clone()
    }

    /// Returns a summary of the rejected connections that cannot be attributed to a member.
    pub fn rejected(&self) -> RejectedTraffic {
        self.shared.rejected_connections.traffic()
    }

    /// Stops listening. Open connections live until they are dropped.
    pub fn close(&self) {
        for task in self.shared.tasks.lock().expect("no panic while held").drain(..) {
            task.abort();
        }
        self.shared.acceptors.send_modify(BTreeMap::clear);
    }
}
