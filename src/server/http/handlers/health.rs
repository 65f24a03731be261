//! Health checks for supervisors and load balancers, and metrics for Prometheus.
//!
//! - `/livez` succeeds whenever the process responds. If it fails, restart the process.
//! - `/readyz` succeeds if this node can serve requests. If it fails, send clients elsewhere, and
//!   do not stop another node yet. Its error says what the node is waiting for.
//! - `/metrics` also works while the node starts, before there is a router: see
//!   [`waiting_metrics`].

use axum::body::Body;
use axum::http::{HeaderMap, Method, Response};
use quorate_api::{Code, FailureReason, Mode, ReadyBody};

use crate::http::auth::{AuthError, bearer_token};
use crate::http::params::{Kind, Param, TIMEOUT};
use crate::http::request::HttpRequest;
use crate::http::request_error::RequestError;
use crate::http::response::{node_failure_response, ok_json, typed_response};
use crate::http::route::{HandlerResult, NODE_FAILURES, Route, describe_response, text_schema};
use crate::http::streams::StreamKind;
use crate::limits::Resource;
use crate::metrics::exposition::{CONTENT_TYPE, HttpLoad, Scrape, WaitingScrape};
use crate::service::WaitingService;

const MODE: Param = Param::query(
    "mode",
    Kind::Text,
    "cp: this server has joined, reaches a majority and has applied what was committed. ap: this \
     server has loaded its state, and is not rejected by a majority of its peers; it may be \
     unsure. Default: both modes.",
);

pub fn routes() -> Vec<Route> {
    vec![livez_route(), readyz_route(), metrics_route()]
}

fn livez_route() -> Route {
    Route::get("/livez", livez)
        .named(
            "health",
            "livez",
            "Reports that the process is alive. Never rejected, even under overload.",
        )
        .json_response::<ReadyBody>(200, "The process is alive.")
}

async fn livez(request: HttpRequest) -> HandlerResult {
    ready_response(&request)
}

fn readyz_route() -> Route {
    Route::get("/readyz", readyz)
        .named(
            "health",
            "readyz",
            "Reports whether this server is ready to serve both modes, or the given mode.",
        )
        .description(
            "Before you restart or replace the next machine, wait until this server is ready in \
             both modes.",
        )
        .params(&[MODE, TIMEOUT])
        .json_response::<ReadyBody>(200, "The server is ready.")
        .problems(&[NODE_FAILURES])
}

/// Checks whether the node can serve the requested modes.
async fn readyz(request: HttpRequest) -> HandlerResult {
    let mut params = request.params()?;
    let deadline = params.deadline()?;
    let mode = params.parsed(&MODE, str::parse::<Mode>)?;

    let service = request.service();

    // A node that may have formed a second cluster serves neither mode (protocol T11).
    if let Some(reason) = service.suspension() {
        return Err(not_ready(reason));
    }

    if let Some(reason) = service.authentication_obstacle() {
        return Err(not_ready(reason.to_owned()));
    }

    // Without a mode in the request, the checks of both modes apply.
    let checks_ap = mode != Some(Mode::Cp);
    if checks_ap && let Some(reason) = service.rejected_by_peers() {
        return Err(not_ready(reason));
    }

    // A node that is still joining has no vote. If it reported ready, an operator might stop the
    // next server, and leave the cluster without a quorum (protocol T10).
    let checks_cp = mode != Some(Mode::Ap);
    if checks_cp && let Some(reason) = service.joining() {
        return Err(not_ready(reason));
    }

    let Err(failure) = service.ready(mode, deadline).await else { return ready_response(&request) };

    // If a peer has rejected this node's handshake, that is the likely cause of a missing quorum.
    // Report the peer's message, which tells the operator what to fix.
    let lacks_quorum = matches!(
        failure,
        FailureReason::NoLeader | FailureReason::NoQuorum | FailureReason::Timeout
    );
    if lacks_quorum && let Some(reason) = service.any_rejection() {
        return Err(not_ready(reason));
    }
    Ok(node_failure_response(&failure))
}

fn not_ready(reason: String) -> RequestError {
    RequestError { code: Code::Starting, detail: reason.into() }
}

/// Returns the response to a health check that has passed.
fn ready_response(request: &HttpRequest) -> HandlerResult {
    let body = ReadyBody { node: request.context().state.node, ready: true };
    Ok(ok_json(&body))
}

fn metrics_route() -> Route {
    Route::get("/metrics", metrics)
        .named("health", "metrics", "Returns this server's metrics in Prometheus' text format.")
        .description(
            "Any valid credential is enough, because the metrics contain no names, groups or \
             owners.",
        )
        .response(200, describe_response("The metrics.", "text/plain", text_schema()))
}

async fn metrics(request: HttpRequest) -> HandlerResult {
    let context = request.context();
    let (requests, requests_max) = context.limits.usage(Resource::Requests);
    let (body_bytes, bytes_max) = context.limits.usage(Resource::BodyBytes);
    let (response_bytes, _) = context.limits.usage(Resource::ResponseBytes);
    let load = HttpLoad {
        requests,
        requests_max,
        body_bytes,
        response_bytes,
        bytes_max,
        watches: context.streams.open_count(StreamKind::Watch),
        inboxes: context.streams.open_count(StreamKind::Inbox),
        waits: context.streams.open_count(StreamKind::Wait),
        permit_waits: context.streams.open_count(StreamKind::Permit),
        queued_waiters: request.service().waiters_len(),
        lists: context.streams.open_count(StreamKind::List),
        streams_max: context.state.max_streams,
    };

    let credentials = request.service().credentials();
    let scrape = Scrape {
        credentials_generation: credentials.generation,
        expiring_tokens: credentials.expiring_in_use(),
        status: request.service().status(request.caller())?,
        meter: request.service().meter().clone(),
        requests: context.requests.clone(),
        load,
    };
    Ok(typed_response(200, CONTENT_TYPE, scrape.text()))
}

/// Serves `/metrics` on a node whose API has not started yet.
pub(in crate::http) fn waiting_metrics(
    service: &WaitingService,
    headers: &HeaderMap,
) -> Response<Body> {
    match service.meter(bearer_token(headers).ok()) {
        Ok(meter) => typed_response(200, CONTENT_TYPE, WaitingScrape(meter.clone()).text()),
        Err(error) => AuthError::of(error, headers).respond(&Method::GET),
    }
}
