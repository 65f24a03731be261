//! Reads and writes the cluster's credentials, for the node's `CredentialSync`.

use std::sync::Arc;

use quorate_api::{Consistency, FailureReason};
use quorate_table::{ClusterCredentials, CredentialEdit, LogCommand};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::handles::RaftHandles;
use super::requests::propose::propose_internal;
use super::requests::reads::Reads;
use super::requests::router::Router;
use super::state_machine::{Raft, StateView};
use crate::registry::{CommandFailure, QueryOptions};

/// The credentials in the `cp` table. A change is never forwarded, so that only the leader's own
/// clients can make one (protocol T16).
pub struct CredentialLog {
    raft: Raft,
    view: StateView,
    router: Router,
    reads: Arc<Reads>,
}

impl CredentialLog {
    pub(super) fn new(handles: &RaftHandles, router: Router, reads: Arc<Reads>) -> Self {
        Self { raft: handles.raft.clone(), view: handles.view.clone(), router, reads }
    }

    /// Returns a watch on what this node has applied, which goes back when the node restarts.
    pub fn applied(&self) -> watch::Receiver<Arc<ClusterCredentials>> {
        self.view.credentials()
    }

    /// Returns the credentials with every change that was committed before this call.
    pub async fn read(&self, deadline: Instant) -> Result<Arc<ClusterCredentials>, FailureReason> {
        self.router.catch_up(&QueryOptions::new(deadline, Consistency::Linearizable)).await?;
        Ok(self.applied().borrow().clone())
    }

    /// Returns the term in which this node leads, once it has applied the entries of earlier terms.
    /// From then on, only this node can change the credentials in that term.
    pub async fn lead(&self, deadline: Instant) -> Result<u64, FailureReason> {
        // This waits for an election, and names the leader if that is another node.
        let options = QueryOptions::new(deadline, Consistency::Linearizable);
        self.router.catch_up(&QueryOptions { forward: false, ..options }).await?;

        let confirming = async {
            let read = self.reads.confirm_read_index().await?;
            self.view.wait_for(read.index).await?;
            Ok(read.term)
        };
        timeout_at(deadline, confirming).await.unwrap_or(Err(FailureReason::Timeout))
    }

    /// Appends edits if this node still leads in `term`, and waits until they are applied.
    pub async fn write(&self, term: u64, edits: Vec<CredentialEdit>) -> Result<(), CommandFailure> {
        propose_internal(&self.raft, term, &LogCommand::Credentials(edits)).await
    }
}
