//! Accepts connections, serves them, and drains them at shutdown.
//!
//! Each connection has one task, which performs the TLS handshake, lets hyper serve requests, and
//! closes the socket. The task also watches for reasons to end the connection early:
//!
//! - The server is at a limit, and *evicts* the connection in favour of another one (protocol M5).
//! - The client is too slow to send a request, or to read a response.
//! - The access token of a stream is revoked, or the stream's reader is gone.
//! - The CA of the client's certificate is no longer trusted.
//!
//! Connections share the CPU with Raft and gossip, whose heartbeats must not be late. On a busy
//! node, a scheduler therefore makes connections queue for *turns*. A turn runs one connection
//! until it has to wait, and is charged to its *tenant*: the client's credential, or else its
//! address (protocol M6).

use std::convert::Infallible;
use std::future::{Future, pending, poll_fn};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::http::header::CONNECTION;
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
use tokio_rustls::server::TlsStream;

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

/// The time that requests in flight may take after shutdown has begun.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The time for a connection's last response after the CA of its client has been removed.
const DISTRUST_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause after `accept` has failed, for example for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Maximum encrypted bytes that are buffered for a slow client.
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
    let (stop, stopping) = watch::channel(false);
    let mut connections = JoinSet::new();
    api.connections.set_limits(options.limits);

    // The scheduler's task is in a set of its own, which aborts it when this function ends.
    let scheduler = CpuScheduler::new(api.connections.meter().cpu_waits.clone());
    let mut scheduler_task = JoinSet::new();
    scheduler_task.spawn(scheduler.clone().run_rounds());

    let server = ServerContext { scheduler, api, options: Arc::new(options), stopping };
    tokio::select! {
        biased;
        () = shutdown => {}
        () = accept_forever(&mut listener, &server, &mut connections) => {}
    }

    // Watches and inboxes are ended, because they would keep their connections open forever.
    drop(listener);
    server.api.end_streams();
    let _ = stop.send(true);

    let drained = async { while connections.join_next().await.is_some() {} };
    if timeout(STOP_TIMEOUT, drained).await.is_err() {
        tracing::warn!("requests were still in flight when the server stopped");
    }
    Ok(())
}

/// The state that each connection gets from its server.
#[derive(Clone)]
struct ServerContext {
    scheduler: Arc<CpuScheduler>,
    api: ApiSlot,
    options: Arc<ServeOptions>,
    /// Becomes true when shutdown begins.
    stopping: watch::Receiver<bool>,
}

/// Accepts connections, and spawns a task in `connections` for each one.
async fn accept_forever(
    listener: &mut Box<dyn ClientListener>,
    server: &ServerContext,
    connections: &mut JoinSet<()>,
) {
    loop {
        // A finished task stays in the set until it is joined.
        let accepted = tokio::select! {
            biased;
            Some(_) = connections.join_next() => continue,
            accepted = poll_fn(|cx| listener.poll_accept(cx)) => accepted,
        };
        let stream = match accepted {
            Ok(stream) => stream,
            Err(error) if concerns_only_one_client(&error) => continue,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };

        // At the limit, this waits until an unauthenticated connection can be evicted
        // (protocol M5). Further clients wait in the listener's queue meanwhile.
        let ticket = server.api.connections.accept(stream.client_ip()).await;

        // Boxed, because each future that wraps another one doubles its size.
        let serving = Box::pin(serve_connection(stream, ticket, server.clone()));
        connections.spawn(contained(serving));
    }
}

/// Returns whether an error of `accept` concerns only that client, and not the listener.
fn concerns_only_one_client(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset)
}

/// The ways to close a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Closing {
    /// The client can still read everything that was written.
    Graceful,
    /// Unsent bytes are dropped, which frees their memory immediately.
    Reset,
}

/// Serves one connection, and closes it.
async fn serve_connection(
    stream: Box<dyn ClientStream>,
    ticket: ConnectionTicket,
    server: ServerContext,
) {
    let ServerContext { scheduler, api, options, mut stopping } = server;

    // Until a request is authenticated, the connection's turns are charged to its address.
    let address = stream.client_ip();
    let turns = ConnectionTurns::new(scheduler, Tenant::at(address));
    let source = Arc::new(RequestSource { address, ticket, turns });
    let ticket = &source.ticket;
    let buffers = ConnectionBuffers::new(Socket::new(stream));
    let connection = HttpConnection {
        source: &source,
        api: &api,
        options: &options,
        buffers: &buffers,
        has_request: AtomicBool::new(false),
        is_distrusted: AtomicBool::new(false),
    };

    // An abort frees memory, so it must not queue for the CPU. Only `serving` runs in turns.
    let mut closing = {
        let serving = pin!(connection.serve(stopping.clone()));
        let serving = pin!(source.turns.run(serving));
        let aborted = pin!(async {
            tokio::select! {
                biased;
                () = ticket.evicted() => {}
                () = until_stream_is_aborted(&buffers.socket, &buffers.stream) => {}
            }
        });

        tokio::select! {
            biased;
            () = poll_when_woken(aborted) => Closing::Reset,
            () = buffers.run_and_charge(serving, ticket, &api.connections) => {
                // After a write has timed out, only a reset frees the kernel's buffer.
                if buffers.socket.is_blocked() { Closing::Reset } else { Closing::Graceful }
            }
            () = connection.until_first_request_is_late() => Closing::Graceful,
        }
    };

    // A graceful close lingers until the client has closed its side too. The connection still
    // counts against the limits meanwhile, so it can still be evicted. The timeout is for a client
    // that never stops sending.
    if closing == Closing::Graceful {
        closing = tokio::select! {
            biased;
            () = ticket.evicted() => Closing::Reset,
            _ = timeout(options.head_timeout, buffers.socket.linger()) => Closing::Graceful,
            _ = stopping.wait_for(|stop| *stop) => Closing::Graceful,
        };
    }

    if closing == Closing::Reset {
        buffers.socket.reset();
    }
}

/// Returns when the connection's stream is evicted, its access token is revoked, or its reader is
/// gone.
///
/// The stream cannot check this itself, because hyper does not poll it while its reader is slow.
async fn until_stream_is_aborted(socket: &Socket, last_response: &SetOnce<StreamHandle>) {
    let stream = last_response.wait().await;

    // The end of the input does not prove that the reader is gone, because it may have closed only
    // its write side. Only a write can show that, so the stream is asked to send something.
    let read_failed = async {
        while socket.discard_input().await? {}
        stream.probe.notify_one();
        pending::<io::Result<()>>().await
    };

    tokio::select! {
        () = stream.revocation.wait() => {}
        () = stream.evicted.notified() => {}
        _ = read_failed => {}
    }
}

/// The state for serving the requests of one connection.
///
/// - Only the connection's task uses it. The flags are atomic because several futures of that task
///   share them, so they need no ordering.
/// - A flag is never cleared once it is set.
/// - A stream is the last response, because [`until_stream_is_aborted`] discards all further input.
struct HttpConnection<'a> {
    source: &'a Arc<RequestSource>,
    api: &'a ApiSlot,
    options: &'a ServeOptions,
    buffers: &'a ConnectionBuffers,
    /// True once the head of the first request has arrived.
    has_request: AtomicBool,
    /// True once the CA of the client's certificate has been removed.
    is_distrusted: AtomicBool,
}

impl HttpConnection<'_> {
    /// Performs the TLS handshake if TLS is enabled, and serves requests.
    async fn serve(&self, mut stopping: watch::Receiver<bool>) {
        let Some(tls) = &self.options.tls else {
            return self.serve_http(self.timed_socket(), Encryption::Plain, stopping).await;
        };

        let accepted = tokio::select! {
            accepted = self.accept_tls(tls) => accepted,
            _ = stopping.wait_for(|stop| *stop) => return,
        };
        match accepted {
            Ok(Some(mut stream)) => {
                stream.get_mut().1.set_buffer_limit(Some(TLS_BUFFER_LEN));

                // The handshake checks a certificate only once, but its CA can be removed later.
                let client = stream.get_ref().1.peer_certificates().map(PeerCertificate::new);
                let distrusted = Box::pin(self.until_distrusted(tls, client));
                tokio::select! {
                    biased;
                    () = distrusted => {}
                    () = self.serve_http(stream, Encryption::Tls, stopping) => {}
                }
            }

            // A client that sends plain text gets an HTTP error, which it can show to its user.
            Ok(None) => self.serve_http(self.timed_socket(), Encryption::Missing, stopping).await,

            // A failed handshake is the client's fault, and a TLS alert has said why.
            Err(_) => {}
        }
    }

    /// Returns the socket, with the timeout for a client that reads too slowly.
    fn timed_socket(&self) -> WriteTimeout<&Socket> {
        WriteTimeout::new(&self.buffers.socket, self.options.response_timeout)
    }

    /// Performs the TLS handshake. Returns `None` if the client does not begin one.
    async fn accept_tls(
        &self,
        tls: &Trusted<HttpTls>,
    ) -> io::Result<Option<Box<TlsStream<WriteTimeout<&Socket>>>>> {
        if !self.buffers.socket.speaks_tls().await? {
            return Ok(None);
        }

        let acceptor = TlsAcceptor::from(tls.load().config.clone());
        let stream = acceptor.accept(self.timed_socket()).await?;
        Ok(Some(Box::new(stream)))
    }

    /// Handles requests until the client or the server closes the connection.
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
            request.extensions_mut().insert(self.source.clone());

            let mut response = self.api.respond(request, encryption).await;
            self.finish_response(&mut response);
            Ok::<_, Infallible>(response)
        });

        let mut server = http1::Builder::new();
        server
            .timer(IdleTimer::new(self.options.head_timeout))
            .header_read_timeout(self.options.head_timeout)
            .max_buf_size(HEAD_LEN_MAX)
            // The buffer may grow beyond its limit in a single read.
            .max_header_size(HEAD_LEN_MAX)
            // Tools like `nc` close their side after the request, and then read the response.
            .half_close(true);

        // When the server stops, a request in progress still gets its response.
        let served = {
            let mut connection = pin!(server.serve_connection(TokioIo::new(&mut stream), service));
            let stopped = pin!(async {
                let _ = stopping.wait_for(|stop| *stop).await;
            });
            tokio::select! {
                biased;
                served = &mut connection => served,
                () = poll_when_woken(stopped) => {
                    connection.as_mut().graceful_shutdown();
                    connection.await
                }
            }
        };

        // hyper sends nothing to a client that starts with HTTP/2. After any other error, the
        // client is gone or too slow, or hyper has already responded.
        let wants_http_2 = served.is_err_and(|error| error.is_parse_version_h2());
        if wants_http_2 && stream.write_all(NO_HTTP_2).await.is_ok() {
            let _ = stream.shutdown().await;
        }
    }

    /// Records the response's memory, hands a stream's handle to the connection, and decides
    /// whether the connection closes after this response.
    fn finish_response(&self, response: &mut Response<Body>) {
        let response_len = response.body().size_hint().lower() as usize;
        self.buffers.response_len.store(response_len, Ordering::Relaxed);

        if let Some(stream) = response.extensions_mut().remove::<StreamHandle>() {
            debug_assert!(
                response.headers().contains_key(CONNECTION),
                "a stream must close its connection, but has the headers {:?}",
                response.headers()
            );
            let _ = self.buffers.stream.set(stream);
            self.source.turns.begin_stream();
        }

        // Only a client that is authenticated, and within its share of connections, may keep one
        // open.
        let may_stay =
            self.source.ticket.is_admitted() && response.status() != StatusCode::UNAUTHORIZED;

        // A long request has grown the read buffers. If memory is short, close the connection now,
        // between two requests, because an eviction might break a later request.
        let is_costly =
            self.buffers.socket.had_long_input() && self.api.connections.is_nearly_full();
        if !may_stay || is_costly || self.is_distrusted.load(Ordering::Relaxed) {
            close_after(response);
        }
    }

    /// Returns only if the head of the first request does not arrive in time.
    async fn until_first_request_is_late(&self) {
        sleep(self.options.handshake_timeout).await;
        if self.has_request.load(Ordering::Relaxed) {
            pending().await
        }
    }

    /// Returns shortly after the CA of the client's certificate has been removed. Never returns for
    /// a client without a certificate.
    async fn until_distrusted(&self, tls: &Trusted<HttpTls>, client: Option<PeerCertificate>) {
        let Some(client) = client else { return pending().await };
        tls.withdrawn(|current| current.trusts(&client)).await;

        // When a CA is replaced, an honest client may have a request in progress. Give it time to
        // finish.
        self.is_distrusted.store(true, Ordering::Relaxed);
        sleep(DISTRUST_TIMEOUT).await;
    }
}
