//! The accepting side of the handshake (protocol T1).
//!
//! Anybody can connect to the peer port. The dialling node introduces itself with a [`Hello`],
//! which this node checks in this order:
//!
//! 1. Authentication: does the peer have a certificate for its name, and the cluster key?
//! 2. Configuration: is the hello meant for this node and cluster, with the same conflict policy?
//! 3. Membership: has the peer not been removed, does it share a protocol version with this node,
//!    and does the admission rule let it in?
//! 4. Incarnation, that is, which start of the peer's process this is: if it is a new one, has the
//!    previous one stopped, and does the peer's data directory list it? Otherwise the peer runs on
//!    a copy of its directory (protocol T9).
//!
//! A peer that passes gets this node's own introduction. Its connection goes to the *acceptor*: the
//! channel on which some part of this node receives the connections for that purpose. A peer that
//! fails gets the reason, so that both operators can read it.
//!
//! The file also recognises two common mistakes by a connection's first bytes: an HTTP client at
//! the wrong port, and TLS that is configured on only one of the two nodes.

use std::collections::BTreeMap;
use std::io::{self, Cursor};
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Semaphore, mpsc};

use super::common::{PeerStream, check_certificate, choose_version, send_message};
use super::hello::{Hello, HelloReply};
use crate::env::network::{IncomingStream, ReadHalf, WriteHalf};
use crate::net::connection::{Connection, from_payload, read_frame};
use crate::net::fault::Direction;
use crate::net::identity::{NodeInfo, Purpose, describe};
use crate::net::peers::{Admission, ForeignMember};
use crate::net::security::{PeerEvidence, PeerSecurity};
use crate::net::shared::{AdmittedPeer, DialError, Shared};
use crate::net::tls::tls_error;
use crate::net::unauthenticated::UnauthenticatedSlot;

/// Maximum length of the first frame, which is read before the peer is authenticated.
const HELLO_LEN_MAX: usize = 1024;
/// The first bytes of a TLS handshake.
const TLS_HANDSHAKE: [u8; 2] = [0x16, 0x03];
/// The first bytes of HTTP requests.
const HTTP_METHODS: [&[u8]; 5] = [b"GET ", b"HEAD", b"PUT ", b"POST", b"DELE"];
/// The response to a client that has mistaken this port for the HTTP port.
const WRONG_PORT_RESPONSE: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: application/problem+json\r\n\
    Connection: close\r\n\r\n\
    {\"title\":\"This port is for servers.\",\"status\":400,\"code\":\"malformed\",\
    \"detail\":\"this port is for other servers (--peer): clients use the HTTP port \
    (--http)\",\"outcome\":\"not_applied\",\"retryable\":false}\n";

/// Performs the handshake on a stream that a peer has opened, and passes the connection to the
/// acceptor for its purpose. Until the peer has authenticated, the connection occupies `slot`.
/// After that, it occupies one of the `permits`. A rejection is not an error.
pub(super) async fn accept(
    shared: &Shared,
    stream: IncomingStream,
    slot: UnauthenticatedSlot,
    permits: &Semaphore,
) -> io::Result<()> {
    let arrival = shared.incoming.number_arrival();
    let Some(mut handshake) = IncomingHandshake::read_hello(shared, stream).await? else {
        return Ok(());
    };

    // Nothing in the hello can be trusted before the peer has proved who it is.
    if let Err(reason) = handshake.authenticate() {
        return handshake.fail(AcceptError::Rejected(reason)).await;
    }

    // An authenticated node may have to wait below, and must not be evicted meanwhile.
    drop(slot);
    let Ok(_permit) = permits.try_acquire() else {
        return Err(io::Error::other("too many handshakes are in progress"));
    };

    // The peer takes this node for a member, but this node has no cluster yet. The peer would take
    // a rejection as a statement about its own membership, so keep it waiting. Once this node knows
    // its cluster, it closes this transport, which empties the acceptors.
    if shared.identity.cluster.is_empty() && handshake.hello.purpose != Purpose::Bootstrap {
        shared.rejections.set_claimed(handshake.hello.from.node);
        let _ = shared.acceptors.subscribe().wait_for(BTreeMap::is_empty).await;
        return Ok(());
    }

    match handshake.admit().await {
        Ok(terms) => handshake.complete(terms, arrival).await,
        Err(error) => handshake.fail(error).await,
    }
}

/// The accepting side of a handshake, after the hello has arrived.
struct IncomingHandshake<'a> {
    shared: &'a Shared,
    hello: Hello,
    /// The peer, as error messages name it.
    label: String,
    from: SocketAddr,
    stream: PeerStream,
    /// Bytes that were read beyond the last frame.
    buffer: BytesMut,
}

/// The terms on which a dialling node is admitted.
struct AdmissionTerms {
    version: u16,
    /// False for a node that is admitted although this node does not know it as a member.
    is_member: bool,
}

/// The reason why a dialling node is not admitted.
enum AcceptError {
    /// The node has failed a check.
    Rejected(String),
    /// The node was permanently removed from this cluster.
    Removed(String),
    /// The process runs on a copy of the data directory of a member that is still running.
    RunningTwice(String),
    /// The handshake cannot be finished now. The connection is closed without a reply.
    Io(io::Error),
}

impl From<io::Error> for AcceptError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl<'a> IncomingHandshake<'a> {
    /// Performs the TLS handshake, and reads the hello. Returns `None` after responding to an HTTP
    /// client, or to a node that uses TLS while this one does not, or the other way round.
    async fn read_hello(shared: &'a Shared, stream: IncomingStream) -> io::Result<Option<Self>> {
        let from = stream.from;
        let Some(mut stream) = accept_tls(shared, stream).await? else { return Ok(None) };

        let mut buffer = BytesMut::with_capacity(HELLO_LEN_MAX);
        let payload = match read_frame(&mut stream.reader, &mut buffer, HELLO_LEN_MAX).await {
            Ok(payload) => payload,
            Err(e) => {
                if shared.security.is_none() && buffer.starts_with(&TLS_HANDSHAKE) {
                    let reason = "it uses TLS, but this server does not: start all servers with \
                        --peer-cert, or none";
                    shared.rejected_connections.add(from, reason);
                }
                close_non_peer(e, &buffer, stream.reader, stream.writer).await?;
                return Ok(None);
            }
        };

        let hello = Hello::decode(&payload)?;
        let label = describe(hello.from.node, &hello.info.name);
        Ok(Some(Self { shared, hello, label, from, stream, buffer }))
    }

    /// Checks that the peer has a certificate for its name, and has the cluster key.
    fn authenticate(&self) -> Result<(), String> {
        let Self { shared, hello, label, stream, .. } = self;
        check_certificate(label, &hello.info.name, stream.certificate.as_ref())?;
        shared.check_key(label, &hello.statement(), hello.proof)
    }

    /// Decides whether to admit a peer that has been authenticated.
    async fn admit(&mut self) -> Result<AdmissionTerms, AcceptError> {
        let shared = self.shared;
        let hello = &self.hello;
        let is_same_cluster = hello.from.cluster == shared.identity.cluster;

        // A node that bootstraps or joins knows neither the cluster nor this node's id.
        if hello.purpose != Purpose::Bootstrap {
            // Another cluster counts this node as a member, so this node may have formed its own
            // cluster by accident (protocol T11).
            if !is_same_cluster {
                shared.rejections.set_foreign(ForeignMember {
                    cluster: hello.from.cluster.clone(),
                    name: hello.info.name.clone(),
                    address: hello.info.peer.clone(),
                });
            }
            self.check_recipient().map_err(AcceptError::Rejected)?;
        }
        self.check_policy().map_err(AcceptError::Rejected)?;

        // A removal counts only within this cluster, because another cluster may use the same ids.
        if is_same_cluster && let Some(reason) = shared.removal_message(hello.from.node) {
            return Err(AcceptError::Removed(reason));
        }

        let version =
            choose_version(shared, &self.label, &hello.info).map_err(AcceptError::Rejected)?;

        let admission = wait_for_admission(shared, hello).await;
        if let Admission::Rejected(reason) = admission {
            return Err(AcceptError::Rejected(reason));
        }

        // A peer on an older copy of its data directory may have forgotten votes and writes.
        match self.check_incarnation(admission).await? {
            Admission::Rejected(reason) => Err(AcceptError::Rejected(reason)),
            Admission::Member => Ok(AdmissionTerms { version, is_member: true }),
            Admission::Guest | Admission::Later => Ok(AdmissionTerms { version, is_member: false }),
        }
    }

    /// Checks that the hello is meant for this node, and comes from another node of its cluster.
    fn check_recipient(&self) -> Result<(), String> {
        let Self { shared, hello, label, .. } = self;
        let own = &shared.identity;
        let me = shared.describe_me();

        // The message does not reveal this cluster's id, because the sender could be anybody.
        if hello.from.cluster != own.cluster {
            return Err(format!(
                "{label} and {me} belong to different clusters: check the peer addresses"
            ));
        }
        if hello.to != own.node {
            return Err(format!(
                "{label} expected server {} at this address, but {me} listens here",
                hello.to
            ));
        }
        if hello.from.node == own.node {
            return Err(format!(
                "{label} has dialled a server with its own id: ids have to be unique"
            ));
        }
        Ok(())
    }

    /// Checks that both nodes resolve `ap` conflicts alike, so that they choose the same winners.
    fn check_policy(&self) -> Result<(), String> {
        let theirs = &self.hello.from.policy;
        let own = &self.shared.identity.policy;
        if theirs == own {
            return Ok(());
        }

        let label = &self.label;
        let me = self.shared.describe_me();
        Err(format!(
            "{label} resolves conflicts by {theirs}, but {me} by {own}: start all servers with the \
             same --conflicts"
        ))
    }

    /// Checks that the peer is the incarnation that this node knows, or a successor of that
    /// incarnation (protocol T9). Returns the final admission.
    async fn check_incarnation(&mut self, admission: Admission) -> Result<Admission, AcceptError> {
        let shared = self.shared;
        let peer = self.hello.from.node;
        let known = shared.known_incarnation(peer, self.hello.purpose);

        // A new incarnation costs a few round trips, but only in the first handshakes after a
        // restart.
        let lists_known = match (known, self.hello.info.start) {
            (Some(known), Some(new)) if new != known => {
                self.check_succession(known, new).await?;
                self.ask_lists_incarnation(known).await?
            }
            _ => true,
        };

        Ok(shared.admit_incarnation(admission, peer, &self.hello.info, known, lists_known)?)
    }

    /// Checks that the `known` incarnation has stopped, so that the `new` one may replace it.
    async fn check_succession(&mut self, known: u64, new: u64) -> Result<(), AcceptError> {
        match self.shared.check_succession(self.hello.from.node, known, new).await {
            Ok(()) => Ok(()),
            Err(DialError::Rejected(reason)) => Err(AcceptError::RunningTwice(reason)),
            Err(DialError::Unreachable(error)) => {
                self.shared.rejected_connections.add(self.from, &error.to_string());
                Err(AcceptError::Io(error))
            }
        }
    }

    /// Asks the peer whether its data directory lists an incarnation.
    async fn ask_lists_incarnation(&mut self, incarnation: u64) -> io::Result<bool> {
        send_message(&mut self.stream.writer, &HelloReply::HasStart(incarnation)).await?;
        let payload = read_frame(&mut self.stream.reader, &mut self.buffer, HELLO_LEN_MAX).await?;
        from_payload(&payload)
    }

    /// Replies to an admitted peer, and passes the connection to the acceptor for its purpose.
    /// `arrival` orders the connection among the peer's others, of which the newest are kept.
    async fn complete(self, terms: AdmissionTerms, arrival: u64) -> io::Result<()> {
        let Self { shared, hello, stream, buffer, .. } = self;
        let PeerStream { certificate, reader, mut writer } = stream;
        let peer = hello.from.node;
        let purpose = hello.purpose;

        // Imitate an injected partition, across which a real handshake would hang.
        shared.faults.wait_until_healed(peer, &[Direction::Incoming, Direction::Outgoing]).await;

        // This node may still be starting. The dialling node has a deadline, so waiting is safe.
        let Some(acceptor) = wait_for_acceptor(shared, purpose).await else { return Ok(()) };

        // A bootstrap connection is open to nodes outside the cluster, which could use this node's
        // disk id to impersonate it. Reveal only the name and the versions, and do not count the
        // connection as a member's.
        let mut info = shared.own_info();
        let mut member = terms.is_member.then_some(peer);
        if purpose == Purpose::Bootstrap {
            info = NodeInfo { name: info.name, versions: info.versions, ..NodeInfo::default() };
            member = None;
        }

        let admitted = AdmittedPeer {
            id: peer,
            incarnation: hello.from.incarnation,
            name: hello.info.name.clone(),
            memory: hello.info.memory,
            version: terms.version,
            evidence: PeerEvidence::new(certificate, hello.statement(), hello.proof),
        };
        let incarnation = shared.identity.incarnation;
        let proof = shared.prove(&hello.reply_statement(incarnation, &info));

        // A member may have moved, and its hello has the current address (protocol T8).
        if member.is_some() {
            shared.set_dialler_info(peer, hello.info);
        }

        // The peer checks this node for a rolled-back data directory too.
        let has_start = hello.known_start.is_none_or(|start| shared.lists_incarnation(start));
        let reply = HelloReply::Accepted { incarnation, info, proof, has_start };
        send_message(&mut writer, &reply).await?;

        let replaced = shared.incoming.add(arrival, member, purpose);
        let reader = shared.new_reader(peer, purpose, reader, buffer).with_stop_signal(replaced);
        let connection = shared.new_connection(admitted, purpose, reader, writer);
        let _ = acceptor.send(connection).await;
        Ok(())
    }

    /// Records why the peer is not admitted, and sends the reason to the peer.
    async fn fail(&mut self, error: AcceptError) -> io::Result<()> {
        let reply = match error {
            AcceptError::Rejected(reason) => {
                self.record_rejection(&reason);
                HelloReply::Rejected { reason, removed: false }
            }
            AcceptError::Removed(reason) => {
                self.record_rejection(&reason);
                HelloReply::Rejected { reason, removed: true }
            }
            // The member itself may be healthy, so this rejection is not recorded under its id.
            AcceptError::RunningTwice(reason) => {
                self.shared.rejected_connections.add(self.from, &reason);
                HelloReply::Rejected { reason, removed: false }
            }
            AcceptError::Io(error) => return Err(error),
        };
        send_message(&mut self.stream.writer, &reply).await
    }

    /// Records a rejection under the peer's id, unless that is this node's own id. It says nothing
    /// about this node's health then, and no later handshake would clear it.
    fn record_rejection(&self, reason: &str) {
        let peer = &self.hello.from;
        let own = &self.shared.identity;

        // A node dials itself if it has the address of a former member that its log still lists.
        // The dialling side records that.
        let is_this_process = peer.incarnation == own.incarnation;

        if peer.node != own.node {
            self.shared.rejections.add_by_me(peer.node, reason);
        } else if !is_this_process {
            self.shared.rejected_connections.add(self.from, reason);
        }
    }
}

/// Performs the TLS handshake, if this node uses TLS. Returns `None` if the peer was rejected
/// because it does not use TLS.
async fn accept_tls(shared: &Shared, stream: IncomingStream) -> io::Result<Option<PeerStream>> {
    let IncomingStream { mut reader, writer, from } = stream;
    let Some(PeerSecurity { tls, .. }) = &shared.security else {
        return Ok(Some(PeerStream { certificate: None, reader, writer }));
    };

    // Peek at the first bytes, because a node without TLS could not read a TLS alert.
    let mut first = [0; TLS_HANDSHAKE.len()];
    reader.read_exact(&mut first).await?;
    let reader = Box::new(Cursor::new(first).chain(reader));
    if first != TLS_HANDSHAKE {
        reject_without_tls(shared, reader, writer, from).await?;
        return Ok(None);
    }

    match Arc::clone(&tls.load()).accept((reader, writer)).await {
        Ok((certificate, reader, writer)) => {
            Ok(Some(PeerStream { certificate: Some(certificate), reader, writer }))
        }
        Err(e) => {
            // A mere disconnection is routine, because a node may abandon a dial at any time.
            if let Some(reason) = tls_error(&e) {
                shared.rejected_connections.add(from, &format!("mutual TLS failed: {reason}"));
            }
            Err(e)
        }
    }
}

/// Waits until some part of this node accepts connections for a purpose.
async fn wait_for_acceptor(shared: &Shared, purpose: Purpose) -> Option<mpsc::Sender<Connection>> {
    let mut changes = shared.acceptors.subscribe();
    let acceptors = changes.wait_for(|acceptors| acceptors.contains_key(&purpose)).await.ok()?;
    acceptors.get(&purpose).cloned()
}

/// Decides whether to admit a peer. For a peer that is not a member yet, the decision is repeated
/// after each membership change.
async fn wait_for_admission(shared: &Shared, hello: &Hello) -> Admission {
    let mut members = shared.members_changed.subscribe();
    loop {
        let admission = shared.admission(hello.from.node, &hello.info, hello.purpose);
        if admission != Admission::Later {
            return admission;
        }

        let Ok(()) = members.changed().await else { return admission };
    }
}

/// Rejects a node that does not use TLS, with an unencrypted response.
async fn reject_without_tls(
    shared: &Shared,
    mut reader: ReadHalf,
    mut writer: WriteHalf,
    from: SocketAddr,
) -> io::Result<()> {
    shared
        .rejected_connections
        .add(from, "it does not use TLS: start all servers with --peer-cert, or none");

    // Read the whole frame. Closing a connection with unread bytes resets it, which could lose the
    // response.
    let mut buffer = BytesMut::new();
    if let Err(e) = read_frame(&mut reader, &mut buffer, HELLO_LEN_MAX).await {
        return close_non_peer(e, &buffer, reader, writer).await;
    }

    let me = shared.describe_me();
    let reason =
        format!("{me} requires TLS from its peers: start all servers with --peer-cert, or none");
    send_message(&mut writer, &HelloReply::Rejected { reason, removed: false }).await
}

/// Closes a connection whose first bytes, `received`, are not a handshake. An HTTP client gets a
/// response that names the right port. So does a TLS client, which learns from the plain text that
/// this node does not use TLS. For anybody else, `error` is returned.
async fn close_non_peer(
    error: io::Error,
    received: &[u8],
    mut reader: ReadHalf,
    mut writer: WriteHalf,
) -> io::Result<()> {
    let is_http = HTTP_METHODS.iter().any(|method| received.starts_with(method));
    if !is_http && !received.starts_with(&TLS_HANDSHAKE) {
        return Err(error);
    }

    writer.write_all(WRONG_PORT_RESPONSE).await?;
    writer.shutdown().await?;

    // Read until the client disconnects or the handshake times out, because a reset could lose the
    // response.
    tokio::io::copy(&mut reader, &mut tokio::io::sink()).await?;
    Ok(())
}
