//! An index of the readers by their filters, so that an event wakes only the readers that want it.

#![allow(
    clippy::disallowed_types,
    reason = "no result depends on the iteration order of these hash maps"
)]

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use quorate_api::{ChangeSet, Filter, Subject};
use tokio::sync::Notify;

/// The value of [`Mark::first`] if no new event is wanted.
pub(super) const NONE: u64 = u64::MAX;

/// A flag by which writers notify a reader of an event that it wants.
#[derive(Debug)]
pub(super) struct Mark {
    /// The first wanted event since the reader last checked.
    pub(super) first: AtomicU64,
    /// How many readers wanted that event.
    pub(super) fan_out: AtomicUsize,
    pub(super) notify: Notify,
}

impl Mark {
    /// Records that the reader wants an event, which `fan_out` readers want in all.
    pub(super) fn set(&self, number: u64, fan_out: usize) {
        // Under load, most marks are already set, and an atomic load is cheaper than an update. The
        // lock on `Readers` orders all accesses.
        if self.first.load(Ordering::Relaxed) <= number {
            return;
        }

        // Only the first event since the reader last checked has to wake it.
        if self.first.fetch_min(number, Ordering::AcqRel) == NONE {
            self.fan_out.store(fan_out, Ordering::Relaxed);
            self.notify.notify_one();
        }
    }
}

/// All readers, indexed by their filters.
///
/// - A reader whose filter wants everything is only in `of_all`. Any other reader is in one list
///   for each key and prefix of its filter.
/// - The indexes contain no empty list, so that closed watches leave nothing behind.
#[derive(Debug)]
pub(super) struct Readers {
    /// The number of the next event to publish.
    pub(super) published: u64,
    of_all: Vec<Arc<Mark>>,
    of_names: KeyIndex,
    of_groups: KeyIndex,
}

/// The marks of the readers of names or of groups, by the exact key or the prefix that they want.
#[derive(Debug, Default)]
struct KeyIndex {
    keys: HashMap<String, Vec<Arc<Mark>>>,
    prefixes: HashMap<String, Vec<Arc<Mark>>>,
}

impl KeyIndex {
    /// Returns the lists of the readers that want a key.
    fn lists<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a Vec<Arc<Mark>>> {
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

impl Readers {
    pub fn new(published: u64) -> Self {
        Self {
            published,
            of_all: Vec::new(),
            of_names: KeyIndex::default(),
            of_groups: KeyIndex::default(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.of_all.is_empty() && self.of_names.is_empty() && self.of_groups.is_empty()
    }

    /// Applies `change` to every list that a reader with this filter belongs to.
    pub(super) fn update_lists(&mut self, filter: &Filter, change: impl Fn(&mut Vec<Arc<Mark>>)) {
        if filter.is_everything() {
            return change(&mut self.of_all);
        }

        for name in &filter.names {
            update_list(&mut self.of_names.keys, name.as_str(), &change);
        }
        for prefix in &filter.name_prefixes {
            update_list(&mut self.of_names.prefixes, prefix, &change);
        }
        for group in &filter.groups {
            update_list(&mut self.of_groups.keys, group.as_str(), &change);
        }
        for prefix in &filter.group_prefixes {
            update_list(&mut self.of_groups.prefixes, prefix, &change);
        }
    }

    /// Wakes every reader to read from this event on.
    pub fn mark_all(&self, number: u64) {
        let indexes = [&self.of_names, &self.of_groups].into_iter();
        let lists = indexes.flat_map(|index| index.keys.values().chain(index.prefixes.values()));
        for mark in lists.flatten().chain(&self.of_all) {
            mark.set(number, 1);
        }
    }

    /// Wakes the readers that want any change of this event.
    pub(super) fn mark(&self, number: u64, event: &ChangeSet) {
        let subjects = event.changes.iter().filter_map(|change| change.subject());
        let lists = subjects.flat_map(|subject| match subject {
            Subject::Name(name) => self.of_names.lists(name.as_str()),
            Subject::Group(group) => self.of_groups.lists(group.as_str()),
        });
        let mut lists =
            lists.chain([&self.of_all]).filter(|list| !list.is_empty()).collect::<Vec<_>>();

        // Consecutive changes often belong to the same group, whose readers should count only once.
        lists.dedup_by_key(|list| list.as_ptr());

        let fan_out = lists.iter().map(|list| list.len()).sum();
        lists.into_iter().flatten().for_each(|mark| mark.set(number, fan_out));
    }
}

/// Applies `change` to the list of one key or prefix, and removes the list if that leaves it empty.
fn update_list(
    lists: &mut HashMap<String, Vec<Arc<Mark>>>,
    key: &str,
    change: impl Fn(&mut Vec<Arc<Mark>>),
) {
    let list = lists.entry(key.to_owned()).or_default();
    change(list);
    if list.is_empty() {
        lists.remove(key);
    }
}
