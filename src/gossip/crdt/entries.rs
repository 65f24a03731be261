//! The grants of one key, and the entry that this node shows for it.

use std::sync::Arc;

use quorate_api::{ApToken, Entry, Holder, Revision, Token};

use super::operation::{CurrentGrant, Grant};
use super::version_vector::{OpId, Stamp};
use super::visibility::Visibility;

/// All grants of one name, or of one member of one group, in the order in which they arrived.
#[derive(Clone, Debug, Default)]
pub struct GrantSlot {
    pub(super) held: Vec<CurrentGrant>,
    /// The entry that totals and watchers know. It lags behind lookups while a large lease is
    /// recounted.
    counted: Option<CountedEntry>,
}

/// The places in a slot of the grants that an entry is made of.
#[derive(Clone, Copy, Debug)]
struct CountedEntry {
    best: u32,
    /// The grant that has the latest meta.
    newest: u32,
}

impl GrantSlot {
    pub fn all(&self) -> &[CurrentGrant] {
        &self.held
    }

    /// Returns the best-ranked grant that counts.
    pub fn shown(&self, visibility: &Visibility) -> Option<&CurrentGrant> {
        match &self.held[..] {
            [only] => visibility.counts(&only.grant).then_some(only),
            all => visibility.best(all.iter().filter(|held| visibility.counts(&held.grant))),
        }
    }

    /// Returns the best-ranked hidden grant of another holder.
    pub fn hidden(&self, visibility: &Visibility, holder: &Holder) -> Option<&CurrentGrant> {
        let is_hidden =
            |held: &&CurrentGrant| visibility.hides(&held.grant) && held.grant.holder != *holder;
        visibility.best(self.held.iter().filter(is_hidden))
    }

    pub(super) fn counted(&self) -> Option<&CurrentGrant> {
        Some(&self.held[self.counted?.best as usize])
    }

    /// Returns the entry that the events so far have led to.
    pub fn counted_entry(&self) -> Option<Entry> {
        let CountedEntry { best, newest } = self.counted?;
        Some(entry(&self.held[best as usize], &self.held[newest as usize]))
    }

    /// Makes the entry that is shown now the counted one.
    pub(super) fn recount(&mut self, visibility: &Visibility) {
        let place = |grant: &CurrentGrant| {
            self.held
                .iter()
                .position(|held| held.grant.id == grant.grant.id)
                .expect("it is of this slot") as u32
        };
        let shown = ShownEntry::of(self, visibility);
        self.counted = shown
            .map(|shown| CountedEntry { best: place(shown.best), newest: place(shown.newest()) });
    }

    /// Returns the grants with a lease, but for those behind another holder's counted grant.
    pub(super) fn unbeaten(&self) -> Vec<Arc<Grant>> {
        let winner = self.counted().map(|held| &held.grant.holder);
        let leased = self.held.iter().map(|held| &held.grant).filter(|grant| grant.lease.is_some());
        leased
            .filter(|grant| winner.is_none_or(|winner| *winner == grant.holder))
            .cloned()
            .collect()
    }

    pub(super) fn is_contested(&self) -> bool {
        self.held.len() > 1
            && self.held[1..].iter().any(|held| held.grant.holder != self.held[0].grant.holder)
    }
}

/// The entry that a node shows for a key, and the grants that it is made of.
pub struct ShownEntry<'a> {
    /// The best-ranked grant that counts.
    pub best: &'a CurrentGrant,
    /// All grants of the same holder that count: one holder twice is no conflict (protocol A7).
    pub siblings: Vec<&'a CurrentGrant>,
    /// True if the entry is shown only to callers that ask for hidden ones.
    pub hidden: bool,
}

impl<'a> ShownEntry<'a> {
    pub fn of(slot: &'a GrantSlot, visibility: &Visibility) -> Option<Self> {
        let best = slot.shown(visibility)?;
        let is_sibling = |held: &&CurrentGrant| {
            held.grant.holder == best.grant.holder && visibility.counts(&held.grant)
        };
        let siblings = match slot.all() {
            [only] => vec![only],
            all => all.iter().filter(is_sibling).collect(),
        };
        Some(Self { best, siblings, hidden: false })
    }

    /// Returns the best-ranked hidden grant, with the others of its holder.
    pub fn of_hidden(slot: &'a GrantSlot, visibility: &Visibility) -> Option<Self> {
        let hidden = || slot.all().iter().filter(|held| visibility.hides(&held.grant));
        let best = visibility.best(hidden())?;
        let siblings = hidden().filter(|held| held.grant.holder == best.grant.holder).collect();
        Some(Self { best, siblings, hidden: true })
    }

    /// Returns when the entry last changed.
    pub fn changed(&self) -> Stamp {
        self.newest().changed()
    }

    fn newest(&self) -> &'a CurrentGrant {
        self.siblings.iter().copied().max_by_key(|held| held.changed()).unwrap_or(self.best)
    }

    pub fn entry(&self) -> Entry {
        Entry { hidden: self.hidden, ..entry(self.best, self.newest()) }
    }

    /// Returns whether one of the holder's grants has this token.
    pub fn has(&self, token: &ApToken) -> bool {
        self.siblings.iter().any(|held| held.grant.token() == *token)
    }

    /// Returns whether one of the holder's grants took over the grant of this token: a retried
    /// hand-over still names that one.
    pub fn has_taken(&self, token: &ApToken) -> bool {
        let id = OpId::of(token);
        self.siblings.iter().any(|held| held.grant.takes.contains(&id))
    }
}

/// Returns a grant as an entry, whatever else its key has.
pub fn of_grant(held: &CurrentGrant) -> Entry {
    entry(held, held)
}

/// Returns the entry of a grant, with the meta of the newest grant of its holder.
fn entry(CurrentGrant { grant, .. }: &CurrentGrant, newest: &CurrentGrant) -> Entry {
    Entry {
        holder: grant.holder.clone(),
        meta: newest.meta().clone(),
        lease: grant.lease.clone(),
        token: Token::Ap(grant.token()),
        revision: revision(newest.changed()),
        node: grant.id.run.node,
        since: grant.since,
        hidden: false,
    }
}

/// Returns an entry's revision, which names the operation that changed the entry last.
pub fn revision(stamp: Stamp) -> Revision {
    Revision::Ap(stamp.id.token(stamp.hlc).text().into())
}
