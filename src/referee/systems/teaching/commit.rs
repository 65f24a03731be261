//! Two-phase and three-phase commit. Every node is a *site* with a copy of all names, and each
//! change is a transaction across all sites. The site that receives the request is the
//! *coordinator*.
//!
//! ```text
//! coordinator          each site
//!     VoteRequest ->   locks the name, and is now uncertain
//!     <- Yes           (a single No aborts the transaction)
//!     Enter ->         is now pre-committed                    three phases only
//!     <- Ack                                                   three phases only
//!     Outcome ->       applies the change, and unlocks the name
//! ```
//!
//! The protocols differ in what a site does when its coordinator stops responding:
//!
//! - **Two phases** (Gray 1978): the site waits. The coordinator may have committed or aborted, so
//!   the name stays locked until the site learns the outcome, however long that takes.
//! - **Three phases** (Skeen, *Nonblocking Commit Protocols*, SIGMOD 1981): the site takes over as
//!   coordinator, and decides from its own state. An uncertain site aborts, and a pre-committed
//!   site commits. This is the *termination rule*.
//!
//! The termination rule is correct as long as a silent site has really crashed. In a network
//! partition, both sides keep running. If the pre-commit has reached only one side, that side
//! commits while the other side aborts, and their copies differ permanently.
//!
//! Reads are local. An unlocked copy is up to date, because nothing commits without its site's
//! vote.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;

use super::protocol::{CallId, ClientResponse, Outbox, Protocol};
use crate::systems::calls::{Change, Holder};

/// Ticks that a coordinator waits for all votes, or for all acknowledgements.
const ROUND_TIMEOUT_TICKS: u32 = 6;
/// Ticks of silence after which the first site assumes that the coordinator has crashed. This
/// exceeds the coordinator's own timeout, so that a live coordinator decides first.
const SILENCE_TIMEOUT_TICKS: u32 = 12;
/// Ticks that each further site waits longer, so that one site is the first to take over.
const STAGGER_TICKS: u32 = 2;
/// Ticks that a read waits for a locked name.
const READ_TIMEOUT_TICKS: u32 = 30;

/// The choice between two-phase and three-phase commit.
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

/// The state of a site that has voted yes, and does not know the outcome yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The site does not know how the other sites voted.
    Uncertain,
    /// The site knows that all sites voted yes.
    PreCommitted,
}

impl State {
    /// Returns the outcome that the termination rule prescribes for this state.
    fn outcome(self) -> Outcome {
        match self {
            // No site commits until all live sites have pre-committed, so none has committed.
            State::Uncertain => Outcome::Abort,
            // All sites voted yes, and a site that has crashed since may already have committed.
            State::PreCommitted => Outcome::Commit,
        }
    }
}

/// A protocol message. The id of the client's call serves as the transaction id.
#[derive(Clone, Debug)]
pub(super) enum Message {
    /// The coordinator asks whether the site can make this update.
    VoteRequest(Update),
    /// The site has locked the name. It repeats this vote on every tick, to ask for the outcome.
    Yes,
    /// The site cannot make the update.
    No,
    /// The coordinator tells the site to enter a state. Only three-phase commit uses this.
    Enter(State),
    /// The site has entered the state.
    Ack,
    /// The transaction is decided.
    Outcome(Outcome),
}

/// The content of a transaction: a new holder for one name.
#[derive(Clone, Debug)]
pub(super) struct Update {
    name: String,
    old_value: Holder,
    new_value: Holder,
}

/// A site's yes vote for a transaction. The vote is also the lock on the update's name.
struct Vote {
    update: Update,
    /// The site that asked for the vote.
    coordinator: NodeId,
    state: State,
    /// Ticks that the site has waited since it last heard from a coordinator.
    silence: u32,
    /// True if the site has crashed since it voted. The others may have decided without it, so it
    /// asks for the outcome instead of applying the termination rule.
    is_recovering: bool,
}

/// A message that a coordinator has sent to all sites, and whose responses it collects.
struct Round {
    role: Role,
    awaiting: Awaiting,
    responded: BTreeSet<NodeId>,
    /// Ticks since the round began.
    age: u32,
}

impl Round {
    fn new(role: Role, awaiting: Awaiting) -> Self {
        Self { role, awaiting, responded: BTreeSet::new(), age: 0 }
    }
}

/// The reason why a site coordinates a transaction.
#[derive(Clone)]
enum Role {
    /// The site received the request. After a commit, it returns `old_value` to the client.
    Original { old_value: Holder },
    /// The site took over from a silent coordinator, and has no client to respond to.
    Successor,
}

#[derive(Clone, Copy)]
enum Awaiting {
    Votes,
    /// Acknowledgements that the sites have entered this state.
    Acks(State),
}

/// A read, which may have to wait for a locked name.
struct Read {
    call: CallId,
    name: String,
    /// Ticks since the request arrived.
    age: u32,
}

/// A site, which also coordinates the transactions of its own clients.
///
/// - At most one vote exists for each name, so two transactions never change a name concurrently.
/// - A vote is removed only when its outcome is logged, and a crash keeps both. A site that has
///   voted yes can therefore always commit.
/// - A logged outcome never changes.
pub(super) struct Site {
    me: NodeId,
    /// All sites, including this one.
    nodes: Vec<NodeId>,
    phases: Phases,

    // State that survives a crash.
    /// The committed owner of each registered name.
    names: BTreeMap<String, String>,
    votes: BTreeMap<CallId, Vote>,
    log: BTreeMap<CallId, Outcome>,

    // State that a crash discards.
    /// The current round of each transaction that this site coordinates.
    rounds: BTreeMap<CallId, Round>,
    waiting_reads: Vec<Read>,
}

impl Protocol for Site {
    type Message = Message;

    fn request(&mut self, call: CallId, name: &str, change: Change, out: &mut Outbox<Message>) {
        if change == Change::Whereis {
            self.try_read(Read { call, name: name.to_owned(), age: 0 }, out);
        } else {
            self.begin_transaction(call, name, change, out);
        }
    }

    fn receive(&mut self, from: NodeId, call: CallId, message: Message, out: &mut Outbox<Message>) {
        match message {
            Message::VoteRequest(update) => {
                let vote = self.on_vote_request(from, call, update);
                out.send(from, call, vote);
            }
            Message::Yes => self.on_yes(from, call, out),
            Message::No => self.on_no(call, out),
            Message::Enter(state) => self.on_enter(from, call, state, out),
            Message::Ack => self.on_ack(from, call, out),
            Message::Outcome(outcome) => self.on_outcome(call, outcome, out),
        }
    }

    fn tick(&mut self, out: &mut Outbox<Message>) {
        self.tick_rounds(out);
        self.tick_votes(out);

        for mut read in std::mem::take(&mut self.waiting_reads) {
            read.age += 1;
            self.try_read(read, out);
        }
    }

    fn crash(&mut self) {
        self.rounds.clear();
        self.waiting_reads.clear();
        for vote in self.votes.values_mut() {
            vote.is_recovering = true;
        }
    }

    fn names(&self) -> BTreeMap<String, String> {
        self.names.clone()
    }

    fn id(&self) -> NodeId {
        self.me
    }

    fn message_name(message: &Message) -> &'static str {
        match message {
            Message::VoteRequest(_) => "vote request",
            Message::Yes | Message::No => "vote",
            Message::Enter(State::PreCommitted) => "pre-commit",
            Message::Enter(State::Uncertain) => "pre-abort",
            Message::Ack => "acknowledgement",
            Message::Outcome(Outcome::Commit) => "commit",
            Message::Outcome(Outcome::Abort) => "abort",
        }
    }
}

// The handlers follow in the order in which a transaction passes through them, and the timeouts
// come last.
impl Site {
    pub fn new(me: NodeId, nodes: &[NodeId], phases: Phases) -> Self {
        Self {
            me,
            nodes: nodes.to_vec(),
            phases,
            names: BTreeMap::new(),
            votes: BTreeMap::new(),
            log: BTreeMap::new(),
            rounds: BTreeMap::new(),
            waiting_reads: Vec::new(),
        }
    }

    /// Asks all sites to vote on a change (coordinator).
    fn begin_transaction(
        &mut self,
        call: CallId,
        name: &str,
        change: Change,
        out: &mut Outbox<Message>,
    ) {
        if self.locked_by(name).is_some() {
            out.respond(call, ClientResponse::Locked);
            return;
        }

        // A change without an effect, such as registering a name that is taken, is only a read.
        let old_value = self.names.get(name).cloned();
        let new_value = change.apply(&old_value);
        if new_value == old_value {
            out.respond(call, ClientResponse::Done(old_value));
            return;
        }

        let update = Update { name: name.to_owned(), old_value: old_value.clone(), new_value };
        out.send_all(&self.nodes, call, &Message::VoteRequest(update));
        self.rounds.insert(call, Round::new(Role::Original { old_value }, Awaiting::Votes));
    }

    /// Returns this site's vote, and locks the name if the vote is yes (site).
    fn on_vote_request(&mut self, from: NodeId, call: CallId, update: Update) -> Message {
        // A delayed request must not lock the name again after the transaction has ended.
        if self.log.contains_key(&call) {
            return Message::No;
        }

        // Another transaction is changing the name, or has changed it since the coordinator looked.
        let is_locked = self.locked_by(&update.name).is_some_and(|locker| locker != call);
        let has_changed = self.names.get(&update.name) != update.old_value.as_ref();
        if is_locked || has_changed {
            return Message::No;
        }

        // A duplicate of the request must not reset the state of an existing vote.
        self.votes.entry(call).or_insert(Vote {
            update,
            coordinator: from,
            state: State::Uncertain,
            silence: 0,
            is_recovering: false,
        });
        Message::Yes
    }

    /// Counts a yes vote, and moves on once the vote is unanimous (coordinator).
    fn on_yes(&mut self, from: NodeId, call: CallId, out: &mut Outbox<Message>) {
        // The voter has missed the outcome. Any site that knows the outcome can pass it on.
        if let Some(outcome) = self.log.get(&call) {
            out.send(from, call, Message::Outcome(*outcome));
            return;
        }

        let Some(round) = self.rounds.get_mut(&call) else { return };
        let Awaiting::Votes = round.awaiting else { return };
        round.responded.insert(from);
        if round.responded.len() < self.nodes.len() {
            return;
        }

        match self.phases {
            Phases::Two => self.decide(call, Outcome::Commit, out),
            Phases::Three => {
                let role = round.role.clone();
                self.move_sites_to(State::PreCommitted, call, role, out);
            }
        }
    }

    /// Aborts the transaction, because a commit needs every site (coordinator).
    fn on_no(&self, call: CallId, out: &mut Outbox<Message>) {
        if self.rounds.contains_key(&call) {
            self.decide(call, Outcome::Abort, out);
        }
    }

    /// Begins the extra round of three-phase commit (coordinator).
    fn move_sites_to(&mut self, state: State, call: CallId, role: Role, out: &mut Outbox<Message>) {
        out.send_all(&self.nodes, call, &Message::Enter(state));
        self.rounds.insert(call, Round::new(role, Awaiting::Acks(state)));
    }

    /// Enters the coordinator's state, unless the transaction has already ended here (site).
    fn on_enter(&mut self, from: NodeId, call: CallId, state: State, out: &mut Outbox<Message>) {
        let Some(vote) = self.votes.get_mut(&call) else { return };
        vote.state = state;
        vote.silence = 0;
        out.send(from, call, Message::Ack);
    }

    /// Counts an acknowledgement, and decides once all sites are in the same state (coordinator).
    fn on_ack(&mut self, from: NodeId, call: CallId, out: &mut Outbox<Message>) {
        let Some(round) = self.rounds.get_mut(&call) else { return };
        let Awaiting::Acks(state) = round.awaiting else { return };
        round.responded.insert(from);
        if round.responded.len() < self.nodes.len() {
            return;
        }

        self.decide(call, state.outcome(), out);
    }

    /// Sends the outcome to all sites (coordinator). The coordinator receives its own message
    /// within this step, so it logs the outcome before any other site can learn it.
    fn decide(&self, call: CallId, outcome: Outcome, out: &mut Outbox<Message>) {
        out.send_all(&self.nodes, call, &Message::Outcome(outcome));
    }

    /// Logs an outcome, applies it, and unlocks the name (site).
    fn on_outcome(&mut self, call: CallId, outcome: Outcome, out: &mut Outbox<Message>) {
        // The first outcome stands, even if the other side of a partition has decided differently.
        if self.log.contains_key(&call) {
            return;
        }
        self.log.insert(call, outcome);

        let vote = self.votes.remove(&call);
        if outcome == Outcome::Commit {
            debug_assert!(vote.is_some(), "transaction {call} commits without this site's vote");
            if let Some(Vote { update, .. }) = vote {
                match update.new_value {
                    Some(owner) => self.names.insert(update.name, owner),
                    None => self.names.remove(&update.name),
                };
            }
        }

        // If this site received the request, the client is waiting here.
        if let Some(round) = self.rounds.remove(&call)
            && let Role::Original { old_value } = round.role
        {
            let response = match outcome {
                Outcome::Commit => ClientResponse::Done(old_value),
                Outcome::Abort => {
                    ClientResponse::NotDone("aborted: not every site voted yes".to_owned())
                }
            };
            out.respond(call, response);
        }

        for read in std::mem::take(&mut self.waiting_reads) {
            self.try_read(read, out);
        }
    }

    /// Responds to a read from the local copy. The read has to wait while the name is locked,
    /// because the transaction may already have committed at another site.
    fn try_read(&mut self, read: Read, out: &mut Outbox<Message>) {
        if self.locked_by(&read.name).is_none() {
            let holder = self.names.get(&read.name).cloned();
            out.respond(read.call, ClientResponse::Done(holder));
        } else if read.age < READ_TIMEOUT_TICKS {
            self.waiting_reads.push(read);
        } else {
            out.respond(read.call, ClientResponse::Locked);
        }
    }

    /// Returns the transaction that has locked a name.
    fn locked_by(&self, name: &str) -> Option<CallId> {
        let (call, _) = self.votes.iter().find(|(_, vote)| vote.update.name == name)?;
        Some(*call)
    }

    /// Decides the transactions in which some site has not responded in time (coordinator).
    fn tick_rounds(&mut self, out: &mut Outbox<Message>) {
        for round in self.rounds.values_mut() {
            round.age += 1;
        }

        for (call, round) in &self.rounds {
            if round.age < ROUND_TIMEOUT_TICKS {
                continue;
            }
            let outcome = match round.awaiting {
                // The missing vote may be a no.
                Awaiting::Votes => Outcome::Abort,
                // A site that did not acknowledge is assumed to have crashed. It asks for the
                // outcome when it recovers.
                Awaiting::Acks(state) => state.outcome(),
            };
            self.decide(*call, outcome, out);
        }
    }

    /// Asks for the outcome of each open vote, and notices coordinators that are silent (site).
    fn tick_votes(&mut self, out: &mut Outbox<Message>) {
        let rank = self.nodes.iter().position(|node| *node == self.me).unwrap_or(0) as u32;
        let timeout = SILENCE_TIMEOUT_TICKS + rank * STAGGER_TICKS;

        let mut timed_out = Vec::new();
        for (call, vote) in &mut self.votes {
            // A coordinator does not wait for itself.
            if self.rounds.contains_key(call) {
                continue;
            }
            vote.silence += 1;
            out.send_all(&self.nodes, *call, &Message::Yes);
            if vote.silence >= timeout {
                timed_out.push(*call);
            }
        }

        for call in timed_out {
            self.on_silent_coordinator(call, out);
        }
    }

    /// Ends a transaction without its coordinator, if the protocol allows that (site).
    fn on_silent_coordinator(&mut self, call: CallId, out: &mut Outbox<Message>) {
        let Some(vote) = self.votes.get(&call) else { return };
        match self.phases {
            // Only the coordinator may decide, so all other sites block. If this site is the
            // coordinator, it crashed before it logged an outcome, and nobody can have committed.
            Phases::Two => {
                if vote.is_recovering && vote.coordinator == self.me {
                    self.decide(call, Outcome::Abort, out);
                }
            }

            // This site takes over. It may crash too, so it first moves all sites to its own state.
            // Its successor would then make the same decision.
            Phases::Three => {
                if !vote.is_recovering {
                    self.move_sites_to(vote.state, call, Role::Successor, out);
                }
            }
        }
    }
}
