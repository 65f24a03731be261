//! One HTTP/1.1 connection. It has no background task: the request that uses the connection also
//! drives it, and therefore always knows whether anything was sent.

use std::future::{Future, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{HeaderMap, Request};
use hyper_util::rt::TokioIo;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_rustls::{TlsConnector, rustls};

use super::endpoint::Endpoint;
use super::env::{ByteStream, ClientEnv};
use crate::error::{Cause, IoError};

/// The delay before the next address is tried in parallel with pending attempts (Happy Eyeballs,
/// RFC 8305).
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(250);
/// How long a connection may be idle. The server closes its side after 30 s, and a request that
/// is sent just then would be lost.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// Maximum size of a response. A full page with the largest metadata is about 20 MiB.
const RESPONSE_LEN_MAX: usize = 64 << 20;
/// Maximum size of the read buffer. An idle connection keeps its buffer, which would otherwise grow
/// to 400 KiB.
const BUFFER_LEN_MAX: usize = 64 << 10;

/// A whole response.
#[derive(Debug)]
pub(crate) struct Response {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

type Driver = http1::Connection<TokioIo<Pin<Box<dyn ByteStream>>>, Full<Bytes>>;

/// A connection to one server.
#[derive(Debug)]
pub(crate) struct Connection {
    sender: SendRequest<Full<Bytes>>,
    driver: Driver,
    last_used: Instant,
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

    /// Sends one request and reads the response. An error returns the request if no byte of it was
    /// sent.
    pub async fn exchange(
        &mut self,
        request: Request<Full<Bytes>>,
    ) -> Result<Response, (Option<Request<Full<Bytes>>>, Cause)> {
        let sending = self.sender.try_send_request(request);
        let response = async {
            let response = sending.await.map_err(|mut error| {
                let unsent = error.take_message();
                (unsent, cause(error.error()))
            })?;
            read_whole(response).await.map_err(|cause| (None, cause))
        };
        let mut closed = false;
        let result = drive(&mut self.driver, &mut closed, response, |cause| (None, cause)).await;
        self.last_used = Instant::now();
        result
    }

    /// Sends one request whose response may be a stream.
    pub async fn start(mut self, request: Request<Full<Bytes>>) -> Result<ResponseStart, Cause> {
        let sending = self.sender.try_send_request(request);
        let mut closed = false;
        let head = async { sending.await.map_err(|error| cause(error.error())) };
        let response = drive(&mut self.driver, &mut closed, head, |cause| cause).await?;
        if response.status().as_u16() == 200 {
            let body = response.into_body();
            let body = StreamBody { body, driver: self.driver, _sender: self.sender, closed };
            return Ok(ResponseStart::Stream(Box::new(body)));
        }
        let whole =
            drive(&mut self.driver, &mut closed, read_whole(response), |cause| cause).await?;
        Ok(ResponseStart::Whole(whole))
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
    /// Kept, because the driver closes the connection once no further request can follow.
    _sender: SendRequest<Full<Bytes>>,
    closed: bool,
}

impl StreamBody {
    /// Returns the next chunk, or `None` at the end. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Cause> {
        let Self { body, driver, closed, .. } = self;
        loop {
            let frame =
                drive(driver, closed, async { Ok(body.frame().await) }, |cause| cause).await?;
            match frame {
                None => return Ok(None),
                Some(Err(error)) => return Err(cause(&error)),
                Some(Ok(frame)) => {
                    // Trailers are ignored.
                    if let Ok(bytes) = frame.into_data() {
                        return Ok(Some(bytes));
                    }
                }
            }
        }
    }
}

/// Drives a connection until a future that depends on it is ready. `closed` records that the
/// connection has closed, because a finished driver must not be polled again.
async fn drive<T, E>(
    driver: &mut Driver,
    closed: &mut bool,
    future: impl Future<Output = Result<T, E>>,
    error: impl Fn(Cause) -> E,
) -> Result<T, E> {
    let mut future = pin!(future);
    poll_fn(|cx| {
        *closed = *closed || Pin::new(&mut *driver).poll(cx).is_ready();
        match future.as_mut().poll(cx) {
            Poll::Pending if *closed => {
                Poll::Ready(Err(error(Cause::Lost(IoError::other("it was closed")))))
            }
            other => other,
        }
    })
    .await
}

async fn read_whole(response: hyper::Response<Incoming>) -> Result<Response, Cause> {
    let (head, body) = response.into_parts();
    let body = Limited::new(body, RESPONSE_LEN_MAX).collect().await;
    let body = body.map_err(|error| {
        Cause::Lost(IoError::other(format!("in the middle of the response: {error}")))
    })?;
    Ok(Response { status: head.status.as_u16(), headers: head.headers, body: body.to_bytes() })
}

/// Connects to a server, and completes the TLS handshake if there is one.
pub(crate) async fn open_stream(to: &Endpoint) -> Result<Pin<Box<dyn ByteStream>>, Cause> {
    let unreachable = |error: io::Error| Cause::Unreachable(error.into());
    let addresses = match &to.addresses {
        Some(addresses) => addresses.clone(),
        None => to.host.addresses().await.map_err(unreachable)?,
    };
    let stream = connect_to_any(&*to.env, &addresses).await.map_err(unreachable)?;
    let stream: Pin<Box<dyn ByteStream>> = match &to.tls {
        None => stream,
        Some(tls) => {
            let secured =
                TlsConnector::from(tls.settings.current()).connect(tls.name.clone(), stream).await;
            Box::pin(secured.map_err(|error| match is_not_tls(&error) {
                true => unreachable(io::Error::other("the server does not speak TLS: use http://")),
                false => unreachable(error),
            })?)
        }
    };
    Ok(stream)
}

fn is_not_tls(error: &io::Error) -> bool {
    let error = error.get_ref().and_then(|error| error.downcast_ref::<rustls::Error>());
    matches!(error, Some(rustls::Error::InvalidMessage(_)))
}

pub(crate) fn cause(error: &hyper::Error) -> Cause {
    use std::error::Error;
    match error.source() {
        // A proxy that expects TLS may respond to plain HTTP with a TLS alert.
        _ if error.is_parse() => Cause::InvalidResponse(format!(
            "it is not valid HTTP ({error}): check the port, and whether it expects https://"
        )),
        Some(source) => {
            let kind = source.downcast_ref().map_or(io::ErrorKind::Other, io::Error::kind);
            Cause::Lost(io::Error::new(kind, format!("{error}: {source}")).into())
        }
        None => Cause::Lost(IoError::other(error.to_string())),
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
    let mut untried = addresses.iter().copied();
    let mut attempts = JoinSet::new();
    let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
    loop {
        if let Some(address) = untried.next() {
            attempts.spawn(env.connect(address));
        }
        match timeout(NEXT_ADDRESS_AFTER, attempts.join_next()).await {
            Ok(Some(ended)) => match ended? {
                Ok(stream) => return Ok(stream),
                Err(error) => last_error = error,
            },
            Ok(None) => return Err(last_error),
            Err(_) => {}
        }
    }
}
