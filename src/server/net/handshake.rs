//! The handshake that begins every connection (protocol T1). The dialling node identifies itself.
//! The listening node accepts it, or rejects it with a reason that both nodes log.

use std::collections::BTreeMap;
use std::io::{self, Cursor};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use quorate_api::NodeId;
use serde::Serialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Mutex, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::rustls::Error::AlertReceived;

use super::fault::Direction;
use super::identity::{NO_ID, NodeInfo, Purpose, describe};
use super::link::{Link, encode_frame, from_payload, invalid, read_frame, to_payload};
use super::links::{AdmittedPeer, DialError, Shared};
use super::peers::{Admission, ForeignMember, PeerRejection};
use super::security::{PeerEvidence, PeerSecurity};
use super::tls::{PeerCertificate, certificate_name, tls_error};
use super::unproven::{UnprovenConnections, UnprovenPlace};
use crate::env::network::{IncomingStream, ReadHalf, StreamListener, WriteHalf};
use crate::panics::contained;

pub use super::hello::{Hello, HelloReply};

/// Maximum length of the first frame, which is read before the peer is authenticated.
const HELLO_LEN_MAX: usize = 1024;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent handshakes with authenticated nodes. Further connections are
/// closed. A node that has just started in a large cluster has about a hundred.
const HANDSHAKES_MAX: usize = 256;
/// Maximum number of connections that have not yet presented a node certificate and a proof of the
/// cluster key.
const UNPROVEN_MAX: usize = 256;
/// Each of the two limits above is capped at the file descriptor limit divided by this number.
const DESCRIPTOR_PARTS: usize = 8;
/// The first bytes of a TLS handshake.
const TLS_HANDSHAKE: [u8; 2] = [0x16, 0x03];
/// The first bytes of HTTP requests.
const HTTP_METHODS: [&[u8]; 5] = [b"GET ", b"HEAD", b"PUT ", b"POST", b"DELE"];
/// The response to a client that has mistaken this port for the HTTP port.
const WRONG_PORT: &[u8] = b"HTTP/1.1 400 Bad Request\r\nContent-Type: application/problem+json\r\n\
    Connection: close\r\n\r\n\
    {\"title\":\"This port is for servers.\",\"status\":400,\"code\":\"malformed\",\
    \"detail\":\"this port is for other servers (--peer): clients use the HTTP port \
    (--http)\",\"outcome\":\"not_applied\",\"retryable\":false}\n";

impl Hello {
    /// Returns the reason why this node must reject the sender, if there is one.
    fn mismatch(&self, shared: &Shared) -> Option<String> {
        let own = &shared.identity;
        let them = describe(self.from.node, &self.info.name);
        let me = shared.describe_me();
        if self.purpose != Purpose::Bootstrap {
            // The message does not reveal this cluster's id, because the sender could be anybody.
            if self.from.cluster != own.cluster {
                return Some(format!(
                    "{them} and {me} belong to different clusters: check the peer addresses"
                ));
            }
            if self.to != own.node {
                return Some(format!(
                    "{them} expected server {} at this address, but {me} listens here",
                    self.to
                ));
            }
            if self.from.node == own.node {
                return Some(format!(
                    "{them} has dialled a server with its own id: ids have to be unique"
                ));
            }
        }
        if self.from.policy != own.policy {
            let p = &self.from.policy;
            let q = &own.policy;
            return Some(format!(
                "{them} resolves conflicts by {p}, but {me} by {q}: start all servers with the \
                 same --conflicts"
            ));
        }
        None
    }
}

/// Returns the highest version that both nodes support, or an error message for both operators.
fn choose_version(shared: &Shared, them: &str, theirs: &NodeInfo) -> Result<u16, String> {
    let own = shared.own_info().versions;
    own.common(theirs.versions).ok_or_else(|| {
        let me = shared.describe_me();
        let older = if own.max < theirs.versions.max { &me } else { them };
        format!(
            "{them} supports {} of the protocol, but {me} supports {own}: start {older} with a \
             newer release",
            theirs.versions
        )
    })
}

/// Performs the handshake on a stream that this node has opened to a peer.
pub(super) async fn dial(
    shared: &Shared,
    to: NodeId,
    address: &str,
    stream: (ReadHalf, WriteHalf),
    purpose: Purpose,
) -> Result<Link, DialError> {
    let them = &describe(to, address);
    let (certificate, reader, mut writer) = dial_tls(shared, to, them, stream).await?;
    let mut hello = Hello::new(shared.identity.clone(), to, purpose, shared.own_info());
    hello.known_start = shared.last_start(to, purpose);
    hello.proof = shared.prove(&hello.statement());
    send_message(&mut writer, &hello).await?;
    let mut reader = shared.reader(to, purpose, reader, BytesMut::with_capacity(64 * 1024));
    // In TLS 1.3, a client learns only on its first read that its certificate was rejected.
    let reply = reader.recv().await.map_err(|e| dial_error(shared, to, them, e))?;
    let mut reply = from_payload::<HelloReply>(&reply)?;
    if let HelloReply::HasStart(start) = reply {
        send_message(&mut writer, &shared.has_start(start)).await?;
        reply = from_payload(&reader.recv().await?)?;
    }
    match reply {
        HelloReply::HasStart(_) => {
            Err(invalid("the peer asked about a second incarnation".to_owned()).into())
        }
        HelloReply::Accepted { incarnation, info, proof, has_start } => {
            let rejected = |reason: String| {
                shared.rejections.add_by_me(to, &reason);
                DialError::Rejected(reason)
            };
            let statement = hello.reply_statement(incarnation, &info);
            let mismatch = certificate_mismatch(them, &info.name, certificate.as_ref())
                .or_else(|| shared.key_mismatch(them, &statement, proof));
            let version = mismatch
                .map_or_else(|| choose_version(shared, them, &info), Err)
                .map_err(rejected)?;
            let admission = shared.admission(to, &info, purpose);
            if let Admission::Rejected(reason) =
                shared.admit_start(admission, to, &info, hello.known_start, has_start)?
            {
                return Err(rejected(reason));
            }
            let name = info.name.clone();
            let evidence = PeerEvidence::of(certificate, statement, proof);
            let peer =
                AdmittedPeer { id: to, incarnation, name, memory: info.memory, version, evidence };
            if to != NO_ID {
                shared.set_info(to, info);
            }
            shared.rejections.clear(to);
            Ok(shared.link(peer, purpose, reader, writer))
        }
        HelloReply::Rejected { reason, removed } => {
            // A report of removal can make this node leave the cluster, so it counts only if the
            // certificate proves that it comes from this peer.
            let is_peer = |certificate: PeerCertificate| {
                shared.name(to).is_some_and(|name| certificate.is_of(&name))
            };
            let as_removed = removed && certificate.is_none_or(is_peer);
            shared.rejections.add_by_peer(to, PeerRejection { reason: reason.clone(), as_removed });
            Err(DialError::Rejected(reason))
        }
    }
}

async fn dial_tls(
    shared: &Shared,
    to: NodeId,
    them: &str,
    (reader, writer): (ReadHalf, WriteHalf),
) -> Result<(Option<PeerCertificate>, ReadHalf, WriteHalf), DialError> {
    let Some(PeerSecurity { tls, .. }) = &shared.security else {
        return Ok((None, reader, writer));
    };
    match Arc::clone(&tls.load()).dial((reader, writer)).await {
        Ok((certificate, reader, writer)) => Ok((Some(certificate), reader, writer)),
        Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => {
            let reason = format!(
                "{them} did not complete the TLS handshake: unless it has just stopped, start all \
                 servers with --peer-cert, or none"
            );
            shared.rejections.add_by_me(to, &reason);
            Err(DialError::Rejected(reason))
        }
        Err(e) => Err(dial_error(shared, to, them, e)),
    }
}

/// Distinguishes a broken connection from two nodes that do not trust each other.
fn dial_error(shared: &Shared, to: NodeId, them: &str, error: io::Error) -> DialError {
    let me = shared.describe_me();
    let Some(cause) = tls_error(&error) else { return DialError::Unreachable(error) };
    let reason = format!("{them} and {me} do not trust each other's certificates: {cause}");
    match cause {
        AlertReceived(_) => shared
            .rejections
            .add_by_peer(to, PeerRejection { reason: reason.clone(), as_removed: false }),
        _ => shared.rejections.add_by_me(to, &reason),
    }
    DialError::Rejected(reason)
}

/// Returns an error message if a peer's certificate lacks the name that the peer claims. Without
/// TLS, nothing is checked.
fn certificate_mismatch(
    them: &str,
    name: &str,
    certificate: Option<&PeerCertificate>,
) -> Option<String> {
    if certificate?.is_of(name) {
        return None;
    }
    let name = certificate_name(&name.escape_debug().to_string());
    Some(format!(
        "{them} presented a certificate that does not have the DNS name {name}: give each server \
         its own certificate"
    ))
}

/// Accepts connections from peers until the task is aborted. That also ends the handshakes in
/// progress, in which a peer would otherwise wait for its timeout.
pub(super) async fn accept_all(shared: Arc<Shared>, streams: Arc<Mutex<dyn StreamListener>>) {
    let mut streams = streams.lock().await;
    let descriptors = shared.transport.descriptors_max() / DESCRIPTOR_PARTS;
    let permits = Arc::new(Semaphore::new(HANDSHAKES_MAX.min(descriptors)));
    let unproven = UnprovenConnections::new(UNPROVEN_MAX.min(descriptors));
    let mut handshakes = JoinSet::new();
    loop {
        while handshakes.try_join_next().is_some() {}
        match streams.accept().await {
            Ok(stream) => {
                let place = unproven.add(stream.from.ip()).await;
                let evicted = place.evicted.clone();
                let permits = permits.clone();
                let shared = shared.clone();
                handshakes.spawn(contained(async move {
                    let handshake = Box::pin(accept(&shared, stream, place, &permits));
                    let result = tokio::select! {
                        biased;
                        () = evicted.notified() => return,
                        result = timeout(HANDSHAKE_TIMEOUT, handshake) => result,
                    };
                    match result {
                        Ok(Ok(())) => {}
                        Ok(Err(e)) => tracing::debug!("a handshake failed: {e}"),
                        Err(_) => tracing::debug!("a handshake timed out"),
                    }
                }));
            }
            // The process has probably run out of file descriptors. Wait for connections to close.
            Err(e) => {
                tracing::warn!("cannot accept a connection: {e}");
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// Performs the handshake on a stream that a peer has opened, and passes the link to its acceptor.
async fn accept(
    shared: &Shared,
    stream: IncomingStream,
    unproven: UnprovenPlace,
    permits: &Semaphore,
) -> io::Result<()> {
    let from = stream.from;
    let place = shared.incoming.arrive();
    let Some((certificate, mut reader, mut writer)) = accept_tls(shared, stream).await? else {
        return Ok(());
    };
    let mut buffer = BytesMut::with_capacity(HELLO_LEN_MAX);
    let payload = match read_frame(&mut reader, &mut buffer, HELLO_LEN_MAX).await {
        Ok(payload) => payload,
        Err(e) => {
            if shared.security.is_none() && buffer.starts_with(&TLS_HANDSHAKE) {
                let error = "it uses TLS, but this server does not: start all servers with \
                    --peer-cert, or none";
                shared.rejected.add(from, error);
            }
            return end_garbage(e, &buffer, reader, writer).await;
        }
    };
    let me = &shared.identity;
    let hello = Hello::decode(&payload)?;
    let peer = hello.from.node;
    let them = &describe(hello.from.node, &hello.info.name);
    // Authenticate first: without a valid certificate and key, nothing in the hello can be trusted.
    let mismatch = certificate_mismatch(them, &hello.info.name, certificate.as_ref())
        .or_else(|| shared.key_mismatch(them, &hello.statement(), hello.proof));
    // An authenticated node may have to wait below, and must not be evicted meanwhile.
    let _permit = if mismatch.is_none() {
        drop(unproven);
        Some(
            permits
                .try_acquire()
                .map_err(|_| io::Error::other("too many handshakes are in progress"))?,
        )
    } else {
        None
    };
    if mismatch.is_none() && me.cluster.is_empty() && hello.purpose != Purpose::Bootstrap {
        shared.rejections.set_claimed(peer);
        // Hold the connection until this node knows its cluster and restarts its listener. The peer
        // would take a rejection as a statement about its own membership.
        let _ = shared.acceptors.subscribe().wait_for(BTreeMap::is_empty).await;
        return Ok(());
    }
    if mismatch.is_none() && hello.from.cluster != me.cluster && hello.purpose != Purpose::Bootstrap
    {
        let NodeInfo { name, peer: address, .. } = hello.info.clone();
        let cluster = hello.from.cluster.clone();
        shared.rejections.set_foreign(ForeignMember { cluster, name, address });
    }
    let mismatch = mismatch.or_else(|| hello.mismatch(shared));
    // Removals apply only within this cluster. A node of another cluster may have the same id.
    let is_of_cluster = mismatch.is_none() && hello.from.cluster == me.cluster;
    let removal = if is_of_cluster { shared.removal(peer) } else { None };
    let is_removed = removal.is_some();
    let (version, admission) =
        match mismatch.or(removal).map_or_else(|| choose_version(shared, them, &hello.info), Err) {
            Ok(version) => (version, wait_for_admission(shared, &hello).await),
            Err(error) => (0, Admission::Rejected(error)),
        };
    let known = match admission {
        Admission::Rejected(_) => None,
        _ => shared.last_start(peer, hello.purpose),
    };
    let has_known = match known.zip(hello.info.start) {
        // This costs a few round trips, but only in the first handshakes after a restart.
        Some((known, start)) if start != known => {
            // The member itself may be healthy, so these rejections are not recorded under its id.
            match shared.check_succession(peer, known, start).await {
                Ok(()) => {}
                Err(DialError::Rejected(error)) => {
                    shared.rejected.add(from, &error);
                    return reject(&mut writer, error, false).await;
                }
                Err(DialError::Unreachable(error)) => {
                    shared.rejected.add(from, &error.to_string());
                    return Err(error);
                }
            }
            send_message(&mut writer, &HelloReply::HasStart(known)).await?;
            from_payload(&read_frame(&mut reader, &mut buffer, HELLO_LEN_MAX).await?)?
        }
        Some(_) | None => true,
    };
    let admission = shared.admit_start(admission, peer, &hello.info, known, has_known)?;
    if let Admission::Rejected(error) = admission {
        shared.rejections.add_by_me(peer, &error);
        return reject(&mut writer, error, is_removed).await;
    }
    // Across a real partition, neither the first packet nor the response would have arrived.
    shared.faults.wait_until_healed(peer, &[Direction::Incoming, Direction::Outgoing]).await;
    // This node may still be starting. Waiting is safe, because the dialling node has a deadline.
    let mut acceptors = shared.acceptors.subscribe();
    let waiting = acceptors.wait_for(|acceptors| acceptors.contains_key(&hello.purpose)).await;
    let acceptor = waiting.ok().and_then(|acceptors| acceptors.get(&hello.purpose).cloned());
    let Some(acceptor) = acceptor else { return Ok(()) };
    // Anybody may open a bootstrap connection, and could use the disk id to impersonate this node.
    let is_anybody = hello.purpose == Purpose::Bootstrap;
    let mut info = shared.own_info();
    if is_anybody {
        info = NodeInfo { name: info.name, versions: info.versions, ..NodeInfo::default() };
    }
    let admitted = AdmittedPeer {
        id: peer,
        incarnation: hello.from.incarnation,
        name: hello.info.name.clone(),
        memory: hello.info.memory,
        version,
        evidence: PeerEvidence::of(certificate, hello.statement(), hello.proof),
    };
    let proof = shared.prove(&hello.reply_statement(me.incarnation, &info));
    let member = (admission == Admission::Member && !is_anybody).then_some(peer);
    if member.is_some() {
        shared.set_dialler_info(peer, hello.info);
    }
    let has_start = hello.known_start.is_none_or(|start| shared.has_start(start));
    send_message(
        &mut writer,
        &HelloReply::Accepted { incarnation: me.incarnation, info, proof, has_start },
    )
    .await?;
    let replaced = shared.incoming.add(place, member, hello.purpose);
    let reader = shared.reader(peer, hello.purpose, reader, buffer).until(replaced);
    let _ = acceptor.send(shared.link(admitted, hello.purpose, reader, writer)).await;
    Ok(())
}

/// Performs the TLS handshake, if this node uses TLS. Returns `None` if the peer was rejected
/// because it does not use TLS.
async fn accept_tls(
    shared: &Shared,
    IncomingStream { mut reader, writer, from }: IncomingStream,
) -> io::Result<Option<(Option<PeerCertificate>, ReadHalf, WriteHalf)>> {
    let Some(PeerSecurity { tls, .. }) = &shared.security else {
        return Ok(Some((None, reader, writer)));
    };
    let mut first = [0; TLS_HANDSHAKE.len()];
    reader.read_exact(&mut first).await?;
    let reader = Box::new(Cursor::new(first).chain(reader));
    if first != TLS_HANDSHAKE {
        reject_without_tls(shared, reader, writer, from).await?;
        return Ok(None);
    }
    match Arc::clone(&tls.load()).accept((reader, writer)).await {
        Ok((certificate, reader, writer)) => Ok(Some((Some(certificate), reader, writer))),
        Err(e) => {
            // A peer that rejects this node's certificate may disconnect before its alert arrives.
            let reason = match tls_error(&e) {
                Some(reason) => format!("mutual TLS failed: {reason}"),
                None => format!("it aborted the TLS handshake: {e}"),
            };
            shared.rejected.add(from, &reason);
            Err(e)
        }
    }
}

/// Decides whether to admit a peer. For a peer that is not a member yet, the decision is repeated
/// after each membership change.
async fn wait_for_admission(shared: &Shared, hello: &Hello) -> Admission {
    let mut changed = shared.members_changed.subscribe();
    loop {
        match shared.admission(hello.from.node, &hello.info, hello.purpose) {
            Admission::Later if changed.changed().await.is_ok() => {}
            admission => return admission,
        }
    }
}

/// Rejects a node that does not use TLS, with an unencrypted response.
async fn reject_without_tls(
    shared: &Shared,
    mut reader: ReadHalf,
    mut writer: WriteHalf,
    from: SocketAddr,
) -> io::Result<()> {
    shared.rejected.add(from, "it does not use TLS: start all servers with --peer-cert, or none");
    // Read the whole frame. Closing a connection with unread bytes resets it, which could lose the
    // response.
    let mut buffer = BytesMut::new();
    if let Err(e) = read_frame(&mut reader, &mut buffer, HELLO_LEN_MAX).await {
        return end_garbage(e, &buffer, reader, writer).await;
    }
    let me = shared.describe_me();
    let reason =
        format!("{me} requires TLS from its peers: start all servers with --peer-cert, or none");
    reject(&mut writer, reason, false).await
}

/// Closes a connection that did not begin with a handshake. Only HTTP clients get a response.
async fn end_garbage(
    error: io::Error,
    begun: &[u8],
    mut reader: ReadHalf,
    mut writer: WriteHalf,
) -> io::Result<()> {
    if !HTTP_METHODS.iter().any(|method| begun.starts_with(method)) {
        return Err(error);
    }
    writer.write_all(WRONG_PORT).await?;
    writer.shutdown().await?;
    // Read until the client disconnects or the handshake times out, because a reset could lose the
    // response.
    tokio::io::copy(&mut reader, &mut tokio::io::sink()).await.map(drop)
}

async fn reject(writer: &mut WriteHalf, reason: String, removed: bool) -> io::Result<()> {
    send_message(writer, &HelloReply::Rejected { reason, removed }).await
}

/// Sends one message over a connection that is not a link yet.
async fn send_message<T: Serialize>(writer: &mut WriteHalf, message: &T) -> io::Result<()> {
    let mut out = BytesMut::new();
    encode_frame(&to_payload(message), &mut out)?;
    writer.write_all(&out).await?;
    writer.flush().await
}
