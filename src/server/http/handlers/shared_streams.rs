//! The routes with which a client lets many watches share one connection.
//!
//! ```text
//! GET  /v1/streams/f3a9    opens a stream, under an id of the client's choice
//! POST /v1/streams/f3a9    adds watches to it, or removes them
//! ```
//!
//! A watch begins there at a position. It has read its state over a connection of its own, so that
//! a large state delays no other watch.

use axum::body::Body;
use axum::http::{Response, StatusCode};
use futures_util::StreamExt;
use quorate_api::{
    ADDED_WATCHES_MAX, AddedWatchBody, Code, Position, StreamChangeBody, WatchFrom, WatchRequest,
};
use quorate_table::SMALL_COMMAND_BYTES;

use super::watch::{AFTER, encode_events, read_filter};
use crate::http::heartbeats::with_heartbeats;
use crate::http::openapi::SharedEventSchema;
use crate::http::params::{Kind, Param, TIMEOUT};
use crate::http::request::{HttpRequest, parse_json};
use crate::http::request_error::RequestError;
use crate::http::route::{HandlerResult, REGISTRY_FAILURES, Route};
use crate::http::shared_streams::{OpenedWatch, StreamKey};
use crate::http::streaming::{StreamHandle, filter_bytes};
use crate::http::streams::StreamKind;

const STREAM: Param = Param::path("stream", Kind::Text, "A random text that the client chooses.");

pub fn routes() -> Vec<Route> {
    let open = Route::get("/streams/{stream}", open)
        .named("watch", "open_stream", "Opens a stream that many watches can share.")
        .params(&[STREAM, TIMEOUT])
        .event_response::<SharedEventSchema>(
            "The stream: `watches` names the watches to which the following events belong, and \
             `ended` those that have ended (WatchNumbersBody). The other events are those of a \
             single watch with heartbeats.",
        );
    let change = Route::post("/streams/{stream}", change)
        .named("watch", "change_stream", "Adds watches to a shared stream, and removes others.")
        .description(
            "Send this to the server that has the stream, with the same credential. If one watch \
             cannot begin, nothing changes.",
        )
        .params(&[STREAM, TIMEOUT])
        .body::<StreamChangeBody>()
        .response(204, utoipa::openapi::ResponseBuilder::new().description("Changed."))
        .problems(&[REGISTRY_FAILURES, &[Code::NotFound, Code::RevisionCompacted]]);
    vec![open, change]
}

async fn open(request: HttpRequest) -> HandlerResult {
    request.check_params()?;
    let permit = request.context().streams.acquire(StreamKind::Shared, request.caller())?;
    let (shared, events) = request.context().shared_streams.open(key_of(&request));
    let handle = StreamHandle { shared: Some(shared), ..request.stream_handle() };
    Ok(request.event_stream_with(permit, handle, events))
}

async fn change(request: HttpRequest) -> HandlerResult {
    let deadline = request.deadline()?;
    let body = request.read_body(deadline).await?;
    if body.len() > SMALL_COMMAND_BYTES {
        request.begin_bulk_command(deadline).await?;
    }
    let StreamChangeBody { add, remove } = parse_json(&body)?;
    if add.len() > ADDED_WATCHES_MAX {
        let reason = format!("add must contain at most {ADDED_WATCHES_MAX} watches");
        return Err(RequestError::malformed(reason));
    }

    let caller = request.caller();
    let mut opened = Vec::new();
    for watch in add {
        let AddedWatchBody { watch: number, after, hidden, .. } = &watch;
        let after = Position::parse(request.mode, after)
            .map_err(|error| RequestError::malformed(format!("after: {error}")))?;
        request.check_revision(&AFTER, &after.revision)?;

        let items = [&watch.names, &watch.name_prefixes, &watch.groups, &watch.group_prefixes];
        let filter_bytes = filter_bytes(items.into_iter().flatten().map(String::as_str));
        let filter = read_filter(caller, items.map(Vec::clone))?;
        let permit = request.context().streams.acquire(StreamKind::Watch, caller)?;

        let watch = WatchRequest { filter, from: WatchFrom::After(after), initial: false };
        let mut messages =
            match request.service().watch(caller, request.mode, watch, deadline).await? {
                Ok(messages) => messages,
                Err(failure) => return Ok(request.watch_failure_response(&failure)),
            };
        messages.omits_hidden &= !hidden;

        let lag = messages.lag();
        let events = with_heartbeats(encode_events(messages, None), lag).boxed();
        let revocation = request.service().revocation(caller);
        opened.push(OpenedWatch { number: *number, events, filter_bytes, permit, revocation });
    }

    let Some(shared) = request.context().shared_streams.get(&key_of(&request)) else {
        let detail = "this server has no such stream for your credential: open it first";
        return Err(RequestError { code: Code::NotFound, detail: detail.into() });
    };
    shared.change(opened, &remove).map_err(|number| {
        RequestError::malformed(format!("the watch {number} exists: choose another number"))
    })?;

    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    Ok(response)
}

fn key_of(request: &HttpRequest) -> StreamKey {
    let id = request.raw_path_param(&STREAM).expect("both routes have this parameter");
    (request.caller().tenant(), request.mode, id.to_owned())
}
