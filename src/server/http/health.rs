//! The node's health, and its metrics for Prometheus.

use axum::http::Method;
use quorate_api::{Code, Mode, ReadyBody, write};

use super::admission::{Resource, StreamKind};
use super::params::{Kind, Param, TIMEOUT};
use super::rejection::Rejection;
use super::request::HttpRequest;
use super::response::{json, node_failure, typed};
use super::route::{HandlerResult, NODE_FAILURES, Route, response, text_schema};
use crate::metrics::exposition::{CONTENT_TYPE, HttpLoad, Scrape};

const MODE: Param = Param::query(
    "mode",
    Kind::Text,
    "cp: this node reaches a majority and has applied what was committed. ap: it has its state, and no majority of \
     its peers refuses it. Without a mode: both.",
);

pub fn routes() -> Vec<Route> {
    vec![
        Route::new(Method::GET, "/livez", |request, _| Box::pin(async { ready(request) }))
            .named("health", "livez", "Reports that the process is alive. Never refused, even under overload.")
            .answer::<ReadyBody>(200, "It lives."),
        Route::new(Method::GET, "/readyz", |request, _| Box::pin(readyz(request)))
            .named(
                "health",
                "readyz",
                "Reports whether this node serves: both registries, or the one that is asked for.",
            )
            .description("Before you restart or replace the next machine, wait until this node is ready in both modes.")
            .params(&[MODE, TIMEOUT])
            .answer::<ReadyBody>(200, "It serves.")
            .problems(&[NODE_FAILURES]),
        Route::new(Method::GET, "/metrics", |request, _| Box::pin(metrics(request)))
            .named("health", "metrics", "Returns this node's metrics in Prometheus' text format.")
            .description("Any valid credential is enough, because the metrics contain no names, groups or owners.")
            .response(200, response("The metrics.", "text/plain", text_schema())),
    ]
}

async fn readyz(request: &HttpRequest<'_>) -> HandlerResult {
    let mut params = request.params()?;
    let (deadline, mode) = (params.deadline()?, params.parsed(&MODE, str::parse::<Mode>)?);
    if mode != Some(Mode::Cp)
        && let Some(why) = request.service().refused_by_peers()
    {
        return Err(Rejection { code: Code::Starting, detail: why.into() });
    }
    match request.service().ready(mode, deadline).await {
        Ok(()) => ready(request),
        Err(reason) => Ok(node_failure(&reason)),
    }
}

fn ready(request: &HttpRequest) -> HandlerResult {
    Ok(json(200, write::bytes(32, &ReadyBody { node: request.context.state.node, ready: true })))
}

async fn metrics(request: &HttpRequest<'_>) -> HandlerResult {
    let context = request.context;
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
        status: request.service().status(request.caller)?,
        meter: request.service().meter().clone(),
        requests: context.requests.clone(),
        load,
    };
    Ok(typed(200, CONTENT_TYPE, scrape.text()))
}
