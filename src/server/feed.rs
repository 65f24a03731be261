//! A bounded history of events and its readers, for both modes.
//!
//! Events are in one ring buffer, numbered without gaps. A [`Reader`] has only the number of its
//! next event, so that a slow reader delays nobody. A writer wakes only the readers that want the
//! event. The more readers an event wakes, the longer each waits before its next wakeup, and then
//! takes all that has come since (protocol M4).
//!
//! The first reader that sends an event encodes it, and all others copy those bytes. A reader that
//! cannot keep up with the writers skips its backlog.

#![allow(clippy::disallowed_types, reason = "the hash maps are only looked into, so their order does not count")]

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use quorate_api::memory::{AGELESS_BYTES, HistoryAge};
use quorate_api::{Change, ChangeSet, Filter, Name, Position, Subject, WatchEvent, WatchMessage, event};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use crate::registry::{EncodedMessage, WatchItem};

/// The history of events. Clones share it.
#[derive(Debug)]
pub struct Feed<E> {
    ring: Arc<Mutex<Ring<E>>>,
    readers: Arc<Mutex<Readers>>,
}

/// An event in the history.
#[derive(Debug, PartialEq, Eq)]
pub struct FeedEvent<E> {
    pub number: u64,
    pub content: Arc<E>,
    /// The weight of the content.
    weight: usize,
    appended_at: Instant,
    /// Empty until a reader sends the whole event, so that writers never pay for encoding.
    encoded: OnceLock<Arc<EncodedMessage>>,
}

#[derive(Debug)]
struct RingSlot<E> {
    event: Arc<FeedEvent<E>>,
    /// The event's part of the ring's weight: its content, and its encoding once there is one.
    charged: usize,
}

#[derive(Debug)]
struct Ring<E> {
    events: VecDeque<RingSlot<E>>,
    /// The number of the oldest event.
    first: u64,
    /// The number of the first event since the last restart.
    began: u64,
    len_max: usize,
    weight: usize,
    weight_max: usize,
    weigh: fn(&E) -> usize,
    age: HistoryAge,
    /// The total weight of all events that were ever appended.
    appended: u64,
    /// The value of `appended` at the creation of each [`StatePin`], oldest first.
    pins: BTreeMap<u64, u64>,
}

/// The error for an event that the history no longer has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gone {
    /// The number of the oldest event.
    pub first: u64,
    /// True if the history was restarted since then. Otherwise the reader was too slow.
    pub replaced: bool,
}

/// The reason why a watch cannot continue with its next event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FollowError {
    /// The watcher has to read the state again, and continues at the end of the history.
    Resync,
    /// The history has moved on before the watcher had read what it asked for at its start.
    Overflow,
}

/// Maximum number of events that a search examines while it keeps writers waiting.
const SEARCH_LEN_MAX: u64 = 256;

/// The size of an event without changes, and of a change without metas.
const EVENT_BYTES: usize = 160;
const CHANGE_BYTES: usize = 512;
/// The size of an encoded message without its bytes.
const ENCODED_BYTES: usize = 192;

/// Returns about how many bytes an event takes in memory.
fn event_size(event: &ChangeSet) -> usize {
    let metas = |change: &Change| match change {
        Change::Registered { entry, previous, .. } | Change::Updated { entry, previous, .. } => {
            entry.meta.size() + previous.as_ref().map_or(0, |previous| previous.meta.size())
        }
        Change::Ended { entry, .. } | Change::Joined { entry } | Change::Left { entry, .. } => entry.meta.size(),
        Change::LeaseExpired { .. } | Change::Conflict { .. } => 0,
    };
    EVENT_BYTES + event.changes.iter().map(|change| CHANGE_BYTES + metas(change)).sum::<usize>()
}

impl Feed<ChangeSet> {
    /// Returns the empty history of a registry, for at most so many events and bytes.
    pub fn of_events(len_max: usize, bytes_max: usize) -> Self {
        Self::weighing(1, len_max, bytes_max, event_size)
    }

    /// Returns whether the history has all events with these numbers, and none of them changes a
    /// wanted name.
    pub fn is_unchanged(&self, mut numbers: Range<u64>, wants: &dyn Fn(&Name) -> bool) -> bool {
        let is_wanted = |change: &Change| matches!(change.subject(), Some(Subject::Name(name)) if wants(name));
        while numbers.start < numbers.end {
            let ring = self.ring();
            if numbers.start < ring.first || numbers.end > ring.next() {
                return false;
            }

            let end = numbers.end.min(numbers.start + SEARCH_LEN_MAX);
            let mut events = ring.events.range((numbers.start - ring.first) as usize..(end - ring.first) as usize);
            if events.any(|slot| slot.event.content.changes.iter().any(is_wanted)) {
                return false;
            }
            numbers.start = end;
        }
        // A range that begins after its end comes from a node that is ahead of this one.
        numbers.start == numbers.end
    }
}

impl<E> Clone for Feed<E> {
    fn clone(&self) -> Self {
        Self { ring: self.ring.clone(), readers: self.readers.clone() }
    }
}

impl<E> Feed<E> {
    /// Returns an empty history whose next event has this number. It keeps at most `len_max`
    /// events, but at least one.
    pub fn new(next: u64, len_max: usize) -> Self {
        Self::weighing(next, len_max, usize::MAX, |_| 0)
    }

    /// Returns an empty history that also limits the total weight of its events. The last event is
    /// kept whatever its weight.
    pub fn weighing(next: u64, len_max: usize, weight_max: usize, weigh: fn(&E) -> usize) -> Self {
        let (events, len_max, age) = (VecDeque::new(), len_max.max(1), HistoryAge::default());
        let ring = Ring {
            events,
            first: next,
            began: next,
            len_max,
            weight: 0,
            weight_max,
            weigh,
            age,
            appended: 0,
            pins: BTreeMap::new(),
        };
        Self { ring: Arc::new(Mutex::new(ring)), readers: Arc::new(Mutex::new(Readers::new(next))) }
    }

    fn ring(&self) -> MutexGuard<'_, Ring<E>> {
        self.ring.lock().expect("no panic while held")
    }

    fn readers(&self) -> MutexGuard<'_, Readers> {
        self.readers.lock().expect("no panic while held")
    }

    /// Appends events. Readers see them after [`publish`](Self::publish).
    pub fn append(&self, events: impl IntoIterator<Item = E>) {
        let appended_at = Instant::now();
        let mut ring = self.ring();
        for event in events {
            let weight = (ring.weigh)(&event);
            ring.weight += weight;
            ring.appended += weight as u64;

            let content = Arc::new(event);
            let event = FeedEvent { number: ring.next(), content, weight, appended_at, encoded: OnceLock::new() };
            ring.events.push_back(RingSlot { event: Arc::new(event), charged: weight });
            ring.trim();
        }
    }

    /// Adds to the weight of an event, unless the history has dropped the event meanwhile.
    fn charge(&self, event: &Arc<FeedEvent<E>>, weight: usize) {
        let mut ring = self.ring();
        let slot = event.number.checked_sub(ring.first).and_then(|at| ring.events.get_mut(at as usize));
        if let Some(slot) = slot.filter(|slot| Arc::ptr_eq(&slot.event, event)) {
            slot.charged += weight;
            ring.weight += weight;
            ring.trim();
        }
    }

    /// Drops the events that are too old. To be called at least once a second, with the time of any
    /// one clock.
    pub fn expire(&self, now_ms: u64) {
        let mut ring = self.ring();
        let next = ring.next();
        let first_young = ring.age.first_young(now_ms, next);
        while ring.first < first_young && ring.weight > AGELESS_BYTES {
            ring.drop_oldest();
        }
    }

    /// Returns the total weight of the events.
    pub fn weight(&self) -> usize {
        self.ring().weight
    }

    /// Removes all events and continues with this number, after the whole state was replaced.
    pub fn restart(&self, next: u64) {
        let mut ring = self.ring();
        ring.events.clear();
        // The new state shares nothing with the copies that watches hold.
        ring.appended += u64::from(u32::MAX);
        (ring.first, ring.began, ring.weight) = (next, next, 0);
        drop(ring);
        let mut readers = self.readers();
        readers.published = next;
        readers.mark_all(0);
    }

    /// Returns the numbers of the oldest event and of the next one.
    pub fn bounds(&self) -> (u64, u64) {
        let ring = self.ring();
        (ring.first, ring.next())
    }

    /// Returns up to `max` events from this number on.
    pub fn read(&self, from: u64, max: usize) -> Result<Vec<Arc<E>>, Gone> {
        let events = self.read_within(from, max, usize::MAX)?;
        Ok(events.into_iter().map(|event| event.content.clone()).collect())
    }

    /// Returns up to `max` events whose weight is within a limit, but the first one in any case.
    fn read_within(&self, from: u64, max: usize, weight_max: usize) -> Result<Vec<Arc<FeedEvent<E>>>, Gone> {
        let ring = self.ring();
        // A number after the end is from before a restart.
        if !(ring.first..=ring.next()).contains(&from) {
            return Err(Gone { first: ring.first, replaced: from < ring.began || from > ring.next() });
        }
        let mut events = Vec::new();
        let mut weight = 0;
        for slot in ring.events.iter().skip((from - ring.first) as usize).take(max) {
            weight += slot.charged;
            if weight > weight_max && !events.is_empty() {
                break;
            }
            events.push(slot.event.clone());
        }
        Ok(events)
    }

    /// Notes that a reader holds a copy of the present state, until the result is dropped.
    pub fn pin_state(&self) -> StatePin<E> {
        let mut ring = self.ring();
        let id = ring.pins.last_key_value().map_or(0, |(last, _)| last + 1);
        let appended = ring.appended;
        ring.pins.insert(id, appended);
        StatePin { feed: self.clone(), id }
    }
}

/// A reader's copy of the state. It costs nothing at first, but keeps alive what events replace.
pub struct StatePin<E> {
    feed: Feed<E>,
    id: u64,
}

impl<E> StatePin<E> {
    /// Returns the weight of the events between this copy and the next younger one. Copies share
    /// the rest, so the sum over all of them counts each replaced entry once.
    pub fn replaced_weight(&self) -> usize {
        let ring = self.feed.ring();
        let until = ring.pins.range(self.id + 1..).next().map_or(ring.appended, |(_, appended)| *appended);
        usize::try_from(until - ring.pins[&self.id]).unwrap_or(usize::MAX)
    }
}

impl<E> Drop for StatePin<E> {
    fn drop(&mut self) {
        self.feed.ring().pins.remove(&self.id);
    }
}

impl<E> Ring<E> {
    fn next(&self) -> u64 {
        self.first + self.events.len() as u64
    }

    /// Drops the oldest events until the ring is within its limits.
    fn trim(&mut self) {
        while self.events.len() > self.len_max || (self.weight > self.weight_max && self.events.len() > 1) {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        let gone = self.events.pop_front().expect("only events have weight");
        self.weight -= gone.charged;
        self.first += 1;
    }
}

/// The pause between two wakeups of a reader, for each reader that was woken with it. Each wakeup
/// takes time from the writers.
const PAUSE_PER_READER: Duration = Duration::from_micros(150);
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// The bytes of events that a reader takes at once. A stalled reader keeps them alive after the
/// history has dropped them.
const READ_BYTES_MAX: usize = 64 * 1024;
/// The time by which a reader may fall behind, compared with the smallest lag that it has had.
const LAG_MAX: Duration = Duration::from_secs(1);
/// The weight of a backlog that is delivered however late it is, as after a pause of the process.
const SMALL_BACKLOG_BYTES: usize = 128 * 1024;
/// Events that follow a reader's next event within this time count as one burst, such as a batch.
const BURST_TIME: Duration = Duration::from_millis(100);
/// The time between two measurements of a late reader's backlog, each of which is a search.
const BACKLOG_CHECK_PERIOD: Duration = Duration::from_millis(250);
/// The value of [`Mark::first`] if no new event is wanted.
const NONE: u64 = u64::MAX;

/// A reader of the events that a filter wants.
pub struct Reader {
    feed: Feed<ChangeSet>,
    filter: Filter,
    mark: Arc<Mark>,
    /// The number of the next event to read.
    next: u64,
    /// The number after the last event that was published when the reader last checked.
    end: u64,
    /// Until then the reader is not woken again.
    pause_ends: Instant,
    /// The number of the first event that was published after the reader's creation. A watcher
    /// reads earlier events only because it has asked for them, so they do not count as late.
    first_live: u64,
    /// The smallest lag so far. None until the watcher has read the state or the history that it
    /// asked for. A large state leaves a large lag, and a resync for that would repeat forever.
    least_lag: Option<Duration>,
    backlog_check_due: Instant,
}

/// A flag by which writers notify a reader of an event that it wants.
#[derive(Debug)]
struct Mark {
    /// The first wanted event since the reader last checked.
    first: AtomicU64,
    /// How many readers wanted that event.
    crowd: AtomicUsize,
    notify: Notify,
}

impl Mark {
    fn wants(&self, number: u64, crowd: usize) {
        // Under load most marks are set already, and a load costs the writer less than an update.
        // The lock of the readers orders all accesses.
        if self.first.load(Ordering::Relaxed) <= number {
            return;
        }
        if self.first.fetch_min(number, Ordering::AcqRel) == NONE {
            self.crowd.store(crowd, Ordering::Relaxed);
            self.notify.notify_one();
        }
    }
}

/// All readers by what they want.
#[derive(Debug)]
struct Readers {
    /// The number of the next event to publish.
    published: u64,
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
        let begins = (0..=key.len()).filter(|at| !self.prefixes.is_empty() && key.is_char_boundary(*at));
        self.keys.get(key).into_iter().chain(begins.filter_map(|at| self.prefixes.get(&key[..at])))
    }
}

impl Readers {
    pub fn new(published: u64) -> Self {
        Self { published, of_all: Vec::new(), of_names: Wanted::default(), of_groups: Wanted::default() }
    }

    fn is_empty(&self) -> bool {
        let maps = [&self.of_names, &self.of_groups].into_iter().flat_map(|wanted| [&wanted.keys, &wanted.prefixes]);
        self.of_all.is_empty() && maps.into_iter().all(HashMap::is_empty)
    }

    /// Changes every list that the marks of a filter belong to.
    fn each(&mut self, filter: &Filter, change: impl Fn(&mut Vec<Arc<Mark>>)) {
        if filter.is_everything() {
            return change(&mut self.of_all);
        }
        let lists = [
            (&mut self.of_names.keys, filter.names.iter().map(|name| name.as_str()).collect::<Vec<_>>()),
            (&mut self.of_names.prefixes, filter.name_prefixes.iter().map(String::as_str).collect()),
            (&mut self.of_groups.keys, filter.groups.iter().map(|group| group.as_str()).collect()),
            (&mut self.of_groups.prefixes, filter.group_prefixes.iter().map(String::as_str).collect()),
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

    fn mark(&self, number: u64, event: &ChangeSet) {
        let subjects = event.changes.iter().filter_map(|change| change.subject());
        let lists = subjects.flat_map(|subject| match subject {
            Subject::Name(name) => self.of_names.lists(name.as_str()),
            Subject::Group(group) => self.of_groups.lists(group.as_str()),
        });
        let mut lists = lists.chain([&self.of_all]).filter(|list| !list.is_empty()).collect::<Vec<_>>();
        // The changes of one event are often of one group.
        lists.dedup_by_key(|list| list.as_ptr());
        let crowd = lists.iter().map(|list| list.len()).sum();
        lists.into_iter().flatten().for_each(|mark| mark.wants(number, crowd));
    }
}

impl Feed<ChangeSet> {
    /// Makes appended events visible and wakes the readers that want them. A writer calls this
    /// after it has published the state that the events led to.
    pub fn publish(&self) {
        let mut readers = self.readers();
        let (first, next) = self.bounds();
        let published = std::mem::replace(&mut readers.published, next);
        if readers.is_empty() || published >= next {
            return;
        }
        match self.read(published.max(first), usize::MAX) {
            Ok(events) if published >= first => {
                (published..).zip(&events).for_each(|(number, event)| readers.mark(number, event));
            }
            // The ring has dropped events before readers saw them. The readers must notice.
            Ok(_) | Err(_) => readers.mark_all(published),
        }
    }

    /// Returns a reader that begins with the next event.
    pub fn reader(&self, filter: &Filter) -> Reader {
        let mark = Arc::new(Mark { first: AtomicU64::new(NONE), crowd: AtomicUsize::new(1), notify: Notify::new() });
        let mut readers = self.readers();
        readers.each(filter, |marks| marks.push(mark.clone()));
        let next = readers.published;
        drop(readers);

        let now = Instant::now();
        Reader {
            feed: self.clone(),
            filter: filter.clone(),
            mark,
            next,
            end: next,
            pause_ends: now,
            first_live: next,
            least_lag: None,
            backlog_check_due: now,
        }
    }
}

impl Reader {
    /// Returns the number of the next event to read.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// Continues with the event of this number.
    pub fn seek(&mut self, next: u64) {
        if next == self.next {
            return;
        }
        let readers = self.feed.readers();
        (self.next, self.end) = (next, next);
        // The filter was not checked against events that were published before.
        if next < readers.published {
            self.mark.wants(next, 1);
        }
    }

    /// Skips published events that are not wanted, if all events before them were read.
    pub fn skip(&mut self) {
        if self.next < self.end {
            return;
        }
        let readers = self.feed.readers();
        let first = self.mark.first.swap(NONE, Ordering::AcqRel);
        self.end = self.next.max(readers.published);
        self.next = self.next.max(first.min(self.end));
    }

    /// Returns up to `max` published events. Not all of them are wanted.
    pub fn read(&mut self, max: usize) -> Result<Vec<Arc<FeedEvent<ChangeSet>>>, Gone> {
        self.skip();
        if self.next == self.end {
            return Ok(Vec::new());
        }
        let events = self.feed.read_within(self.next, max.min((self.end - self.next) as usize), READ_BYTES_MAX)?;
        self.next += events.len() as u64;
        Ok(events)
    }

    /// Returns events as [`read`](Self::read) does, unless the watcher has fallen too far behind
    /// (protocol M4).
    pub fn follow(&mut self, max: usize) -> Result<Vec<Arc<FeedEvent<ChangeSet>>>, FollowError> {
        let events = match self.read(max) {
            Ok(events) => events,
            Err(Gone { replaced: false, .. }) if self.least_lag.is_none() => return Err(FollowError::Overflow),
            Err(_) => return Err(FollowError::Resync),
        };
        if events.first().is_some_and(|oldest| oldest.number < self.first_live) {
            return Ok(events);
        }

        let now = Instant::now();
        let lag = events.first().map_or(Duration::ZERO, |oldest| now - oldest.appended_at);
        let least_lag = self.least_lag.map_or(lag, |least| least.min(lag));
        self.least_lag = Some(least_lag);
        if lag > least_lag + LAG_MAX && now >= self.backlog_check_due {
            self.backlog_check_due = now + BACKLOG_CHECK_PERIOD;
            if self.has_large_backlog(now - lag + BURST_TIME) {
                return Err(FollowError::Resync);
            }
        }
        Ok(events)
    }

    /// Returns whether the wanted part of the unread events that were appended after this time
    /// exceeds [`SMALL_BACKLOG_BYTES`].
    fn has_large_backlog(&self, after: Instant) -> bool {
        let is_wanted = |change: &&Change| change.subject().is_some_and(|subject| self.filter.wants(subject));
        let (_, end) = self.feed.bounds();
        let mut backlog = 0;
        for from in (self.next..end).step_by(SEARCH_LEN_MAX as usize) {
            let Ok(events) = self.feed.read_within(from, SEARCH_LEN_MAX as usize, usize::MAX) else { return true };
            for event in events.iter().filter(|event| event.appended_at > after) {
                let changes = &event.content.changes;
                backlog += event.weight / changes.len().max(1) * changes.iter().filter(is_wanted).count();
            }
            if backlog > SMALL_BACKLOG_BYTES {
                return true;
            }
        }
        false
    }

    /// Skips all events in the history, for a watcher that is sent `resync`.
    pub fn seek_to_end(&mut self) {
        self.seek(self.feed.bounds().1);
        self.least_lag = Some(Duration::ZERO);
    }

    /// Returns the message with the wanted changes of an event, if it has any. `position` returns
    /// the position after the event, which has to be the same for all readers.
    pub fn select(&self, event: &Arc<FeedEvent<ChangeSet>>, position: impl FnOnce() -> Position) -> Option<WatchItem> {
        let wanted = self.filter.apply(&event.content)?;
        let is_whole = Arc::ptr_eq(&wanted, &event.content);
        let message = || WatchMessage { event: WatchEvent::Change(wanted), position: Some(position()) };
        if !is_whole {
            return Some(WatchItem::Own(message()));
        }

        let encoded = event.encoded.get_or_init(|| {
            let message = message();
            // The copy has no spare capacity, which the history would keep without counting it.
            let bytes = Bytes::copy_from_slice(&event::message(&message));
            self.feed.charge(event, ENCODED_BYTES + bytes.len());
            Arc::new(EncodedMessage { message, bytes })
        });
        Some(WatchItem::Shared(encoded.clone()))
    }

    /// Waits until there may be a new event. A cancelled call loses nothing.
    pub async fn changed(&mut self) {
        // Even a sleep of no time would wait for the next tick of the timer.
        if self.pause_ends > Instant::now() {
            sleep_until(self.pause_ends).await;
        }
        self.mark.notify.notified().await;
        let crowd = u32::try_from(self.mark.crowd.load(Ordering::Relaxed)).unwrap_or(u32::MAX);
        self.pause_ends = Instant::now() + PAUSE_PER_READER.saturating_mul(crowd).clamp(PAUSE_MIN, PAUSE_MAX);
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let mark = &self.mark;
        self.feed.readers().each(&self.filter, |marks| marks.retain(|other| !Arc::ptr_eq(other, mark)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_an_event_that_is_gone_is_an_error() {
        let feed = Feed::new(5, 3);
        feed.append(["e", "f", "g", "h"]);
        assert_eq!(feed.bounds(), (6, 9));
        assert_eq!(feed.read(5, 10), Err(Gone { first: 6, replaced: false }));
        assert_eq!(feed.read(7, 10).unwrap().iter().map(|e| **e).collect::<Vec<_>>(), ["g", "h"]);
        assert_eq!(feed.read(9, 10), Ok(Vec::new()));
        feed.restart(100);
        assert_eq!(feed.read(9, 10), Err(Gone { first: 100, replaced: true }));
        assert_eq!(feed.read(101, 10), Err(Gone { first: 100, replaced: true }));
    }

    #[test]
    fn heavy_events_shorten_the_history_but_the_last_one_is_kept() {
        let feed = Feed::weighing(1, 100, 10, |text: &&str| text.len());
        feed.append(["aaaa", "bbbb", "cc"]);
        assert_eq!(feed.bounds(), (1, 4));
        feed.append(["d"]);
        assert_eq!(feed.bounds(), (2, 5));
        feed.append(["heavier than all"]);
        assert_eq!(feed.bounds(), (5, 6));
        feed.append(["f"]);
        assert_eq!(feed.bounds(), (6, 7));
    }
}
