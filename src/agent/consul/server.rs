//! Serves HTTP connections at the Consul port.
//!
//! The agent drives hyper itself instead of calling `axum::serve`, because every connection counts
//! against the memory budget (protocol G5). A connection has an [`Admission`], which records its
//! current [`Activity`] and lets the listener evict it. This file also closes the connections that
//! hold memory without making progress: those that never send a request, and those that do not read
//! a long response.

use std::sync::Arc;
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
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::sleep;
use tower_service::Service;

use super::api::ConsulApi;
use super::body::SHORT_LEN_MAX;
use super::response::ApiError;
use super::routes;
use crate::listener::{Activity, Admission, accept};

/// The timeout for a request's headers, and for idle connections. Go's clients close an idle
/// connection after 90 s. If the agent closed it first, a session renewal sent at that moment would
/// be lost.
const HEAD_TIMEOUT: Duration = Duration::from_secs(120);
/// The time in which a new connection has to deliver a whole request.
const OPENING_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of a request's first line and headers, in bytes.
const HEAD_LEN_MAX: usize = 16 * 1024;

/// Serves the API forever. A request is cancelled when its client disconnects.
pub(crate) async fn serve(listener: TcpListener, api: ConsulApi) {
    let api = Arc::new(api);
    let router = routes::router()
        .layer(from_fn_with_state(api.clone(), log_and_count))
        .layer(from_fn_with_state(api.clone(), track_sending))
        .with_state(api.clone());

    accept(listener, api.budget.http_connections, |stream, admission| {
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

async fn serve_requests(stream: TcpStream, admission: &Arc<Admission>, router: &Router) {
    // hyper allocates its buffers immediately, so wait until the client has sent something.
    let _ = stream.readable().await;

    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_LEN_MAX)
        .title_case_headers(true);

    let service = service_fn(|mut request: Request<Incoming>| {
        request.extensions_mut().insert(admission.clone());
        // A router is always ready, so it needs no `poll_ready`.
        router.clone().call(request)
    });
    // An error affects only this client, and hyper has already responded to it if possible.
    let _ = http.serve_connection(TokioIo::new(stream), service).await;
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
