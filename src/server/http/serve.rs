//! Connections: accepted until shutdown begins, then drained.

use std::convert::Infallible;
use std::future::Future;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use arc_swap::ArcSwap;
use axum::body::Body;
use axum::http::{Request, Response};
use hyper::body::Incoming;
use hyper::rt::{Sleep, Timer};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use quorate_api::{Code, NodeId, ReadyBody, write};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;

use super::admission::is_unlimited;
use super::health::waiting_metrics;
use super::rejection::Rejection;
use super::request::discard_body;
use super::response::json;
use super::router::HttpApi;
use crate::metrics::Meter;
use crate::panics::contained;
use crate::service::WaitingService;

/// The default limit for connections at once.
pub const MAX_CONNECTIONS_DEFAULT: usize = 16_384;
/// The longest head of a request: a quoted name has 1.5 KiB at most, a cursor 8 KiB.
const HEAD_LEN_MAX: usize = 32 * 1024;
/// How long calls in flight may take after shutdown has begun.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after the process has run out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Connections beyond the limit, for health checks alone: a busy node must not look dead.
const SPARE_CONNECTIONS: usize = 256;
const SPARE_TIMEOUT: Duration = Duration::from_secs(1);
/// The bytes that a slow caller has to read within the timeout, or else the whole answer. If any
/// progress would do, a byte now and then would hold a long answer in memory.
const PORTION_LEN: usize = 64 * 1024;

/// Limits and timeouts of connections.
#[derive(Clone)]
pub struct ServeOptions {
    /// The server's certificate, if callers have to use TLS. It may be replaced at any time.
    pub tls: Option<Arc<ArcSwap<ServerConfig>>>,
    /// Connections at once. On more, all requests but health checks are answered with 429.
    pub max_connections: usize,
    pub handshake_timeout: Duration,
    /// The time for the whole head of a request, and between requests.
    pub head_timeout: Duration,
    /// The time for a caller to read an answer, or 64 KiB of a longer one.
    pub answer_timeout: Duration,
    pub meter: Meter,
}

impl Default for ServeOptions {
    fn default() -> Self {
        Self {
            tls: None,
            max_connections: MAX_CONNECTIONS_DEFAULT,
            handshake_timeout: Duration::from_secs(10),
            head_timeout: Duration::from_secs(30),
            answer_timeout: Duration::from_secs(30),
            meter: Meter::default(),
        }
    }
}

/// Serves the API with default options.
pub async fn serve(listener: TcpListener, api: HttpApi, shutdown: impl Future<Output = ()>) -> io::Result<()> {
    serve_with(ServeOptions::default(), listener, api, shutdown).await
}

/// Serves the API until `shutdown`. Then streams end at once, and calls have five seconds.
pub async fn serve_with(
    options: ServeOptions,
    listener: TcpListener,
    api: impl Into<ApiSlot>,
    shutdown: impl Future<Output = ()>,
) -> io::Result<()> {
    let api = api.into();
    let mut shutdown = pin!(shutdown);
    let spare_options = Arc::new(ServeOptions {
        handshake_timeout: options.handshake_timeout.min(SPARE_TIMEOUT),
        head_timeout: options.head_timeout.min(SPARE_TIMEOUT),
        ..options.clone()
    });
    let options = Arc::new(options);
    let (stop, stopping) = watch::channel(false);
    let (mut connections, mut spare) = (JoinSet::new(), JoinSet::new());
    options.meter.connections_max.set(options.max_connections as i64);
    loop {
        options.meter.connections.set((connections.len() + spare.len()) as i64);
        tokio::select! {
            biased;
            () = &mut shutdown => break,
            Some(_) = connections.join_next(), if !connections.is_empty() => {}
            Some(_) = spare.join_next(), if !spare.is_empty() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) if connections.len() < options.max_connections => {
                    let kind = ConnectionKind { spare: false, without_tls: options.tls.is_none() };
                    let connection = serve_stream(stream, kind, api.clone(), options.clone(), stopping.clone());
                    connections.spawn(contained(connection));
                }
                Ok((stream, _)) if spare.len() < SPARE_CONNECTIONS => {
                    options.meter.connections_refused.inc();
                    let kind = ConnectionKind { spare: true, without_tls: options.tls.is_none() };
                    let connection = serve_stream(stream, kind, api.clone(), spare_options.clone(), stopping.clone());
                    spare.spawn(contained(connection));
                }
                Ok(_) => {
                    options.meter.connections_refused.inc();
                }
                Err(error) if ends_one_connection(&error) => {}
                Err(error) => {
                    tracing::warn!(%error, "a connection could not be taken");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
    drop(listener);
    api.end_streams();
    // Without connections there is no receiver, which is fine.
    let _ = stop.send(true);
    let ended = async { while connections.join_next().await.is_some() {} };
    if timeout(STOP_TIMEOUT, ended).await.is_err() {
        tracing::warn!("calls were still in flight when the server stopped");
    }
    Ok(())
}

/// The properties of a connection that decide which requests it may carry.
#[derive(Clone, Copy, Debug)]
struct ConnectionKind {
    /// One of [`SPARE_CONNECTIONS`].
    spare: bool,
    /// No certificate proves the server's name to a browser.
    without_tls: bool,
}

async fn serve_stream(
    stream: TcpStream,
    kind: ConnectionKind,
    api: ApiSlot,
    options: Arc<ServeOptions>,
    mut stopping: watch::Receiver<bool>,
) {
    // Answers are written whole: waiting to fill a segment would only delay them.
    let _ = stream.set_nodelay(true);
    let stream = WriteTimeout::new(stream, options.answer_timeout);
    let Some(tls) = &options.tls else { return serve_http(stream, kind, api, &options, stopping).await };
    let acceptor = TlsAcceptor::from(tls.load_full());
    let handshake = timeout(options.handshake_timeout, acceptor.accept(stream));
    let done = tokio::select! {
        done = handshake => done,
        _ = stopping.wait_for(|stop| *stop) => return,
    };
    // A failed handshake is the caller's fault, and a TLS alert has said why.
    if let Ok(Ok(stream)) = done {
        serve_http(stream, kind, api, &options, stopping).await;
    }
}

/// Answers requests until one side closes the connection.
async fn serve_http<S>(
    stream: S,
    kind: ConnectionKind,
    api: ApiSlot,
    options: &ServeOptions,
    mut stopping: watch::Receiver<bool>,
) where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let api = &api;
    let service = service_fn(|request| async move { Ok::<_, Infallible>(api.answer(request, kind).await) });
    let mut server = http1::Builder::new();
    server
        .timer(IdleTimer::new(options.head_timeout))
        .header_read_timeout(options.head_timeout)
        .max_buf_size(HEAD_LEN_MAX);
    server.keep_alive(!kind.spare);
    let mut connection = pin!(server.serve_connection(TokioIo::new(stream), service));
    // An error here is the caller's fault: it hung up, or did not speak HTTP.
    tokio::select! {
        _ = &mut connection => return,
        _ = stopping.wait_for(|stop| *stop) => {}
    }
    connection.as_mut().graceful_shutdown();
    let _ = connection.await;
}

fn ends_one_connection(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset)
}

/// A slot for the API of a node that is still starting. Clones share it.
///
/// Until the API is there, the node answers that it lives, why it does not serve, and `/metrics`.
/// Before the node stops, `/readyz` alone says so.
#[derive(Clone)]
pub struct ApiSlot {
    node: NodeId,
    /// The reason why the node does not serve, in one line. Empty while the node serves.
    waiting: watch::Receiver<String>,
    service: Arc<WaitingService>,
    api: Arc<OnceLock<HttpApi>>,
}

impl ApiSlot {
    pub fn new(node: NodeId, waiting: watch::Receiver<String>, service: WaitingService) -> Self {
        Self { node, waiting, service: Arc::new(service), api: Arc::default() }
    }

    /// Fills the slot. All further requests go to the API.
    pub fn set(&self, api: HttpApi) {
        assert!(self.api.set(api).is_ok(), "there is one API");
    }

    async fn answer(&self, request: Request<Incoming>, kind: ConnectionKind) -> Response<Body> {
        if kind.spare && !is_unlimited(request.uri().path()) {
            let (parts, mut body) = request.into_parts();
            discard_body(&mut body).await;
            let detail = "this node holds as many connections as it may; nothing was begun";
            return Rejection::overloaded(detail).respond(&parts.method);
        }
        if let Some(api) = self.api.get() {
            if kind.without_tls
                && let Err(rejection) = api.check_host(request.headers())
            {
                return rejection.respond(request.method());
            }
            // Load balancers leave a stopping node while it still answers calls.
            if request.uri().path() == "/readyz" && !self.waiting.borrow().is_empty() {
                return self.not_serving(&request);
            }
            return api.answer(request).await;
        }
        if request.uri().path() == "/livez" {
            return json(200, write::bytes(32, &ReadyBody { node: self.node, ready: true }));
        }
        if request.uri().path() == "/metrics" {
            return waiting_metrics(&self.service, request.headers());
        }
        self.not_serving(&request)
    }

    fn not_serving(&self, request: &Request<Incoming>) -> Response<Body> {
        let detail = self.waiting.borrow().clone().into();
        Rejection { code: Code::Starting, detail }.respond(request.method())
    }

    fn end_streams(&self) {
        if let Some(api) = self.api.get() {
            api.end_streams();
        }
    }
}

impl From<HttpApi> for ApiSlot {
    fn from(api: HttpApi) -> Self {
        let slot = Self::new(0, watch::Sender::default().subscribe(), WaitingService::default());
        slot.set(api);
        slot
    }
}

type SharedSleep = Arc<Mutex<Pin<Box<tokio::time::Sleep>>>>;

/// A timer for hyper that a connection uses again for each request.
///
/// hyper starts and drops a timer with every request. To postpone a running one costs next to
/// nothing.
struct IdleTimer(SharedSleep);

struct IdleSleep(SharedSleep);

impl IdleTimer {
    fn new(timeout: Duration) -> Self {
        Self(Arc::new(Mutex::new(Box::pin(sleep(timeout)))))
    }
}

impl Timer for IdleTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(std::time::Instant::now() + duration)
    }

    fn sleep_until(&self, deadline: std::time::Instant) -> Pin<Box<dyn Sleep>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).as_mut().reset(deadline.into());
        Box::pin(IdleSleep(self.0.clone()))
    }
}

impl Future for IdleSleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).as_mut().poll(cx)
    }
}

impl Sleep for IdleSleep {}

/// A stream whose writes fail with `TimedOut` when the other side reads too slowly. No library asks
/// for a minimum of bytes.
struct WriteTimeout<S> {
    stream: S,
    timeout: Duration,
    /// Present while the other side does not keep up.
    waiting: Option<SlowWrite>,
}

struct SlowWrite {
    deadline: Pin<Box<tokio::time::Sleep>>,
    written: usize,
}

impl<S> WriteTimeout<S> {
    fn new(stream: S, timeout: Duration) -> Self {
        Self { stream, timeout, waiting: None }
    }

    /// Passes on the result of a write, unless the time for its portion is up.
    fn check(&mut self, result: Poll<io::Result<usize>>, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        match (&result, &mut self.waiting) {
            (Poll::Ready(_), None) | (Poll::Ready(Err(_)), Some(_)) => return result,
            (Poll::Ready(Ok(written)), Some(waiting)) => {
                waiting.written += written;
                if waiting.written >= PORTION_LEN {
                    waiting.written = 0;
                    waiting.deadline.as_mut().reset(Instant::now() + self.timeout);
                    return result;
                }
            }
            (Poll::Pending, _) => {}
        }
        let timeout = self.timeout;
        let waiting = self.waiting.get_or_insert_with(|| SlowWrite { deadline: Box::pin(sleep(timeout)), written: 0 });
        match waiting.deadline.as_mut().poll(cx) {
            Poll::Ready(()) => Poll::Ready(Err(io::ErrorKind::TimedOut.into())),
            Poll::Pending => result,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WriteTimeout<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WriteTimeout<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.check(result, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.check(result, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.stream).poll_flush(cx);
        // The kernel has everything: the other side has caught up.
        if result.is_ready() {
            self.waiting = None;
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

    /// Returns whether a long answer is written whole to a reader that pauses after so many bytes.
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
        // The timeout is for each portion: the whole answer takes longer.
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
