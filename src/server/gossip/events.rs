//! Makes events for watchers of what operations, merges and this node's view have changed (protocol
//! A10).
//!
//! An event made when its operation arrives is the same as one made from the log later, but for
//! `current`: that is what this node shows when the event is made. So the last event of a key
//! always says who holds it.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_api::{Change, EndReason, Entry, Holder, Token};

use super::crdt::change_log::GrantChange;
use super::crdt::entries;
use super::crdt::map::ReplicatedMap;
use super::crdt::operation::{CurrentGrant, Grant, Operation, RemoveReason, TimerEnd};
use super::crdt::rank::Rank;
use super::crdt::version_vector::OpId;

/// Returns what an operation changed. `find_late` finds grants that arrived after they had been
/// ended or changed.
pub fn of_operation(
    map: &ReplicatedMap,
    operation: &Operation,
    changes: &[GrantChange],
    find_late: impl Fn(OpId) -> Option<CurrentGrant>,
) -> Vec<Change> {
    let mut events = Vec::new();
    let ended = |reason: EndReason| move |held: &CurrentGrant| end(map, held, reason.clone());
    match operation {
        Operation::Add(grant) => add_granted(map, grant, changes, &find_late, &mut events),
        Operation::SetMeta { grant, change } => events.extend(changes.iter().find_map(|done| match done {
            GrantChange::MetaSet(before) => {
                let after = CurrentGrant { grant: before.grant.clone(), change: Some(Box::new(change.clone())) };
                Some(updated(map, &after, Some(entries::of_grant(before))))
            }
            // The grant's own event has the new meta. Watchers that know the grant get it now.
            GrantChange::Early(_) => {
                find_late(*grant).and_then(|_| map.grants.current(*grant)).map(|held| updated(map, held, None))
            }
            _ => None,
        })),
        Operation::Remove { reason, .. } => {
            let reason = match reason {
                RemoveReason::Given => EndReason::Given,
                RemoveReason::LeaseEnded => EndReason::LeaseExpired,
                RemoveReason::Conflict(defeat) => EndReason::Conflict { winner: Token::Ap(defeat.winner.1) },
            };
            events.extend(removed(changes, &find_late).iter().map(ended(reason)));
        }
        Operation::RemoveUnseen { .. } => {
            events.extend(removed(changes, &find_late).iter().map(ended(EndReason::Given)));
        }
        Operation::EndTimers { reason, .. } => {
            let reason = match reason {
                TimerEnd::Revoked { .. } => EndReason::LeaseRevoked,
                TimerEnd::Expired { .. } => EndReason::LeaseExpired,
            };
            let mut reported = BTreeSet::new();
            for change in changes {
                let GrantChange::LeaseEnded { lease, grants } = change else { continue };
                if reason == EndReason::LeaseExpired {
                    events.push(Change::LeaseExpired { lease: lease.clone() });
                }
                events.extend(grants.iter().map(ended(reason.clone())));
                reported.extend(grants.iter().map(|held| held.grant.id));
            }
            let rest = removed(changes, &find_late).into_iter().filter(|held| !reported.contains(&held.grant.id));
            events.extend(rest.collect::<Vec<_>>().iter().map(ended(reason)));
        }
        Operation::StartTimer(_) | Operation::Acknowledge { .. } | Operation::CloseRuns { .. } => {}
    }
    events.extend(changes.iter().filter_map(|change| match change {
        GrantChange::Recorded(loser) => record(map, *loser),
        _ => None,
    }));
    let of_view = of_view(map, changes, &events);
    events.extend(of_view);
    events
}

/// Returns what a merge, or a change of this node's view, has changed.
pub fn of_merge(map: &ReplicatedMap, changes: &[GrantChange]) -> Vec<Change> {
    let mut events = Vec::new();
    for change in changes {
        match change {
            GrantChange::Added(held) => add_granted(map, &held.grant, &[], &|_| None, &mut events),
            GrantChange::Removed(held) => events.push(end(map, held, reason_of(map, held))),
            GrantChange::MetaSet(before) => {
                if let Some(held) = map.grants.current(before.grant.id) {
                    events.push(updated(map, held, Some(entries::of_grant(before))));
                }
            }
            GrantChange::Recorded(loser) => events.extend(record(map, *loser)),
            GrantChange::Early(_)
            | GrantChange::RemovedBefore
            | GrantChange::LeaseEnded { .. }
            | GrantChange::ViewChanged { .. } => {}
        }
    }
    let of_view = of_view(map, changes, &events);
    events.extend(of_view);
    events
}

/// Returns why a grant missing from a peer's state ended, judging by its record or its lease.
/// Otherwise it counts as given up.
pub fn reason_of(map: &ReplicatedMap, held: &CurrentGrant) -> EndReason {
    let lease = held.grant.lease.as_ref();
    match map.records.get(held.grant.id) {
        Some(record) => EndReason::Conflict { winner: Token::Ap(record.defeat.winner.1) },
        None if lease.is_some_and(|lease| map.grants.revoked.contains_key(lease)) => EndReason::LeaseRevoked,
        None if lease.is_some_and(|lease| map.grants.visibility.lease(lease).is_none()) => EndReason::LeaseExpired,
        None => EndReason::Given,
    }
}

fn add_granted(
    map: &ReplicatedMap,
    grant: &Arc<Grant>,
    changes: &[GrantChange],
    find_late: &impl Fn(OpId) -> Option<CurrentGrant>,
    events: &mut Vec<Change>,
) {
    let policy = map.grants.visibility.policy;
    let alone = || CurrentGrant { grant: grant.clone(), change: None };
    let held = map.grants.current(grant.id).cloned().unwrap_or_else(alone);
    let taken = removed(changes, find_late);
    let current = map.grants.entry(&grant.holder).map(Box::new);
    let entry = entries::of_grant(&held);
    // A grant can arrive before its lease counts here. A watcher must not keep it as the holder.
    let is_hidden = current.is_none() && map.grants.get(grant.id).is_some();
    let hidden = is_hidden.then(|| Change::Hidden { entry: entry.clone() });
    match &grant.holder {
        Holder::Owner(..) => {
            events.extend(taken.iter().map(|taken| end(map, taken, EndReason::Taken)));
            let previous = taken.iter().min_by_key(|held| Rank::of(policy, &held.grant)).map(entries::of_grant);
            events.push(Change::Registered { entry, previous: previous.map(Box::new), current });
            events.extend(hidden);
        }
        // Joining again with another lease moves the membership: nobody has left.
        Holder::Member(..) if !taken.is_empty() => events.extend(taken.iter().map(|taken| Change::Updated {
            entry: entry.clone(),
            previous: Some(Box::new(entries::of_grant(taken))),
            current: current.clone(),
        })),
        Holder::Member(..) => events.extend([Change::Joined { entry }].into_iter().chain(hidden)),
    }
    if changes.contains(&GrantChange::RemovedBefore) {
        events.push(end(map, &held, EndReason::Given));
    }
}

/// Returns the grants that were removed, and those that had to be and have arrived since.
fn removed(changes: &[GrantChange], find_late: &impl Fn(OpId) -> Option<CurrentGrant>) -> Vec<CurrentGrant> {
    let removed = changes.iter().filter_map(|change| match change {
        GrantChange::Removed(held) => Some(held.clone()),
        GrantChange::Early(id) => find_late(*id),
        _ => None,
    });
    removed.collect()
}

pub fn end(map: &ReplicatedMap, held: &CurrentGrant, reason: EndReason) -> Change {
    let entry = entries::of_grant(held);
    let current = map.grants.entry(&held.grant.holder).map(Box::new);
    match (&held.grant.holder, current) {
        (Holder::Owner(..), current) => Change::Ended { entry, reason, current },
        (Holder::Member(..), None) => Change::Left { entry, reason },
        // The member has another grant, and so has not left.
        (Holder::Member(..), Some(current)) => {
            Change::Updated { entry: (*current).clone(), previous: Some(Box::new(entry)), current: Some(current) }
        }
    }
}

fn updated(map: &ReplicatedMap, held: &CurrentGrant, previous: Option<Entry>) -> Change {
    let current = map.grants.entry(&held.grant.holder).map(Box::new);
    Change::Updated { entry: entries::of_grant(held), previous: previous.map(Box::new), current }
}

fn record(map: &ReplicatedMap, loser: OpId) -> Option<Change> {
    map.records.get(loser).map(|record| Change::Conflict { record: record.shown() })
}

/// Returns the entries that are hidden or shown now, though nobody registered or ended them.
fn of_view(map: &ReplicatedMap, changes: &[GrantChange], events: &[Change]) -> Vec<Change> {
    if !changes.iter().any(|change| matches!(change, GrantChange::ViewChanged { .. })) {
        return Vec::new();
    }
    let ended = events.iter().filter_map(|event| match event {
        Change::Ended { entry, .. } | Change::Left { entry, .. } => Some(entry.token),
        Change::Updated { previous, .. } => previous.as_ref().map(|previous| previous.token),
        _ => None,
    });
    let ended = ended.collect::<BTreeSet<_>>();
    let mut of_view = Vec::new();
    for change in changes {
        let GrantChange::ViewChanged { before, after } = change else { continue };
        if let Some(held) = before.as_ref().filter(|held| !ended.contains(&Token::Ap(held.grant.token()))) {
            let visibility = &map.grants.visibility;
            match held.grant.lease.as_ref().filter(|lease| visibility.lease(lease).is_none()) {
                // The lease has no timer any more: that is true on every node, not a view of this
                // one.
                Some(_) => of_view.push(end(map, held, reason_of(map, held))),
                None if !visibility.counts(&held.grant) => {
                    of_view.push(Change::Hidden { entry: entries::of_grant(held) });
                }
                None => {}
            }
        }
        of_view.extend(after.as_ref().and_then(|key| map.grants.entry(key)).map(|entry| Change::Shown { entry }));
    }
    of_view
}
