//! The network between Maelstrom nodes. It routes their messages, and injects the link faults.
//!
//! Invariants:
//!
//! - A message is delivered at most once. Messages overtake each other only because of `delay`.
//! - A partition drops the messages that are sent during it. Those in flight still arrive.
//! - A node gets nothing before it has responded to `init`, and no message that was in flight from
//!   or to a node survives the kill of that node.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_api::NodeId;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::trace::{MessageFate, MessageTrace};
use crate::shared::faults::actions::DirectedLink;
use crate::shared::faults::active::BrokenLinks;
use crate::systems::lock;
use crate::systems::messages::{
    Envelope, LastMessageId, MessageClient, NO_SUCH_KEY, NOT_SUPPORTED, OTHER_VALUE,
    PendingRequests, RequestError,
};
use crate::systems::program::{OutputLine, Program};

/// The name of Maelstrom's linearizable store, which nodes may call.
const SERVICE: &str = "lin-kv";
/// The memory for all messages in flight, and an estimate of what each needs beside its text.
const IN_FLIGHT_BYTES_MAX: usize = 64 << 20;
const MESSAGE_BYTES: usize = 512;
/// On a delayed link, this share of the messages takes up to [`STRAGGLER_DELAY`] longer, as after a
/// retransmission. Such a message may arrive in a later term.
const STRAGGLER_SHARE: f64 = 0.05;
const STRAGGLER_DELAY: Duration = Duration::from_secs(1);

/// Returns the name of a node in messages. Maelstrom counts from `n0`, and many nodes rely on that.
pub fn node_name(node: NodeId) -> String {
    format!("n{}", node - 1)
}

struct MessageInFlight {
    link: DirectedLink,
    sent: Instant,
    envelope: Envelope,
    memory: Option<OwnedSemaphorePermit>,
}

/// The times of the latest messages.
#[derive(Default)]
struct Traffic {
    printed: BTreeMap<NodeId, Instant>,
    sent: BTreeMap<DirectedLink, Instant>,
    /// As `sent`, but without the messages that a fault dropped.
    passed: BTreeMap<DirectedLink, Instant>,
}

#[derive(Default)]
struct Kills {
    latest: BTreeMap<NodeId, Instant>,
    /// Nodes that have not been initialised again.
    down: BTreeSet<NodeId>,
}

pub struct LineRouter {
    pub nodes: BTreeMap<NodeId, Arc<Program>>,
    pub links: Mutex<BrokenLinks>,
    pub trace: Mutex<MessageTrace>,
    /// The node that led when a request last succeeded. Faults are aimed at it, because deposing a
    /// leader that has not served anybody yet cannot lose anything.
    pub serving_leader: Mutex<Option<NodeId>>,
    pub requests: Arc<PendingRequests>,
    /// Messages that were sent before all nodes had responded to `init`. `None` once the links are
    /// open.
    early: Mutex<Option<Vec<MessageInFlight>>>,
    /// One permit for each byte in flight.
    memory: Arc<Semaphore>,
    traffic: Mutex<Traffic>,
    kills: Mutex<Kills>,
    /// The data of the `lin-kv` service. Keys are stored as JSON text.
    table: Mutex<HashMap<String, Value>>,
}

/// A client of the workload. It sends nothing to a node that is still being initialised.
pub struct NodeClient {
    router: Arc<LineRouter>,
    node: NodeId,
    client: MessageClient,
}

impl NodeClient {
    pub async fn request<T: DeserializeOwned>(
        &self,
        body: Value,
        deadline: Instant,
    ) -> Result<T, RequestError> {
        if lock(&self.router.kills).down.contains(&self.node) {
            return Err(RequestError::NotSent);
        }
        let response = self.client.request(body, deadline).await?;
        *lock(&self.router.serving_leader) = self.router.guess_leader();
        Ok(response)
    }
}

impl LineRouter {
    pub fn new(nodes: BTreeMap<NodeId, Arc<Program>>, trace: MessageTrace) -> Self {
        Self {
            nodes,
            links: Mutex::default(),
            trace: Mutex::new(trace),
            serving_leader: Mutex::default(),
            requests: Arc::default(),
            early: Mutex::new(Some(Vec::new())),
            memory: Arc::new(Semaphore::new(IN_FLIGHT_BYTES_MAX)),
            traffic: Mutex::default(),
            kills: Mutex::default(),
            table: Mutex::default(),
        }
    }

    /// Opens the links between the nodes, and delivers the messages that were held back.
    pub fn open_links(&self) {
        let mut early = lock(&self.early);
        early.take().into_iter().flatten().for_each(|message| self.deliver(message));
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

    /// Returns a client for `init` and `topology`.
    pub fn setup_client(&self, node: NodeId) -> MessageClient {
        // As in Maelstrom, each client counts from 1, so a `msg_id` alone identifies no request.
        self.requests.client(node_name(node), &self.nodes[&node], LastMessageId::default())
    }

    pub fn client(self: &Arc<Self>, node: NodeId) -> NodeClient {
        NodeClient { router: self.clone(), node, client: self.setup_client(node) }
    }

    /// Routes a line that a node has printed. The sender is that node rather than `src`, because a
    /// follower forwards a request with the client's `src`.
    pub fn route(self: Arc<Self>, from: NodeId, line: OutputLine) {
        let Some(message) = Envelope::parse(&line) else { return };
        lock(&self.traffic).printed.insert(from, Instant::now());
        let number = |prefix| {
            message.dest.strip_prefix(prefix).and_then(|number| number.parse::<usize>().ok())
        };
        if let Some(to) = number('n').and_then(|index| self.nodes.keys().nth(index)) {
            self.send((from, *to), message);
        } else if number('c').is_some() {
            self.requests.respond(&message, line);
        } else if message.dest == SERVICE {
            self.serve(from, &message);
        } else {
            let last = node_name(self.nodes.len() as NodeId);
            line.reject(format!(
                "has an unknown dest. The valid destinations are n0 to {last}, clients, and the \
                 service {SERVICE}:"
            ));
        }
    }

    fn send(self: &Arc<Self>, link: DirectedLink, envelope: Envelope) {
        let bytes =
            MESSAGE_BYTES + envelope.src.len() + envelope.dest.len() + envelope.body.get().len();
        let memory = self.memory.clone().try_acquire_many_owned(bytes as u32).ok();
        let message = MessageInFlight { link, sent: Instant::now(), envelope, memory };
        lock(&self.traffic).sent.insert(link, message.sent);
        if let Some(fate) = self.reason_to_drop(&message) {
            return self.record(message, fate);
        }
        lock(&self.traffic).passed.insert(link, message.sent);
        if let Some(early) = &mut *lock(&self.early) {
            return early.push(message);
        }

        let delay: Duration = {
            let links = lock(&self.links);
            let latency = links.latency.get(&link).map(|ms| Duration::from_millis((*ms).into()));
            latency.into_iter().chain(links.delay.get(&link).copied().map(random_delay)).sum()
        };
        if delay == Duration::ZERO {
            return self.deliver(message);
        }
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
            Some(MessageFate::Partitioned)
        } else if links
            .loss
            .get(&message.link)
            .is_some_and(|percent| rand::random_range(0..100) < *percent)
        {
            Some(MessageFate::Lost)
        } else {
            message.memory.is_none().then_some(MessageFate::Overflow)
        }
    }

    fn deliver(&self, mut message: MessageInFlight) {
        let (from, to) = message.link;
        let kills = lock(&self.kills);
        let was_killed =
            |node| kills.latest.get(&node).is_some_and(|killed| *killed >= message.sent);
        let fate = if kills.down.contains(&to) || was_killed(from) || was_killed(to) {
            MessageFate::Killed
        } else if message.envelope.send_to(&self.nodes[&to]) {
            MessageFate::Delivered
        } else {
            MessageFate::Overflow
        };
        // The lock is still held, so that the trace has the order of delivery.
        self.record(message, fate);
    }

    fn record(&self, message: MessageInFlight, fate: MessageFate) {
        let (from, to) = message.link;
        lock(&self.trace).record(
            message.sent,
            fate,
            node_name(from),
            node_name(to),
            message.envelope.body,
        );
    }

    /// Returns the peers that a node can reach in both directions.
    pub fn reached(&self, node: NodeId) -> BTreeSet<NodeId> {
        let partition = &lock(&self.links).partition;
        let passes = |peer: &NodeId| {
            *peer != node
                && !partition.contains(&(node, *peer))
                && !partition.contains(&(*peer, node))
        };
        self.nodes.keys().copied().filter(passes).collect()
    }

    /// Returns the node that most recently exchanged messages with a majority. A follower talks
    /// only to its leader, and a candidate in a minority hears from too few nodes. So in Raft this
    /// is the latest leader, even while it is partitioned and has no successor yet.
    fn guess_leader(&self) -> Option<NodeId> {
        let traffic = lock(&self.traffic);
        // Returns the latest time since which this many of the links have carried a message.
        let since = |count: usize,
                     times: &BTreeMap<DirectedLink, Instant>,
                     wanted: &dyn Fn(DirectedLink) -> bool| {
            let links = times.iter().filter(|(link, _)| link.0 != link.1 && wanted(**link));
            let mut times: Vec<Instant> = links.map(|(_, at)| *at).collect();
            times.sort_unstable();
            times.get(times.len().checked_sub(count)?).copied()
        };
        let peers_needed = self.nodes.len() / 2;
        let led_at = |node: NodeId| {
            let heard = since(peers_needed, &traffic.passed, &|(_, to)| to == node)?;
            // Among three nodes, a follower also hears from enough peers, but writes to only one.
            let wrote = since(peers_needed + 1, &traffic.sent, &|(from, _)| from == node)?;
            Some((heard.min(wrote), node))
        };
        self.nodes.keys().copied().filter_map(led_at).max().map(|(_, node)| node)
    }

    /// Returns the time since a node's last line.
    pub fn silence(&self, node: NodeId) -> Duration {
        lock(&self.traffic).printed.get(&node).map_or(Duration::ZERO, Instant::elapsed)
    }

    /// Returns whether a node reaches a majority of running nodes.
    fn has_majority(&self, node: NodeId) -> bool {
        let mut peers = self.reached(node);

        // A node may need the service for its `init`, before its peers have been started.
        let is_first_start = lock(&self.early).is_some();
        let is_restart = lock(&self.kills).down.contains(&node);
        if !is_first_start && !is_restart {
            peers.retain(|peer| self.nodes[peer].process().is_running());
        }
        (peers.len() + 1) * 2 > self.nodes.len()
    }

    /// Handles a request to the `lin-kv` service. Like a real store, it serves only the majority.
    fn serve(&self, node: NodeId, message: &Envelope) {
        if self.has_majority(node) {
            let request: Value = serde_json::from_str(message.body.get()).unwrap_or_default();
            let mut response = apply(&mut lock(&self.table), &request);
            response["in_reply_to"] = request["msg_id"].clone();
            Envelope::new(SERVICE.to_owned(), node_name(node), &response)
                .send_to(&self.nodes[&node]);
        }
    }
}

/// Returns an exponentially distributed delay with this mean, or a longer one for a straggler.
fn random_delay(mean_ms: u32) -> Duration {
    let usual =
        Duration::from_millis(mean_ms.into()).mul_f64((1.0 - rand::random::<f64>()).ln().abs());
    if rand::random_bool(STRAGGLER_SHARE) {
        usual + STRAGGLER_DELAY.mul_f64(rand::random())
    } else {
        usual
    }
}

fn apply(table: &mut HashMap<String, Value>, request: &Value) -> Value {
    let error = |code: u64, text: &str| json!({"type": "error", "code": code, "text": text});
    let kind = request["type"].as_str().unwrap_or_default();
    let key = request["key"].to_string();
    let new = match (kind, table.get(&key)) {
        ("read", Some(value)) => return json!({"type": "read_ok", "value": value}),
        ("write", _) => &request["value"],
        ("cas", Some(value)) if *value == request["from"] => &request["to"],
        ("cas", None) if request["create_if_not_exists"] == true => &request["to"],
        ("cas", Some(_)) => return error(OTHER_VALUE, "the key has another value"),
        ("read" | "cas", None) => return error(NO_SUCH_KEY, "the key does not exist"),
        _ => return error(NOT_SUPPORTED, "use read, write or cas"),
    };
    table.insert(key, new.clone());
    json!({"type": format!("{kind}_ok")})
}
