//! The dialling side of the handshake (protocol T1).
//!
//! This node introduces itself with a [`Hello`], and the peer accepts or rejects it. An acceptance
//! is not enough, because any process may listen at the peer's address. So this node checks the
//! reply in turn: the peer's certificate and cluster key, its protocol versions, its membership,
//! and that its data directory was not rolled back.
//!
//! A failed dial is either `Unreachable`, which is routine, or `Rejected`, which usually needs an
//! operator. A rejection is recorded together with which of the two nodes has made it.

use std::io;
use std::sync::Arc;

use bytes::BytesMut;
use quorate_api::NodeId;
use tokio_rustls::rustls::Error::{AlertReceived, InvalidMessage};

use super::common::{PeerStream, check_certificate, choose_version, send_message};
use super::hello::{Hello, HelloReply};
use crate::env::network::{ReadHalf, WriteHalf};
use crate::net::cluster_key::KeyProof;
use crate::net::connection::{Connection, from_payload, invalid_data};
use crate::net::identity::{NO_ID, NodeInfo, Purpose, describe};
use crate::net::peers::{Admission, PeerRejection};
use crate::net::security::{PeerEvidence, PeerSecurity};
use crate::net::shared::{AdmittedPeer, DialError, Shared};
use crate::net::tls::{PeerCertificate, tls_error};

/// The initial capacity of the read buffer, in bytes.
const READ_BUFFER_LEN: usize = 64 * 1024;

/// Performs the handshake on a stream that this node has opened to the peer `to`. With [`NO_ID`],
/// any node may respond.
pub(in crate::net) async fn dial(
    shared: &Shared,
    to: NodeId,
    address: &str,
    stream: (ReadHalf, WriteHalf),
    purpose: Purpose,
) -> Result<Connection, DialError> {
    let label = &describe(to, address);
    let PeerStream { certificate, reader, mut writer } =
        dial_tls(shared, to, label, stream).await?;

    let mut hello = Hello::new(shared.identity.clone(), to, purpose, shared.own_info());
    hello.known_start = shared.known_incarnation(to, purpose);
    hello.proof = shared.prove(&hello.statement());
    send_message(&mut writer, &hello).await?;

    // In TLS 1.3, a client learns only on its first read that its certificate was rejected.
    let mut reader =
        shared.new_reader(to, purpose, reader, BytesMut::with_capacity(READ_BUFFER_LEN));
    let payload = reader.recv().await.map_err(|e| record_failure(shared, to, label, e))?;
    let mut reply = from_payload::<HelloReply>(&payload)?;

    // After this node has restarted, the peer asks whether the data directory lists the incarnation
    // (process lifetime) that the peer saw last. An older copy would not.
    if let HelloReply::HasStart(incarnation) = reply {
        send_message(&mut writer, &shared.lists_incarnation(incarnation)).await?;
        reply = from_payload(&reader.recv().await?)?;
    }

    let handshake = OutgoingHandshake { shared, hello, label, certificate };
    match reply {
        HelloReply::Accepted { incarnation, info, proof, has_start } => {
            let peer = handshake.admit(incarnation, info, proof, has_start)?;
            Ok(shared.new_connection(peer, purpose, reader, writer))
        }
        HelloReply::Rejected { reason, removed } => {
            Err(handshake.record_rejection_by_peer(reason, removed))
        }
        HelloReply::HasStart(_) => {
            Err(invalid_data("the peer asked about a second incarnation".to_owned()).into())
        }
    }
}

/// The dialling side of a handshake, after the peer has replied.
struct OutgoingHandshake<'a> {
    shared: &'a Shared,
    /// The hello that this node has sent.
    hello: Hello,
    /// The peer, as error messages name it.
    label: &'a str,
    certificate: Option<PeerCertificate>,
}

impl OutgoingHandshake<'_> {
    /// Checks a peer that has accepted this node. The arguments are the fields of its reply.
    fn admit(
        self,
        incarnation: u64,
        info: NodeInfo,
        proof: Option<KeyProof>,
        has_start: bool,
    ) -> Result<AdmittedPeer, DialError> {
        let Self { shared, hello, label, certificate } = self;
        let peer = hello.to;
        let reject = |reason| reject_dialled_peer(shared, peer, reason);

        // Anybody could listen at the peer's address, so the reply is authenticated first.
        let statement = hello.reply_statement(incarnation, &info);
        check_certificate(label, &info.name, certificate.as_ref()).map_err(reject)?;
        shared.check_key(label, &statement, proof).map_err(reject)?;

        let version = choose_version(shared, label, &info).map_err(reject)?;

        // The peer may have lost its data directory, or may run on an older copy (protocol T9).
        let admission = shared.admission(peer, &info, hello.purpose);
        let admission =
            shared.admit_incarnation(admission, peer, &info, hello.known_start, has_start)?;
        if let Admission::Rejected(reason) = admission {
            return Err(reject(reason));
        }

        let admitted = AdmittedPeer {
            id: peer,
            incarnation,
            name: info.name.clone(),
            memory: info.memory,
            version,
            evidence: PeerEvidence::new(certificate, statement, proof),
        };
        if peer != NO_ID {
            shared.set_info(peer, info);
        }
        shared.rejections.clear(peer);
        Ok(admitted)
    }

    /// Records that the peer has rejected this node, and returns the error of the dial.
    fn record_rejection_by_peer(self, reason: String, removed: bool) -> DialError {
        // A report of removal can make this node leave the cluster (protocol T3), so it must not
        // come from some other node that listens at the peer's address.
        let as_removed = removed && self.is_intended_peer();

        let rejection = PeerRejection { reason: reason.clone(), as_removed };
        self.shared.rejections.add_by_peer(self.hello.to, rejection);
        DialError::Rejected(reason)
    }

    /// Returns whether the certificate is that of the dialled member. Without TLS, that is assumed.
    fn is_intended_peer(&self) -> bool {
        let Some(certificate) = &self.certificate else { return true };
        self.shared.member_name(self.hello.to).is_some_and(|name| certificate.has_name_of(&name))
    }
}

/// Performs the TLS handshake on a dialled stream, if this node uses TLS.
async fn dial_tls(
    shared: &Shared,
    to: NodeId,
    label: &str,
    (reader, writer): (ReadHalf, WriteHalf),
) -> Result<PeerStream, DialError> {
    let Some(PeerSecurity { tls, .. }) = &shared.security else {
        return Ok(PeerStream { certificate: None, reader, writer });
    };

    match Arc::clone(&tls.load()).dial((reader, writer)).await {
        Ok((certificate, reader, writer)) => {
            Ok(PeerStream { certificate: Some(certificate), reader, writer })
        }
        // A node without TLS responds in plain text, and so does an HTTP port without TLS.
        Err(e) if matches!(tls_error(&e), Some(InvalidMessage(_))) => {
            let reason = format!(
                "{label} does not use TLS: check that this is its --peer address, and start all \
                 servers with --peer-cert, or none"
            );
            Err(reject_dialled_peer(shared, to, reason))
        }
        Err(e) => Err(record_failure(shared, to, label, e)),
    }
}

/// Converts an I/O error into the error of the dial. A TLS error means that one node distrusts the
/// other, and is recorded as a rejection.
fn record_failure(shared: &Shared, to: NodeId, label: &str, error: io::Error) -> DialError {
    let me = shared.describe_me();
    let Some(cause) = tls_error(&error) else { return DialError::Unreachable(error) };
    let reason = format!("{label} and {me} do not trust each other's certificates: {cause}");

    // The side that rejects a certificate sends an alert to the other side.
    if let AlertReceived(_) = cause {
        let rejection = PeerRejection { reason: reason.clone(), as_removed: false };
        shared.rejections.add_by_peer(to, rejection);
        return DialError::Rejected(reason);
    }
    reject_dialled_peer(shared, to, reason)
}

/// Records that this node rejects the peer that it has dialled, and returns the error of the dial.
fn reject_dialled_peer(shared: &Shared, peer: NodeId, reason: String) -> DialError {
    shared.rejections.add_by_me(peer, &reason);
    DialError::Rejected(reason)
}
