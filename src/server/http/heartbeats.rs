//! The `heartbeat` events from which a watcher measures how far it is behind (protocol M4).

use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt};
use quorate_api::{HeartbeatBody, sse};
use tokio::time::{Instant, sleep};

use crate::registry::WatchLag;

/// After a heartbeat with more than this lag, the end of the backlog is reported immediately.
const NOTABLE_LAG: Duration = Duration::from_millis(500);

/// Inserts heartbeats into the events of a watch, beginning with one.
pub(super) fn with_heartbeats(
    events: impl Stream<Item = Bytes> + Send,
    lag: WatchLag,
) -> impl Stream<Item = Bytes> + Send {
    let began = Instant::now();
    let mut events = Box::pin(events);
    let mut timer = Box::pin(sleep(HeartbeatBody::PERIOD));
    let mut reported_lag = None;
    stream::poll_fn(move |context| {
        // The watch is polled first, because only then does it see the changes that were made while
        // the socket was blocked.
        let next = events.poll_next_unpin(context);
        let is_due = timer.as_mut().poll(context).is_ready()
            || reported_lag.is_none_or(|reported| reported > NOTABLE_LAG && lag().is_zero());
        if !is_due || next == Poll::Ready(None) {
            return next;
        }

        timer.as_mut().reset(Instant::now() + HeartbeatBody::PERIOD);
        let heartbeat = HeartbeatBody {
            elapsed_ms: began.elapsed().as_millis() as u64,
            lag_ms: reported_lag.insert(lag()).as_millis() as u64,
        };
        let mut bytes = sse::event(HeartbeatBody::EVENT, None, &heartbeat);
        if let Poll::Ready(Some(event)) = next {
            bytes.extend_from_slice(&event);
        }
        Poll::Ready(Some(bytes.into()))
    })
}
