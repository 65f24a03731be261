//! The grants that are bound to one lease, and their digests.
//!
//! A client can lose an entry while its lease is live, for example through a takeover. To let it
//! notice, each keep-alive response carries *digests*: hashes of the set of entries that the lease
//! holds on this node. The client compares them with digests of what it believes it holds. A lease
//! can have very many grants, so the digests are updated with each change, not for each response.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use quorate_api::{Holder, Meta, Token, TokenDigest, UnixMillis, lease};

use super::entries::revision;
use super::operation::Grant;
use super::version_vector::{Incarnation, OpId, Stamp};

/// The grants that are bound to one lease.
#[derive(Clone, Debug, Default)]
pub(super) struct BoundGrants {
    pub all: BTreeSet<BoundGrant>,
    pub digests: LeaseDigests,
}

impl BoundGrants {
    /// Returns the ids of the grants after the entry that a client's page cursor names.
    pub fn ids_after(&self, cursor: Option<&str>) -> impl Iterator<Item = OpId> {
        // Seek close to the cursor, so that a late page of a large lease needs no long scan.
        let first = cursor.and_then(lease::first_after).map(BoundGrant::before);
        let start = first.as_ref().map_or(Bound::Unbounded, Bound::Included);

        self.all
            .range((start, Bound::Unbounded))
            .skip_while(move |bound| !is_after_cursor(&bound.0.holder, cursor))
            .map(|bound| bound.0.id)
    }
}

/// Returns whether a holder is listed after a cursor. A missing or malformed cursor skips nothing.
fn is_after_cursor(holder: &Holder, cursor: Option<&str>) -> bool {
    let Some(cursor) = cursor else { return true };
    lease::is_after(holder, cursor).unwrap_or(true)
}

/// The digests of a lease's grants, except those that have lost to another owner's grant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseDigests {
    /// The digest of the fencing tokens, which reveals a lost entry (protocol H1).
    pub tokens: TokenDigest,
    /// The digest of the revisions, which reveals a lost metadata change (protocol H11).
    pub revisions: TokenDigest,
}

impl LeaseDigests {
    /// Adds a grant that is not in the digests, or removes one that is. `changed` is the stamp of
    /// the grant's last change.
    pub(super) fn toggle(&mut self, grant: &Grant, changed: Stamp) {
        let of_token = TokenDigest::from_iter([Token::Ap(grant.token())]);
        self.tokens.toggle_all(of_token);

        // The first revision of a grant has the text of its fencing token, so the hash is reused.
        if changed.id == grant.id && changed.hlc == grant.hlc {
            self.revisions.toggle_all(of_token);
        } else {
            self.revisions.toggle(revision(changed));
        }
    }
}

/// A grant in the index of its lease, ordered as the lease's entries are listed.
///
/// It points to the grant instead of copying its key, to save memory. Most leases have only one
/// grant, but even then a `BTreeSet` allocates a whole tree node, with space for eleven items.
#[derive(Clone, Debug)]
pub(super) struct BoundGrant(pub Arc<Grant>);

impl BoundGrant {
    /// Returns a dummy grant that sorts before all grants of this holder, to start a range with.
    fn before(holder: Holder) -> Self {
        Self(Arc::new(Grant {
            id: OpId { incarnation: Incarnation { node: 0, bits: 0 }, number: 0 },
            hlc: 0,
            lineage: None,
            holder,
            lease: None,
            meta: Meta::empty(),
            since: UnixMillis(0),
            takes: Vec::new(),
        }))
    }
}

impl Ord for BoundGrant {
    fn cmp(&self, other: &Self) -> Ordering {
        (&self.0.holder, self.0.id).cmp(&(&other.0.holder, other.0.id))
    }
}

impl PartialOrd for BoundGrant {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for BoundGrant {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for BoundGrant {}
