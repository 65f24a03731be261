//! Evaluates queries against the entries that are visible on this node.

use std::collections::BTreeMap;

use quorate_api::{Entry, Group, GroupCount, Query, QueryResult, Rejection, Token, truncate_page};

use super::entries::ShownEntry;
use super::grants::GrantTable;

/// Evaluates a query against these grants. Lease queries are handled elsewhere.
pub fn query(grants: &GrantTable, query: &Query, include_hidden: bool) -> QueryResult {
    let shown = |slot| {
        let hidden =
            || include_hidden.then(|| ShownEntry::of_hidden(slot, &grants.visibility)).flatten();
        ShownEntry::of(slot, &grants.visibility).or_else(hidden)
    };
    let entry = |slot| shown(slot).map(|shown| shown.entry());
    match query {
        Query::Whereis { name, token } => found(grants.names().get(name).and_then(shown), *token),
        Query::Membership { group, member, token } => found(
            grants
                .groups()
                .get(group)
                .and_then(|members| members.slots.get(member))
                .and_then(shown),
            *token,
        ),
        Query::Names { page } => QueryResult::entries(
            page.of(grants.names()).map(|(name, slot)| (name, entry(slot))),
            page.limit,
        ),
        Query::Members { group, page, node } => {
            let nobody = BTreeMap::new();
            let slots = grants.groups().get(group).map_or(&nobody, |members| &members.slots);
            let is_wanted = |entry: &Entry| node.is_none_or(|node| node == entry.node);
            QueryResult::entries(
                page.of(slots).map(|(member, slot)| (member, entry(slot).filter(is_wanted))),
                page.limit,
            )
        }
        Query::Lease { .. } => QueryResult::Rejected(Rejection::LeaseUnknown),
        Query::Leases { .. } => QueryResult::Leases { leases: Vec::new(), next: None },
        Query::Groups { page } => {
            let count = |group: &Group, count| {
                (count > 0).then(|| GroupCount { group: group.clone(), count })
            };
            let counts = page
                .of(grants.groups())
                .map(|(group, members)| (group, count(group, members.shown)));
            let (groups, next) = truncate_page(counts, page.limit, |_| 0);
            QueryResult::Groups { groups, next }
        }
    }
}

fn found(shown: Option<ShownEntry>, token: Option<Token>) -> QueryResult {
    match (shown, token) {
        (Some(shown), None) => QueryResult::Entry(shown.entry()),
        (Some(shown), Some(Token::Ap(token))) if shown.has(&token) => {
            QueryResult::Entry(shown.entry())
        }
        (shown, Some(_)) => QueryResult::Rejected(Rejection::TokenStale {
            current: shown.map(|shown| shown.entry()),
        }),
        (None, None) => QueryResult::Rejected(Rejection::NotFound),
    }
}
