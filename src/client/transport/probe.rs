//! The request of a health check. Its server can be any program, down to a shell script, so this
//! client accepts what other health checkers accept.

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

use super::connection::{cause, open_stream};
use super::endpoint::Endpoint;
use super::env::ByteStream;
use crate::error::Cause;

const HEADERS_MAX: usize = 1_000;
const HEAD_LEN_MAX: usize = 64 << 10;
/// Maximum number of bytes that are read from a body.
const BODY_LEN_MAX: usize = 16 << 20;

/// Sends a request over a new connection, and returns the head of the response.
///
/// The body is read and discarded, because the server would otherwise log a broken pipe. That takes
/// at most half of the remaining time, so that a body that never ends does not fail the check.
pub(crate) async fn send(
    to: &Endpoint,
    request: Request<Full<Bytes>>,
    deadline: Instant,
) -> Result<Parts, Cause> {
    let stream = timeout_at(deadline, open_stream(to)).await.map_err(|_| Cause::TimedOut)??;
    let handshake = http1::Builder::new()
        .max_buf_size(HEAD_LEN_MAX)
        .max_headers(HEADERS_MAX)
        .title_case_headers(true)
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .ignore_invalid_headers_in_responses(true)
        .handshake(TokioIo::new(WriteFirst { stream, has_written: false }));
    let (mut sender, connection) = handshake.await.map_err(|error| cause(&error))?;
    // Dropping the set closes the connection.
    let mut driver = JoinSet::new();
    driver.spawn(connection);

    let response = timeout_at(deadline, sender.send_request(request)).await;
    let response = response.map_err(|_| Cause::TimedOut)?.map_err(|error| cause(&error))?;
    let (head, body) = response.into_parts();
    let close = async {
        let mut body = Limited::new(body, BODY_LEN_MAX);
        while let Some(Ok(_)) = body.frame().await {}
        drop((body, sender));
        driver.join_next().await;
    };
    let _ = timeout(deadline.saturating_duration_since(Instant::now()) / 2, close).await;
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
        if !std::mem::replace(&mut self.has_written, true) {
            // The same task reads, and may be waiting for this write.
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
