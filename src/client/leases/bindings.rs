//! Tracks the entries that a client believes its lease holds, and decides what to do when a server
//! disagrees (protocol H1, H2, H11). This module does no I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_api::{
    Action, Condition, ConflictRecord, Entry, Holder, KeepAliveReply, LeaseId, RecordId, Revision,
    Token, TokenDigest,
};
use tokio::sync::watch;

use crate::event::ClientEvent;

/// The number of former leases that a client recognises as its own.
const FORMER_LEASES_MAX: usize = 64;

/// Why a name was lost although its owner is alive.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum NameLoss {
    /// The name was taken over or unregistered. In each variant, `was` identifies the lost entry.
    #[error("the name was taken over or unregistered")]
    Ended { was: Holder },
    /// A membership from [`Group::join_once`](crate::Group::join_once) was deleted by another
    /// client.
    #[error("the member was removed from its group")]
    Removed { was: Holder },
    /// `ap`: the name was granted twice, and this grant has lost.
    #[error("the name was granted twice, and {} keeps it", .0.winner.owner)]
    Conflict(ConflictRecord),
    /// `ap`: the client tried to register the name again, but it has another owner now.
    #[error("the name was taken by {}", .current.holder_text())]
    Taken { was: Holder, current: Entry },
    /// `ap`: the server does not list the grant, and this lease never registers names again.
    #[error("the server that keeps the lease alive does not list the name under this owner")]
    Unconfirmed { was: Holder },
}

/// A client's reaction when the registry no longer has its lease, or has never seen one of its
/// names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recovery {
    /// Nothing: the loss is final, and the owner has to stop.
    Never,
    /// The client creates a new lease if necessary, and binds its entries again.
    BindAgain,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum EntryStatus {
    Held,
    /// The entry has to be bound again.
    Missing,
    /// A twin holds the membership: another process joined later as the same member.
    Twin,
    /// The entry was lost or released, and is no longer bound.
    Lost(Box<NameLoss>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EntryState {
    pub status: EntryStatus,
    /// The fencing token of the latest grant.
    pub token: Token,
}

/// The entries bound to one lease and its replacements.
///
/// Invariants, which hold because every change goes through [`Bindings::set`]:
/// - `tokens` and `digest` contain exactly the fencing tokens of the `Held` entries. None belongs
///   to a former lease, because a server would report such a token as ended, and the name would be
///   lost.
/// - `meta_digest` covers exactly the revisions of the same entries.
/// - `missing` contains exactly the other entries.
/// - A name that is known to be deleted is lost permanently. Registering it again could take it
///   from its next owner, or undo an operator's work.
#[derive(Debug)]
pub(crate) struct Bindings {
    recovery: Recovery,
    /// True if a removed member joins again. Otherwise it is lost, like a name.
    pub members_rejoin: bool,
    entries: BTreeMap<Holder, Binding>,
    tokens: BTreeMap<Token, Holder>,
    digest: TokenDigest,
    meta_digest: TokenDigest,
    /// The server's `meta_digest` in the last keep-alive, until it has been compared.
    reported_meta: Option<TokenDigest>,
    /// The last pair of the server's and this client's `meta_digest` for which no metadata was
    /// outdated. They differ if another client has bound entries to the lease.
    checked_meta: Option<(TokenDigest, TokenDigest)>,
    missing: BTreeSet<Holder>,
    /// The leases that were lost, oldest first. A server may still show their entries.
    former_leases: VecDeque<LeaseId>,
    /// Grants that the lease may still hold although nobody uses them. They have to be deleted.
    strays: BTreeMap<Holder, BTreeSet<Token>>,
    /// The losses that the owner has not read yet.
    losses: BTreeMap<Holder, NameLoss>,
    /// The conflict records of the last response, which the next keep-alive acknowledges.
    seen: Vec<RecordId>,
    /// The events that were not reported yet.
    events: Vec<ClientEvent>,
}

#[derive(Debug)]
struct Binding {
    /// The command that binds the entry again.
    action: Action,
    /// The revision at which the entry was last known to have that command's metadata.
    revision: Revision,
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
            meta_digest: TokenDigest::default(),
            reported_meta: None,
            checked_meta: None,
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

    /// Returns the current lease and the former ones, each once.
    pub fn with_former(&self, present: &LeaseId) -> Vec<LeaseId> {
        self.former_leases
            .iter()
            .filter(|former| *former != present)
            .chain([present])
            .cloned()
            .collect()
    }

    /// Returns whether a listed membership belongs to a twin: a process that joined as the same
    /// member after this client.
    ///
    /// Rejoining would take the membership from the twin, which would then take it back. An older
    /// fencing token belongs to a predecessor, which is dead or will yield to this client. In `cp`,
    /// a twin inherits this client's fencing token. A membership without a lease has no process
    /// that could yield, and would never expire.
    pub fn is_later_twin(&self, listed: &Entry, present: &LeaseId) -> bool {
        let is_foreign =
            listed.lease.as_ref().is_some_and(|lease| lease != present && !self.is_former(lease));
        let last_token =
            self.entries.get(&listed.holder).map(|binding| binding.state.borrow().token);
        is_foreign && last_token.is_none_or(|last| listed.token >= last)
    }

    /// Adds an entry that a command has bound to a lease. Returns a receiver for the entry's state.
    pub fn bind(
        &mut self,
        entry: &Entry,
        action: Action,
        lease: &LeaseId,
    ) -> watch::Receiver<EntryState> {
        let unbound = EntryState { status: EntryStatus::Missing, token: entry.token };
        let binding = self.entries.entry(entry.holder.clone()).or_insert_with(|| Binding {
            action: action.clone(),
            revision: entry.revision.clone(),
            state: watch::Sender::new(unbound),
        });
        let receiver = binding.state.subscribe();
        self.set_action(&entry.holder, action);
        self.losses.remove(&entry.holder);
        // In `ap`, deleting by any of a holder's fencing tokens deletes all its grants.
        self.strays.remove(&entry.holder);
        self.set(&entry.holder, self.status_under(lease), Some(entry));
        receiver
    }

    /// Records the owner's last command for an entry, if the entry is bound.
    pub fn set_action(&mut self, holder: &Holder, action: Action) {
        if let Some(binding) = self.entries.get_mut(holder) {
            // Drop the condition, because repeating a takeover could displace a later owner.
            binding.action = action.with_condition(Condition::Free);
        }
    }

    /// Records the grant that the client received when it registered or joined again.
    pub fn bind_again(&mut self, entry: Entry, lease: &LeaseId) {
        let status = self.status_under(lease);
        match self.set(&entry.holder, status.clone(), Some(&entry)) {
            // The owner released the entry while the request was in flight.
            None => self.add_stray(entry.holder, entry.token),
            Some(before) if status == EntryStatus::Held && before.status != status => {
                self.events.push(ClientEvent::Restored(Box::new(entry)))
            }
            Some(_) => {}
        }
    }

    /// Returns the status of a new grant. Its lease may have been lost during the request.
    fn status_under(&self, lease: &LeaseId) -> EntryStatus {
        if self.is_former(lease) { EntryStatus::Missing } else { EntryStatus::Held }
    }

    /// Forgets an entry. Returns its last state, if it was bound.
    pub fn release(&mut self, holder: &Holder) -> Option<EntryState> {
        self.set(holder, EntryStatus::Lost(Box::new(NameLoss::Ended { was: holder.clone() })), None)
    }

    /// Applies the response to a keep-alive.
    pub fn apply_keep_alive(&mut self, reply: &KeepAliveReply) {
        self.seen = reply.lost.iter().map(|record| record.id.clone()).collect();
        self.reported_meta = reply.meta_digest;
        for record in &reply.lost {
            self.drop_token(record.loser.token, |_| Some(NameLoss::Conflict(record.clone())));
        }
        for token in &reply.ended {
            self.drop_token(*token, |was| Some(NameLoss::Ended { was }));
        }
        let is_final = self.recovery == Recovery::Never;
        for token in &reply.unconfirmed {
            if is_final && let Some(name @ Holder::Owner(..)) = self.tokens.get(token) {
                // The grant has not been deleted, and may become visible later.
                self.add_stray(name.clone(), *token);
            }
            self.drop_token(*token, |was| is_final.then_some(NameLoss::Unconfirmed { was }));
        }
    }

    /// Records the loss of the lease. Every entry has to be bound to the next lease.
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

    /// Returns this client's last fencing token for a missing name that has another owner now.
    ///
    /// The old grant may still exist. When a partition heals, it could win against the new owner,
    /// and then both owners would stop. Returns `None` if the owner is the same, because deleting
    /// by that token would delete both grants.
    pub fn abandoned_grant(&self, name: &Holder, current: &Entry) -> Option<Token> {
        (self.missing.contains(name) && current.holder != *name)
            .then(|| self.entries[name].state.borrow().token)
    }

    /// Records that a missing name could not be registered again, because it has another owner.
    /// `stray` is the abandoned grant, if it could not be deleted yet.
    pub fn lose_to(&mut self, name: &Holder, current: Entry, stray: Option<Token>) {
        if self.missing.contains(name) {
            if let Some(token) = stray {
                self.add_stray(name.clone(), token);
            }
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

    /// Returns whether the last keep-alive is a reason to compare the metadata. It is so only once.
    pub fn take_meta_mismatch(&mut self) -> bool {
        let Some(reported) = self.reported_meta.take() else { return false };
        reported != self.meta_digest
            && self.checked_meta != Some((reported, self.meta_digest))
            && !self.tokens.is_empty()
    }

    /// Compares all entries that a server lists for the lease with what the owner last wrote.
    /// Returns those whose metadata is outdated.
    pub fn compare_meta(&mut self, listed: &[Entry]) -> Vec<Entry> {
        let mut outdated = Vec::new();
        for entry in listed {
            match self.action_if_held(entry.token) {
                Some(Action::Register { meta, .. } | Action::Join { meta, .. })
                    if meta == entry.meta =>
                {
                    self.set(&entry.holder, EntryStatus::Held, Some(entry));
                }
                // A join has no condition, so it could bring back a member that must not rejoin.
                Some(Action::Join { .. }) if !self.members_rejoin => {}
                Some(_) => outdated.push(entry.clone()),
                None => {}
            }
        }
        let of_server = listed.iter().map(|entry| &entry.revision).collect();
        self.checked_meta = outdated.is_empty().then_some((of_server, self.meta_digest));
        outdated
    }

    /// Returns the owner's last command for the entry with this fencing token, if it is still held.
    pub fn action_if_held(&self, token: Token) -> Option<Action> {
        self.tokens.get(&token).map(|holder| self.entries[holder].action.clone())
    }

    pub fn add_stray(&mut self, holder: Holder, token: Token) {
        self.strays.entry(holder).or_default().insert(token);
    }

    /// Returns the holders that have grants to delete.
    pub fn strays(&self) -> Vec<Holder> {
        self.strays.keys().cloned().collect()
    }

    /// Returns a holder's next grant to delete, until [`Bindings::forget_stray`] is called for it.
    pub fn next_stray(&self, holder: &Holder) -> Option<Token> {
        self.strays.get(holder)?.first().copied()
    }

    pub fn forget_stray(&mut self, holder: &Holder, token: Token) {
        if let Some(tokens) = self.strays.get_mut(holder)
            && tokens.remove(&token)
            && tokens.is_empty()
        {
            self.strays.remove(holder);
        }
    }

    pub fn take_loss(&mut self) -> Option<NameLoss> {
        self.losses.pop_first().map(|(_, loss)| loss)
    }

    pub fn take_events(&mut self) -> Vec<ClientEvent> {
        std::mem::take(&mut self.events)
    }

    /// Marks the entry with this fencing token as no longer held. A name is lost if `loss` gives a
    /// reason, and is otherwise missing. A token that has since been released or replaced is
    /// ignored.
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

    /// Sets the status of a bound entry, and its fencing token and revision if a server has shown
    /// the entry. Returns the previous state.
    fn set(
        &mut self,
        holder: &Holder,
        status: EntryStatus,
        shown: Option<&Entry>,
    ) -> Option<EntryState> {
        let Binding { state: sender, revision, .. } = self.entries.get_mut(holder)?;
        let before = sender.borrow().clone();
        let state = EntryState { status, token: shown.map_or(before.token, |entry| entry.token) };
        if before != state {
            sender.send_replace(state.clone());
        }
        if before.status == EntryStatus::Held {
            self.tokens.remove(&before.token);
            self.digest.toggle(before.token);
            self.meta_digest.toggle(&*revision);
        }
        if let Some(entry) = shown {
            *revision = entry.revision.clone();
        }
        self.missing.remove(holder);
        match state.status {
            EntryStatus::Held => {
                self.tokens.insert(state.token, holder.clone());
                self.digest.toggle(state.token);
                self.meta_digest.toggle(&*revision);
            }
            EntryStatus::Missing | EntryStatus::Twin => _ = self.missing.insert(holder.clone()),
            EntryStatus::Lost(_) => _ = self.entries.remove(holder),
        }
        Some(before)
    }
}
