//! The initial state of a watch. Pages are built only as the watcher reads them, so a watcher that
//! does not read costs nothing.
//!
//! Entries keep changing while the pages are sent, so each page records the number of the next
//! event. The page reflects all earlier events for its keys, and later events are sent after the
//! last page.

use std::ops::Bound::{Excluded, Included, Unbounded};

use quorate_api::{Change, ChangeSet, Entry, Filter, Group, Name};

use crate::crdt::entries::GrantSlot;
use crate::crdt::grants::GrantTable;
use crate::crdt::map::ReplicatedMap;
use crate::crdt::operation::GrantKey;

/// Maximum number of keys examined while writers are blocked.
const SCAN_LEN_MAX: usize = 1_000;
/// Maximum number of entries in a page, and approximate maximum size of their metadata in bytes.
const PAGE_LEN_MAX: usize = 500;
const PAGE_BYTES_MAX: usize = 256 * 1024;

/// One name or group, or all that have a given prefix.
struct KeyRange {
    of_groups: bool,
    text: String,
    is_prefix: bool,
    /// For each page, its last key (`None` for the last page) and the number of the next event when
    /// it was built.
    pages: Vec<(Option<GrantKey>, u64)>,
}

/// A scan that pages through the entries at the beginning of a watch, while they keep changing.
pub struct EntryScan {
    /// Sorted and non-overlapping.
    ranges: Vec<KeyRange>,
    /// The range that is being sent.
    at: usize,
}

impl EntryScan {
    /// Returns a scan of the entries that match a filter.
    pub fn new(filter: &Filter) -> Self {
        let everything = [String::new()];
        let of = |prefixes| if filter.is_everything() { &everything[..] } else { prefixes };
        let names = filter.names.iter().map(Name::as_str).collect();
        let groups = filter.groups.iter().map(Group::as_str).collect();
        let mut ranges = ranges(false, of(&filter.name_prefixes), names);
        ranges.extend(self::ranges(true, of(&filter.group_prefixes), groups));
        Self { ranges, at: 0 }
    }

    /// Returns the next page, which may be empty, or `None` at the end. `next` is the number of the
    /// next event.
    pub fn page(&mut self, map: &ReplicatedMap, next: u64) -> Option<Vec<Entry>> {
        let range = self.ranges.get_mut(self.at)?;
        let after = range.pages.last().and_then(|(last, _)| last.clone());
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut last = None;
        for (looked, (key, slot)) in range.slots(&map.grants, after).enumerate() {
            // Use the counted entry, because lookups may be ahead of the events.
            if let Some(entry) = slot.counted_entry() {
                bytes += entry.meta.size();
                entries.push(entry);
            }
            if looked + 1 == SCAN_LEN_MAX
                || entries.len() == PAGE_LEN_MAX
                || bytes >= PAGE_BYTES_MAX
            {
                last = Some(key);
                break;
            }
        }
        self.at += usize::from(last.is_none());
        range.pages.push((last, next));
        Some(entries)
    }

    /// Returns the number of the first event that no page reflects.
    pub fn end(&self) -> u64 {
        self.ranges.iter().flat_map(|range| &range.pages).map(|(_, next)| *next).max().unwrap_or(0)
    }

    /// Returns the part of an event that no page reflects, or `None` if that is the whole event.
    pub fn rest(&self, number: u64, event: &ChangeSet) -> Option<ChangeSet> {
        let shows = |key: GrantKey| {
            let range = self.ranges.iter().find(|range| range.has(&key));
            range.is_some_and(|range| {
                let at = range
                    .pages
                    .partition_point(|(last, _)| last.as_ref().is_some_and(|last| *last < key));
                range.pages.get(at).is_some_and(|(_, next)| number < *next)
            })
        };
        let is_new = |change: &&Change| {
            !change.entry().is_some_and(|entry| shows(GrantKey::of(&entry.holder)))
        };
        if event.changes.iter().all(|change| is_new(&change)) {
            return None;
        }
        let changes = event.changes.iter().filter(is_new).cloned().collect();
        Some(ChangeSet { revision: event.revision.clone(), changes })
    }
}

impl KeyRange {
    fn has(&self, key: &GrantKey) -> bool {
        let (of_groups, text) = match key {
            GrantKey::Name(name) => (false, name.as_str()),
            GrantKey::Member(group, _) => (true, group.as_str()),
        };
        self.of_groups == of_groups && self.fits(text)
    }

    fn fits(&self, text: &str) -> bool {
        if self.is_prefix { text.starts_with(&self.text) } else { text == self.text }
    }

    fn slots<'a>(
        &'a self,
        grants: &'a GrantTable,
        after: Option<GrantKey>,
    ) -> Box<dyn Iterator<Item = (GrantKey, &'a GrantSlot)> + 'a> {
        let first = match &after {
            Some(GrantKey::Name(name)) => Excluded(name.as_str()),
            Some(GrantKey::Member(group, _)) => Included(group.as_str()),
            None => Included(self.text.as_str()),
        };
        if !self.of_groups {
            let names = grants.names().range::<str, _>((first, Unbounded));
            let names = names.take_while(|(name, _)| self.fits(name.as_str()));
            return Box::new(names.map(|(name, slot)| (GrantKey::Name(name.clone()), slot)));
        }
        let groups = grants.groups().range::<str, _>((first, Unbounded));
        let groups = groups.take_while(|(group, _)| self.fits(group.as_str()));
        Box::new(groups.flat_map(move |(group, members)| {
            let first = match &after {
                Some(GrantKey::Member(last, member)) if last == group => Excluded(member.as_str()),
                _ => Unbounded,
            };
            let members = members.slots.range::<str, _>((first, Unbounded));
            members.map(|(member, slot)| (GrantKey::Member(group.clone(), member.clone()), slot))
        }))
    }
}

/// Returns the ranges of these prefixes and keys in byte order, without those that lie within
/// another one.
fn ranges(of_groups: bool, prefixes: &[String], keys: Vec<&str>) -> Vec<KeyRange> {
    let prefixes = prefixes.iter().map(|prefix| (prefix.as_str(), true));
    let mut all = prefixes.chain(keys.into_iter().map(|key| (key, false))).collect::<Vec<_>>();
    // A prefix sorts before all keys that begin with it, including a key that equals it.
    all.sort_by_key(|(text, is_prefix)| (*text, !is_prefix));
    let mut ranges = Vec::<KeyRange>::new();
    for (text, is_prefix) in all {
        if !ranges.last().is_some_and(|last| last.fits(text)) {
            ranges.push(KeyRange {
                of_groups,
                text: text.to_owned(),
                is_prefix,
                pages: Vec::new(),
            });
        }
    }
    ranges
}
