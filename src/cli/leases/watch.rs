//! `quorate watch`: prints changes as they happen.
//!
//! The client library follows the changes, and fails over between servers. This file turns its
//! updates into lines on standard output. Notes about the connection go to standard error.
//!
//! A watch can begin with the *state*, which is all matching entries, followed by the marker
//! `Synced`. If such a watch misses changes, the client reads the state again, and returns the
//! differences as changes, followed by another `Synced`.

use std::sync::Arc;

use clap::Args;
use quorate_api::{
    Change, EndReason, Entry, Filter, Group, Mode, Name, Position, Revision, WatchEvent, event,
};
use quorate_client::{Client, Error, Watch, WatchError, WatchUpdate};
use quorate_input::number;
use serde::Serialize;
use serde_json::value::RawValue;

use super::stream::{describe_interruption, run_stream};
use crate::cli::Exit;
use crate::cli::connect::{self, Connect, UsageError};
use crate::cli::names::history::describe_cause;
use crate::cli::output::{Format, UNSURE_NOTE, key_of, meta_text};
use crate::cli::stdout::write_line;

const REREAD_NOTE: &str = "note: changes may have been missed, so the state was read again; \
                           only its differences were printed, and their reasons are guesses";

#[derive(Args, Debug)]
pub(crate) struct WatchArgs {
    /// Watch this name. The name and group filters may be repeated and combined; without a filter,
    /// everything is watched
    #[arg(long = "name", value_name = "NAME")]
    names: Vec<Name>,
    /// Watch names with this prefix
    #[arg(long = "name-prefix", value_name = "PREFIX", value_parser = connect::prefix)]
    name_prefixes: Vec<String>,
    /// Watch the members of this group
    #[arg(long = "group", value_name = "GROUP")]
    groups: Vec<Group>,
    /// Watch the members of groups with this prefix
    #[arg(long = "group-prefix", value_name = "PREFIX", value_parser = connect::prefix)]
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
        |client| open_watch(&args, client),
        async |watch| print_updates(watch, &args).await,
    )
}

fn open_watch(args: &WatchArgs, client: &Client) -> Result<Watch, UsageError> {
    let after = match &args.after {
        Some(text) => Some(Position::parse(client.mode(), text)?),
        None => None,
    };
    let watch = client.watch(Filter {
        names: args.names.clone(),
        name_prefixes: args.name_prefixes.clone(),
        groups: args.groups.clone(),
        group_prefixes: args.group_prefixes.clone(),
    });
    let watch = watch.with_grace(args.connect.servers.renewal_grace());

    Ok(match after {
        Some(after) => watch.after(after),
        // In `ap`, the changes across a failover can only be found by comparing states.
        None if args.initial || client.mode() == Mode::Ap => watch.with_state(),
        None => watch,
    })
}

/// Prints updates until the watch fails, `--count` is reached, or the reader closes the pipe.
async fn print_updates(mut watch: Watch, args: &WatchArgs) -> Exit {
    let format = args.connect.format();
    let mut printed = 0;
    let mut has_state = false;
    let mut outage = OutageNotes::default();

    loop {
        let update = match watch.next().await {
            Ok(update) => update,
            Err(error) => return report_failure(error),
        };

        if outage.is_repetition(&update) {
            continue;
        }

        // Each `Synced` after the first means that the state was read again.
        if matches!(update, WatchUpdate::Synced) {
            if has_state {
                eprintln!("{REREAD_NOTE}");
            }
            has_state = true;
        }

        // In `ap` the state is read even without `--initial`, but must not be printed then.
        let update = match update {
            WatchUpdate::State(_) if !args.initial => continue,
            WatchUpdate::Synced if !args.initial => WatchUpdate::Progress { quorum: None },
            update => update,
        };

        for line in render(&update, watch.position(), format) {
            if write_line(line).is_err() {
                return Exit::Yes;
            }
            printed += 1;
            if args.count.is_some_and(|count| printed >= count) {
                return Exit::Yes;
            }
        }
    }
}

/// The notes about an outage. A server may accept stream after stream and break each of them before
/// it is of any use, which the client library reports as separate interruptions.
#[derive(Default)]
struct OutageNotes {
    is_reported: bool,
}

impl OutageNotes {
    /// Returns whether an update is an interruption, and the watch has not worked since the last.
    fn is_repetition(&mut self, update: &WatchUpdate) -> bool {
        match update {
            WatchUpdate::Interrupted(_) => return std::mem::replace(&mut self.is_reported, true),
            WatchUpdate::Synced
            | WatchUpdate::Change(_)
            | WatchUpdate::Progress { quorum: None | Some(true) } => self.is_reported = false,
            _ => {}
        }
        false
    }
}

fn report_failure(error: WatchError) -> Exit {
    match error {
        WatchError::Rejected(causes) => connect::report(&Error::NoResponse(causes)),
        error => {
            eprintln!("quorate: {error}; watch with --initial");
            Exit::No
        }
    }
}

/// Returns the lines that an update adds to standard output. An update that is only a note is
/// printed to standard error instead. `position` is the position of the watch after the update.
fn render(update: &WatchUpdate, position: Option<&Position>, format: Format) -> Vec<String> {
    if format == Format::Json
        && let Some(event) = to_api_event(update)
    {
        return vec![json_line(&event, position)];
    }

    match update {
        WatchUpdate::State(entries) => {
            entries.iter().map(|entry| entry_line(&entry.revision, "exists", entry)).collect()
        }
        WatchUpdate::Change(set) => {
            set.changes.iter().map(|change| change_line(&set.revision, change)).collect()
        }
        _ => {
            print_note(update);
            Vec::new()
        }
    }
}

/// Returns the event of the HTTP API for an update, or `None` if only the client library has such
/// an update, as for an interruption.
fn to_api_event(update: &WatchUpdate) -> Option<WatchEvent> {
    let event = match update {
        WatchUpdate::State(entries) => WatchEvent::State(entries.clone()),
        WatchUpdate::Synced => WatchEvent::Synced,
        WatchUpdate::Change(changes) => WatchEvent::Change(Arc::new(changes.clone())),
        WatchUpdate::Progress { quorum } => WatchEvent::Progress { quorum: *quorum },
        WatchUpdate::Stalled => WatchEvent::Stalled,
        WatchUpdate::Unsure => WatchEvent::Unsure,
        WatchUpdate::Sure => WatchEvent::Sure,
        WatchUpdate::Resync => WatchEvent::Resync,
        _ => return None,
    };
    Some(event)
}

/// A line of JSON output.
#[derive(Serialize)]
struct JsonLine<'a> {
    event: &'a str,
    /// The position to pass to `--after`, in order to resume after this line.
    #[serde(skip_serializing_if = "Option::is_none")]
    position: Option<String>,
    data: Box<RawValue>,
}

fn json_line(watch_event: &WatchEvent, position: Option<&Position>) -> String {
    let data = String::from_utf8(event::data(watch_event, position)).expect("JSON is UTF-8");
    let line = JsonLine {
        event: event::event_name(watch_event),
        position: position.map(Position::to_string),
        data: RawValue::from_string(data).expect("what was written as JSON is JSON"),
    };
    serde_json::to_string(&line).expect("strings and raw JSON always serialise")
}

fn print_note(update: &WatchUpdate) {
    let note = match update {
        WatchUpdate::Stalled => "note: this server has no leader; trying another server",
        WatchUpdate::Behind => "note: changes may be more than 4 s late",
        WatchUpdate::CaughtUp => "note: the watch has caught up",
        WatchUpdate::Unsure => UNSURE_NOTE,
        WatchUpdate::Sure => "note: the watch is now connected to a sure server",
        WatchUpdate::Resync => {
            "note: changes were missed; what was printed before may be out of date"
        }
        WatchUpdate::Interrupted(cause) => &describe_interruption(cause),
        _ => return,
    };
    eprintln!("{note}");
}

fn change_line(revision: &Revision, change: &Change) -> String {
    match change {
        Change::Registered { entry, previous } => {
            let line = entry_line(revision, "registered", entry);
            match previous {
                Some(previous) => format!("{line}  from {}", previous.holder_text()),
                None => line,
            }
        }
        Change::Updated { entry, .. } => {
            format!("{}  {}", entry_line(revision, "updated", entry), meta_text(&entry.meta))
        }
        Change::Ended { entry, reason, cause } => {
            let end = match (reason.in_history(), cause) {
                (Some(reason), Some(cause)) => describe_cause(reason, cause),
                _ => describe_end(reason).to_owned(),
            };
            format!("{}  {end}", entry_line(revision, "ended", entry))
        }
        Change::Joined { entry } => entry_line(revision, "joined", entry),
        Change::Left { entry, reason } => {
            format!("{}  {}", entry_line(revision, "left", entry), describe_end(reason))
        }
        Change::LeaseExpired { lease } => format!("{revision}  lease_expired  {lease}"),
        Change::Conflict { record } => format!(
            "{revision}  conflict  {}  {} lost to {}  record {}",
            record.name, record.loser.owner, record.winner.owner, record.id
        ),
    }
}

/// Returns a line such as `12  registered  billing  worker-1  token 12`.
fn entry_line(revision: &Revision, verb: &str, entry: &Entry) -> String {
    let key = key_of(entry);
    let holder = entry.holder_text();
    let state = if entry.lingering && verb != "ended" { " (lingering)" } else { "" };
    format!("{revision}  {verb}  {key}  {holder}  token {}{state}", entry.token)
}

fn describe_end(reason: &EndReason) -> &'static str {
    match reason {
        EndReason::Given => "it was deleted",
        EndReason::LeaseExpired => "its lease expired",
        EndReason::LeaseRevoked => "its lease was revoked",
        EndReason::Conflict { .. } => "lost a conflict",
    }
}

#[cfg(test)]
mod tests {
    use quorate_client::Cause;

    use super::*;

    #[test]
    fn an_interruption_is_reported_again_only_after_the_watch_has_worked() {
        let interrupted = WatchUpdate::Interrupted(Cause::TimedOut);
        let mut outage = OutageNotes::default();

        assert!(!outage.is_repetition(&interrupted));
        assert!(!outage.is_repetition(&WatchUpdate::Reloading));
        assert!(outage.is_repetition(&interrupted));

        assert!(!outage.is_repetition(&WatchUpdate::Synced));
        assert!(!outage.is_repetition(&interrupted));
    }
}
