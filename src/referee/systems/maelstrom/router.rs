//! The network between Maelstrom nodes.
//!
//! A node sends a message by printing a line of JSON. The router reads the message's `dest`, and
//! passes it to a client (`c0`, `c1`, …), to the `lin-kv` service, or to the standard input of
//! another node (`n0`, `n1`, …). Between nodes, it injects the link faults: partitions, loss and
//! delay.
//!
//! Invariants of the messages between nodes:
//!
//! - A message is delivered at most once. Messages overtake each other only because of `delay`.
//! - A partition drops the messages that are sent during it. Those in flight still arrive.
//! - A node gets nothing before it has responded to `init`, and no message that was in flight from
//!   or to a node survives the kill of that node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_api::NodeId;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::service::{KvService, SERVICE_NAME};
use super::trace::{MessageFate, MessageTrace};
use super::traffic::LinkTraffic;
use crate::shared::faults::actions::DirectedLink;
use crate::shared::faults::active::BrokenLinks;
use crate::systems::lock;
use crate::systems::messages::{
    Envelope, LastMessageId, MessageClient, PendingRequests, RequestError,
};
use crate::systems::program::{OutputLine, Program};

/// The memory for all messages in flight. Further messages are dropped.
const IN_FLIGHT_BYTES_MAX: usize = 64 << 20;
/// An estimate of the memory that a message needs in addition to its text.
const MESSAGE_OVERHEAD_BYTES: usize = 512;
/// On a delayed link, this share of the messages takes up to [`STRAGGLER_DELAY`] longer, as after a
/// retransmission. Such a message may arrive in a later term.
const STRAGGLER_SHARE: f64 = 0.05;
const STRAGGLER_DELAY: Duration = Duration::from_secs(1);

/// Returns the name of a node in messages. Maelstrom counts from `n0`, and many nodes rely on that.
pub fn node_name(node: NodeId) -> String {
    format!("n{}", node - 1)
}

/// The router of one cluster, which the tasks that read the nodes' output share with the clients.
pub struct LineRouter {
    pub nodes: BTreeMap<NodeId, Arc<Program>>,
    pub links: Mutex<BrokenLinks>,
    pub trace: Mutex<MessageTrace>,
    /// The node that led when a request last succeeded. Faults target this node, because deposing a
    /// leader that has not served anybody yet cannot lose anything.
    pub serving_leader: Mutex<Option<NodeId>>,
    pub requests: Arc<PendingRequests>,
    /// Messages that wait until all nodes have responded to `init`. `None` once the links are open.
    held_back: Mutex<Option<Vec<MessageInFlight>>>,
    /// One permit for each byte that may be in flight.
    memory: Arc<Semaphore>,
    /// The time of each node's latest message, to any destination.
    last_printed: Mutex<BTreeMap<NodeId, Instant>>,
    traffic: Mutex<LinkTraffic>,
    kills: Mutex<Kills>,
    service: Mutex<KvService>,
}

struct MessageInFlight {
    link: DirectedLink,
    sent: Instant,
    envelope: Envelope,
    /// The message's share of the memory, which is returned when the message is dropped. `None` if
    /// too little was left.
    memory: Option<OwnedSemaphorePermit>,
}

#[derive(Default)]
struct Kills {
    /// The time of each node's latest kill.
    latest: BTreeMap<NodeId, Instant>,
    /// Killed nodes that have not been initialised again.
    down: BTreeSet<NodeId>,
}

impl Kills {
    fn was_killed_since(&self, node: NodeId, time: Instant) -> bool {
        self.latest.get(&node).is_some_and(|killed| *killed >= time)
    }
}

impl LineRouter {
    /// Creates a router that holds messages back until [`open_links`](Self::open_links).
    pub fn new(nodes: BTreeMap<NodeId, Arc<Program>>, trace: MessageTrace) -> Self {
        Self {
            nodes,
            links: Mutex::default(),
            trace: Mutex::new(trace),
            serving_leader: Mutex::default(),
            requests: Arc::default(),
            held_back: Mutex::new(Some(Vec::new())),
            memory: Arc::new(Semaphore::new(IN_FLIGHT_BYTES_MAX)),
            last_printed: Mutex::default(),
            traffic: Mutex::default(),
            kills: Mutex::default(),
            service: Mutex::default(),
        }
    }

    /// Routes a line that a node has printed. The sender is that node rather than `src`, because a
    /// follower forwards a request with the client's `src`. An invalid line aborts the run.
    pub fn route(self: Arc<Self>, from: NodeId, line: OutputLine) {
        let Some(message) = Envelope::parse(&line) else { return };
        lock(&self.last_printed).insert(from, Instant::now());

        if let Some(to) = self.node_named(&message.dest) {
            self.send((from, to), message);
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

    /// Sends a message from one node to another, subject to the current faults of their link.
    fn send(self: &Arc<Self>, link: DirectedLink, envelope: Envelope) {
        // Delayed messages pile up here, so a node that floods its peers could exhaust the memory.
        let text_bytes = envelope.src.len() + envelope.dest.len() + envelope.body.get().len();
        let bytes = MESSAGE_OVERHEAD_BYTES + text_bytes;
        let memory = self.memory.clone().try_acquire_many_owned(bytes as u32).ok();
        let message = MessageInFlight { link, sent: Instant::now(), envelope, memory };

        lock(&self.traffic).sent.insert(link, message.sent);
        if let Some(fate) = self.reason_to_drop(&message) {
            self.record(message, fate);
            return;
        }
        lock(&self.traffic).passed.insert(link, message.sent);

        // A node that starts quickly may send to a peer that has not received `init` yet.
        if let Some(held_back) = &mut *lock(&self.held_back) {
            held_back.push(message);
            return;
        }

        // Without a delay, no task is spawned, because tasks could reorder the messages.
        let delay = self.draw_delay(link);
        if delay == Duration::ZERO {
            self.deliver(message);
            return;
        }

        // A delayed message must not keep the router and its programs alive after the run.
        let router = Arc::downgrade(self);
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            if let Some(router) = router.upgrade() {
                router.deliver(message);
            }
        });
    }

    fn reason_to_drop(&self, message: &MessageInFlight) -> Option<MessageFate> {
        let links = lock(&self.links);
        if links.partition.contains(&message.link) {
            return Some(MessageFate::Partitioned);
        }
        if let Some(loss_percent) = links.loss.get(&message.link)
            && rand::random_range(0..100) < *loss_percent
        {
            return Some(MessageFate::Lost);
        }
        if message.memory.is_none() {
            return Some(MessageFate::Overflow);
        }
        None
    }

    /// Returns the constant latency of a link, plus a random delay if a fault slows the link.
    fn draw_delay(&self, link: DirectedLink) -> Duration {
        let links = lock(&self.links);
        let mut delay = Duration::ZERO;
        if let Some(&latency_ms) = links.latency.get(&link) {
            delay += Duration::from_millis(latency_ms.into());
        }
        if let Some(&mean_ms) = links.delay.get(&link) {
            delay += random_delay(mean_ms);
        }
        delay
    }

    /// Queues a message for the standard input of its receiver, unless a kill has intervened.
    fn deliver(&self, mut message: MessageInFlight) {
        let (from, to) = message.link;
        let kills = lock(&self.kills);
        let is_lost_in_kill = kills.down.contains(&to)
            || kills.was_killed_since(from, message.sent)
            || kills.was_killed_since(to, message.sent);

        let fate = if is_lost_in_kill {
            MessageFate::Killed
        } else if message.envelope.send_to(&self.nodes[&to]) {
            MessageFate::Delivered
        } else {
            MessageFate::Overflow
        };

        // `kills` is still locked, so that the trace has the order of delivery.
        self.record(message, fate);
    }

    fn record(&self, message: MessageInFlight, fate: MessageFate) {
        let (from, to) = message.link;
        let body = message.envelope.body;
        lock(&self.trace).record(message.sent, fate, node_name(from), node_name(to), body);
    }

    /// Handles a node's request to the `lin-kv` service.
    fn call_service(&self, node: NodeId, message: &Envelope) {
        // Like a real replicated store, the service does not respond in a minority.
        if !self.reaches_majority(node) {
            return;
        }

        let request: Value = serde_json::from_str(message.body.get()).unwrap_or_default();
        let mut response = lock(&self.service).apply(&request);
        response["in_reply_to"] = request["msg_id"].clone();

        let mut envelope = Envelope::new(SERVICE_NAME.to_owned(), node_name(node), &response);
        envelope.send_to(&self.nodes[&node]);
    }

    /// Returns whether a node and the running peers that it reaches form a majority.
    fn reaches_majority(&self, node: NodeId) -> bool {
        let mut peers = self.reachable_peers(node);

        // A node may need the service for its `init`, before its peers have been started.
        let is_first_start = lock(&self.held_back).is_some();
        let is_restart = lock(&self.kills).down.contains(&node);
        if !is_first_start && !is_restart {
            peers.retain(|peer| self.nodes[peer].process().is_running());
        }

        let side_size = peers.len() + 1;
        side_size * 2 > self.nodes.len()
    }

    /// Returns the peers that no partition separates from a node, in either direction.
    pub fn reachable_peers(&self, node: NodeId) -> BTreeSet<NodeId> {
        let partition = &lock(&self.links).partition;
        let is_reachable = |peer: &NodeId| {
            *peer != node
                && !partition.contains(&(node, *peer))
                && !partition.contains(&(*peer, node))
        };
        self.nodes.keys().copied().filter(is_reachable).collect()
    }

    /// Opens the links between the nodes, and delivers the messages that were held back.
    pub fn open_links(&self) {
        // The lock is held throughout, so that no new message overtakes those that were held back.
        let mut held_back = lock(&self.held_back);
        for message in held_back.take().unwrap_or_default() {
            self.deliver(message);
        }
    }

    /// Disconnects a node that is about to be killed, until [`reconnect`](Self::reconnect).
    pub fn disconnect(&self, node: NodeId) {
        let mut kills = lock(&self.kills);
        kills.latest.insert(node, Instant::now());
        kills.down.insert(node);
    }

    pub fn reconnect(&self, node: NodeId) {
        lock(&self.kills).down.remove(&node);
    }

    /// Returns the time since a node's last message, or zero if it has never sent one.
    pub fn silence(&self, node: NodeId) -> Duration {
        lock(&self.last_printed).get(&node).map_or(Duration::ZERO, Instant::elapsed)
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
        if lock(&router.kills).down.contains(&self.node) {
            return Err(RequestError::NotSent);
        }
        let response = self.client.request(body, deadline).await?;

        let leader = lock(&router.traffic).guess_leader(router.nodes.keys().copied());
        *lock(&router.serving_leader) = leader;
        Ok(response)
    }
}

fn is_client_name(name: &str) -> bool {
    name.strip_prefix('c').is_some_and(|number| number.parse::<usize>().is_ok())
}

/// Returns an exponentially distributed delay with this mean, or a longer one for a straggler.
fn random_delay(mean_ms: u32) -> Duration {
    // If u is uniform in (0, 1], then |ln u| is exponentially distributed with mean 1.
    let uniform = 1.0 - rand::random::<f64>();
    let usual = Duration::from_millis(mean_ms.into()).mul_f64(uniform.ln().abs());

    if rand::random_bool(STRAGGLER_SHARE) {
        usual + STRAGGLER_DELAY.mul_f64(rand::random())
    } else {
        usual
    }
}
