//! HTTP connections at the Consul port.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use super::api::ConsulApi;
use super::response::HttpResponse;
use super::routes::route;
use crate::listener::{Activity, Admission, accept};

/// The timeout for a request's headers, and for idle connections. Go's clients close an idle
/// connection after 90 s. If the agent closed it first, a session renewal sent at that moment would
/// be lost.
const HEAD_TIMEOUT: Duration = Duration::from_secs(120);
/// The time in which a new connection has to deliver a whole request.
const OPENING_TIMEOUT: Duration = Duration::from_secs(10);
const HEAD_LEN_MAX: usize = 16 * 1024;

/// Serves the API forever. A request is cancelled when its client disconnects.
pub(crate) async fn serve(listener: TcpListener, api: ConsulApi) {
    let api = Arc::new(api);
    accept(listener, api.budget.http_connections, |stream, admission| {
        serve_connection(stream, admission, api.clone())
    })
    .await;
}

async fn serve_connection(stream: TcpStream, admission: Arc<Admission>, api: Arc<ConsulApi>) {
    let never_opened = async {
        sleep(OPENING_TIMEOUT).await;
        if admission.activity() != Activity::Opening {
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        biased;
        () = serve_requests(stream, &admission, &api) => {}
        () = never_opened => {}
    }
}

async fn serve_requests(stream: TcpStream, admission: &Arc<Admission>, api: &Arc<ConsulApi>) {
    // A connection gets no buffers before it has sent something.
    let _ = stream.readable().await;
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_LEN_MAX)
        .title_case_headers(true);
    let service = service_fn(|request| Box::pin(respond(api.clone(), admission.clone(), request)));
    // An error affects only this client, and hyper has already responded to it if possible.
    let _ = http.serve_connection(TokioIo::new(stream), service).await;
}

async fn respond(
    api: Arc<ConsulApi>,
    admission: Arc<Admission>,
    request: Request<Incoming>,
) -> Result<HttpResponse, Infallible> {
    let method = request.method().clone();
    let uri = request.uri().clone();
    let mut response = route(&api, &admission, request).await.unwrap_or_else(|error| {
        // Log the error, because many programs show only the status. The parameters are omitted,
        // because they may contain an access token.
        if uri.path().starts_with("/v1/agent/") && uri.path().ends_with("/register") {
            // A distinct message, so that it is not suppressed as a repetition of other rejections.
            tracing::warn!(path = uri.path(), %error, "a registration has failed");
        } else if error.is_rejection() {
            tracing::warn!(%method, path = uri.path(), %error, "a request was rejected");
        }
        error.into_response()
    });
    api.metrics.consul_responses.get_or_create(&[("status", response.status().as_u16())]).inc();

    let sent = response.body_mut().send_over(admission.clone());
    if response.body().is_long() {
        let len = response.body().unsent_len();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = sent => {}
                () = api.limits.overdue(len) => {
                    tracing::warn!(
                        len,
                        "a client was disconnected because it did not read its response in time"
                    );
                    admission.close();
                }
            }
        });
    }
    Ok(response)
}
