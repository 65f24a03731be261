//! Messages to the owner of a name, or to the members of a group.
//!
//! A sender addresses a name or group ([`Recipient`]), and need not know who holds it. An owner or
//! member receives messages by keeping an *inbox* open, which is a stream from a server. For
//! example, a message to the name `reporter` arrives in the inbox of its owner `w1`, as an
//! [`InboxMessage`].
//!
//! [`Recipient`] is [frozen](super#frozen-types), because servers route messages to each other. The
//! JSON is in `wire/message.rs`.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::entry::Holder;
use super::ident::{Group, Name};
use super::token::Token;

/// Maximum length of a message, in bytes of JSON as sent.
pub const MESSAGE_LEN_MAX: usize = 64 * 1024;

/// The recipient of a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Recipient {
    /// The owner of the name.
    Name(Name),
    /// Every member of the group.
    Group(Group),
}

impl Recipient {
    /// Returns the name or group as a string.
    pub fn key(&self) -> &str {
        match self {
            Recipient::Name(name) => name.as_str(),
            Recipient::Group(group) => group.as_str(),
        }
    }
}

/// A message in an inbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InboxMessage {
    /// The name or group that the sender addressed.
    pub to: Recipient,
    /// The fencing token of the grant that the message was sent to.
    pub token: Token,
    /// The message as JSON.
    pub text: Arc<str>,
}

impl InboxMessage {
    /// Returns the holder that the message was meant for, given the owner or member whose inbox
    /// received it. Returns `None` if `owner` is not a valid owner or member.
    pub fn holder(&self, owner: &str) -> Option<Holder> {
        match &self.to {
            Recipient::Name(name) => Some(Holder::Owner(name.clone(), owner.parse().ok()?)),
            Recipient::Group(group) => Some(Holder::Member(group.clone(), owner.parse().ok()?)),
        }
    }
}
