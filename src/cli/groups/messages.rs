//! `quorate send` and `publish` send messages to names and groups; `quorate inbox` prints them.

use clap::Args;
use quorate_api::{
    Group, IdentError, InboxMessage, InboxMessageBody, MESSAGE_LEN_MAX, Name, Owner, Recipient,
    SentBody, write,
};
use quorate_client::{Error, Inbox, InboxUpdate};
use quorate_server::{message_body, number};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

use crate::cli::Exit;
use crate::cli::connect::{self, Connect, Intent, UsageError};
use crate::cli::leases::watch::{interruption, run_stream};
use crate::cli::output::{Format, print_json, print_rejection_in};
use crate::cli::stdout::write_line;

#[derive(Args, Debug)]
pub(crate) struct SendArgs {
    /// The name whose owner gets the message
    name: Name,
    #[command(flatten)]
    message: MessageArgs,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Args, Debug)]
pub(crate) struct PublishArgs {
    /// The group whose members get the message
    group: Group,
    #[command(flatten)]
    message: MessageArgs,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Args, Debug)]
struct MessageArgs {
    /// The message: JSON, at most 64 KiB
    message: String,
    /// Send the message as text, not as JSON
    #[arg(long)]
    text: bool,
}

#[derive(Args, Debug)]
pub(crate) struct InboxArgs {
    /// The owner of names, or member of groups, whose messages to print
    owner: Owner,
    /// Stop after this many messages and gaps
    #[arg(long, value_name = "COUNT", value_parser = number::<u64>(1..=u64::MAX))]
    count: Option<u64>,
    #[command(flatten)]
    connect: Connect,
}

impl MessageArgs {
    fn json(&self) -> Result<Box<RawValue>, UsageError> {
        let message = if self.text {
            to_raw_value(&self.message)?
        } else {
            RawValue::from_string(self.message.clone()).map_err(|error| {
                format!(
                    "the message is not JSON ({error}): enclose a string in \"…\", or add --text"
                )
            })?
        };
        // The client checks this too, but only after a server has named its default mode.
        match message.get().len() {
            0..=MESSAGE_LEN_MAX => Ok(message),
            len => Err(IdentError::TooLong { what: "a message", len, max: MESSAGE_LEN_MAX }.into()),
        }
    }
}

pub(crate) fn send(args: SendArgs) -> anyhow::Result<Exit> {
    let SendArgs { name, message, connect } = args;
    let format = connect.format();
    connect.run(
        Intent::Write,
        |_| message.json(),
        async |client, message| match client.send(&name, &message).await {
            Ok(receivers) => print_sent(receivers, format),
            Err(Error::Rejected(rejection)) => {
                print_rejection_in(client.mode(), &rejection, name.as_str(), format)
            }
            Err(error) => connect::report(&error),
        },
    )
}

pub(crate) fn publish(args: PublishArgs) -> anyhow::Result<Exit> {
    let PublishArgs { group, message, connect } = args;
    let format = connect.format();
    connect.run(
        Intent::Write,
        |_| message.json(),
        async |client, message| match client.publish(&group, &message).await {
            Ok(receivers) => print_sent(receivers, format),
            Err(error) => connect::report(&error),
        },
    )
}

/// Prints the number of inboxes that received the message.
fn print_sent(receivers: u64, format: Format) -> Exit {
    match (format, receivers) {
        (Format::Json, _) => print_json(&write::bytes(32, &SentBody { receivers })),
        (Format::Text, 0) => println!("sent, but nobody is reading"),
        (Format::Text, 1) => println!("delivered to 1 inbox"),
        (Format::Text, _) => println!("delivered to {receivers} inboxes"),
    }
    Exit::Yes
}

/// Prints the messages for an owner until SIGINT or SIGTERM.
pub(crate) fn inbox(args: InboxArgs) -> anyhow::Result<Exit> {
    let InboxArgs { owner, count, connect } = args;
    let format = connect.format();
    run_stream(
        &connect,
        |client| Ok(client.inbox(&owner)?),
        async |inbox| print_inbox(inbox, format, count).await,
    )
}

async fn print_inbox(mut inbox: Inbox, format: Format, count: Option<u64>) -> Exit {
    let mut printed = 0;
    loop {
        let update = match inbox.next().await {
            Ok(update) => update,
            Err(error) => return connect::report(&error),
        };
        let line = match (&update, format) {
            (InboxUpdate::Interrupted(cause), _) => {
                eprintln!("{}", interruption(cause));
                continue;
            }
            (InboxUpdate::Gap { lost }, Format::Text) => {
                eprintln!("{}", describe_gap(*lost));
                None
            }
            (InboxUpdate::Gap { lost }, Format::Json) => {
                Some(json(&InboxLine::Gap { lost: *lost }))
            }
            (InboxUpdate::Message(message), Format::Text) => Some(text(message)),
            (InboxUpdate::Message(message), Format::Json) => {
                Some(json(&InboxLine::Message(message_body(message))))
            }
            _ => continue,
        };
        // Stop when the reader closes the pipe.
        if line.is_some_and(|line| write_line(line).is_err()) {
            return Exit::Yes;
        }
        printed += 1;
        if count.is_some_and(|count| printed >= count) {
            return Exit::Yes;
        }
    }
}

/// A line of JSON output. A gap from the server always has a count. A gap without a count means
/// that the connection was lost.
#[derive(Serialize)]
#[serde(tag = "event", content = "data", rename_all = "lowercase")]
enum InboxLine<'a> {
    Message(InboxMessageBody<'a>),
    Gap { lost: Option<u64> },
}

fn json(line: &InboxLine) -> String {
    serde_json::to_string(line).expect("strings and raw JSON always serialise")
}

fn text(message: &InboxMessage) -> String {
    let kind = match &message.to {
        Recipient::Name(_) => "name",
        Recipient::Group(_) => "group",
    };
    format!("{kind}  {}  token {}  {}", message.to.key(), message.token, message.text)
}

fn describe_gap(lost: Option<u64>) -> String {
    match lost {
        Some(lost) => format!("note: {lost} messages are missing here: this reader was too slow"),
        None => {
            "note: the connection was lost for a moment: messages may be missing here".to_owned()
        }
    }
}
