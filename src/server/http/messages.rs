//! Messages to the owner of a name or the members of a group, and the inboxes where they arrive.

use std::sync::Arc;

use axum::body::Body;
use axum::http::Response;
use futures_util::stream::{self, Stream};
use quorate_api::{
    Certainty, GapBody, InboxMessage, InboxMessageBody, MESSAGE_LEN_MAX, MessageBody, Owner, Recipient, Refusal,
    SentBody, compact_json, sse, write,
};
use serde_json::value::RawValue;

use super::admission::StreamKind;
use super::auth::Principal;
use super::mode_api::{CallInput, ModeApi};
use super::openapi::{
    ForwardParam, GroupPath, InboxEventSchema, InboxProblems, NamePath, OwnerPath, PublishProblems, SendProblems,
    TimeoutParam,
};
use super::request::{self, HttpRequest};
use super::response::{Rejection, event_stream, json};
use crate::messages::{Delivery, InboxReader};

const SEND_PARAMS: [&str; 2] = ["timeout_ms", "forward"];

/// Sends a message to the owner of a name.
#[utoipa::path(post, path = "/names/{name}/messages", tag = "messages", request_body = MessageBody<'_>,
    summary = "Sends a message to the owner of the name. It is delivered at most once, to the inboxes that are currently open on any node.",
    params(NamePath, TimeoutParam, ForwardParam),
    responses(
        (status = 200, description = "Sent; perhaps nobody was reading.", body = SentBody),
        SendProblems,
    ))]
pub async fn send(api: &ModeApi, request: HttpRequest) -> Response<Body> {
    send_to(api, request, |input| Ok(Recipient::Name(input.request.segment(1)?))).await
}

/// Sends a message to all members of a group.
#[utoipa::path(post, path = "/groups/{group}/messages", tag = "messages", request_body = MessageBody<'_>,
    summary = "Sends a message to every member of the group. It is delivered at most once, to the inboxes that are currently open on any node.",
    params(GroupPath, TimeoutParam, ForwardParam),
    responses(
        (status = 200, description = "Published; perhaps nobody was reading.", body = SentBody),
        PublishProblems,
    ))]
pub async fn publish(api: &ModeApi, request: HttpRequest) -> Response<Body> {
    send_to(api, request, |input| Ok(Recipient::Group(input.request.segment(1)?))).await
}

async fn send_to(
    api: &ModeApi,
    mut request: HttpRequest,
    recipient: impl FnOnce(&CallInput) -> Result<Recipient, Rejection>,
) -> Response<Body> {
    let build = |input: &mut CallInput| {
        input.request.refuse_conditions()?;
        let to = recipient(input)?;
        if !input.request.caller.may_write(to.key()) {
            return Err(Rejection::forbidden("write", to.key()));
        }
        let sent: MessageBody = request::parse_json(&input.body)?;
        if sent.message.get().len() > MESSAGE_LEN_MAX {
            return Err(Rejection::too_large("a message may have 64 KiB at most"));
        }
        Ok((to, Arc::<str>::from(compact_json(sent.message.get()))))
    };
    let ((to, text), options) = match api.read_command(&mut request, &SEND_PARAMS, build).await {
        Ok(read) => read,
        Err(rejection) => return api.rejected(&request.method, &rejection),
    };
    let sent = api.send(to, text, &options).await;
    api.respond(&request.uri, sent, false, |receivers, _| match receivers {
        Some(receivers) => json(200, write::bytes(32, &SentBody { receivers: *receivers })),
        None => api.refused(&Refusal::NotFound, Some(Certainty::NotApplied)),
    })
}

/// Opens an inbox.
#[utoipa::path(get, path = "/inbox/{owner}", tag = "messages",
    summary = "Opens an inbox: a stream of what is sent, from now on, to names that this owner holds and to groups that it has joined.",
    description = "Every open inbox of an owner gets every message. A reader that is too slow loses messages, and gets a `gap` event in their place.",
    params(OwnerPath, TimeoutParam),
    responses(
        (status = 200, description = "The stream: events `message` (InboxMessageBody) and `gap` (GapBody).", body = InboxEventSchema, content_type = "text/event-stream"),
        InboxProblems,
    ))]
pub async fn inbox(api: &ModeApi, request: HttpRequest) -> Response<Body> {
    let read = || -> Result<_, Rejection> {
        request.deadline()?;
        let owner: Owner = request.segment(0)?;
        Ok((owner, api.context.streams.acquire(StreamKind::Inbox)?))
    };
    let (owner, permit) = match read() {
        Ok(read) => read,
        Err(rejection) => return api.rejected(&request.method, &rejection),
    };
    let inbox = api.context.state.messages.open(api.mode, owner.as_str());
    event_stream(api.mode, permit, events(inbox, request.caller))
}

/// Returns the events of an inbox: messages to names and groups that the caller may read.
fn events(inbox: InboxReader, caller: Principal) -> impl Stream<Item = Vec<u8>> + Send {
    stream::unfold((inbox, caller), |(mut inbox, caller)| async move {
        loop {
            let event = match inbox.next().await {
                Delivery::Gap(lost) => sse::event("gap", None, &GapBody { lost }),
                Delivery::Message(message) if !caller.may_read(message.to.key()) => continue,
                Delivery::Message(message) => sse::event("message", None, &message_body(&message)),
            };
            return Some((event, (inbox, caller)));
        }
    })
}

/// Returns the JSON body of a message that has arrived.
pub fn message_body(message: &InboxMessage) -> InboxMessageBody<'_> {
    let (name, group) = match &message.to {
        Recipient::Name(name) => (Some(name.as_str().into()), None),
        Recipient::Group(group) => (None, Some(group.as_str().into())),
    };
    let text: &RawValue = serde_json::from_str(&message.text).expect("the text was parsed when it was sent");
    InboxMessageBody { name, group, token: message.token.to_string(), message: text }
}
