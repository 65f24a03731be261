//! The grants of one key, and the entry that this node shows for it.

use std::sync::Arc;

use quorate_api::{ApToken, Entry, Holder, Revision, Token};

use super::operation::{CurrentGrant, Grant};
use super::version_vector::{OpId, Stamp};
use super::visibility::Visibility;

/// All grants of one name, or of one member of one group, in the order in which they arrived.
///
/// A key has several grants if it was registered concurrently, for example on both sides of a
/// partition, or while an earlier grant was inactive. Lookups show only the best active grant.
///
/// `counted` refers to `held` by index, so [`GrantSlot::recount`] must follow every change to
/// `held`. Otherwise events would describe the wrong grant.
#[derive(Clone, Debug, Default)]
pub struct GrantSlot {
    pub(super) held: Vec<CurrentGrant>,
    /// The entry that totals and watch events currently reflect. It lags behind lookups while a
    /// large lease is being recounted.
    counted: Option<CountedEntry>,
}

/// The indexes, within a slot, of the grants that make up an entry.
#[derive(Clone, Copy, Debug)]
struct CountedEntry {
    /// The best-ranked active grant, which provides the holder, lease and fencing token.
    best: u32,
    /// The grant that has the latest metadata.
    newest: u32,
}

impl GrantSlot {
    pub fn all(&self) -> &[CurrentGrant] {
        &self.held
    }

    /// Returns the best-ranked active grant.
    pub fn shown(&self, visibility: &Visibility) -> Option<&CurrentGrant> {
        match &self.held[..] {
            [only] => visibility.is_active(&only.grant).then_some(only),
            all => visibility.best(all.iter().filter(|held| visibility.is_active(&held.grant))),
        }
    }

    /// Returns the best-ranked hidden grant of another holder.
    pub fn hidden(&self, visibility: &Visibility, holder: &Holder) -> Option<&CurrentGrant> {
        let is_hidden =
            |held: &&CurrentGrant| visibility.hides(&held.grant) && held.grant.holder != *holder;
        visibility.best(self.held.iter().filter(is_hidden))
    }

    /// Returns the grant that totals and events currently treat as the visible one.
    pub(super) fn counted(&self) -> Option<&CurrentGrant> {
        Some(&self.held[self.counted?.best as usize])
    }

    /// Returns the entry as the events so far describe it.
    pub fn counted_entry(&self) -> Option<Entry> {
        let CountedEntry { best, newest } = self.counted?;
        Some(entry(&self.held[best as usize], &self.held[newest as usize]))
    }

    /// Updates the counted entry to the currently visible one.
    pub(super) fn recount(&mut self, visibility: &Visibility) {
        self.counted = ShownEntry::of(self, visibility).map(|shown| CountedEntry {
            best: self.index_of(shown.best),
            newest: self.index_of(shown.newest()),
        });
    }

    fn index_of(&self, wanted: &CurrentGrant) -> u32 {
        let index = self.held.iter().position(|held| held.grant.id == wanted.grant.id);
        index.expect("the grant is in this slot") as u32
    }

    /// Returns the grants that have a lease, except those outranked by another holder's counted
    /// grant. Each comes with the stamp of its last change.
    pub(super) fn unbeaten(&self) -> Vec<(Arc<Grant>, Stamp)> {
        let winner = self.counted().map(|held| &held.grant.holder);
        self.held
            .iter()
            .filter(|held| held.grant.lease.is_some())
            .filter(|held| winner.is_none_or(|winner| *winner == held.grant.holder))
            .map(|held| (Arc::clone(&held.grant), held.changed()))
            .collect()
    }

    /// Returns whether the slot has grants of different holders, whether they are active or not.
    pub(super) fn is_contested(&self) -> bool {
        let Some((first, others)) = self.held.split_first() else { return false };
        others.iter().any(|held| held.grant.holder != first.grant.holder)
    }
}

/// The entry that a node shows for a key, and the grants that it is made of.
pub struct ShownEntry<'a> {
    /// The best-ranked active grant.
    pub best: &'a CurrentGrant,
    /// All active grants of the same holder. They do not conflict with each other (protocol A7).
    pub siblings: Vec<&'a CurrentGrant>,
    /// True if the entry is visible only to clients that ask for hidden entries.
    pub hidden: bool,
}

impl<'a> ShownEntry<'a> {
    /// Returns the visible entry of a slot, or `None` if none of its grants is active.
    pub fn of(slot: &'a GrantSlot, visibility: &Visibility) -> Option<Self> {
        let best = slot.shown(visibility)?;

        let is_sibling = |held: &&CurrentGrant| {
            held.grant.holder == best.grant.holder && visibility.is_active(&held.grant)
        };
        let siblings = match slot.all() {
            [only] => vec![only],
            all => all.iter().filter(is_sibling).collect(),
        };

        Some(Self { best, siblings, hidden: false })
    }

    /// Returns the best-ranked hidden grant, along with its holder's other hidden grants.
    pub fn of_hidden(slot: &'a GrantSlot, visibility: &Visibility) -> Option<Self> {
        let hidden = || slot.all().iter().filter(|held| visibility.hides(&held.grant));
        let best = visibility.best(hidden())?;
        let siblings = hidden().filter(|held| held.grant.holder == best.grant.holder).collect();
        Some(Self { best, siblings, hidden: true })
    }

    /// Returns the grant that has changed last, whose metadata is shown.
    pub fn newest(&self) -> &'a CurrentGrant {
        self.siblings.iter().copied().max_by_key(|held| held.changed()).unwrap_or(self.best)
    }

    pub fn entry(&self) -> Entry {
        Entry { hidden: self.hidden, ..entry(self.best, self.newest()) }
    }

    /// Returns whether one of the holder's grants has this fencing token.
    pub fn has(&self, token: &ApToken) -> bool {
        self.siblings.iter().any(|held| held.grant.token() == *token)
    }

    /// Returns whether one of the holder's grants took over the grant with this fencing token. A
    /// retried handover still carries the old token.
    pub fn has_taken(&self, token: &ApToken) -> bool {
        let id = OpId::of(token);
        self.siblings.iter().any(|held| held.grant.takes.contains(&id))
    }
}

/// Converts a grant to an entry, ignoring any other grants of its key.
pub fn of_grant(held: &CurrentGrant) -> Entry {
    entry(held, held)
}

/// Returns the entry of a grant, with the metadata of its holder's most recently changed grant.
fn entry(CurrentGrant { grant, .. }: &CurrentGrant, newest: &CurrentGrant) -> Entry {
    Entry {
        holder: grant.holder.clone(),
        meta: newest.meta().clone(),
        lease: grant.lease.clone(),
        token: Token::Ap(grant.token()),
        revision: revision(newest.changed()),
        node: grant.id.incarnation.node,
        since: grant.since,
        hidden: false,
    }
}

/// Returns an entry's revision, which names the operation that changed the entry last.
pub fn revision(stamp: Stamp) -> Revision {
    Revision::Ap(stamp.id.token(stamp.hlc).text().into())
}
