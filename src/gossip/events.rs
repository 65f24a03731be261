//! Produces the events for watchers (protocol A10).
//!
//! Events cannot simply describe operations. An entry also changes without one, for example when
//! its lease is hidden because a node is silent, and an operation may change only an invisible
//! grant. The map therefore logs each changed key with its previous visible entry, and this file
//! reports the difference to the current one:
//!
//! | before | after | change for a name |
//! |---|---|---|
//! | none | Alice | `Registered` |
//! | Alice | Alice, with other metadata | `Updated` |
//! | Alice | none | `Ended`, with a reason |
//! | Alice | Bob, who took the name over | `Registered`, with the previous entry |
//! | Alice | Bob, who won a conflict | `Ended`, and then `Registered` |
//!
//! A watcher that applies the changes has this node's visible state. Only the reason for a deletion
//! depends on the cause, which [`end_reason`] works out. An *event* is a numbered set of changes,
//! and also announces new conflict records.
//!
//! A *grant* is one registration, and a key's entry shows the best of its grants. A *step* is the
//! handling of one input by the [core](crate::core), such as a command or a message. It may apply
//! many operations, and ends by resolving conflicts.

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
///
/// Invariants:
/// - While changes are watched, events are numbered without gaps. A watch resumes by these numbers.
/// - An event is never empty, and has the changes of at most [`KEYS_MAX`] keys.
#[derive(Debug, Default)]
pub struct EventQueue {
    pending: Vec<ChangeSet>,
    /// The number of the next event.
    next: u64,
}

impl EventQueue {
    /// Returns the number of the next event. Unwatched changes also increment it, so that no watch
    /// can resume from before them.
    pub fn next(&self) -> u64 {
        self.next
    }

    pub fn take(&mut self) -> Vec<ChangeSet> {
        std::mem::take(&mut self.pending)
    }

    /// Produces events for the changes since the last call. `operation` is their cause, if there is
    /// one. Names with several owners are held back until the end of the step, by which time their
    /// conflict may have been resolved.
    pub fn make(&mut self, map: &mut ReplicatedMap, operation: Option<&Operation>) {
        let is_end_of_step = false;
        let log = map.grants.take_changes(is_end_of_step);
        self.add(log, map, operation);
    }

    /// Produces the last events of a step, including those that were held back.
    pub fn finish_step(&mut self, map: &mut ReplicatedMap) {
        let is_end_of_step = true;
        let log = map.grants.take_changes(is_end_of_step);

        let operation = None;
        self.add(log, map, operation);
    }

    /// Turns a log of changed keys and new conflict records into events.
    fn add(&mut self, log: Option<ChangeLog>, map: &ReplicatedMap, operation: Option<&Operation>) {
        let Some(log) = log else { return };

        // Skip a number, so that no later watch can resume from before these changes.
        if !log.is_watched() {
            self.next += 1;
            return;
        }

        // Compare with the *counted* entry, and not with the one that a lookup would return. When a
        // large lease changes its state, its keys are recounted over several steps, and each gets
        // its event then. A key may also have changed and changed back, which produces no event.
        let key_changes = log
            .keys
            .into_iter()
            .map(|(key, before)| {
                let after = map.grants.slot_of(&key).and_then(GrantSlot::counted_entry);
                difference(map, operation, before, after)
            })
            .filter(|changes| !changes.is_empty());

        let records = log.losers.into_iter().filter_map(|loser| map.records.get(loser));
        let conflicts = records.map(|record| vec![Change::Conflict { record: record.shown() }]);

        // The changes of one key stay in one event, so that a watcher never sees a name without
        // an owner when the name has only changed hands.
        let mut remaining = key_changes.chain(conflicts).peekable();
        while remaining.peek().is_some() {
            let revision = match operation {
                Some(operation) => entries::revision(operation.stamp()),
                None => map.revision(),
            };
            let changes = with_expiries(remaining.by_ref().take(KEYS_MAX).flatten());
            self.pending.push(ChangeSet { revision, changes });
            self.next += 1;
        }
    }
}

/// Returns the changes that turn one key's entry `before` into `after`, as `cp` would report them.
fn difference(
    map: &ReplicatedMap,
    operation: Option<&Operation>,
    before: Option<Entry>,
    after: Option<Entry>,
) -> Vec<Change> {
    match (before, after) {
        (None, None) => Vec::new(),
        (None, Some(after)) => vec![creation(after)],
        (Some(before), None) => {
            let reason = end_reason(map, operation, &before, None).unwrap_or(EndReason::Given);
            vec![deletion(before, reason)]
        }
        (Some(before), Some(after)) if before == after => Vec::new(),

        // A member that is still present through another grant has not left.
        (Some(before), Some(after)) if before.token == after.token || is_member(&after) => {
            vec![Change::Updated { entry: after, previous: Some(Box::new(before)) }]
        }

        // The name has another grant now.
        (Some(before), Some(after)) => match end_reason(map, operation, &before, Some(&after)) {
            Some(reason) => vec![deletion(before, reason), creation(after)],
            None => vec![Change::Registered { entry: after, previous: Some(Box::new(before)) }],
        },
    }
}

fn is_member(entry: &Entry) -> bool {
    matches!(entry.holder, Holder::Member(..))
}

fn creation(entry: Entry) -> Change {
    match entry.holder {
        Holder::Member(..) => Change::Joined { entry },
        Holder::Owner(..) => Change::Registered { entry, previous: None },
    }
}

fn deletion(entry: Entry, reason: EndReason) -> Change {
    match entry.holder {
        Holder::Member(..) => Change::Left { entry, reason },
        Holder::Owner(..) => Change::Ended { entry, reason, cause: None },
    }
}

/// Returns why the entry `before` is no longer visible, or `None` if `after` replaces it without a
/// deletion. `EndReason::Given` means that a client deleted the entry, and is also the fallback.
///
/// The entry's grant has disappeared from view in one of three ways. It was *removed* from the map,
/// it is *hidden* because its lease is not live, or it is *outranked* by a better grant. Several
/// may apply, so the most reliable evidence comes first:
///
/// | evidence | result |
/// |---|---|
/// | a conflict record names the grant as the loser | `Conflict` |
/// | the grant of `after` has taken the name over | `None` |
/// | removed, and without a lease | `Given` |
/// | removed by `operation` | the operation's reason |
/// | hidden or removed, and the lease is not live | `LeaseRevoked` or `LeaseExpired` |
/// | removed for an unknown reason | `Given` |
/// | hidden earlier, but the lease is live again | `LeaseExpired` |
/// | outranked by another owner's grant | `Conflict` |
/// | outranked by the same owner's grant | `None` |
fn end_reason(
    map: &ReplicatedMap,
    operation: Option<&Operation>,
    before: &Entry,
    after: Option<&Entry>,
) -> Option<EndReason> {
    // A conflict record proves that the grant has lost, whichever way its removal arrived.
    let id = grant_of(before);
    if let Some(record) = map.records.get(id) {
        let (_, winner) = record.defeat.winner;
        return Some(EndReason::Conflict { winner: Token::Ap(winner) });
    }

    // A takeover is reported as one change, without a deletion.
    if let Some(after) = after
        && let Some(successor) = map.grants.get(grant_of(after))
        && successor.takes.contains(&id)
    {
        return None;
    }

    let is_removed = map.grants.get(id).is_none();
    if is_removed {
        // An entry without a lease cannot have expired, even if a faulty peer's operation says so
        // (protocol T2).
        if before.lease.is_none() {
            return Some(EndReason::Given);
        }
        if let Some(operation) = operation
            && let Some(reason) = removal_reason(operation, id)
        {
            return Some(reason);
        }
    }

    // A lease that is not live hides its grants, even before they are removed.
    if let Some(lease) = &before.lease {
        if map.grants.revoked.contains_key(lease) {
            return Some(EndReason::LeaseRevoked);
        }
        if map.timers.state(lease) != LeaseState::Live {
            return Some(EndReason::LeaseExpired);
        }
    }

    // The reason is unknown, for example if the removal came with a copy of a peer's state.
    if is_removed {
        return Some(EndReason::Given);
    }

    // The grant still exists, and its lease, if any, is live.
    match after {
        // A grant with a live lease would be visible, so the counted entry is out of date: the key
        // was last counted while the lease was not live. This event reports that earlier state, and
        // the entry reappears when the key is recounted.
        None => Some(EndReason::LeaseExpired),
        // Another owner's grant ranks better, and the conflict is not resolved yet.
        Some(after) if after.holder != before.holder => {
            Some(EndReason::Conflict { winner: after.token })
        }
        // The same owner has a better grant.
        Some(_) => None,
    }
}

/// Returns the reason that an operation gives for removing this grant, if it gives one.
///
/// The operation may be about another grant, because the events of a name with several owners are
/// held back and can be produced after a later operation.
fn removal_reason(operation: &Operation, grant: OpId) -> Option<EndReason> {
    match operation {
        Operation::Remove { grants, reason, .. } if grants.contains(&grant) => match reason {
            RemoveReason::LeaseEnded => Some(EndReason::LeaseExpired),
            // `end_reason` reports a conflict from its record. A loser gets here only if the map no
            // longer has that record, and is then given the fallback.
            RemoveReason::Given | RemoveReason::Conflict(_) => Some(EndReason::Given),
        },
        Operation::RemoveUnseen { .. } => Some(EndReason::Given),
        Operation::EndTimers { reason: TimerEnd::Revoked { grants }, .. }
            if grants.contains(&grant) =>
        {
            Some(EndReason::LeaseRevoked)
        }
        _ => None,
    }
}

/// Returns the id of the grant whose fencing token an entry shows.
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
            && !expired.contains(lease)
        {
            expired.insert(lease.clone());
            all.push(Change::LeaseExpired { lease: lease.clone() });
        }
        all.push(change);
    }
    all
}
