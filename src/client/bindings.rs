//! The entries that a client believes its lease to hold, and what it does when a server disagrees
//! (protocol H1, H2). Nothing here calls a server.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_api::{
    Action, Condition, ConflictRecord, Entry, Holder, KeepAliveReply, LeaseId, RecordId, Token,
    TokenDigest,
};
use tokio::sync::watch;

use super::event::ClientEvent;

/// The number of former leases that a client recognises as its own.
const FORMER_LEASES_MAX: usize = 64;

/// Why a name was lost although its owner is alive.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NameLoss {
    #[error("the name was taken over or unregistered")]
    Ended { was: Holder },
    /// A membership from [`Group::join_once`](crate::Group::join_once) was ended by somebody else.
    #[error("the member was removed from its group")]
    Removed { was: Holder },
    /// `ap`: the name was granted twice, and this grant has lost.
    #[error("the name was granted twice, and {} keeps it", .0.winner.owner)]
    Conflict(ConflictRecord),
    /// `ap`: the name was to be registered again, and somebody else has it.
    #[error("the name was taken by {}", .current.holder_text())]
    Taken { was: Holder, current: Entry },
    /// `ap`: the server does not show the grant, and the owner never registers again.
    #[error("the server that keeps the lease alive does not show the name as this owner's")]
    Unconfirmed { was: Holder },
}

/// The reaction of a client when the registry no longer has its lease, or has never seen a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Recovery {
    /// Nothing: the loss is final, and the owner has to stop.
    Never,
    /// It makes a new lease if need be, and binds its entries again.
    BindAgain,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum EntryStatus {
    Held,
    /// The entry has to be bound again.
    Missing,
    /// Another lease has the membership, and has got it later.
    Twin,
    /// The entry was lost or released, and is no longer bound.
    Lost(Box<NameLoss>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct EntryState {
    pub status: EntryStatus,
    /// The token of the latest grant.
    pub token: Token,
}

/// The entries that were bound to one lease, and to those that have replaced it.
///
/// Always true, because every change goes through [`Bindings::set`]:
/// - `tokens` and `digest` have exactly the tokens of the entries that are `Held`. None of them is
///   of a former lease: a server would call such a token ended, and the name would be lost.
/// - `missing` has exactly the other entries.
/// - A name that was seen to end is lost for good. To register it again could rob its next owner,
///   or undo an operator's work.
#[derive(Debug)]
pub(super) struct Bindings {
    recovery: Recovery,
    /// True if a member that has ended joins again. Otherwise it is lost, like a name.
    pub members_rejoin: bool,
    entries: BTreeMap<Holder, Binding>,
    tokens: BTreeMap<Token, Holder>,
    digest: TokenDigest,
    missing: BTreeSet<Holder>,
    /// The leases that were lost, oldest first. A server may still show their entries.
    former_leases: VecDeque<LeaseId>,
    /// Grants that the lease may have and nobody works under. They have to be ended.
    strays: BTreeMap<Token, Holder>,
    /// The losses that the owner has not read yet.
    losses: BTreeMap<Holder, NameLoss>,
    /// The conflict records of the last answer, which the next keep-alive acknowledges.
    seen: Vec<RecordId>,
    /// The events that were not reported yet.
    events: Vec<ClientEvent>,
}

#[derive(Debug)]
struct Binding {
    /// The command that binds the entry again.
    action: Action,
    state: watch::Sender<EntryState>,
}

impl Bindings {
    pub fn new(recovery: Recovery) -> Self {
        Self {
            recovery,
            members_rejoin: true,
            entries: BTreeMap::new(),
            tokens: BTreeMap::new(),
            digest: TokenDigest::default(),
            missing: BTreeSet::new(),
            former_leases: VecDeque::new(),
            strays: BTreeMap::new(),
            losses: BTreeMap::new(),
            seen: Vec::new(),
            events: Vec::new(),
        }
    }

    pub fn digest(&self) -> TokenDigest {
        self.digest
    }

    pub fn tokens(&self) -> Vec<Token> {
        self.tokens.keys().copied().collect()
    }

    pub fn seen(&self) -> Vec<RecordId> {
        self.seen.clone()
    }

    pub fn is_former(&self, lease: &LeaseId) -> bool {
        self.former_leases.contains(lease)
    }

    /// Returns the present lease and the former ones, each once.
    pub fn with_former(&self, present: &LeaseId) -> Vec<LeaseId> {
        self.former_leases
            .iter()
            .filter(|former| *former != present)
            .chain([present])
            .cloned()
            .collect()
    }

    /// Returns whether a listed membership is that of a twin that has joined after this client.
    ///
    /// To join then would take the membership from the twin, which would take it back. An older
    /// token is that of a predecessor, which is dead or will wait in its turn. In `cp` a twin has
    /// the token that this client had.
    pub fn is_later_twin(&self, listed: &Entry, present: &LeaseId) -> bool {
        let is_own =
            listed.lease.as_ref().is_some_and(|lease| lease == present || self.is_former(lease));
        let last_token =
            self.entries.get(&listed.holder).map(|binding| binding.state.borrow().token);
        !is_own && last_token.is_none_or(|last| listed.token >= last)
    }

    /// Adds an entry that a command has bound to a lease. Returns its state, from now on.
    pub fn bind(
        &mut self,
        entry: &Entry,
        action: Action,
        lease: &LeaseId,
    ) -> watch::Receiver<EntryState> {
        // Without its condition, because a repeated takeover could rob a later owner.
        let action = action.with_condition(Condition::Free);
        let known = self.entries.remove(&entry.holder).map(|binding| binding.state);
        let unbound = EntryState { status: EntryStatus::Missing, token: entry.token };
        let state = known.unwrap_or_else(|| watch::Sender::new(unbound));
        let receiver = state.subscribe();
        self.entries.insert(entry.holder.clone(), Binding { action, state });
        self.losses.remove(&entry.holder);
        self.set(&entry.holder, self.status_under(lease), Some(entry.token));
        receiver
    }

    /// Takes the grant that the client got when it registered or joined again.
    pub fn bind_again(&mut self, entry: Entry, lease: &LeaseId) {
        let status = self.status_under(lease);
        match self.set(&entry.holder, status.clone(), Some(entry.token)) {
            // The owner has released the entry while the call was under way.
            None => _ = self.strays.insert(entry.token, entry.holder),
            Some(_) if status == EntryStatus::Held => {
                self.events.push(ClientEvent::Restored(Box::new(entry)))
            }
            Some(_) => {}
        }
    }

    /// Returns the status of a new grant. Its lease may have been lost during the call.
    fn status_under(&self, lease: &LeaseId) -> EntryStatus {
        if self.is_former(lease) { EntryStatus::Missing } else { EntryStatus::Held }
    }

    /// Forgets an entry. Returns its last state, if it was bound.
    pub fn release(&mut self, holder: &Holder) -> Option<EntryState> {
        self.set(holder, EntryStatus::Lost(Box::new(NameLoss::Ended { was: holder.clone() })), None)
    }

    /// Takes the answer to a keep-alive.
    pub fn learn(&mut self, reply: &KeepAliveReply) {
        self.seen = reply.lost.iter().map(|record| record.id.clone()).collect();
        for record in &reply.lost {
            self.drop_token(record.loser.token, |_| Some(NameLoss::Conflict(record.clone())));
        }
        for token in &reply.ended {
            self.drop_token(*token, |was| Some(NameLoss::Ended { was }));
        }
        let is_final = self.recovery == Recovery::Never;
        for token in &reply.unconfirmed {
            if let Some(name @ Holder::Owner(..)) = self.tokens.get(token).filter(|_| is_final) {
                // The grant has not ended, and may be shown later.
                self.strays.insert(*token, name.clone());
            }
            self.drop_token(*token, |was| is_final.then_some(NameLoss::Unconfirmed { was }));
        }
    }

    /// Takes the loss of the lease: every entry has to be bound to the next one.
    pub fn lose_lease(&mut self, lease: LeaseId) {
        if self.former_leases.len() == FORMER_LEASES_MAX {
            self.former_leases.pop_front();
        }
        self.former_leases.push_back(lease);
        self.seen.clear();
        for holder in self.tokens.values().cloned().collect::<Vec<_>>() {
            self.set(&holder, EntryStatus::Missing, None);
        }
    }

    /// Returns the token of the last grant of a missing name that somebody else has now.
    ///
    /// That grant may not have ended. After a heal it could win against the new owner, and then
    /// both would stop. It is spared if the owner is the same, as its token would end both grants.
    pub fn abandoned_grant(&self, name: &Holder, current: &Entry) -> Option<Token> {
        (self.missing.contains(name) && current.holder != *name)
            .then(|| self.entries[name].state.borrow().token)
    }

    /// Takes the other owner that a server has shown when a missing name was registered again.
    /// `stray` is the abandoned grant, if it could not be ended yet.
    pub fn lose_to(&mut self, name: &Holder, current: Entry, stray: Option<Token>) {
        if self.missing.contains(name) {
            self.strays.extend(stray.map(|token| (token, name.clone())));
            self.lose(name, NameLoss::Taken { was: name.clone(), current });
        }
    }

    /// Notes that another lease has a missing membership.
    pub fn leave_to_twin(&mut self, member: &Holder) {
        if self.missing.contains(member)
            && self
                .set(member, EntryStatus::Twin, None)
                .is_some_and(|before| before.status != EntryStatus::Twin)
        {
            self.events.push(ClientEvent::Twin(member.clone()));
        }
    }

    /// Returns the entries that the lease does not hold.
    pub fn missing(&self) -> Vec<Holder> {
        self.missing.iter().cloned().collect()
    }

    /// Returns the command that binds an entry again, if the entry is still missing.
    pub fn action_if_missing(&self, holder: &Holder) -> Option<Action> {
        self.missing.contains(holder).then(|| self.entries[holder].action.clone())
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

    pub fn take_events(&mut self) -> Vec<ClientEvent> {
        std::mem::take(&mut self.events)
    }

    /// Stops believing in a token. A name is lost if `loss` gives a reason, and is otherwise
    /// missing. A token that was released or replaced meanwhile is ignored.
    fn drop_token(&mut self, token: Token, loss: impl FnOnce(Holder) -> Option<NameLoss>) {
        let Some(holder) = self.tokens.get(&token).cloned() else { return };
        let loss = match holder {
            Holder::Owner(..) => loss(holder.clone()),
            Holder::Member(..) if self.members_rejoin => None,
            Holder::Member(..) => Some(NameLoss::Removed { was: holder.clone() }),
        };
        match loss {
            Some(loss) => self.lose(&holder, loss),
            None => {
                self.set(&holder, EntryStatus::Missing, None);
                self.events.push(ClientEvent::Missing(holder));
            }
        }
    }

    fn lose(&mut self, name: &Holder, loss: NameLoss) {
        self.set(name, EntryStatus::Lost(Box::new(loss.clone())), None);
        self.losses.insert(name.clone(), loss);
    }

    /// Changes the status of an entry, if it is bound, and its token, if there is a new grant.
    /// Returns the state before.
    fn set(
        &mut self,
        holder: &Holder,
        status: EntryStatus,
        token: Option<Token>,
    ) -> Option<EntryState> {
        let sender = &self.entries.get(holder)?.state;
        let before = sender.borrow().clone();
        let state = EntryState { status, token: token.unwrap_or(before.token) };
        if before != state {
            sender.send_replace(state.clone());
        }
        if before.status == EntryStatus::Held {
            self.tokens.remove(&before.token);
            self.digest.toggle(before.token);
        }
        self.missing.remove(holder);
        match state.status {
            EntryStatus::Held => {
                self.tokens.insert(state.token, holder.clone());
                self.digest.toggle(state.token);
            }
            EntryStatus::Missing | EntryStatus::Twin => _ = self.missing.insert(holder.clone()),
            EntryStatus::Lost(_) => _ = self.entries.remove(holder),
        }
        Some(before)
    }
}
