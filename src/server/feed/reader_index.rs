//! An index of the feed's readers by their filters, so that an event wakes only those that want it.
//!
//! With thousands of watches, a writer cannot test every filter against every event. Each reader
//! therefore has a [`ReaderSignal`], which is listed under every key and prefix of its filter. For
//! a change of the name `a/b`, the writer looks up the key `a/b` and the prefixes "", `a`, `a/` and
//! `a/b`, and raises the signals that it finds there.
//!
//! A signal stores only the number of the first wanted event. The reader skips ahead to that event,
//! resets the signal, and filters the following events itself.

#![allow(clippy::disallowed_types, reason = "the only iteration over these hash maps is sorted")]

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use quorate_api::{ChangeSet, Filter, Subject};
use tokio::sync::Notify;

/// The value of [`ReaderSignal::first_wanted`] while the signal is not raised.
pub(super) const NO_EVENT: u64 = u64::MAX;
/// The fan-out for a wakeup whose readers were not counted. It causes the shortest pause.
pub(super) const SOLE_READER: usize = 1;

/// The signal by which writers notify one reader of an event that it wants.
#[derive(Debug)]
pub(super) struct ReaderSignal {
    /// The number of the first wanted event since the reader last checked, or [`NO_EVENT`].
    pub(super) first_wanted: AtomicU64,
    /// The number of readers that the event has woken. The more there are, the longer each of them
    /// pauses.
    pub(super) fan_out: AtomicUsize,
    pub(super) notify: Notify,
}

impl ReaderSignal {
    /// Records that the reader wants an event, which `fan_out` readers want in all.
    pub(super) fn raise(&self, number: u64, fan_out: usize) {
        // Under load, most signals are already raised, and an atomic load is cheaper than an
        // update. The lock on the `ReaderIndex` orders all accesses.
        if self.first_wanted.load(Ordering::Relaxed) <= number {
            return;
        }

        // Only the first event since the reader last checked has to wake it.
        let previous = self.first_wanted.fetch_min(number, Ordering::AcqRel);
        if previous == NO_EVENT {
            self.fan_out.store(fan_out, Ordering::Relaxed);
            self.notify.notify_one();
        }
    }
}

/// All readers, indexed by their filters.
///
/// - A reader whose filter wants everything is only in `unfiltered`. Any other reader is in one
///   list for each key and prefix of its filter.
/// - The indexes contain no empty list, so that closed watches leave nothing behind.
#[derive(Debug)]
pub(super) struct ReaderIndex {
    /// The number of the next event to publish.
    pub(super) published: u64,
    unfiltered: Vec<Arc<ReaderSignal>>,
    by_name: KeyIndex,
    by_group: KeyIndex,
}

/// The signals of the readers of names or of groups, by the exact key or the prefix that they want.
#[derive(Debug, Default)]
struct KeyIndex {
    keys: HashMap<String, Vec<Arc<ReaderSignal>>>,
    prefixes: HashMap<String, Vec<Arc<ReaderSignal>>>,
}

impl KeyIndex {
    /// Returns the lists of the readers that want a key.
    fn lists<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a Vec<Arc<ReaderSignal>>> {
        // Look up each prefix of the key, so that the cost is independent of the number of readers.
        let prefix_ends =
            (0..=key.len()).filter(|end| !self.prefixes.is_empty() && key.is_char_boundary(*end));
        let by_prefix = prefix_ends.filter_map(|end| self.prefixes.get(&key[..end]));
        self.keys.get(key).into_iter().chain(by_prefix)
    }

    fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.prefixes.is_empty()
    }
}

impl ReaderIndex {
    pub fn new(published: u64) -> Self {
        Self {
            published,
            unfiltered: Vec::new(),
            by_name: KeyIndex::default(),
            by_group: KeyIndex::default(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unfiltered.is_empty() && self.by_name.is_empty() && self.by_group.is_empty()
    }

    /// Applies `change` to every list that a reader with this filter belongs to.
    pub(super) fn update_lists(
        &mut self,
        filter: &Filter,
        change: impl Fn(&mut Vec<Arc<ReaderSignal>>),
    ) {
        if filter.is_everything() {
            return change(&mut self.unfiltered);
        }

        for name in &filter.names {
            update_list(&mut self.by_name.keys, name.as_str(), &change);
        }
        for prefix in &filter.name_prefixes {
            update_list(&mut self.by_name.prefixes, prefix, &change);
        }
        for group in &filter.groups {
            update_list(&mut self.by_group.keys, group.as_str(), &change);
        }
        for prefix in &filter.group_prefixes {
            update_list(&mut self.by_group.prefixes, prefix, &change);
        }
    }

    /// Wakes every reader to read from this event on.
    pub fn wake_all(&self, number: u64) {
        let indexes = [&self.by_name, &self.by_group].into_iter();
        let mut lists = Vec::from_iter(indexes.flat_map(|it| it.keys.iter().chain(&it.prefixes)));

        // A simulated run repeats only if its tasks wake in the same order.
        lists.sort_by_key(|(key, _)| *key);
        for signal in lists.into_iter().flat_map(|(_, list)| list).chain(&self.unfiltered) {
            signal.raise(number, SOLE_READER);
        }
    }

    /// Wakes the readers that want any change of this event.
    pub(super) fn wake(&self, number: u64, event: &ChangeSet) {
        let subjects = event.changes.iter().filter_map(|change| change.subject());
        let lists = subjects.flat_map(|subject| match subject {
            Subject::Name(name) => self.by_name.lists(name.as_str()),
            Subject::Group(group) => self.by_group.lists(group.as_str()),
        });
        let mut lists =
            lists.chain([&self.unfiltered]).filter(|list| !list.is_empty()).collect::<Vec<_>>();

        // Consecutive changes often belong to the same group, whose readers should count only once.
        lists.dedup_by_key(|list| list.as_ptr());

        let fan_out = lists.iter().map(|list| list.len()).sum();
        for signal in lists.into_iter().flatten() {
            signal.raise(number, fan_out);
        }
    }
}

/// Applies `change` to the list of one key or prefix, and removes the list if that leaves it empty.
fn update_list(
    lists: &mut HashMap<String, Vec<Arc<ReaderSignal>>>,
    key: &str,
    change: impl Fn(&mut Vec<Arc<ReaderSignal>>),
) {
    let list = lists.entry(key.to_owned()).or_default();
    change(list);
    if list.is_empty() {
        lists.remove(key);
    }
}
