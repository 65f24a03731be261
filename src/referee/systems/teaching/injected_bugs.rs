//! CASPaxos with bugs that real implementations have had, to test that the referee detects them.
//!
//! A wrapper injects the bugs, so that the protocol's own file contains only the correct algorithm.
//! Only test builds compile this module.

use std::collections::BTreeMap;

use quorate_api::NodeId;

use super::caspaxos::{CasPaxos, Message};
use super::cluster::Cluster;
use super::protocol::{CallId, Outbox, Protocol};
use super::{Kind, Model};
use crate::shared::system::Running;
use crate::systems::calls::Change;

pub(in crate::systems) const FORGETS_FREE: Model = Model {
    name: "caspaxos-forgets-free",
    about: "CASPaxos whose acceptors forget a name when it becomes free",
    kind: Kind::BuggyCasPaxos(Bugs { low_promise: false, forget_free: true }),
};

/// The bugs to inject.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Bugs {
    /// Accepting does not raise the promised ballot (scylladb/scylladb#6139). If the acceptor
    /// missed the prepare, a delayed lower ballot can then replace the accepted value.
    pub low_promise: bool,
    /// An acceptor forgets a name that it accepted as free (peterbourgon/caspaxos#4). The ballots
    /// are forgotten too, so an older holder at another acceptor looks like the latest value.
    pub forget_free: bool,
}

impl Bugs {
    pub fn inject(self, core: CasPaxos) -> BuggyCasPaxos {
        BuggyCasPaxos { core, bugs: self }
    }

    /// Starts a cluster in which every node has these bugs.
    pub async fn start(self, about: &'static str, nodes: &[NodeId]) -> Box<dyn Running> {
        let cores = nodes.iter().map(|me| self.inject(CasPaxos::new(*me, nodes))).collect();
        Box::new(Cluster::start(about, cores).await)
    }
}

/// A node that damages its acceptor's state each time that it has accepted a value.
pub(super) struct BuggyCasPaxos {
    core: CasPaxos,
    bugs: Bugs,
}

impl Protocol for BuggyCasPaxos {
    type Message = Message;

    fn receive(&mut self, from: NodeId, call: CallId, message: Message, out: &mut Outbox<Message>) {
        let Message::Accept { name, ballot, value } = message.clone() else {
            return self.core.receive(from, call, message, out);
        };

        // The correct acceptor handles the message first, and the bugs then undo part of its work.
        let old_promise = self.core.registers.entry(name.clone()).or_default().promised;
        self.core.receive(from, call, message, out);

        if self.bugs.low_promise {
            self.core.registers.entry(name.clone()).or_default().promised = old_promise;
        }

        let was_accepted = ballot >= old_promise;
        if self.bugs.forget_free && was_accepted && value.is_none() {
            self.core.registers.remove(&name);
        }
    }

    fn message_name(message: &Message) -> &'static str {
        CasPaxos::message_name(message)
    }

    fn id(&self) -> NodeId {
        self.core.id()
    }

    fn request(&mut self, call: CallId, name: &str, change: Change, out: &mut Outbox<Message>) {
        self.core.request(call, name, change, out);
    }

    fn tick(&mut self, out: &mut Outbox<Message>) {
        self.core.tick(out);
    }

    fn crash(&mut self) {
        self.core.crash();
    }

    fn names(&self) -> BTreeMap<String, String> {
        self.core.names()
    }
}
