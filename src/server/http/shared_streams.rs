//! Merges the events of many watches into one response, a *shared stream* (protocol M4).
//!
//! Each watch stays what it is alone: it has its own position, permit, heartbeats and access token.
//! It only saves its connection. An event that several watches have next is sent once.

use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Poll, ready};

use bytes::Bytes;
use futures_util::stream::{self, AbortHandle, SelectAll, Stream, StreamExt};
use parking_lot::Mutex;
use quorate_api::{Mode, WatchNumbersBody, sse};
use tokio::sync::mpsc;

use super::streams::StreamPermit;
use super::wakeups::poll_when_woken;
use crate::limits::Tenant;
use crate::service::Revocation;

/// The memory of an idle watch without its filter.
const WATCH_BYTES: usize = 4 * 1024;
/// The events that a watch may have fetched from the history when its stream stalls.
const FETCHED_BYTES: usize = 64 * 1024;

/// The key of a shared stream. Its client chooses the id, so each tenant has its own ids.
pub(super) type StreamKey = (Tenant, Mode, String);

/// The encoded events of a watch with its number, and finally `None` in place of an event.
type NumberedEvents = Pin<Box<dyn Stream<Item = (u64, Option<Bytes>)> + Send>>;

/// A server's open shared streams.
#[derive(Default)]
pub(super) struct SharedStreams {
    by_key: Arc<Mutex<BTreeMap<StreamKey, Weak<SharedStream>>>>,
}

/// The watches of one shared stream.
///
/// A watch is counted in `watches` and `filter_bytes` until its events are dropped. The response of
/// a stalled reader is not polled, so a watch that was removed meanwhile still holds its memory.
pub(super) struct SharedStream {
    additions: mpsc::UnboundedSender<NumberedEvents>,
    watches: Mutex<BTreeMap<u64, AbortHandle>>,
    filter_bytes: AtomicUsize,
}

/// A watch that has been opened for a shared stream.
pub(super) struct OpenedWatch {
    pub number: u64,
    pub events: Pin<Box<dyn Stream<Item = Bytes> + Send>>,
    pub filter_bytes: usize,
    pub permit: StreamPermit,
    pub revocation: Revocation,
}

/// Runs a function when it is dropped.
struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}

impl SharedStreams {
    /// Opens a stream without watches, and returns it with its events. A stream that had this key
    /// keeps its watches, but cannot be changed any more.
    pub fn open(&self, key: StreamKey) -> (Arc<SharedStream>, impl Stream<Item = Bytes> + use<>) {
        let (additions, mut added) = mpsc::unbounded_channel();
        let shared = Arc::new(SharedStream {
            additions,
            watches: Mutex::default(),
            filter_bytes: AtomicUsize::new(0),
        });
        self.by_key.lock().insert(key.clone(), Arc::downgrade(&shared));

        let by_key = self.by_key.clone();
        let own = shared.clone();
        let entry = OnDrop(move || {
            let mut by_key = by_key.lock();
            if by_key.get(&key).is_some_and(|it| it.as_ptr() == Arc::as_ptr(&own)) {
                by_key.remove(&key);
            }
        });

        // The watches take turns, one event each, so that none waits for the backlog of another.
        let mut watches = SelectAll::new();
        let merged = stream::poll_fn(move |context| {
            let _kept = &entry;
            while let Poll::Ready(Some(watch)) = added.poll_recv(context) {
                watches.push(watch);
            }
            let next = ready!(watches.poll_next_unpin(context));
            if next.is_some() { Poll::Ready(next) } else { Poll::Pending }
        });
        (shared, address(merged))
    }

    pub fn get(&self, key: &StreamKey) -> Option<Arc<SharedStream>> {
        self.by_key.lock().get(key)?.upgrade()
    }
}

impl SharedStream {
    /// Ends some watches and adds others. If a number is in use, it changes nothing, and fails with
    /// that number.
    pub fn change(self: &Arc<Self>, added: Vec<OpenedWatch>, removed: &[u64]) -> Result<(), u64> {
        let mut watches = self.watches.lock();
        for (at, watch) in added.iter().enumerate() {
            let is_repeated = added[..at].iter().any(|earlier| earlier.number == watch.number);
            if is_repeated || watches.contains_key(&watch.number) {
                return Err(watch.number);
            }
        }
        removed.iter().filter_map(|number| watches.get(number)).for_each(AbortHandle::abort);

        let mut streams = Vec::new();
        for watch in added {
            let number = watch.number;
            let (events, removal) = stream::abortable(self.count(watch));
            watches.insert(number, removal);

            let events = events.map(Some).chain(stream::iter([None]));
            streams.push(events.map(move |event| (number, event)).boxed());
        }

        // If the response has just ended, the events are dropped here, which takes the lock.
        drop(watches);
        streams.into_iter().for_each(|events| drop(self.additions.send(events)));
        Ok(())
    }

    /// Counts a watch until its events are dropped. They end if it loses its permit or its rights.
    fn count(self: &Arc<Self>, watch: OpenedWatch) -> impl Stream<Item = Bytes> + use<> {
        let OpenedWatch { number, events, filter_bytes, permit, revocation } = watch;
        self.filter_bytes.fetch_add(filter_bytes, Ordering::Relaxed);

        let shared = self.clone();
        let counted = OnDrop(move || {
            shared.watches.lock().remove(&number);
            shared.filter_bytes.fetch_sub(filter_bytes, Ordering::Relaxed);
        });
        events.take_until(poll_when_woken(async move {
            let _kept = counted;
            tokio::select! {
                biased;
                () = revocation.wait() => {}
                () = permit.ticket.evicted.notified() => {}
            }
            drop(permit);
        }))
    }

    /// Estimates the memory of the watches (protocol M5).
    pub fn bytes(&self, is_stalled: bool) -> usize {
        let each = if is_stalled { WATCH_BYTES + FETCHED_BYTES } else { WATCH_BYTES };
        each * self.watches.lock().len() + self.filter_bytes.load(Ordering::Relaxed)
    }
}

/// Precedes each event with the numbers of its watches. Equal events that are ready one after the
/// other become one.
fn address(events: impl Stream<Item = (u64, Option<Bytes>)>) -> impl Stream<Item = Bytes> {
    let mut events = Box::pin(events.peekable());
    stream::poll_fn(move |context| {
        let Some((first, event)) = ready!(events.poll_next_unpin(context)) else {
            return Poll::Ready(None);
        };

        let mut watches = vec![first];
        let is_same = |(_, next): &(u64, Option<Bytes>)| *next == event;
        while let Poll::Ready(Some((number, _))) =
            pin!(events.as_mut().next_if(is_same)).poll(context)
        {
            watches.push(number);
        }

        let name = match event {
            Some(_) => WatchNumbersBody::RECEIVERS,
            None => WatchNumbersBody::ENDED,
        };
        let mut bytes = sse::event(name, None, &WatchNumbersBody { watches });
        bytes.extend_from_slice(&event.unwrap_or_default());
        Poll::Ready(Some(bytes.into()))
    })
}
