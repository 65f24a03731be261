//! CASPaxos: one replicated register for each name, without a leader and without a log.
//!
//! Denis Rystsov, *CASPaxos: Replicated State Machines without logs*, arXiv 1802.07000. The node
//! that receives a client's request is the *proposer*, and every node is an *acceptor*. The value
//! of a register is the holder of its name, and a change is a function from the old value to the
//! new one. A read is a change too, which applies the identity function.
//!
//! 1. The proposer picks a *ballot*, which is a unique number, and sends it to all acceptors
//!    (`Prepare`). Each acceptor promises to reject lower ballots from now on, and returns the
//!    value that it accepted last, with that value's ballot (`Promise`).
//! 2. Once a majority has promised, the proposer takes the value with the highest ballot, applies
//!    the change to it, and sends the result (`Accept`). The result is *chosen* when a majority has
//!    accepted it (`Accepted`).
//!
//! Any two majorities share an acceptor. If that acceptor accepted a value before it promised, the
//! new proposer learns the value. If it promised first, it rejects the older proposal. Either way,
//! no proposer overlooks a chosen value.
//!
//! For example, node 1 registers a free name for Alice, and is partitioned after only its own
//! acceptor has accepted. Later, node 2 reads the name with a higher ballot:
//!
//! ```text
//! promises from   value with the highest ballot   chosen value
//! nodes 1 and 2   Alice                           Alice: the read completes the registration
//! nodes 2 and 3   free                            free: the read overwrites the registration
//! ```
//!
//! Node 1 cannot know which of the two will happen, so it responds that the outcome is unknown.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;

use super::protocol::{CallId, ClientResponse, NO_CALL, Outbox, Protocol};
use crate::systems::calls::{Change, Holder};

/// Ticks after which a proposer gives up on a request, however many ballots it has tried.
const REQUEST_TIMEOUT_TICKS: u32 = 15;
/// Ticks between two reports of the chosen values to another node.
const REPORT_TICKS: usize = 5;

/// A ballot, which orders the proposals for a name. The proposer's id breaks ties, so that two
/// proposers never use the same ballot. The default is lower than every ballot in use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ballot {
    number: u64,
    proposer: NodeId,
}

/// A value, with the ballot in which it was proposed. The default is a name that was never used.
#[derive(Clone, Debug, Default)]
pub(super) struct BallotValue {
    ballot: Ballot,
    value: Holder,
}

/// A protocol message. An acceptor's response repeats the `ballot` that it responds to.
#[derive(Clone, Debug)]
pub(super) enum Message {
    /// Phase 1: the proposer asks for a promise to reject lower ballots.
    Prepare { name: String, ballot: Ballot },
    /// The acceptor promises, and returns the value that it accepted last.
    Promise { ballot: Ballot, accepted: BallotValue },
    /// Phase 2: the proposer asks the acceptor to store a new value.
    Accept { name: String, ballot: Ballot, value: Holder },
    /// The acceptor has stored the value.
    Accepted { ballot: Ballot },
    /// The acceptor rejects a `Prepare` or an `Accept`, because it has promised a higher ballot.
    Conflict { ballot: Ballot, promised: Ballot },
    /// The chosen values by name. They only feed [`Protocol::names`], and no proposal reads them.
    Chosen(BTreeMap<String, BallotValue>),
}

/// The state of one name at an acceptor. It survives a crash, because proposers rely on it.
///
/// `promised` never decreases, and is at least the ballot of `accepted`. An accepted value is
/// therefore never replaced by a value with a lower ballot.
#[derive(Default)]
pub(super) struct Register {
    pub promised: Ballot,
    accepted: BallotValue,
}

/// A client's request, which may need several proposals.
struct Request {
    name: String,
    change: Change,
    /// Ticks since the request arrived.
    age: u32,
    /// The highest ballot number that a `Conflict` has reported. The next proposal must exceed it.
    number_to_beat: u64,
}

/// One attempt to perform a request, with one ballot.
struct Proposal {
    request: Request,
    ballot: Ballot,
    phase: Phase,
    /// The acceptors that have responded with a `Conflict`, in either phase.
    rejected_by: BTreeSet<NodeId>,
}

/// The progress of a proposal. Responses are kept by sender, so that a duplicate counts only once.
enum Phase {
    /// The proposer collects promises, each with the value that the acceptor accepted last.
    Prepare { promises: BTreeMap<NodeId, BallotValue> },
    /// The proposer has asked the acceptors to replace `old_value` with `new_value`.
    Accept { old_value: Holder, new_value: Holder, accepted_by: BTreeSet<NodeId> },
}

impl Proposal {
    /// Returns whether some acceptor may have, or may still receive, a value that this proposal
    /// has changed.
    fn may_take_effect(&self) -> bool {
        match &self.phase {
            Phase::Prepare { .. } => false,
            Phase::Accept { old_value, new_value, .. } => old_value != new_value,
        }
    }
}

/// A node, which is both a proposer and an acceptor.
pub(super) struct CasPaxos {
    me: NodeId,
    /// All nodes, including this one.
    nodes: Vec<NodeId>,
    /// The acceptor's state, by name.
    pub registers: BTreeMap<String, Register>,
    /// The proposer's state: the current proposal for each open request. A crash discards it.
    proposals: BTreeMap<CallId, Proposal>,
    /// The latest value of each name that this node knows to be chosen. It may be stale.
    chosen: BTreeMap<String, BallotValue>,
    ticks: usize,
}

impl Protocol for CasPaxos {
    type Message = Message;

    fn request(&mut self, call: CallId, name: &str, change: Change, out: &mut Outbox<Message>) {
        let request = Request { name: name.to_owned(), change, age: 0, number_to_beat: 0 };
        self.propose(call, request, out);
    }

    fn receive(&mut self, from: NodeId, call: CallId, message: Message, out: &mut Outbox<Message>) {
        match message {
            // Requests to the acceptor.
            Message::Prepare { name, ballot } => {
                let response = self.on_prepare(name, ballot);
                out.send(from, call, response);
            }
            Message::Accept { name, ballot, value } => {
                let response = self.on_accept(name, ballot, value);
                out.send(from, call, response);
            }

            // A late response to an earlier ballot says nothing about the current one.
            Message::Promise { ballot, .. }
            | Message::Accepted { ballot }
            | Message::Conflict { ballot, .. }
                if !self.is_current(call, ballot) => {}

            // Responses to the proposer.
            Message::Promise { accepted, .. } => self.on_promise(from, call, accepted, out),
            Message::Accepted { .. } => self.on_accepted(from, call, out),
            Message::Conflict { promised, .. } => self.on_conflict(from, call, promised, out),

            Message::Chosen(values) => self.on_chosen(values),
        }
    }

    fn tick(&mut self, out: &mut Outbox<Message>) {
        self.time_out_requests(out);
        self.report_chosen(out);
    }

    fn crash(&mut self) {
        self.proposals.clear();
    }

    fn names(&self) -> BTreeMap<String, String> {
        let mut names = BTreeMap::new();
        for (name, chosen) in &self.chosen {
            if let Some(owner) = &chosen.value {
                names.insert(name.clone(), owner.clone());
            }
        }
        names
    }

    fn id(&self) -> NodeId {
        self.me
    }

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
}

// The handlers follow in the order in which a proposal passes through them.
impl CasPaxos {
    pub fn new(me: NodeId, nodes: &[NodeId]) -> Self {
        Self {
            me,
            nodes: nodes.to_vec(),
            registers: BTreeMap::new(),
            proposals: BTreeMap::new(),
            chosen: BTreeMap::new(),
            ticks: 0,
        }
    }

    /// Begins phase 1 with a new ballot (proposer).
    fn propose(&mut self, call: CallId, request: Request, out: &mut Outbox<Message>) {
        // This node's own acceptor receives each of its ballots, and remembers the promise after a
        // crash. A number above that promise has therefore never been used by this node.
        let name = request.name.clone();
        let own_promise = self.registers.get(&name).map_or(0, |register| register.promised.number);
        let number = own_promise.max(request.number_to_beat) + 1;
        let ballot = Ballot { number, proposer: self.me };

        out.send_all(&self.nodes, call, &Message::Prepare { name, ballot });
        let phase = Phase::Prepare { promises: BTreeMap::new() };
        let proposal = Proposal { request, ballot, phase, rejected_by: BTreeSet::new() };
        self.proposals.insert(call, proposal);
    }

    /// Promises to reject all ballots below this one (acceptor).
    fn on_prepare(&mut self, name: String, ballot: Ballot) -> Message {
        let register = self.registers.entry(name).or_default();
        if ballot < register.promised {
            return Message::Conflict { ballot, promised: register.promised };
        }

        register.promised = ballot;
        Message::Promise { ballot, accepted: register.accepted.clone() }
    }

    /// Counts a promise, and begins phase 2 once a majority has promised (proposer).
    fn on_promise(
        &mut self,
        from: NodeId,
        call: CallId,
        accepted: BallotValue,
        out: &mut Outbox<Message>,
    ) {
        let majority = self.majority();
        let Some(proposal) = self.proposals.get_mut(&call) else { return };
        let Phase::Prepare { promises } = &mut proposal.phase else { return };
        promises.insert(from, accepted);
        if promises.len() < majority {
            return;
        }

        // The value with the highest ballot is the last chosen value, or was derived from it. The
        // proposer cannot tell whether that value was chosen too, so it has to build on the value.
        let latest = promises.values().max_by_key(|accepted| accepted.ballot);
        let old_value = latest.expect("a majority is not empty").value.clone();
        let new_value = proposal.request.change.apply(&old_value);

        // Even a read needs phase 2. The value may be at only one acceptor, and a later read
        // could miss it.
        let accept = Message::Accept {
            name: proposal.request.name.clone(),
            ballot: proposal.ballot,
            value: new_value.clone(),
        };
        out.send_all(&self.nodes, call, &accept);
        proposal.phase = Phase::Accept { old_value, new_value, accepted_by: BTreeSet::new() };
    }

    /// Stores a value, unless that would break a promise (acceptor).
    fn on_accept(&mut self, name: String, ballot: Ballot, value: Holder) -> Message {
        let register = self.registers.entry(name).or_default();
        if ballot < register.promised {
            return Message::Conflict { ballot, promised: register.promised };
        }

        // This acceptor may have missed the prepare, so raise the promise too. Otherwise a delayed
        // lower ballot could replace the accepted value.
        register.promised = ballot;
        register.accepted = BallotValue { ballot, value };
        Message::Accepted { ballot }
    }

    /// Counts an acceptance, and responds to the client once the value is chosen (proposer).
    fn on_accepted(&mut self, from: NodeId, call: CallId, out: &mut Outbox<Message>) {
        let majority = self.majority();
        let Some(proposal) = self.proposals.get_mut(&call) else { return };
        let Phase::Accept { old_value, new_value, accepted_by } = &mut proposal.phase else {
            return;
        };
        accepted_by.insert(from);
        if accepted_by.len() < majority {
            return;
        }

        out.respond(call, ClientResponse::Done(old_value.clone()));

        // An acceptor cannot know by itself that a majority has accepted the same value.
        let name = proposal.request.name.clone();
        let chosen = BallotValue { ballot: proposal.ballot, value: new_value.clone() };
        out.send_all(&self.nodes, call, &Message::Chosen(BTreeMap::from([(name, chosen)])));
        self.proposals.remove(&call);
    }

    /// Counts a rejection, and abandons the ballot once it can no longer get a majority (proposer).
    fn on_conflict(
        &mut self,
        from: NodeId,
        call: CallId,
        promised: Ballot,
        out: &mut Outbox<Message>,
    ) {
        let tolerated_rejections = self.nodes.len() - self.majority();
        let Some(proposal) = self.proposals.get_mut(&call) else { return };
        proposal.rejected_by.insert(from);
        proposal.request.number_to_beat = proposal.request.number_to_beat.max(promised.number);
        if proposal.rejected_by.len() <= tolerated_rejections {
            return;
        }

        let Some(abandoned) = self.proposals.remove(&call) else { return };
        if abandoned.may_take_effect() {
            // Some acceptors may have the value, and the proposer of the higher ballot may have
            // built on it. A retry could therefore register a name again that has since been
            // released.
            out.respond(call, ClientResponse::Unknown("preempted by a higher ballot".to_owned()));
        } else {
            self.propose(call, abandoned.request, out);
        }
    }

    /// Remembers chosen values, unless this node already knows later ones.
    fn on_chosen(&mut self, values: BTreeMap<String, BallotValue>) {
        for (name, reported) in values {
            let known = self.chosen.entry(name).or_default();
            if reported.ballot > known.ballot {
                *known = reported;
            }
        }
    }

    /// Ages all requests by one tick, and gives up on those that have taken too long.
    fn time_out_requests(&mut self, out: &mut Outbox<Message>) {
        for proposal in self.proposals.values_mut() {
            proposal.request.age += 1;
        }

        let timed_out = self
            .proposals
            .extract_if(.., |_, proposal| proposal.request.age >= REQUEST_TIMEOUT_TICKS);
        for (call, proposal) in timed_out {
            let reason = "no majority of acceptors responded".to_owned();
            if proposal.may_take_effect() {
                out.respond(call, ClientResponse::Unknown(reason));
            } else {
                out.respond(call, ClientResponse::NotDone(reason));
            }
        }
    }

    /// Sends all chosen values to each node in turn, so that a node catches up after a partition.
    fn report_chosen(&mut self, out: &mut Outbox<Message>) {
        self.ticks += 1;
        if self.ticks.is_multiple_of(REPORT_TICKS) {
            let turn = self.ticks / REPORT_TICKS;
            let receiver = self.nodes[turn % self.nodes.len()];
            out.send(receiver, NO_CALL, Message::Chosen(self.chosen.clone()));
        }
    }

    /// Returns whether the call is still open, and `ballot` is that of its latest proposal.
    fn is_current(&self, call: CallId, ballot: Ballot) -> bool {
        self.proposals.get(&call).is_some_and(|proposal| proposal.ballot == ballot)
    }

    fn majority(&self) -> usize {
        self.nodes.len() / 2 + 1
    }
}
