//! The reasons why a node does not start.

use std::io;
use std::net::SocketAddr;

use super::identity::IdentityError;
use crate::gossip;
use crate::raft::{self, RaftStartError};

/// The reason why a node does not start, as one line that says how to fix it.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// A security file is unusable, or the node's peer port would bypass its credentials.
    #[error("{0}")]
    Security(String),
    #[error("cannot listen for {what} at {at}: {source}; {advice}")]
    Listen { what: &'static str, at: SocketAddr, source: io::Error, advice: String },
    #[error("cp cannot start: {0}")]
    Raft(#[from] raft::RaftStartError),
    #[error("ap cannot start: {0}")]
    Gossip(#[from] gossip::GossipStartError),
}

impl NodeError {
    /// Returns whether the node was removed from its cluster, so that it will never start again.
    pub fn is_removed(&self) -> bool {
        matches!(self, Self::Identity(IdentityError::Removed { .. }))
    }
}

/// Converts the error of a blocking task that did not run to its end.
pub(super) fn task_error(reason: io::Error) -> RaftStartError {
    RaftStartError::Raft(reason.to_string())
}

/// Returns the error for a port that cannot be opened, with advice that names its flag.
pub(super) fn listen_error(
    what: &'static str,
    flag: &str,
    at: SocketAddr,
    source: io::Error,
) -> NodeError {
    let advice = match source.kind() {
        io::ErrorKind::AddrInUse => {
            format!("another process listens there: stop it or choose another {flag}")
        }
        io::ErrorKind::AddrNotAvailable => {
            format!("this machine has no such address: choose another {flag}")
        }
        io::ErrorKind::PermissionDenied => {
            format!("that port needs more privileges: choose another {flag}")
        }
        _ => format!("choose another {flag}"),
    };
    NodeError::Listen { what, at, source, advice }
}
