//! `quorate watch`: prints changes as they happen.

use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use quorate_api::{
    Change, ChangeSet, EndReason, Entry, Filter, Group, Holder, Mode, Name, Position, Revision,
    WatchEvent, event,
};
use quorate_client::{Cause, Client, Error, Watch, WatchError, WatchUpdate};
use quorate_server::number;
use serde::Serialize;
use serde_json::value::RawValue;
use tokio::time::sleep;

use crate::cli::Exit;
use crate::cli::connect::{self, Connect, UsageError};
use crate::cli::entries::hold::reporting_client;
use crate::cli::output::{Format, UNSURE_NOTE};
use crate::cli::stdout::write_line;

/// The delay after no server has named its default mode.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
const REREAD_NOTE: &str = "note: changes may have been missed, so the state was read again; \
                           only its differences were printed, and their reasons are guesses";

#[derive(Args, Debug)]
pub(crate) struct WatchArgs {
    /// Watch this name. The name and group filters may be repeated and combined; without a filter,
    /// everything is watched
    #[arg(long = "name", value_name = "NAME")]
    names: Vec<Name>,
    /// Watch names with this prefix
    #[arg(long = "name-prefix", value_name = "PREFIX")]
    name_prefixes: Vec<String>,
    /// Watch the members of this group
    #[arg(long = "group", value_name = "GROUP")]
    groups: Vec<Group>,
    /// Watch the members of groups with this prefix
    #[arg(long = "group-prefix", value_name = "PREFIX")]
    group_prefixes: Vec<String>,
    /// Print the current state first
    #[arg(long, conflicts_with = "after")]
    initial: bool,
    /// Resume after this position from an earlier watch or list
    #[arg(long, value_name = "POSITION")]
    after: Option<String>,
    /// Stop after this many lines
    #[arg(long, value_name = "LINES", value_parser = number::<u64>(1..=u64::MAX))]
    count: Option<u64>,
    #[command(flatten)]
    connect: Connect,
}

/// Prints changes until SIGINT or SIGTERM.
pub(crate) fn run(args: WatchArgs) -> anyhow::Result<Exit> {
    run_stream(
        &args.connect,
        |client| watch(&args, client),
        async |watch| print_updates(watch, args.connect.format(), args.count, args.initial).await,
    )
}

/// Runs a command that prints a stream, until it ends or until SIGINT or SIGTERM. Like the stream
/// itself, the request for the default mode waits through an outage.
pub(crate) fn run_stream<T>(
    connect: &Connect,
    open: impl Fn(&Client) -> Result<T, UsageError>,
    print: impl AsyncFnOnce(T) -> Exit,
) -> anyhow::Result<Exit> {
    let stream = async {
        let client = connect::check_usage(reporting_client(connect)?, &open)?;
        match wait_for_mode(connect, &client).await {
            Ok(client) => Ok(print(open(&client)?).await),
            Err(error) => Ok(connect::report(&error)),
        }
    };
    let result = crate::cli::runtime()?.block_on(async {
        tokio::select! {
            result = stream => result,
            () = crate::cli::servers::serve::stop_signal() => Ok(Exit::Yes),
        }
    });
    Ok(result.unwrap_or_else(|UsageError(reason)| crate::cli::usage(&reason)))
}

async fn wait_for_mode(connect: &Connect, client: &Client) -> Result<Client, Error> {
    let mut is_reported = false;
    loop {
        match connect.resolve_mode(client).await {
            Err(ref error @ Error::NoResponse(ref causes)) if error.is_transient() => {
                if !std::mem::replace(&mut is_reported, true) {
                    eprintln!("{}", interruption(causes.first()));
                }
            }
            result => return result,
        }
        sleep(RETRY_PAUSE).await;
    }
}

fn watch(args: &WatchArgs, client: &Client) -> Result<Watch, UsageError> {
    let after = args.after.as_ref().map(|text| Position::parse(client.mode(), text)).transpose()?;
    let watch = client.watch(Filter {
        names: args.names.clone(),
        name_prefixes: args.name_prefixes.clone(),
        groups: args.groups.clone(),
        group_prefixes: args.group_prefixes.clone(),
    });
    Ok(match after {
        Some(after) => watch.after(after),
        // In `ap`, the changes across a failover can only be found by comparing states.
        None if args.initial || client.mode() == Mode::Ap => watch.with_state(),
        None => watch,
    })
}

async fn print_updates(
    mut watch: Watch,
    format: Format,
    count: Option<u64>,
    initial: bool,
) -> Exit {
    let mut printed = 0;
    let mut has_state = false;
    loop {
        let next = watch.next().await;
        if matches!(next, Ok(WatchUpdate::Synced)) {
            if has_state {
                eprintln!("{REREAD_NOTE}");
            }
            has_state = true;
        }
        let update = match next {
            Ok(WatchUpdate::State(_)) if !initial => continue,
            Ok(WatchUpdate::Synced) if !initial => WatchUpdate::Progress { quorum: None },
            Ok(update) => update,
            Err(WatchError::Rejected(causes)) => {
                return connect::report(&Error::NoResponse(causes));
            }
            Err(error) => {
                eprintln!("quorate: {error}; watch with --initial");
                return Exit::No;
            }
        };
        let lines = match format {
            Format::Json => json_lines(&update, watch.position()),
            Format::Text => text_lines(&update),
        };
        for line in lines {
            // Stop when the reader closes the pipe.
            if write_line(line).is_err() {
                return Exit::Yes;
            }
            printed += 1;
            if count.is_some_and(|count| printed >= count) {
                return Exit::Yes;
            }
        }
    }
}

/// Describes an interruption of a stream.
pub(crate) fn interruption(cause: &Cause) -> String {
    format!("note: the stream is interrupted; trying each server in turn: {cause}")
}

/// Formats an update as JSON, with the position after it. An interruption is not an API event, so
/// it goes to standard error.
fn json_lines(update: &WatchUpdate, position: Option<&Position>) -> Vec<String> {
    #[derive(Serialize)]
    struct Line<'a> {
        event: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        position: Option<String>,
        data: Box<RawValue>,
    }
    let watch_event = match update {
        WatchUpdate::State(entries) => WatchEvent::State(entries.clone()),
        WatchUpdate::Synced => WatchEvent::Synced,
        WatchUpdate::Change(changes) => WatchEvent::Change(Arc::new(changes.clone())),
        WatchUpdate::Progress { quorum } => WatchEvent::Progress { quorum: *quorum },
        WatchUpdate::Stalled => WatchEvent::Stalled,
        WatchUpdate::Unsure => WatchEvent::Unsure,
        WatchUpdate::Sure => WatchEvent::Sure,
        WatchUpdate::Resync => WatchEvent::Resync,
        WatchUpdate::Interrupted(cause) => return note(&interruption(cause)),
        WatchUpdate::Behind | WatchUpdate::CaughtUp => return text_lines(update),
        _ => return Vec::new(),
    };
    let data = String::from_utf8(event::data(&watch_event, position)).expect("JSON is UTF-8");
    let data = RawValue::from_string(data).expect("what was written as JSON is JSON");
    let line = Line {
        event: event::event_name(&watch_event),
        position: position.map(Position::to_string),
        data,
    };
    vec![serde_json::to_string(&line).expect("strings and raw JSON always serialise")]
}

/// Returns a line for each change. Notes go to standard error.
fn text_lines(update: &WatchUpdate) -> Vec<String> {
    match update {
        WatchUpdate::State(entries) => {
            entries.iter().map(|entry| line(&entry.revision, "exists", entry, "")).collect()
        }
        WatchUpdate::Change(changes) => {
            changes.changes.iter().map(|change| change_line(changes, change)).collect()
        }
        WatchUpdate::Stalled => note("note: this server has no leader; trying another server"),
        WatchUpdate::Behind => note("note: changes may be more than 4 s late"),
        WatchUpdate::CaughtUp => note("note: the watch has caught up"),
        WatchUpdate::Unsure => note(UNSURE_NOTE),
        WatchUpdate::Sure => note("note: the watch is now connected to a sure server"),
        WatchUpdate::Resync => {
            note("note: changes were missed; what was printed before may be out of date")
        }
        WatchUpdate::Interrupted(cause) => note(&interruption(cause)),
        _ => Vec::new(),
    }
}

fn note(text: &str) -> Vec<String> {
    eprintln!("{text}");
    Vec::new()
}

fn change_line(changes: &ChangeSet, change: &Change) -> String {
    let revision = &changes.revision;
    match change {
        Change::Registered { entry, previous } => {
            let from =
                previous.as_ref().map(|previous| format!("  from {}", previous.holder_text()));
            line(revision, "registered", entry, &from.unwrap_or_default())
        }
        Change::Updated { entry, .. } => {
            line(revision, "updated", entry, &format!("  {}", entry.meta.as_str()))
        }
        Change::Ended { entry, reason } => {
            line(revision, "ended", entry, &format!("  {}", describe(reason)))
        }
        Change::Joined { entry } => line(revision, "joined", entry, ""),
        Change::Left { entry, reason } => {
            line(revision, "left", entry, &format!("  {}", describe(reason)))
        }
        Change::LeaseExpired { lease } => format!("{revision}  lease_expired  {lease}"),
        Change::Conflict { record } => format!(
            "{revision}  conflict  {}  {} lost to {}  record {}",
            record.name, record.loser.owner, record.winner.owner, record.id
        ),
    }
}

fn line(revision: &Revision, what: &str, entry: &Entry, more: &str) -> String {
    let (key, holder) = match &entry.holder {
        Holder::Owner(name, owner) => (name.as_str(), owner.as_str()),
        Holder::Member(group, member) => (group.as_str(), member.as_str()),
    };
    format!("{revision}  {what}  {key}  {holder}  token {}{more}", entry.token)
}

fn describe(reason: &EndReason) -> &'static str {
    match reason {
        EndReason::Given => "released",
        EndReason::LeaseExpired => "its lease expired",
        EndReason::LeaseRevoked => "its lease was revoked",
        EndReason::Conflict { .. } => "lost a conflict",
    }
}
