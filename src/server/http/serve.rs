//! Connections: accepted until shutdown begins, then drained.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::{Future, pending, poll_fn};
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use axum::body::Body;
use axum::http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use quorate_api::{Code, NodeId, ReadyBody, write};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::{SetOnce, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;

use super::admission::is_unlimited;
use super::cluster_id::ClusterIdHeader;
use super::health::waiting_metrics;
use super::rejection::Rejection;
use super::response::{StreamHandle, close_after, discard_body, json};
use super::router::HttpApi;
use super::socket::{IdleTimer, Socket, WriteTimeout};
use crate::metrics::Meter;
use crate::panics::contained;
use crate::service::WaitingService;
use crate::world::network::{CallerListener, CallerStream};

/// The default limit for connections at once.
pub const MAX_CONNECTIONS_DEFAULT: usize = 16_384;
/// The longest head of a request: a quoted name has 1.5 KiB at most, a cursor 8 KiB.
const HEAD_LEN_MAX: usize = 32 * 1024;
/// How long calls in flight may take after shutdown has begun.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after the process has run out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
const SPARE_CONNECTIONS_DEFAULT: usize = 256;
const SPARE_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that a spare connection has for certain, however many others wait.
const SPARE_TIME_MIN: Duration = Duration::from_millis(100);
/// The answer to a caller that begins with HTTP/2. hyper has none.
const NO_HTTP_2: &[u8] = b"HTTP/1.1 505 HTTP Version Not Supported\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";

/// Limits and timeouts of connections.
#[derive(Clone)]
pub struct ServeOptions {
    /// The server's certificate, if callers have to use TLS. It may be replaced at any time.
    pub tls: Option<Arc<ArcSwap<ServerConfig>>>,
    /// Connections at once. On more, all requests but health checks are answered with 429.
    pub max_connections: usize,
    /// Connections beyond the limit, for health checks and for the 429: a busy node must not look
    /// dead. At least one.
    pub spare_connections: usize,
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
            spare_connections: SPARE_CONNECTIONS_DEFAULT,
            handshake_timeout: Duration::from_secs(10),
            head_timeout: Duration::from_secs(30),
            answer_timeout: Duration::from_secs(30),
            meter: Meter::default(),
        }
    }
}

/// Serves the API with default options.
pub async fn serve(
    listener: impl Into<Box<dyn CallerListener>>,
    api: HttpApi,
    shutdown: impl Future<Output = ()>,
) -> io::Result<()> {
    serve_with(ServeOptions::default(), listener, api, shutdown).await
}

/// Serves the API until `shutdown`. Then streams end at once, and calls have five seconds.
pub async fn serve_with(
    options: ServeOptions,
    listener: impl Into<Box<dyn CallerListener>>,
    api: impl Into<ApiSlot>,
    shutdown: impl Future<Output = ()>,
) -> io::Result<()> {
    let (mut listener, api) = (listener.into(), api.into());
    let mut shutdown = pin!(shutdown);
    let spare_options = Arc::new(ServeOptions {
        handshake_timeout: options.handshake_timeout.min(SPARE_TIMEOUT),
        head_timeout: options.head_timeout.min(SPARE_TIMEOUT),
        ..options.clone()
    });
    let options = Arc::new(options);
    let (stop, stopping) = watch::channel(false);
    let (mut connections, mut spare) = (JoinSet::new(), JoinSet::new());
    // The spare connections, oldest first, each with the time from which it may be closed.
    let mut spare_queue = VecDeque::<(Instant, AbortHandle)>::new();
    options.meter.connections_max.set(options.max_connections as i64);
    loop {
        options.meter.connections.set((connections.len() + spare.len()) as i64);
        let has_room = connections.len() < options.max_connections;
        let is_full = !has_room && spare.len() >= options.spare_connections;
        let oldest = spare_queue.front().map(|(until, _)| *until);
        tokio::select! {
            biased;
            () = &mut shutdown => break,
            Some(_) = connections.join_next(), if !connections.is_empty() => {}
            Some(_) = spare.join_next(), if !spare.is_empty() => spare_queue.retain(|(_, task)| !task.is_finished()),
            // New callers wait in the listener's queue meanwhile. Idle ones must not keep them out.
            () = async { sleep_until(oldest.unwrap_or_else(Instant::now)).await }, if is_full => {
                if let Some((_, task)) = spare_queue.pop_front() {
                    task.abort();
                }
                spare.join_next().await;
            }
            accepted = poll_fn(|cx| listener.poll_accept(cx)), if !is_full => match accepted {
                Ok(stream) if has_room => {
                    let connection = serve_stream(stream, false, api.clone(), options.clone(), stopping.clone());
                    connections.spawn(contained(connection));
                }
                Ok(stream) => {
                    options.meter.connections_refused.inc();
                    let connection = serve_stream(stream, true, api.clone(), spare_options.clone(), stopping.clone());
                    spare_queue.push_back((Instant::now() + SPARE_TIME_MIN, spare.spawn(contained(connection))));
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

/// The properties of a connection that matter for its requests.
#[derive(Clone, Copy, Debug)]
struct ConnectionKind {
    /// One of [`ServeOptions::spare_connections`].
    spare: bool,
    encryption: Encryption,
    from: Option<IpAddr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Encryption {
    Tls,
    /// No certificate proves the server's name to a browser.
    Plain,
    /// The server requires TLS, and the caller has begun without.
    Missing,
}

/// Serves one connection, and closes it.
async fn serve_stream(
    stream: Box<dyn CallerStream>,
    spare: bool,
    api: ApiSlot,
    options: Arc<ServeOptions>,
    mut stopping: watch::Receiver<bool>,
) {
    let from = stream.caller();
    let socket = Socket::new(stream);
    // A stream is the last answer on its connection.
    let last_answer = SetOnce::new();
    let connection = HttpConnection { spare, from, api: &api, options: &options, last_answer: &last_answer };
    let is_cut_off = tokio::select! {
        biased;
        () = until_cut_off(&socket, &last_answer) => true,
        () = connection.serve(&socket, stopping.clone()) => false,
    };
    if is_cut_off {
        return socket.reset();
    }
    tokio::select! {
        biased;
        _ = timeout(options.head_timeout, socket.linger()) => {}
        _ = stopping.wait_for(|stop| *stop) => {}
    }
}

/// Returns when the connection carries a stream whose token is revoked, or whose reader is gone.
///
/// The stream cannot see to that itself: hyper does not poll it while its reader is slow.
async fn until_cut_off(socket: &Socket, last_answer: &SetOnce<StreamHandle>) {
    let stream = last_answer.wait().await;
    let broken = async {
        while socket.discard().await? {}
        stream.probe.notify_one();
        pending::<io::Result<()>>().await
    };
    tokio::select! {
        () = stream.revocation.wait() => {}
        _ = broken => {}
    }
}

/// The parts that answer the requests of one connection.
struct HttpConnection<'a> {
    spare: bool,
    from: Option<IpAddr>,
    api: &'a ApiSlot,
    options: &'a ServeOptions,
    last_answer: &'a SetOnce<StreamHandle>,
}

impl HttpConnection<'_> {
    /// Makes the TLS handshake if there is one, and answers requests.
    async fn serve(&self, socket: &Socket, mut stopping: watch::Receiver<bool>) {
        let plain = || WriteTimeout::new(socket, self.options.answer_timeout);
        let Some(tls) = &self.options.tls else { return self.serve_http(plain(), Encryption::Plain, stopping).await };
        let handshake = async {
            match socket.speaks_tls().await? {
                true => TlsAcceptor::from(tls.load_full()).accept(plain()).await.map(Some),
                false => Ok(None),
            }
        };
        let done = tokio::select! {
            done = timeout(self.options.handshake_timeout, handshake) => done,
            _ = stopping.wait_for(|stop| *stop) => return,
        };
        match done {
            Ok(Ok(Some(stream))) => self.serve_http(stream, Encryption::Tls, stopping).await,
            Ok(Ok(None)) => self.serve_http(plain(), Encryption::Missing, stopping).await,
            // A failed handshake is the caller's fault, and a TLS alert has said why.
            Ok(Err(_)) | Err(_) => {}
        }
    }

    /// Answers requests until one side closes the connection.
    async fn serve_http<S>(&self, mut stream: S, encryption: Encryption, mut stopping: watch::Receiver<bool>)
    where
        S: AsyncRead + AsyncWrite + Send + Unpin,
    {
        let (api, last_answer) = (self.api, self.last_answer);
        let kind = ConnectionKind { spare: self.spare, encryption, from: self.from };
        let service = service_fn(|request| async move {
            let mut response = api.answer(request, kind).await;
            if let Some(stream) = response.extensions_mut().remove::<StreamHandle>() {
                let _ = last_answer.set(stream);
            }
            Ok::<_, Infallible>(response)
        });
        let mut server = http1::Builder::new();
        server
            .timer(IdleTimer::new(self.options.head_timeout))
            .header_read_timeout(self.options.head_timeout)
            .max_buf_size(HEAD_LEN_MAX)
            // Tools like `nc` close their side after the request, and then read the answer.
            .half_close(true)
            .keep_alive(!self.spare && encryption != Encryption::Missing);
        let served = {
            let mut connection = pin!(server.serve_connection(TokioIo::new(&mut stream), service));
            let stopped = async { drop(stopping.wait_for(|stop| *stop).await) };
            tokio::select! {
                biased;
                served = &mut connection => served,
                () = stopped => {
                    connection.as_mut().graceful_shutdown();
                    connection.await
                }
            }
        };
        // Any other error is the caller's fault too: it hung up, or hyper has answered 400.
        if served.is_err_and(|error| error.is_parse_version_h2()) && stream.write_all(NO_HTTP_2).await.is_ok() {
            let _ = stream.shutdown().await;
        }
    }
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
    /// Empty until the node belongs to a cluster, which may be long before it serves.
    cluster_id: Arc<OnceLock<ClusterIdHeader>>,
}

impl ApiSlot {
    pub fn new(node: NodeId, waiting: watch::Receiver<String>, service: WaitingService) -> Self {
        Self { node, waiting, service: Arc::new(service), api: Arc::default(), cluster_id: Arc::default() }
    }

    /// Names the node's cluster in all further responses. An empty id means that the node has no
    /// cluster yet. A running node never changes its cluster, so only the first id counts.
    pub fn set_cluster_id(&self, id: &str) {
        if !id.is_empty() {
            self.cluster_id.get_or_init(|| ClusterIdHeader::new(id));
        }
    }

    /// Fills the slot. All further requests go to the API.
    pub fn set(&self, api: HttpApi) {
        self.set_cluster_id(api.cluster_id());
        assert!(self.api.set(api).is_ok(), "there is one API");
    }

    async fn answer(&self, request: Request<Incoming>, kind: ConnectionKind) -> Response<Body> {
        let mut response = match self.api_for(&request, kind) {
            Ok(api) => api.answer_from(request.map(Body::new), kind.from).await,
            Err(mut response) => {
                let (head, mut body) = request.into_parts();
                if let Some(Err(rejection)) = self.cluster_id.get().map(|id| id.check(&head.headers)) {
                    *response = rejection.respond(&head.method);
                }
                discard_body(&head, &mut body, &mut response).await;
                *response
            }
        };
        if let Some(cluster_id) = self.cluster_id.get() {
            cluster_id.add_to(response.headers_mut());
        }
        // A pooled connection to a stopping node would break in the middle of a later call.
        if !self.waiting.borrow().is_empty() {
            close_after(&mut response);
        }
        response
    }

    /// Returns the API, or else the answer to a request that does not get there.
    fn api_for(&self, request: &Request<Incoming>, kind: ConnectionKind) -> Result<&HttpApi, Box<Response<Body>>> {
        let refuse = |rejection: Rejection| Box::new(rejection.respond(request.method()));
        if kind.encryption == Encryption::Missing {
            return Err(refuse(Rejection::malformed("this server speaks TLS: use https://")));
        }
        if kind.spare && !is_unlimited(request.uri().path()) {
            let detail = "this node holds as many connections as it may; nothing was begun";
            return Err(refuse(Rejection::overloaded(detail)));
        }
        if let Some(api) = self.api.get() {
            if kind.encryption == Encryption::Plain {
                api.check_host(request.uri(), request.headers()).map_err(refuse)?;
            }
            // Load balancers leave a stopping node while it still answers calls.
            if request.uri().path() == "/readyz" && !self.waiting.borrow().is_empty() {
                return Err(Box::new(self.not_serving(request)));
            }
            return Ok(api);
        }
        if request.uri().path() == "/livez" {
            return Err(Box::new(json(200, write::bytes(32, &ReadyBody { node: self.node, ready: true }))));
        }
        if request.uri().path() == "/metrics" {
            return Err(Box::new(waiting_metrics(&self.service, request.headers())));
        }
        Err(Box::new(self.not_serving(request)))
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
