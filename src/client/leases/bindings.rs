//! Tracks the entries that a lease should hold, and decides what to do when a server disagrees.
//! This module does no I/O. `status.rs` lists the states through which an entry goes.
//!
//! For example, Alice registers x with the fencing token 7, and x is `Held`. Her lease is lost, so
//! x is `Missing`, and the lost lease becomes a *previous lease*. The repair (`repair.rs`)
//! registers x under the next lease, and x is `Held` again, with the fencing token 12.
//!
//! An entry is identified by its [`Holder`]: a name and its owner, or a group and its member. A
//! *digest* is a hash of a set of fencing tokens or revisions, which lets a keep-alive compare all
//! entries cheaply. A *stray* is a grant that nobody uses but that may still exist.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use quorate_api::{
    Action, Condition, ConflictRecord, Entry, Holder, KeepAliveReply, LeaseId, RecordId, Revision,
    Token, TokenDigest,
};
use tokio::sync::watch;

use super::status::{EntryState, EntryStatus, NameLoss, Recovery};
use crate::event::ClientEvent;
use crate::transport::holdings::HeldName;

/// The number of previous leases that a client recognises as its own.
const PREVIOUS_LEASES_MAX: usize = 64;
/// The number of entries with abandoned attempts that a client remembers.
const ABANDONED_MAX: usize = 10_000;
/// The number of deleted grants that a client remembers.
const DELETED_MAX: usize = 10_000;

/// The entries bound to one lease and its replacements.
///
/// Invariants, which hold because every change goes through [`Bindings::set_status`]:
/// - `tokens` and `digest` contain exactly the fencing tokens of the `Held` entries. None belongs
///   to a previous lease, because a server would report such a token as ended, and the name would
///   be lost.
/// - `meta_digest` covers exactly the revisions of the same entries.
/// - `missing` contains exactly the `Missing` and `Twin` entries. A `Lost` entry is removed.
/// - A name that is known to be deleted is lost permanently. Registering it again could take it
///   from its next owner, or undo an operator's work.
#[derive(Debug)]
pub(super) struct Bindings {
    recovery: Recovery,
    /// True if a removed member joins again. Otherwise it is lost, like a name.
    pub members_rejoin: bool,

    entries: BTreeMap<Holder, Binding>,
    /// `cp`: the members that the application has last joined as hidden.
    pub hidden: BTreeSet<Holder>,

    // Indexes of `entries`.
    tokens: BTreeMap<Token, Holder>,
    digest: TokenDigest,
    meta_digest: TokenDigest,
    missing: BTreeSet<Holder>,

    /// The server's `meta_digest` in the last keep-alive, until it has been compared.
    reported_meta: Option<TokenDigest>,
    /// The two metadata digests when a comparison last found nothing outdated. They may differ,
    /// because another client can bind entries to the lease, and are not compared again.
    checked_meta: Option<DigestPair>,

    /// The leases that were lost, oldest first. A server may still show their entries.
    previous_leases: VecDeque<LeaseId>,
    /// The fencing tokens of the strays of each entry. No set is empty.
    strays: BTreeMap<Holder, BTreeSet<Token>>,
    /// The entries for which an abandoned attempt may still make a grant, oldest first.
    abandoned: VecDeque<Holder>,
    /// `ap`: the grants that this client has deleted, oldest first. A deletion is lost if its
    /// server fails before it has replicated it.
    deleted: VecDeque<Token>,

    /// The losses that the application has not read yet.
    losses: BTreeMap<Holder, NameLoss>,
    /// The conflict records of the last response, which the next keep-alive acknowledges.
    seen_conflicts: Vec<RecordId>,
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
    /// The record by which a guard on this name finds the lease.
    held_name: Option<Arc<HeldName>>,
}

/// Binding and releasing entries.
impl Bindings {
    pub fn new(recovery: Recovery) -> Self {
        Self {
            recovery,
            members_rejoin: true,
            entries: BTreeMap::new(),
            hidden: BTreeSet::new(),
            tokens: BTreeMap::new(),
            digest: TokenDigest::default(),
            meta_digest: TokenDigest::default(),
            reported_meta: None,
            checked_meta: None,
            missing: BTreeSet::new(),
            previous_leases: VecDeque::new(),
            strays: BTreeMap::new(),
            abandoned: VecDeque::new(),
            deleted: VecDeque::new(),
            losses: BTreeMap::new(),
            seen_conflicts: Vec::new(),
            events: Vec::new(),
        }
    }

    /// Adds an entry that a command has bound to a lease. Returns a receiver for the entry's state.
    pub fn bind(
        &mut self,
        entry: &Entry,
        action: Action,
        lease: &LeaseId,
    ) -> watch::Receiver<EntryState> {
        // A new binding starts as missing, so that `set_status` adds it to the digests.
        let unbound = EntryState { status: EntryStatus::Missing, token: entry.token };
        let binding = self.entries.entry(entry.holder.clone()).or_insert_with(|| Binding {
            action: action.clone(),
            revision: entry.revision.clone(),
            state: watch::Sender::new(unbound),
            held_name: None,
        });
        let receiver = binding.state.subscribe();

        self.set_action(&entry.holder, action);
        self.losses.remove(&entry.holder);
        // In `ap`, deleting by any of a holder's fencing tokens deletes all its grants.
        self.strays.remove(&entry.holder);
        self.set_status(&entry.holder, self.status_under(lease), Some(entry));
        receiver
    }

    /// Keeps a name's record for as long as the name is bound.
    pub fn keep_held_name(&mut self, holder: &Holder, held_name: Arc<HeldName>) {
        if let Some(binding) = self.entries.get_mut(holder) {
            binding.held_name = Some(held_name);
        }
    }

    /// Records the application's last command for an entry, if the entry is bound.
    pub fn set_action(&mut self, holder: &Holder, action: Action) {
        if let Some(binding) = self.entries.get_mut(holder) {
            // Drop the condition, because repeating a takeover could displace a later owner.
            binding.action = action.with_condition(Condition::Free);
        }
    }

    /// Forgets an entry. Returns its last state, if it was bound.
    pub fn release(&mut self, holder: &Holder) -> Option<EntryState> {
        self.hidden.remove(holder);
        let loss = NameLoss::Ended { was: holder.clone() };
        self.set_status(holder, EntryStatus::Lost(Box::new(loss)), None)
    }

    /// Forgets an entry that is to remain on the servers.
    pub fn forget(&mut self, holder: &Holder) {
        if let Some(state) = self.release(holder) {
            self.deleted.retain(|deleted| *deleted != state.token);
        }
        self.abandoned.retain(|abandoned| abandoned != holder);
    }

    pub fn take_loss(&mut self) -> Option<NameLoss> {
        self.losses.pop_first().map(|(_, loss)| loss)
    }

    pub fn take_events(&mut self) -> Vec<ClientEvent> {
        std::mem::take(&mut self.events)
    }

    /// Sets the status of a bound entry, and updates the indexes. A server's copy of the entry also
    /// sets its fencing token and revision. Returns the previous state, or `None` if the entry is
    /// not bound.
    fn set_status(
        &mut self,
        holder: &Holder,
        status: EntryStatus,
        server_copy: Option<&Entry>,
    ) -> Option<EntryState> {
        let binding = self.entries.get_mut(holder)?;
        let before = binding.state.borrow().clone();
        debug_assert!(!matches!(before.status, EntryStatus::Lost(_)), "{holder:?} stayed bound");

        // Take the entry out of the indexes. Toggling a digest removes a value that it contains.
        let was_missing = self.missing.remove(holder);
        if before.status == EntryStatus::Held {
            debug_assert!(!was_missing, "{holder:?} was both held and missing");
            self.tokens.remove(&before.token);
            self.digest.toggle(before.token);
            self.meta_digest.toggle(&binding.revision);
        }

        // Change the entry, and wake its watchers if that makes a difference.
        let mut state = EntryState { status, token: before.token };
        if let Some(entry) = server_copy {
            state.token = entry.token;
            binding.revision = entry.revision.clone();
        }
        if state != before {
            binding.state.send_replace(state.clone());
        }

        // Put the entry into the indexes of its new status.
        match state.status {
            EntryStatus::Held => {
                self.tokens.insert(state.token, holder.clone());
                self.digest.toggle(state.token);
                self.meta_digest.toggle(&binding.revision);
            }
            EntryStatus::Missing | EntryStatus::Twin => {
                self.missing.insert(holder.clone());
            }
            EntryStatus::Lost(_) => {
                self.entries.remove(holder);
            }
        }
        Some(before)
    }
}

/// Keep-alives, which reveal the entries that are gone (protocol H1).
impl Bindings {
    pub fn digest(&self) -> TokenDigest {
        self.digest
    }

    pub fn tokens(&self) -> Vec<Token> {
        self.tokens.keys().copied().collect()
    }

    pub fn seen_conflicts(&self) -> Vec<RecordId> {
        self.seen_conflicts.clone()
    }

    /// Applies the response to a keep-alive.
    pub fn apply_keep_alive(&mut self, reply: &KeepAliveReply) {
        self.seen_conflicts = reply.lost.iter().map(|record| record.id.clone()).collect();
        self.reported_meta = reply.meta_digest;

        // Conflicts come first, because the first reason that is given for a token counts.
        for record in &reply.lost {
            self.on_absent(record.loser.token, Absence::Conflict(record));
        }
        for token in &reply.ended {
            self.on_absent(*token, Absence::Ended);
        }
        for token in &reply.unconfirmed {
            self.on_absent(*token, Absence::Unconfirmed);
        }
    }

    /// Decides whether an entry that the server lacks is lost or has to be bound again.
    fn on_absent(&mut self, token: Token, absence: Absence<'_>) {
        // The entry may have been released or bound again since the keep-alive was sent.
        let Some(holder) = self.tokens.get(&token).cloned() else { return };
        let was = holder.clone();

        match (&holder, absence) {
            (Holder::Member(..), _) if self.members_rejoin => self.mark_missing(holder),
            (Holder::Member(..), _) => self.lose(&holder, NameLoss::Removed { was }),

            (Holder::Owner(..), Absence::Conflict(record)) => {
                self.lose(&holder, NameLoss::Conflict(record.clone()));
            }
            (Holder::Owner(..), Absence::Ended) => self.lose(&holder, NameLoss::Ended { was }),
            (Holder::Owner(..), Absence::Unconfirmed) => match self.recovery {
                Recovery::BindAgain => self.mark_missing(holder),
                Recovery::Never => {
                    // The grant has not been deleted, and may become visible later.
                    self.add_stray(holder.clone(), token);
                    self.lose(&holder, NameLoss::Unconfirmed { was });
                }
            },
        }
    }

    fn mark_missing(&mut self, holder: Holder) {
        self.set_status(&holder, EntryStatus::Missing, None);
        self.events.push(ClientEvent::Missing(holder));
    }

    /// Unbinds an entry, and queues the loss for the application.
    fn lose(&mut self, holder: &Holder, loss: NameLoss) {
        self.set_status(holder, EntryStatus::Lost(Box::new(loss.clone())), None);
        self.losses.insert(holder.clone(), loss);
    }
}

/// Previous leases.
impl Bindings {
    /// Records the loss of the lease. Every entry has to be bound to the next lease.
    pub fn lose_lease(&mut self, lease: LeaseId) {
        debug_assert_eq!(self.recovery, Recovery::BindAgain, "this lease has no successor");
        if self.previous_leases.len() == PREVIOUS_LEASES_MAX {
            self.previous_leases.pop_front();
        }
        self.previous_leases.push_back(lease);
        self.seen_conflicts.clear();

        let held = Vec::from_iter(self.tokens.values().cloned());
        for holder in held {
            self.set_status(&holder, EntryStatus::Missing, None);
        }
    }

    /// Gives up the names of a lease that was asked to yield. They expire with that lease, because
    /// handing them over to its replacement would undo the yield.
    pub fn lose_names(&mut self) {
        let names = self.entries.keys().filter(|holder| matches!(holder, Holder::Owner(..)));
        for name in Vec::from_iter(names.cloned()) {
            self.lose(&name, NameLoss::Yielded { was: name.clone() });
        }
    }

    pub fn is_previous_lease(&self, lease: &LeaseId) -> bool {
        self.previous_leases.contains(lease)
    }

    /// Returns the previous leases and then `current`, which may itself be lost but is listed once.
    pub fn all_leases(&self, current: &LeaseId) -> Vec<LeaseId> {
        let mut leases = Vec::from(self.previous_leases.clone());
        leases.retain(|previous| previous != current);
        leases.push(current.clone());
        leases
    }

    /// Returns the status of a new grant. Its lease may have been lost during the request.
    fn status_under(&self, lease: &LeaseId) -> EntryStatus {
        if self.is_previous_lease(lease) { EntryStatus::Missing } else { EntryStatus::Held }
    }
}

/// Missing entries, which the repair binds again (protocol H2).
impl Bindings {
    /// Returns the entries that the lease does not hold.
    pub fn missing(&self) -> Vec<Holder> {
        self.missing.iter().cloned().collect()
    }

    /// Returns the command that binds an entry again, if the entry is still missing.
    pub fn action_if_missing(&self, holder: &Holder) -> Option<Action> {
        if self.missing.contains(holder) { Some(self.entries[holder].action.clone()) } else { None }
    }

    /// Records the grant that the client received when it registered or joined again.
    pub fn bind_again(&mut self, entry: Entry, lease: &LeaseId) {
        let status = self.status_under(lease);
        let is_held = status == EntryStatus::Held;
        let Some(before) = self.set_status(&entry.holder, status, Some(&entry)) else {
            // The application released the entry while the request was in flight.
            self.add_stray(entry.holder, entry.token);
            return;
        };
        if is_held && before.status != EntryStatus::Held {
            self.events.push(ClientEvent::Restored(Box::new(entry)));
        }
    }

    /// Returns whether a listed membership belongs to a *later twin*: a process that joined as the
    /// same member after this client. Rejoining would take the membership from that twin, which
    /// would then take it back.
    pub fn is_later_twin(&self, listed: &Entry, current: &LeaseId) -> bool {
        // A membership without a lease has no process that could yield, and would never expire.
        let Some(lease) = &listed.lease else { return false };
        if lease == current || self.is_previous_lease(lease) {
            return false;
        }

        // An older fencing token belongs to an earlier twin, which is dead or will yield to this
        // client. In `cp`, a later twin inherits this client's fencing token, so a tie counts.
        match self.entries.get(&listed.holder) {
            Some(binding) => listed.token >= binding.state.borrow().token,
            None => true,
        }
    }

    /// Returns this client's last fencing token for a missing name that has another owner now.
    ///
    /// The old grant may still exist. When a partition heals, it could win against the new owner,
    /// and then both owners would stop. Returns `None` if the owner is the same, because deleting
    /// by that token would delete both grants.
    pub fn abandoned_grant(&self, name: &Holder, current: &Entry) -> Option<Token> {
        if !self.missing.contains(name) || current.holder == *name {
            return None;
        }
        Some(self.entries[name].state.borrow().token)
    }

    /// Records that a missing name could not be registered again, because it has another owner.
    /// `stray` is the abandoned grant, if it could not be deleted yet.
    pub fn lose_to_new_owner(&mut self, name: &Holder, current: Entry, stray: Option<Token>) {
        if !self.missing.contains(name) {
            return;
        }
        if let Some(token) = stray {
            self.add_stray(name.clone(), token);
        }
        self.lose(name, NameLoss::Taken { was: name.clone(), current });
    }

    /// Records that a twin has a missing membership. The repair checks again after each keep-alive,
    /// so only the first time is reported.
    pub fn leave_to_twin(&mut self, member: &Holder) {
        if !self.missing.contains(member) {
            return;
        }
        let before = self.set_status(member, EntryStatus::Twin, None);
        if before.is_some_and(|before| before.status != EntryStatus::Twin) {
            self.events.push(ClientEvent::Twin(member.clone()));
        }
    }
}

/// Outdated metadata, whose last update was lost with an `ap` server (protocol H11).
impl Bindings {
    /// Returns whether the last keep-alive suggests outdated metadata, and then forgets its digest.
    pub fn take_meta_mismatch(&mut self) -> bool {
        let Some(reported) = self.reported_meta.take() else { return false };
        let digests = DigestPair { server: reported, client: self.meta_digest };
        let is_checked = self.checked_meta == Some(digests);
        let may_need_repair =
            !self.tokens.is_empty() || !self.abandoned.is_empty() || !self.deleted.is_empty();
        digests.server != digests.client && !is_checked && may_need_repair
    }

    /// Compares all entries that a server lists for the lease with what was last written.
    /// Returns those whose metadata is outdated, and those that [must go](Self::must_delete).
    pub fn compare_meta(&mut self, listed: &[Entry]) -> Vec<Entry> {
        let mut outdated = Vec::new();
        for entry in listed {
            match self.action_if_held(&entry.holder) {
                Some(Action::Register { meta, .. } | Action::Join { meta, .. })
                    if meta == entry.meta =>
                {
                    if self.is_second_grant(entry) {
                        continue;
                    }
                    // The metadata is right, so adopt the revision to make the digests agree.
                    self.set_status(&entry.holder, EntryStatus::Held, Some(entry));
                }
                // A join has no condition, so it could bring back a member that must not rejoin.
                Some(Action::Join { .. }) if !self.members_rejoin => {}
                Some(_) => outdated.push(entry.clone()),
                None if self.must_delete(entry) => outdated.push(entry.clone()),
                None => {}
            }
        }

        let digests = DigestPair {
            server: listed.iter().map(|entry| &entry.revision).collect(),
            client: self.meta_digest,
        };
        self.checked_meta = if outdated.is_empty() { Some(digests) } else { None };
        outdated
    }

    /// Returns the last command for an entry, if it is still held.
    pub fn action_if_held(&self, holder: &Holder) -> Option<Action> {
        let binding = self.entries.get(holder)?;
        (binding.state.borrow().status == EntryStatus::Held).then(|| binding.action.clone())
    }

    /// Returns whether an entry is held with another fencing token than this grant's. In `ap`, an
    /// abandoned attempt makes such a grant at a server that has not seen the retry yet.
    pub fn is_second_grant(&self, grant: &Entry) -> bool {
        !self.tokens.contains_key(&grant.token) && self.action_if_held(&grant.holder).is_some()
    }
}

/// Abandoned attempts, which a server may receive at any later time (protocol C6).
impl Bindings {
    pub fn add_abandoned(&mut self, holder: &Holder) {
        // The last comparison may have passed over a grant of this attempt.
        self.checked_meta = None;

        self.abandoned.retain(|abandoned| abandoned != holder);
        if self.abandoned.len() == ABANDONED_MAX {
            self.abandoned.pop_front();
        }
        self.abandoned.push_back(holder.clone());
    }

    /// Forgets all entries with abandoned attempts, and returns the latest.
    pub fn take_abandoned(&mut self) -> Option<Holder> {
        std::mem::take(&mut self.abandoned).pop_back()
    }

    /// Returns whether a grant of this entry under the lease can only be from an abandoned attempt.
    pub fn is_unwanted(&self, holder: &Holder) -> bool {
        !self.entries.contains_key(holder) && self.abandoned.contains(holder)
    }
}

/// Strays, which the repair deletes.
impl Bindings {
    /// Records the deletion of a grant, so that it is repeated if a server still lists the grant.
    pub fn add_deleted(&mut self, token: Token) {
        // The last comparison may have passed over this grant.
        self.checked_meta = None;

        if self.deleted.len() == DELETED_MAX {
            self.deleted.pop_front();
        }
        self.deleted.push_back(token);
    }

    /// Returns whether a listed grant is from an abandoned attempt, or has survived its deletion.
    pub fn must_delete(&self, grant: &Entry) -> bool {
        let is_bound = self.entries.contains_key(&grant.holder);
        self.is_unwanted(&grant.holder) || (!is_bound && self.deleted.contains(&grant.token))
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
        let Some(tokens) = self.strays.get_mut(holder) else { return };
        tokens.remove(&token);
        if tokens.is_empty() {
            self.strays.remove(holder);
        }
    }
}

/// The digests that a server and this client have computed for the same lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DigestPair {
    pub server: TokenDigest,
    pub client: TokenDigest,
}

/// A keep-alive's reason for not confirming a fencing token.
enum Absence<'a> {
    /// `ap`: the name was granted twice, and the other grant has won.
    Conflict(&'a ConflictRecord),
    /// The grant was deleted.
    Ended,
    /// `ap`: the server neither has the grant, nor knows that it was deleted.
    Unconfirmed,
}
