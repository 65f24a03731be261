//! `quorate cluster can-stop`: tells a script whether it may take a server down, for example during
//! a rolling restart. [`Client::can_stop`] decides, and this file prints the verdict.

use quorate_api::{Code, write};
use quorate_client::{Cause, Client, Error, StopVerdict};

use super::survey;
use crate::cli::Exit;
use crate::cli::connect::{self, Connect};
use crate::cli::output::{Format, print_json};

/// The expected size of a verdict in JSON.
const JSON_BYTES: usize = 128;

/// Checks the server with this name or id, or any one server if `node` is `None`.
pub(crate) fn run(connect: &Connect, node: Option<&str>) -> anyhow::Result<Exit> {
    let format = connect.format();
    connect::run(
        connect.client().map(|client| async move { Ok(check(&client, node, format).await) }),
    )
}

async fn check(client: &Client, node: Option<&str>, format: Format) -> Exit {
    // A verdict would be meaningless if the endpoints belonged to different clusters.
    if let Err(exit) = survey::ask_all(client).await {
        return exit;
    }

    let verdict = match client.can_stop(node).await {
        Ok(verdict) => verdict,
        Err(error) => return report(&error),
    };
    match format {
        Format::Json => print_json(&write::bytes(JSON_BYTES, &verdict)),
        Format::Text => print_verdict(&verdict),
    }
    if verdict.can_stop { Exit::Yes } else { Exit::No }
}

/// Prints why there is no verdict. An unknown server counts as a "no".
fn report(error: &Error) -> Exit {
    if let Error::NotApplied(causes) = error
        && let Cause::Rejected { code: Code::NodeUnknown, detail } = causes.first()
    {
        eprintln!("quorate: {detail}");
        return Exit::No;
    }
    connect::report(error)
}

fn print_verdict(verdict: &StopVerdict) {
    let StopVerdict { can_stop, server, remaining, quorum, problems, notes, .. } = verdict;
    let word = if *can_stop { "yes" } else { "no" };
    let target = server.as_deref().unwrap_or("one more server");

    // If the quorum would survive, the problems below are the reason for a "no".
    let contrast = if !can_stop && remaining >= quorum { ", but" } else { "" };
    println!(
        "{word}: without {target}, {remaining} of the voters would be ready, and the quorum is \
         {quorum}{contrast}"
    );

    for problem in problems {
        println!("{problem}");
    }
    if !can_stop && problems.is_empty() {
        println!("a cluster needs three voters to survive the loss of one: add servers first");
    }
    for note in notes {
        println!("note: {note}");
    }
}
