//! Two-phase and three-phase commit. Every node is a *site* with a copy of all names, and each
//! change is a transaction across all sites. The site that receives the request is the coordinator.
//!
//! - **Two phases** (Gray 1978): all sites vote; if all vote yes, the coordinator commits. A site
//!   that voted yes keeps the name locked until it hears the outcome, however long that takes.
//! - **Three phases** (Skeen, *Nonblocking Commit Protocols*, SIGMOD 1981): between the vote and
//!   the commit, all sites learn that the vote was unanimous (*pre-commit*). If the coordinator
//!   stops responding, a site can therefore take over and decide from its own state (*termination
//!   rule*). This is correct as long as the only failures are crashes. In a network partition, both
//!   sides decide, and their decisions may differ.
//!
//! Reads are local. An unlocked copy is up to date, because nothing commits without its site's
//! vote.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;

use super::protocol::{CallId, ClientResponse, Outbox, Protocol};
use crate::systems::calls::{Change, Holder};

/// Ticks that a coordinator waits for votes, and for acknowledgements of a pre-commit.
const COORDINATOR_WAITS: u32 = 6;
/// Ticks without a message after which a site takes over as coordinator. This exceeds the
/// coordinator's own timeout, and is staggered by site, so that one site goes first.
const SITE_WAITS: u32 = 12;
const NEXT_SITE_WAITS: u32 = 2;
/// Ticks that a read waits for a lock.
const READ_WAITS: u32 = 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phases {
    Two,
    Three,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Commit,
    Abort,
}

/// State of a site that voted yes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Uncertain,
    /// All sites voted yes.
    PreCommitted,
}

impl State {
    /// Returns the outcome that the termination rule prescribes for this state. No site commits
    /// until all live sites have pre-committed.
    fn outcome(self) -> Outcome {
        match self {
            State::Uncertain => Outcome::Abort,
            State::PreCommitted => Outcome::Commit,
        }
    }
}

/// A protocol message. The id of the client's operation serves as the transaction id.
#[derive(Clone, Debug)]
pub(super) enum Message {
    VoteRequest {
        name: String,
        found: Holder,
        value: Holder,
    },
    Yes,
    No,
    /// Tells a site to enter a state and to acknowledge that.
    Enter(State),
    Ack,
    Outcome(Outcome),
}

/// A yes vote for a transaction. The name stays locked until the outcome is known.
struct Vote {
    name: String,
    value: Holder,
    coordinator: NodeId,
    state: State,
    /// Ticks since the last message from a coordinator.
    silence: u32,
    /// True if the site has crashed since it voted. The others may have decided without it, so it
    /// asks for the outcome instead of applying the termination rule.
    recovering: bool,
}

/// A coordinator's current phase, and the sites that have responded.
struct Round {
    /// The name's previous holder, for the client. None if this site replaced the coordinator.
    found: Option<Holder>,
    /// The state that all sites have to enter, or `None` in the voting phase.
    state: Option<State>,
    heard: BTreeSet<NodeId>,
    age: u32,
}

struct Read {
    call: CallId,
    name: String,
    age: u32,
}

/// A site, and the coordinator of the transactions that its clients ask for.
pub(super) struct Site {
    me: NodeId,
    nodes: Vec<NodeId>,
    phases: Phases,
    // On disk.
    names: BTreeMap<String, String>,
    votes: BTreeMap<CallId, Vote>,
    log: BTreeMap<CallId, Outcome>,
    // In memory.
    rounds: BTreeMap<CallId, Round>,
    reads: Vec<Read>,
}

impl Site {
    pub fn new(me: NodeId, nodes: &[NodeId], phases: Phases) -> Self {
        let names = BTreeMap::new();
        let votes = BTreeMap::new();
        let log = BTreeMap::new();
        let rounds = BTreeMap::new();
        Self { me, nodes: nodes.to_vec(), phases, names, votes, log, rounds, reads: Vec::new() }
    }

    /// Returns the transaction that locks a name.
    fn lock(&self, name: &str) -> Option<CallId> {
        self.votes.iter().find(|(_, vote)| vote.name == name).map(|(call, _)| *call)
    }

    /// Votes yes if the name is unlocked, and has the same holder here as at the coordinator.
    fn vote(
        &mut self,
        from: NodeId,
        call: CallId,
        name: String,
        found: &Holder,
        value: Holder,
    ) -> Message {
        let unlocked = self.lock(&name).is_none_or(|by| by == call);
        if !unlocked || self.names.get(&name) != found.as_ref() || self.log.contains_key(&call) {
            return Message::No;
        }
        let vote = Vote {
            name,
            value,
            coordinator: from,
            state: State::Uncertain,
            silence: 0,
            recovering: false,
        };
        self.votes.entry(call).or_insert(vote);
        Message::Yes
    }

    /// Begins a phase: asks all sites to vote, or to enter a state.
    fn begin(
        &mut self,
        call: CallId,
        found: Option<Holder>,
        state: Option<State>,
        ask: &Message,
        out: &mut Outbox<Message>,
    ) {
        out.send_all(&self.nodes, call, ask);
        self.rounds.insert(call, Round { found, state, heard: BTreeSet::new(), age: 0 });
    }

    /// Counts a vote or an acknowledgement. When all sites have sent theirs, the phase ends.
    fn count(&mut self, from: NodeId, call: CallId, voted: bool, out: &mut Outbox<Message>) {
        let Some(round) = self.rounds.get_mut(&call).filter(|round| round.state.is_none() == voted)
        else {
            return;
        };
        round.heard.insert(from);
        if round.heard.len() < self.nodes.len() {
            return;
        }
        if self.phases == Phases::Three && voted {
            let found = round.found.take();
            let state = State::PreCommitted;
            self.begin(call, found, Some(state), &Message::Enter(state), out);
        } else {
            let outcome = round.state.map_or(Outcome::Commit, State::outcome);
            out.send_all(&self.nodes, call, &Message::Outcome(outcome));
        }
    }

    /// Logs an outcome and applies it. A site never changes an outcome that it has logged.
    fn finish(&mut self, call: CallId, outcome: Outcome, out: &mut Outbox<Message>) {
        if self.log.contains_key(&call) {
            return;
        }
        let vote = self.votes.remove(&call);
        if let (Outcome::Commit, Some(Vote { name, value, .. })) = (outcome, vote) {
            match value {
                Some(owner) => self.names.insert(name, owner),
                None => self.names.remove(&name),
            };
        }
        self.log.insert(call, outcome);
        if let Some(found) = self.rounds.remove(&call).and_then(|round| round.found) {
            let aborted =
                || ClientResponse::NotDone("aborted: not every site voted yes".to_owned());
            out.respond(
                call,
                if outcome == Outcome::Commit { ClientResponse::Done(found) } else { aborted() },
            );
        }
        for read in std::mem::take(&mut self.reads) {
            self.read(read, out);
        }
    }

    fn read(&mut self, read: Read, out: &mut Outbox<Message>) {
        match self.lock(&read.name) {
            None => {
                out.respond(read.call, ClientResponse::Done(self.names.get(&read.name).cloned()))
            }
            Some(_) if read.age < READ_WAITS => self.reads.push(read),
            Some(_) => out.respond(read.call, ClientResponse::Locked),
        }
    }

    /// Handles a transaction whose coordinator has timed out.
    fn on_silence(&mut self, call: CallId, out: &mut Outbox<Message>) {
        let Some(vote) = self.votes.get(&call) else { return };
        match self.phases {
            // Only the coordinator may decide. If it crashed before deciding, it aborts on
            // recovery.
            Phases::Two if vote.recovering && vote.coordinator == self.me => {
                out.send_all(&self.nodes, call, &Message::Outcome(Outcome::Abort));
            }
            // This site may crash too, so it first moves all sites to its own state. Its successor
            // would then make the same decision.
            Phases::Three if !vote.recovering => {
                let state = vote.state;
                self.begin(call, None, Some(state), &Message::Enter(state), out);
            }
            Phases::Two | Phases::Three => {}
        }
    }
}

impl Protocol for Site {
    type Message = Message;

    fn message_name(message: &Message) -> &'static str {
        match message {
            Message::VoteRequest { .. } => "vote request",
            Message::Yes | Message::No => "vote",
            Message::Enter(State::PreCommitted) => "pre-commit",
            Message::Enter(State::Uncertain) => "pre-abort",
            Message::Ack => "acknowledgement",
            Message::Outcome(Outcome::Commit) => "commit",
            Message::Outcome(Outcome::Abort) => "abort",
        }
    }

    fn id(&self) -> NodeId {
        self.me
    }

    fn call(&mut self, call: CallId, name: &str, change: Change, out: &mut Outbox<Message>) {
        let found = self.names.get(name).cloned();
        let value = change.apply(&found);
        if change == Change::Whereis {
            self.read(Read { call, name: name.to_owned(), age: 0 }, out);
        } else if self.lock(name).is_some() {
            out.respond(call, ClientResponse::Locked);
        } else if value == found {
            out.respond(call, ClientResponse::Done(found));
        } else {
            let request =
                Message::VoteRequest { name: name.to_owned(), found: found.clone(), value };
            self.begin(call, Some(found), None, &request, out);
        }
    }

    fn receive(&mut self, from: NodeId, call: CallId, message: Message, out: &mut Outbox<Message>) {
        match message {
            Message::VoteRequest { name, found, value } => {
                out.send(from, call, self.vote(from, call, name, &found, value));
            }
            Message::Yes => match self.log.get(&call) {
                // A site that does not know the outcome repeats its vote.
                Some(outcome) => out.send(from, call, Message::Outcome(*outcome)),
                None => self.count(from, call, true, out),
            },
            Message::No if self.rounds.contains_key(&call) => {
                out.send_all(&self.nodes, call, &Message::Outcome(Outcome::Abort));
            }
            Message::No => {}
            Message::Enter(state) => {
                if let Some(vote) = self.votes.get_mut(&call) {
                    vote.state = state;
                    vote.silence = 0;
                    out.send(from, call, Message::Ack);
                }
            }
            Message::Ack => self.count(from, call, false, out),
            Message::Outcome(outcome) => self.finish(call, outcome, out),
        }
    }

    fn tick(&mut self, out: &mut Outbox<Message>) {
        for (call, round) in &mut self.rounds {
            round.age += 1;
            if round.age >= COORDINATOR_WAITS {
                // A site that did not acknowledge is assumed to have crashed. It asks for the
                // outcome when it recovers.
                let outcome = round.state.map_or(Outcome::Abort, State::outcome);
                out.send_all(&self.nodes, *call, &Message::Outcome(outcome));
            }
        }
        let place = self.nodes.iter().position(|node| *node == self.me).unwrap_or(0) as u32;
        let mut silent = Vec::new();
        for (call, vote) in
            self.votes.iter_mut().filter(|(call, _)| !self.rounds.contains_key(call))
        {
            vote.silence += 1;
            out.send_all(&self.nodes, *call, &Message::Yes);
            if vote.silence >= SITE_WAITS + place * NEXT_SITE_WAITS {
                silent.push(*call);
            }
        }
        for call in silent {
            self.on_silence(call, out);
        }
        for read in std::mem::take(&mut self.reads) {
            self.read(Read { age: read.age + 1, ..read }, out);
        }
    }

    fn crash(&mut self) {
        self.rounds.clear();
        self.reads.clear();
        self.votes.values_mut().for_each(|vote| vote.recovering = true);
    }

    fn names(&self) -> BTreeMap<String, String> {
        self.names.clone()
    }
}
