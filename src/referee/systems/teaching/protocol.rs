//! The interface of the teaching protocols. A node's core takes an operation, a message or a clock
//! tick, and puts messages and responses into an [`Outbox`]. It does no I/O and reads no clock.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::NodeId;

use crate::systems::calls::{Change, Holder};

/// The time between two ticks of a node's clock. Timeouts are counted in ticks.
pub(super) const TICK: Duration = Duration::from_millis(20);

/// The id of a client operation. Each message carries the id of its operation, or 0 if it has none.
pub(super) type CallId = u64;

/// The outcome of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ClientResponse {
    /// The change was applied. This is the previous holder.
    Done(Holder),
    /// The operation has no effect, now or later.
    NotDone(String),
    /// Like `NotDone`, because an undecided transaction holds the name.
    Locked,
    /// The change may have been applied, or may be applied later.
    Unknown(String),
}

/// The messages to nodes and the responses to clients that one step of a core produces.
#[derive(Debug)]
pub(super) struct Outbox<M> {
    pub messages: Vec<(NodeId, CallId, M)>,
    pub responses: Vec<(CallId, ClientResponse)>,
}

impl<M: Clone> Outbox<M> {
    pub fn send(&mut self, to: NodeId, call: CallId, message: M) {
        self.messages.push((to, call, message));
    }

    pub fn send_all(&mut self, nodes: &[NodeId], call: CallId, message: &M) {
        self.messages.extend(nodes.iter().map(|node| (*node, call, message.clone())));
    }

    pub fn respond(&mut self, call: CallId, response: ClientResponse) {
        self.responses.push((call, response));
    }
}

/// One node of a protocol.
pub(super) trait Protocol: Send + Sized + 'static {
    type Message: Clone + Send + 'static;

    /// Returns the name that the protocol's paper has for a message.
    fn message_name(message: &Self::Message) -> &'static str;
    fn id(&self) -> NodeId;
    /// Starts a client operation.
    fn call(&mut self, call: CallId, name: &str, change: Change, out: &mut Outbox<Self::Message>);
    fn receive(
        &mut self,
        from: NodeId,
        call: CallId,
        message: Self::Message,
        out: &mut Outbox<Self::Message>,
    );
    fn tick(&mut self, out: &mut Outbox<Self::Message>);
    /// Discards all volatile state.
    fn crash(&mut self);
    /// Returns who holds which name, as far as this node knows.
    fn names(&self) -> BTreeMap<String, String>;

    /// Runs one step of the core, and delivers its messages to itself before anything else can
    /// happen.
    fn step(
        &mut self,
        act: impl FnOnce(&mut Self, &mut Outbox<Self::Message>),
    ) -> Outbox<Self::Message> {
        let mut out = Outbox { messages: Vec::new(), responses: Vec::new() };
        act(self, &mut out);
        while let Some(at) = out.messages.iter().position(|(to, ..)| *to == self.id()) {
            let (from, call, message) = out.messages.remove(at);
            self.receive(from, call, message, &mut out);
        }
        out
    }
}
