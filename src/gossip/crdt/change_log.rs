//! The keys that have changed since watch events were last produced.
//!
//! An event is the difference between the entry that watchers saw last and the current entry. So
//! before a key changes, the log saves its entry. The log is drained after each operation, and at
//! the end of each *step* (one call into the core, which may apply many operations).
//!
//! A key can be *deferred* until the end of the step. For example, if one step adds Bob's competing
//! grant for Alice's name and removes it again, no lookup has shown Bob. Deferring the name
//! compares Alice with Alice, so watchers do not see the owner change twice.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::{Entry, Holder};

use super::operation::GrantKey;
use super::version_vector::OpId;

/// The changes since the log was last drained. Without watchers, it records only whether there were
/// any.
///
/// Invariants:
/// - A key keeps the entry that it had before its first change, however often it changes before the
///   log is drained.
/// - A key is in at most one of `keys` and `deferred`, or one change would be reported twice.
#[derive(Clone, Debug, Default)]
pub struct ChangeLog {
    /// False until the first call of [`ChangeLog::watch`]. Until then, the collections stay empty.
    is_watched: bool,
    has_changes: bool,
    /// Each changed key, with its visible entry before the first change.
    pub keys: BTreeMap<GrantKey, Option<Entry>>,
    /// Like `keys`, for the deferred keys. They are kept apart, so that a step with many of them
    /// does not examine them all after each operation. Another change moves a key back to `keys`.
    deferred: BTreeMap<GrantKey, Option<Entry>>,
    /// The new conflict records, each by the id of the grant that lost.
    pub losers: BTreeSet<OpId>,
}

impl ChangeLog {
    /// Starts tracking keys and conflict records.
    pub fn watch(&mut self) {
        self.is_watched = true;
    }

    pub fn is_watched(&self) -> bool {
        self.is_watched
    }

    pub fn has_changes(&self) -> bool {
        self.has_changes
    }

    /// Records that the entry of a holder's key is about to change. `current_entry` is called only
    /// if the log needs that entry.
    pub(super) fn record_key(
        &mut self,
        holder: &Holder,
        current_entry: impl FnOnce() -> Option<Entry>,
    ) {
        self.has_changes = true;
        if !self.is_watched {
            return;
        }

        // Events are relative to the entry that watchers saw last, so the first change counts.
        let key = GrantKey::of(holder);
        let earlier = self.deferred.remove(&key);
        debug_assert!(
            earlier.is_none() || !self.keys.contains_key(&key),
            "{key:?} is both changed and deferred"
        );
        self.keys.entry(key).or_insert_with(|| earlier.unwrap_or_else(current_entry));
    }

    /// Records that there is a new conflict record for this losing grant.
    pub(super) fn record_conflict(&mut self, loser: OpId) {
        self.has_changes = true;
        if self.is_watched {
            self.losers.insert(loser);
        }
    }

    /// Drains the changes, if there are any. Until the end of the step, keys for which
    /// `should_defer` returns true stay in the log. It is not called again for a deferred key until
    /// that key changes, so its result must depend only on the key's grants.
    pub(super) fn take(
        &mut self,
        is_end_of_step: bool,
        should_defer: impl Fn(&GrantKey) -> bool,
    ) -> Option<Self> {
        if !self.has_changes {
            return None;
        }

        let mut deferred = std::mem::take(&mut self.deferred);
        if is_end_of_step {
            self.keys.append(&mut deferred);
        } else {
            let newly_deferred = self.keys.extract_if(.., |key, _| should_defer(key));
            deferred.extend(newly_deferred);
        }

        let rest = Self {
            is_watched: self.is_watched,
            has_changes: !deferred.is_empty(),
            deferred,
            ..Self::default()
        };
        Some(std::mem::replace(self, rest))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use test_kit::text;

    use super::*;

    #[test]
    fn a_waiting_key_is_examined_only_when_it_changes() {
        let mut log = ChangeLog::default();
        log.watch();
        let examined = Cell::new(0);
        let should_defer = |_: &GrantKey| {
            examined.set(examined.get() + 1);
            true
        };
        for at in 0..100 {
            log.record_key(&Holder::Owner(text(&format!("n{at}")), text("o")), || None);
            assert!(log.take(false, should_defer).unwrap().keys.is_empty());
        }
        assert_eq!(log.take(true, should_defer).unwrap().keys.len(), 100);
        assert_eq!((examined.get(), log.has_changes()), (100, false));
    }
}
