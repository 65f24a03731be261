//! The entries that a client believes its lease to hold, and what it does when a server disagrees
//! (protocol H1, H2). Nothing here calls a server.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::{Action, Condition, ConflictRecord, Entry, Holder, KeepAliveReply, RecordId, Token, TokenDigest};
use tokio::sync::watch;

/// Why a name was lost although its lease is alive.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameLoss {
    #[error("the name was taken over or unregistered")]
    Ended { was: Holder },
    /// `ap`: the name was granted twice, and this grant has lost.
    #[error("the name was granted twice, and {} keeps it", .0.winner.owner)]
    Conflict(ConflictRecord),
    /// `ap`: the server that keeps the lease alive shows another owner.
    #[error("the name was taken by {}", .current.holder_text())]
    Taken { was: Holder, current: Entry },
}

/// The status of a membership whose lease is alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipStatus {
    /// The member is in the group, by this lease.
    Joined,
    /// The lease has lost the membership. The client joins again if nobody else has it.
    Missing,
    /// Another process has joined as the same member. The client joins again when that one leaves.
    Twin,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum EntryState {
    Held(Token),
    /// Only for memberships.
    Missing,
    /// Only for memberships.
    Twin,
    /// The entry was lost or released, and is no longer bound.
    Lost(Box<NameLoss>),
}

/// The entries that were bound to one lease.
///
/// Always true, because every change goes through [`Bindings::set`]:
/// - `tokens` and `digest` have exactly the tokens of the entries that are `Held`.
/// - `missing` has exactly the other entries, all of which are memberships. A name that is not held
///   is lost for good: to register it again could rob its next owner, or undo an operator's work.
#[derive(Debug, Default)]
pub(super) struct Bindings {
    entries: BTreeMap<Holder, Binding>,
    tokens: BTreeMap<Token, Holder>,
    digest: TokenDigest,
    missing: BTreeSet<Holder>,
    /// Grants that the lease may have and nobody works under. They have to be ended.
    strays: BTreeMap<Token, Holder>,
    /// The losses that the owner has not read yet.
    losses: BTreeMap<Holder, NameLoss>,
    /// The conflict records of the last answer, which the next keep-alive acknowledges.
    seen: Vec<RecordId>,
}

#[derive(Debug)]
struct Binding {
    /// The command that binds the entry again.
    action: Action,
    state: watch::Sender<EntryState>,
}

impl Bindings {
    pub fn digest(&self) -> TokenDigest {
        self.digest
    }

    pub fn tokens(&self) -> Vec<Token> {
        self.tokens.keys().copied().collect()
    }

    pub fn seen(&self) -> Vec<RecordId> {
        self.seen.clone()
    }

    /// Adds an entry that a command has bound. Returns its state, from now on.
    pub fn bind(&mut self, entry: &Entry, action: Action) -> watch::Receiver<EntryState> {
        // Without its condition, because a repeated takeover could rob a later owner.
        let action = action.with_condition(Condition::Free);
        let known = self.entries.remove(&entry.holder).map(|binding| binding.state);
        let state = known.unwrap_or_else(|| watch::Sender::new(EntryState::Missing));
        let receiver = state.subscribe();
        self.entries.insert(entry.holder.clone(), Binding { action, state });
        self.losses.remove(&entry.holder);
        self.set(&entry.holder, EntryState::Held(entry.token));
        receiver
    }

    /// Takes the grant that the client got when it registered or joined again.
    pub fn bind_again(&mut self, entry: Entry) {
        if self.set(&entry.holder, EntryState::Held(entry.token)).is_none() {
            // The owner has released the entry while the call was under way.
            self.strays.insert(entry.token, entry.holder);
        }
    }

    /// Forgets an entry. Returns its last state, if it was bound.
    pub fn release(&mut self, holder: &Holder) -> Option<EntryState> {
        self.set(holder, EntryState::Lost(Box::new(NameLoss::Ended { was: holder.clone() })))
    }

    /// Takes the answer to a keep-alive. Returns the names to register again, with their tokens.
    pub fn learn(&mut self, reply: &KeepAliveReply) -> Vec<(Token, Action)> {
        self.seen = reply.lost.iter().map(|record| record.id.clone()).collect();
        for record in &reply.lost {
            self.lose(record.loser.token, |_| NameLoss::Conflict(record.clone()));
        }
        for token in &reply.ended {
            self.lose(*token, |was| NameLoss::Ended { was });
        }
        let mut names = Vec::new();
        for token in &reply.unconfirmed {
            match self.tokens.get(token).cloned() {
                Some(name @ Holder::Owner(..)) => names.push((*token, self.entries[&name].action.clone())),
                Some(member) => _ = self.set(&member, EntryState::Missing),
                None => {}
            }
        }
        names
    }

    /// Takes the other owner that a server has shown when a name was registered again.
    pub fn lose_to(&mut self, token: Token, current: Entry) {
        // The grant has not ended. It would be shown again when the other owner's ends.
        self.strays.extend(self.tokens.get(&token).map(|was| (token, was.clone())));
        self.lose(token, |was| NameLoss::Taken { was, current });
    }

    /// Notes that another lease has a missing membership.
    pub fn leave_to_twin(&mut self, member: &Holder) {
        if self.missing.contains(member) {
            self.set(member, EntryState::Twin);
        }
    }

    /// Returns the memberships that the lease does not hold.
    pub fn missing(&self) -> Vec<Holder> {
        self.missing.iter().cloned().collect()
    }

    /// Returns the command that joins again, if the membership is still missing.
    pub fn join_again(&self, member: &Holder) -> Option<Action> {
        self.missing.contains(member).then(|| self.entries[member].action.clone())
    }

    /// Returns the next grant to end. It is returned again until [`Bindings::forget_stray`].
    pub fn next_stray(&mut self) -> Option<(Token, Holder)> {
        // In `ap` any token of a holder ends all its grants, also those made since.
        self.strays.retain(|_, holder| !self.entries.contains_key(holder));
        self.strays.first_key_value().map(|(token, holder)| (*token, holder.clone()))
    }

    pub fn forget_stray(&mut self, token: Token) {
        self.strays.remove(&token);
    }

    pub fn take_loss(&mut self) -> Option<NameLoss> {
        self.losses.pop_first().map(|(_, loss)| loss)
    }

    /// Stops believing in a token. One that was released or replaced meanwhile is ignored.
    fn lose(&mut self, token: Token, loss: impl FnOnce(Holder) -> NameLoss) {
        match self.tokens.get(&token).cloned() {
            Some(name @ Holder::Owner(..)) => {
                let loss = loss(name.clone());
                self.set(&name, EntryState::Lost(Box::new(loss.clone())));
                self.losses.insert(name, loss);
            }
            Some(member) => _ = self.set(&member, EntryState::Missing),
            None => {}
        }
    }

    /// Changes the state of an entry, if it is bound. Returns the state before.
    fn set(&mut self, holder: &Holder, state: EntryState) -> Option<EntryState> {
        let sender = &self.entries.get(holder)?.state;
        let before = sender.borrow().clone();
        if before != state {
            sender.send_replace(state.clone());
        }
        if let EntryState::Held(token) = before {
            self.tokens.remove(&token);
            self.digest.toggle(token);
        }
        self.missing.remove(holder);
        match state {
            EntryState::Held(token) => {
                self.tokens.insert(token, holder.clone());
                self.digest.toggle(token);
            }
            EntryState::Missing | EntryState::Twin => _ = self.missing.insert(holder.clone()),
            EntryState::Lost(_) => _ = self.entries.remove(holder),
        }
        Some(before)
    }
}
