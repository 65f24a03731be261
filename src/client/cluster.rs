//! The cluster itself: its status, its nodes, conflict records and backups.

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use quorate_api::path::quote;
use quorate_api::{
    AcknowledgedBody, ClusterStatus, Code, ConflictsBody, FailureReason, LeaderBody, MemberBody, Mode, NewNodeBody,
    NodeId, RecordId, Refusal, RemovedBody, SnapshotBody, TransferBody,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout};

use super::call::{Caller, Cause, CommandError, within};
use super::client::Client;
use super::connection::{ResponseStart, StreamBody};
use super::error::Error;
use super::failover::Resend;
use super::stream::SILENCE_MAX;
use super::{request, response};

/// A request to change the cluster. All of them are safe to repeat.
#[derive(Debug)]
struct Change<B> {
    method: Method,
    /// The path, which ends where a parameter may follow.
    path: String,
    body: Option<B>,
}

fn add(id: NodeId, peer: &str) -> Change<NewNodeBody> {
    let body = NewNodeBody { id, peer: peer.to_owned() };
    Change { method: Method::POST, path: "/v1/cluster/nodes?".to_owned(), body: Some(body) }
}

fn promote(id: NodeId) -> Change<()> {
    Change { method: Method::POST, path: format!("/v1/cluster/nodes/{id}/promote?"), body: None }
}

fn remove(id: NodeId) -> Change<()> {
    Change { method: Method::DELETE, path: format!("/v1/cluster/nodes/{id}?"), body: None }
}

fn transfer(to: Option<NodeId>) -> Change<TransferBody> {
    Change { method: Method::POST, path: "/v1/cluster/transfer-leader?".to_owned(), body: Some(TransferBody { to }) }
}

fn snapshot() -> Change<()> {
    Change { method: Method::POST, path: "/v1/cluster/snapshot?".to_owned(), body: None }
}

impl Caller {
    /// Returns the cluster as this node sees it.
    pub async fn cluster(&self, timeout: Duration) -> Result<ClusterStatus, Cause> {
        self.plain(Method::GET, "/v1/cluster?", None::<&()>, timeout).await
    }

    /// Lists a page of the conflict records that this node knows.
    pub async fn conflicts(
        &self,
        after: Option<&str>,
        limit: usize,
        timeout: Duration,
    ) -> Result<ConflictsBody, Cause> {
        let path = match after {
            Some(after) => format!("/v1/ap/conflicts?limit={limit}&after={}&", quote(after)),
            None => format!("/v1/ap/conflicts?limit={limit}&"),
        };
        self.plain(Method::GET, &path, None::<&()>, timeout).await
    }

    /// Acknowledges a conflict record. This is safe to repeat.
    pub async fn acknowledge_conflict(&self, id: &str, timeout: Duration) -> Result<(), Cause> {
        let path = format!("/v1/ap/conflicts/{}/ack?", quote(id));
        self.plain(Method::POST, &path, None::<&()>, timeout).await.map(|AcknowledgedBody { acknowledged: _ }| ())
    }

    /// Removes a node for good, through this server or the leader.
    pub async fn remove_node(&self, id: NodeId, timeout: Duration) -> Result<RemovedBody, CommandError> {
        self.change(&remove(id), timeout).await
    }

    /// Makes a voter the leader, or the voter that is best prepared.
    pub async fn transfer_leader(&self, to: Option<NodeId>, timeout: Duration) -> Result<LeaderBody, CommandError> {
        self.change_here(&transfer(to), timeout).await
    }

    /// Makes a change through this server. Only the leader changes the members, and on no other
    /// node's word. So the leader is asked next or, if this client cannot reach the leader, this
    /// server after it has taken the lead.
    async fn change<T: DeserializeOwned>(
        &self,
        change: &Change<impl Serialize>,
        timeout: Duration,
    ) -> Result<T, CommandError> {
        let deadline = Instant::now() + timeout;
        let left = || deadline.saturating_duration_since(Instant::now());
        let refused = match self.change_here(change, timeout).await {
            Err(error @ CommandError::NotApplied(Cause::Server(FailureReason::NotLeader { .. }))) => error,
            result => return result,
        };
        let here = self.cluster(left()).await.map_err(CommandError::NotApplied)?;
        if let Some(leader) = self.leader(&here, left() / 2).await {
            return leader.change_here(change, left()).await;
        }
        // A leader cannot remove itself.
        let is_own_removal = change.path == remove(here.node).path;
        if is_own_removal || self.transfer_leader(Some(here.node), left()).await.is_err() {
            return Err(refused);
        }
        self.change_here(change, left()).await
    }

    /// Returns a client of the cluster's leader, if this client reaches the leader at the address
    /// that this server knows.
    async fn leader(&self, here: &ClusterStatus, timeout: Duration) -> Option<Caller> {
        let leader = here.nodes.iter().find(|node| Some(node.id) == here.leader)?;
        let caller = self.at(leader.http.as_deref()?)?;
        // From here, the address may lead to another node, even to one of another cluster.
        let there = caller.cluster(timeout).await.ok()?;
        ((there.cluster, there.node) == (here.cluster.clone(), leader.id)).then_some(caller)
    }

    async fn change_here<T: DeserializeOwned>(
        &self,
        change: &Change<impl Serialize>,
        timeout: Duration,
    ) -> Result<T, CommandError> {
        let prepared = request::plain(change.method.clone(), &change.path, change.body.as_ref(), timeout);
        response::change(&self.exchange(prepared, &within(timeout)).await?)
    }

    /// Begins a backup of the whole `cp` table. The timeout is for the beginning alone.
    pub async fn backup(&self, timeout: Duration) -> Result<Download, Cause> {
        let prepared = request::plain(Method::GET, "/v1/cluster/backup?", None::<&()>, timeout);
        match self.stream(prepared, timeout).await? {
            ResponseStart::Stream(body) => Ok(Download { body }),
            ResponseStart::Whole(whole) => Err(response::failure(Mode::Cp, &whole)),
        }
    }
}

/// Status, conflict records and backups.
impl Client {
    /// Returns the cluster as the answering server sees it.
    pub async fn cluster(&self) -> Result<ClusterStatus, Error> {
        self.send_query(|caller, options| async move { caller.cluster(options.timeout).await }).await
    }

    /// Lists a page of the `ap` conflict records that the server knows.
    pub async fn conflicts(&self, after: Option<&str>, limit: usize) -> Result<ConflictsBody, Error> {
        self.send_query(|caller, options| async move { caller.conflicts(after, limit, options.timeout).await }).await
    }

    /// Acknowledges a conflict record, so that its loser is no longer informed. This is safe to
    /// repeat.
    pub async fn acknowledge_conflict(&self, id: &RecordId) -> Result<(), Error> {
        let id = id.as_str();
        let result = self
            .send_query(|caller, options| async move { caller.acknowledge_conflict(id, options.timeout).await })
            .await;
        result.map_err(|error| match error {
            Error::Unanswered(causes) if matches!(causes.first(), Cause::Rejected { code: Code::NotFound, .. }) => {
                Error::refused(Refusal::NotFound)
            }
            // A server that did not answer may have acknowledged the record.
            Error::Unanswered(causes) => Error::Unknown(causes),
            other => other,
        })
    }

    /// Begins a backup of the whole `cp` table, as it is now or later.
    ///
    /// ```no_run
    /// # use quorate::client::client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::io::Write;
    ///
    /// let mut file = std::fs::File::create("backup.part")?;
    /// let mut download = client.backup().await?;
    /// while let Some(piece) = download.next().await? {
    ///     file.write_all(&piece)?;
    /// }
    /// file.sync_all()?;
    /// # Ok(()) }
    /// ```
    pub async fn backup(&self) -> Result<Download, Error> {
        self.send_query(|caller, options| async move { caller.backup(options.timeout).await }).await
    }
}

/// Changes of the cluster. Any server takes them, and all are safe to repeat. A rejection ends the
/// call, even one that may pass: [`Error::NotApplied`] with [`Cause::Rejected`] as first cause.
impl Client {
    /// Adds a node, reached at `HOST:PORT`, as a learner. Its id must never have been used before.
    pub async fn add_node(&self, id: NodeId, peer: &str) -> Result<MemberBody, Error> {
        self.change(&add(id, peer)).await
    }

    /// Gives a vote to a learner that has caught up.
    pub async fn promote_node(&self, id: NodeId) -> Result<MemberBody, Error> {
        self.change(&promote(id)).await
    }

    /// Removes a node for good. Its id cannot be used again.
    pub async fn remove_node(&self, id: NodeId) -> Result<RemovedBody, Error> {
        self.change(&remove(id)).await
    }

    /// Makes a voter the leader, or the voter that is best prepared.
    pub async fn transfer_leader(&self, to: impl Into<Option<NodeId>>) -> Result<LeaderBody, Error> {
        self.change(&transfer(to.into())).await
    }

    /// Lets the answering server write its `cp` table to disk now.
    pub async fn take_snapshot(&self) -> Result<SnapshotBody, Error> {
        self.change(&snapshot()).await
    }

    async fn change<T: DeserializeOwned>(&self, change: &Change<impl Serialize>) -> Result<T, Error> {
        let result = self.send_command(Resend::UntilRejected, |caller, options| async move {
            caller.change(change, options.timeout).await
        });
        result.await
    }
}

/// A backup that is being received. It is read piece by piece, for it may be larger than memory.
#[derive(Debug)]
pub struct Download {
    body: Box<StreamBody>,
}

impl Download {
    /// Returns the next piece, or none at the end. After an error the backup is incomplete.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Cause> {
        timeout(SILENCE_MAX, self.body.next()).await.unwrap_or(Err(Cause::TimedOut))
    }
}
