//! The steps of the handshake that the dialling and the accepting node have in common.
//!
//! A check that fails returns a message for the operator, in which `label` names the peer, for
//! example "server 2".

use std::io;

use bytes::BytesMut;
use serde::Serialize;
use tokio::io::AsyncWriteExt;

use crate::env::network::{ReadHalf, WriteHalf};
use crate::net::connection::{encode_frame, to_payload};
use crate::net::identity::NodeInfo;
use crate::net::shared::Shared;
use crate::net::tls::{PeerCertificate, certificate_name};

/// A stream after the TLS handshake, or a plain stream if this node does not use TLS.
pub(super) struct PeerStream {
    /// The peer's certificate, or `None` without TLS.
    pub certificate: Option<PeerCertificate>,
    pub writer: WriteHalf,
    pub reader: ReadHalf,
}

/// Checks that a peer's certificate has the name that the peer claims. Without TLS, nothing is
/// checked.
pub(super) fn check_certificate(
    label: &str,
    name: &str,
    certificate: Option<&PeerCertificate>,
) -> Result<(), String> {
    if certificate.is_none_or(|certificate| certificate.has_name_of(name)) {
        return Ok(());
    }

    // The name is the peer's input, and ends up in the log.
    let name = certificate_name(&name.escape_debug().to_string());
    Err(format!(
        "{label} presented a certificate that does not have the DNS name {name}: give each server \
         its own certificate"
    ))
}

/// Returns the highest version that both nodes support, or an error message for both operators.
pub(super) fn choose_version(
    shared: &Shared,
    label: &str,
    theirs: &NodeInfo,
) -> Result<u16, String> {
    let own = shared.own_info().versions;
    if let Some(version) = own.common(theirs.versions) {
        return Ok(version);
    }

    let me = shared.describe_me();
    let older = if own.max < theirs.versions.max { &me } else { label };
    Err(format!(
        "{label} supports {} of the protocol, but {me} supports {own}: start {older} with a newer \
         release",
        theirs.versions
    ))
}

/// Sends one message of the handshake.
pub(super) async fn send_message<T: Serialize>(
    writer: &mut WriteHalf,
    message: &T,
) -> io::Result<()> {
    let mut out = BytesMut::new();
    encode_frame(&to_payload(message), &mut out)?;
    writer.write_all(&out).await?;
    writer.flush().await
}
