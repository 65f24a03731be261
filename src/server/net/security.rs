//! Closes the connections that this node no longer trusts (protocol T1).
//!
//! A peer authenticates once, in the handshake, with its certificate and a proof of the cluster
//! key. The connection may then stay open for months. If an operator *withdraws* a certificate
//! authority (CA) or a key, by deleting it from its file, the connections that relied on it must
//! close too.
//!
//! Each connection therefore keeps what the peer has presented, as [`PeerEvidence`], and a task
//! verifies that evidence again whenever the files change.

use std::sync::{Arc, Weak};

use tokio::sync::{Notify, watch};

use super::cluster_key::{ClusterKeys, KeyProof};
use super::tls::{PeerCertificate, PeerTls};
use crate::trust::Trusted;

/// The TLS configuration and the cluster key, each as last read from its files.
#[derive(Clone)]
pub struct PeerSecurity {
    pub tls: Arc<Trusted<PeerTls>>,
    pub keys: Arc<Trusted<ClusterKeys>>,
}

/// The evidence by which a peer has authenticated one connection.
pub(super) struct PeerEvidence {
    certificate: PeerCertificate,
    statement: Vec<u8>,
    /// The peer's HMAC of `statement` under the cluster key.
    proof: KeyProof,
}

impl PeerEvidence {
    /// Collects the evidence. Returns `None` in a cluster without TLS between its nodes.
    pub fn new(
        certificate: Option<PeerCertificate>,
        statement: Vec<u8>,
        proof: Option<KeyProof>,
    ) -> Option<Self> {
        Some(Self { certificate: certificate?, statement, proof: proof? })
    }
}

impl PeerSecurity {
    /// Spawns a task that waits until the CA or the key behind the evidence is withdrawn. The task
    /// then sets the returned flag, which fails the next frame. It also notifies `stop_reader`, so
    /// that an idle connection is closed and reopened before it is needed.
    pub(super) fn watch_for_withdrawal(
        &self,
        evidence: PeerEvidence,
        stop_reader: Weak<Notify>,
    ) -> watch::Receiver<bool> {
        let Self { tls, keys } = self.clone();
        let PeerEvidence { certificate, statement, proof } = evidence;
        let (withdraw, is_withdrawn) = watch::channel(false);

        tokio::spawn(async move {
            tokio::select! {
                // The connection has closed, and nobody reads the flag any more.
                () = withdraw.closed() => return,
                () = tls.withdrawn(|tls| tls.trusts(&certificate)) => {}
                () = keys.withdrawn(|keys| keys.accepts_proof(&statement, &proof)) => {}
            }

            withdraw.send_replace(true);
            if let Some(stop_reader) = stop_reader.upgrade() {
                stop_reader.notify_one();
            }
        });
        is_withdrawn
    }
}
