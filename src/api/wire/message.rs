//! The JSON bodies of messages, which clients send to the owner of a name or the members of a
//! group.
//!
//! A receiver keeps an *inbox* open, which is a stream of server-sent events. If the client `w1`
//! owns the name `reporter` and has one inbox open:
//!
//! ```text
//! POST /v1/cp/names/reporter/messages   {"message":"hi"}              MessageBody
//! the response                          {"receivers":1}               SentBody
//! the event in w1's inbox               {"name":"reporter",           InboxMessageBody
//!                                        "token":"5","message":"hi"}
//! ```

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::error::DecodeError;

/// A message to send or to publish.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct MessageBody<'a> {
    /// Any JSON, at most 64 KiB.
    #[serde(borrow)]
    #[cfg_attr(feature = "openapi", schema(value_type = serde_json::Value))]
    pub message: &'a RawValue,
}

/// The response to sending or publishing a message.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SentBody {
    /// The number of inboxes that received the message, counting only servers that responded in
    /// time.
    pub receivers: u64,
}

/// `event: message`: a message to a name or a group of the inbox's owner.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct InboxMessageBody<'a> {
    /// The name that the message was sent to. Absent if it was sent to a group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Cow<'a, str>>,
    /// The group that the message was sent to. Absent if it was sent to a name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<Cow<'a, str>>,
    /// The fencing token of the grant that the message was sent to.
    pub token: String,
    /// The sender's message, which may be any JSON value.
    #[serde(borrow)]
    #[cfg_attr(feature = "openapi", schema(value_type = serde_json::Value))]
    pub message: &'a RawValue,
}

/// `event: gap`: messages were dropped at this point because the client read too slowly.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GapBody {
    /// The number of lost messages.
    pub lost: u64,
}

/// Parses the number of inboxes that received a message.
pub fn read_sent(body: &[u8]) -> Result<u64, DecodeError> {
    let SentBody { receivers } = serde_json::from_slice(body)?;
    Ok(receivers)
}
