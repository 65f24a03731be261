//! All connections of one node to its peers, dialled and accepted.
//!
//! An injected partition behaves like an unplugged cable. A dial hangs until the caller's deadline,
//! and frames in flight arrive after the partition heals, if the connection is still open.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::BytesMut;
use quorate_api::NodeId;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout, timeout_at};

use super::advice::older_copy_may_lead;
use super::cluster_key::KeyProof;
use super::dialer::Dialer;
use super::fault::{Direction, FaultTable};
use super::handshake;
use super::identity::describe;
use super::incoming::IncomingLinks;
use super::link::{FRAME_LEN_MAX, Link, LinkReader, LinkWriter};
use super::link_responder;
use super::link_table::LinkTable;
use super::peers::{
    Admission, AdmissionRule, LinkGuard, OpenLinks, RejectedConnections, RejectedTraffic,
    RejectionLog, Rejections, RemovedNodes,
};
use super::security::{PeerEvidence, PeerSecurity};
use crate::env::network::{BoundAddress, ReadHalf, Transport, WriteHalf};

pub use super::advice::{
    REPLACE_NODE, choose_history, older_copy, removed_from_cluster, running_twice,
};
pub use super::identity::{NO_ID, NodeIdentity, NodeInfo, Purpose};
pub use super::peers::LEAVE_TIMEOUT;

/// The timeout of a dial. With TLS, a dial takes three round trips of up to 400 ms.
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of accepted connections that wait for their receiver. More wait in the kernel.
const ACCEPTED_MAX: usize = 64;
/// The time within which a peer's known incarnation must respond to count as running (protocol T9).
const INCARNATION_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of rejected copies that are remembered.
const COPIES_MAX: usize = 256;
/// Maximum frame length on a connection for short messages. It fits the addresses of 1,000 nodes.
const BRIEF_LEN_MAX: usize = 256 * 1024;

/// The connections of one node to its peers. Clones share them.
#[derive(Clone)]
pub struct Links {
    pub(super) shared: Arc<Shared>,
}

/// The state that all clones of [`Links`] share with the handshakes.
pub(super) struct Shared {
    pub(super) identity: NodeIdentity,
    pub(super) transport: Arc<dyn Transport>,
    dialer: Dialer,
    pub(super) faults: FaultTable,
    removed: RemovedNodes,
    at: SocketAddr,
    pub(super) acceptors: watch::Sender<BTreeMap<Purpose, mpsc::Sender<Link>>>,
    pub(super) rejections: RejectionLog,
    /// The last info from each node, this one included.
    infos: Mutex<BTreeMap<NodeId, NodeInfo>>,
    /// Peer addresses that override the addresses in the Raft log.
    addresses: Mutex<BTreeMap<NodeId, String>>,
    rule: OnceLock<Arc<dyn AdmissionRule>>,
    leader_source: OnceLock<Box<dyn Fn() -> Option<NodeId> + Send + Sync>>,
    /// Incarnations that ran on a copy of a running node's data directory, each with its rejection
    /// message. They must not replace the original while the original restarts.
    copies: Mutex<VecDeque<(u64, String)>>,
    open: OpenLinks,
    /// Notified when the admission rule may give a different result than before.
    pub(super) members_changed: watch::Sender<()>,
    pub(super) security: Option<PeerSecurity>,
    pub(super) incoming: IncomingLinks,
    pub(super) rejected: RejectedConnections,
    pub(super) table: watch::Sender<LinkTable>,
    tasks: Mutex<Vec<AbortHandle>>,
}

/// The state of a peer's known incarnation, with the address at which it was looked for.
enum IncarnationState {
    Running(String),
    /// Something accepts connections there without responding, as a paused process does.
    Unresponsive(String),
    Gone,
}

/// What a handshake has found out about a peer.
pub(super) struct AdmittedPeer {
    pub id: NodeId,
    pub incarnation: u64,
    pub name: String,
    pub memory: Option<u64>,
    pub version: u16,
    pub evidence: Option<PeerEvidence>,
}

/// The reason why a dial failed. At most a handshake was sent.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("unreachable: {0}")]
    Unreachable(#[from] io::Error),
    /// One node rejected the other, for this reason.
    #[error("rejected: {0}")]
    Rejected(String),
}

impl DialError {
    /// Returns whether the handshake was rejected or the connection was refused. Waiting does not
    /// help in those cases.
    pub fn is_rejection(&self) -> bool {
        match self {
            DialError::Unreachable(error) => error.kind() == io::ErrorKind::ConnectionRefused,
            DialError::Rejected(_) => true,
        }
    }
}

impl Links {
    /// Listens at an address, without encryption.
    #[cfg(any(test, feature = "injected-bugs"))]
    pub async fn bind(
        transport: Arc<dyn Transport>,
        identity: NodeIdentity,
        listen: SocketAddr,
        faults: FaultTable,
    ) -> io::Result<Self> {
        let bound = transport.bind(listen).await?;
        Ok(Self::new(transport, bound, identity, faults, None))
    }

    /// Listens at an address that is already bound. Without `security`, traffic is not encrypted.
    pub fn new(
        transport: Arc<dyn Transport>,
        bound: BoundAddress,
        identity: NodeIdentity,
        faults: FaultTable,
        security: Option<PeerSecurity>,
    ) -> Self {
        let shared = Arc::new(Shared {
            table: watch::Sender::new(LinkTable::new(identity.node)),
            identity,
            dialer: Dialer::new(transport.clone()),
            transport,
            faults,
            removed: RemovedNodes::default(),
            at: bound.at,
            acceptors: watch::Sender::default(),
            rejections: RejectionLog::default(),
            infos: Mutex::default(),
            addresses: Mutex::default(),
            rule: OnceLock::new(),
            leader_source: OnceLock::new(),
            copies: Mutex::default(),
            open: OpenLinks::default(),
            members_changed: watch::Sender::default(),
            security,
            incoming: IncomingLinks::default(),
            rejected: RejectedConnections::default(),
            tasks: Mutex::default(),
        });
        let links = Self { shared: shared.clone() };
        let probes = links.accept(Purpose::Probe);
        let tasks = [
            tokio::spawn(handshake::accept_all(shared.clone(), bound.streams)).abort_handle(),
            tokio::spawn(link_responder::respond_to_all(probes, shared.table.clone()))
                .abort_handle(),
        ];
        shared.tasks.lock().expect("no panic while held").extend(tasks);
        links
    }

    pub fn local_addr(&self) -> SocketAddr {
        self.shared.at
    }

    pub fn identity(&self) -> &NodeIdentity {
        &self.shared.identity
    }

    pub fn faults(&self) -> &FaultTable {
        &self.shared.faults
    }

    /// Returns the connections that peers open for one purpose from now on. Connections for a
    /// purpose without a receiver wait for one until the handshake times out.
    pub fn accept(&self, purpose: Purpose) -> mpsc::Receiver<Link> {
        let (sender, receiver) = mpsc::channel(ACCEPTED_MAX);
        self.shared.acceptors.send_modify(|acceptors| {
            acceptors.insert(purpose, sender);
        });
        receiver
    }

    /// Opens a connection to a peer at a HOST:PORT, or at a newer address if this node knows one.
    /// With [`NO_ID`], any node may respond. The caller must apply a timeout.
    pub async fn dial(&self, to: NodeId, addr: &str, purpose: Purpose) -> Result<Link, DialError> {
        self.dial_and_notify(to, addr, purpose, || {}).await
    }

    /// Works like [`dial`](Self::dial), and calls `on_accepted` before the handshake begins.
    pub async fn dial_and_notify(
        &self,
        to: NodeId,
        addr: &str,
        purpose: Purpose,
        on_accepted: impl FnOnce(),
    ) -> Result<Link, DialError> {
        let shared = &self.shared;
        if let Some(reason) = shared.removal(to) {
            return Err(DialError::Rejected(reason));
        }
        shared.faults.wait_until_healed(to, &[Direction::Outgoing, Direction::Incoming]).await;
        let newer = self.address(to);
        let stream = shared.dialer.connect(newer.as_deref().unwrap_or(addr)).await?;
        on_accepted();
        handshake::dial(shared, to, addr, stream, purpose).await
    }

    /// Resolves a HOST:PORT to at least one address. The caller must apply a timeout.
    pub async fn resolve(&self, name: &str) -> io::Result<Arc<[SocketAddr]>> {
        self.shared.dialer.resolve(name).await
    }

    /// Returns whether a peer responds before the deadline.
    pub async fn probe(&self, to: NodeId, addr: &str, deadline: Instant) -> bool {
        let echo = timeout_at(deadline, async {
            let mut link = self.dial(to, addr, Purpose::Probe).await.ok()?;
            link.writer.send(b"ping").await.ok()?;
            link.reader.recv().await.ok()
        });
        matches!(echo.await, Ok(Some(_)))
    }

    /// Returns the peers whose last handshake with this node was rejected by either side.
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
        assert!(self.shared.rule.set(rule).is_ok(), "one rule, set once");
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

    /// Updates a peer's address to where this incarnation was found, unless the incarnation runs on
    /// a copy of the peer's data directory.
    pub async fn relocate(&self, peer: NodeId, incarnation: u64, address: &str) {
        if let Some(known) = self.shared.last_start(peer, Purpose::Probe)
            && known != incarnation
            && self.shared.check_succession(peer, known, incarnation).await.is_err()
        {
            return;
        }

        self.set_addresses([(peer, address.to_owned())]);
    }

    /// Returns the address that overrides a peer's address in the Raft log, if there is one.
    pub fn address(&self, peer: NodeId) -> Option<String> {
        self.shared.addresses.lock().expect("no panic while held").get(&peer).cloned()
    }

    /// Rejects these nodes from now on, because they were removed from the cluster. Their open
    /// connections close at the next frame. Connections for `ap` operations get a short grace
    /// period.
    pub fn reject_removed(&self, nodes: impl IntoIterator<Item = NodeId>) {
        for node in nodes {
            self.shared.removed.add(node);
            // The node redials immediately, and learns from the rejections that it must stop.
            self.shared.incoming.close(node, Purpose::Sync);
        }
    }

    /// Rejects a peer permanently, with a message for both operators, and closes its connections
    /// (protocol T9).
    pub fn reject(&self, peer: NodeId, reason: &str) {
        if let Some(rule) = self.shared.rule.get() {
            rule.reject(peer, reason);
        }
        self.note_rejection(peer, reason);
        self.shared.open.end(peer);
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

    /// Returns the connections that were rejected.
    pub fn rejected(&self) -> RejectedTraffic {
        self.shared.rejected.traffic()
    }

    /// Stops listening. Open links live until they are dropped.
    pub fn close(&self) {
        for task in self.shared.tasks.lock().expect("no panic while held").drain(..) {
            task.abort();
        }
        self.shared.acceptors.send_modify(BTreeMap::clear);
    }
}

impl Shared {
    pub(super) fn own_info(&self) -> NodeInfo {
        let infos = self.infos.lock().expect("no panic while held");
        infos.get(&self.identity.node).cloned().unwrap_or_default()
    }

    pub(super) fn set_info(&self, node: NodeId, info: NodeInfo) {
        self.infos.lock().expect("no panic while held").insert(node, info);
    }

    /// Stores the info of a member that has dialled this node, and its address for the next dial.
    pub(super) fn set_dialler_info(&self, peer: NodeId, info: NodeInfo) {
        if !info.peer.is_empty() {
            self.addresses.lock().expect("no panic while held").insert(peer, info.peer.clone());
        }
        self.set_info(peer, info);
    }

    pub(super) fn reader(
        &self,
        peer: NodeId,
        purpose: Purpose,
        reader: ReadHalf,
        buffer: BytesMut,
    ) -> LinkReader {
        let len_max = if purpose.is_brief() { BRIEF_LEN_MAX } else { FRAME_LEN_MAX };
        let guard = LinkGuard::new(self.removed.for_purpose(purpose));
        LinkReader::new(peer, reader, buffer, len_max, self.faults.clone(), guard)
    }

    /// Turns a connection into a link after a successful handshake.
    pub(super) fn link(
        &self,
        peer: AdmittedPeer,
        purpose: Purpose,
        reader: LinkReader,
        writer: WriteHalf,
    ) -> Link {
        let AdmittedPeer { id: peer, incarnation, name, memory, version, evidence } = peer;
        let mut guard =
            self.open.guard(peer, self.removed.for_purpose(purpose), reader.stop_signal());
        if let (Some(security), Some(evidence)) = (&self.security, evidence) {
            guard.is_withdrawn = Some(security.watch(evidence, reader.stop_signal()));
        }
        let writer = LinkWriter::new(peer, writer, self.faults.clone(), guard.clone());
        Link {
            peer,
            peer_incarnation: incarnation,
            peer_name: name,
            peer_memory: memory,
            version,
            reader: reader.guarded_by(guard),
            writer,
        }
    }

    /// Describes this node for use in a message.
    pub(super) fn describe_me(&self) -> String {
        describe(self.identity.node, &self.own_info().name)
    }

    /// Returns the name of a member.
    pub(super) fn name(&self, peer: NodeId) -> Option<String> {
        self.rule.get()?.name(peer)
    }

    /// Proves that this node has the cluster key. Returns `None` if the cluster has no key.
    pub(super) fn prove(&self, statement: &[u8]) -> Option<KeyProof> {
        self.security.as_ref().map(|security| security.keys.load().prove(statement))
    }

    /// Checks that a peer has proved that it has the cluster key, if the cluster has one.
    pub(super) fn check_key(
        &self,
        peer: &str,
        statement: &[u8],
        proof: Option<KeyProof>,
    ) -> Result<(), String> {
        let Some(security) = &self.security else { return Ok(()) };
        let keys = security.keys.load();
        if proof.is_some_and(|proof| keys.is_proved(statement, &proof)) {
            return Ok(());
        }

        let me = self.describe_me();
        Err(format!(
            "{peer} and {me} have different cluster keys: give all servers the same \
             --cluster-key-file"
        ))
    }

    /// Returns an error message if the node was removed from the cluster.
    pub(super) fn removal(&self, node: NodeId) -> Option<String> {
        self.removed.contains(node).then(|| removed_from_cluster(node))
    }

    pub(super) fn admission(&self, peer: NodeId, info: &NodeInfo, purpose: Purpose) -> Admission {
        self.rule.get().map_or(Admission::Member, |rule| rule.admission(peer, info, purpose))
    }

    /// Returns whether this node's data directory lists this incarnation.
    pub(super) fn has_start(&self, start: u64) -> bool {
        self.rule.get().is_none_or(|rule| rule.has_start(start))
    }

    /// Returns the incarnation that a peer's data directory must list. Bootstrap connections are
    /// exempt, because anybody may open one.
    pub(super) fn last_start(&self, peer: NodeId, purpose: Purpose) -> Option<u64> {
        if purpose == Purpose::Bootstrap { None } else { self.rule.get()?.last_start(peer) }
    }

    /// Looks for an incarnation of a peer at the peer's known address. After an ordinary restart,
    /// the new incarnation responds there, so the check causes no delay.
    async fn find_incarnation(&self, peer: NodeId, start: u64) -> IncarnationState {
        let address = self.addresses.lock().expect("no panic while held").get(&peer).cloned();
        let Some(address) = address else { return IncarnationState::Gone };

        let connecting = timeout(INCARNATION_TIMEOUT, self.dialer.connect(&address));
        let Ok(Ok(stream)) = connecting.await else { return IncarnationState::Gone };

        // A bootstrap connection skips the check of incarnations. With any other purpose, two nodes
        // that have both restarted would check each other endlessly.
        let handshake = handshake::dial(self, NO_ID, &address, stream, Purpose::Bootstrap);
        match timeout(INCARNATION_TIMEOUT, handshake).await {
            Ok(Ok(link)) if link.peer_incarnation == start => IncarnationState::Running(address),
            Ok(_) => IncarnationState::Gone,
            Err(_) => IncarnationState::Unresponsive(address),
        }
    }

    /// Checks that a new incarnation of a peer may replace the known one (protocol T9).
    pub(super) async fn check_succession(
        &self,
        peer: NodeId,
        known: u64,
        new: u64,
    ) -> Result<(), DialError> {
        // A copy stays rejected, or it could take over while the original restarts.
        if let Some(reason) = self.rejection_of_copy(new) {
            return Err(DialError::Rejected(reason));
        }

        match self.find_incarnation(peer, known).await {
            IncarnationState::Gone => Ok(()),
            IncarnationState::Running(address) => {
                let reason = running_twice(peer, &address);
                let mut copies = self.copies.lock().expect("no panic while held");
                copies.push_front((new, reason.clone()));
                copies.truncate(COPIES_MAX);
                Err(DialError::Rejected(reason))
            }
            IncarnationState::Unresponsive(address) => {
                Err(DialError::Unreachable(io::Error::other(format!(
                    "a new process of server {peer} has to wait, because the former one may be \
                     paused: {address} accepts connections, but does not respond. If the server \
                     has moved, stop whatever listens there"
                ))))
            }
        }
    }

    /// Returns the message with which an incarnation was rejected as a copy, if it was.
    fn rejection_of_copy(&self, incarnation: u64) -> Option<String> {
        let copies = self.copies.lock().expect("no panic while held");
        let (_, reason) = copies.iter().find(|(copy, _)| *copy == incarnation)?;
        Some(reason.clone())
    }

    /// Completes the admission of a peer that has reported whether its data directory lists the
    /// incarnation `known` (protocol T9).
    pub(super) fn admit_start(
        &self,
        admission: Admission,
        peer: NodeId,
        info: &NodeInfo,
        known: Option<u64>,
        has_known: bool,
    ) -> io::Result<Admission> {
        let is_checked = match admission {
            Admission::Member => true,
            // Do not record incarnations of unknown nodes, or anybody could lock out a node id.
            Admission::Guest | Admission::Later => known.is_some(),
            Admission::Rejected(_) => false,
        };
        if !is_checked {
            return Ok(admission);
        }
        let (Some(rule), Some(start)) = (self.rule.get(), info.start) else { return Ok(admission) };

        // The peer's data directory was rolled back. Wiping it is good advice only if the cluster
        // has a leader other than that peer.
        if !has_known {
            let reason = match self.leader_source.get().and_then(|leader| leader()) {
                Some(leader) if leader != peer => older_copy(peer),
                Some(_) | None => older_copy_may_lead(peer, self.identity.node),
            };
            return Ok(Admission::Rejected(reason));
        }

        // `known` may be out of date. If a concurrent handshake has already admitted this
        // incarnation, its connection must not be closed below.
        let has_restarted = rule.last_start(peer).is_some_and(|last| last != start);

        // Two copies of a directory list the same incarnations. Only the first to respond is
        // admitted.
        if !rule.note_start(peer, known, start) {
            return Err(io::Error::other(format!(
                "another process has connected as server {peer} in the meantime"
            )));
        }

        // The previous incarnation may still be running on another copy of the directory.
        if has_restarted {
            self.open.end(peer);
        }
        Ok(admission)
    }
}
