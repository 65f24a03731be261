//! One HTTP/1.1 connection, which can tell whether a failed request was sent.
//!
//! hyper splits a connection into a *sender*, which accepts requests, and a *driver*, which is a
//! future that does the reading and writing. Most programs spawn the driver as a background task.
//! Here the request polls the driver itself. Nothing is therefore written after a request has been
//! cancelled, and cancelling a request closes its connection.
//!
//! Nothing in this file has a deadline. The callers cancel whatever takes too long.

use std::convert::identity;
use std::error::Error as _;
use std::future::{Future, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Body, Incoming};
use hyper::client::conn::TrySendError;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{HeaderMap, Request, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_rustls::{TlsConnector, rustls};

use super::endpoint::Endpoint;
use super::env::{ByteStream, ClientEnv};
use super::request::WHOLE;
use crate::error::{Cause, IoError};

/// The delay before the next address is tried in parallel with pending attempts (Happy Eyeballs,
/// RFC 8305).
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(250);
/// The longest time that a connection may be idle. The server closes its side after 30 s, and a
/// request that is sent just then would be lost.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// Maximum size of a response in bytes. A full page with the largest metadata is about 20 MiB.
const RESPONSE_LEN_MAX: usize = 64 << 20;
/// Maximum size of a whole list that is read in one piece. It exceeds any list of one page.
const SHORT_LIST_BYTES_MAX: u64 = 4 << 20;
/// Maximum size of the read buffer in bytes. An idle connection keeps its buffer, which would
/// otherwise grow to 400 KiB.
const BUFFER_LEN_MAX: usize = 64 << 10;

type Driver = http1::Connection<TokioIo<Pin<Box<dyn ByteStream>>>, Full<Bytes>>;

/// A connection to one server.
#[derive(Debug)]
pub(super) struct Connection {
    sender: SendRequest<Full<Bytes>>,
    driver: Driver,
    last_used: Instant,
}

/// A whole response, or the beginning of a long list.
#[derive(Clone, Debug, Default)]
pub(crate) struct Response {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
    /// The unread body of a long list, for the parser of the response to take.
    pub stream: Option<Arc<Mutex<Option<StreamBody>>>>,
}

/// The failure of [`Connection::exchange`].
pub(super) enum ExchangeError {
    /// No byte of the request was written, so hyper has handed the request back.
    NotSent { request: Box<Request<Full<Bytes>>>, cause: Cause },
    /// The server may have received the request.
    MaybeSent(Cause),
}

impl Connection {
    /// Connects to a server.
    pub async fn open(to: &Endpoint) -> Result<Self, Cause> {
        let stream = open_stream(to).await?;
        let handshake =
            http1::Builder::new().max_buf_size(BUFFER_LEN_MAX).handshake(TokioIo::new(stream));
        let (sender, driver) =
            handshake.await.map_err(|error| Cause::Unreachable(IoError::other(error)))?;
        Ok(Self { sender, driver, last_used: Instant::now() })
    }

    /// Returns whether the connection was used recently enough to be reused.
    pub fn is_fresh(&self) -> bool {
        Instant::now() < self.expiry()
    }

    /// Returns the time from which the connection has been idle for too long to be reused.
    pub fn expiry(&self) -> Instant {
        self.last_used + IDLE_MAX
    }

    /// Returns whether a request can be sent. The server may have closed the connection meanwhile.
    pub async fn is_ready(&mut self) -> bool {
        if !self.is_fresh() {
            return false;
        }

        poll_fn(|cx| {
            // Polling also reads, and so detects that the server has closed the connection.
            if Pin::new(&mut self.driver).poll(cx).is_ready() {
                return Poll::Ready(false);
            }
            self.sender.poll_ready(cx).map(|ready| ready.is_ok())
        })
        .await
    }

    /// Sends one request, and reads the whole response, unless that is a long list. Returns the
    /// connection if it is free for another request.
    pub async fn exchange(
        mut self,
        request: Request<Full<Bytes>>,
    ) -> Result<(Response, Option<Self>), ExchangeError> {
        let may_be_long = request.headers().contains_key(WHOLE);
        let sending = self.sender.try_send_request(request);
        let reading = async {
            let response = sending.await.map_err(ExchangeError::from)?;
            let len = response.body().size_hint().exact();
            let is_long = may_be_long && len.is_none_or(|len| len > SHORT_LIST_BYTES_MAX);
            if is_long && response.status() == StatusCode::OK {
                let (head, body) = response.into_parts();
                let head = Response { status: 200, headers: head.headers, ..Response::default() };
                return Ok((head, Some(body)));
            }
            Ok((read_whole(response).await.map_err(ExchangeError::MaybeSent)?, None))
        };

        let mut is_closed = false;
        let (mut response, unread) =
            drive(&mut self.driver, &mut is_closed, reading, ExchangeError::MaybeSent).await?;
        let Some(body) = unread else {
            self.last_used = Instant::now();
            return Ok((response, Some(self)));
        };

        let stream = StreamBody::new(body, self.driver, self.sender, is_closed);
        response.stream = Some(Arc::new(Mutex::new(Some(stream))));
        Ok((response, None))
    }

    /// Sends one request whose response may be a stream.
    pub async fn start(self, request: Request<Full<Bytes>>) -> Result<ResponseStart, Cause> {
        let Self { mut sender, mut driver, .. } = self;
        let mut is_closed = false;

        let sending = sender.try_send_request(request);
        let head = async { sending.await.map_err(|error| cause_of(error.error())) };
        let response = drive(&mut driver, &mut is_closed, head, identity).await?;

        // Any other status has an ordinary body, which explains the failure.
        if response.status() != StatusCode::OK {
            let whole = drive(&mut driver, &mut is_closed, read_whole(response), identity).await?;
            return Ok(ResponseStart::Whole(whole));
        }

        let body = StreamBody::new(response.into_body(), driver, sender, is_closed);
        Ok(ResponseStart::Stream(Box::new(body)))
    }
}

impl From<TrySendError<Request<Full<Bytes>>>> for ExchangeError {
    fn from(mut error: TrySendError<Request<Full<Bytes>>>) -> Self {
        let cause = cause_of(error.error());
        match error.take_message() {
            Some(request) => Self::NotSent { request: Box::new(request), cause },
            None => Self::MaybeSent(cause),
        }
    }
}

/// The beginning of a response that may be a stream.
#[derive(Debug)]
pub(crate) enum ResponseStart {
    /// The status is 200, and the body follows.
    Stream(Box<StreamBody>),
    /// The server responded with another status.
    Whole(Response),
}

/// The body of a response, read in chunks.
#[derive(Debug)]
pub(crate) struct StreamBody {
    body: Incoming,
    driver: Driver,
    /// The unused sender. Dropping it would make the driver close the connection.
    _sender: SendRequest<Full<Bytes>>,
    /// True once the driver has finished.
    is_closed: bool,
    /// The URL of the server that sends a list, for the error if that list is cut off.
    pub server: String,
}

impl StreamBody {
    fn new(
        body: Incoming,
        driver: Driver,
        sender: SendRequest<Full<Bytes>>,
        is_closed: bool,
    ) -> Self {
        Self { body, driver, _sender: sender, is_closed, server: String::new() }
    }

    /// Returns the next chunk, or `None` at the end. It is cancel safe.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Cause> {
        loop {
            let reading = async { Ok(self.body.frame().await) };
            let next = drive(&mut self.driver, &mut self.is_closed, reading, identity).await?;
            let Some(frame) = next else { return Ok(None) };
            let frame = frame.map_err(|error| cause_of(&error))?;

            // A frame without data contains trailers, which are ignored.
            if let Ok(bytes) = frame.into_data() {
                return Ok(Some(bytes));
            }
        }
    }
}

/// Polls a connection's driver until `future`, which depends on that connection, is ready.
///
/// If the connection closes first, this fails with the error that `into_error` makes of the cause.
/// `is_closed` carries that state from one call to the next, so that a finished driver is not
/// polled again.
async fn drive<T, E>(
    driver: &mut Driver,
    is_closed: &mut bool,
    future: impl Future<Output = Result<T, E>>,
    into_error: impl Fn(Cause) -> E,
) -> Result<T, E> {
    let mut future = pin!(future);
    poll_fn(|cx| {
        if !*is_closed {
            *is_closed = Pin::new(&mut *driver).poll(cx).is_ready();
        }

        // The driver may have delivered the response just before it finished.
        let progress = future.as_mut().poll(cx);
        if progress.is_pending() && *is_closed {
            let cause = Cause::Lost(IoError::other("it was closed"));
            return Poll::Ready(Err(into_error(cause)));
        }
        progress
    })
    .await
}

async fn read_whole(response: hyper::Response<Incoming>) -> Result<Response, Cause> {
    let (head, body) = response.into_parts();
    let body = Limited::new(body, RESPONSE_LEN_MAX).collect().await;
    let body = body.map_err(|error| {
        Cause::Lost(IoError::other(format!("in the middle of the response: {error}")))
    })?;
    Ok(Response {
        status: head.status.as_u16(),
        headers: head.headers,
        body: body.to_bytes(),
        stream: None,
    })
}

/// Translates an error of hyper on an open connection.
pub(super) fn cause_of(error: &hyper::Error) -> Cause {
    // A proxy that expects TLS may respond to plain HTTP with a TLS alert.
    if error.is_parse() {
        return Cause::InvalidResponse(format!(
            "it is not valid HTTP ({error}): check the port, and whether it expects https://"
        ));
    }

    let Some(source) = error.source() else {
        return Cause::Lost(IoError::other(error.to_string()));
    };
    let io_error = source.downcast_ref::<io::Error>();
    let kind = io_error.map_or(io::ErrorKind::Other, io::Error::kind);

    // In TLS 1.3, a server rejects a client after the handshake. Callers need that error's type.
    if let Some(tls_error) = io_error.and_then(tls_error) {
        return Cause::Lost(io::Error::new(kind, tls_error.clone()).into());
    }
    Cause::Lost(io::Error::new(kind, format!("{error}: {source}")).into())
}

/// Connects to a server, and completes the TLS handshake if there is one.
pub(super) async fn open_stream(to: &Endpoint) -> Result<Pin<Box<dyn ByteStream>>, Cause> {
    let addresses = match &to.addresses {
        Some(addresses) => addresses.clone(),
        None => to.host.addresses().await.map_err(unreachable)?,
    };
    let stream = connect_to_any(&*to.env, &addresses).await.map_err(unreachable)?;

    let Some(tls) = &to.tls else { return Ok(stream) };
    let connector = TlsConnector::from(tls.settings.current());
    match connector.connect(tls.name.clone(), stream).await {
        Ok(secured) => Ok(Box::pin(secured)),
        Err(error) if matches!(tls_error(&error), Some(rustls::Error::InvalidMessage(_))) => {
            Err(unreachable(io::Error::other("the server does not speak TLS: use http://")))
        }
        Err(error) => Err(unreachable(error)),
    }
}

/// Connects to whichever of these addresses accepts first. Earlier ones get a head start.
async fn connect_to_any(
    env: &dyn ClientEnv,
    addresses: &[SocketAddr],
) -> io::Result<Pin<Box<dyn ByteStream>>> {
    if let [only] = addresses {
        return env.connect(*only).await;
    }

    // Dropping the set cancels the attempts that have lost the race.
    let mut attempts = JoinSet::new();
    let mut untried = addresses.iter().copied();
    let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
    loop {
        if let Some(address) = untried.next() {
            attempts.spawn(env.connect(address));
        }

        // The next address joins in when an attempt fails, or when the head start is over.
        let Ok(ended) = timeout(NEXT_ADDRESS_AFTER, attempts.join_next()).await else { continue };

        // An empty set means that every address has failed.
        let Some(task_result) = ended else { return Err(last_error) };
        match task_result? {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
}

fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

fn unreachable(error: io::Error) -> Cause {
    Cause::Unreachable(error.into())
}
