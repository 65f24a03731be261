//! One watch's cursor into the feed, the history of events that all watches share (protocol M4).
//!
//! A reader has four jobs:
//!
//! - It skips events that its filter does not want. Writers record the first wanted event in the
//!   reader's [`ReaderSignal`]. If the reader is at 10, events up to 19 are published, and the
//!   signal says 17, then the reader jumps to 17, and reads 17 to 19.
//! - It pauses between wakeups, so that events accumulate and are sent in one write. A few
//!   readers of a quiet server have no pause. It grows to 50 ms if hundreds of readers want the
//!   same events of a busy server.
//! - It shares the encoding of an event with the other readers that want all of its changes.
//! - It measures the watch's *lag*, the age of the oldest event that has yet to be sent.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_api::{ChangeSet, Filter, Position, WatchEvent, WatchMessage, event};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::reader_index::{NO_EVENT, ReaderSignal, SOLE_READER};
use super::{ENCODED_BYTES, Feed, FeedEvent, Gone};
use crate::registry::{EncodedMessage, WatchItem, WatchLag};

/// The pause after a wakeup, for each reader that the same event has woken. Wakeups take CPU time
/// from the writers, so many readers must wake less often.
const PAUSE_PER_READER: Duration = Duration::from_micros(150);
/// The longest pause on a quiet server, and the shortest one on a busy server.
const PAUSE_SHORT: Duration = Duration::from_millis(5);
/// A shorter pause is left out, because the timer would round it up to this time.
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);
/// A server is busy if one wakeup finds this many events in the whole feed.
const BUSY_EVENTS_MIN: u64 = 8;
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// Maximum bytes of events per read. A stalled reader keeps these events in memory after the
/// history has dropped them.
const READ_BYTES_MAX: usize = 64 * 1024;

/// The reason why a watch cannot continue with its next event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FollowError {
    /// The watcher has to read the state again, and continues at the end of the history.
    Resync,
    /// The history has dropped the next event while the watcher was still reading the initial state
    /// or the past events that it had requested. The watch ends.
    Overflow,
}

/// A reader's latest wakeup, from which its next pause is measured.
struct Wakeup {
    at: Instant,
    /// The number of the reader's next event at that time.
    next: u64,
    /// The number of readers that were woken by the same event.
    fan_out: usize,
}

impl Wakeup {
    /// Returns the earliest time of the following wakeup, for a reader that has moved on to the
    /// event `next`.
    fn pause_ends(&self, next: u64) -> Instant {
        let fan_out = u32::try_from(self.fan_out).unwrap_or(u32::MAX);
        let shared = PAUSE_PER_READER.saturating_mul(fan_out);

        let pause = match next.saturating_sub(self.next) {
            BUSY_EVENTS_MIN.. => shared.clamp(PAUSE_SHORT, PAUSE_MAX),
            _ if shared < TIMER_RESOLUTION => Duration::ZERO,
            // After a single event, a long pause would delay the next one without saving a write.
            ..=1 => shared.min(PAUSE_SHORT),
            _ => shared.min(PAUSE_MAX),
        };
        self.at + pause
    }
}

/// A reader of the events that a filter wants.
///
/// - `next` is never beyond `end`. The reader returns all events between them without skipping,
///   because its signal records only the first wanted event.
/// - The signal is in the feed's index for as long as the reader exists, so every wanted event that
///   is published from `end` on raises it.
pub struct Reader {
    feed: Feed<ChangeSet>,
    filter: Filter,
    signal: Arc<ReaderSignal>,
    /// The number of the next event to read.
    next: u64,
    /// The number after the last event that was published when the reader last checked.
    end: u64,
    last_wakeup: Option<Wakeup>,
    /// The number of the first event that was published after the reader's creation. A watcher
    /// reads earlier events only because it has asked for them.
    published_at_creation: u64,
    /// True once the watcher has read the state or the history that it asked for.
    has_caught_up: bool,
    /// The time of the oldest event or state that is being sent. `None` if all have been sent.
    unsent_since: Arc<Mutex<Option<Instant>>>,
}

impl Feed<ChangeSet> {
    /// Returns a reader that begins with the next event.
    pub fn reader(&self, filter: &Filter) -> Reader {
        let signal = Arc::new(ReaderSignal {
            first_wanted: AtomicU64::new(NO_EVENT),
            fan_out: AtomicUsize::new(SOLE_READER),
            notify: Notify::new(),
        });

        // Join the index and choose the first event under one lock, so that no event is published
        // in between.
        let mut readers = self.readers();
        readers.update_lists(filter, |signals| signals.push(signal.clone()));
        let next = readers.published;
        drop(readers);

        Reader {
            feed: self.clone(),
            filter: filter.clone(),
            signal,
            next,
            end: next,
            last_wakeup: None,
            published_at_creation: next,
            has_caught_up: false,
            unsent_since: Arc::new(Mutex::new(Some(Instant::now()))),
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
        self.next = next;
        self.end = next;

        // The signal says nothing about events that were published earlier, so treat the first of
        // them as wanted.
        if next < readers.published {
            self.signal.raise(next, SOLE_READER);
            let oldest_unsent = self.feed.read_within(next, 1, usize::MAX).unwrap_or_default();
            self.set_unsent(&oldest_unsent);
        }
    }

    /// Moves on to the first wanted event that has been published since the last check, or else to
    /// the end. Does nothing while events from the last check are unread.
    pub fn skip(&mut self) {
        if self.next < self.end {
            return;
        }

        // Under the lock, the signal accounts for exactly the events before the new `end`.
        let readers = self.feed.readers();
        let first_wanted = self.signal.first_wanted.swap(NO_EVENT, Ordering::AcqRel);

        // The first event gets its number before it is published, so only a renumbering under the
        // lock cannot miss that.
        self.next = self.feed.renumber(self.next);
        self.end = self.next.max(readers.published);

        // If no event is wanted, `first_wanted` is `u64::MAX`, and the reader skips to the end.
        self.next = self.next.max(first_wanted.min(self.end));
    }

    /// Returns up to `max` published events. The caller still has to filter them with
    /// [`select`](Self::select).
    pub fn read(&mut self, max: usize) -> Result<Vec<Arc<FeedEvent<ChangeSet>>>, Gone> {
        self.skip();
        if self.next == self.end {
            return Ok(Vec::new());
        }

        // The ring may already have later events, but they are not published yet.
        let published_len = (self.end - self.next) as usize;
        let events = self.feed.read_within(self.next, max.min(published_len), READ_BYTES_MAX)?;
        self.next += events.len() as u64;
        debug_assert!(self.next <= self.end, "read to {}, beyond end {}", self.next, self.end);
        Ok(events)
    }

    /// Returns events as [`read`](Self::read) does, and measures the lag from the first of them.
    /// Call this once the previous events have been sent. However late the watcher is, this fails
    /// only if the history lacks its next event.
    pub fn follow(&mut self, max: usize) -> Result<Vec<Arc<FeedEvent<ChangeSet>>>, FollowError> {
        let events = match self.read(max) {
            Ok(events) => events,
            Err(Gone { replaced: false, .. }) if !self.has_caught_up => {
                return Err(FollowError::Overflow);
            }
            Err(_) => return Err(FollowError::Resync),
        };

        // The watcher has caught up with what it asked for once no older event is left to send.
        if events.first().is_none_or(|oldest| oldest.number >= self.published_at_creation) {
            self.has_caught_up = true;
        }
        self.set_unsent(&events);
        Ok(events)
    }

    /// Records the events that the watcher is about to send, from which its lag is measured.
    fn set_unsent(&self, events: &[Arc<FeedEvent<ChangeSet>>]) {
        let since = events.first().map(|oldest| oldest.appended_at);
        *self.unsent_since.lock() = since;
    }

    /// Returns a function that measures the age of the oldest event or state that is being sent.
    pub fn lag(&self) -> WatchLag {
        let unsent_since = self.unsent_since.clone();
        Box::new(move || {
            let since = *unsent_since.lock();
            since.map_or(Duration::ZERO, |since| since.elapsed())
        })
    }

    /// Skips all events in the history, for a watcher that is sent `resync`.
    pub fn seek_to_end(&mut self) {
        let (_, end) = self.feed.bounds();
        self.seek(end);
        self.has_caught_up = true;
    }

    /// Returns the message with the wanted changes of an event, if it has any. `position` returns
    /// the position after the event, which has to be the same for all readers.
    pub fn select(
        &self,
        event: &Arc<FeedEvent<ChangeSet>>,
        position: impl FnOnce() -> Position,
    ) -> Option<WatchItem> {
        let wanted = self.filter.apply(&event.content)?;
        let is_whole = Arc::ptr_eq(&wanted, &event.content);
        let message =
            || WatchMessage { event: WatchEvent::Change(wanted), position: Some(position()) };

        // A part of an event is specific to this reader's filter, so its encoding cannot be shared.
        if !is_whole {
            return Some(WatchItem::Own(message()));
        }

        // The first reader that wants the whole event encodes it for all others.
        let encoded = event.encoded.get_or_init(|| {
            let message = message();
            // The copy has no spare capacity, which the history would keep without counting it.
            let bytes = Bytes::copy_from_slice(&event::message(&message));
            self.feed.add_weight(event, ENCODED_BYTES + bytes.len());
            Arc::new(EncodedMessage { message, bytes })
        });
        Some(WatchItem::Shared(encoded.clone()))
    }

    /// Works like [`select`](Self::select), but leaves out the first changes of the event.
    pub fn select_after(
        &self,
        event: &FeedEvent<ChangeSet>,
        skipped: usize,
        position: Position,
    ) -> Option<WatchItem> {
        let ChangeSet { revision, changes } = &*event.content;
        let rest = ChangeSet { revision: revision.clone(), changes: changes[skipped..].to_vec() };
        let event = WatchEvent::Change(self.filter.apply(&Arc::new(rest))?);
        Some(WatchItem::Own(WatchMessage { event, position: Some(position) }))
    }

    pub fn feed(&self) -> &Feed<ChangeSet> {
        &self.feed
    }

    /// Waits until there may be a new event. This method is cancel-safe.
    pub async fn changed(&mut self) {
        // Events accumulate during the pause, and are sent in one write. A pause that is over needs
        // no sleep, which would wait for the next timer tick.
        let pause_ends = self.last_wakeup.as_ref().map(|wakeup| wakeup.pause_ends(self.next));
        if let Some(pause_ends) = pause_ends
            && pause_ends > Instant::now()
        {
            sleep_until(pause_ends).await;
        }

        self.signal.notify.notified().await;
        let fan_out = self.signal.fan_out.load(Ordering::Relaxed);
        self.last_wakeup = Some(Wakeup { at: Instant::now(), next: self.next, fan_out });
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let mut readers = self.feed.readers();
        readers.update_lists(&self.filter, |signals| {
            signals.retain(|other| !Arc::ptr_eq(other, &self.signal));
        });
    }
}
