//! Responses that are sent piece by piece: server-sent events (for watches and inboxes), long
//! lists, and backups.
//!
//! An event stream may stay open for days, and be silent for most of that time. Only a write shows
//! whether its reader is still there, so a silent stream sends a *comment*, which readers ignore:
//!
//! ```text
//! retry: 1000        the preamble
//!
//! event: message     an event, from a watch or an inbox
//! data: {...}
//!
//! :                  a comment, after 5 s without an event
//! ```
//!
//! Events that are ready at the same time are joined into one *chunk*, which costs one write. Every
//! stream also gives its connection a [`StreamHandle`], through which the connection learns how
//! much memory the stream holds, and when to abort it.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::Response;
use axum::http::header::{CACHE_CONTROL, HeaderName, HeaderValue};
use futures_util::stream::{self, Stream, StreamExt};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::request::HttpRequest;
use super::response::{close_after, typed_response};
use super::shared_streams::SharedStream;
use super::streams::StreamPermit;
use crate::registry::StreamBacklog;
use crate::service::Revocation;

/// Without this header, nginx holds events back until its buffer is full.
const PROXY_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

/// Events are coalesced into one write until it reaches this size.
const COALESCED_LEN_MAX: usize = 16 * 1024;

/// An estimate of how often each name or prefix of a filter is stored. The watch, its reader of the
/// change feed and the feed's index of readers each keep their own copy.
const FILTER_COPIES: usize = 4;

/// An estimate of the memory that each item of a filter needs besides its text, such as the
/// allocations of its copies and its list in the feed's index of readers.
const FILTER_ITEM_BYTES: usize = 400;

/// The silence after which a comment is sent, so that the client and the server each notice when
/// the other is gone.
const COMMENT_INTERVAL: Duration = Duration::from_secs(5);

/// The pause between the first two comments after the reader has half-closed the connection. It
/// doubles up to [`COMMENT_INTERVAL`].
const PROBE_INTERVAL: Duration = Duration::from_millis(5);

/// The beginning of a stream: the time after which a browser reconnects, in milliseconds.
const PREAMBLE: &[u8] = b"retry: 1000\n\n";

/// A comment, which readers ignore.
const COMMENT: &[u8] = b":\n\n";

/// The handle with which a connection supervises its stream. It is stored as a response extension.
///
/// hyper does not poll a stream whose reader is slow, so the stream can neither end itself nor
/// report its memory. The connection does both through this handle.
#[derive(Clone)]
pub(super) struct StreamHandle {
    /// Fires when the client's access token is revoked.
    pub revocation: Revocation,
    /// Asks the stream to send something soon, because the reader has half-closed the connection.
    /// Only a write shows whether the reader is gone.
    pub probe: Arc<Notify>,
    /// Notified when the stream is evicted in favour of another client's stream.
    pub evicted: Arc<Notify>,
    /// The length of the longest chunk that may still be unsent. The stream raises it, and the
    /// connection resets it to zero when the socket has caught up (see `buffers.rs`).
    pub longest_chunk: Arc<AtomicUsize>,
    /// The estimated memory of a watch's filter: the names, groups and prefixes that it selects.
    pub filter_bytes: usize,
    /// Measures the bytes that the stream retains for its reader. `None` if the stream has no
    /// backlog to report, as for a backup.
    pub backlog: Option<StreamBacklog>,
    /// The watches of a shared stream.
    pub shared: Option<Arc<SharedStream>>,
}

/// Estimates the memory of a filter with these names, groups and prefixes.
pub(super) fn filter_bytes<'a>(items: impl Iterator<Item = &'a str>) -> usize {
    items.map(|item| FILTER_ITEM_BYTES + FILTER_COPIES * item.len()).sum()
}

impl HttpRequest {
    /// Returns a handle without a backlog, whose `evicted` never fires. A backup uses it as it is,
    /// because backups do not count against the limit on streams.
    pub fn stream_handle(&self) -> StreamHandle {
        // Each query parameter is counted as an item of a watch's filter.
        let items = self.head.uri.query().unwrap_or_default().split('&');
        let filter_bytes = filter_bytes(items);

        StreamHandle {
            revocation: self.service().revocation(self.caller()),
            probe: Arc::default(),
            evicted: Arc::default(),
            longest_chunk: Arc::default(),
            filter_bytes,
            backlog: None,
            shared: None,
        }
    }

    /// Returns a streaming response, which is aborted if the client's access token is revoked.
    pub fn stream_response(
        &self,
        content_type: &'static str,
        body: Body,
        handle: StreamHandle,
    ) -> Response<Body> {
        let mut response = typed_response(200, content_type, body);
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response.headers_mut().insert(PROXY_BUFFERING, HeaderValue::from_static("no"));

        // The connection discards its input during a stream, so no request can follow.
        close_after(&mut response);
        response.extensions_mut().insert(handle);
        response
    }

    /// Returns a stream of server-sent events. It ends after the last event, or when the server
    /// stops.
    ///
    /// The next event is produced only when the connection can send it, so that nothing is buffered
    /// for a slow reader.
    pub fn event_stream(
        &self,
        permit: StreamPermit,
        backlog: Option<StreamBacklog>,
        events: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Response<Body> {
        self.event_stream_with(permit, StreamHandle { backlog, ..self.stream_handle() }, events)
    }

    /// Works like [`event_stream`](Self::event_stream), with a handle that the caller has prepared.
    pub fn event_stream_with(
        &self,
        permit: StreamPermit,
        mut handle: StreamHandle,
        events: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Response<Body> {
        handle.evicted = permit.ticket.evicted.clone();

        // The connection is charged for a chunk while it waits to be sent (protocol M5).
        let longest_chunk = handle.longest_chunk.clone();
        let events = coalesce(events).inspect(move |chunk| {
            longest_chunk.fetch_max(chunk.len(), Ordering::Relaxed);
        });

        let source = ChunkSource {
            permit,
            events: Box::pin(events),
            probe: handle.probe.clone(),
            silence_max: COMMENT_INTERVAL,
        };
        let chunks = stream::unfold(source, |mut source| async move {
            let chunk = source.next().await?;
            Some((chunk, source))
        });

        let chunks = stream::once(async { Bytes::from_static(PREAMBLE) }).chain(chunks);
        let body = Body::from_stream(chunks.map(Ok::<_, Infallible>));
        self.stream_response("text/event-stream", body, handle)
    }
}

/// The chunks of an event stream: its events, and a comment whenever it has been silent too long.
struct ChunkSource {
    permit: StreamPermit,
    events: Pin<Box<dyn Stream<Item = Bytes> + Send>>,
    probe: Arc<Notify>,
    /// The time without an event after which a comment is sent. At most [`COMMENT_INTERVAL`].
    silence_max: Duration,
}

impl ChunkSource {
    /// Waits for the next chunk. Returns `None` after the last event, or when the server stops.
    async fn next(&mut self) -> Option<Bytes> {
        tokio::select! {
            biased;
            () = self.permit.server_stopped() => None,

            event = timeout(self.silence_max, self.events.next()) => match event {
                // `None` means that the events have ended, which ends the stream.
                Ok(event) => event,
                Err(_) => {
                    // Back off after a probe. At all other times, this is already the maximum.
                    self.silence_max = COMMENT_INTERVAL.min(self.silence_max * 2);
                    Some(Bytes::from_static(COMMENT))
                }
            },

            // The first write to a reader that is gone succeeds, and only causes a reset. A later
            // write fails, so the next comments follow quickly.
            () = self.probe.notified() => {
                self.silence_max = PROBE_INTERVAL;
                Some(Bytes::from_static(COMMENT))
            }
        }
    }
}

/// Joins the events that are ready, so that they cost one write. Never waits for another event.
fn coalesce(events: impl Stream<Item = Bytes>) -> impl Stream<Item = Bytes> {
    let mut events = Box::pin(events.fuse());
    stream::poll_fn(move |context| {
        let Some(first) = ready!(events.poll_next_unpin(context)) else { return Poll::Ready(None) };

        // A single event is passed on without a copy, so `joined` stays empty until there is a
        // second one.
        let mut joined = Vec::new();
        let mut chunk_len = first.len();
        while chunk_len < COALESCED_LEN_MAX
            && let Poll::Ready(Some(next)) = events.poll_next_unpin(context)
        {
            if joined.is_empty() {
                joined.extend_from_slice(&first);
            }
            joined.extend_from_slice(&next);
            chunk_len = joined.len();
        }

        Poll::Ready(Some(if joined.is_empty() { first } else { joined.into() }))
    })
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn events_that_are_ready_go_into_one_write_and_none_is_waited_for() {
        let events = stream::iter(["a", "b", "c"].map(Bytes::from)).chain(stream::pending());
        assert_eq!(
            Box::pin(coalesce(events)).next().now_or_never(),
            Some(Some(Bytes::from("abc")))
        );
        let endless = Box::pin(coalesce(stream::repeat(Bytes::from("a")))).next().now_or_never();
        assert_eq!(endless.flatten().map(|chunk| chunk.len()), Some(COALESCED_LEN_MAX));
    }
}
