//! Read-only queries of the table: lookups of one entry, and lists that are read page by page.
//!
//! A large lease is deleted over several log commands, and is called *ending* meanwhile. Its
//! entries are still stored, but clients must not see them.
//!
//! A list could simply skip the rows that are hidden or filtered out, but one request might then
//! scan the whole table. So it passes them to [`truncate_page`] as `(key, None)`. Such a row counts
//! towards the number of keys that one page may scan, and the cursor moves past it.

use std::slice;

use quorate_api::{
    CredentialName, Entry, Group, GroupCount, Holder, LeaseId, LeaseStatus, Member, NodeId, Page,
    Query, QueryResult, Rejection, Token, lease, truncate_page,
};

use super::leases::Key;
use super::{Grant, GrantState, Table};

/// The parts of the table that a query returns beyond the ordinary ones.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueryScope {
    /// True to include hidden members, and leases that linger.
    pub hidden: bool,
    /// Whether to return large metadata. By default, only a lookup does.
    pub large_meta: Option<bool>,
}

impl Table {
    /// Evaluates an ordinary query.
    pub fn query(&self, query: &Query) -> QueryResult {
        self.query_in(query, QueryScope::default())
    }

    /// Evaluates a query. The table has no clock, so it reports a lease's full TTL as the remaining
    /// time.
    pub fn query_in(&self, query: &Query, scope: QueryScope) -> QueryResult {
        let QueryScope { hidden, large_meta } = scope;
        let mut result = match query {
            Query::Whereis { name, token } => lookup_result(self.name(name), *token),
            Query::Membership { group, member, token } => {
                lookup_result(self.member(group, member).filter(|it| hidden || !it.hidden), *token)
            }
            Query::Names { page } => self.list_names(page),
            Query::Members { group, page, node } => self.list_members(group, page, *node, hidden),
            Query::Groups { page } => self.list_groups(page, hidden),
            Query::Lease { lease, page } => self.lease_status(lease, page, hidden),
            Query::Leases { page, of } => self.list_leases(page, of.as_ref(), hidden),
        };

        // Large metadata has already counted towards the page, which bounds the work for it.
        let entries = match &mut result {
            QueryResult::Entry(entry) if large_meta == Some(false) => slice::from_mut(entry),
            QueryResult::Entries { entries, .. }
            | QueryResult::Lease(LeaseStatus { entries, .. })
                if large_meta != Some(true) =>
            {
                entries
            }
            QueryResult::Rejected(Rejection::TokenStale { current }) => current.as_mut_slice(),
            _ => &mut [],
        };
        entries.iter_mut().for_each(|entry| entry.meta.omit_if_large());
        result
    }

    fn list_names(&self, page: &Page) -> QueryResult {
        let rows = self.names.page(&[], page).map(|(name, (owner, grant))| {
            if !self.leases.is_visible(grant.lease.as_ref(), || Key::Name(name.clone())) {
                return (name, None);
            }
            (name.clone(), Some(grant.entry(Holder::Owner(name, owner))))
        });
        QueryResult::entries(rows, page.limit)
    }

    /// Lists the members of a group, optionally only those that joined through one node.
    fn list_members(
        &self,
        group: &Group,
        page: &Page,
        node: Option<NodeId>,
        hidden: bool,
    ) -> QueryResult {
        let rows = self.groups.members(group, page).map(|(member, grant)| {
            let is_wanted = node.is_none_or(|node| node == grant.node);
            if !is_wanted || !self.is_listed(group, &member, &grant, hidden) {
                return (member, None);
            }
            (member.clone(), Some(grant.entry(Holder::Member(group.clone(), member))))
        });
        QueryResult::entries(rows, page.limit)
    }

    pub(super) fn is_listed(
        &self,
        group: &Group,
        member: &Member,
        grant: &Grant,
        hidden: bool,
    ) -> bool {
        (hidden || grant.state == GrantState::Shown) && self.is_member_visible(group, member, grant)
    }

    /// Lists the groups that have visible members.
    fn list_groups(&self, page: &Page, hidden: bool) -> QueryResult {
        let rows = self.groups.sizes(page).map(|(group, size)| {
            // The stored size includes the members of ending leases, which clients must not see.
            let count = if !self.ending().is_empty() {
                self.count_listed(&group, hidden)
            } else if hidden {
                size.shown + size.hidden
            } else {
                size.shown
            };
            if count == 0 {
                return (group, None);
            }
            (group.clone(), Some(GroupCount { group, count }))
        });

        let (groups, next) = truncate_page(rows, page.limit, no_metadata);
        QueryResult::Groups { groups, next }
    }

    /// Counts the visible members of a group by reading all of its rows.
    fn count_listed(&self, group: &Group, hidden: bool) -> u64 {
        let members = self.groups.members(group, &Page::default());
        members.filter(|(member, grant)| self.is_listed(group, member, grant, hidden)).count()
            as u64
    }

    /// Returns a live lease with a page of its entries.
    fn lease_status(&self, id: &LeaseId, page: &Page, hidden: bool) -> QueryResult {
        let lingering = || self.leases.get(id).filter(|_| hidden);
        let lease = match self.leases.usable(id).or_else(|it| lingering().ok_or(it)) {
            Ok(lease) => lease,
            Err(rejection) => return QueryResult::Rejected(rejection),
        };

        let after = page.after.as_deref().and_then(Key::from_cursor);
        let bound = self.leases.keys(lease.number, after).filter_map(|key| self.entry_by_key(&key));
        let rows = bound.map(|entry| (lease::cursor(&entry.holder), Some(entry)));
        let (entries, next) = truncate_page(rows, page.limit, |entry| entry.meta.size());

        // Except in stale reads, the registry replaces this with the time on the leader's timer.
        let expires_in_ms = if lease.end.is_some() { 0 } else { lease.ttl_ms };
        QueryResult::Lease(LeaseStatus {
            info: lease.info(id, self.ticks),
            expires_in_ms,
            entries,
            next,
        })
    }

    /// Lists the leases, optionally only those of one credential.
    fn list_leases(
        &self,
        page: &Page,
        credential: Option<&CredentialName>,
        hidden: bool,
    ) -> QueryResult {
        // Filter before paginating, or `next` could reveal a lease of another credential.
        let rows = self
            .leases
            .page(page)
            .filter(|(_, lease)| hidden || lease.end.is_none())
            .map(|(id, lease)| lease.info(&id, self.ticks))
            .filter(|info| credential.is_none() || info.credential.as_ref() == credential)
            .map(|info| (info.lease.clone(), Some(info)));

        let (leases, next) = truncate_page(rows, page.limit, no_metadata);
        QueryResult::Leases { leases, next }
    }

    /// Returns the visible entry of a name or membership.
    pub(super) fn entry_by_key(&self, key: &Key) -> Option<Entry> {
        match key {
            Key::Name(name) => self.name(name),
            Key::Member(group, member) => self.member(group, member),
        }
    }
}

impl Key {
    /// Parses a [`cursor`](lease::cursor), which is `name:NAME`, or `member:GROUP` and `MEMBER`
    /// with the byte 0x1f between them. Returns `None` if the cursor is malformed.
    fn from_cursor(cursor: &str) -> Option<Self> {
        if let Some(name) = cursor.strip_prefix("name:") {
            return name.parse().ok().map(Key::Name);
        }
        let (group, member) = cursor.strip_prefix("member:")?.split_once('\u{1f}')?;
        Some(Key::Member(group.parse().ok()?, member.parse().ok()?))
    }
}

/// Returns the result of a lookup. If a fencing token is given, the entry must have that token.
fn lookup_result(entry: Option<Entry>, token: Option<Token>) -> QueryResult {
    match (entry, token) {
        (Some(entry), None) => QueryResult::Entry(entry),
        (Some(entry), Some(token)) if entry.is_current(token) => QueryResult::Entry(entry),
        (current, Some(_)) => QueryResult::Rejected(Rejection::TokenStale { current }),
        (None, None) => QueryResult::Rejected(Rejection::NotFound),
    }
}

/// Returns the metadata size of a group or a lease, for [`truncate_page`]. Only entries have any.
fn no_metadata<T>(_item: &T) -> usize {
    0
}
