//! The certificates and keys by which nodes trust each other, and the end of that trust.

use std::sync::{Arc, Weak};

use tokio::sync::{Notify, watch};

use super::cluster_key::{ClusterKeys, KeyProof};
use super::tls::{PeerCertificate, PeerTls};
use crate::trust::Trusted;

/// Mutual TLS and the cluster key.
#[derive(Clone)]
pub struct PeerSecurity {
    pub tls: Arc<Trusted<PeerTls>>,
    pub keys: Arc<Trusted<ClusterKeys>>,
}

/// The evidence by which a peer has authenticated one connection.
pub(super) struct PeerEvidence {
    certificate: PeerCertificate,
    statement: Vec<u8>,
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
    /// Returns a flag that is set when the CA or the key behind the evidence is withdrawn (protocol
    /// T1). The reader stops too, so that an idle connection is reopened before it is needed.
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
