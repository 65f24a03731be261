//! The network between Maelstrom nodes, with its faults: partitions, loss and delay.
//!
//! A message has two chances to be dropped. [`PeerNetwork::send`] applies the faults of its link.
//! After the link's delay, if any, [`PeerNetwork::deliver`] checks for kills, and queues the
//! message for the standard input of its receiver. The trace records the fate of each message.
//!
//! Invariants:
//!
//! - A message is delivered at most once. Only delayed messages can be reordered.
//! - A partition drops the messages that are sent during it. Those in flight still arrive.
//! - A node gets no message from a peer before it has responded to `init`.
//! - A message in flight does not survive the kill of its sender or its receiver.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_api::NodeId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::trace::{MessageFate, MessageTrace};
use super::traffic::LinkTraffic;
use crate::shared::faults::actions::DirectedLink;
use crate::shared::faults::active::BrokenLinks;
use crate::systems::messages::Envelope;
use crate::systems::partition;
use crate::systems::program::Program;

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

/// The links between the nodes of one cluster.
pub struct PeerNetwork {
    nodes: BTreeMap<NodeId, Arc<Program>>,
    /// The current faults of the links.
    pub links: Mutex<BrokenLinks>,
    pub trace: Mutex<MessageTrace>,
    /// Messages that wait until all nodes have responded to `init`. `None` once the links are open.
    held_back: Mutex<Option<Vec<MessageInFlight>>>,
    /// One permit for each byte that may be in flight.
    memory: Arc<Semaphore>,
    traffic: Mutex<LinkTraffic>,
    kills: Mutex<Kills>,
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

impl PeerNetwork {
    /// Creates a network that holds messages back until [`open_links`](Self::open_links).
    pub fn new(nodes: BTreeMap<NodeId, Arc<Program>>, trace: MessageTrace) -> Self {
        Self {
            nodes,
            links: Mutex::default(),
            trace: Mutex::new(trace),
            held_back: Mutex::new(Some(Vec::new())),
            memory: Arc::new(Semaphore::new(IN_FLIGHT_BYTES_MAX)),
            traffic: Mutex::default(),
            kills: Mutex::default(),
        }
    }

    /// Sends a message from one node to another, subject to the current faults of their link.
    pub fn send(self: &Arc<Self>, link: DirectedLink, envelope: Envelope) {
        // Delayed messages pile up here, so a node that floods its peers could exhaust the memory.
        let text_bytes = envelope.src.len() + envelope.dest.len() + envelope.body.get().len();
        let bytes = MESSAGE_OVERHEAD_BYTES + text_bytes;
        let memory = self.memory.clone().try_acquire_many_owned(bytes as u32).ok();
        let message = MessageInFlight { link, sent: Instant::now(), envelope, memory };

        self.traffic.lock().sent.insert(link, message.sent);
        if let Some(fate) = self.reason_to_drop(&message) {
            self.record(message, fate);
            return;
        }
        self.traffic.lock().passed.insert(link, message.sent);

        // A node that starts quickly may send to a peer that has not received `init` yet.
        if let Some(held_back) = &mut *self.held_back.lock() {
            held_back.push(message);
            return;
        }

        // Without a delay, no task is spawned, because tasks could reorder the messages.
        let delay = self.draw_delay(link);
        if delay == Duration::ZERO {
            self.deliver(message);
            return;
        }

        // A delayed message must not keep the programs alive after the run.
        let network = Arc::downgrade(self);
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            if let Some(network) = network.upgrade() {
                network.deliver(message);
            }
        });
    }

    fn reason_to_drop(&self, message: &MessageInFlight) -> Option<MessageFate> {
        let links = self.links.lock();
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
        let links = self.links.lock();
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
        let kills = self.kills.lock();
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
        self.trace.lock().record(message.sent, fate, node_name(from), node_name(to), body);
    }

    /// Opens the links between the nodes, and delivers the messages that were held back.
    pub fn open_links(&self) {
        // The lock is held throughout, so that no new message overtakes those that were held back.
        let mut held_back = self.held_back.lock();
        for message in held_back.take().unwrap_or_default() {
            self.deliver(message);
        }
    }

    /// Disconnects a node that is about to be killed, until [`reconnect`](Self::reconnect).
    pub fn disconnect(&self, node: NodeId) {
        let mut kills = self.kills.lock();
        kills.latest.insert(node, Instant::now());
        kills.down.insert(node);
    }

    pub fn reconnect(&self, node: NodeId) {
        self.kills.lock().down.remove(&node);
    }

    /// Returns whether the whole cluster is still starting, or this node has yet to be restarted.
    pub fn is_starting(&self, node: NodeId) -> bool {
        let is_first_start = self.held_back.lock().is_some();
        is_first_start || self.is_disconnected(node)
    }

    pub fn is_disconnected(&self, node: NodeId) -> bool {
        self.kills.lock().down.contains(&node)
    }

    /// Returns the peers that no partition separates from a node, in either direction.
    pub fn reachable_peers(&self, node: NodeId) -> BTreeSet<NodeId> {
        let links = self.links.lock();
        partition::reachable_peers(node, self.nodes.keys().copied(), &links.partition)
    }

    pub fn guess_leader(&self) -> Option<NodeId> {
        self.traffic.lock().guess_leader(self.nodes.keys().copied())
    }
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
