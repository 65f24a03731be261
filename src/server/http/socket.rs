//! The I/O beneath hyper, which keeps slow or hostile clients from holding a connection's memory.
//!
//! ```text
//! hyper -> rustls (with TLS) -> WriteTimeout -> Socket -> TCP
//! ```
//!
//! - [`Socket`] notes when buffers may have grown: after a long request, and while a write is
//!   blocked. It also closes the connection, either gracefully or with a reset.
//! - [`WriteTimeout`] fails a write if the client reads too slowly.
//! - [`IdleTimer`] is the timer with which hyper waits for the next request.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::rt::{Sleep, Timer};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep, timeout};

use crate::env::network::ClientStream;

/// A *portion*: the bytes that a slow client must read within each timeout, unless the response is
/// shorter. If any progress were enough, a client could keep a large response in memory by reading
/// an occasional byte.
const PORTION_LEN: usize = 64 * 1024;

/// The longest wait for more input after the last response, before the connection is closed.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum input between two writes that does not grow any buffer. hyper starts with 8 KiB.
const SHORT_INPUT_LEN: usize = 8_000;

/// The first byte that a TLS client sends.
const TLS_HANDSHAKE: u8 = 0x16;

/// A socket that hyper uses by reference, so that the connection's task can watch and end it.
///
/// - Only that task uses the socket. The lock and the atomics merely let its futures share it, and
///   the lock is never held across an `await`.
/// - Once `input_len` exceeds [`SHORT_INPUT_LEN`], it is never reset. hyper's read buffer does not
///   shrink, so the connection's memory estimate has to include it from then on (protocol M5).
pub(super) struct Socket {
    stream: Mutex<Box<dyn ClientStream>>,
    /// The bytes read since the last write. After long input, writes no longer reset it.
    input_len: AtomicUsize,
    /// True if the last write had to wait for the client to read.
    is_blocked: AtomicBool,
}

impl Socket {
    pub fn new(stream: Box<dyn ClientStream>) -> Self {
        Self {
            stream: Mutex::new(stream),
            input_len: AtomicUsize::new(0),
            is_blocked: AtomicBool::new(false),
        }
    }

    /// Returns whether the client has ever sent so much between two writes that the read buffers
    /// may have grown.
    pub fn had_long_input(&self) -> bool {
        self.input_len.load(Ordering::Relaxed) > SHORT_INPUT_LEN
    }

    /// Returns whether the last write had to wait for the client to read.
    pub fn is_blocked(&self) -> bool {
        self.is_blocked.load(Ordering::Relaxed)
    }

    /// Records whether a write was blocked, and passes its result on.
    fn record_write(&self, result: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.is_blocked.store(result.is_pending(), Ordering::Relaxed);

        // A write ends the input of one request, so many short requests do not add up to a long
        // one.
        if result.is_ready() && !self.had_long_input() {
            self.input_len.store(0, Ordering::Relaxed);
        }
        result
    }

    /// Waits for the first byte, and returns whether it begins a TLS handshake.
    pub async fn speaks_tls(&self) -> io::Result<bool> {
        let mut first = [0];
        poll_fn(|cx| self.stream.lock().poll_peek(cx, &mut ReadBuf::new(&mut first))).await?;
        Ok(first == [TLS_HANDSHAKE])
    }

    /// Waits for more input, and drops it. Returns false if the client has closed its write side.
    pub async fn discard_input(&self) -> io::Result<bool> {
        poll_fn(|cx| {
            // The buffer is inside the closure, so that it is on the stack and not in the future.
            let mut bytes = [MaybeUninit::uninit(); 16 * 1024];
            let mut buffer = ReadBuf::uninit(&mut bytes);
            ready!(Pin::new(&mut *self.stream.lock()).poll_read(cx, &mut buffer))?;
            Poll::Ready(Ok(!buffer.filled().is_empty()))
        })
        .await
    }

    /// Shuts down the write side, and discards input until the client does the same or pauses. If a
    /// socket is closed with unread input, the client gets a reset instead of its response (RFC
    /// 9112, 9.6).
    pub async fn linger(&self) {
        let _ = poll_fn(|cx| Pin::new(&mut *self.stream.lock()).poll_shutdown(cx)).await;

        // A client that pauses, or whose connection fails, is not waited for.
        while let Ok(Ok(has_more)) = timeout(LINGER_TIMEOUT, self.discard_input()).await {
            if !has_more {
                return;
            }
        }
    }

    /// Closes the socket, and drops what the kernel has not sent yet.
    pub fn reset(self) {
        self.stream.into_inner().reset();
    }
}

impl AsyncRead for &Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut *self.stream.lock()).poll_read(cx, buffer))?;
        self.input_len.fetch_add(buffer.filled().len() - before, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for &Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.record_write(Pin::new(&mut *self.stream.lock()).poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.record_write(Pin::new(&mut *self.stream.lock()).poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The socket has no buffer of its own.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream.lock()).poll_shutdown(cx)
    }
}

type SharedSleep = Arc<Mutex<Pin<Box<tokio::time::Sleep>>>>;

/// A timer for hyper that is reused for all requests of a connection.
///
/// hyper starts and drops a timer for every request. Resetting a running timer is much cheaper. All
/// sleeps share one deadline, which is correct because hyper uses only one at a time: the timeout
/// for the head of the next request.
pub(super) struct IdleTimer(SharedSleep);

/// A handle on the deadline of an [`IdleTimer`].
struct IdleSleep(SharedSleep);

impl IdleTimer {
    pub fn new(timeout: Duration) -> Self {
        Self(Arc::new(Mutex::new(Box::pin(sleep(timeout)))))
    }
}

impl Timer for IdleTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn now(&self) -> std::time::Instant {
        Instant::now().into_std()
    }

    fn sleep_until(&self, deadline: std::time::Instant) -> Pin<Box<dyn Sleep>> {
        self.0.lock().as_mut().reset(deadline.into());
        Box::pin(IdleSleep(self.0.clone()))
    }
}

impl Future for IdleSleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.0.lock().as_mut().poll(cx)
    }
}

impl Sleep for IdleSleep {}

/// A stream whose writes fail with `TimedOut` if the client reads too slowly. With a timeout of 30
/// s, a client that has fallen behind must read 64 KiB in every 30 s until it has caught up. The
/// timeouts of existing libraries do not enforce such a minimum rate.
///
/// - A deadline exists from the first blocked write until the next completed flush, so a stream
///   that is merely idle never times out.
/// - Only a whole portion of [`PORTION_LEN`] bytes extends the deadline.
pub(super) struct WriteTimeout<S> {
    stream: S,
    timeout: Duration,
    /// Present while the client does not keep up.
    slow_write: Option<SlowWrite>,
}

/// The progress of a reader that does not keep up.
struct SlowWrite {
    deadline: Pin<Box<tokio::time::Sleep>>,
    /// The bytes written since the deadline was set.
    written: usize,
}

impl<S> WriteTimeout<S> {
    pub fn new(stream: S, timeout: Duration) -> Self {
        Self { stream, timeout, slow_write: None }
    }

    /// Starts or extends the deadline according to a write's result. Returns that result, or
    /// `TimedOut` if the deadline has passed.
    fn enforce_deadline(
        &mut self,
        result: Poll<io::Result<usize>>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        match (&result, &mut self.slow_write) {
            // A reader that keeps up costs no timer.
            (Poll::Ready(_), None) => return result,
            (Poll::Ready(Err(_)), Some(_)) => return result,

            // A slow reader earns more time only with a whole portion.
            (Poll::Ready(Ok(written)), Some(slow_write)) => {
                slow_write.written += written;
                if slow_write.written >= PORTION_LEN {
                    slow_write.written = 0;
                    slow_write.deadline.as_mut().reset(Instant::now() + self.timeout);
                    return result;
                }
            }

            (Poll::Pending, _) => {}
        }

        // The first blocked write starts the clock. Polling the deadline also wakes this task if
        // the reader never reads again.
        let timeout = self.timeout;
        let slow_write = self
            .slow_write
            .get_or_insert_with(|| SlowWrite { deadline: Box::pin(sleep(timeout)), written: 0 });
        match slow_write.deadline.as_mut().poll(cx) {
            Poll::Ready(()) => Poll::Ready(Err(io::ErrorKind::TimedOut.into())),
            Poll::Pending => result,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WriteTimeout<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WriteTimeout<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.enforce_deadline(result, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.enforce_deadline(result, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_flush(cx);

        // After a flush the kernel has everything, so the reader has caught up.
        if result.is_ready() {
            self.slow_write = None;
        }
        result
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    /// Returns whether a long response is written whole to a reader that pauses after this many
    /// bytes.
    async fn is_written(portion: usize) -> bool {
        let timeout = Duration::from_millis(1_500);
        let (ours, mut theirs) = duplex(8 * 1024);
        let mut ours = WriteTimeout::new(ours, timeout);
        let reading = tokio::spawn(async move {
            let mut buffer = vec![0; portion];
            loop {
                sleep(timeout / 10).await;
                if portion > 0 && theirs.read_exact(&mut buffer).await.is_err() {
                    return;
                }
            }
        });
        let began = Instant::now();
        let written = ours.write_all(&[7; 4 * PORTION_LEN]).await;
        // The timeout is for each portion: the whole response takes longer.
        assert!(began.elapsed() >= timeout);
        reading.abort();
        written.is_ok()
    }

    #[tokio::test]
    async fn a_stopped_or_slow_reader_is_disconnected_and_a_fast_one_is_not() {
        let written = tokio::join!(is_written(0), is_written(1), is_written(PORTION_LEN / 4));
        assert_eq!(written, (false, false, true));
    }
}
