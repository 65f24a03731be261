//! The messages of the handshake (protocol T1).
//!
//! ```text
//! dialling node                      accepting node
//!      | ---- Hello -------------------> |
//!      | <--- HasStart(incarnation) ---- |    only after the dialling node has restarted
//!      | ---- true or false -----------> |
//!      | <--- Accepted or Rejected ----- |
//! ```
//!
//! An *incarnation*, or *start*, is one lifetime of a node's process. A data directory lists all
//! incarnations that have run on it. Each node names the last incarnation that it knows of the
//! other. If the other's directory does not list it, that directory was rolled back (protocol T9).
//!
//! If the cluster has a key, each node also sends a *proof*: the HMAC of a *statement* of who it is
//! and whom it talks to.

use std::io;

use quorate_api::NodeId;
use serde::{Deserialize, Serialize};

use crate::net::cluster_key::KeyProof;
use crate::net::connection::{from_payload, invalid_data, to_payload};
use crate::net::identity::{NodeIdentity, NodeInfo, Purpose};

/// The first bytes of a hello.
const MAGIC: [u8; 4] = *b"QRT1";

/// The first frame on a connection, sent by the dialling node. This frame and its reply have the
/// same format in all protocol versions, because they negotiate the version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    magic: [u8; 4],
    pub from: NodeIdentity,
    /// The id that the sender expects at this address, or `NO_ID` for any node.
    pub to: NodeId,
    pub purpose: Purpose,
    pub info: NodeInfo,
    /// The last incarnation of the receiver that the sender knows (protocol T9).
    pub known_start: Option<u64>,
    /// Proves that the sender has the cluster key, if the cluster has one.
    pub proof: Option<KeyProof>,
}

/// The response to a [`Hello`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HelloReply {
    /// The dialling node is admitted. The accepting node introduces itself in turn.
    Accepted {
        incarnation: u64,
        info: NodeInfo,
        proof: Option<KeyProof>,
        /// True if the accepting node's data directory lists [`Hello::known_start`], or if that is
        /// `None`.
        has_start: bool,
    },
    /// Rejected, with a message for the operator of the dialling node.
    Rejected {
        reason: String,
        /// True if the dialling node was permanently removed from this cluster.
        removed: bool,
    },
    /// Asks whether the dialling node's data directory lists this incarnation. The dialling node
    /// responds with a `bool`, and then receives another reply.
    HasStart(u64),
}

impl Hello {
    pub fn new(from: NodeIdentity, to: NodeId, purpose: Purpose, info: NodeInfo) -> Self {
        Self { magic: MAGIC, from, to, purpose, info, known_start: None, proof: None }
    }

    /// Returns the bytes that the dialling node authenticates with the cluster key. They include
    /// its name, so only the owner of its certificate can use the proof.
    pub(super) fn statement(&self) -> Vec<u8> {
        to_payload(&("hello", &self.from, self.to, self.purpose, &self.info))
    }

    /// Returns the bytes that the accepting node authenticates in its response.
    pub(super) fn reply_statement(&self, incarnation: u64, info: &NodeInfo) -> Vec<u8> {
        to_payload(&("accepted", &self.from, self.to, incarnation, info))
    }

    /// Decodes a hello. The magic bytes distinguish it from another program's traffic.
    pub(super) fn decode(payload: &[u8]) -> io::Result<Self> {
        if !payload.starts_with(&MAGIC) {
            return Err(invalid_data("this is not a Quorate server's handshake".to_owned()));
        }
        from_payload(payload)
    }
}
