//! Reads from several nodes at once (protocol A8). Each node sends its grants for the keys of a
//! query with its version vector, and the parts are merged like whole states: a plain union would
//! bring back what one of the nodes has seen removed.

use std::borrow::Borrow;
use std::collections::BTreeMap;

use crate::model::entry::Holder;
use crate::model::query::{Answer, PAGE_BYTES_MAX, Page, Query};

use super::crdt::entries::GrantSlot;
use super::crdt::map::ReplicatedMap;
use super::crdt::operation::CurrentGrant;
use super::crdt::queries;
use super::crdt::state::MapDelta;

/// One node's grants for a query, and the last key if the list was cut.
pub type ReadPart = (MapDelta, Option<String>);

/// Returns this node's part.
pub fn part(map: &ReplicatedMap, query: &Query) -> ReadPart {
    let grants = &map.grants;
    let all = |slot: Option<&GrantSlot>| map.delta_of(slot.into_iter().flat_map(|slot| slot.all()));
    match query {
        Query::Whereis { name, .. } => (all(grants.names().get(name)), None),
        Query::Membership { group, member, .. } => {
            (all(grants.groups().get(group).and_then(|members| members.slots.get(member))), None)
        }
        Query::Names { page } => list(map, grants.names(), page, |slot| slot.all().iter().collect()),
        Query::Members { group, page, .. } => {
            let nobody = BTreeMap::new();
            let slots = grants.groups().get(group).map_or(&nobody, |members| &members.slots);
            list(map, slots, page, |slot| slot.all().iter().collect())
        }
        Query::Groups { page } => {
            list(map, grants.groups(), page, |members| members.slots.values().flat_map(|slot| slot.all()).collect())
        }
        // Each node answers queries for leases alone.
        Query::Lease { .. } | Query::Leases { .. } => (MapDelta::default(), None),
    }
}

fn list<'a, K, V>(
    map: &ReplicatedMap,
    keys: &'a BTreeMap<K, V>,
    page: &'a Page,
    grants: impl Fn(&'a V) -> Vec<&'a CurrentGrant>,
) -> ReadPart
where
    K: Ord + Borrow<str>,
{
    let mut keys = page.of(keys);
    let (mut found, mut bytes, mut last) = (Vec::new(), 0, None);
    for (key, value) in keys.by_ref().take(page.limit) {
        let grants = grants(value);
        bytes += grants.iter().map(|held| held.weight()).sum::<usize>();
        found.extend(grants);
        last = Some(key);
        if bytes >= PAGE_BYTES_MAX {
            break;
        }
    }
    let upto = keys.next().and(last).map(|key| key.borrow().to_owned());
    (map.delta_of(found.into_iter()), upto)
}

/// Answers a query from the parts of several nodes, as this node, which has the map, sees them.
pub fn merge(here: &ReplicatedMap, query: &Query, include_hidden: bool, parts: Vec<ReadPart>) -> Answer {
    // Where one node's part ends, the later keys of the others would look removed there.
    let upto = parts.iter().filter_map(|(_, upto)| upto.clone()).min();
    let mut map = here.emptied();
    let mut timers = Vec::new();
    for (mut delta, _) in parts {
        // A part has only the timers of its own grants, so a missing timer means nothing. This node
        // knows which timers have ended, and trusts its peers about timers that have not arrived
        // here yet.
        let named = std::mem::take(&mut delta.timers).into_iter().chain(std::mem::take(&mut delta.early_timers));
        timers.extend(named.filter(|timer| !here.version.covers(timer.id) || here.timers.get(timer.id).is_some()));
        if let Some(upto) = &upto {
            delta.fresh.retain(|(grant, _)| list_key(query, &grant.holder) <= upto.as_str());
        }
        map.merge(delta);
    }
    timers.into_iter().for_each(|timer| map.add_timer(timer));
    let mut answer = queries::query(&map.grants, query, include_hidden);
    if let Answer::Entries { next, .. } | Answer::Groups { next, .. } = &mut answer
        && next.is_none()
    {
        *next = upto;
    }
    answer
}

/// Returns the text that a query's list is ordered by.
fn list_key<'a>(query: &Query, holder: &'a Holder) -> &'a str {
    match (query, holder) {
        (_, Holder::Owner(name, _)) => name.as_str(),
        (Query::Groups { .. }, Holder::Member(group, _)) => group.as_str(),
        (_, Holder::Member(_, member)) => member.as_str(),
    }
}
