//! Produces the events for watchers (protocol A10).
//!
//! An event is the difference between a key's previous and current visible entry, regardless of the
//! cause. A watcher that applies the events therefore has this node's visible state. Only the
//! *reason* given for a deletion depends on the cause.

use std::collections::BTreeSet;

use quorate_api::{Change, ChangeSet, EndReason, Entry, Holder, Token};

use crate::crdt::change_log::ChangeLog;
use crate::crdt::entries::{self, GrantSlot};
use crate::crdt::lease_timers::LeaseState;
use crate::crdt::map::ReplicatedMap;
use crate::crdt::operation::{Operation, RemoveReason, TimerEnd};
use crate::crdt::version_vector::OpId;

/// Maximum number of keys in one event. A state transfer page or a lease can change thousands.
const KEYS_MAX: usize = 100;

/// The events that the runtime has not taken yet.
#[derive(Debug, Default)]
pub struct EventQueue {
    made: Vec<ChangeSet>,
    next: u64,
}

impl EventQueue {
    /// Returns the number of the next event. Unwatched changes also increment it, so that no watch
    /// can resume from before them.
    pub fn next(&self) -> u64 {
        self.next
    }

    pub fn take(&mut self) -> Vec<ChangeSet> {
        std::mem::take(&mut self.made)
    }

    /// Produces events for the changes since the last call. `operation` is their cause, if there is
    /// one.
    pub fn make(&mut self, map: &mut ReplicatedMap, operation: Option<&Operation>) {
        self.add(map.grants.take_changes(false), map, operation);
    }

    /// Produces the last events of a step.
    pub fn finish_step(&mut self, map: &mut ReplicatedMap) {
        self.add(map.grants.take_changes(true), map, None);
    }

    fn add(&mut self, log: Option<ChangeLog>, map: &ReplicatedMap, operation: Option<&Operation>) {
        let Some(log) = log else { return };
        if !log.is_watched() {
            self.next += 1;
            return;
        }
        let of_keys = log.keys.into_iter().map(|(key, before)| {
            let after = map.grants.slot_of(&key).and_then(GrantSlot::counted_entry);
            difference(before, after, |before, after| end_reason(map, operation, before, after))
        });
        let records = log.losers.into_iter().filter_map(|loser| map.records.get(loser));
        let of_records = records.map(|record| vec![Change::Conflict { record: record.shown() }]);
        let mut all = of_keys.filter(|changes| !changes.is_empty()).chain(of_records).peekable();
        while all.peek().is_some() {
            let revision = operation
                .map_or_else(|| map.revision(), |operation| entries::revision(operation.stamp()));
            self.made.push(ChangeSet {
                revision,
                changes: with_expiries(all.by_ref().take(KEYS_MAX).flatten()),
            });
            self.next += 1;
        }
    }
}

/// Returns the changes that turn `before` into `after`, as `cp` would report them. `reason` returns
/// why `before` was deleted, or `None` if `after` replaced it.
fn difference(
    before: Option<Entry>,
    after: Option<Entry>,
    reason: impl Fn(&Entry, Option<&Entry>) -> Option<EndReason>,
) -> Vec<Change> {
    let is_member = |entry: &Entry| matches!(entry.holder, Holder::Member(..));
    let begin = |entry| match is_member(&entry) {
        true => Change::Joined { entry },
        false => Change::Registered { entry, previous: None },
    };
    let end = |entry, reason| match is_member(&entry) {
        true => Change::Left { entry, reason },
        false => Change::Ended { entry, reason },
    };
    match (before, after) {
        (None, after) => after.map(begin).into_iter().collect(),
        (Some(before), None) => {
            let reason = reason(&before, None).unwrap_or(EndReason::Given);
            vec![end(before, reason)]
        }
        (Some(before), Some(entry)) if before == entry => Vec::new(),
        // A member that is still present through another grant has not left.
        (Some(before), Some(entry)) if before.token == entry.token || is_member(&entry) => {
            vec![Change::Updated { entry, previous: Some(Box::new(before)) }]
        }
        (Some(before), Some(entry)) => match reason(&before, Some(&entry)) {
            Some(reason) => vec![end(before, reason), begin(entry)],
            None => vec![Change::Registered { entry, previous: Some(Box::new(before)) }],
        },
    }
}

/// Returns why an entry is no longer visible, or `None` if it was taken over or its owner has a
/// better grant.
fn end_reason(
    map: &ReplicatedMap,
    operation: Option<&Operation>,
    before: &Entry,
    after: Option<&Entry>,
) -> Option<EndReason> {
    let id = grant_of(before);
    let is_removed = map.grants.get(id).is_none();
    if let Some(record) = map.records.get(id) {
        return Some(EndReason::Conflict { winner: Token::Ap(record.defeat.winner.1) });
    }
    if after
        .and_then(|after| map.grants.get(grant_of(after)))
        .is_some_and(|grant| grant.takes.contains(&id))
    {
        return None;
    }
    // The event of a contested name is held back, so it may follow an operation that has removed
    // another grant of the name, for another reason.
    match operation {
        _ if !is_removed => {}
        // A lying peer may name a lease as the reason for any removal (protocol T2).
        _ if before.lease.is_none() => return Some(EndReason::Given),
        Some(Operation::Remove { grants, reason, .. }) if grants.contains(&id) => {
            return Some(match reason {
                RemoveReason::LeaseEnded => EndReason::LeaseExpired,
                RemoveReason::Given | RemoveReason::Conflict(_) => EndReason::Given,
            });
        }
        Some(Operation::RemoveUnseen { .. }) => return Some(EndReason::Given),
        Some(Operation::EndTimers { reason: TimerEnd::Revoked { grants }, .. })
            if grants.contains(&id) =>
        {
            return Some(EndReason::LeaseRevoked);
        }
        _ => {}
    }
    match (&before.lease, after) {
        (Some(lease), _) if map.grants.revoked.contains_key(lease) => Some(EndReason::LeaseRevoked),
        (Some(lease), _) if map.timers.state(lease) != LeaseState::Live => {
            Some(EndReason::LeaseExpired)
        }
        // A peer's state does not say why it lacks a grant.
        _ if is_removed => Some(EndReason::Given),
        // The lease is live again, and this key has yet to be recounted.
        (_, None) => Some(EndReason::LeaseExpired),
        (_, Some(after)) => {
            (after.holder != before.holder).then_some(EndReason::Conflict { winner: after.token })
        }
    }
}

fn grant_of(entry: &Entry) -> OpId {
    let Token::Ap(token) = &entry.token else {
        unreachable!("this registry makes its own entries")
    };
    OpId::of(token)
}

/// Inserts each lease's expiry before the first entry that the expiry deleted.
fn with_expiries(changes: impl Iterator<Item = Change>) -> Vec<Change> {
    let mut all = Vec::with_capacity(1);
    let mut expired = BTreeSet::new();
    for change in changes {
        if let Some(lease) = change.expired_lease()
            && expired.insert(lease.clone())
        {
            all.push(Change::LeaseExpired { lease: lease.clone() });
        }
        all.push(change);
    }
    all
}
