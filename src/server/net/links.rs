//! All connections of one node to its peers, dialled and accepted.
//!
//! A cut link behaves as a cut cable does. A dial hangs until the caller's deadline, and frames on
//! their way arrive after the heal if the connection is still open.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::BytesMut;
use quorate_api::NodeId;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout, timeout_at};

use super::cluster_key::{ClusterKeys, KeyProof};
use super::fault::{Direction, FaultTable};
use super::handshake;
use super::identity::describe;
use super::link::{FRAME_LEN_MAX, Link, LinkReader, LinkWriter};
use super::peers::{
    Admission, AdmissionRule, LinkGuard, OpenLinks, RefusalLog, Refusals, RejectedConnections,
    RejectedTraffic, RemovedNodes,
};
use super::tls::PeerTls;
use crate::world::network::{BoundAddress, ReadHalf, Transport, WriteHalf};

pub use super::identity::{NO_ID, NodeIdentity, NodeInfo, Purpose};
pub use super::peers::LEAVE_TIMEOUT;

/// The advice for a node whose directory is lost or damaged. An earlier copy of the directory is no
/// cure: the node would forget writes that it has acknowledged since, and they could be lost.
pub const REPLACE_NODE: &str = "start the node with an empty --data, with --replace, and with \
    other nodes as --seeds. If no majority of the nodes is left, see `quorate restore --help`";

/// Accepted connections that wait for their receiver. More wait in the kernel.
const ACCEPTED_MAX: usize = 64;
/// The time in which a peer's known incarnation has to respond to keep its place (protocol T9).
const INCARNATION_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of rejected copies that are remembered.
const COPIES_MAX: usize = 256;

/// The connections of one node to its peers. Clones share them.
#[derive(Clone)]
pub struct Links {
    shared: Arc<Shared>,
}

/// The state that all clones of [`Links`] share with the handshakes.
pub(super) struct Shared {
    pub(super) identity: NodeIdentity,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) faults: FaultTable,
    removed: RemovedNodes,
    at: SocketAddr,
    pub(super) acceptors: watch::Sender<BTreeMap<Purpose, mpsc::Sender<Link>>>,
    pub(super) refusals: RefusalLog,
    /// The last info from each node, this one included.
    infos: Mutex<BTreeMap<NodeId, NodeInfo>>,
    /// Addresses at which peers are dialled instead of those that the log has.
    addresses: Mutex<BTreeMap<NodeId, String>>,
    rule: OnceLock<Arc<dyn AdmissionRule>>,
    leader_source: OnceLock<Box<dyn Fn() -> Option<NodeId> + Send + Sync>>,
    /// Incarnations that have run beside their original, each with its rejection. They must not
    /// take the original's place while that restarts.
    copies: Mutex<VecDeque<(u64, String)>>,
    open: OpenLinks,
    /// Notified when the rule may decide otherwise than before.
    pub(super) members_changed: watch::Sender<()>,
    pub(super) tls: Option<Arc<ArcSwap<PeerTls>>>,
    keys: Option<Arc<ArcSwap<ClusterKeys>>>,
    pub(super) incoming: IncomingLinks,
    pub(super) rejected: RejectedConnections,
    tasks: Mutex<Vec<AbortHandle>>,
}

/// The state of a peer's known incarnation, with the address at which it was looked for.
enum Incarnation {
    Running(String),
    /// Something accepts connections there without responding, as a paused process does.
    Unresponsive(String),
    Gone,
}

/// What a handshake has found out about a peer.
pub(super) struct AdmittedPeer {
    pub id: NodeId,
    pub run: u64,
    pub name: String,
    pub version: u16,
}

/// Mutual TLS, and the cluster's key. Changes count from the next connection on.
#[derive(Clone)]
pub struct PeerSecurity {
    pub tls: Arc<ArcSwap<PeerTls>>,
    pub keys: Arc<ArcSwap<ClusterKeys>>,
}

/// The reason for which a dial has failed. Nothing but a handshake was sent.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("unreachable: {0}")]
    Unreachable(#[from] io::Error),
    /// The two nodes do not fit together, with one line why.
    #[error("refused: {0}")]
    Refused(String),
}

impl DialError {
    /// Returns whether the peer has refused, or no process listens there. Waiting does not help
    /// then.
    pub fn is_refusal(&self) -> bool {
        match self {
            DialError::Unreachable(error) => error.kind() == io::ErrorKind::ConnectionRefused,
            DialError::Refused(_) => true,
        }
    }
}

impl Links {
    /// Listens at an address, without encryption.
    #[cfg(feature = "flaws")]
    pub async fn bind(
        transport: Arc<dyn Transport>,
        identity: NodeIdentity,
        listen: SocketAddr,
        faults: FaultTable,
    ) -> io::Result<Self> {
        let bound = transport.bind(listen).await?;
        Ok(Self::new(transport, bound, identity, faults, None))
    }

    /// Listens at an address that is already bound. None: without encryption.
    pub fn new(
        transport: Arc<dyn Transport>,
        bound: BoundAddress,
        identity: NodeIdentity,
        faults: FaultTable,
        security: Option<PeerSecurity>,
    ) -> Self {
        let (tls, keys) = security.map(|PeerSecurity { tls, keys }| (tls, keys)).unzip();
        let shared = Arc::new(Shared {
            identity,
            transport,
            faults,
            removed: RemovedNodes::default(),
            at: bound.at,
            acceptors: watch::Sender::default(),
            refusals: RefusalLog::default(),
            infos: Mutex::default(),
            addresses: Mutex::default(),
            rule: OnceLock::new(),
            leader_source: OnceLock::new(),
            copies: Mutex::default(),
            open: OpenLinks::default(),
            members_changed: watch::Sender::default(),
            tls,
            keys,
            incoming: IncomingLinks::default(),
            rejected: RejectedConnections::default(),
            tasks: Mutex::default(),
        });
        let links = Self { shared: shared.clone() };
        let probes = links.accept(Purpose::Probe);
        let tasks = [
            tokio::spawn(handshake::accept_all(shared.clone(), bound.streams)).abort_handle(),
            tokio::spawn(answer_probes(probes)).abort_handle(),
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

    /// Opens a connection to a peer at a HOST:PORT, or at the newer address that this node knows.
    /// With [`NO_ID`], any node may answer. Has no timeout of its own.
    pub async fn dial(&self, to: NodeId, addr: &str, purpose: Purpose) -> Result<Link, DialError> {
        let shared = &self.shared;
        if let Some(why) = shared.removal(to) {
            return Err(DialError::Refused(why));
        }
        shared.faults.wait_until_healed(to, &[Direction::Outgoing, Direction::Incoming]).await;
        let newer = self.address(to);
        let stream = shared.transport.connect(newer.as_deref().unwrap_or(addr)).await?;
        handshake::dial(shared, to, addr, stream, purpose).await
    }

    /// Returns the addresses of a HOST:PORT, at least one. Has no timeout of its own.
    pub async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        self.shared.transport.resolve(name).await
    }

    /// Returns whether a peer answers before the deadline.
    pub async fn probe(&self, to: NodeId, addr: &str, deadline: Instant) -> bool {
        let echo = timeout_at(deadline, async {
            let mut link = self.dial(to, addr, Purpose::Probe).await.ok()?;
            link.writer.send(b"ping").await.ok()?;
            link.reader.recv().await.ok()
        });
        matches!(echo.await, Ok(Some(_)))
    }

    /// Returns the peers with which the last handshake was refused, by either side.
    pub fn refusals(&self) -> watch::Receiver<Refusals> {
        self.shared.refusals.subscribe()
    }

    /// Returns the info that this node sends in its handshakes.
    pub fn own_info(&self) -> NodeInfo {
        self.shared.own_info()
    }

    /// Sets the function that returns the present leader, on which the advice about an older copy
    /// depends. May be called once.
    pub fn set_leader_source(&self, leader: impl Fn() -> Option<NodeId> + Send + Sync + 'static) {
        assert!(self.shared.leader_source.set(Box::new(leader)).is_ok(), "one source, set once");
    }

    /// Sets the info that this node sends in its handshakes.
    pub fn set_own_info(&self, info: NodeInfo) {
        self.shared.set_info(self.shared.identity.node, info);
    }

    /// Refuses peers from now on that do not speak the cluster version (protocol V2).
    pub fn require_version(&self, version: u16) {
        if let Some(own) = self
            .shared
            .infos
            .lock()
            .expect("no panic while held")
            .get_mut(&self.shared.identity.node)
        {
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

    /// Sets the addresses at which these peers are dialled, until their handshakes name others.
    pub fn set_addresses(&self, addresses: impl IntoIterator<Item = (NodeId, String)>) {
        self.shared.addresses.lock().expect("no panic while held").extend(addresses);
    }

    /// Dials a peer from now on where this incarnation was found, unless the incarnation is a copy.
    pub async fn relocate(&self, peer: NodeId, incarnation: u64, address: &str) {
        if let Some(known) =
            self.shared.last_start(peer, Purpose::Probe).filter(|known| *known != incarnation)
            && self.shared.check_succession(peer, known, incarnation).await.is_err()
        {
            return;
        }
        self.set_addresses([(peer, address.to_owned())]);
    }

    /// Returns the address at which a peer is dialled, if it is not the log's.
    pub fn address(&self, peer: NodeId) -> Option<String> {
        self.shared.addresses.lock().expect("no panic while held").get(&peer).cloned()
    }

    /// Refuses these nodes from now on, since they were removed from the cluster. An open
    /// connection to them ends with its next frame, one for `ap`'s operations a little later.
    pub fn refuse_removed(&self, nodes: impl IntoIterator<Item = NodeId>) {
        for node in nodes {
            self.shared.removed.add(node);
            // The node dials again at once, and learns from the refusals that it has to stop.
            self.shared.incoming.close(node, Purpose::Sync);
        }
    }

    /// Refuses a peer for good, with one line for both operators, and ends its connections
    /// (protocol T9).
    pub fn refuse(&self, peer: NodeId, why: &str) {
        if let Some(rule) = self.shared.rule.get() {
            rule.refuse(peer, why);
        }
        self.note_refusal(peer, why);
        self.shared.open.end(peer);
        // The peer dials again at once, and learns why.
        self.shared.incoming.close(peer, Purpose::Sync);
    }

    /// Logs and shows why this node does not talk to a peer, until a dial of the peer succeeds.
    pub fn note_refusal(&self, peer: NodeId, why: &str) {
        self.shared.refusals.add_by_me(peer, why);
    }

    /// Returns the last info from each node that this node has shaken hands with, and its own.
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
        self.infos
            .lock()
            .expect("no panic while held")
            .get(&self.identity.node)
            .cloned()
            .unwrap_or_default()
    }

    pub(super) fn set_info(&self, node: NodeId, info: NodeInfo) {
        self.infos.lock().expect("no panic while held").insert(node, info);
    }

    /// Keeps the info of a member that has dialled this node, and its address for the next dial.
    pub(super) fn set_caller_info(&self, peer: NodeId, info: NodeInfo) {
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

    /// Makes a link of a connection whose handshake has succeeded.
    pub(super) fn link(
        &self,
        peer: AdmittedPeer,
        purpose: Purpose,
        reader: LinkReader,
        writer: WriteHalf,
    ) -> Link {
        let AdmittedPeer { id: peer, run: peer_run, name: peer_name, version } = peer;
        let guard = self.open.guard(peer, self.removed.for_purpose(purpose));
        let writer = LinkWriter::new(peer, writer, self.faults.clone(), guard.clone());
        Link { peer, peer_run, peer_name, version, reader: reader.guarded_by(guard), writer }
    }

    /// Returns the words for this node in a message.
    pub(super) fn describe_me(&self) -> String {
        describe(self.identity.node, &self.own_info().name)
    }

    /// Returns the name of a member.
    pub(super) fn name(&self, peer: NodeId) -> Option<String> {
        self.rule.get()?.name(peer)
    }

    /// Proves that this node has the cluster's key. None: the cluster has none.
    pub(super) fn prove(&self, statement: &[u8]) -> Option<KeyProof> {
        self.keys.as_ref().map(|keys| keys.load().prove(statement))
    }

    /// Returns one line for both operators if a peer has not proved that it has the cluster's key.
    pub(super) fn key_mismatch(
        &self,
        peer: &str,
        statement: &[u8],
        proof: Option<KeyProof>,
    ) -> Option<String> {
        let keys = self.keys.as_ref()?.load();
        let is_proved = proof.is_some_and(|proof| keys.is_proved(statement, &proof));
        (!is_proved).then(|| {
            let me = self.describe_me();
            format!(
                "{peer} and {me} have different cluster keys: give all nodes the same \
                 --cluster-key-file"
            )
        })
    }

    /// Returns one line for both operators, if the node was removed.
    pub(super) fn removal(&self, node: NodeId) -> Option<String> {
        self.removed.contains(node).then(|| removed_from_cluster(node))
    }

    pub(super) fn admission(&self, peer: NodeId, info: &NodeInfo, purpose: Purpose) -> Admission {
        self.rule.get().map_or(Admission::Member, |rule| rule.admission(peer, info, purpose))
    }

    /// Returns whether this node's directory has the id of a start.
    pub(super) fn has_start(&self, start: u64) -> bool {
        self.rule.get().is_none_or(|rule| rule.has_start(start))
    }

    /// Returns the start that a peer's directory must have. Anybody may ask for the cluster.
    pub(super) fn last_start(&self, peer: NodeId, purpose: Purpose) -> Option<u64> {
        self.rule.get().filter(|_| purpose != Purpose::Founding)?.last_start(peer)
    }

    /// Looks for an incarnation of a peer at the peer's known address. After an ordinary restart
    /// the new incarnation responds there, so that nobody waits.
    async fn find_incarnation(&self, peer: NodeId, start: u64) -> Incarnation {
        let address = self.addresses.lock().expect("no panic while held").get(&peer).cloned();
        let Some(address) = address else { return Incarnation::Gone };
        let Ok(Ok(stream)) = timeout(INCARNATION_TIMEOUT, self.transport.connect(&address)).await
        else {
            return Incarnation::Gone;
        };
        // With any other purpose, two nodes that have both restarted would check each other
        // endlessly.
        match timeout(
            INCARNATION_TIMEOUT,
            handshake::dial(self, NO_ID, &address, stream, Purpose::Founding),
        )
        .await
        {
            Ok(Ok(link)) if link.peer_run == start => Incarnation::Running(address),
            Ok(_) => Incarnation::Gone,
            Err(_) => Incarnation::Unresponsive(address),
        }
    }

    /// Checks that a new incarnation of a peer may take the place of the known one (protocol T9).
    pub(super) async fn check_succession(
        &self,
        peer: NodeId,
        known: u64,
        new: u64,
    ) -> Result<(), DialError> {
        let copies = || self.copies.lock().expect("no panic while held");
        if let Some((_, why)) = copies().iter().find(|(copy, _)| *copy == new) {
            return Err(DialError::Refused(why.clone()));
        }
        match self.find_incarnation(peer, known).await {
            Incarnation::Gone => Ok(()),
            Incarnation::Running(address) => {
                let why = running_twice(peer, &address);
                let mut copies = copies();
                copies.push_front((new, why.clone()));
                copies.truncate(COPIES_MAX);
                Err(DialError::Refused(why))
            }
            Incarnation::Unresponsive(address) => {
                Err(DialError::Unreachable(io::Error::other(format!(
                    "a new process of node {peer} has to wait, because the former one may be \
                     paused: {address} accepts connections, but does not respond. If the node has \
                     moved, stop whatever listens there"
                ))))
            }
        }
    }

    /// Completes the admission of a peer, which has said whether its directory has the start
    /// `known` (protocol T9).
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
            // No start of an unknown node is noted: anybody could bar its id.
            Admission::Guest | Admission::Later => known.is_some(),
            Admission::Refused(_) => false,
        };
        let (true, Some(rule), Some(start)) = (is_checked, self.rule.get(), info.start) else {
            return Ok(admission);
        };
        if !has_known {
            let why = match self.leader_source.get().and_then(|leader| leader()) {
                Some(leader) if leader != peer => older_copy(peer),
                Some(_) | None => older_copy_may_lead(peer, self.identity.node),
            };
            return Ok(Admission::Refused(why));
        }
        // Two copies of a directory have the same past. Only the first one to answer continues it.
        if !rule.note_start(peer, known, start) {
            return Err(io::Error::other(format!(
                "another process has spoken as node {peer} meanwhile"
            )));
        }
        if known.is_some_and(|known| known != start) {
            // The process before this one may still run, on another copy.
            self.open.end(peer);
        }
        Ok(admission)
    }
}

/// The longest frame on a brief connection: room for the addresses of a thousand nodes.
const BRIEF_LEN_MAX: usize = 256 * 1024;
/// Brief connections that are read at the same time, for one member or for all other nodes.
const BRIEF_MAX: usize = 64;
/// Other connections that are read at the same time, for all nodes that are no members.
const GUESTS_MAX: usize = 4;

/// Connections by their place in the order of arrival, each with what ends it.
type LinksInOrder = BTreeMap<u64, Weak<Notify>>;

/// The connections that peers have opened. Each may hold a long unfinished frame, so only the
/// latest ones of a peer are read (protocol T7).
#[derive(Default)]
pub(super) struct IncomingLinks {
    arrived: AtomicU64,
    /// The connections that are read of each member, or of all other nodes.
    read: Mutex<BTreeMap<(Option<NodeId>, Purpose), LinksInOrder>>,
}

impl IncomingLinks {
    /// Returns the place of a connection that has just arrived. Its handshake may end after that of
    /// a later one, when the peer has long given it up.
    pub(super) fn arrive(&self) -> u64 {
        self.arrived.fetch_add(1, Ordering::Relaxed)
    }

    /// Adds a connection of a member or, with none, of any other node. Returns what notifies the
    /// connection when a later one takes its place.
    pub(super) fn add(&self, place: u64, member: Option<NodeId>, purpose: Purpose) -> Arc<Notify> {
        let max = match member {
            _ if purpose.is_brief() => BRIEF_MAX,
            Some(_) => 1,
            None => GUESTS_MAX,
        };
        let replaced = Arc::new(Notify::new());
        let mut all = self.read.lock().expect("no panic while held");
        let links = all.entry((member, purpose)).or_default();
        links.retain(|_, link| link.strong_count() > 0);
        links.insert(place, Arc::downgrade(&replaced));
        if links.len() > max
            && let Some(oldest) = links.pop_first().and_then(|(_, oldest)| oldest.upgrade())
        {
            oldest.notify_one();
        }
        replaced
    }

    fn close(&self, member: NodeId, purpose: Purpose) {
        let links = self.read.lock().expect("no panic while held").remove(&(Some(member), purpose));
        links
            .unwrap_or_default()
            .values()
            .filter_map(Weak::upgrade)
            .for_each(|link| link.notify_one());
    }
}

/// Returns the line for the operator of a node that was removed.
pub fn removed_from_cluster(node: NodeId) -> String {
    format!(
        "node {node} was removed from this cluster, which is final: with an empty --data it joins \
         as a new node"
    )
}

/// Returns the line for the operator of a node whose directory has gone back in time.
pub fn older_copy(node: NodeId) -> String {
    format!(
        "node {node} runs on an older copy of its data directory, or has run on one, and may no \
         longer know what it has acknowledged: {REPLACE_NODE}"
    )
}

/// Returns the message about an older copy that may be the leader, or may have elected it. Emptying
/// that copy would take the quorum from the nodes that serve.
fn older_copy_may_lead(node: NodeId, me: NodeId) -> String {
    format!(
        "node {node} runs on an older copy of its data directory, and node {me} has no leader \
         without it, so acknowledged writes may be lost. Keep all data directories, and start the \
         nodes that are down. If this message remains, you have to choose. {}",
        choose_history(me)
    )
}

/// Returns the advice for a cluster whose leader may lack writes that the node `me` has.
pub fn choose_history(me: NodeId) -> String {
    format!(
        "To keep the writes that node {me} has, stop all nodes and use `quorate restore --from` \
         with the directory of node {me}. To keep the writes of the nodes that still serve \
         instead, run `quorate cluster remove {me}` at one of them, and restart node {me} with an \
         empty --data"
    )
}

/// Returns the message about a process that runs on a copy of a running node's data directory.
pub fn running_twice(node: NodeId, address: &str) -> String {
    format!(
        "node {node} is still running at {address}, so a second process on a copy of its data \
         directory is rejected: stop the copy, and leave the running node as it is. For a drill, \
         turn the copy into a separate cluster with `quorate restore --from`"
    )
}

/// Sends back whatever comes on probe connections.
async fn answer_probes(mut links: mpsc::Receiver<Link>) {
    while let Some(mut link) = links.recv().await {
        tokio::spawn(async move {
            while let Ok(payload) = link.reader.recv().await {
                if link.writer.send(&payload).await.is_err() {
                    break;
                }
            }
        });
    }
}
