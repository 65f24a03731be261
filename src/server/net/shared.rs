//! The state behind a `PeerTransport`, which its listener and all of its handshakes share.
//!
//! The methods are the steps of a handshake that use this state, for both the dialling and the
//! accepting node:
//!
//! - storing what each node has said about itself;
//! - authenticating with the cluster key;
//! - admitting a peer, and checking its incarnation;
//! - turning the stream into a [`Connection`].
//!
//! An *incarnation* is one lifetime of a node's process. A data directory lists all incarnations
//! that have run on it, which reveals a rollback (protocol T9). For example, node 2's directory is
//! copied while it lists `[20]`. Node 2 restarts with `[20, 21]`, and this node records 21. If the
//! copy is put back, it starts with `[20, 22]`. This node asks for 21, and rejects it.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock};

use bytes::BytesMut;
use quorate_api::NodeId;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;

use super::advice::{older_copy, older_copy_may_lead, removed_from_cluster};
use super::cluster_key::KeyProof;
use super::connection::{Connection, ConnectionReader, ConnectionWriter, FRAME_LEN_MAX};
use super::dialer::Dialer;
use super::fault::FaultTable;
use super::identity::{NodeIdentity, NodeInfo, Purpose, describe};
use super::incoming::IncomingConnections;
use super::link_table::LinkTable;
use super::peers::{
    Admission, AdmissionRule, ConnectionGuard, ConnectionsByPeer, RejectedConnections,
    RejectionLog, RemovedNodes,
};
use super::security::{PeerEvidence, PeerSecurity};
use crate::env::network::{ReadHalf, Transport, WriteHalf};

/// Maximum frame length on a connection for short messages. It fits the addresses of 1,000 nodes.
const SHORT_FRAME_LEN_MAX: usize = 256 * 1024;

/// The state that all clones of `PeerTransport` share with the handshakes.
///
/// - The identity never changes. A node that learns its cluster starts over with new state.
/// - Handshakes run concurrently, even with the same peer, and no lock is held across an await. A
///   handshake that has waited may have read an outdated incarnation, so `admit_incarnation` lets
///   the admission rule compare and record it in one step.
/// - A handshake updates `infos` and `addresses` only after it has passed all checks, so a rejected
///   process cannot redirect the dials to a member.
pub(super) struct Shared {
    pub identity: NodeIdentity,
    pub network: Arc<dyn Transport>,
    pub dialer: Dialer,
    pub faults: FaultTable,
    pub removed: RemovedNodes,
    /// The address at which this node listens.
    pub local_addr: SocketAddr,
    /// For each purpose, the channel to the part of this node that serves its connections.
    pub acceptors: watch::Sender<BTreeMap<Purpose, mpsc::Sender<Connection>>>,
    /// Rejected handshakes, by peer.
    pub rejections: RejectionLog,
    /// The last info from each node, this one included.
    pub infos: Mutex<BTreeMap<NodeId, NodeInfo>>,
    /// Peer addresses that override the addresses in the Raft log.
    pub addresses: Mutex<BTreeMap<NodeId, String>>,
    /// Until a rule is set, every peer counts as a member.
    pub admission_rule: OnceLock<Arc<dyn AdmissionRule>>,
    /// Returns the current Raft leader. It decides which advice a rolled-back peer gets.
    pub leader_source: OnceLock<Box<dyn Fn() -> Option<NodeId> + Send + Sync>>,
    /// Incarnations that ran on a copy of a running node's data directory, each with its rejection
    /// message. They must not replace the original while the original restarts.
    pub rejected_copies: Mutex<VecDeque<(u64, String)>>,
    /// All open connections by peer, so that a peer's connections can be closed together.
    pub connections: ConnectionsByPeer,
    /// Notified when the admission rule may give a different result than before.
    pub members_changed: watch::Sender<()>,
    /// `None` if the cluster uses neither TLS nor a cluster key.
    pub security: Option<PeerSecurity>,
    /// Limits the number of connections that peers have opened.
    pub incoming: IncomingConnections,
    /// Rejected connections that belong to no known node.
    pub rejected_connections: RejectedConnections,
    /// The state of the links between the members.
    pub link_table: watch::Sender<LinkTable>,
    /// The listener, and the responder to probes.
    pub tasks: Mutex<Vec<AbortHandle>>,
}

/// The findings of a handshake about a peer.
pub(super) struct AdmittedPeer {
    pub id: NodeId,
    pub incarnation: u64,
    pub name: String,
    pub memory: Option<u64>,
    pub version: u16,
    /// The certificate and the key proof that the peer has presented, or `None` without TLS.
    pub evidence: Option<PeerEvidence>,
}

/// The reason why a dial failed. No request has reached the peer, so a retry is safe.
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

    /// Wraps the receiving half of a stream, with the frame limit of its purpose.
    pub(super) fn new_reader(
        &self,
        peer: NodeId,
        purpose: Purpose,
        reader: ReadHalf,
        buffer: BytesMut,
    ) -> ConnectionReader {
        let len_max =
            if purpose.has_only_short_messages() { SHORT_FRAME_LEN_MAX } else { FRAME_LEN_MAX };
        let guard = ConnectionGuard::new(self.removed.for_purpose(purpose));
        ConnectionReader::new(peer, reader, buffer, len_max, self.faults.clone(), guard)
    }

    /// Turns a stream into a [`Connection`] after a successful handshake.
    pub(super) fn new_connection(
        &self,
        peer: AdmittedPeer,
        purpose: Purpose,
        reader: ConnectionReader,
        writer: WriteHalf,
    ) -> Connection {
        let AdmittedPeer { id: peer, incarnation, name, memory, version, evidence } = peer;

        // Both halves get the same guard, so that neither outlives this node's trust in the peer.
        let removed = self.removed.for_purpose(purpose);
        let mut guard = self.connections.add(peer, removed, reader.stop_signal());
        if let (Some(security), Some(evidence)) = (&self.security, evidence) {
            guard.is_withdrawn =
                Some(security.watch_for_withdrawal(evidence, reader.stop_signal()));
        }

        let writer = ConnectionWriter::new(peer, writer, self.faults.clone(), guard.clone());
        Connection {
            peer,
            peer_incarnation: incarnation,
            peer_name: name,
            peer_memory: memory,
            version,
            reader: reader.with_guard(guard),
            writer,
        }
    }

    /// Describes this node for use in a message.
    pub(super) fn describe_me(&self) -> String {
        describe(self.identity.node, &self.own_info().name)
    }

    /// Returns the name of a member.
    pub(super) fn member_name(&self, peer: NodeId) -> Option<String> {
        self.admission_rule.get()?.name(peer)
    }

    /// Proves that this node has the cluster key. Returns `None` if the cluster has no key.
    pub(super) fn prove(&self, statement: &[u8]) -> Option<KeyProof> {
        self.security.as_ref().map(|security| security.keys.load().prove(statement))
    }

    /// Checks that a peer has proved that it has the cluster key, if the cluster has one.
    pub(super) fn check_key(
        &self,
        label: &str,
        statement: &[u8],
        proof: Option<KeyProof>,
    ) -> Result<(), String> {
        let Some(security) = &self.security else { return Ok(()) };
        let keys = security.keys.load();
        if proof.is_some_and(|proof| keys.accepts_proof(statement, &proof)) {
            return Ok(());
        }

        let me = self.describe_me();
        Err(format!(
            "{label} and {me} have different cluster keys: give all servers the same \
             --cluster-key-file"
        ))
    }

    /// Returns an error message if the node was removed from the cluster.
    pub(super) fn removal_message(&self, node: NodeId) -> Option<String> {
        self.removed.contains(node).then(|| removed_from_cluster(node))
    }

    /// Applies the admission rule to a peer.
    pub(super) fn admission(&self, peer: NodeId, info: &NodeInfo, purpose: Purpose) -> Admission {
        match self.admission_rule.get() {
            Some(rule) => rule.admission(peer, info, purpose),
            None => Admission::Member,
        }
    }

    /// Returns whether this node's data directory lists this incarnation.
    pub(super) fn lists_incarnation(&self, incarnation: u64) -> bool {
        self.admission_rule.get().is_none_or(|rule| rule.has_start(incarnation))
    }

    /// Returns the incarnation that a peer's data directory must list. Bootstrap connections are
    /// exempt, because anybody may open one.
    pub(super) fn known_incarnation(&self, peer: NodeId, purpose: Purpose) -> Option<u64> {
        if purpose == Purpose::Bootstrap {
            None
        } else {
            self.admission_rule.get()?.last_start(peer)
        }
    }

    /// Checks a peer for a rolled-back data directory, and records its incarnation (protocol T9).
    /// `known` is the incarnation that this node has asked for, and `lists_known` is the peer's
    /// response.
    ///
    /// Returns `admission` unchanged, or a rejection. Fails if a concurrent handshake has admitted
    /// another incarnation.
    pub(super) fn admit_incarnation(
        &self,
        admission: Admission,
        peer: NodeId,
        info: &NodeInfo,
        known: Option<u64>,
        lists_known: bool,
    ) -> io::Result<Admission> {
        let needs_check = match admission {
            Admission::Member => true,
            // Do not record incarnations of unknown nodes, or anybody could lock out a node id.
            Admission::Guest | Admission::Later => known.is_some(),
            Admission::Rejected(_) => false,
        };
        if !needs_check {
            return Ok(admission);
        }
        let (Some(rule), Some(new)) = (self.admission_rule.get(), info.start) else {
            return Ok(admission);
        };

        // The peer's data directory was rolled back. Wiping it is good advice only if the cluster
        // has a leader other than that peer.
        if !lists_known {
            let reason = match self.leader_source.get().and_then(|leader| leader()) {
                Some(leader) if leader != peer => older_copy(peer),
                Some(_) | None => older_copy_may_lead(peer, self.identity.node),
            };
            return Ok(Admission::Rejected(reason));
        }

        // `known` may be out of date. If a concurrent handshake has already admitted this
        // incarnation, its connection must not be closed below.
        let has_restarted = rule.last_start(peer).is_some_and(|last| last != new);

        // Two copies of a directory list the same incarnations. Only the first to respond is
        // admitted.
        let is_recorded = rule.note_start(peer, known, new);
        if !is_recorded {
            return Err(io::Error::other(format!(
                "another process has connected as server {peer} in the meantime"
            )));
        }

        // The previous incarnation may still be running on another copy of the directory.
        if has_restarted {
            self.connections.close_all(peer);
        }
        Ok(admission)
    }
}
