//! The grants of one key, and the entry that this node shows for it.
//!
//! Clients see at most one *entry* for each key (a name, or a member of a group). A key can have
//! several *grants* (registrations), for example from both sides of a partition. A grant is
//! *active* if it has no lease or its lease is live, and the active grant with the best
//! [rank](super::rank) wins. Other active grants of the same holder are its *siblings*, and merge
//! into the same entry:
//!
//! | grant, best first | owner | lease  | last change | role in the entry                     |
//! |-------------------|-------|--------|-------------|---------------------------------------|
//! | 1                 | carol | hidden | 10:00       | none, because it is inactive          |
//! | 2                 | alice | live   | 10:01       | provides the owner, lease and token   |
//! | 3                 | bob   | live   | 10:02       | none, because it has lost to grant 2  |
//! | 4                 | alice | live   | 10:03       | sibling, provides the latest metadata |

use std::sync::Arc;

use quorate_api::{ApToken, Entry, Holder, Revision, Token};

use super::operation::{CurrentGrant, Grant};
use super::version_vector::{OpId, Stamp};
use super::visibility::Visibility;

/// All grants of one name, or of one member of one group, in the order in which they arrived.
///
/// `counted` refers to `grants` by index, so [`GrantSlot::recount`] must follow every change to
/// `grants`. Otherwise events would describe the wrong grant.
#[derive(Clone, Debug, Default)]
pub struct GrantSlot {
    /// Shared, because a change after a [`View`](crate::View) copies the neighbouring slots.
    pub(super) grants: Arc<[CurrentGrant]>,
    /// The *counted* entry, which totals and watch events reflect. When a large lease changes its
    /// state, its slots are updated in batches, and meanwhile this entry lags behind lookups.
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

/// A grant that is part of its lease's digests.
#[derive(PartialEq, Eq)]
pub(super) struct DigestedGrant {
    pub grant: Arc<Grant>,
    /// The stamp of the grant's last change, which determines its revision.
    pub changed: Stamp,
}

impl GrantSlot {
    pub fn all(&self) -> &[CurrentGrant] {
        &self.grants
    }

    /// Returns the best-ranked active grant.
    pub fn shown(&self, visibility: &Visibility) -> Option<&CurrentGrant> {
        match &self.grants[..] {
            [only] => visibility.is_active(&only.grant).then_some(only),
            all => {
                visibility.best(all.iter().filter(|current| visibility.is_active(&current.grant)))
            }
        }
    }

    /// Returns the best-ranked grant that has a hidden lease and does not belong to `holder`.
    pub fn hidden(&self, visibility: &Visibility, holder: &Holder) -> Option<&CurrentGrant> {
        let is_hidden = |current: &&CurrentGrant| {
            visibility.is_hidden(&current.grant) && current.grant.holder != *holder
        };
        visibility.best(self.grants.iter().filter(is_hidden))
    }

    /// Returns the best grant of the counted entry.
    pub(super) fn counted(&self) -> Option<&CurrentGrant> {
        Some(&self.grants[self.counted?.best as usize])
    }

    /// Returns the counted entry, which is the one that the events so far describe.
    pub fn counted_entry(&self) -> Option<Entry> {
        let CountedEntry { best, newest } = self.counted?;
        Some(build_entry(&self.grants[best as usize], &self.grants[newest as usize]))
    }

    /// Makes the counted entry match the one that lookups show.
    pub(super) fn recount(&mut self, visibility: &Visibility) {
        self.counted = ShownEntry::of(self, visibility).map(|shown| CountedEntry {
            best: self.index_of(shown.best),
            newest: self.index_of(shown.newest()),
        });
    }

    fn index_of(&self, wanted: &CurrentGrant) -> u32 {
        let index = self.grants.iter().position(|current| current.grant.id == wanted.grant.id);
        index.expect("the grant is in this slot") as u32
    }

    /// Returns the grants that belong in the digests of their leases. If the key has a counted
    /// entry, the grants of other holders are omitted, so that their clients notice that they have
    /// lost.
    pub(super) fn digested(&self) -> Vec<DigestedGrant> {
        let winner = self.counted().map(|current| &current.grant.holder);
        self.grants
            .iter()
            .filter(|current| current.grant.lease.is_some())
            .filter(|current| winner.is_none_or(|winner| *winner == current.grant.holder))
            .map(|current| DigestedGrant {
                grant: Arc::clone(&current.grant),
                changed: current.changed(),
            })
            .collect()
    }

    /// Returns whether the slot has grants of different holders or leases, whether they are active
    /// or not.
    pub(super) fn is_contested(&self) -> bool {
        let Some((first, others)) = self.grants.split_first() else { return false };
        others.iter().any(|current| {
            current.grant.holder != first.grant.holder || current.grant.lease != first.grant.lease
        })
    }
}

/// The entry that a node shows for a key, and the grants that it is made of.
pub struct ShownEntry<'a> {
    /// The best-ranked active grant.
    pub best: &'a CurrentGrant,
    /// All grants that make up the entry, including `best`. Grants of the same holder are listed
    /// together (protocol A7).
    pub siblings: Vec<&'a CurrentGrant>,
    /// True if the grants have hidden leases, so that a client has to ask for hidden entries.
    pub hidden: bool,
}

impl<'a> ShownEntry<'a> {
    /// Returns the entry that is shown for a slot, or `None` if none of its grants is active.
    pub fn of(slot: &'a GrantSlot, visibility: &Visibility) -> Option<Self> {
        let best = slot.shown(visibility)?;

        let is_sibling = |current: &&CurrentGrant| {
            current.grant.holder == best.grant.holder && visibility.is_active(&current.grant)
        };
        let siblings = match slot.all() {
            [only] => vec![only],
            all => all.iter().filter(is_sibling).collect(),
        };

        Some(Self { best, siblings, hidden: false })
    }

    /// Returns the best-ranked hidden grant, along with its holder's other hidden grants.
    pub fn of_hidden(slot: &'a GrantSlot, visibility: &Visibility) -> Option<Self> {
        let hidden = || slot.all().iter().filter(|current| visibility.is_hidden(&current.grant));
        let best = visibility.best(hidden())?;
        let siblings =
            hidden().filter(|current| current.grant.holder == best.grant.holder).collect();
        Some(Self { best, siblings, hidden: true })
    }

    /// Returns the grant that has changed last, whose metadata is shown.
    pub fn newest(&self) -> &'a CurrentGrant {
        self.siblings.iter().copied().max_by_key(|current| current.changed()).unwrap_or(self.best)
    }

    pub fn entry(&self) -> Entry {
        Entry { hidden: self.hidden, ..build_entry(self.best, self.newest()) }
    }

    /// Returns whether one of the holder's grants has this fencing token.
    pub fn has(&self, token: &ApToken) -> bool {
        self.siblings.iter().any(|current| current.grant.token() == *token)
    }

    /// Returns whether one of the holder's grants took over the grant with this fencing token. A
    /// retried handover still carries the old token.
    pub fn has_taken(&self, token: &ApToken) -> bool {
        let id = OpId::of(token);
        self.siblings.iter().any(|current| current.grant.takes.contains(&id))
    }
}

/// Converts a grant to an entry, ignoring any other grants of its key.
pub fn of_grant(current: &CurrentGrant) -> Entry {
    build_entry(current, current)
}

/// Returns the entry of a grant, with the metadata of its holder's most recently changed grant.
fn build_entry(best: &CurrentGrant, newest: &CurrentGrant) -> Entry {
    let grant = &best.grant;
    Entry {
        holder: grant.holder.clone(),
        meta: newest.meta().clone(),
        lease: grant.lease.clone(),
        token: Token::Ap(grant.token()),
        revision: revision(newest.changed()),
        node: grant.id.incarnation.node,
        since: grant.since,
        hidden: false,
        lingering: false,
        counters: None,
    }
}

/// Returns an entry's revision, which names the operation that changed the entry last.
pub fn revision(stamp: Stamp) -> Revision {
    Revision::Ap(stamp.id.token(stamp.hlc).text().into())
}
