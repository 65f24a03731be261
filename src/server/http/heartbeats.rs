//! The `heartbeat` events from which a watcher measures how far it is behind (protocol M4).
//!
//! A watcher cannot tell from its changes whether they are current: they may have waited at the
//! server, or in the network. On request, its stream therefore includes heartbeats. Each one has
//! the server's clock, which reveals delays in the network, and the *lag*: the age of the oldest
//! change that the server has not sent yet.
//!
//! ```text
//! elapsed_ms  lag_ms
//!          0       0   the first event of the stream
//!       2000    1500   every 2 s; the reader has fallen behind
//!       2300       0   early, because the reader has caught up
//! ```

use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt};
use quorate_api::{HeartbeatBody, sse};
use tokio::time::{Instant, sleep};

use crate::registry::WatchLag;

/// If a heartbeat has reported more than this lag, the next one is sent as soon as the lag is zero.
const NOTABLE_LAG: Duration = Duration::from_millis(500);

/// Inserts heartbeats into the events of a watch, beginning with one.
pub(super) fn with_heartbeats(
    events: impl Stream<Item = Bytes> + Send,
    measure_lag: WatchLag,
) -> impl Stream<Item = Bytes> + Send {
    let began = Instant::now();
    let mut events = Box::pin(events);
    let mut timer = Box::pin(sleep(HeartbeatBody::PERIOD));
    let mut reported_lag = None;

    stream::poll_fn(move |context| {
        // Poll the watch before measuring its lag. It learns of the changes that were made while
        // the socket was blocked only when it is polled.
        let next = events.poll_next_unpin(context);

        let is_due =
            timer.as_mut().poll(context).is_ready() || is_due_early(reported_lag, &measure_lag);
        if !is_due || next == Poll::Ready(None) {
            return next;
        }

        timer.as_mut().reset(Instant::now() + HeartbeatBody::PERIOD);
        let elapsed_ms = began.elapsed().as_millis() as u64;
        let current_lag = measure_lag();
        reported_lag = Some(current_lag);
        let heartbeat = HeartbeatBody { elapsed_ms, lag_ms: current_lag.as_millis() as u64 };

        // An event that has already been taken from the watch follows in the same chunk.
        let mut bytes = sse::event(HeartbeatBody::EVENT, None, &heartbeat);
        if let Poll::Ready(Some(event)) = next {
            bytes.extend_from_slice(&event);
        }
        Poll::Ready(Some(bytes.into()))
    })
}

/// Returns whether a heartbeat is due before its period is over: because none has been sent yet, or
/// because the reader has caught up. `reported_lag` is the lag in the last heartbeat.
fn is_due_early(reported_lag: Option<Duration>, measure_lag: &WatchLag) -> bool {
    match reported_lag {
        None => true,
        Some(reported) => reported > NOTABLE_LAG && measure_lag().is_zero(),
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn m4_the_end_of_a_reported_backlog_is_reported_immediately_and_once() {
        let lag_ms = Arc::new(AtomicU64::new(0));
        let measured = lag_ms.clone();
        let lag = Box::new(move || Duration::from_millis(measured.load(Ordering::Relaxed)));
        let mut stream = pin!(with_heartbeats(stream::pending(), lag));

        // The test never yields, so the periodic heartbeat cannot fire.
        for (now_ms, is_reported) in [(3_000, true), (10, false), (0, true), (0, false)] {
            lag_ms.store(now_ms, Ordering::Relaxed);
            let sent = stream.next().now_or_never().flatten().unwrap_or_default();
            let expected = format!(r#""lag_ms":{now_ms}}}"#);
            assert_eq!(String::from_utf8_lossy(&sent).contains(&expected), is_reported, "{sent:?}");
        }
    }

    #[tokio::test]
    async fn m4_an_event_that_is_ready_together_with_a_heartbeat_is_not_lost() {
        let events = stream::iter([Bytes::from_static(b"the event")]);
        let chunks = with_heartbeats(events, Box::new(|| Duration::ZERO)).collect::<Vec<_>>().await;
        let sent = chunks.concat();
        assert!(
            sent.starts_with(b"event: heartbeat") && sent.ends_with(b"the event"),
            "{chunks:?}"
        );
    }
}
