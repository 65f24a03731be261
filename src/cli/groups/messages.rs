//! `quorate send` and `publish` send messages to names and groups; `quorate inbox` prints them.
//!
//! A message goes to the *inbox* of a name's owner, or of each member of a group. An inbox is a
//! stream that the receiver keeps open, so a message that nobody is reading is not delivered. If a
//! reader is too slow or loses its connection, its stream has a *gap* in place of the messages that
//! it may have missed.

use std::io::ErrorKind;

use clap::Args;
use quorate_api::{
    Group, IdentError, InboxMessage, InboxMessageBody, MESSAGE_LEN_MAX, Name, Owner, Recipient,
    SentBody, write,
};
use quorate_client::{Error, Inbox, InboxUpdate};
use quorate_input::number;
use quorate_server::message_body;
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

use crate::cli::Exit;
use crate::cli::connect::{self, Connect, Intent, UsageError};
use crate::cli::leases::stream::{describe_interruption, run_stream};
use crate::cli::output::{Format, print_json, print_rejection_in};
use crate::cli::stdout::write_line;

/// The expected length of the JSON response to a message, in bytes.
const SENT_JSON_LEN: usize = 32;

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
    /// Returns the message as JSON. With `--text`, that is a JSON string.
    fn to_json(&self) -> Result<Box<RawValue>, UsageError> {
        let message = if self.text {
            to_raw_value(&self.message)?
        } else {
            RawValue::from_string(quorate_input::trim(&self.message).to_owned()).map_err(|error| {
                format!(
                    "the message is not JSON ({error}): enclose a string in \"…\", or add --text"
                )
            })?
        };

        // The client checks this too, but only after a server has named its default mode.
        let len = message.get().len();
        if len > MESSAGE_LEN_MAX {
            return Err(IdentError::TooLong { what: "a message", len, max: MESSAGE_LEN_MAX }.into());
        }
        Ok(message)
    }
}

pub(crate) fn send(args: SendArgs) -> anyhow::Result<Exit> {
    let SendArgs { name, message, connect } = args;
    let format = connect.format();
    connect.run(
        Intent::Write,
        |_| message.to_json(),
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
        |_| message.to_json(),
        async |client, message| match client.publish(&group, &message).await {
            Ok(receivers) => print_sent(receivers, format),
            Err(error) => connect::report(&error),
        },
    )
}

/// Prints the number of inboxes that received the message.
fn print_sent(receivers: u64, format: Format) -> Exit {
    match (format, receivers) {
        (Format::Json, _) => print_json(&write::bytes(SENT_JSON_LEN, &SentBody { receivers })),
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

/// Prints messages and gaps until `count` is reached, the inbox fails, or the reader of standard
/// output closes the pipe.
async fn print_inbox(mut inbox: Inbox, format: Format, count: Option<u64>) -> Exit {
    let mut printed = 0;
    loop {
        let written = match inbox.next().await {
            Ok(InboxUpdate::Message(message)) => print_message(&message, format),
            Ok(InboxUpdate::Gap { lost }) => print_gap(lost, format),
            Ok(InboxUpdate::Interrupted(cause)) => {
                eprintln!("{}", describe_interruption(&cause));
                continue;
            }
            Ok(_) => continue,
            Err(error) => return connect::report(&error),
        };
        if written.is_err() {
            return Exit::Yes;
        }

        printed += 1;
        if count.is_some_and(|count| printed >= count) {
            return Exit::Yes;
        }
    }
}

fn print_message(message: &InboxMessage, format: Format) -> Result<(), ErrorKind> {
    if format == Format::Json {
        return print_json_line(&InboxLine::Message(message_body(message)));
    }

    let InboxMessage { to, token, text, .. } = message;
    let kind = match to {
        Recipient::Name(_) => "name",
        Recipient::Group(_) => "group",
    };
    write_line(format!("{kind}  {}  token {token}  {text}", to.key()))
}

fn print_gap(lost: Option<u64>, format: Format) -> Result<(), ErrorKind> {
    if format == Format::Json {
        return print_json_line(&InboxLine::Gap { lost });
    }

    match lost {
        Some(lost) => eprintln!("note: {lost} messages are missing here: this reader was too slow"),
        None => {
            eprintln!("note: the connection was lost for a moment: messages may be missing here")
        }
    }
    Ok(())
}

/// A line of JSON output. A gap from the server always has a count. A gap without a count means
/// that the connection was lost.
#[derive(Serialize)]
#[serde(tag = "event", content = "data", rename_all = "lowercase")]
enum InboxLine<'a> {
    Message(InboxMessageBody<'a>),
    Gap { lost: Option<u64> },
}

fn print_json_line(line: &InboxLine) -> Result<(), ErrorKind> {
    write_line(serde_json::to_string(line).expect("strings and raw JSON always serialise"))
}
