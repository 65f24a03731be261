//! Splits the initial state of a watch into pages.
//!
//! A watch can begin with all entries that match its filter. There may be millions, so they are
//! read lazily, from one version of the table, and sent in small pages: names first, then the
//! members of groups, in byte order.
//!
//! The filter becomes a queue of *scans*, each for one range of the table, so a narrow watch of a
//! large table is cheap. For example, the name prefix `db/`, the names `db/1` and `web`, and the
//! group prefix `pool-` become:
//!
//! ```text
//! Names("db/"), Name("web"), Groups("pool-")
//! ```
//!
//! The name `db/1` needs no scan, because the prefix covers it. A page takes entries from the first
//! scans until it is full, and an unfinished scan returns to the front of the queue with a cursor.

use std::collections::VecDeque;

use quorate_api::{Entry, Filter, Group, Holder, Name, Page, Query, QueryResult};
use quorate_table::{QueryScope, Table};

/// A state has the hidden members, as the changes do. The service removes them for most watchers.
const SCOPE: QueryScope = QueryScope { hidden: true, large_meta: Some(false) };
/// Maximum number of entries on one page.
const PAGE_LEN_MAX: usize = 100;
/// Maximum bytes of metadata on one page, not counting the last entry.
const PAGE_BYTES_MAX: usize = 256 * 1024;
/// The number of groups that are fetched in one query.
const GROUPS_LEN_MAX: usize = 100;

/// The part of a watch's initial state that has not been sent yet.
pub struct StatePages {
    pub(super) table: Table,
    /// The remaining scans, in order. They do not overlap.
    scans: VecDeque<Scan>,
}

/// A range of the table to read. The API's [`Page`] describes it: a prefix, and the key after which
/// to continue.
enum Scan {
    Name(Name),
    Names(Page),
    Members(Group, Page),
    /// The members of all groups in the range. It is replaced by a `Members` scan for each group.
    Groups(Page),
}

impl StatePages {
    pub fn new(table: Table, filter: &Filter) -> Self {
        let mut scans = VecDeque::new();

        // A filter that matches everything is the same as the empty prefix.
        let empty_prefix = [String::new()];
        let (name_prefixes, group_prefixes) = if filter.is_everything() {
            (&empty_prefix[..], &empty_prefix[..])
        } else {
            (&filter.name_prefixes[..], &filter.group_prefixes[..])
        };

        for selector in without_overlaps(name_prefixes, &filter.names, Name::as_str) {
            scans.push_back(match selector {
                Selector::Key(name) => Scan::Name(name.clone()),
                Selector::Prefix(prefix) => Scan::Names(range_with_prefix(prefix)),
            });
        }

        for selector in without_overlaps(group_prefixes, &filter.groups, Group::as_str) {
            scans.push_back(match selector {
                Selector::Key(group) => Scan::Members(group.clone(), Page::default()),
                Selector::Prefix(prefix) => Scan::Groups(range_with_prefix(prefix)),
            });
        }

        Self { table, scans }
    }

    /// Returns the next page, which is never empty, or `None` at the end.
    pub fn next_page(&mut self) -> Option<Vec<Entry>> {
        let mut builder = PageBuilder::default();
        while !builder.is_full()
            && let Some(scan) = self.scans.pop_front()
        {
            self.run_scan(scan, &mut builder);
        }

        if builder.entries.is_empty() { None } else { Some(builder.entries) }
    }

    /// Adds as much of this scan to the page as fits, and puts the rest back into the queue.
    fn run_scan(&mut self, scan: Scan, builder: &mut PageBuilder) {
        match scan {
            Scan::Name(name) => {
                let query = Query::Whereis { name, token: None };
                if let QueryResult::Entry(entry) = self.table.query_in(&query, SCOPE) {
                    builder.add(entry);
                }
            }

            Scan::Names(mut range) => {
                range.limit = builder.free_slots();
                let (entries, next) = self.look_up(&Query::Names { page: range.clone() });

                range.after = builder.add_until_full(entries, next);
                if range.after.is_some() {
                    self.scans.push_front(Scan::Names(range));
                }
            }

            Scan::Members(group, mut range) => {
                range.limit = builder.free_slots();
                let query =
                    Query::Members { group: group.clone(), page: range.clone(), node: None };
                let (entries, next) = self.look_up(&query);

                range.after = builder.add_until_full(entries, next);
                if range.after.is_some() {
                    self.scans.push_front(Scan::Members(group, range));
                }
            }

            Scan::Groups(range) => self.expand_groups(range),
        }
    }

    /// Queues a `Members` scan for each of the first groups in a range, and then the rest of the
    /// range.
    fn expand_groups(&mut self, mut range: Page) {
        range.limit = GROUPS_LEN_MAX;
        let query = Query::Groups { page: range.clone() };
        let QueryResult::Groups { groups, next } = self.table.query_in(&query, SCOPE) else {
            unreachable!("groups are asked for");
        };

        // The scans go to the front of the queue, so the last one has to be pushed first.
        if next.is_some() {
            range.after = next;
            self.scans.push_front(Scan::Groups(range));
        }
        for found in groups.into_iter().rev() {
            self.scans.push_front(Scan::Members(found.group, Page::default()));
        }
    }

    /// Runs a query for names or members. Returns the entries, and the cursor if more follow.
    fn look_up(&self, query: &Query) -> (Vec<Entry>, Option<String>) {
        match self.table.query_in(query, SCOPE) {
            QueryResult::Entries { entries, next } => (entries, next),
            _ => unreachable!("entries are asked for"),
        }
    }
}

/// A page that is being filled.
#[derive(Default)]
struct PageBuilder {
    entries: Vec<Entry>,
    meta_bytes: usize,
}

impl PageBuilder {
    fn is_full(&self) -> bool {
        self.free_slots() == 0 || self.meta_bytes >= PAGE_BYTES_MAX
    }

    fn free_slots(&self) -> usize {
        PAGE_LEN_MAX - self.entries.len()
    }

    fn add(&mut self, entry: Entry) {
        debug_assert!(
            !self.is_full(),
            "the page is full, with {} entries and {} bytes",
            self.entries.len(),
            self.meta_bytes
        );

        self.meta_bytes += entry.meta.size();
        self.entries.push(entry);
    }

    /// Adds a query's entries until the page is full. Returns the key after which the scan
    /// continues, or `None` if it is complete. `next` is the query's own cursor, which applies if
    /// all entries fit.
    fn add_until_full(&mut self, entries: Vec<Entry>, next: Option<String>) -> Option<String> {
        let mut entries = entries.into_iter().peekable();
        while let Some(entry) = entries.next() {
            self.add(entry);

            // The metadata can fill the page before the list's limit is reached.
            if self.is_full() && entries.peek().is_some() {
                return self.entries.last().map(|last| match &last.holder {
                    Holder::Owner(name, _) => name.to_string(),
                    Holder::Member(_, member) => member.to_string(),
                });
            }
        }
        next
    }
}

fn range_with_prefix(prefix: &str) -> Page {
    Page { prefix: prefix.to_owned(), after: None, ..Page::default() }
}

/// One item of a filter: a prefix, or an exact name or group.
enum Selector<'a, Key> {
    Prefix(&'a str),
    Key(&'a Key),
}

/// Returns a filter's prefixes and keys in byte order. Leaves out those that another prefix covers,
/// so that nothing is sent twice. `text` returns a key as a string.
fn without_overlaps<'a, Key>(
    prefixes: &'a [String],
    keys: &'a [Key],
    text: fn(&Key) -> &str,
) -> impl Iterator<Item = Selector<'a, Key>> {
    let prefixes = prefixes.iter().map(|prefix| (prefix.as_str(), None));
    let mut all = prefixes.chain(keys.iter().map(|key| (text(key), Some(key)))).collect::<Vec<_>>();

    // A prefix comes before the keys that begin with it, and before the equal key.
    all.sort_by_key(|(text, key)| (*text, key.is_some()));

    // In this order, everything that a prefix covers follows it directly.
    let mut covered_by: Option<&str> = None;
    all.retain(|(text, key)| {
        if covered_by.is_some_and(|prefix| text.starts_with(prefix)) {
            return false;
        }
        if key.is_none() {
            covered_by = Some(text);
        }
        true
    });

    // A filter may list the same key twice.
    all.dedup_by_key(|(text, _)| *text);

    all.into_iter().map(|(text, key)| match key {
        Some(key) => Selector::Key(key),
        None => Selector::Prefix(text),
    })
}

#[cfg(test)]
mod tests {
    use quorate_api::{Action, Meta, UnixMillis};
    use quorate_table::{Command, Events};

    use super::*;

    fn table() -> Table {
        let mut table = Table::default();
        let meta = Meta::empty;
        let mut apply =
            |action| table.apply(&Command::new(action, 1, UnixMillis(0)), &mut Events::default());
        for at in 0..250 {
            let name = format!("n{at:03}").parse().unwrap();
            let owner = "o".parse().unwrap();
            apply(Action::register(name, owner, meta(), None));
            let group = format!("g{:03}", at / 2).parse().unwrap();
            let member = format!("m{at}").parse().unwrap();
            apply(Action::Join { group, member, meta: meta(), lease: None });
        }
        table
    }

    fn all_pages(filter: &Filter) -> Vec<String> {
        let mut pages = StatePages::new(table(), filter);
        let mut all = Vec::new();
        while let Some(page) = pages.next_page() {
            assert!(!page.is_empty() && page.len() <= PAGE_LEN_MAX);
            all.extend(page.into_iter().map(|entry| format!("{:?}", entry.holder)));
        }
        all
    }

    #[test]
    fn every_entry_is_sent_once_and_in_order() {
        let all = all_pages(&Filter::default());
        assert_eq!(all.len(), 500);
        let mut expected = table_holders();
        expected.sort();
        assert_eq!(
            all,
            expected.into_iter().map(|holder| format!("{holder:?}")).collect::<Vec<_>>()
        );
    }

    fn table_holders() -> Vec<Holder> {
        let name =
            |at: usize| Holder::Owner(format!("n{at:03}").parse().unwrap(), "o".parse().unwrap());
        let member = |at: usize| {
            Holder::Member(
                format!("g{:03}", at / 2).parse().unwrap(),
                format!("m{at}").parse().unwrap(),
            )
        };
        (0..250).map(name).chain((0..250).map(member)).collect()
    }

    #[test]
    fn pages_of_large_entries_are_short() {
        let mut table = Table::default();
        let meta = format!("{{\"x\":\"{}\"}}", "y".repeat(16_000)).parse::<Meta>().unwrap();
        for at in 0..60 {
            let name = format!("n{at:02}").parse().unwrap();
            let owner = "o".parse().unwrap();
            let action = Action::register(name, owner, meta.clone(), None);
            table.apply(&Command::new(action, 1, UnixMillis(0)), &mut Events::default());
        }
        let mut pages = StatePages::new(table, &Filter::default());
        let pages = std::iter::from_fn(|| pages.next_page()).collect::<Vec<_>>();
        assert_eq!(pages.iter().map(Vec::len).collect::<Vec<_>>(), [17, 17, 17, 9]);
        assert!(pages.concat().is_sorted_by_key(|entry| entry.holder.clone()));
    }

    #[test]
    fn overlapping_parts_of_a_filter_yield_each_entry_once() {
        let filter = Filter {
            names: ["n105", "n007", "n007", "none"].map(|name| name.parse().unwrap()).to_vec(),
            name_prefixes: ["n10", "n1", "n10", "x"].map(String::from).to_vec(),
            groups: ["g001", "g120"].map(|group| group.parse().unwrap()).to_vec(),
            group_prefixes: vec!["g00".into()],
        };
        let all = all_pages(&filter);
        let wanted = table_holders().into_iter().filter(|holder| {
            use quorate_api::Subject;
            filter.wants(Subject::of(holder))
        });
        let mut wanted = wanted.collect::<Vec<_>>();
        wanted.sort();
        assert_eq!(all, wanted.into_iter().map(|holder| format!("{holder:?}")).collect::<Vec<_>>());
        assert_eq!(all.len(), 1 + 100 + 20 + 2);
    }
}
