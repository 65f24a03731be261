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

use super::api::{CONNECTIONS_MAX, ConsulApi};
use super::response::HttpResponse;
use super::routes::route;
use crate::listener::accept;

/// The time for the head of a request, and between requests. Go's clients close an idle connection
/// after 90 s. If the agent closed it first, a renewal that is sent just then would be lost.
const HEAD_TIMEOUT: Duration = Duration::from_secs(120);
const HEAD_LEN_MAX: usize = 32 * 1024;

/// Serves the API for ever. A call is dropped when its caller hangs up.
pub(crate) async fn serve(listener: TcpListener, api: ConsulApi) {
    let api = Arc::new(api);
    accept(listener, CONNECTIONS_MAX, |stream| serve_connection(stream, api.clone())).await;
}

async fn serve_connection(stream: TcpStream, api: Arc<ConsulApi>) {
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(HEAD_LEN_MAX).title_case_headers(true);
    let service = service_fn(|request| answer(api.clone(), request));
    // An error is about this caller alone, and hyper has answered it if that was possible.
    let _ = http.serve_connection(TokioIo::new(stream), service).await;
}

async fn answer(api: Arc<ConsulApi>, request: Request<Incoming>) -> Result<HttpResponse, Infallible> {
    let (method, uri) = (request.method().clone(), request.uri().clone());
    let response = route(&api, request).await.unwrap_or_else(|error| {
        // Many programs show only the status. The parameters are left out, as one may be a token.
        if error.is_refusal() {
            tracing::warn!(%method, path = uri.path(), %error, "a call was refused");
        }
        error.into_response()
    });
    api.metrics.consul_answers.get_or_create(&[("status", response.status().as_u16())]).inc();
    Ok(response)
}
