//! CASPaxos: one register for each name, without a leader and without a log.
//!
//! Denis Rystsov, *CASPaxos: Replicated State Machines without logs*, arXiv 1802.07000. The node
//! that receives a client's request is the proposer, and every node is an acceptor.
//!
//! 1. The proposer sends a ballot (*prepare*). An acceptor promises to reject lower ballots, and
//!    returns its last accepted value with that value's ballot.
//! 2. Once a majority has promised, the proposer takes the value with the highest ballot, applies
//!    the change to it, and sends the result (*accept*). The result is chosen when a majority has
//!    accepted it.
//!
//! A read is a change that applies the identity function. If only some acceptors have a value, the
//! next proposer completes it if its majority includes one of them, and overwrites it otherwise.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;

use super::protocol::{CallId, ClientResponse, Outbox, Protocol};
use crate::systems::calls::{Change, Holder};

/// Ticks after which a proposer gives up.
const PROPOSAL_TIMEOUT_TICKS: u32 = 15;
/// Ticks between two reports of the chosen values to another node.
const REPORT_TICKS: usize = 5;

/// A ballot, which orders the proposals for a name. Two proposers never use the same ballot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ballot {
    number: u64,
    proposer: NodeId,
}

#[derive(Clone, Debug)]
pub(super) enum Message {
    Prepare {
        name: String,
        ballot: Ballot,
    },
    /// Returns the value that was accepted last.
    Promise {
        ballot: Ballot,
        accepted: (Ballot, Holder),
    },
    Accept {
        name: String,
        ballot: Ballot,
        value: Holder,
    },
    Accepted {
        ballot: Ballot,
    },
    /// The acceptor has promised a higher ballot to another proposer.
    Conflict {
        ballot: Ballot,
        promised: Ballot,
    },
    /// The chosen values by name, so that partitioned nodes can catch up.
    Chosen(BTreeMap<String, (Ballot, Holder)>),
}

/// State of one name on an acceptor's disk.
#[derive(Default)]
pub(super) struct Register {
    pub promised: Ballot,
    accepted: (Ballot, Holder),
}

struct Proposal {
    name: String,
    change: Change,
    ballot: Ballot,
    phase: Phase,
    /// The acceptors that reported a conflict, and the highest ballot number that they promised.
    conflicts: BTreeSet<NodeId>,
    promised: u64,
    age: u32,
}

enum Phase {
    Prepare { guarantees: BTreeMap<NodeId, (Ballot, Holder)> },
    Accept { found: Holder, value: Holder, accepted: BTreeSet<NodeId> },
}

impl Proposal {
    /// Returns whether the proposal has changed nothing, and never will.
    fn is_harmless(&self) -> bool {
        match &self.phase {
            Phase::Prepare { .. } => true,
            Phase::Accept { found, value, .. } => found == value,
        }
    }
}

/// A proposer and an acceptor.
pub(super) struct CasPaxos {
    me: NodeId,
    nodes: Vec<NodeId>,
    pub registers: BTreeMap<String, Register>,
    chosen: BTreeMap<String, (Ballot, Holder)>,
    proposals: BTreeMap<CallId, Proposal>,
    ticks: usize,
}

impl CasPaxos {
    pub fn new(me: NodeId, nodes: &[NodeId]) -> Self {
        let registers = BTreeMap::new();
        let chosen = BTreeMap::new();
        let proposals = BTreeMap::new();
        Self { me, nodes: nodes.to_vec(), registers, chosen, proposals, ticks: 0 }
    }

    fn majority(&self) -> usize {
        self.nodes.len() / 2 + 1
    }

    // The acceptor.

    fn prepare(&mut self, name: String, ballot: Ballot) -> Message {
        let register = self.registers.entry(name).or_default();
        if ballot < register.promised {
            return Message::Conflict { ballot, promised: register.promised };
        }
        register.promised = ballot;
        Message::Promise { ballot, accepted: register.accepted.clone() }
    }

    fn accept(&mut self, name: String, ballot: Ballot, value: Holder) -> Message {
        let register = self.registers.entry(name).or_default();
        if ballot < register.promised {
            return Message::Conflict { ballot, promised: register.promised };
        }
        // This acceptor may have missed the prepare, so raise the promise too. Otherwise a delayed
        // lower ballot could replace the accepted value.
        register.promised = ballot;
        register.accepted = (ballot, value);
        Message::Accepted { ballot }
    }

    // The proposer.

    /// Starts a proposal with a ballot that is higher than this node's own promise and than
    /// `promised`.
    fn propose(
        &mut self,
        call: CallId,
        (name, change): (String, Change),
        promised: u64,
        age: u32,
        out: &mut Outbox<Message>,
    ) {
        let own = self.registers.get(&name).map_or(0, |register| register.promised.number);
        let ballot = Ballot { number: own.max(promised) + 1, proposer: self.me };
        out.send_all(&self.nodes, call, &Message::Prepare { name: name.clone(), ballot });
        let phase = Phase::Prepare { guarantees: BTreeMap::new() };
        let proposal =
            Proposal { name, change, ballot, phase, conflicts: BTreeSet::new(), promised, age };
        self.proposals.insert(call, proposal);
    }

    fn on_promise(
        &mut self,
        from: NodeId,
        call: CallId,
        accepted: (Ballot, Holder),
        out: &mut Outbox<Message>,
    ) {
        let majority = self.majority();
        let Some(proposal) = self.proposals.get_mut(&call) else { return };
        let Phase::Prepare { guarantees } = &mut proposal.phase else { return };
        guarantees.insert(from, accepted);
        if guarantees.len() < majority {
            return;
        }
        let latest = guarantees.values().max_by_key(|(ballot, _)| *ballot);
        let found = latest.and_then(|(_, holder)| holder.clone());
        let value = proposal.change.apply(&found);
        let name = proposal.name.clone();
        let ballot = proposal.ballot;
        out.send_all(&self.nodes, call, &Message::Accept { name, ballot, value: value.clone() });
        proposal.phase = Phase::Accept { found, value, accepted: BTreeSet::new() };
    }

    fn on_accepted(&mut self, from: NodeId, call: CallId, out: &mut Outbox<Message>) {
        let majority = self.majority();
        let Some(proposal) = self.proposals.get_mut(&call) else { return };
        let Phase::Accept { found, value, accepted } = &mut proposal.phase else { return };
        accepted.insert(from);
        if accepted.len() < majority {
            return;
        }
        out.respond(call, ClientResponse::Done(found.clone()));
        let chosen = (proposal.name.clone(), (proposal.ballot, value.clone()));
        out.send_all(&self.nodes, call, &Message::Chosen(BTreeMap::from([chosen])));
        self.proposals.remove(&call);
    }

    /// Abandons a ballot once it can no longer get a majority.
    fn on_conflict(
        &mut self,
        from: NodeId,
        call: CallId,
        promised: Ballot,
        out: &mut Outbox<Message>,
    ) {
        let minority = self.nodes.len() - self.majority();
        let Some(proposal) = self.proposals.get_mut(&call) else { return };
        proposal.conflicts.insert(from);
        proposal.promised = proposal.promised.max(promised.number);
        if proposal.conflicts.len() <= minority {
            return;
        }
        let Some(lost) = self.proposals.remove(&call) else { return };
        if lost.is_harmless() {
            self.propose(call, (lost.name, lost.change), lost.promised, lost.age, out);
        } else {
            // Some acceptors may have the value, and the proposer of the higher ballot may have
            // adopted it. A retry could therefore register a name again that has since been
            // released.
            out.respond(call, ClientResponse::Unknown("preempted by a higher ballot".to_owned()));
        }
    }

    /// Returns whether a response is for the operation's current ballot, rather than an earlier
    /// one.
    fn is_current(&self, call: CallId, ballot: Ballot) -> bool {
        self.proposals.get(&call).is_some_and(|proposal| proposal.ballot == ballot)
    }
}

impl Protocol for CasPaxos {
    type Message = Message;

    fn message_name(message: &Message) -> &'static str {
        match message {
            Message::Prepare { .. } => "prepare",
            Message::Promise { .. } => "promise",
            Message::Accept { .. } => "accept",
            Message::Accepted { .. } => "accepted",
            Message::Conflict { .. } => "conflict",
            Message::Chosen(_) => "chosen",
        }
    }

    fn id(&self) -> NodeId {
        self.me
    }

    fn call(&mut self, call: CallId, name: &str, change: Change, out: &mut Outbox<Message>) {
        self.propose(call, (name.to_owned(), change), 0, 0, out);
    }

    fn receive(&mut self, from: NodeId, call: CallId, message: Message, out: &mut Outbox<Message>) {
        match message {
            Message::Prepare { name, ballot } => out.send(from, call, self.prepare(name, ballot)),
            Message::Accept { name, ballot, value } => {
                out.send(from, call, self.accept(name, ballot, value))
            }
            Message::Promise { ballot, accepted } if self.is_current(call, ballot) => {
                self.on_promise(from, call, accepted, out);
            }
            Message::Accepted { ballot } if self.is_current(call, ballot) => {
                self.on_accepted(from, call, out)
            }
            Message::Conflict { ballot, promised } if self.is_current(call, ballot) => {
                self.on_conflict(from, call, promised, out);
            }
            Message::Promise { .. } | Message::Accepted { .. } | Message::Conflict { .. } => {}
            Message::Chosen(values) => {
                for (name, (ballot, holder)) in values {
                    let known = self.chosen.entry(name).or_default();
                    if ballot > known.0 {
                        *known = (ballot, holder);
                    }
                }
            }
        }
    }

    fn tick(&mut self, out: &mut Outbox<Message>) {
        self.proposals.values_mut().for_each(|proposal| proposal.age += 1);
        for (call, late) in
            self.proposals.extract_if(.., |_, proposal| proposal.age >= PROPOSAL_TIMEOUT_TICKS)
        {
            let reason = "no majority of acceptors responded".to_owned();
            out.respond(
                call,
                if late.is_harmless() {
                    ClientResponse::NotDone(reason)
                } else {
                    ClientResponse::Unknown(reason)
                },
            );
        }
        self.ticks += 1;
        if self.ticks.is_multiple_of(REPORT_TICKS) {
            let next = self.nodes[self.ticks / REPORT_TICKS % self.nodes.len()];
            out.send(next, 0, Message::Chosen(self.chosen.clone()));
        }
    }

    fn crash(&mut self) {
        self.proposals.clear();
    }

    fn names(&self) -> BTreeMap<String, String> {
        let held = self
            .chosen
            .iter()
            .filter_map(|(name, (_, holder))| Some((name.clone(), holder.clone()?)));
        held.collect()
    }
}
