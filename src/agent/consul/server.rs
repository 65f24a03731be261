//! Serves HTTP connections at the Consul port.
//!
//! The agent drives hyper itself instead of calling `axum::serve`, because every connection counts
//! against the memory budget (protocol G5). A connection has an [`Admission`], which records its
//! current [`Activity`] and lets the listener evict it. This file also closes the connections that
//! hold memory without making progress: those that never send a request, and those that do not read
//! a long response.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::{Extension, Router};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::tcp::ReadHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::sleep;
use tower_service::Service;

use super::api::ConsulApi;
use super::body::SHORT_LEN_MAX;
use super::reports::RequestLine;
use super::response::ApiError;
use super::routes;
use crate::listener::{Activity, Admission, Connections, accept};

/// The timeout for a request's headers, and for idle connections. Go's clients close an idle
/// connection after 90 s. If the agent closed it first, a session renewal sent at that moment would
/// be lost.
const HEAD_TIMEOUT: Duration = Duration::from_secs(120);
/// The time in which a new connection has to deliver a whole request.
const OPENING_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of a request's first line and headers, in bytes.
const HEAD_LEN_MAX: usize = 16 * 1024;
/// Maximum number of connections at the metrics port. They cannot evict those of the Consul port.
const METRICS_CONNECTIONS_MAX: usize = 16;

/// Serves the API forever.
pub(crate) async fn serve(listener: TcpListener, api: Arc<ConsulApi>) {
    let router = routes::router()
        .layer(from_fn_with_state(api.clone(), log_and_count))
        .layer(from_fn_with_state(api.clone(), track_sending))
        .with_state(api.clone());

    accept(listener, api.connections.clone(), |stream, admission| {
        serve_connection(stream, admission, router.clone())
    })
    .await;
}

/// Serves only the metrics and the health probes, forever.
pub(crate) async fn serve_metrics(listener: TcpListener, api: Arc<ConsulApi>) {
    let router = routes::metrics_router()
        .layer(from_fn_with_state(api.clone(), track_sending))
        .with_state(api);

    accept(listener, Connections::new(METRICS_CONNECTIONS_MAX), |stream, admission| {
        serve_connection(stream, admission, router.clone())
    })
    .await;
}

/// Serves a connection until it ends, or has taken too long to deliver its first request.
async fn serve_connection(stream: TcpStream, admission: Arc<Admission>, router: Router) {
    let never_opened = async {
        sleep(OPENING_TIMEOUT).await;
        if admission.activity() != Activity::Opening {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        biased;
        () = serve_requests(stream, &admission, &router) => {}
        () = never_opened => {}
    }
}

async fn serve_requests(mut stream: TcpStream, admission: &Arc<Admission>, router: &Router) {
    // hyper allocates its buffers immediately, so wait until the client has sent something.
    let _ = stream.readable().await;

    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_LEN_MAX)
        // Tools like `nc` close their side after the request, and then read the response.
        .half_close(true)
        .title_case_headers(true);

    let (socket, writer) = stream.split();
    let input = Input { socket, line: RequestLine::default(), filtered: Vec::new() };
    let input = &SharedInput(Mutex::new(input));

    let service = service_fn(|mut request: Request<Incoming>| {
        input.0.lock().line.has_ended = true;
        request.extensions_mut().insert(admission.clone());
        async move {
            // A router is always ready, so it needs no `poll_ready`.
            let mut responding = pin!(router.clone().call(request));
            let response = tokio::select! {
                biased;
                response = &mut responding => response,
                () = input.wait_for_end() => {
                    admission.end_of_input.notify_one();
                    responding.await
                }
            };
            input.0.lock().line = RequestLine::default();
            response
        }
    });
    // An error affects only this client, and hyper has already responded to it if possible.
    let _ = http.serve_connection(TokioIo::new(tokio::io::join(input, writer)), service).await;
}

/// The receiving side of a connection, which hyper and the current request share.
struct SharedInput<'a>(Mutex<Input<'a>>);

struct Input<'a> {
    socket: ReadHalf<'a>,
    /// This filter is off from a request's head until its response, so it never changes a body.
    line: RequestLine,
    /// The output of `line` that hyper has not read yet.
    filtered: Vec<u8>,
}

impl<'a> SharedInput<'a> {
    /// Waits until the client has closed its side, and hyper has read everything before that. hyper
    /// reads in the same task, so this is polled again afterwards.
    async fn wait_for_end(&self) {
        poll_fn(|cx| {
            match ready!(self.0.lock().socket.poll_peek(cx, &mut ReadBuf::new(&mut [0]))) {
                Ok(0) | Err(_) => Poll::Ready(()),
                Ok(_) => Poll::Pending,
            }
        })
        .await;
    }
}

impl AsyncRead for &SharedInput<'_> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Input { socket, line, filtered } = &mut *self.0.lock();
        while filtered.is_empty() {
            if line.has_ended {
                return Pin::new(socket).poll_read(cx, buffer);
            }

            let mut chunk = [0; 1024];
            let mut chunk = ReadBuf::new(&mut chunk);
            ready!(Pin::new(&mut *socket).poll_read(cx, &mut chunk))?;
            if chunk.filled().is_empty() {
                break;
            }
            chunk.filled().iter().for_each(|&byte| line.filter(byte, filtered));
        }

        let len = filtered.len().min(buffer.remaining());
        buffer.put_slice(filtered.drain(..len).as_slice());
        Poll::Ready(Ok(()))
    }
}

/// Counts responses and logs errors, because many programs show only the status.
async fn log_and_count(
    State(api): State<Arc<ConsulApi>>,
    request: Request,
    next: Next,
) -> Response {
    let method = request.method().clone();
    let uri = request.uri().clone();
    let response = next.run(request).await;
    api.metrics.consul_responses.get_or_create(&[("status", response.status().as_u16())]).inc();

    if let Some(error) = response.extensions().get::<ApiError>() {
        // The parameters are omitted, because they may contain an access token.
        let path = uri.path();
        if path.starts_with("/v1/agent/") && path.ends_with("/register") {
            // A distinct message, so that it is not suppressed as a repetition of other rejections.
            tracing::warn!(path, %error, "a registration has failed");
        } else if error.is_rejection() {
            tracing::warn!(%method, path, %error, "a request was rejected");
        }
    }
    response
}

/// Makes the connection idle once its response is sent, and closes it if the client does not read a
/// long response in time.
async fn track_sending(
    State(api): State<Arc<ConsulApi>>,
    Extension(admission): Extension<Arc<Admission>>,
    request: Request,
    next: Next,
) -> Response {
    let response = next.run(request).await;
    let len = response.body().size_hint().lower() as usize;

    let (sent_signal, sent) = oneshot::channel();
    let guard = SendingGuard { admission: admission.clone(), _sent_signal: sent_signal };
    if len > SHORT_LEN_MAX {
        tokio::spawn(close_if_unread(api, admission, len, sent));
    }

    // The body has to own the guard, so that both are dropped together. The closure of `map_err`
    // serves only as that owner. Unlike `map_frame`, this adapter keeps the body's length.
    response.map(|body| {
        Body::new(body.map_err(move |error| {
            let _owned = &guard;
            error
        }))
    })
}

/// Closes a connection unless its response of `len` bytes is sent in time.
async fn close_if_unread(
    api: Arc<ConsulApi>,
    admission: Arc<Admission>,
    len: usize,
    sent: oneshot::Receiver<()>,
) {
    tokio::select! {
        biased;
        _ = sent => {}
        () = api.limits.wait_until_overdue(len) => {
            tracing::warn!(
                len,
                "a client was disconnected because it did not read its response in time"
            );
            admission.close();
        }
    }
}

/// A guard that is dropped when hyper has taken the whole body, or the connection has ended.
/// Dropping it marks the connection as idle, and ends [`close_if_unread`].
struct SendingGuard {
    admission: Arc<Admission>,
    _sent_signal: oneshot::Sender<()>,
}

impl Drop for SendingGuard {
    fn drop(&mut self) {
        self.admission.begin(Activity::Idle);
    }
}
