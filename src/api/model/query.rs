//! Queries, their results, and the pagination of lists.
//!
//! A list can be too long for one response, so a client reads it in pages, ordered by key. Each
//! result has a *cursor*, `next`, which the client passes as `after` to get the following page.
//! With the names a, b and c, and a limit of 2:
//!
//! | `after` | items | `next` |
//! |---|---|---|
//! | `None` | a, b | `Some("b")` |
//! | `Some("b")` | c | `None` |
//!
//! The work for one page is bounded, so a page may be short or even empty (see [`truncate_page`]).
//! Only a `next` of `None` means that the list has ended.
//!
//! The JSON of the results is in `wire/body.rs` and `wire/lease.rs`.

use std::borrow::Borrow;
use std::ops::Bound::{self, Excluded, Included, Unbounded};

use super::entry::Entry;
use super::ident::{CredentialName, Group, LeaseId, Member, Name, NodeId};
use super::lease::{LeaseInfo, LeaseStatus};
use super::outcome::Rejection;
use super::token::Token;

/// Maximum number of items on a page.
pub const PAGE_LIMIT_MAX: usize = 1_000;
/// Default number of items on a page.
pub const PAGE_LIMIT_DEFAULT: usize = 100;
/// Maximum number of keys scanned for one page. If few of them match, the page is short.
pub const PAGE_KEYS_MAX: usize = 10_000;
/// A page ends when the metadata of its entries reaches this many bytes.
pub const PAGE_BYTES_MAX: usize = 1 << 20;

/// A read-only request to a registry.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum Query {
    /// The owner of a name. If a fencing token is given, it must match the current grant.
    Whereis { name: Name, token: Option<Token> },
    /// The registered names with their owners, in byte order.
    Names { page: Page },
    /// One member of a group. If a fencing token is given, it must match the current membership.
    Membership { group: Group, member: Member, token: Option<Token> },
    /// The members of a group, or only those that joined at one node. The list of an unknown group
    /// is empty.
    Members { group: Group, page: Page, node: Option<NodeId> },
    /// The non-empty groups with their numbers of members, in byte order.
    Groups { page: Page },
    /// A live lease with a page of its entries: names first, then memberships. Because this list
    /// mixes two kinds of keys, `page.after` is not a plain key, but a string from
    /// [`cursor`](super::lease::cursor).
    Lease { lease: LeaseId, page: Page },
    /// The live leases in byte order of their ids. If `of` is given, only the leases that this
    /// credential created.
    Leases { page: Page, of: Option<CredentialName> },
}

impl Query {
    /// Returns the page that is asked for, or `None` if the result is not a list.
    pub fn page_mut(&mut self) -> Option<&mut Page> {
        match self {
            Query::Names { page }
            | Query::Members { page, .. }
            | Query::Groups { page }
            | Query::Lease { page, .. }
            | Query::Leases { page, .. } => Some(page),
            Query::Whereis { .. } | Query::Membership { .. } => None,
        }
    }
}

/// A part of a list, in byte order of the keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// Only keys that begin with this prefix, which may be empty.
    pub prefix: String,
    /// Only keys greater than this one.
    pub after: Option<String>,
    /// The maximum number of items, from 1 to [`PAGE_LIMIT_MAX`].
    pub limit: usize,
}

impl Page {
    /// Returns the items of a map that match `prefix` and `after`. Does not apply `limit`. `range`
    /// returns the map's items between two bounds, in order.
    pub fn of<'a, K: Borrow<str> + 'a, V: 'a, I: Iterator<Item = (&'a K, &'a V)>>(
        &'a self,
        range: impl FnOnce((Bound<&'a str>, Bound<&'a str>)) -> I,
    ) -> impl Iterator<Item = (&'a K, &'a V)> {
        let prefix = self.prefix.as_str();
        let start = match self.after.as_deref() {
            Some(after) if after >= prefix => Excluded(after),
            Some(_) | None => Included(prefix),
        };

        // The keys with a common prefix are adjacent, so the first other key ends the list.
        range((start, Unbounded)).take_while(move |(key, _)| (*key).borrow().starts_with(prefix))
    }
}

impl Default for Page {
    fn default() -> Self {
        Self { prefix: String::new(), after: None, limit: PAGE_LIMIT_DEFAULT }
    }
}

/// Returns the items of one page, and the cursor of the next page if there may be one. `list`
/// yields every key that is scanned. The item is `None` if the caller has filtered the key out, for
/// example because the member joined at another node.
///
/// A page ends at `limit` items, at [`PAGE_BYTES_MAX`] bytes as measured by `meta_len`, or after
/// [`PAGE_KEYS_MAX`] keys, whichever comes first.
pub fn truncate_page<K: ToString, T>(
    list: impl Iterator<Item = (K, Option<T>)>,
    limit: usize,
    meta_len: impl Fn(&T) -> usize,
) -> (Vec<T>, Option<String>) {
    let mut items = Vec::new();
    let mut meta_bytes = 0;
    let mut last_scanned: Option<K> = None;

    for (scanned, (key, item)) in list.enumerate() {
        // A full page ends only when another item turns up. If the remaining keys are all filtered
        // out, the client is spared a request for an empty page.
        let is_full = items.len() == limit || meta_bytes >= PAGE_BYTES_MAX;
        if scanned == PAGE_KEYS_MAX || (is_full && item.is_some()) {
            return (items, last_scanned.map(|key| key.to_string()));
        }

        if let Some(item) = item {
            meta_bytes += meta_len(&item);
            items.push(item);
        }

        // Keys that are filtered out advance the cursor too, so that even an empty page makes
        // progress.
        last_scanned = Some(key);
    }

    (items, None)
}

/// The result of a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum QueryResult {
    /// The registration or membership that a lookup found.
    Entry(Entry),
    /// One page of entries, and the `after` of the next page. A page before the last one may be
    /// short or empty.
    Entries { entries: Vec<Entry>, next: Option<String> },
    /// One page of groups, and the `after` of the next page.
    Groups { groups: Vec<GroupCount>, next: Option<String> },
    /// A live lease with one page of its entries.
    Lease(LeaseStatus),
    /// One page of live leases, and the `after` of the next page.
    Leases { leases: Vec<LeaseInfo>, next: Option<String> },
    /// There is no such entry, or the fencing token is not current.
    Rejected(Rejection),
}

impl QueryResult {
    /// Returns one page of a list of entries, as [`truncate_page`] does.
    pub fn entries<K: ToString>(
        list: impl Iterator<Item = (K, Option<Entry>)>,
        limit: usize,
    ) -> Self {
        let (entries, next) = truncate_page(list, limit, |entry| entry.meta.size());
        Self::Entries { entries, next }
    }

    /// Returns the `after` of the next page, or `None` at the end.
    pub fn next(&self) -> Option<&str> {
        match self {
            Self::Entries { next, .. }
            | Self::Groups { next, .. }
            | Self::Lease(LeaseStatus { next, .. })
            | Self::Leases { next, .. } => next.as_deref(),
            Self::Entry(_) | Self::Rejected(_) => None,
        }
    }

    /// Appends the next page of the same list. All other fields, such as `next`, are taken from
    /// the later page.
    pub fn followed_by(self, later: Self) -> Self {
        match (self, later) {
            (Self::Entries { mut entries, .. }, Self::Entries { entries: rest, next }) => {
                entries.extend(rest);
                Self::Entries { entries, next }
            }
            (Self::Groups { mut groups, .. }, Self::Groups { groups: rest, next }) => {
                groups.extend(rest);
                Self::Groups { groups, next }
            }
            (Self::Leases { mut leases, .. }, Self::Leases { leases: rest, next }) => {
                leases.extend(rest);
                Self::Leases { leases, next }
            }
            (Self::Lease(LeaseStatus { mut entries, .. }), Self::Lease(later)) => {
                entries.extend(later.entries);
                Self::Lease(LeaseStatus { entries, ..later })
            }

            // The later page was rejected, for example because the lease expired between the two
            // requests. The rejection replaces the partial list.
            (_, later) => later,
        }
    }
}

/// A group and the number of its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupCount {
    /// The name of the group.
    pub group: Group,
    /// The number of members, at least 1.
    pub count: u64,
}
