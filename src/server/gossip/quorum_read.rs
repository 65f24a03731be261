//! Reads from several nodes at once (protocol A8). Each node sends its grants for the keys of a
//! query with its version vector, and the parts are merged like whole states: a plain union would
//! bring back what one of the nodes has seen removed.

use std::borrow::Borrow;
use std::collections::BTreeMap;

use quorate_api::{Answer, Holder, PAGE_BYTES_MAX, Page, Query};

use super::crdt::entries::GrantSlot;
use super::crdt::map::ReplicatedMap;
use super::crdt::queries;
use super::crdt::state::MapDelta;
use super::crdt::version_vector::VersionVector;

/// One node's grants for a query, and the last key if the list was cut.
pub type ReadPart = (MapDelta, Option<String>);

/// Returns whether the parts for a query can be merged. Counts of members cannot, and the members
/// themselves may be a million. Leases are in no part.
pub fn is_mergeable(query: &Query) -> bool {
    !matches!(query, Query::Groups { .. } | Query::Lease { .. } | Query::Leases { .. })
}

/// Returns this node's part.
pub fn part(map: &ReplicatedMap, query: &Query) -> ReadPart {
    let grants = &map.grants;
    let all = |slot: Option<&GrantSlot>| map.delta_of(slot.into_iter().flat_map(|slot| slot.all()));
    match query {
        Query::Whereis { name, .. } => (all(grants.names().get(name)), None),
        Query::Membership { group, member, .. } => {
            (all(grants.groups().get(group).and_then(|members| members.slots.get(member))), None)
        }
        Query::Names { page } => list(map, grants.names(), page),
        Query::Members { group, page, .. } => {
            grants.groups().get(group).map_or_else(|| (all(None), None), |members| list(map, &members.slots, page))
        }
        Query::Groups { .. } | Query::Lease { .. } | Query::Leases { .. } => (MapDelta::default(), None),
    }
}

fn list<K: Ord + Borrow<str>>(map: &ReplicatedMap, keys: &BTreeMap<K, GrantSlot>, page: &Page) -> ReadPart {
    let mut keys = page.of(keys);
    let (mut found, mut bytes, mut last) = (Vec::new(), 0, None);
    for (key, slot) in keys.by_ref().take(page.limit) {
        bytes += slot.all().iter().map(|held| held.weight()).sum::<usize>();
        found.extend(slot.all());
        last = Some(key);
        if bytes >= PAGE_BYTES_MAX {
            break;
        }
    }
    let upto = keys.next().and(last).map(|key| key.borrow().to_owned());
    (map.delta_of(found.into_iter()), upto)
}

/// Returns what the nodes that sent these parts have applied, taken together.
pub fn version(parts: &[ReadPart]) -> VersionVector {
    let mut version = VersionVector::default();
    parts.iter().for_each(|(delta, _)| version.merge(&delta.version));
    version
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
            delta.fresh.retain(|(grant, _)| list_key(&grant.holder) <= upto.as_str());
        }
        map.merge(delta);
    }
    timers.into_iter().for_each(|timer| map.add_timer(timer));
    let mut answer = queries::query(&map.grants, query, include_hidden);
    if let Answer::Entries { next: next @ None, .. } = &mut answer {
        *next = upto;
    }
    answer
}

/// Returns the text that a list is ordered by.
fn list_key(holder: &Holder) -> &str {
    match holder {
        Holder::Owner(name, _) => name.as_str(),
        Holder::Member(_, member) => member.as_str(),
    }
}
