//! The interface of the teaching protocols. A node's core takes a call, a message or a tick of its
//! clock, and leaves messages and answers in an [`Outbox`]. It knows no network and no time of day.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::NodeId;

use crate::run::history::{EndResult, Operation, RegisterResult, WhereisResult};

/// The time between two ticks of a node's clock. Timeouts are counted in ticks.
pub(super) const TICK: Duration = Duration::from_millis(20);

/// Number of a client's call. Every message says which call it is for; 0 stands for none.
pub(super) type CallId = u64;

/// Owner of a name; none: the name is free. No owner registers twice, so it is the token as well.
pub(super) type Holder = Option<String>;

/// A client's call on one name, as a function from its holder to its next holder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Register(String),
    /// Ends this owner's registration; none: anybody's.
    Unregister(Option<String>),
    Whereis,
}

impl Change {
    /// Returns the name and the change of a client's call. None: the call is not about a name.
    pub fn of(operation: &Operation) -> Option<(&str, Self)> {
        match operation {
            Operation::Register { name, owner, .. } => Some((name, Change::Register(owner.clone()))),
            Operation::Unregister { name, token, .. } => Some((name, Change::Unregister(token.clone()))),
            Operation::Whereis { name, .. } => Some((name, Change::Whereis)),
            _ => None,
        }
    }

    /// Returns who holds the name after the call.
    pub fn apply(&self, holder: &Holder) -> Holder {
        match self {
            Change::Register(owner) => Some(holder.as_ref().unwrap_or(owner).clone()),
            Change::Unregister(owner) if owner.is_none() || owner == holder => None,
            Change::Unregister(_) | Change::Whereis => holder.clone(),
        }
    }
}

/// Returns a client's call with its result, by who held the name before.
pub(super) fn answered(operation: &Operation, holder: Holder) -> Operation {
    let mut operation = operation.clone();
    match &mut operation {
        Operation::Register { owner, result, .. } => {
            *result = Some(match holder {
                None => RegisterResult::Granted { token: owner.clone() },
                Some(holder) if holder == *owner => RegisterResult::Held { token: holder },
                Some(holder) => RegisterResult::Taken { owner: holder.clone(), token: holder },
            });
        }
        Operation::Unregister { token, result, .. } => {
            *result = Some(match holder {
                None if token.is_none() => EndResult::Absent,
                Some(_) if token.is_none() || *token == holder => EndResult::Now,
                // A node cannot tell a grant that has ended from one that it never saw.
                _ => EndResult::Never,
            });
        }
        Operation::Whereis { result, .. } => *result = Some(WhereisResult { owner: holder.clone(), token: holder }),
        _ => {}
    }
    operation
}

/// The end of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    /// The change was applied to this holder.
    Done(Holder),
    /// The call has no effect, now or later.
    NotDone(String),
    /// The change may have been applied, or may be applied later.
    Unknown(String),
}

/// Messages to nodes and answers to clients, as one step of a core leaves them.
#[derive(Debug)]
pub(super) struct Outbox<M> {
    pub messages: Vec<(NodeId, CallId, M)>,
    pub answers: Vec<(CallId, Answer)>,
}

impl<M: Clone> Outbox<M> {
    pub fn send(&mut self, to: NodeId, call: CallId, message: M) {
        self.messages.push((to, call, message));
    }

    pub fn send_all(&mut self, nodes: &[NodeId], call: CallId, message: &M) {
        self.messages.extend(nodes.iter().map(|node| (*node, call, message.clone())));
    }

    pub fn answer(&mut self, call: CallId, answer: Answer) {
        self.answers.push((call, answer));
    }
}

/// One node of a protocol.
pub(super) trait Protocol: Send + Sized + 'static {
    type Message: Clone + Send + 'static;

    fn id(&self) -> NodeId;
    /// Begins a client's call.
    fn call(&mut self, call: CallId, name: &str, change: Change, out: &mut Outbox<Self::Message>);
    fn receive(&mut self, from: NodeId, call: CallId, message: Self::Message, out: &mut Outbox<Self::Message>);
    fn tick(&mut self, out: &mut Outbox<Self::Message>);
    /// Forgets what was not on disk.
    fn crash(&mut self);
    /// Returns who holds which name, as far as this node knows.
    fn names(&self) -> BTreeMap<String, String>;

    /// Runs one step of the core, and delivers its messages to itself before anything else can
    /// happen.
    fn step(&mut self, act: impl FnOnce(&mut Self, &mut Outbox<Self::Message>)) -> Outbox<Self::Message> {
        let mut out = Outbox { messages: Vec::new(), answers: Vec::new() };
        act(self, &mut out);
        while let Some(at) = out.messages.iter().position(|(to, ..)| *to == self.id()) {
            let (from, call, message) = out.messages.remove(at);
            self.receive(from, call, message, &mut out);
        }
        out
    }
}
