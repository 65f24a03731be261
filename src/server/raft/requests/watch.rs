//! Watches in `cp`: optionally the initial state, and then each revision's changes, in order and
//! without gaps.
//!
//! The state machine appends each revision's changes to a bounded history ([`Feed`]) and never
//! waits for a reader. All nodes apply the same revisions, so a position is valid at every node. A
//! node's history begins at the snapshot that the node started from or was sent.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use quorate_api::{
    ChangeSet, Entry, Filter, Group, Holder, Name, Page, Position, Query, QueryResult, Revision,
    WatchEvent, WatchMessage,
};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::feed::{Feed, FeedEvent, FollowError, Gone, Reader, StatePin};
use crate::raft::election::status::{LeaderStatus, LeaderStatusReader, StatusChange};
use crate::raft::table::Table;
use crate::registry::{StreamBacklog, WatchFailure, WatchItem, WatchLag, WatchStream};

/// Maximum number of events that a watcher fetches from the history and buffers at a time.
const TAKEN_LEN_MAX: usize = 64;
/// The bytes that an old table keeps alive for each byte of later events: a change copies not only
/// its entry, but also the nodes of the tree above the entry.
const PINNED_FACTOR: usize = 8;

/// The parts of a node that watches read from.
#[derive(Clone)]
pub struct WatchSource {
    /// The [`cluster_hash`] in this cluster's positions.
    pub cluster: u32,
    pub feed: Feed<ChangeSet>,
    pub leader_status: watch::Receiver<LeaderStatus>,
    /// Time between two progress messages.
    pub progress_period: Duration,
}

/// Returns the number that identifies a cluster in positions. It is a hash, because every client
/// sees it, and the cluster id itself would help an attacker to impersonate a peer.
pub fn cluster_hash(cluster: &str) -> u32 {
    let hash = ring::digest::digest(&ring::digest::SHA256, cluster.as_bytes());
    u32::from_be_bytes(*hash.as_ref().first_chunk().expect("a hash has 32 bytes"))
}

impl WatchSource {
    /// Returns whether a position belongs to another cluster.
    pub fn is_foreign(&self, position: &Position) -> bool {
        position.cluster.is_some_and(|cluster| cluster != self.cluster)
    }

    /// Watches the changes after this table's revision. With `initial`, the table's entries are
    /// sent first.
    pub fn after_state(&self, table: Table, filter: Filter, initial: bool) -> RaftWatch {
        let next = table.revision() + 1;
        let stage = if initial {
            Stage::State(Box::new(StatePages::new(table, &filter)), Arc::new(self.feed.pin_state()))
        } else {
            Stage::Changes
        };
        self.watch(filter, next, stage)
    }

    /// Watches the changes after this revision. Fails with the oldest possible revision if the
    /// history begins later.
    pub fn after(&self, revision: u64, filter: Filter) -> Result<RaftWatch, WatchFailure> {
        let next = revision.saturating_add(1);
        if next < self.feed.bounds().0 {
            return Err(self.compacted());
        }
        Ok(self.watch(filter, next, Stage::Changes))
    }

    /// Watches the changes after this revision. If they have been compacted, the watch begins with
    /// a resync.
    pub fn resume(&self, revision: u64, filter: Filter) -> RaftWatch {
        self.after(revision, filter.clone()).unwrap_or_else(|_| self.lost(filter))
    }

    /// Returns the failure for a position that the history does not have.
    pub fn compacted(&self) -> WatchFailure {
        WatchFailure::Compacted { oldest: Revision::Cp(self.feed.bounds().0 - 1) }
    }

    /// Watches the changes from now on, beginning with a resync because the position is not in the
    /// history.
    pub fn lost(&self, filter: Filter) -> RaftWatch {
        self.watch(filter, 0, Stage::Lost)
    }

    /// Creates a watch whose first change is that of the revision `next`.
    fn watch(&self, filter: Filter, next: u64, stage: Stage) -> RaftWatch {
        let mut reader = self.feed.reader(&filter);
        reader.seek(next);

        RaftWatch {
            cluster: self.cluster,
            reader,
            leader_status: LeaderStatusReader::new(self.leader_status.clone()),
            taken: VecDeque::new(),
            stage,
            // Send a progress message first, so that a watcher that is disconnected immediately has
            // a position to resume from. The message also says whether this node has a quorum.
            progress_at: Instant::now(),
            progress_period: self.progress_period,
        }
    }
}

/// One client's watch.
///
/// - Every change up to [`position`](Self::position) has been sent or was skipped by the filter,
///   and no later change has been sent. A client that resumes there misses and repeats nothing.
/// - A gap is never silent. If the history lacks changes that the watcher needs, the watcher gets a
///   resync or an overflow.
pub struct RaftWatch {
    cluster: u32,
    reader: Reader,
    leader_status: LeaderStatusReader,
    /// Events that were fetched but not sent yet. They directly precede the reader's position.
    taken: VecDeque<Arc<FeedEvent<ChangeSet>>>,
    stage: Stage,
    /// When the next progress message is due.
    progress_at: Instant,
    progress_period: Duration,
}

/// The stage of a watch. Every watch that does not end early gets to `Changes`.
enum Stage {
    /// The initial state is being sent.
    State(Box<StatePages>, Arc<StatePin<ChangeSet>>),
    /// The watch follows the history.
    Changes,
    /// The requested position is not in the history, and the watcher has not been notified yet.
    Lost,
    Ended,
}

/// The next step of a watch.
enum WatchStep {
    Send(WatchMessage),
    SendChange(WatchItem),
    /// Check for more events.
    Continue,
    /// Wait, because everything has been sent.
    Wait,
    End,
}

#[async_trait]
impl WatchStream for RaftWatch {
    fn lag(&self) -> WatchLag {
        self.reader.lag()
    }

    fn backlog(&self) -> Option<StreamBacklog> {
        let Stage::State(pages, pin) = &self.stage else { return None };

        // A slow watcher keeps an old version of the table alive. That costs more memory with each
        // later change, but never more than the whole table.
        let table_bytes = pages.table.bytes();
        let pin = Arc::downgrade(pin);
        Some(Arc::new(move || {
            let replaced = pin.upgrade().map_or(0, |pin| pin.replaced_weight());
            replaced.saturating_mul(PINNED_FACTOR).min(table_bytes)
        }))
    }

    async fn next_item(&mut self) -> Option<WatchItem> {
        // Fetched events are stored in `self` across awaits, which makes this method cancel safe.
        loop {
            match self.step() {
                WatchStep::Send(message) => return Some(WatchItem::Own(message)),
                WatchStep::SendChange(item) => return Some(item),
                // Many events that the filter skips must not keep other tasks from running.
                WatchStep::Continue => tokio::task::yield_now().await,
                WatchStep::Wait => tokio::select! {
                    // The reader keeps the history alive, so only the leader status reveals that
                    // the node has stopped.
                    () = self.reader.changed() => {}
                    alive = self.leader_status.changed() => if !alive {
                        self.stage = Stage::Ended;
                    },
                    () = tokio::time::sleep_until(self.progress_at) => {}
                },
                WatchStep::End => return None,
            }
        }
    }
}

impl RaftWatch {
    /// Decides what the watch does next, without waiting.
    fn step(&mut self) -> WatchStep {
        match &mut self.stage {
            Stage::State(pages, _) => {
                // If the changes after this state have been dropped, report that now instead of
                // after the last page.
                if let Err(Gone { replaced: false, .. }) = self.reader.read(0) {
                    return WatchStep::Send(self.overflow());
                }

                // A page has no position, because a watcher cannot resume from a partial state.
                match pages.next_page() {
                    Some(page) => WatchStep::Send(without_position(WatchEvent::State(page))),
                    None => WatchStep::Send(self.begin_changes(WatchEvent::Synced)),
                }
            }
            Stage::Changes => self.step_changes(),
            Stage::Lost => WatchStep::Send(self.resync()),
            Stage::Ended => WatchStep::End,
        }
    }

    /// Decides the next step of a watch that follows the history.
    fn step_changes(&mut self) -> WatchStep {
        // Status and progress come first, so that a steady stream of changes cannot delay them.
        match self.leader_status.take_change() {
            Some(StatusChange::Stalled) => {
                return WatchStep::Send(without_position(WatchEvent::Stalled));
            }
            // Report the recovery immediately, without waiting for the progress interval.
            Some(StatusChange::Recovered) => return WatchStep::Send(self.progress()),
            None => {}
        }
        if Instant::now() >= self.progress_at {
            return WatchStep::Send(self.progress());
        }

        if let Some(wanted) = self.next_wanted() {
            return WatchStep::SendChange(wanted);
        }

        // Send only published events, so that a watcher is never ahead of a read at this node.
        match self.reader.follow(TAKEN_LEN_MAX) {
            Ok(events) if events.is_empty() => WatchStep::Wait,
            Ok(events) => {
                self.taken.extend(events);
                self.next_wanted().map_or(WatchStep::Continue, WatchStep::SendChange)
            }
            Err(FollowError::Resync) => WatchStep::Send(self.resync()),
            Err(FollowError::Overflow) => WatchStep::Send(self.overflow()),
        }
    }

    /// Returns the next event that passes the filter.
    fn next_wanted(&mut self) -> Option<WatchItem> {
        while let Some(event) = self.taken.pop_front() {
            debug_assert_eq!(
                event.content.revision,
                self.position().revision,
                "events are numbered by revision"
            );
            if let Some(wanted) = self.reader.select(&event, || self.position()) {
                return Some(wanted);
            }
        }
        None
    }

    /// Returns the position up to which everything was sent.
    fn position(&self) -> Position {
        let revision = self.reader.next() - 1 - self.taken.len() as u64;
        Position { revision: Revision::Cp(revision), cluster: Some(self.cluster) }
    }

    fn message(&self, event: WatchEvent) -> WatchMessage {
        WatchMessage { event, position: Some(self.position()) }
    }

    /// Returns a progress message, and schedules the next one.
    fn progress(&mut self) -> WatchMessage {
        // Events that the filter skips have not woken this reader.
        if self.taken.is_empty() {
            self.reader.skip();
        }

        self.progress_at = Instant::now() + self.progress_period;
        self.message(WatchEvent::Progress { quorum: Some(self.leader_status.has_quorum()) })
    }

    /// Continues at the end of the history, which a linearizable read always includes.
    fn resync(&mut self) -> WatchMessage {
        self.reader.seek_to_end();
        self.taken.clear();
        self.begin_changes(WatchEvent::Resync)
    }

    /// Begins to follow the history, and returns the message that announces it.
    fn begin_changes(&mut self, announcement: WatchEvent) -> WatchMessage {
        self.stage = Stage::Changes;
        self.progress_at = Instant::now() + self.progress_period;
        self.message(announcement)
    }

    /// Ends the watch, because the history has dropped changes that the watcher has not received.
    fn overflow(&mut self) -> WatchMessage {
        self.stage = Stage::Ended;
        self.taken.clear();
        without_position(WatchEvent::Overflow)
    }
}

fn without_position(event: WatchEvent) -> WatchMessage {
    WatchMessage { event, position: None }
}

/// Maximum number of entries on one page.
const PAGE_LEN_MAX: usize = 100;
/// Maximum bytes of metadata on one page, not counting the last entry.
const PAGE_BYTES_MAX: usize = 256 * 1024;
/// The number of groups that are fetched in one query.
const GROUPS_LEN_MAX: usize = 100;

/// The initial state of a watch, in pages: names first, then groups, in byte order. Only the ranges
/// that match the filter are read, so a narrow watch of a large table is cheap.
pub struct StatePages {
    table: Table,
    /// The ranges that remain to be sent, in order. They do not overlap.
    rest: VecDeque<Span>,
}

/// A range of the table.
enum Span {
    Name(Name),
    Names(Page),
    Members(Group, Page),
    Groups(Page),
}

impl StatePages {
    pub fn new(table: Table, filter: &Filter) -> Self {
        let mut rest = VecDeque::new();

        // A filter that matches everything is the same as the empty prefix.
        let empty_prefix = [String::new()];
        let (name_prefixes, group_prefixes) = if filter.is_everything() {
            (&empty_prefix[..], &empty_prefix[..])
        } else {
            (&filter.name_prefixes[..], &filter.group_prefixes[..])
        };

        for (prefix, name) in disjoint(name_prefixes, &filter.names, Name::as_str) {
            rest.push_back(match name {
                Some(name) => Span::Name(name.clone()),
                None => Span::Names(first_page(prefix)),
            });
        }

        for (prefix, group) in disjoint(group_prefixes, &filter.groups, Group::as_str) {
            rest.push_back(match group {
                Some(group) => Span::Members(group.clone(), Page::default()),
                None => Span::Groups(first_page(prefix)),
            });
        }

        Self { table, rest }
    }

    /// Returns the next page, which is never empty, or `None` at the end.
    pub fn next_page(&mut self) -> Option<Vec<Entry>> {
        let mut builder = PageBuilder::default();
        while !builder.is_full()
            && let Some(span) = self.rest.pop_front()
        {
            self.read_span(span, &mut builder);
        }

        if builder.entries.is_empty() { None } else { Some(builder.entries) }
    }

    /// Adds as much of this range to the page as fits, and puts the rest back.
    fn read_span(&mut self, span: Span, builder: &mut PageBuilder) {
        match span {
            Span::Name(name) => {
                if let Some(entry) = self.table.name(&name) {
                    builder.add(entry);
                }
            }

            Span::Names(mut page) => {
                page.limit = builder.capacity();
                let (entries, next) = self.look_up(&Query::Names { page: page.clone() });

                page.after = builder.add_until_full(entries, next);
                if page.after.is_some() {
                    self.rest.push_front(Span::Names(page));
                }
            }

            Span::Members(group, mut page) => {
                page.limit = builder.capacity();
                let query = Query::Members { group: group.clone(), page: page.clone(), node: None };
                let (entries, next) = self.look_up(&query);

                page.after = builder.add_until_full(entries, next);
                if page.after.is_some() {
                    self.rest.push_front(Span::Members(group, page));
                }
            }

            Span::Groups(page) => self.expand_groups(page),
        }
    }

    /// Replaces the first groups of a range by the ranges of their members.
    fn expand_groups(&mut self, mut page: Page) {
        page.limit = GROUPS_LEN_MAX;
        let query = Query::Groups { page: page.clone() };
        let QueryResult::Groups { groups, next } = self.table.query(&query) else {
            unreachable!("groups are asked for");
        };

        // The ranges go to the front of the queue, so the last one has to be pushed first.
        if next.is_some() {
            page.after = next;
            self.rest.push_front(Span::Groups(page));
        }
        for found in groups.into_iter().rev() {
            self.rest.push_front(Span::Members(found.group, Page::default()));
        }
    }

    /// Returns the entries of a query for a list, and the cursor at which the list continues.
    fn look_up(&self, query: &Query) -> (Vec<Entry>, Option<String>) {
        match self.table.query(query) {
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
        self.capacity() == 0 || self.meta_bytes >= PAGE_BYTES_MAX
    }

    fn capacity(&self) -> usize {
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

    /// Adds entries of one list until the page is full, and returns the cursor at which the list
    /// continues. `next` is the cursor after all of `entries`.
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

fn first_page(prefix: &str) -> Page {
    Page { prefix: prefix.to_owned(), after: None, ..Page::default() }
}

/// Returns prefixes (without a key) and keys in byte order. Leaves out those that another prefix
/// covers, so that nothing is sent twice.
fn disjoint<'a, K>(
    prefixes: &'a [String],
    keys: &'a [K],
    text: fn(&K) -> &str,
) -> Vec<(&'a str, Option<&'a K>)> {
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
    all
}

#[cfg(test)]
mod tests {
    use quorate_api::{Action, Command, Meta, UnixMillis};

    use super::*;
    use crate::raft::table::Events;

    fn table() -> Table {
        let mut table = Table::default();
        let meta = Meta::empty;
        let mut apply = |action| {
            table.apply(&Command { action, node: 1, at: UnixMillis(0) }, &mut Events::default())
        };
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
            table.apply(&Command { action, node: 1, at: UnixMillis(0) }, &mut Events::default());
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
