//! The request of a health check.
//!
//! The checked server can be any program, down to a shell script. This client therefore accepts
//! what other health checkers accept: malformed headers, a response that precedes the request, and
//! a body that never ends.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::Request;
use hyper::client::conn::http1;
use hyper::http::response::Parts;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use super::connection::{cause_of, open_stream};
use super::endpoint::Endpoint;
use super::env::ByteStream;
use crate::error::Cause;

/// Maximum number of headers in a response.
const HEADERS_MAX: usize = 1_000;
/// Maximum size of a response's status line and headers, in bytes.
const HEAD_LEN_MAX: usize = 64 << 10;
/// Maximum number of bytes that are read from a body.
const BODY_LEN_MAX: usize = 16 << 20;

/// Sends a request over a new connection, and returns the head of the response.
pub(super) async fn send(
    to: &Endpoint,
    request: Request<Full<Bytes>>,
    deadline: Instant,
) -> Result<Parts, Cause> {
    let Ok(opened) = timeout_at(deadline, open_stream(to)).await else {
        return Err(Cause::TimedOut);
    };
    let stream = WriteFirst { stream: opened?, has_written: false };

    let handshake = http1::Builder::new()
        .max_buf_size(HEAD_LEN_MAX)
        .max_headers(HEADERS_MAX)
        .title_case_headers(true)
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .ignore_invalid_headers_in_responses(true)
        .handshake(TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.map_err(|error| cause_of(&error))?;

    // This task does the reading and writing. Dropping the set closes the connection.
    let mut driver = JoinSet::new();
    driver.spawn(connection);

    let Ok(response) = timeout_at(deadline, sender.send_request(request)).await else {
        return Err(Cause::TimedOut);
    };
    let (head, body) = response.map_err(|error| cause_of(&error))?.into_parts();

    // Read and discard the body, because the server would otherwise log a broken pipe. That gets
    // half of the remaining time, so that a body that never ends does not fail the check.
    let close = async {
        let mut body = Limited::new(body, BODY_LEN_MAX);
        while let Some(Ok(_)) = body.frame().await {}

        // Without a body and a sender, the task closes the connection and ends.
        drop((body, sender));
        driver.join_next().await;
    };
    let left = deadline.saturating_duration_since(Instant::now());
    let _ = timeout(left / 2, close).await;
    Ok(head)
}

/// A stream that is not read before its first write. A server may respond without waiting for the
/// request, and hyper would reject that response as unexpected.
struct WriteFirst {
    stream: Pin<Box<dyn ByteStream>>,
    has_written: bool,
}

impl AsyncRead for WriteFirst {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.has_written { self.stream.as_mut().poll_read(cx, buffer) } else { Poll::Pending }
    }
}

impl AsyncWrite for WriteFirst {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(self.stream.as_mut().poll_write(cx, bytes));

        // The same task reads, and `poll_read` has not registered a waker for it.
        if !self.has_written {
            self.has_written = true;
            cx.waker().wake_by_ref();
        }
        Poll::Ready(result)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_shutdown(cx)
    }
}
