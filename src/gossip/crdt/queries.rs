//! Lookups and listings of names and groups, evaluated on this node's replica.
//!
//! A query normally sees only the entries without a lease or with a live lease. With
//! `include_hidden` it also sees *hidden* entries: the nodes that kept their leases alive have gone
//! silent, so their clients may be dead, or on the other side of a partition.

use imbl::OrdMap;
use quorate_api::{
    Entry, Group, GroupCount, Name, NodeId, Page, Query, QueryResult, Rejection, Token,
    truncate_page,
};

use super::entries::{GrantSlot, ShownEntry};
use super::grants::{GrantTable, GroupMembers};
use super::visibility::Visibility;

/// The parts of a [`GrantTable`] that decide which entries are shown.
pub struct ShownGrants {
    names: OrdMap<Name, GrantSlot>,
    groups: OrdMap<Group, GroupMembers>,
    visibility: Visibility,
}

impl ShownGrants {
    /// Returns a copy that shares its memory with the table.
    pub fn of(table: &GrantTable) -> Self {
        Self {
            names: table.names().clone(),
            groups: table.groups().clone(),
            visibility: table.visibility.clone(),
        }
    }

    /// Evaluates a query. Lease queries need the timers, so the caller must handle them itself.
    /// Here they find nothing.
    pub fn query(&self, query: &Query, include_hidden: bool) -> QueryResult {
        let view = QueryView { grants: self, include_hidden };
        match query {
            Query::Whereis { name, token } => view.look_up(self.names.get(name), *token),
            Query::Membership { group, member, token } => {
                let slot = self.groups.get(group).and_then(|members| members.slots.get(member));
                view.look_up(slot, *token)
            }
            Query::Names { page } => view.list_names(page),
            Query::Members { group, page, node } => view.list_members(group, page, *node),
            Query::Groups { page } => view.list_groups(page),
            Query::Lease { .. } => QueryResult::Rejected(Rejection::LeaseUnknown),
            Query::Leases { .. } => QueryResult::Leases { leases: Vec::new(), next: None },
        }
    }
}

/// The entries that one query can see.
struct QueryView<'a> {
    grants: &'a ShownGrants,
    include_hidden: bool,
}

impl QueryView<'_> {
    /// Returns the entry of a key. A hidden entry never takes the place of a visible one.
    fn shown<'s>(&self, slot: &'s GrantSlot) -> Option<ShownEntry<'s>> {
        let visible = ShownEntry::of(slot, &self.grants.visibility);
        if visible.is_none() && self.include_hidden {
            return ShownEntry::of_hidden(slot, &self.grants.visibility);
        }
        visible
    }

    fn entry(&self, slot: &GrantSlot) -> Option<Entry> {
        self.shown(slot).map(|shown| shown.entry())
    }

    /// Looks up one key. If the client has sent a fencing token, the token must be that of one of
    /// the current holder's grants (protocol A7).
    fn look_up(&self, slot: Option<&GrantSlot>, token: Option<Token>) -> QueryResult {
        let shown = slot.and_then(|slot| self.shown(slot));
        match (shown, token) {
            (None, None) => QueryResult::Rejected(Rejection::NotFound),
            (Some(shown), None) => QueryResult::Entry(shown.entry()),
            (Some(shown), Some(Token::Ap(token))) if shown.has(&token) => {
                QueryResult::Entry(shown.entry())
            }
            (shown, Some(_)) => {
                let current = shown.map(|shown| shown.entry());
                QueryResult::Rejected(Rejection::TokenStale { current })
            }
        }
    }

    fn list_names(&self, page: &Page) -> QueryResult {
        let slots = page.of(|range| self.grants.names.range::<_, str>(range));
        let entries = slots.map(|(name, slot)| (name, self.entry(slot)));
        QueryResult::entries(entries, page.limit)
    }

    /// Lists the members of a group, or only those that joined through `node`. An unknown group has
    /// no members.
    fn list_members(&self, group: &Group, page: &Page, node: Option<NodeId>) -> QueryResult {
        let no_members = OrdMap::new();
        let slots = self.grants.groups.get(group).map_or(&no_members, |members| &members.slots);

        let is_wanted = |entry: &Entry| node.is_none_or(|node| node == entry.node);
        let slots = page.of(|range| slots.range::<_, str>(range));
        let entries = slots.map(|(member, slot)| (member, self.entry(slot).filter(is_wanted)));
        QueryResult::entries(entries, page.limit)
    }

    /// Lists the groups that have visible members. Hidden members are never counted.
    fn list_groups(&self, page: &Page) -> QueryResult {
        let groups = page.of(|range| self.grants.groups.range::<_, str>(range));
        let counts = groups.map(|(group, members)| {
            let count = members.shown;
            (group, (count > 0).then(|| GroupCount { group: group.clone(), count }))
        });

        let (groups, next) = truncate_page(counts, page.limit, |_| 0);
        QueryResult::Groups { groups, next }
    }
}
