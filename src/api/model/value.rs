//! Values: names that store data, and that any writer may edit without reading them first
//! (protocol C27).
//!
//! A value's owner is `STEM:DIGEST`, or `LEASE:DIGEST` while a lease locks it. The writers agree on
//! the stem, and the digest identifies the content. No edit touches a name with another kind of
//! owner, such as an ordinary lock.

use super::entry::{Counters, Entry, Holder};
use super::ident::{LeaseId, Owner};

/// The number of hexadecimal digits of a digest.
pub const DIGEST_LEN: usize = 32;

/// The change that the registration of a value asks for, by its owner and lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Edit<'a> {
    /// `STEM:DIGEST` without a lease. The value keeps its lease, if it has one.
    Set,
    /// `LEASE:DIGEST` with that lease.
    Lock(&'a LeaseId),
    /// `STEM:DIGEST` with the lease that is to give the value up.
    Unlock(&'a LeaseId),
}

impl<'a> Edit<'a> {
    /// Returns the edit and its digest, or `None` if the owner has none of the three forms.
    pub fn of(
        stem: &Owner,
        owner: &'a Owner,
        lease: Option<&'a LeaseId>,
    ) -> Option<(Self, &'a str)> {
        if let Some(lease) = lease
            && let Some(digest) = digest_after(lease.as_str(), owner)
        {
            return Some((Self::Lock(lease), digest));
        }
        Some((lease.map_or(Self::Set, Self::Unlock), digest_after(stem.as_str(), owner)?))
    }
}

impl Entry {
    /// Returns whether this is a value with this stem, even one that was deleted.
    pub fn is_value(&self, stem: &str) -> bool {
        let Holder::Owner(_, owner) = &self.holder else { return false };
        let writer = self.lease.as_ref().map_or(stem, LeaseId::as_str);
        digest_after(writer, owner).is_some() || self.is_deleted_value()
    }

    /// Returns whether this is what a deleted value leaves behind while its lease lingers.
    pub fn is_deleted_value(&self) -> bool {
        self.counters.as_deref() == Some(&Counters::DELETED)
    }
}

fn digest_after<'a>(writer: &str, owner: &'a Owner) -> Option<&'a str> {
    let digest = owner.as_str().strip_prefix(writer)?.strip_prefix(':')?;
    let is_digest = digest.len() == DIGEST_LEN && digest.bytes().all(|it| it.is_ascii_hexdigit());
    is_digest.then_some(digest)
}
