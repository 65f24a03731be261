//! Connections: accepted until shutdown begins, then drained.

use std::convert::Infallible;
use std::future::{Future, pending, poll_fn};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::{SetOnce, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use super::buffers::ConnectionBuffers;
use super::endpoint::RequestSource;
use super::response::close_after;
use super::slot::{ApiSlot, Encryption};
use super::socket::{IdleTimer, Socket, WriteTimeout};
use super::streaming::StreamHandle;
use super::wakeups::poll_when_woken;
use crate::env::network::{ClientListener, ClientStream};
use crate::limits::{ConnectionLimits, ConnectionTicket, ConnectionTurns, CpuScheduler, Tenant};
use crate::net::tls::{HttpTls, PeerCertificate};
use crate::panics::contained;
use crate::trust::Trusted;

/// Maximum size of a request head. An encoded name has at most 1.5 KiB, and a cursor 8 KiB.
const HEAD_LEN_MAX: usize = 32 * 1024;
/// How long requests in flight may take after shutdown has begun.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for a connection's last response after the CA of its client has been removed.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after the process has run out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// The encrypted bytes that wait for a slow client.
const TLS_BUFFER_LEN: usize = 32 * 1024;
/// The response to a client that starts with HTTP/2, because hyper sends none.
const NO_HTTP_2: &[u8] =
    b"HTTP/1.1 505 HTTP Version Not Supported\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";

/// Limits and timeouts of connections.
#[derive(Clone)]
pub struct ServeOptions {
    /// The server's certificate, if clients have to use TLS. It may be replaced at any time.
    pub tls: Option<Arc<Trusted<HttpTls>>>,
    pub limits: ConnectionLimits,
    /// The time for the TLS handshake and the head of the first request together.
    pub handshake_timeout: Duration,
    /// The time for the whole head of a request, and between requests.
    pub head_timeout: Duration,
    /// The time for a client to read a response, or 64 KiB of a longer one.
    pub response_timeout: Duration,
}

impl Default for ServeOptions {
    fn default() -> Self {
        Self {
            tls: None,
            limits: ConnectionLimits::default(),
            handshake_timeout: Duration::from_secs(10),
            head_timeout: Duration::from_secs(30),
            response_timeout: Duration::from_secs(30),
        }
    }
}

/// Serves the API until `shutdown`. Streams then end immediately, and other requests get five
/// seconds to finish.
pub async fn serve_with(
    options: ServeOptions,
    listener: impl Into<Box<dyn ClientListener>>,
    api: impl Into<ApiSlot>,
    shutdown: impl Future<Output = ()>,
) -> io::Result<()> {
    let mut listener = listener.into();
    let api = api.into();
    let options = Arc::new(options);
    let (stop, stopping) = watch::channel(false);
    let mut connections = JoinSet::new();
    api.connections.set_limits(options.limits);
    let scheduler = CpuScheduler::new(api.connections.meter().cpu_waits.clone());
    // Dropping the set ends the task.
    let mut rounds = JoinSet::new();
    rounds.spawn(scheduler.clone().run_rounds());
    let accepting = async {
        loop {
            let accepted = tokio::select! {
                biased;
                Some(_) = connections.join_next() => continue,
                accepted = poll_fn(|cx| listener.poll_accept(cx)) => accepted,
            };
            match accepted {
                Ok(stream) => {
                    // Further clients wait in the listener's queue meanwhile.
                    let ticket = api.connections.accept(stream.client_ip()).await;
                    // Boxed, because each future that wraps another one doubles its size.
                    let serving = Box::pin(serve_stream(
                        stream,
                        ticket,
                        scheduler.clone(),
                        api.clone(),
                        options.clone(),
                        stopping.clone(),
                    ));
                    connections.spawn(contained(serving));
                }
                Err(error) if ends_one_connection(&error) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    };
    tokio::select! {
        biased;
        () = shutdown => {}
        _ = accepting => {}
    }
    drop(listener);
    api.end_streams();
    // Without connections there is no receiver, which is fine.
    let _ = stop.send(true);
    let ended = async { while connections.join_next().await.is_some() {} };
    if timeout(STOP_TIMEOUT, ended).await.is_err() {
        tracing::warn!("requests were still in flight when the server stopped");
    }
    Ok(())
}

/// Serves one connection, and closes it.
async fn serve_stream(
    stream: Box<dyn ClientStream>,
    ticket: ConnectionTicket,
    scheduler: Arc<CpuScheduler>,
    api: ApiSlot,
    options: Arc<ServeOptions>,
    mut stopping: watch::Receiver<bool>,
) {
    let address = stream.client_ip();
    let turns = ConnectionTurns::new(scheduler, Tenant::at(address));
    let from = Arc::new(RequestSource { address, ticket, turns });
    let ticket = &from.ticket;
    let buffers = ConnectionBuffers::new(Socket::new(stream));
    let connection = HttpConnection {
        from: &from,
        api: &api,
        options: &options,
        buffers: &buffers,
        has_request: AtomicBool::new(false),
        is_distrusted: AtomicBool::new(false),
    };
    let mut is_aborted = {
        let serving = pin!(connection.serve(&buffers.socket, stopping.clone()));
        let serving = pin!(from.turns.run(serving));
        let aborted = pin!(async {
            tokio::select! {
                biased;
                () = ticket.evicted() => {}
                () = until_aborted(&buffers.socket, &buffers.stream) => {}
            }
        });
        tokio::select! {
            biased;
            () = poll_when_woken(aborted) => true,
            // After a write has timed out, only a reset frees the kernel's buffer.
            () = buffers.charge_during(serving, ticket, &api.connections) => {
                buffers.socket.is_blocked()
            }
            () = connection.until_first_request_is_late() => false,
        }
    };
    if !is_aborted {
        is_aborted = tokio::select! {
            biased;
            () = ticket.evicted() => true,
            _ = timeout(options.head_timeout, buffers.socket.linger()) => false,
            _ = stopping.wait_for(|stop| *stop) => false,
        };
    }
    if is_aborted {
        buffers.socket.reset();
    }
}

/// Returns when the connection's stream is evicted, its access token is revoked, or its reader is
/// gone.
///
/// The stream cannot check this itself, because hyper does not poll it while its reader is slow.
async fn until_aborted(socket: &Socket, last_response: &SetOnce<StreamHandle>) {
    let stream = last_response.wait().await;
    let broken = async {
        while socket.discard().await? {}
        stream.probe.notify_one();
        pending::<io::Result<()>>().await
    };
    tokio::select! {
        () = stream.revocation.wait() => {}
        () = stream.evicted.notified() => {}
        _ = broken => {}
    }
}

/// The state for serving the requests of one connection.
struct HttpConnection<'a> {
    from: &'a Arc<RequestSource>,
    api: &'a ApiSlot,
    options: &'a ServeOptions,
    buffers: &'a ConnectionBuffers,
    has_request: AtomicBool,
    /// True once the CA of the client's certificate has been removed.
    is_distrusted: AtomicBool,
}

impl HttpConnection<'_> {
    /// Returns only if the head of the first request does not arrive in time.
    async fn until_first_request_is_late(&self) {
        sleep(self.options.handshake_timeout).await;
        if self.has_request.load(Ordering::Relaxed) {
            pending().await
        }
    }

    /// Notes the memory of a response, and decides whether the connection ends after it.
    fn finish(&self, response: &mut Response<Body>) {
        self.buffers
            .response_len
            .store(response.body().size_hint().lower() as usize, Ordering::Relaxed);
        if let Some(stream) = response.extensions_mut().remove::<StreamHandle>() {
            let _ = self.buffers.stream.set(stream);
            self.from.turns.begin_stream();
        }

        let may_stay =
            self.from.ticket.is_admitted() && response.status() != StatusCode::UNAUTHORIZED;
        // Closing frees grown buffers without harm, while an eviction might break a later request.
        let is_costly =
            self.buffers.socket.had_long_input() && self.api.connections.is_nearly_full();
        if !may_stay || is_costly || self.is_distrusted.load(Ordering::Relaxed) {
            close_after(response);
        }
    }

    /// Performs the TLS handshake if TLS is enabled, and serves requests.
    async fn serve(&self, socket: &Socket, mut stopping: watch::Receiver<bool>) {
        let plain = || WriteTimeout::new(socket, self.options.response_timeout);
        let Some(tls) = &self.options.tls else {
            return self.serve_http(plain(), Encryption::Plain, stopping).await;
        };
        let handshake = async {
            match socket.speaks_tls().await? {
                true => {
                    let acceptor = TlsAcceptor::from(tls.load().config.clone());
                    acceptor.accept(plain()).await.map(Box::new).map(Some)
                }
                false => Ok(None),
            }
        };
        let done = tokio::select! {
            done = handshake => done,
            _ = stopping.wait_for(|stop| *stop) => return,
        };
        match done {
            Ok(Some(mut stream)) => {
                stream.get_mut().1.set_buffer_limit(Some(TLS_BUFFER_LEN));
                let client = stream.get_ref().1.peer_certificates().map(PeerCertificate::new);
                let withdrawn = Box::pin(async move {
                    let Some(client) = client else { return pending().await };
                    tls.withdrawn(|current| current.trusts(&client)).await;
                    // In a rotation, an honest client may have a request in progress.
                    self.is_distrusted.store(true, Ordering::Relaxed);
                    sleep(WITHDRAWAL_TIMEOUT).await;
                });
                tokio::select! {
                    biased;
                    () = withdrawn => {}
                    () = self.serve_http(stream, Encryption::Tls, stopping) => {}
                }
            }
            Ok(None) => self.serve_http(plain(), Encryption::Missing, stopping).await,
            // A failed handshake is the client's fault, and a TLS alert has said why.
            Err(_) => {}
        }
    }

    /// Handles requests until one side closes the connection.
    async fn serve_http<S>(
        &self,
        mut stream: S,
        encryption: Encryption,
        mut stopping: watch::Receiver<bool>,
    ) where
        S: AsyncRead + AsyncWrite + Send + Unpin,
    {
        let service = service_fn(|request: Request<Incoming>| async move {
            self.has_request.store(true, Ordering::Relaxed);
            let mut request = request.map(Body::new);
            request.extensions_mut().insert(self.from.clone());
            let mut response = self.api.respond(request, encryption).await;
            self.finish(&mut response);
            Ok::<_, Infallible>(response)
        });
        let mut server = http1::Builder::new();
        server
            .timer(IdleTimer::new(self.options.head_timeout))
            .header_read_timeout(self.options.head_timeout)
            .max_buf_size(HEAD_LEN_MAX)
            // Tools like `nc` close their side after the request, and then read the response.
            .half_close(true);
        let served = {
            let mut connection = pin!(server.serve_connection(TokioIo::new(&mut stream), service));
            let stopped = pin!(async { drop(stopping.wait_for(|stop| *stop).await) });
            tokio::select! {
                biased;
                served = &mut connection => served,
                () = poll_when_woken(stopped) => {
                    connection.as_mut().graceful_shutdown();
                    connection.await
                }
            }
        };
        // Any other error is also the client's fault: it has disconnected, or hyper has responded
        // with 400.
        if served.is_err_and(|error| error.is_parse_version_h2())
            && stream.write_all(NO_HTTP_2).await.is_ok()
        {
            let _ = stream.shutdown().await;
        }
    }
}

fn ends_one_connection(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset)
}
