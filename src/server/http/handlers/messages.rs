//! Routes for sending messages, and for the inboxes where they arrive.
//!
//! A sender addresses a name or a group, and need not know who is behind it. For example:
//!
//! ```text
//! GET  /v1/inbox/worker-7           worker-7 opens its inbox, a stream of events
//! PUT  /v1/names/billing            worker-7 registers the name `billing`
//! POST /v1/names/billing/messages   a client sends; worker-7 gets a `message` event
//! ```
//!
//! Messages are not stored. They reach only the inboxes that are open at that moment, at most once.

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt};
use quorate_api::{
    Code, FailureOutcome, GapBody, InboxMessage, InboxMessageBody, MESSAGE_LEN_MAX, MessageBody,
    Recipient, Rejection, SentBody, portable_json, sse,
};
use serde_json::value::RawValue;

use crate::http::openapi::InboxEventSchema;
use crate::http::params::{FORWARD, GROUP, IDENT, NAME, Param, TIMEOUT};
use crate::http::request::{HttpRequest, parse_json};
use crate::http::request_error::RequestError;
use crate::http::response::{Retry, ok_json};
use crate::http::route::{HandlerResult, REGISTRY_FAILURES, Route};
use crate::http::streams::StreamKind;
use crate::messages::{Delivery, InboxReader};

const OWNER: Param = Param::path(
    "owner",
    IDENT,
    "The owner or member: 1 to 512 bytes without control characters, percent-encoded.",
);

/// The guarantee that the descriptions of both sending routes state.
const DELIVERY: &str =
    "The message is delivered at most once, to the inboxes that are currently open on any server.";

pub fn routes() -> Vec<Route> {
    vec![send_route(), publish_route(), inbox_route()]
}

fn send_route() -> Route {
    Route::post("/names/{name}/messages", send)
        .named("messages", "send", "Sends a message to the owner of the name.")
        .description(DELIVERY)
        .params(&[NAME, TIMEOUT, FORWARD])
        .body::<MessageBody>()
        .json_response::<SentBody>(200, "Sent, possibly to no open inbox.")
        .command_problems(&[REGISTRY_FAILURES, &[Code::NotFound]])
}

async fn send(request: HttpRequest) -> HandlerResult {
    send_to(&request, || request.path_param(&NAME).map(Recipient::Name)).await
}

fn publish_route() -> Route {
    Route::post("/groups/{group}/messages", publish)
        .named("messages", "publish", "Sends a message to every member of the group.")
        .description(DELIVERY)
        .params(&[GROUP, TIMEOUT, FORWARD])
        .body::<MessageBody>()
        .json_response::<SentBody>(200, "Published, possibly to no open inbox.")
        .command_problems(&[REGISTRY_FAILURES])
}

async fn publish(request: HttpRequest) -> HandlerResult {
    send_to(&request, || request.path_param(&GROUP).map(Recipient::Group)).await
}

/// Sends the message in the body. `recipient` is a closure so that the path is parsed after the
/// options and the body, which gives errors the same precedence as in other writes.
async fn send_to(
    request: &HttpRequest,
    recipient: impl FnOnce() -> Result<Recipient, RequestError>,
) -> HandlerResult {
    let (options, _, body) = request.read_unlogged_write().await?;
    let to = recipient()?;

    let MessageBody { message } = parse_json(&body)?;
    if message.get().len() > MESSAGE_LEN_MAX {
        return Err(RequestError::too_large("a message must be at most 64 KiB"));
    }
    let text = portable_json("a message", message.get())
        .map_err(|error| RequestError::wrong_shape(error.to_string()))?
        .into();

    let result =
        request.service().send(request.caller(), request.mode, to, text, options.deadline).await?;

    // A retry is not safe, because it could deliver the message twice.
    Ok(request.command_response_with(result, Retry::Unsafe, |receivers, _| match receivers {
        Some(receivers) => ok_json(&SentBody { receivers: *receivers }),
        // Nobody holds the name.
        None => request.rejection_response(&Rejection::NotFound, Some(FailureOutcome::NotApplied)),
    }))
}

fn inbox_route() -> Route {
    Route::get("/inbox/{owner}", inbox)
        .named("messages", "inbox", "Opens an inbox.")
        .description(
            "Streams the messages that are sent from now on to names that this owner holds and to \
             groups that it has joined. Every open inbox of an owner gets every message to a name \
             or group that its credential may write. A reader that is too slow loses messages, and \
             gets a `gap` event in their place.",
        )
        .params(&[OWNER, TIMEOUT])
        .event_response::<InboxEventSchema>(
            "The stream: events `message` (InboxMessageBody) and `gap` (GapBody).",
        )
}

async fn inbox(request: HttpRequest) -> HandlerResult {
    request.check_params()?;
    let owner = request.path_param(&OWNER)?;

    let permit = request.context().streams.acquire(StreamKind::Inbox, request.caller())?;
    let inbox = request.service().open_inbox(request.caller(), request.mode, &owner)?;

    let backlog = inbox.backlog();
    Ok(request.event_stream(permit, Some(backlog), encode_events(inbox).map(Bytes::from)))
}

/// Writes the deliveries to an inbox as events. The stream never ends by itself.
fn encode_events(inbox: InboxReader) -> impl Stream<Item = Vec<u8>> + Send {
    stream::unfold(inbox, |mut inbox| async move {
        let event = match inbox.next().await {
            Delivery::Gap(lost) => sse::event("gap", None, &GapBody { lost }),
            Delivery::Message(message) => sse::event("message", None, &message_body(&message)),
        };
        Some((event, inbox))
    })
}

/// Returns the JSON body of a message that has arrived.
pub fn message_body(message: &InboxMessage) -> InboxMessageBody<'_> {
    let (name, group) = match &message.to {
        Recipient::Name(name) => (Some(name.as_str().into()), None),
        Recipient::Group(group) => (None, Some(group.as_str().into())),
    };

    let text: &RawValue =
        serde_json::from_str(&message.text).expect("the text was parsed when it was sent");
    InboxMessageBody { name, group, token: message.token.to_string(), message: text }
}
