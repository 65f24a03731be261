//! The network between Maelstrom's nodes: it passes their lines on, and has the faults of links.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_api::NodeId;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::run::faults::active::{BrokenLinks, DirectedLink};
use crate::systems::lock;
use crate::systems::messages::{
    Envelope, MessageClient, NO_SUCH_KEY, NOT_SUPPORTED, OTHER_VALUE, PendingRequests, node_name,
};
use crate::systems::program::{BYTES_MAX, OutputLine, Program};

/// The name of Maelstrom's linearizable store, which nodes may call.
const SERVICE: &str = "lin-kv";
/// Longer than the usual time between two heartbeats.
const RECENT: Duration = Duration::from_millis(1_500);

/// Messages that were sent before all nodes had answered `init`. A node that handles each message
/// in a thread of its own would otherwise answer a peer before it knows its own name.
#[derive(Default)]
struct EarlyMessages {
    list: Vec<(DirectedLink, Envelope)>,
    bytes: usize,
}

#[derive(Default)]
pub struct LineRouter {
    pub nodes: BTreeMap<NodeId, Arc<Program>>,
    pub links: Mutex<BrokenLinks>,
    requests: Arc<PendingRequests>,
    /// None: the links are open.
    early: Mutex<Option<EarlyMessages>>,
    /// The time of the last message on each link, and of each node's last line.
    last_sent: Mutex<BTreeMap<DirectedLink, Instant>>,
    last_printed: Mutex<BTreeMap<NodeId, Instant>>,
    /// The table of the service, by the JSON of its keys.
    table: Mutex<HashMap<String, Value>>,
}

impl LineRouter {
    pub fn new(nodes: BTreeMap<NodeId, Arc<Program>>) -> Self {
        Self { nodes, early: Mutex::new(Some(EarlyMessages::default())), ..Self::default() }
    }

    /// Lets the nodes hear each other from now on, and delivers what they have sent so far.
    pub fn open_links(&self) {
        let mut early = lock(&self.early);
        early.take().into_iter().flat_map(|early| early.list).for_each(|(link, message)| self.deliver(link, message));
    }

    pub fn client(&self, node: NodeId) -> MessageClient {
        self.requests.client(node, &self.nodes[&node])
    }

    /// Passes on a line that a node has printed. Its link begins at that node, and not at `src`: a
    /// follower forwards a request with the client's `src`.
    pub fn route(self: Arc<Self>, from: NodeId, line: OutputLine) {
        let Some(message) = Envelope::parse(&line) else { return };
        lock(&self.last_printed).insert(from, Instant::now());
        let number = |prefix| message.dest.strip_prefix(prefix).and_then(|number| number.parse::<u64>().ok());
        if let Some(to) = number('n').filter(|to| self.nodes.contains_key(to)) {
            self.send((from, to), message);
        } else if number('c').is_some() {
            self.requests.answer(&message, line);
        } else if message.dest == SERVICE {
            self.serve(from, &message);
        } else {
            let last = self.nodes.len();
            line.reject(format!("has an unknown dest. There are n1 to n{last}, clients, and the service {SERVICE}:"));
        }
    }

    fn send(self: Arc<Self>, link: DirectedLink, message: Envelope) {
        lock(&self.last_sent).insert(link, Instant::now());
        if let Some(early) = &mut *lock(&self.early) {
            early.bytes += size_of::<Envelope>() + message.src.len() + message.body.get().len();
            return early.list.extend((early.bytes < BYTES_MAX).then_some((link, message)));
        }
        let delay = lock(&self.links).delay.get(&link).copied();
        let Some(delay_ms) = delay else { return self.deliver(link, message) };
        let router = Arc::downgrade(&self);
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(delay_ms.into())).await;
            if let Some(router) = router.upgrade() {
                router.deliver(link, message);
            }
        });
    }

    fn deliver(&self, link: DirectedLink, message: Envelope) {
        let links = lock(&self.links);
        let is_lost = links.loss.get(&link).is_some_and(|percent| rand::random_range(0..100) < *percent);
        if !is_lost && !links.cut.contains(&link) {
            message.send_to(&self.nodes[&link.1]);
        }
    }

    /// Returns the peers to which a node's links are not cut in either direction.
    pub fn reached(&self, node: NodeId) -> BTreeSet<NodeId> {
        let cut = &lock(&self.links).cut;
        let passes = |peer: &NodeId| *peer != node && !cut.contains(&(node, *peer)) && !cut.contains(&(*peer, node));
        self.nodes.keys().copied().filter(passes).collect()
    }

    /// Returns the node that has lately written to more nodes than any other has.
    pub fn guess_leader(&self) -> Option<NodeId> {
        let last_sent = lock(&self.last_sent);
        let receivers = |node| last_sent.iter().filter(|(link, at)| link.0 == node && at.elapsed() < RECENT).count();
        let mut ranked: Vec<(usize, NodeId)> = self.nodes.keys().map(|node| (receivers(*node), *node)).collect();
        ranked.sort_unstable();
        let (most, leader) = ranked.pop()?;
        ranked.last().is_none_or(|(next, _)| *next < most).then_some(leader)
    }

    /// Returns the time since a node's last line.
    pub fn silence(&self, node: NodeId) -> Duration {
        lock(&self.last_printed).get(&node).map_or(Duration::ZERO, Instant::elapsed)
    }

    /// Answers a call to the service. Like a real one, it serves only the large side of a cut.
    fn serve(&self, node: NodeId, message: &Envelope) {
        if (self.reached(node).len() + 1) * 2 > self.nodes.len() {
            let request: Value = serde_json::from_str(message.body.get()).unwrap_or_default();
            let mut answer = apply(&mut lock(&self.table), &request);
            answer["in_reply_to"] = request["msg_id"].clone();
            Envelope::new(SERVICE.to_owned(), node_name(node), &answer).send_to(&self.nodes[&node]);
        }
    }
}

fn apply(table: &mut HashMap<String, Value>, request: &Value) -> Value {
    let error = |code: u64, text: &str| json!({"type": "error", "code": code, "text": text});
    let (kind, key) = (request["type"].as_str().unwrap_or_default(), request["key"].to_string());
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
