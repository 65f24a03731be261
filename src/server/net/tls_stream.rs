//! Runs TLS over a stream that consists of a read half and a write half.
//!
//! A connection's halves belong to different tasks, but a TLS session is one object that both reads
//! and writes. So the plain halves are joined below TLS, and the session is split again above it:
//!
//! ```text
//! ReadHalf  --+                          +-- Reader
//!             +-- Duplex -- TlsStream ---+
//! WriteHalf --+                          +-- Writer
//! ```
//!
//! `tokio::io::split` is not enough, because dropping its write half leaves the socket open.
//! Dropping a [`Writer`] drops the plain write half, so that the peer sees the end of the stream.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsStream;

use crate::env::network::{ReadHalf, WriteHalf};

/// The two plain halves of a connection, joined into one stream.
pub(super) struct Duplex {
    reader: ReadHalf,
    /// `None` after the [`Writer`] has been dropped.
    writer: Option<WriteHalf>,
}

impl Duplex {
    pub(super) fn new((reader, writer): (ReadHalf, WriteHalf)) -> Self {
        Self { reader, writer: Some(writer) }
    }

    fn writer(&mut self) -> io::Result<Pin<&mut WriteHalf>> {
        self.writer.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::BrokenPipe.into())
    }
}

impl AsyncRead for Duplex {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.reader).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Duplex {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.writer()?.poll_write(cx, bytes)
    }

    /// Passes on all records, where the default would write only the first. After a failed
    /// handshake, tokio-rustls writes just once, and the alert may be queued behind another record.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        records: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writer()?.poll_write_vectored(cx, records)
    }

    fn is_write_vectored(&self) -> bool {
        self.writer.as_ref().is_some_and(AsyncWrite::is_write_vectored)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer()?.poll_shutdown(cx)
    }
}

/// The session that the two halves above TLS share. Each locks it for one poll.
type Session = Arc<Mutex<TlsStream<Duplex>>>;

/// The receiving half above TLS.
struct Reader(Session);

/// The sending half above TLS.
struct Writer(Session);

/// Splits a TLS stream into halves that different tasks can use.
pub(super) fn split(stream: TlsStream<Duplex>) -> (ReadHalf, WriteHalf) {
    let session = Arc::new(Mutex::new(stream));
    (Box::new(Reader(session.clone())), Box::new(Writer(session)))
}

fn lock(session: &Session) -> MutexGuard<'_, TlsStream<Duplex>> {
    session.lock().expect("no panic while held")
}

impl AsyncRead for Reader {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *lock(&self.0)).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Writer {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *lock(&self.0)).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *lock(&self.0)).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *lock(&self.0)).poll_shutdown(cx)
    }
}

/// Shuts down the sending direction when the write half is dropped, as a TCP write half does.
impl Drop for Writer {
    fn drop(&mut self) {
        let mut session = lock(&self.0);
        let (duplex, _) = session.get_mut();
        duplex.writer = None;
    }
}
