//! Read-only queries of the table.

use quorate_api::{
    Entry, Group, GroupCount, Holder, LeaseStatus, Member, Page, Query, QueryResult, Rejection,
    Token, lease, truncate_page,
};

use super::leases::Key;
use super::{Grant, Table};

impl Table {
    /// Evaluates a query. A lease's remaining time is reported as its full TTL, which is what a new
    /// leader would give it.
    pub fn query(&self, query: &Query) -> QueryResult {
        match query {
            Query::Whereis { name, token } => found(self.name(name), *token),
            Query::Membership { group, member, token } => found(self.member(group, member), *token),
            Query::Names { page } => {
                let names = self.names.page(&[], page).map(|(name, (owner, grant))| {
                    let shown = self.leases.shows(grant.lease.as_ref(), || Key::Name(name.clone()));
                    (name.clone(), shown.then(|| grant.entry(Holder::Owner(name, owner))))
                });
                QueryResult::entries(names, page.limit)
            }
            Query::Members { group, page, node } => {
                let members = self.groups.members(group, page).map(|(member, grant)| {
                    let wanted = node.is_none_or(|node| node == grant.node)
                        && self.shows_member(group, &member, &grant);
                    (
                        member.clone(),
                        wanted.then(|| grant.entry(Holder::Member(group.clone(), member))),
                    )
                });
                QueryResult::entries(members, page.limit)
            }
            Query::Groups { page } => {
                let all = Page::default();
                let shown = |group: &Group| {
                    let members = self.groups.members(group, &all);
                    members
                        .filter(|(member, grant)| self.shows_member(group, member, grant))
                        .count() as u64
                };
                let groups = self.groups.sizes(page).map(|(group, size)| {
                    let count = if self.ending().is_empty() { size } else { shown(&group) };
                    (group.clone(), (count > 0).then_some(GroupCount { group, count }))
                });
                let (groups, next) = truncate_page(groups, page.limit, |_| 0);
                QueryResult::Groups { groups, next }
            }
            Query::Lease { lease, page } => match self.lease_info(lease) {
                Ok((number, info)) => {
                    // Except in stale reads, the registry replaces this with the time on the
                    // leader's timer.
                    let expires_in_ms = info.ttl_ms;
                    let after = page.after.as_deref().and_then(Key::from_cursor);
                    let bound = self.leases.keys(number, after).filter_map(|key| self.entry(&key));
                    let bound = bound.map(|entry| (lease::cursor(&entry.holder), Some(entry)));
                    let (entries, next) =
                        truncate_page(bound, page.limit, |entry| entry.meta.size());
                    QueryResult::Lease(LeaseStatus { info, expires_in_ms, entries, next })
                }
                Err(rejection) => QueryResult::Rejected(rejection),
            },
            Query::Leases { page, of } => {
                // Filter before paginating, or `next` could reveal a lease of another credential.
                let infos =
                    self.lease_infos(page).filter(|info| of.is_none() || info.credential == *of);
                let (leases, next) = truncate_page(
                    infos.map(|info| (info.lease.clone(), Some(info))),
                    page.limit,
                    |_| 0,
                );
                QueryResult::Leases { leases, next }
            }
        }
    }

    fn shows_member(&self, group: &Group, member: &Member, grant: &Grant) -> bool {
        self.leases.shows(grant.lease.as_ref(), || Key::Member(group.clone(), member.clone()))
    }

    pub(super) fn entry(&self, key: &Key) -> Option<Entry> {
        match key {
            Key::Name(name) => self.name(name),
            Key::Member(group, member) => self.member(group, member),
        }
    }
}

impl Key {
    /// Returns the key that a [`cursor`](lease::cursor) stands for. None if the cursor is
    /// malformed.
    fn from_cursor(cursor: &str) -> Option<Self> {
        if let Some(name) = cursor.strip_prefix("name:") {
            return name.parse().ok().map(Key::Name);
        }
        let (group, member) = cursor.strip_prefix("member:")?.split_once('\u{1f}')?;
        Some(Key::Member(group.parse().ok()?, member.parse().ok()?))
    }
}

/// Returns the result of a lookup. If a fencing token is given, the entry must have that token.
pub fn found(entry: Option<Entry>, token: Option<Token>) -> QueryResult {
    match (entry, token) {
        (Some(entry), None) => QueryResult::Entry(entry),
        (Some(entry), Some(token)) if entry.token == token => QueryResult::Entry(entry),
        (current, Some(_)) => QueryResult::Rejected(Rejection::TokenStale { current }),
        (None, None) => QueryResult::Rejected(Rejection::NotFound),
    }
}
