//! The initial state of a watch: all matching entries, in pages.
//!
//! A snapshot for each new watcher would block writers and take memory. Instead, each page is built
//! from the live state when the watcher is ready for it, and the events produced in the meantime
//! are sent after the last page. A later page may already show the result of such an event:
//!
//! | what happens | what the watcher gets |
//! |---|---|
//! | page 1 is built, with the names a to m | page 1 |
//! | event 7 changes the names b and x | nothing yet |
//! | page 2 is built, with the names n to z | page 2, which has the new x |
//! | the scan has ended | event 7, but only its change of b |
//!
//! To filter the events like this, the scan remembers the keys of each page, and the number of the
//! next event when the page was built. The page *reflects* all earlier events for its keys.

use std::ops::Bound::{Excluded, Included, Unbounded};

use quorate_api::{Change, ChangeSet, Entry, Filter, Group, Name};

use crate::crdt::entries::GrantSlot;
use crate::crdt::grants::GrantTable;
use crate::crdt::map::ReplicatedMap;
use crate::crdt::operation::GrantKey;

/// Maximum number of keys examined for one page, during which writers are blocked.
const SCAN_LEN_MAX: usize = 1_000;
/// Maximum number of entries in a page.
const PAGE_LEN_MAX: usize = 500;
/// Approximate maximum size of the metadata in a page.
const PAGE_BYTES_MAX: usize = 256 * 1024;

/// The two key spaces, which are scanned separately.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeySpace {
    Names,
    Groups,
}

/// One name or group, or all that have a given prefix.
struct KeyRange {
    space: KeySpace,
    /// The name or group or, if `is_prefix` is set, the prefix.
    text: String,
    is_prefix: bool,
    /// The pages that were built so far. Each covers the keys after those of the previous page.
    pages: Vec<PageSummary>,
}

/// The keys and events that one page reflects.
#[derive(Debug)]
struct PageSummary {
    /// The last key that was examined, or `None` if the page reaches the end of its range.
    last_key: Option<GrantKey>,
    /// The number of the next event when the page was built.
    next_event: u64,
}

impl PageSummary {
    fn ends_before(&self, key: &GrantKey) -> bool {
        self.last_key.as_ref().is_some_and(|last_key| last_key < key)
    }
}

/// A scan that pages through the entries at the beginning of a watch, while they keep changing.
///
/// Invariants:
/// - The ranges do not overlap, and the pages of a range are in the order of their keys. So each
///   key belongs to at most one page, and no entry is sent twice.
/// - A page reflects exactly the events that were produced before it was built.
///   [`EntryScan::rest`] drops their changes, which would take the watcher back to an older state.
pub struct EntryScan {
    /// The ranges of names and then those of groups, each in byte order.
    ranges: Vec<KeyRange>,
    /// The index of the range that is being sent.
    current: usize,
}

impl EntryScan {
    /// Returns a scan of the entries that match a filter.
    pub fn new(filter: &Filter) -> Self {
        // Every key begins with the empty prefix.
        let everything = [String::new()];
        let (name_prefixes, group_prefixes) = if filter.is_everything() {
            (&everything[..], &everything[..])
        } else {
            (&filter.name_prefixes[..], &filter.group_prefixes[..])
        };

        let names = filter.names.iter().map(Name::as_str).collect();
        let groups = filter.groups.iter().map(Group::as_str).collect();
        let mut ranges = disjoint_ranges(KeySpace::Names, name_prefixes, names);
        ranges.extend(disjoint_ranges(KeySpace::Groups, group_prefixes, groups));
        Self { ranges, current: 0 }
    }

    /// Returns the next page, which may be empty, or `None` at the end. `next_event` is the number
    /// that the node's next event will have.
    pub fn page(&mut self, map: &ReplicatedMap, next_event: u64) -> Option<Vec<Entry>> {
        let range = self.ranges.get_mut(self.current)?;
        let after = range.pages.last().and_then(|page| page.last_key.clone());

        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut last_key = None;
        for (index, (key, slot)) in range.slots(&map.grants, after).enumerate() {
            // The events of a large lease can lag behind lookups. The counted entry is the one that
            // the events so far describe, so the later events will fit the page.
            if let Some(entry) = slot.counted_entry() {
                bytes += entry.meta.size();
                entries.push(entry);
            }

            // Keys without a visible entry take time too, and writers are waiting.
            let is_full = entries.len() == PAGE_LEN_MAX || bytes >= PAGE_BYTES_MAX;
            if is_full || index + 1 == SCAN_LEN_MAX {
                last_key = Some(key);
                break;
            }
        }

        // A page that did not hit a limit has reached the end of its range.
        if last_key.is_none() {
            self.current += 1;
        }
        range.add_page(PageSummary { last_key, next_event });
        Some(entries)
    }

    /// Returns the event number from which no page reflects any event, so that [`EntryScan::rest`]
    /// is no longer needed.
    pub fn end(&self) -> u64 {
        let pages = self.ranges.iter().flat_map(|range| &range.pages);
        pages.map(|page| page.next_event).max().unwrap_or(0)
    }

    /// Returns a copy of an event without the changes that a page already reflects. Returns `None`
    /// if there are no such changes, so that the event can be sent as it is.
    pub fn rest(&self, event_number: u64, event: &ChangeSet) -> Option<ChangeSet> {
        if !event.changes.iter().any(|change| self.reflects(event_number, change)) {
            return None;
        }

        let changes = event.changes.iter().filter(|change| !self.reflects(event_number, change));
        Some(ChangeSet { revision: event.revision.clone(), changes: changes.cloned().collect() })
    }

    /// Returns whether the page with a change's key was built after the event with this number.
    fn reflects(&self, event_number: u64, change: &Change) -> bool {
        let Some(entry) = change.entry() else { return false };
        let key = GrantKey::of(&entry.holder);
        let Some(range) = self.ranges.iter().find(|range| range.contains_key(&key)) else {
            return false;
        };

        let index = range.pages.partition_point(|page| page.ends_before(&key));
        range.pages.get(index).is_some_and(|page| event_number < page.next_event)
    }
}

impl KeyRange {
    fn add_page(&mut self, page: PageSummary) {
        if let Some(previous) = self.pages.last()
            && let Some(last_key) = &page.last_key
        {
            debug_assert!(previous.ends_before(last_key), "{page:?} does not follow {previous:?}");
        }
        self.pages.push(page);
    }

    fn contains_key(&self, key: &GrantKey) -> bool {
        let (space, text) = match key {
            GrantKey::Name(name) => (KeySpace::Names, name.as_str()),
            GrantKey::Member(group, _) => (KeySpace::Groups, group.as_str()),
        };
        self.space == space && self.matches(text)
    }

    /// Returns whether a name or group lies within the range.
    fn matches(&self, text: &str) -> bool {
        if self.is_prefix { text.starts_with(&self.text) } else { text == self.text }
    }

    /// Returns the keys of the range that follow `after`, in order, with their grants.
    fn slots<'a>(
        &'a self,
        grants: &'a GrantTable,
        after: Option<GrantKey>,
    ) -> Box<dyn Iterator<Item = (GrantKey, &'a GrantSlot)> + 'a> {
        let start = match &after {
            Some(GrantKey::Name(name)) => Excluded(name.as_str()),
            // The previous page may have ended in the middle of this group.
            Some(GrantKey::Member(group, _)) => Included(group.as_str()),
            None => Included(self.text.as_str()),
        };

        if self.space == KeySpace::Names {
            let names = grants.names().range::<_, str>((start, Unbounded));
            let names = names.take_while(|(name, _)| self.matches(name.as_str()));
            return Box::new(names.map(|(name, slot)| (GrantKey::Name(name.clone()), slot)));
        }

        let groups = grants.groups().range::<_, str>((start, Unbounded));
        let groups = groups.take_while(|(group, _)| self.matches(group.as_str()));
        Box::new(groups.flat_map(move |(group, members)| {
            let start = match &after {
                Some(GrantKey::Member(last, member)) if last == group => Excluded(member.as_str()),
                _ => Unbounded,
            };
            let members = members.slots.range::<_, str>((start, Unbounded));
            members.map(|(member, slot)| (GrantKey::Member(group.clone(), member.clone()), slot))
        }))
    }
}

/// Returns the ranges of these prefixes and keys in byte order, without those that lie within
/// another one.
fn disjoint_ranges(space: KeySpace, prefixes: &[String], keys: Vec<&str>) -> Vec<KeyRange> {
    // Each pattern is a pair (text, is_prefix).
    let prefixes = prefixes.iter().map(|prefix| (prefix.as_str(), true));
    let keys = keys.into_iter().map(|key| (key, false));
    let mut patterns = prefixes.chain(keys).collect::<Vec<_>>();

    // A prefix sorts before all keys that begin with it, including a key that equals it. So only
    // the last range that was kept can contain the next pattern.
    patterns.sort_by_key(|(text, is_prefix)| (*text, !is_prefix));

    let mut ranges = Vec::<KeyRange>::new();
    for (text, is_prefix) in patterns {
        if !ranges.last().is_some_and(|last| last.matches(text)) {
            ranges.push(KeyRange { space, text: text.to_owned(), is_prefix, pages: Vec::new() });
        }
    }
    ranges
}
