//! The *feed*: a bounded history of a registry's events, which all watches of that registry share.
//!
//! A queue for each watch would let slow clients use up the memory. Instead, events are numbered
//! consecutively and stored once, in a ring buffer. A [`Reader`] holds only the number of its next
//! event, so a slow reader delays nobody (protocol M4):
//!
//! ```text
//!   dropped |  5   6   7   8  |  9  10  | 11 is the next number
//!           |  published      | appended, but not yet visible to readers
//! ```
//!
//! A reader at 7 gets events 7 and 8. A reader at 3 gets [`Gone`]. A writer first *appends* its
//! events, and *publishes* them once queries show the same changes.
//!
//! The oldest events are dropped when the ring exceeds its length or its *weight*, which for a
//! registry is its size in bytes, or when they are too old. A *restart* empties the ring when the
//! events no longer lead to the state, for example after a snapshot has replaced it.
//!
//! This file has the ring, and the [`StatePin`]s that estimate what old copies of the state cost.
//! Read the others in this order:
//!
//! - [`reader_index`]: how a writer finds and wakes the readers that want an event
//! - [`reader`]: a reader's position, its pauses, and its lag

mod reader;
mod reader_index;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use quorate_api::memory::{AGELESS_BYTES, HistoryAge};
use quorate_api::{Change, ChangeSet, Name, Subject};
use tokio::time::Instant;

pub use self::reader::{FollowError, Reader};
use self::reader_index::ReaderIndex;
use crate::registry::EncodedMessage;

/// The history of events. Clones share it.
///
/// Code that needs both locks takes `readers` first, so that a writer and a reader cannot deadlock.
#[derive(Debug)]
pub struct Feed<E> {
    ring: Arc<Mutex<Ring<E>>>,
    readers: Arc<Mutex<ReaderIndex>>,
}

/// An event in the history.
#[derive(Debug, PartialEq, Eq)]
pub struct FeedEvent<E> {
    pub number: u64,
    pub content: Arc<E>,
    /// Set if the event belongs to the same transaction as the event before it.
    pub continuation: Option<Continuation>,
    /// True if a later event of the same transaction has the changes of this one.
    pub is_deferred: bool,
    appended_at: Instant,
    /// Empty until a reader sends the whole event, so that writers never pay for encoding.
    encoded: OnceLock<Arc<EncodedMessage>>,
}

/// The place of an event in a transaction. The last event of a transaction has all of its changes,
/// and the others are empty, so that a reader gets all changes or none (protocol C25).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Continuation {
    /// The number of the transaction's last event.
    pub last: u64,
    /// The number of changes that the transaction has made before this event's revision.
    pub earlier_changes: usize,
}

/// An event in the ring, with the weight that dropping it frees.
#[derive(Debug)]
struct RingSlot<E> {
    event: Arc<FeedEvent<E>>,
    /// The event's part of the ring's weight: its content, and its encoding once there is one.
    weight: usize,
}

/// The ring buffer of events.
///
/// - The events are numbered consecutively from `first`, so a number is enough to find an event,
///   and a reader notices if it has missed one.
/// - `weight` is the sum of the slots' weights.
/// - Every change leaves the ring within `len_max` and `weight_max` (protocol M1). The exception is
///   a single event that is too heavy, which readers could otherwise never get.
/// - `appended_weight` never decreases, even in a restart, so that it can be compared with `pins`.
#[derive(Debug)]
struct Ring<E> {
    events: VecDeque<RingSlot<E>>,
    /// The number of the oldest event.
    first: u64,
    /// The number of the first event since the last restart.
    first_since_restart: u64,
    /// The number of the first event ever, if [`Feed::begin_at`] has set it.
    beginning: Option<u64>,
    len_max: usize,
    weight: usize,
    weight_max: usize,
    /// Returns the weight of an event, which for a registry is its size in bytes.
    weigh: fn(&E) -> usize,
    /// Tracks which events are too old to keep.
    age: HistoryAge,
    /// The total weight of all events that were ever appended.
    appended_weight: u64,
    /// The value of `appended_weight` at the creation of each [`StatePin`], by the pin's id. A
    /// younger pin has a higher id.
    pins: BTreeMap<u64, u64>,
}

/// The error for an event that the history no longer has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gone {
    /// The number of the oldest event.
    pub first: u64,
    /// True if the history was restarted after that event. False if the reader was too slow.
    pub replaced: bool,
}

/// Maximum number of events that a search examines while it keeps writers waiting.
const SEARCH_LEN_MAX: u64 = 256;

/// The weight that stands for the replacement of all entries. It only has to be very large.
const WHOLE_STATE_WEIGHT: u64 = u32::MAX as u64;

/// The size of an event without its changes.
const EVENT_BYTES: usize = 160;
/// The size of a change without its metadata.
const CHANGE_BYTES: usize = 512;
/// The size of an encoded message without its bytes.
const ENCODED_BYTES: usize = 192;

/// Returns roughly how many bytes an event takes in memory.
fn event_size(event: &ChangeSet) -> usize {
    let change_sizes = event.changes.iter().map(|change| CHANGE_BYTES + meta_size(change));
    EVENT_BYTES + change_sizes.sum::<usize>()
}

/// Returns the size of the metadata in a change, including any that the change has replaced.
fn meta_size(change: &Change) -> usize {
    match change {
        Change::Registered { entry, previous, .. } | Change::Updated { entry, previous, .. } => {
            entry.meta.size() + previous.as_ref().map_or(0, |previous| previous.meta.size())
        }
        Change::Ended { entry, .. } | Change::Joined { entry } | Change::Left { entry, .. } => {
            entry.meta.size()
        }
        Change::LeaseExpired { .. } | Change::Conflict { .. } => 0,
    }
}

impl Feed<ChangeSet> {
    /// Creates an empty history for a registry, limited to `len_max` events and `bytes_max` bytes.
    pub fn of_events(len_max: usize, bytes_max: usize) -> Self {
        Self::with_weight_limit(1, len_max, bytes_max, event_size)
    }

    /// Appends the change sets of a transaction, which has one for each of its revisions.
    pub fn append_transaction(&self, sets: impl ExactSizeIterator<Item = ChangeSet>) {
        let appended_at = Instant::now();
        let mut ring = self.ring();
        let first = ring.next();
        let last = first + sets.len() as u64 - 1;

        let mut changes = Vec::new();
        for (number, mut set) in (first..).zip(sets) {
            let continuation =
                (number != first).then_some(Continuation { last, earlier_changes: changes.len() });
            changes.append(&mut set.changes);
            set.changes = if number == last { std::mem::take(&mut changes) } else { Vec::new() };
            ring.push(set, continuation, number != last, appended_at);
        }
    }

    /// Makes appended events visible, and wakes the readers that want them. A writer calls this
    /// once queries show the state that the events led to.
    pub fn publish(&self) {
        let mut readers = self.readers();
        let (first, next) = self.bounds();
        let first_unpublished = readers.published;
        readers.published = next;
        if readers.is_empty() || first_unpublished >= next {
            return;
        }

        match self.read(first_unpublished.max(first), usize::MAX) {
            Ok(events) if first_unpublished >= first => {
                for (number, event) in (first_unpublished..).zip(&events) {
                    readers.wake(number, event);
                }
            }
            // The ring has dropped events before they were published. Any reader may have wanted
            // them, so all readers must notice the gap.
            Ok(_) | Err(_) => readers.wake_all(first_unpublished),
        }
    }

    /// Returns whether the history has all events with these numbers, and none of them changes a
    /// name for which `wants` is true.
    pub fn is_unchanged(&self, mut numbers: Range<u64>, wants: &dyn Fn(&Name) -> bool) -> bool {
        let is_wanted =
            |change: &Change| matches!(change.subject(), Some(Subject::Name(name)) if wants(name));

        numbers.start = self.renumber(numbers.start);

        // The lock is released between slices of the search, so that writers can append. They may
        // drop events meanwhile, so the bounds are checked each time.
        while numbers.start < numbers.end {
            let ring = self.ring();
            if numbers.start < ring.first || numbers.end > ring.next() {
                return false;
            }

            let end = numbers.end.min(numbers.start + SEARCH_LEN_MAX);
            let indexes = (numbers.start - ring.first) as usize..(end - ring.first) as usize;
            let mut slots = ring.events.range(indexes);
            if slots.any(|slot| slot.event.content.changes.iter().any(is_wanted)) {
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
        Self::with_weight_limit(next, len_max, usize::MAX, |_| 0)
    }

    /// Returns an empty history that also limits the total weight of its events. The last event is
    /// kept regardless of its weight.
    pub fn with_weight_limit(
        next: u64,
        len_max: usize,
        weight_max: usize,
        weigh: fn(&E) -> usize,
    ) -> Self {
        let ring = Ring {
            events: VecDeque::new(),
            first: next,
            first_since_restart: next,
            beginning: None,
            len_max: len_max.max(1),
            weight: 0,
            weight_max,
            weigh,
            age: HistoryAge::default(),
            appended_weight: 0,
            pins: BTreeMap::new(),
        };
        Self {
            ring: Arc::new(Mutex::new(ring)),
            readers: Arc::new(Mutex::new(ReaderIndex::new(next))),
        }
    }

    fn ring(&self) -> MutexGuard<'_, Ring<E>> {
        self.ring.lock().expect("no panic while held")
    }

    fn readers(&self) -> MutexGuard<'_, ReaderIndex> {
        self.readers.lock().expect("no panic while held")
    }

    /// Appends events. Readers see them after [`publish`](Self::publish).
    pub fn append(&self, events: impl IntoIterator<Item = E>) {
        self.append_at(events, Instant::now());
    }

    /// Appends events with the time from which their readers' lag is measured.
    pub fn append_at(&self, events: impl IntoIterator<Item = E>, appended_at: Instant) {
        let mut ring = self.ring();
        for event in events {
            ring.push(event, None, false, appended_at);
        }
    }

    /// Charges the [`StatePin`]s for replaced data that the appended events do not contain.
    pub fn add_replaced(&self, weight: usize) {
        self.ring().appended_weight += weight as u64;
    }

    /// Adds to the weight of an event, unless the history has dropped the event meanwhile.
    fn add_weight(&self, event: &Arc<FeedEvent<E>>, weight: usize) {
        let mut ring = self.ring();
        let Some(index) = event.number.checked_sub(ring.first) else { return };
        let Some(slot) = ring.events.get_mut(index as usize) else { return };

        // After a restart, the same number may belong to another event.
        if !Arc::ptr_eq(&slot.event, event) {
            return;
        }

        slot.weight += weight;
        ring.weight += weight;
        ring.trim();
    }

    /// Drops events that are too old. Must be called at least once a second, always with the same
    /// clock.
    pub fn expire(&self, now_ms: u64) {
        let mut ring = self.ring();
        let next = ring.next();
        let first_young = ring.age.first_young(now_ms, next);

        // A small history is kept regardless of its age (protocol M1).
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

        // The new state shares nothing with the copies that watches hold, so every pin has to count
        // as if all of its entries had been replaced.
        ring.appended_weight += WHOLE_STATE_WEIGHT;

        ring.first = next;
        ring.first_since_restart = next;
        ring.weight = 0;
        drop(ring);

        // Wake every reader, so that it finds out that its next event is gone.
        let mut readers = self.readers();
        readers.published = next;
        readers.wake_all(0);
    }

    /// Gives the first event ever this number instead of 1. Unlike after a restart, a reader that
    /// waits for event 1 has missed nothing, and continues there.
    pub fn begin_at(&self, next: u64) {
        self.ring().beginning = Some(next);
        self.restart(next);
    }

    /// Returns the number that an event really has, which differs only for the first one.
    pub fn renumber(&self, number: u64) -> u64 {
        if number == 1 { self.ring().beginning.unwrap_or(1) } else { number }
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

    /// Returns the event with this number, or `None` if that is the next one to be appended.
    pub fn get(&self, number: u64) -> Result<Option<Arc<FeedEvent<E>>>, Gone> {
        Ok(self.read_within(number, 1, usize::MAX)?.pop())
    }

    /// Returns up to `max` events within a weight limit. The first event is always included.
    fn read_within(
        &self,
        from: u64,
        max: usize,
        weight_max: usize,
    ) -> Result<Vec<Arc<FeedEvent<E>>>, Gone> {
        let ring = self.ring();

        // A restart can move the numbers in either direction, so a number after the end is also
        // from before a restart.
        if !(ring.first..=ring.next()).contains(&from) {
            let replaced = from < ring.first_since_restart || from > ring.next();
            return Err(Gone { first: ring.first, replaced });
        }

        let mut events = Vec::new();
        let mut weight = 0;
        for slot in ring.events.iter().skip((from - ring.first) as usize).take(max) {
            weight += slot.weight;
            if weight > weight_max && !events.is_empty() {
                break;
            }
            events.push(slot.event.clone());
        }
        Ok(events)
    }

    /// Records that a reader holds a copy of the current state, until the pin is dropped.
    pub fn pin_state(&self) -> StatePin<E> {
        let mut ring = self.ring();
        let id = ring.pins.last_key_value().map_or(0, |(last, _)| last + 1);
        let appended_weight = ring.appended_weight;
        ring.pins.insert(id, appended_weight);
        StatePin { feed: self.clone(), id }
    }
}

/// A record that a watch or a list holds a copy of the state, from which it sends entries.
///
/// The copy shares its entries with the live state, so it costs nothing at first. But each entry
/// that a later event replaces stays in memory for the copy's sake. The weight of the events since
/// the pin's creation is an estimate of that cost.
pub struct StatePin<E> {
    feed: Feed<E>,
    id: u64,
}

impl<E> StatePin<E> {
    /// Returns the weight of the events between this pin and the next younger one, or the present.
    /// Later events count for the younger pin, so that a sum over all pins counts each event once.
    pub fn replaced_weight(&self) -> usize {
        let ring = self.feed.ring();
        let until = match ring.pins.range(self.id + 1..).next() {
            Some((_, appended_at_next_pin)) => *appended_at_next_pin,
            None => ring.appended_weight,
        };
        usize::try_from(until - ring.pins[&self.id]).unwrap_or(usize::MAX)
    }
}

impl<E> Drop for StatePin<E> {
    fn drop(&mut self) {
        self.feed.ring().pins.remove(&self.id);
    }
}

impl<E> Ring<E> {
    /// Returns the number that the next appended event gets.
    fn next(&self) -> u64 {
        self.first + self.events.len() as u64
    }

    fn push(
        &mut self,
        content: E,
        continuation: Option<Continuation>,
        is_deferred: bool,
        appended_at: Instant,
    ) {
        let weight = (self.weigh)(&content);
        self.weight += weight;
        self.appended_weight += weight as u64;

        let event = FeedEvent {
            number: self.next(),
            content: Arc::new(content),
            continuation,
            is_deferred,
            appended_at,
            encoded: OnceLock::new(),
        };
        self.events.push_back(RingSlot { event: Arc::new(event), weight });
        self.trim();
    }

    /// Drops the oldest events until the ring is within its limits.
    fn trim(&mut self) {
        while self.events.len() > self.len_max
            || (self.weight > self.weight_max && self.events.len() > 1)
        {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        let oldest = self.events.pop_front().expect("only events have weight");
        debug_assert_eq!(oldest.event.number, self.first, "events are not consecutive");

        self.weight -= oldest.weight;
        self.first += 1;
        debug_assert!(
            self.weight == 0 || !self.events.is_empty(),
            "an empty ring weighs {}",
            self.weight
        );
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
        let feed = Feed::with_weight_limit(1, 100, 10, |text: &&str| text.len());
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
