//! The in-memory network of a teaching cluster, which makes partitions begin in mid-protocol.
//!
//! A protocol shows its weaknesses when a partition begins in the middle of a registration.
//! Messages take microseconds here, so that would almost never happen by chance. A new partition
//! therefore *interrupts* the next few registrations that try to cross it. It lets the first
//! messages of each one through, as if they had been sent just before the partition began.
//!
//! The *hop* of a message is its position in the chain that a request causes. In three-phase
//! commit, the hops are:
//!
//! ```text
//! 1 vote request   2 vote   3 pre-commit   4 acknowledgement   5 commit
//! ```
//!
//! The first registration is interrupted after hop 1, the second after hop 2, and so on, so that
//! one partition tries every phase of the protocol.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;

use super::protocol::{CallId, ClientResponse, NO_CALL, Outgoing, Protocol};
use crate::shared::facts::{Fact, FactKind};
use crate::shared::faults::actions::DirectedLink;
use crate::systems::calls::Change;
use crate::systems::partition;

/// Number of hops after which a partition can interrupt a registration. The longest protocol has
/// five hops.
const INTERRUPTION_POINTS: u32 = 4;
/// Number of registrations that a partition interrupts: two at each point, because one may be
/// rejected anyway.
const INTERRUPTIONS_MAX: usize = 2 * INTERRUPTION_POINTS as usize;

/// An input for a node's core. Requests and messages arrive in the node's inbox.
pub(super) enum Input<M> {
    Request { call: CallId, name: String, change: Change, client: oneshot::Sender<ClientResponse> },
    Message { from: NodeId, call: CallId, hop: u32, message: M },
    Tick,
}

/// The links between the nodes, and from the clients to the nodes.
pub(super) struct Network<P: Protocol> {
    /// The inboxes of all nodes that have not been killed.
    pub inboxes: BTreeMap<NodeId, UnboundedSender<Input<P::Message>>>,
    /// The links that drop messages.
    partition: BTreeSet<DirectedLink>,
    last_call: CallId,

    /// True while the current partition is still selecting registrations to interrupt.
    pub is_interrupting: bool,
    /// The registrations that the current partition interrupts, each with its last hop that may
    /// cross.
    last_hops: BTreeMap<CallId, u32>,

    /// All registrations of the run, each with the kind of fact that would report its interruption.
    registrations: BTreeMap<CallId, FactKind>,
    /// The message at which each registration was interrupted. Every key is in `registrations`.
    first_dropped: BTreeMap<CallId, DroppedMessage>,
}

struct DroppedMessage {
    hop: u32,
    name: &'static str,
}

impl<P: Protocol> Network<P> {
    pub fn new() -> Self {
        Self {
            inboxes: BTreeMap::new(),
            partition: BTreeSet::new(),
            last_call: NO_CALL,
            is_interrupting: false,
            last_hops: BTreeMap::new(),
            registrations: BTreeMap::new(),
            first_dropped: BTreeMap::new(),
        }
    }

    /// Replaces the partition, and begins to interrupt registrations if a link is newly broken.
    pub fn set_partition(&mut self, partition: &BTreeSet<DirectedLink>) {
        self.is_interrupting = !partition.is_subset(&self.partition);
        self.partition = partition.clone();
        self.last_hops.clear();
    }

    /// Passes a client's request to a node. Partitions never separate a client from its node.
    pub fn send_request(
        &mut self,
        node: NodeId,
        name: &str,
        change: Change,
        client: oneshot::Sender<ClientResponse>,
    ) {
        self.last_call += 1;
        let call = self.last_call;
        if let Change::Register(owner) = &change {
            self.registrations.insert(call, FactKind::interruption(name, owner));
        }

        let Some(inbox) = self.inboxes.get(&node) else {
            let _ = client.send(ClientResponse::NotDone("the node is down".to_owned()));
            return;
        };
        let _ = inbox.send(Input::Request { call, name: name.to_owned(), change, client });
    }

    /// Delivers a message, unless the partition drops it or its receiver is down.
    pub fn send_message(&mut self, from: NodeId, hop: u32, outgoing: Outgoing<P::Message>) {
        let Outgoing { to, call, message } = outgoing;

        // Only the early hops of an interrupted registration cross a partition.
        if self.partition.contains(&(from, to)) {
            self.maybe_interrupt(call);
            let Some(&last_hop) = self.last_hops.get(&call) else { return };
            if hop == last_hop + 1 {
                let dropped = DroppedMessage { hop, name: P::message_name(&message) };
                self.first_dropped.entry(call).or_insert(dropped);
            }
            if hop > last_hop {
                return;
            }
        }

        if let Some(inbox) = self.inboxes.get(&to) {
            let _ = inbox.send(Input::Message { from, call, hop, message });
        }
    }

    /// Assigns the next interruption point to a call, if the call is a registration without one
    /// and the partition is still selecting registrations.
    fn maybe_interrupt(&mut self, call: CallId) {
        if !self.is_interrupting || !self.registrations.contains_key(&call) {
            return;
        }

        let next_point = self.last_hops.len() as u32 % INTERRUPTION_POINTS + 1;
        self.last_hops.entry(call).or_insert(next_point);
        if self.last_hops.len() >= INTERRUPTIONS_MAX {
            self.is_interrupting = false;
        }
    }

    /// Returns the running peers that a node can reach in both directions.
    pub fn reachable_peers(&self, node: NodeId) -> BTreeSet<NodeId> {
        partition::reachable_peers(node, self.inboxes.keys().copied(), &self.partition)
    }

    /// Describes where each registration was interrupted, so that a counterexample can cite it.
    pub fn interruptions(&self) -> Vec<Fact> {
        let mut facts = Vec::new();
        for (call, DroppedMessage { hop, name }) in &self.first_dropped {
            let last_hop = hop - 1;
            let text = format!(
                "The partition began after message {last_hop}, so message {hop} ({name}) did not \
                 cross it."
            );
            facts.push(Fact::of(self.registrations[call].clone(), text));
        }
        facts
    }
}
