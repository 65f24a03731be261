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
    pub(super) fn wants(&self, number: u64, fan_out: usize) {
        // Under load, most marks are already set, and an atomic load is cheaper than an update. The
        // lock on `Readers` orders all accesses.
        if self.first.load(Ordering::Relaxed) <= number {
            return;
        }
        if self.first.fetch_min(number, Ordering::AcqRel) == NONE {
            self.fan_out.store(fan_out, Ordering::Relaxed);
            self.notify.notify_one();
        }
    }
}

/// All readers, indexed by their filters.
#[derive(Debug)]
pub(super) struct Readers {
    /// The number of the next event to publish.
    pub(super) published: u64,
    of_all: Vec<Arc<Mark>>,
    of_names: Wanted,
    of_groups: Wanted,
}

#[derive(Debug, Default)]
struct Wanted {
    keys: HashMap<String, Vec<Arc<Mark>>>,
    prefixes: HashMap<String, Vec<Arc<Mark>>>,
}

impl Wanted {
    /// Returns the lists of the readers that want a key.
    fn lists<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a Vec<Arc<Mark>>> {
        let begins =
            (0..=key.len()).filter(|at| !self.prefixes.is_empty() && key.is_char_boundary(*at));
        self.keys.get(key).into_iter().chain(begins.filter_map(|at| self.prefixes.get(&key[..at])))
    }
}

impl Readers {
    pub fn new(published: u64) -> Self {
        Self {
            published,
            of_all: Vec::new(),
            of_names: Wanted::default(),
            of_groups: Wanted::default(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        let maps = [&self.of_names, &self.of_groups]
            .into_iter()
            .flat_map(|wanted| [&wanted.keys, &wanted.prefixes]);
        self.of_all.is_empty() && maps.into_iter().all(HashMap::is_empty)
    }

    /// Applies `change` to every list that a reader with this filter belongs to.
    pub(super) fn each(&mut self, filter: &Filter, change: impl Fn(&mut Vec<Arc<Mark>>)) {
        if filter.is_everything() {
            return change(&mut self.of_all);
        }
        let lists = [
            (
                &mut self.of_names.keys,
                filter.names.iter().map(|name| name.as_str()).collect::<Vec<_>>(),
            ),
            (
                &mut self.of_names.prefixes,
                filter.name_prefixes.iter().map(String::as_str).collect(),
            ),
            (&mut self.of_groups.keys, filter.groups.iter().map(|group| group.as_str()).collect()),
            (
                &mut self.of_groups.prefixes,
                filter.group_prefixes.iter().map(String::as_str).collect(),
            ),
        ];
        for (marks, texts) in lists {
            for text in texts {
                let list = marks.entry(text.to_owned()).or_default();
                change(list);
                if list.is_empty() {
                    marks.remove(text);
                }
            }
        }
    }

    /// Wakes every reader to read from this event on.
    pub fn mark_all(&self, number: u64) {
        let wanted = [&self.of_names, &self.of_groups].into_iter();
        let lists = wanted.flat_map(|wanted| wanted.keys.values().chain(wanted.prefixes.values()));
        lists.flatten().chain(&self.of_all).for_each(|mark| mark.wants(number, 1));
    }

    pub(super) fn mark(&self, number: u64, event: &ChangeSet) {
        let subjects = event.changes.iter().filter_map(|change| change.subject());
        let lists = subjects.flat_map(|subject| match subject {
            Subject::Name(name) => self.of_names.lists(name.as_str()),
            Subject::Group(group) => self.of_groups.lists(group.as_str()),
        });
        let mut lists =
            lists.chain([&self.of_all]).filter(|list| !list.is_empty()).collect::<Vec<_>>();
        // The changes of one event often belong to the same group.
        lists.dedup_by_key(|list| list.as_ptr());
        let fan_out = lists.iter().map(|list| list.len()).sum();
        lists.into_iter().flatten().for_each(|mark| mark.wants(number, fan_out));
    }
}
