//! The node's health, and its metrics for Prometheus.

use std::time::Instant;

use axum::body::Body;
use axum::http::Response;
use quorate_api::{Code, FailureReason, Mode, ReadyBody, write};
use tokio::time::timeout_at;

use super::ApiContext;
use super::admission::{Resource, StreamKind};
use super::openapi::{NodeProblems, ReadyProblems, TimeoutParam};
use super::request::{HttpRequest, Params};
use super::response::{Rejection, json, node_failure, typed};
use crate::metrics::exposition::{CONTENT_TYPE, HttpLoad, Scrape};

/// Reports that the process is alive. Never refused, even under overload.
#[utoipa::path(get, path = "/livez", tag = "health",
    responses((status = 200, description = "It lives.", body = ReadyBody), NodeProblems))]
pub async fn livez(context: &ApiContext, _: HttpRequest) -> Response<Body> {
    ready(context)
}

/// Reports whether this node serves: both registries, or the one that is asked for.
#[utoipa::path(get, path = "/readyz", tag = "health",
    description = "Before you restart or replace the next machine, wait until this node is ready in both modes.",
    params(
        ("mode" = Option<String>, Query, description = "cp: this node reaches a majority and has applied what was committed. ap: it has its state, and no majority of its peers refuses it. Without a mode: both."),
        TimeoutParam,
    ),
    responses(
        (status = 200, description = "It serves.", body = ReadyBody),
        ReadyProblems,
    ))]
pub async fn readyz(context: &ApiContext, request: HttpRequest) -> Response<Body> {
    let read = || {
        let mut params = Params::parse(request.uri.query(), &["mode", "timeout_ms"])?;
        let deadline = params.deadline(Instant::now())?;
        Ok::<_, Rejection>((params.parsed("mode", str::parse::<Mode>)?, deadline))
    };
    let (mode, deadline) = match read() {
        Ok(read) => read,
        Err(rejection) => return rejection.respond(&request.method),
    };
    if mode != Some(Mode::Cp)
        && let Some(why) = context.state.cluster.refused()
    {
        return Rejection { code: Code::Starting, detail: why.into() }.respond(&request.method);
    }
    let serves = async {
        if mode != Some(Mode::Cp) {
            context.state.ap.ready(deadline).await?;
        }
        if mode != Some(Mode::Ap) {
            context.state.cp.ready(deadline).await?;
        }
        Ok(())
    };
    match timeout_at(deadline.into(), serves).await.unwrap_or(Err(FailureReason::Timeout)) {
        Ok(()) => ready(context),
        Err(reason) => node_failure(&reason),
    }
}

fn ready(context: &ApiContext) -> Response<Body> {
    json(200, write::bytes(32, &ReadyBody { node: context.state.node, ready: true }))
}

/// Returns this node's metrics in Prometheus' text format.
#[utoipa::path(get, path = "/metrics", tag = "health",
    description = "Any valid credential is enough, because the metrics contain no names, groups or owners.",
    responses((status = 200, description = "The metrics.", body = String, content_type = "text/plain"), NodeProblems))]
pub async fn metrics(context: &ApiContext, _: HttpRequest) -> Response<Body> {
    let (requests, requests_max) = context.limits.usage(Resource::Requests);
    let (body_bytes, bytes_max) = context.limits.usage(Resource::BodyBytes);
    let (answer_bytes, _) = context.limits.usage(Resource::AnswerBytes);
    let load = HttpLoad {
        requests,
        requests_max,
        body_bytes,
        answer_bytes,
        bytes_max,
        watches: context.streams.open(StreamKind::Watch),
        inboxes: context.streams.open(StreamKind::Inbox),
        streams_max: context.state.max_streams,
    };
    let scrape = Scrape {
        status: context.state.cluster.status(),
        meter: context.state.meter.clone(),
        requests: context.requests.clone(),
        load,
    };
    typed(200, CONTENT_TYPE, scrape.text())
}
