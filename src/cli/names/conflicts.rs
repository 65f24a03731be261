//! `quorate conflicts`: lists the names that had two owners, or acknowledges a record.
//!
//! In `ap`, both sides of a network partition can grant the same name. When the servers notice,
//! they choose a winner, delete the loser's entry and keep a *conflict record*. `cp` has no
//! conflicts, so these commands always use `ap`.

use clap::{Args, Subcommand};
use quorate_api::{ConflictsBody, Mode, PAGE_LIMIT_MAX, RecordId, write};
use quorate_client::{Call, Client, Error};

use crate::cli::Exit;
use crate::cli::connect::{self, Connect, Intent};
use crate::cli::entries::flags::PageArgs;
use crate::cli::output::{Format, print_json, print_list, print_rejection};

/// The initial size of the buffer for the JSON output, in bytes.
const JSON_CAPACITY: usize = 256;

#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct ConflictsArgs {
    #[command(subcommand)]
    command: Option<ConflictsCommand>,
    #[command(flatten)]
    list: ListArgs,
}

#[derive(Subcommand, Debug)]
enum ConflictsCommand {
    /// Lists conflict records (default)
    List(ListArgs),
    /// Acknowledges a conflict record on behalf of the owner that lost the name
    Ack {
        /// The id of the record, which `quorate conflicts` shows
        id: RecordId,
        #[command(flatten)]
        connect: Connect,
    },
}

#[derive(Args, Debug)]
struct ListArgs {
    #[command(flatten)]
    page: PageArgs,
    #[command(flatten)]
    connect: Connect,
}

pub(crate) fn run(args: ConflictsArgs) -> anyhow::Result<Exit> {
    match args.command.unwrap_or(ConflictsCommand::List(args.list)) {
        ConflictsCommand::List(ListArgs { page, connect }) => connect.with_mode(Mode::Ap).call(
            Intent::Read,
            async |client| list(client, &page).await,
            print_records,
        ),
        ConflictsCommand::Ack { id, connect } => acknowledge(&id, &connect),
    }
}

/// Reads one page of records if the user has passed `--limit`, and all pages otherwise.
async fn list(client: &Client, page: &PageArgs) -> Result<ConflictsBody, Error> {
    let limit = page.limit.unwrap_or(PAGE_LIMIT_MAX);
    let mut all = client.call(Call::conflicts(page.after.as_deref(), limit)).await?;
    while page.limit.is_none() && all.next.is_some() {
        let rest = client.call(Call::conflicts(all.next.as_deref(), limit)).await?;
        all.conflicts.extend(rest.conflicts);
        all.next = rest.next;
    }
    Ok(all)
}

fn print_records(body: &ConflictsBody, format: Format) -> Exit {
    if format == Format::Json {
        print_json(&write::bytes(JSON_CAPACITY, body));
        return Exit::Yes;
    }

    let rows = body.conflicts.iter().map(|record| {
        vec![
            record.id.clone(),
            record.name.clone(),
            record.loser.owner.clone(),
            record.winner.owner.clone(),
            record.at.clone(),
            if record.acknowledged { "yes" } else { "no" }.to_owned(),
        ]
    });
    print_list(&["id", "name", "lost", "kept", "at", "acknowledged"], rows, body.next.as_deref());
    Exit::Yes
}

fn acknowledge(id: &RecordId, connect: &Connect) -> anyhow::Result<Exit> {
    let client = match connect.client() {
        Ok(client) => client,
        Err(error) => return Ok(error.report()),
    };

    let format = connect.format();
    let runtime = crate::cli::runtime()?;
    let exit = match runtime.block_on(client.acknowledge_conflict(id)) {
        Ok(()) => {
            match format {
                Format::Json => print_json(b"{\"acknowledged\":true}"),
                Format::Text => println!("{id} acknowledged"),
            }
            Exit::Yes
        }
        Err(Error::Rejected(rejection)) => {
            let subject = format!("conflict record {id} (quorate conflicts lists them)");
            print_rejection(&rejection, &subject, format)
        }
        Err(error) => connect::report(&error),
    };
    Ok(exit)
}
