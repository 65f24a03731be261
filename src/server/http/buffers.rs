//! Estimates the memory of a connection, so that the server knows which connection to evict when
//! memory runs out (protocol M5).
//!
//! An idle connection is cheap, but a client can make it expensive: by sending a long request, or
//! by not reading a response. Neither hyper nor rustls reports the size of its buffers, so the
//! estimate assumes that a buffer has its maximum size whenever it may have grown:
//!
//! | situation | estimate, beyond an idle connection |
//! |---|---|
//! | the client has sent a long request | 128 KiB of read buffers |
//! | a write is blocked | 192 KiB of write buffers, and the response |
//! | the response is a stream | its unsent chunk, its filter, and its backlog |
//!
//! To *charge* a connection is to report this estimate to the server's table of open connections. A
//! stream's *backlog* is the data that the server retains because the stream's reader lags.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use tokio::sync::SetOnce;
use tokio::time::{Instant, Sleep, sleep};

use super::socket::Socket;
use super::streaming::StreamHandle;
use crate::limits::{ConnectionTicket, OpenConnections};

/// The read buffers of hyper, rustls and the kernel. hyper's buffer never shrinks again.
const LONG_INPUT_BYTES: usize = 128 * 1024;

/// The write buffers of hyper, rustls and the kernel, and the events that a watch has fetched but
/// not yet sent.
const BLOCKED_BYTES: usize = 192 * 1024;

/// The unit of a charge. Smaller changes are not worth the lock that all connections share.
const STEP_BYTES: usize = 4 * 1024;

/// The interval at which a blocked stream is measured, because its backlog grows with other
/// clients' writes.
const BACKLOG_PERIOD: Duration = Duration::from_millis(100);

/// The parts of a connection that hold memory.
pub(super) struct ConnectionBuffers {
    pub socket: Socket,
    /// Set when a response is a stream. That happens at most once, because the connection closes
    /// after a stream.
    pub stream: SetOnce<StreamHandle>,
    /// The length of the latest response, unless that is a stream.
    pub response_len: AtomicUsize,
}

/// A connection's report to the table of open connections.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Charge {
    /// The estimated memory, rounded down to a multiple of [`STEP_BYTES`].
    bytes: usize,
    /// True if the connection carries a stream whose reader does not keep up. An address loses such
    /// connections first, because a stream can resume.
    is_stalled_stream: bool,
}

impl ConnectionBuffers {
    pub fn new(socket: Socket) -> Self {
        Self { socket, stream: SetOnce::new(), response_len: AtomicUsize::new(0) }
    }

    /// Runs `serving`, the future that serves the connection's requests, and updates the charge on
    /// the connection's ticket after each poll.
    pub async fn run_and_charge(
        &self,
        mut serving: Pin<&mut impl Future<Output = ()>>,
        ticket: &ConnectionTicket,
        connections: &OpenConnections,
    ) {
        let mut charged = Charge::default();
        let mut timer = None::<Pin<Box<Sleep>>>;
        poll_fn(|cx| {
            // Evicted connections have to release their memory before this one takes more. Their
            // tasks are ready to run, so the pause lasts one round of the scheduler.
            if connections.awaits_evictions() {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }

            let served = serving.as_mut().poll(cx);

            // Only a changed charge takes the lock that all connections share.
            let has_ended = served.is_ready();
            let bytes = self.update_estimate(has_ended);
            let charge = Charge {
                bytes: bytes - bytes % STEP_BYTES,
                is_stalled_stream: self.socket.is_blocked() && self.stream.initialized(),
            };
            if charge != charged {
                charged = charge;
                ticket.set_buffered(charge.bytes, charge.is_stalled_stream);
            }

            // The backlog of a stalled stream grows without waking this task. The loop polls the
            // timer again after a reset, which registers the waker.
            if charge.is_stalled_stream {
                let timer = timer.get_or_insert_with(|| Box::pin(sleep(BACKLOG_PERIOD)));
                while timer.as_mut().poll(cx).is_ready() {
                    timer.as_mut().reset(Instant::now() + BACKLOG_PERIOD);
                }
            }
            served
        })
        .await
    }

    /// Estimates the bytes that the connection holds beyond those of an idle one. Also resets the
    /// stream's `longest_chunk` if the socket has caught up. `has_ended` is true once the
    /// connection serves no more requests.
    fn update_estimate(&self, has_ended: bool) -> usize {
        let is_blocked = self.socket.is_blocked();
        // Once hyper has finished, its read buffers are freed, and further input is discarded.
        let has_long_input = self.socket.had_long_input() && !has_ended;

        let mut bytes = 0;
        if has_long_input {
            bytes += LONG_INPUT_BYTES;
        }
        if is_blocked {
            bytes += BLOCKED_BYTES + self.response_len.load(Ordering::Relaxed);
        }

        if let Some(stream) = self.stream.get() {
            // The socket has accepted all earlier chunks, so they hold no memory any more.
            if !is_blocked {
                stream.longest_chunk.store(0, Ordering::Relaxed);
            }

            // A vector that has grown may have twice the capacity that it uses.
            bytes += 2 * stream.longest_chunk.load(Ordering::Relaxed);

            bytes += stream.filter_bytes;
            if let Some(backlog) = &stream.backlog {
                bytes += backlog();
            }
            if let Some(shared) = &stream.shared {
                bytes += shared.bytes(is_blocked);
            }
        }
        bytes
    }
}
