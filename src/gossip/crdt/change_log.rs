//! The keys whose entries may have changed since events were last produced.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::{Entry, Holder};

use super::operation::GrantKey;
use super::version_vector::OpId;

/// The changes since the log was last drained. Without watchers, it records only whether there were
/// any.
#[derive(Clone, Debug, Default)]
pub struct ChangeLog {
    is_watched: bool,
    has_changes: bool,
    /// Each changed key, with its visible entry before the first change.
    pub keys: BTreeMap<GrantKey, Option<Entry>>,
    /// The losers of new conflict records.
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

    pub(super) fn note_key(&mut self, holder: &Holder, before: impl FnOnce() -> Option<Entry>) {
        self.has_changes = true;
        if self.is_watched {
            self.keys.entry(GrantKey::of(holder)).or_insert_with(before);
        }
    }

    pub(super) fn note_record(&mut self, loser: OpId) {
        self.has_changes = true;
        self.losers.extend(self.is_watched.then_some(loser));
    }

    /// Drains the changes, if there are any. Keys for which `waits` returns true stay in the log.
    pub(super) fn take(&mut self, waits: impl Fn(&GrantKey) -> bool) -> Option<Self> {
        if !self.has_changes {
            return None;
        }
        let keys = self.keys.extract_if(.., |key, _| waits(key)).collect::<BTreeMap<_, _>>();
        let rest = Self {
            is_watched: self.is_watched,
            has_changes: !keys.is_empty(),
            keys,
            ..Self::default()
        };
        Some(std::mem::replace(self, rest))
    }
}
