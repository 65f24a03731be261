//! The interface of the teaching protocols.
//!
//! The *core* of a node is its protocol logic. A core takes one input at a time (a client's
//! request, a message or a clock tick), changes its own state, and puts messages and responses into
//! an [`Outbox`]. A core does no I/O and reads no clock, so the same code runs in a live cluster
//! and in a deterministic simulation.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::NodeId;

use crate::systems::calls::{Change, Holder};

/// The time between two ticks of a node's clock. Timeouts are counted in ticks.
pub(super) const TICK: Duration = Duration::from_millis(20);

/// The id of a *call*, which is one client request and its response. Each message carries the id of
/// the call that caused it.
pub(super) type CallId = u64;

/// The id in a message that belongs to no call.
pub(super) const NO_CALL: CallId = 0;

/// The core of one node.
pub(super) trait Protocol: Send + Sized + 'static {
    type Message: Clone + Send + 'static;

    /// Returns the name that the protocol's paper has for a message.
    fn message_name(message: &Self::Message) -> &'static str;

    fn id(&self) -> NodeId;

    /// Handles a client's request to apply `change` to a name. The response may come in this step,
    /// in a later one, or never if the node crashes.
    fn request(
        &mut self,
        call: CallId,
        name: &str,
        change: Change,
        out: &mut Outbox<Self::Message>,
    );

    /// Handles a message from a node, which may be this node itself.
    fn receive(
        &mut self,
        from: NodeId,
        call: CallId,
        message: Self::Message,
        out: &mut Outbox<Self::Message>,
    );

    /// Advances the node's clock by one [`TICK`].
    fn tick(&mut self, out: &mut Outbox<Self::Message>);

    /// Discards the state that a real node would keep only in memory.
    fn crash(&mut self);

    /// Returns the owner of each registered name, as far as this node knows.
    fn names(&self) -> BTreeMap<String, String>;

    /// Runs `handle_input`, which calls `request`, `receive` or `tick`, and returns the output.
    ///
    /// The node's messages to itself are delivered within the step, so they are never lost or
    /// delayed. A protocol can therefore send to all nodes, without a special case for the sender.
    fn step(
        &mut self,
        handle_input: impl FnOnce(&mut Self, &mut Outbox<Self::Message>),
    ) -> Outbox<Self::Message> {
        let mut out = Outbox { messages: Vec::new(), responses: Vec::new() };
        handle_input(self, &mut out);

        let me = self.id();
        while let Some(index) = out.messages.iter().position(|outgoing| outgoing.to == me) {
            let Outgoing { call, message, .. } = out.messages.remove(index);
            self.receive(me, call, message, &mut out);
        }
        out
    }
}

/// The messages to nodes and the responses to clients that one step of a core produces.
#[derive(Debug)]
pub(super) struct Outbox<M> {
    pub messages: Vec<Outgoing<M>>,
    pub responses: Vec<(CallId, ClientResponse)>,
}

impl<M: Clone> Outbox<M> {
    pub fn send(&mut self, to: NodeId, call: CallId, message: M) {
        self.messages.push(Outgoing { to, call, message });
    }

    pub fn send_all(&mut self, nodes: &[NodeId], call: CallId, message: &M) {
        for node in nodes {
            self.send(*node, call, message.clone());
        }
    }

    pub fn respond(&mut self, call: CallId, response: ClientResponse) {
        self.responses.push((call, response));
    }
}

/// A message with its receiver.
#[derive(Clone, Debug)]
pub(super) struct Outgoing<M> {
    pub to: NodeId,
    pub call: CallId,
    pub message: M,
}

/// The response to a client's request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ClientResponse {
    /// The change was applied. The value is the name's holder before the change.
    Done(Holder),
    /// The request has no effect, now or later, for the given reason.
    NotDone(String),
    /// Like `NotDone`, because an undecided transaction has locked the name.
    Locked,
    /// The change may have been applied, or may be applied later.
    Unknown(String),
}
