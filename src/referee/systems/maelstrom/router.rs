//! Routes the messages that Maelstrom nodes print.
//!
//! A node sends a message by printing a line of JSON. The router passes the message on by its
//! `dest`:
//!
//! - `n0`, `n1`, …: to another node, through the [`PeerNetwork`] with its faults
//! - `c0`, `c1`, …: to the client that waits for this response
//! - `lin-kv`: to the [`KvService`], which responds immediately
//!
//! The router also creates the clients. Their requests go directly to a node's standard input, so
//! a partition never separates a client from its node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_api::NodeId;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;

use super::network::{PeerNetwork, node_name};
use super::service::{KvService, SERVICE_NAME};
use super::trace::MessageTrace;
use crate::systems::messages::{
    Envelope, LastMessageId, MessageClient, PendingRequests, RequestError,
};
use crate::systems::program::{OutputLine, Program};

/// The router of one cluster, which the tasks that read the nodes' output share with the clients.
pub struct LineRouter {
    pub nodes: BTreeMap<NodeId, Arc<Program>>,
    pub network: Arc<PeerNetwork>,
    pub requests: Arc<PendingRequests>,
    service: Mutex<KvService>,
    /// The node that led when a request last succeeded. Faults target this node, because deposing a
    /// leader that has not served anybody yet cannot lose anything.
    pub serving_leader: Mutex<Option<NodeId>>,
    /// The time of each node's latest message, to any destination.
    last_printed: Mutex<BTreeMap<NodeId, Instant>>,
}

impl LineRouter {
    pub fn new(nodes: BTreeMap<NodeId, Arc<Program>>, trace: MessageTrace) -> Self {
        Self {
            network: Arc::new(PeerNetwork::new(nodes.clone(), trace)),
            nodes,
            requests: Arc::default(),
            service: Mutex::default(),
            serving_leader: Mutex::default(),
            last_printed: Mutex::default(),
        }
    }

    /// Routes a line that a node has printed. The sender is that node rather than `src`, because a
    /// follower forwards a request with the client's `src`. An invalid line aborts the run.
    pub fn route(&self, from: NodeId, line: OutputLine) {
        let Some(message) = Envelope::parse(&line) else { return };
        self.last_printed.lock().insert(from, Instant::now());

        if let Some(to) = self.node_named(&message.dest) {
            self.network.send((from, to), message);
        } else if is_client_name(&message.dest) {
            self.requests.respond(&message, line);
        } else if message.dest == SERVICE_NAME {
            self.call_service(from, &message);
        } else {
            let last = node_name(self.nodes.len() as NodeId);
            line.reject(format!(
                "has an unknown dest. The valid destinations are n0 to {last}, clients, and the \
                 service {SERVICE_NAME}:"
            ));
        }
    }

    fn node_named(&self, name: &str) -> Option<NodeId> {
        let index: usize = name.strip_prefix('n')?.parse().ok()?;
        self.nodes.keys().nth(index).copied()
    }

    /// Handles a node's request to the `lin-kv` service.
    fn call_service(&self, node: NodeId, message: &Envelope) {
        // Like a real replicated store, the service does not respond in a minority.
        if !self.reaches_majority(node) {
            return;
        }

        let request: Value = serde_json::from_str(message.body.get()).unwrap_or_default();
        let mut response = self.service.lock().apply(&request);
        response["in_reply_to"] = request["msg_id"].clone();

        let mut envelope = Envelope::new(SERVICE_NAME.to_owned(), node_name(node), &response);
        envelope.send_to(&self.nodes[&node]);
    }

    /// Returns whether a node and the running peers that it reaches form a majority.
    fn reaches_majority(&self, node: NodeId) -> bool {
        let mut peers = self.network.reachable_peers(node);

        // A node may need the service for its `init`, before its peers have been started.
        if !self.network.is_starting(node) {
            peers.retain(|peer| self.nodes[peer].process().is_running());
        }

        let side_size = peers.len() + 1;
        side_size * 2 > self.nodes.len()
    }

    /// Returns the time since a node's last message, or zero if it has never sent one.
    pub fn silence(&self, node: NodeId) -> Duration {
        self.last_printed.lock().get(&node).map_or(Duration::ZERO, Instant::elapsed)
    }

    /// Returns a client for `init` and `topology`, which also reaches a disconnected node.
    pub fn setup_client(&self, node: NodeId) -> MessageClient {
        // As in Maelstrom, each client counts from 1, so a `msg_id` alone identifies no request.
        self.requests.client(node_name(node), &self.nodes[&node], LastMessageId::default())
    }

    pub fn workload_client(self: &Arc<Self>, node: NodeId) -> NodeClient {
        NodeClient { router: self.clone(), node, client: self.setup_client(node) }
    }
}

/// A client of the workload. It sends nothing to a node that is still being initialised.
pub struct NodeClient {
    router: Arc<LineRouter>,
    node: NodeId,
    client: MessageClient,
}

impl NodeClient {
    /// Sends a request, and parses the response. A success also updates the router's
    /// [`serving_leader`](LineRouter::serving_leader).
    pub async fn request<T: DeserializeOwned>(
        &self,
        body: Value,
        deadline: Instant,
    ) -> Result<T, RequestError> {
        let router = &self.router;
        if router.network.is_disconnected(self.node) {
            return Err(RequestError::NotSent);
        }
        let response = self.client.request(body, deadline).await?;

        let leader = router.network.guess_leader();
        *router.serving_leader.lock() = leader;
        Ok(response)
    }
}

fn is_client_name(name: &str) -> bool {
    name.strip_prefix('c').is_some_and(|number| number.parse::<usize>().is_ok())
}
