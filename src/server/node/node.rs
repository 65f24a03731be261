//! The handle of a running node, with which its owner waits for events and shuts the node down.
//!
//! A node has two registries: `cp`, which is replicated by Raft, and `ap`, which is replicated by
//! gossip. It also has an HTTP server for clients, a transport for peers, and background tasks.
//!
//! A planned shutdown has two stages, so that clients notice as little as possible.
//! [`RunningNode::drain`] keeps serving while load balancers move the clients away.
//! [`RunningNode::stop`] then stops the HTTP server, `cp`, `ap` and the transport, in that order.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_api::{Mode, NodeId};
use tokio::sync::{oneshot, watch};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{Instant, sleep, timeout};

use super::cp_slot::CpSlot;
use super::starts::StartsFile;
use crate::gossip::GossipNode;
use crate::http::{ClientInsight, HttpApi};
use crate::limits::Budget;
use crate::net::transport::PeerTransport;
use crate::raft::node::RaftInsight;
use crate::service::RejectedClients;

/// The time that a stopping node waits for requests in progress.
const REQUESTS_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that a stopping leader waits for its successor to be elected (protocol C19).
const RESIGN_TIMEOUT: Duration = Duration::from_secs(5);

/// A node that is a member of its cluster. [`RunningNode::start`] creates it.
///
/// Dropping it does not abort its tasks. Call [`RunningNode::stop`] for that.
pub struct RunningNode {
    pub(super) id: NodeId,
    /// The mode of requests whose path names none.
    pub(super) default_mode: Mode,
    pub(super) http_address: SocketAddr,
    pub(super) peer_address: SocketAddr,
    /// The URL scheme for clients, which depends on whether they use TLS.
    pub(super) scheme: &'static str,
    /// Warnings for the operator, which [`RunningNode::greeting`] includes.
    pub(super) notices: Vec<String>,
    pub(super) api: HttpApi,
    /// The Raft registry. The slot is empty while a full disk keeps Raft from starting.
    pub(super) cp: Arc<CpSlot>,
    pub(super) gossip: Arc<GossipNode>,
    pub(super) transport: PeerTransport,
    /// The reason why this node reports that it is not ready. Empty from its opening to its drain.
    pub(super) unready_reason: watch::Sender<String>,
    /// Makes `http_task` finish its requests and end.
    pub(super) stop_http: oneshot::Sender<()>,
    pub(super) http_task: JoinHandle<io::Result<()>>,
    /// The background tasks, which run until they are aborted.
    pub(super) tasks: Vec<AbortHandle>,
    /// The rejections of clients, which are logged as a summary. The stop logs the last one.
    pub(super) rejected_clients: RejectedClients,
    /// The lock that keeps other processes away from the data directory.
    pub(super) _directory_lock: StartsFile,
    /// True if this node had not finished joining its cluster when it started.
    pub(super) is_joining: bool,
    /// A message for the operator, once this node has been removed from its cluster.
    pub(super) removed: watch::Receiver<Option<String>>,
}

impl RunningNode {
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// Waits until this node serves clients. Returns false if it is removed from its cluster first.
    pub async fn opened(&self) -> bool {
        let mut unready_reason = self.unready_reason.subscribe();
        tokio::select! {
            biased;
            _ = unready_reason.wait_for(String::is_empty) => true,
            _ = self.removed() => false,
        }
    }

    /// Checks that this node serves both modes, as `/readyz` does. The error says why it does not.
    pub fn check_ready(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(self.api.check_ready())
    }

    /// Returns the text to print after the start: any warnings, and this node's addresses.
    pub fn greeting(&self) -> String {
        let mut lines =
            self.notices.iter().map(|notice| format!("note: {notice}\n")).collect::<String>();
        lines += &format!(
            "server {} serves {}://{} ({} unless a path says otherwise), peers at {}",
            self.id, self.scheme, self.http_address, self.default_mode, self.peer_address
        );
        lines
    }

    /// Waits until this node has finished joining, and returns a message for the operator. Never
    /// returns if the node was already a full member when it started.
    pub async fn joined(&self) -> String {
        let Some(mut memberships) = self.cp.started().await.map(|cp| cp.membership()) else {
            return pending().await;
        };

        // The wait fails only if Raft has stopped, and then the node will never join.
        let joined = memberships
            .wait_for(|membership| self.is_joining && membership.has_joined(self.id))
            .await;
        let Ok(is_voter) = joined.map(|membership| membership.voters().contains(&self.id)) else {
            return pending().await;
        };

        let role = if is_voter { "voter" } else { "learner" };
        format!("server {} has joined the cluster as a {role}", self.id)
    }

    /// Waits until this node is removed from its cluster. Returns one line for the operator.
    pub fn removed(&self) -> impl Future<Output = String> + use<> {
        let mut removed = self.removed.clone();
        async move {
            match removed.wait_for(Option::is_some).await.map(|reason| reason.clone()) {
                Ok(Some(reason)) => reason,
                Ok(None) | Err(_) => pending().await,
            }
        }
    }

    /// Starts failing `/readyz` with 503, so that load balancers move clients away, and keeps
    /// serving for `duration`. Each response closes its connection. Unless `duration` is zero, a
    /// leader transfers its leadership meanwhile.
    pub async fn drain(&self, duration: Duration) {
        self.unready_reason.send_replace("this server is about to stop".to_owned());
        if !duration.is_zero() {
            tokio::join!(sleep(duration), self.resign());
        }
    }

    /// Transfers the leadership, if this node has it.
    async fn resign(&self) {
        if let Some(cp) = self.cp.get() {
            cp.resign(Instant::now() + RESIGN_TIMEOUT).await;
        }
    }

    /// Transfers the leadership, finishes the requests in progress, and stops.
    pub async fn stop(self) {
        // Resign while this node is still serving, so that writes fail only until the next leader
        // is elected.
        self.resign().await;

        // Abort the tasks before `cp` is stopped. One of them retries the start of `cp` on a full
        // disk, and could otherwise succeed after the stop.
        self.tasks.iter().for_each(AbortHandle::abort);

        // Requests in progress may finish, but a slow client must not hold up the stop.
        let _ = self.stop_http.send(());
        let mut http_task = self.http_task;
        if timeout(REQUESTS_TIMEOUT, &mut http_task).await.is_err() {
            http_task.abort();
            let _ = http_task.await;
        }
        drop(self.api);
        self.rejected_clients.log();

        // A stuck request may still hold a reference to Raft. The data is durable even without a
        // clean stop.
        let shared_raft = self.cp.take();
        if let Some(raft) = shared_raft.and_then(Arc::into_inner) {
            raft.stop().await;
        }

        // Before a peer grants a free name in `ap`, it may ask this node to reserve that name.
        // Peers keep asking until this node's port rejects connections, so `ap` stops last,
        // together with the port (protocol A16).
        self.gossip.stop().await;
        self.transport.close();
    }
}

/// Access to the internal state, for tests.
impl RunningNode {
    /// Returns the internal state of the HTTP API.
    #[doc(hidden)]
    pub fn client_insight(&self) -> ClientInsight {
        self.api.insight()
    }

    /// Returns the memory budget.
    #[doc(hidden)]
    pub fn budget(&self) -> &Budget {
        &self.gossip.registry.budget
    }

    /// Returns the internal state of Raft while `cp` runs.
    #[doc(hidden)]
    pub fn raft_insight(&self) -> Option<RaftInsight> {
        self.cp.get().map(|cp| cp.insight())
    }

    #[cfg(feature = "injected-bugs")]
    #[doc(hidden)]
    pub fn ap_leftovers(
        &self,
    ) -> (quorate_gossip::Incarnation, quorate_gossip::insight::Leftovers) {
        self.gossip.registry.runtime.leftovers()
    }

    #[cfg(any(test, feature = "injected-bugs"))]
    #[doc(hidden)]
    pub fn inspect_raft<T>(&self, inspect: impl FnOnce(&crate::raft::RaftNode) -> T) -> Option<T> {
        self.cp.get().map(|cp| inspect(&cp))
    }
}
