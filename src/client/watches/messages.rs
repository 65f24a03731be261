//! Messages: sending them to names and groups, and an [`Inbox`] that receives them.
//!
//! A message reaches only the inboxes that are open when it is sent. An inbox is an event stream
//! that fails over like a watch. Unlike a watch it cannot resume, so it reports a gap whenever it
//! has opened a new stream.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_api::sse::SentEvent;
use quorate_api::{
    DecodeError, GapBody, Group, IdentError, InboxMessage, InboxMessageBody, MESSAGE_LEN_MAX, Mode,
    Name, Owner, Recipient, Token,
};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use tokio::time::Instant;

use super::stream::FailoverStream;
use crate::client::Client;
use crate::entries::{IntoIdent, ident};
use crate::error::{Cause, Error};
use crate::transport::call::Call;
use crate::transport::request;

/// Maximum size of an event, in bytes. A message is at most 64 KiB.
const EVENT_LEN_MAX: usize = 1 << 20;
/// A stream that lived this long counts as a success.
const STABLE_AFTER: Duration = Duration::from_secs(5);
/// `ap`: the interval at which an inbox checks whether its server is unsure (may be missing
/// entries), which the stream itself does not report.
const SURE_CHECK_PERIOD: Duration = Duration::from_secs(5);

impl Client {
    /// Sends a message to the owner of a name. Returns the number of inboxes that received it. If
    /// no inbox is open, the message is dropped.
    ///
    /// The message arrives at most once. After [`Error::Unknown`] it may still arrive.
    ///
    /// ```no_run
    /// # use quorate_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let message = serde_json::json!({ "do": "invoice", "number": 17 });
    /// let inboxes = client.send("billing", &message).await?;
    /// println!("delivered to {inboxes} inboxes");
    /// # Ok(()) }
    /// ```
    pub async fn send(
        &self,
        name: impl IntoIdent<Name>,
        message: &(impl Serialize + ?Sized),
    ) -> Result<u64, Error> {
        self.send_message(Recipient::Name(ident(name)?), message).await
    }

    /// Sends a message to every member of a group, at most once to each. Returns the number of
    /// inboxes that received it.
    pub async fn publish(
        &self,
        group: impl IntoIdent<Group>,
        message: &(impl Serialize + ?Sized),
    ) -> Result<u64, Error> {
        self.send_message(Recipient::Group(ident(group)?), message).await
    }

    async fn send_message(
        &self,
        to: Recipient,
        message: &(impl Serialize + ?Sized),
    ) -> Result<u64, Error> {
        let message = to_json(message)?;
        self.call(Call::message(self.mode(), &to, &message)).await?.map_err(Error::rejected)
    }

    /// Returns the inbox of an owner of names, or member of groups. Nothing is sent before
    /// [`Inbox::opened`] or [`Inbox::next`].
    pub fn inbox(&self, owner: impl IntoIdent<Owner>) -> Result<Inbox, Error> {
        let stream = FailoverStream::new(self, EVENT_LEN_MAX);
        Ok(Inbox { stream, owner: ident(owner)?, opened_at: None, ready: VecDeque::new() })
    }
}

/// Encodes a message, and checks its size.
fn to_json(message: &(impl Serialize + ?Sized)) -> Result<Box<RawValue>, IdentError> {
    const WHAT: &str = "a message";
    let message = to_raw_value(message).map_err(|_| IdentError::Malformed {
        what: WHAT,
        reason: "must be serialisable as JSON",
    })?;
    match message.get().len() {
        0..=MESSAGE_LEN_MAX => Ok(message),
        len => Err(IdentError::TooLong { what: WHAT, len, max: MESSAGE_LEN_MAX }),
    }
}

/// An update from an [`Inbox`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum InboxUpdate {
    /// A message to one of the owner's names or groups.
    Message(InboxMessage),
    /// Messages may be missing here. `lost` is their number if this reader was too slow, and `None`
    /// if the stream broke and was reopened.
    Gap { lost: Option<u64> },
    /// The stream broke, and no server has opened it again yet.
    Interrupted(Cause),
}

/// Receives the messages that are sent to an owner's names and groups while the inbox is open.
/// Every open inbox of an owner gets all these messages, each at most once, if its credential may
/// write their name or group.
///
/// If its server fails, or is unsure while another one is sure, the inbox continues at another
/// server, with an [`InboxUpdate::Gap`].
///
/// ```no_run
/// # use quorate_client::Client;
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// use quorate_client::InboxUpdate;
///
/// let mut inbox = client.inbox("worker-1")?;
/// inbox.opened().await?; // messages that are sent from now on arrive
/// client.register("billing", "worker-1").send().await?;
/// loop {
///     match inbox.next().await? {
///         InboxUpdate::Message(message) => println!("to {}: {}", message.to.key(), message.text),
///         InboxUpdate::Gap { lost } => println!("something is missing: {lost:?}"),
///         InboxUpdate::Interrupted(reason) => println!("interrupted: {reason}"),
///         _ => {}
///     }
/// }
/// # }
/// ```
#[derive(Debug)]
#[must_use = "nothing is sent before `next`"]
pub struct Inbox {
    stream: FailoverStream,
    owner: Owner,
    /// The time at which a server last opened the inbox, if one has.
    opened_at: Option<Instant>,
    /// The gaps and interruptions that `next` has not returned yet.
    ready: VecDeque<InboxUpdate>,
}

impl Inbox {
    /// Waits until a server has opened the inbox. Fails if servers reject it. Cancel-safe.
    pub async fn opened(&mut self) -> Result<(), Error> {
        while !self.stream.is_open() {
            self.open().await?;
        }
        Ok(())
    }

    /// Waits for the next event, even through an outage. Fails if a server rejects the inbox.
    /// Cancel-safe.
    pub async fn next(&mut self) -> Result<InboxUpdate, Error> {
        loop {
            if let Some(update) = self.ready.pop_front() {
                return Ok(update);
            }
            if !self.stream.is_open() {
                self.open().await?;
                continue;
            }

            match self.read_event().await {
                Ok(Some(update)) => {
                    self.stream.reset_backoff();
                    return Ok(update);
                }
                Ok(None) => {}
                Err(cause) => {
                    tracing::debug!(%cause, "an inbox was interrupted");
                    // Keep backing off from a server that closes every stream immediately.
                    if self.opened_at.is_some_and(|opened| opened.elapsed() > STABLE_AFTER) {
                        self.stream.reset_backoff();
                    }
                    self.change_server(cause);
                }
            }
        }
    }

    /// Asks one server to open the inbox. Fails only if trying further servers cannot help.
    async fn open(&mut self) -> Result<(), Error> {
        let client = self.stream.client();
        let request = request::inbox(client.mode(), &self.owner, client.options().timeout);
        if let Err(cause) = self.stream.open(request).await {
            self.stream.check_rejection(&cause).map_err(Error::NoResponse)?;
            self.change_server(cause);
            return Ok(());
        }

        self.stream.end_interruption();
        self.stream.prefer_server();
        if self.stream.client().mode() == Mode::Ap {
            self.stream.start_search(SURE_CHECK_PERIOD);
        }

        // Messages may have been sent since the previous stream broke.
        if self.opened_at.is_some() {
            self.ready.push_back(InboxUpdate::Gap { lost: None });
        }
        self.opened_at = Some(Instant::now());
        Ok(())
    }

    async fn read_event(&mut self) -> Result<Option<InboxUpdate>, Cause> {
        let Some(event) = self.stream.next().await? else { return Ok(None) };
        parse_event(self.stream.client().mode(), &event)
            .map_err(|error| Cause::InvalidResponse(error.to_string()))
    }

    fn change_server(&mut self, cause: Cause) {
        self.stream.change_server();
        if self.stream.take_interruption() {
            self.ready.push_back(InboxUpdate::Interrupted(cause));
        }
    }
}

/// Parses an inbox event. Returns `None` for event types from newer releases.
fn parse_event(mode: Mode, event: &SentEvent) -> Result<Option<InboxUpdate>, DecodeError> {
    let update = match event.event.as_str() {
        "message" => {
            let InboxMessageBody { name, group, token, message } =
                serde_json::from_str(&event.data)?;
            let to = match (name, group) {
                (Some(name), None) => Recipient::Name(name.parse()?),
                (None, Some(group)) => Recipient::Group(group.parse()?),
                (Some(_), Some(_)) | (None, None) => return Err(DecodeError::NoRecipient),
            };
            let token = Token::parse(mode, &token)?;
            InboxUpdate::Message(InboxMessage { to, token, text: message.get().into() })
        }
        "gap" => {
            let GapBody { lost } = serde_json::from_str(&event.data)?;
            InboxUpdate::Gap { lost: Some(lost) }
        }
        _ => return Ok(None),
    };
    Ok(Some(update))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn only_json_that_is_short_enough_is_a_message() {
        assert_eq!(to_json("a").unwrap().get(), "\"a\"");
        assert_eq!(to_json(&"x".repeat(MESSAGE_LEN_MAX - 2)).unwrap().get().len(), MESSAGE_LEN_MAX);
        assert!(matches!(
            to_json(&"x".repeat(MESSAGE_LEN_MAX - 1)),
            Err(IdentError::TooLong { .. })
        ));
        assert!(matches!(
            to_json(&BTreeMap::from([(vec![1], 2)])),
            Err(IdentError::Malformed { .. })
        ));
    }
}
