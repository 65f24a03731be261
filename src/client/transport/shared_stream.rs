//! Lets the watches of a client share one stream of a server (protocol M4).
//!
//! A watch begins with a stream of its own. If the client has many, the watch *moves* to the shared
//! stream once it has a position, and gets the same events there. A move is only an optimisation:
//! if anything goes wrong, the watch keeps its own stream, or opens a new one at its position.
//!
//! One task reads the shared stream, and never waits for a watch. A watch that reads too slowly is
//! therefore dropped from it.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use hyper::Method;
use parking_lot::Mutex;
use quorate_api::sse::SentEvent;
use quorate_api::{ADDED_WATCHES_MAX, AddedWatchBody, Mode, StreamChangeBody, WatchNumbersBody};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use super::event_stream::{EventStream, WATCH_EVENT_LEN_MAX};
use super::options::CallOptions;
use super::request::{self, PreparedRequest};
use super::server_client::ServerClient;
use crate::error::Cause;

/// Up to this many watches keep their own streams.
const OWN_STREAMS_MAX: usize = 8;
/// A watch is dropped from the shared stream if it has this many unread bytes.
const UNREAD_BYTES_MAX: usize = 1 << 20;

/// The shared streams of one client, which exist for as long as they have watches.
#[derive(Debug, Default)]
pub(crate) struct SharedStreams {
    open: Mutex<Vec<Weak<SharedStream>>>,
    /// Each open watch holds a clone, so the reference count is their number plus one.
    pub watches: Arc<()>,
}

#[derive(Debug)]
struct SharedStream {
    server: Arc<ServerClient>,
    mode: Mode,
    additions: mpsc::UnboundedSender<Addition>,
    /// The reason why the stream has broken. It is set before the watches' channels close.
    failure: Arc<OnceLock<Cause>>,
    /// The task that reads the stream. Dropping it closes the connection.
    _task: JoinSet<()>,
}

/// A watch that has asked to move.
struct Addition {
    body: AddedWatchBody,
    receiver: Receiver,
    confirmation: oneshot::Sender<()>,
}

/// The task's end of a [`Subscription`].
struct Receiver {
    events: mpsc::UnboundedSender<Arc<SentEvent>>,
    unread_bytes: Arc<AtomicUsize>,
}

/// The events of one watch in a shared stream.
#[derive(Debug)]
pub(crate) struct Subscription {
    stream: Arc<SharedStream>,
    events: mpsc::UnboundedReceiver<Arc<SentEvent>>,
    unread_bytes: Arc<AtomicUsize>,
    /// Gets a value once the server has added the watch, and closes if it has not.
    pub confirmation: oneshot::Receiver<()>,
}

impl SharedStreams {
    /// Asks for a watch in the shared stream of a server, unless the client has few watches. The
    /// stream chooses the watch's number.
    pub fn subscribe(
        &self,
        server: &Arc<ServerClient>,
        mode: Mode,
        timeout: Duration,
        body: impl FnOnce() -> AddedWatchBody,
    ) -> Option<Subscription> {
        if Arc::strong_count(&self.watches) - 1 <= OWN_STREAMS_MAX {
            return None;
        }

        let mut open = self.open.lock();
        open.retain(|stream| stream.upgrade().is_some_and(|it| !it.additions.is_closed()));
        let is_wanted = |it: &Arc<SharedStream>| Arc::ptr_eq(&it.server, server) && it.mode == mode;
        let found = open.iter().filter_map(Weak::upgrade).find(is_wanted);
        let stream = found.unwrap_or_else(|| {
            let (additions, added) = mpsc::unbounded_channel();
            let failure = Arc::<OnceLock<Cause>>::default();
            let mut task = JoinSet::new();
            task.spawn(run(server.clone(), mode, timeout, added, failure.clone()));
            let server = server.clone();
            let stream = Arc::new(SharedStream { server, mode, additions, failure, _task: task });
            open.push(Arc::downgrade(&stream));
            stream
        });

        let (sender, events) = mpsc::unbounded_channel();
        let (confirm, confirmation) = oneshot::channel();
        let unread_bytes = Arc::<AtomicUsize>::default();
        let receiver = Receiver { events: sender, unread_bytes: unread_bytes.clone() };
        stream.additions.send(Addition { body: body(), receiver, confirmation: confirm }).ok()?;
        Some(Subscription { stream, events, unread_bytes, confirmation })
    }
}

impl Subscription {
    /// Returns the next event, or `None` if the stream has dropped this watch. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<SentEvent>, Cause> {
        let Some(event) = self.events.recv().await else {
            return self.stream.failure.get().cloned().map_or(Ok(None), Err);
        };
        self.unread_bytes.fetch_sub(event.data.len(), Relaxed);
        Ok(Some(Arc::unwrap_or_clone(event)))
    }
}

/// Opens a shared stream, and serves its watches until it breaks.
async fn run(
    server: Arc<ServerClient>,
    mode: Mode,
    timeout: Duration,
    mut added: mpsc::UnboundedReceiver<Addition>,
    failure: Arc<OnceLock<Cause>>,
) {
    let mut path = format!("/v1/{mode}/streams/{:x}", server.env().random());
    request::push_timeout(&mut path, timeout);
    let request = PreparedRequest::get(path.clone());
    let opening = EventStream::open(&server, mode, request, timeout, WATCH_EVENT_LEN_MAX);
    let Ok(mut stream) = opening.await else { return };
    stream.probed = Some(server.clone());

    let mut router = EventRouter::default();
    // One request at a time carries all changes, so that they need only one more connection.
    let mut changing = JoinSet::new();
    let cause = loop {
        let mut additions = Vec::new();
        tokio::select! {
            biased;
            Some(_) = changing.join_next() => {}
            1.. = added.recv_many(&mut additions, ADDED_WATCHES_MAX), if changing.is_empty() => {}
            event = stream.next() => if let Err(cause) = event.and_then(|it| router.route(it)) {
                break cause;
            }
        }
        if !changing.is_empty() || (additions.is_empty() && router.unwanted.is_empty()) {
            continue;
        }

        let remove = Vec::from_iter(take(&mut router.unwanted));
        let mut body = StreamChangeBody { add: Vec::new(), remove };
        let mut confirmations = Vec::new();
        for Addition { body: watch, receiver, confirmation } in additions {
            body.add.push(AddedWatchBody { watch: router.add(receiver), ..watch });
            confirmations.push(confirmation);
        }

        let body = serde_json::to_vec(&body).expect("a body has only strings and numbers");
        let request = PreparedRequest::new(Method::POST, path.clone(), body);
        let server = server.clone();
        changing.spawn(async move {
            let response =
                server.exchange(request, None, &CallOptions::with_timeout(timeout)).await;
            if response.is_ok_and(|response| response.status == 204) {
                confirmations.into_iter().for_each(|it| it.send(()).unwrap_or_default());
            }
        });
    };
    failure.get_or_init(|| cause);
}

/// Passes the events of a shared stream to their watches.
///
/// A watch that has ended does not say so. Its next event, a heartbeat at the latest, reveals that,
/// and does so again if the request to remove the watch is lost.
#[derive(Default)]
struct EventRouter {
    receivers: BTreeMap<u64, Receiver>,
    last_number: u64,
    /// The watches to which the next event belongs.
    addressed: Vec<u64>,
    /// The watches that the server has yet to be asked to remove.
    unwanted: BTreeSet<u64>,
}

impl EventRouter {
    fn add(&mut self, receiver: Receiver) -> u64 {
        self.last_number += 1;
        self.receivers.insert(self.last_number, receiver);
        self.last_number
    }

    fn route(&mut self, event: SentEvent) -> Result<(), Cause> {
        let numbers = || match serde_json::from_str(&event.data) {
            Ok(WatchNumbersBody { watches }) => Ok(watches),
            Err(error) => Err(Cause::InvalidResponse(error.to_string())),
        };
        match event.event.as_str() {
            WatchNumbersBody::RECEIVERS => self.addressed = numbers()?,
            WatchNumbersBody::ENDED => {
                numbers()?.iter().for_each(|number| drop(self.receivers.remove(number)));
            }
            _ => self.deliver(&Arc::new(event)),
        }
        Ok(())
    }

    fn deliver(&mut self, event: &Arc<SentEvent>) {
        for number in &self.addressed {
            let is_delivered = self.receivers.get(number).is_some_and(|receiver| {
                receiver.unread_bytes.fetch_add(event.data.len(), Relaxed) < UNREAD_BYTES_MAX
                    && receiver.events.send(event.clone()).is_ok()
            });
            if !is_delivered {
                self.receivers.remove(number);
                self.unwanted.insert(*number);
            }
        }
    }
}
