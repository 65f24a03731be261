//! Saves the runs of a comparison, and reads them back.
//!
//! Each system has one file, `SYSTEM/history.ndjson`. Its first line holds everything other than
//! the events that the verdicts and the report need, so that the file is self-contained.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::formats::own;
use crate::shared::facts::Fact;
use crate::shared::finished::{Bounds, FinishedRun, RunSet, SkippedSystem};
use crate::shared::history::{HISTORY_FORMAT, Header, HistoryEvent, Operation};
use crate::shared::system::{Capabilities, Guarantees};

pub const HISTORY_FILE: &str = "history.ndjson";
/// Maximum timestamp or TTL in a history. No run lasts this long, and the limit bounds the report,
/// which has a row for each second.
const DAY_MS: u64 = 86_400_000;

#[derive(Serialize, Deserialize)]
struct FirstLine {
    #[serde(flatten)]
    header: Header,
    #[serde(rename = "promises")]
    guarantees: Guarantees,
    #[serde(rename = "abilities")]
    capabilities: Capabilities,
    decides: bool,
    required: Vec<String>,
    bounds_ms: Bounds,
    facts: Vec<Fact>,
    comparison: SharedFacts,
}

/// Part of the first line that is about the whole comparison.
#[derive(Serialize, Deserialize)]
struct SharedFacts {
    command: String,
    started_at: String,
    /// All systems that were requested, in the order of the report.
    systems: Vec<String>,
    skipped: Vec<SkippedSystem>,
    facts: Vec<Fact>,
    schedule: Value,
}

/// Reason why a saved run cannot be checked.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("{}: {error}", path.display())]
    Io { path: PathBuf, error: io::Error },
    #[error("{}: line {line}: {reason}", path.display())]
    Malformed { path: PathBuf, line: usize, reason: String },
    #[error(
        "{} holds no run: there is no {HISTORY_FILE} in it or in its subdirectories. Pass the \
         directory that `quorate compare` wrote, or history files",
        dir.display()
    )]
    NoRun { dir: PathBuf },
    #[error(
        "this directory is not from `quorate compare`. Check its history: quorate check {}",
        file.display()
    )]
    OfJepsen { file: PathBuf },
    #[error(
        "{} and {} belong to different comparisons: check their directories separately",
        one.display(),
        other.display()
    )]
    Mixed { one: PathBuf, other: PathBuf },
}

/// Writes the history of one run of `set` to `path`. `systems` lists all requested systems.
pub fn write_history(
    path: &Path,
    run: &FinishedRun,
    set: &RunSet,
    systems: &[String],
) -> io::Result<()> {
    let first = FirstLine {
        header: run.header.clone(),
        guarantees: run.guarantees,
        capabilities: run.capabilities,
        decides: run.decides,
        required: run.required.clone(),
        bounds_ms: run.bounds,
        facts: run.facts.clone(),
        comparison: SharedFacts {
            command: set.command.clone(),
            started_at: set.started_at.clone(),
            systems: systems.to_vec(),
            skipped: set.skipped.clone(),
            facts: set.facts.clone(),
            schedule: set.schedule.clone(),
        },
    };
    let mut file = BufWriter::new(File::create(path)?);
    serde_json::to_writer(&mut file, &first)?;
    file.write_all(b"\n")?;
    for event in &run.events {
        serde_json::to_writer(&mut file, event)?;
        file.write_all(b"\n")?;
    }
    file.into_inner().map_err(io::IntoInnerError::into_error)?.sync_all()
}

/// Reads the directory of a comparison, or that of one system in it.
///
/// In the directory of a comparison, a system whose history is missing is listed as skipped.
pub fn read_runs(dir: &Path) -> Result<RunSet, ReadError> {
    let is_of_one_system = dir.join(HISTORY_FILE).exists();
    let paths = if is_of_one_system { vec![dir.join(HISTORY_FILE)] } else { histories_in(dir)? };
    let Some((first, others)) = paths.split_first() else { return Err(no_run(dir)) };
    let (run, shared) = read_history(first)?;
    let version = run.header.version.clone();
    let seed = run.header.seed;
    let mut runs = vec![run];
    for path in others {
        let (run, of_run) = read_history(path)?;
        let is_twice = runs.iter().any(|other| other.header.system == run.header.system);
        if is_twice
            || (&of_run.command, &of_run.started_at) != (&shared.command, &shared.started_at)
        {
            return Err(ReadError::Mixed { one: first.clone(), other: path.clone() });
        }
        runs.push(run);
    }
    let SharedFacts { command, started_at, systems, mut skipped, facts, schedule } = shared;
    runs.sort_by_key(|run| systems.iter().position(|system| *system == run.header.system));
    for system in systems {
        let has_run = runs.iter().any(|run| run.header.system == system);
        if !has_run && !is_of_one_system && skipped.iter().all(|other| other.system != system) {
            let reason =
                format!("{system}/{HISTORY_FILE} is missing, so the system was not checked");
            skipped.push(SkippedSystem { system, reason, decides: false });
        }
    }
    Ok(RunSet { version, seed, command, started_at, schedule, facts, runs, skipped })
}

/// Returns the error for a directory without a run. The error points to a Jepsen history if the
/// directory contains one.
fn no_run(dir: &Path) -> ReadError {
    let names = ["history.edn", "history.txt", "jepsen.log"];
    // In Jepsen's store, `latest` links to the last run.
    let mut files = [dir.to_owned(), dir.join("latest")]
        .into_iter()
        .flat_map(|dir| names.map(|name| dir.join(name)));
    files.find(|file| file.is_file()).map_or_else(
        || ReadError::NoRun { dir: dir.to_owned() },
        |file| ReadError::OfJepsen { file },
    )
}

fn histories_in(dir: &Path) -> Result<Vec<PathBuf>, ReadError> {
    let entries = fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let entries = entries.map_err(|error| ReadError::Io { path: dir.to_owned(), error })?;
    let mut paths: Vec<PathBuf> =
        entries.iter().map(|entry| entry.path().join(HISTORY_FILE)).collect();
    paths.retain(|path| path.exists());
    paths.sort();
    Ok(paths)
}

fn read_history(path: &Path) -> Result<(FinishedRun, SharedFacts), ReadError> {
    let bytes = fs::read(path).map_err(|error| ReadError::Io { path: path.to_owned(), error })?;
    let malformed =
        |line: usize, reason: String| ReadError::Malformed { path: path.to_owned(), line, reason };
    let mut lines = (1..)
        .zip(bytes.split(|byte| *byte == b'\n'))
        .filter(|(_, line)| !line.trim_ascii().is_empty());
    let (number, line) = lines.next().unwrap_or((1, b""));
    let first = first_line(line).map_err(|reason| malformed(number, reason))?;
    let mut events = Vec::new();
    let mut numbers = Vec::new();
    for (number, line) in lines {
        let event = serde_json::from_slice(line)
            .map_err(|error| format!("this is not an event: {}", message(&error)));
        let event = event
            .and_then(|event| check_times(event, events.last()))
            .map_err(|reason| malformed(number, reason))?;
        events.push(event);
        numbers.push(number);
    }
    renumber(&mut events);
    own::calls(&events)
        .map_err(|misplaced| malformed(numbers[misplaced.index], misplaced.message))?;
    let FirstLine {
        header,
        guarantees,
        capabilities,
        decides,
        required,
        bounds_ms: bounds,
        facts,
        comparison,
    } = first;
    Ok((
        FinishedRun { header, guarantees, capabilities, decides, events, required, bounds, facts },
        comparison,
    ))
}

fn first_line(line: &[u8]) -> Result<FirstLine, String> {
    let first: FirstLine = serde_json::from_slice(line).map_err(|error| {
        format!(
            "this is not the first line of a run, which lists the system's guarantees ({}). To \
             check only whether the history is linearizable, pass the file instead of the \
             directory",
            message(&error)
        )
    })?;
    match first.header.format {
        HISTORY_FORMAT if first.header.nodes.is_empty() => Err("the run has no nodes".to_owned()),
        HISTORY_FORMAT => Ok(first),
        other => Err(format!(
            "this is format {other} of Quorate {}, but this release judges only runs of format \
             {HISTORY_FORMAT}. Check the run with the release that made it, or repeat it: {}",
            first.header.version, first.comparison.command
        )),
    }
}

/// Returns an error's text without its line number, which is always 1.
fn message(error: &serde_json::Error) -> String {
    error.to_string().replace(" at line 1 column", " at column")
}

fn check_times(event: HistoryEvent, before: Option<&HistoryEvent>) -> Result<HistoryEvent, String> {
    match event.operation {
        _ if before.is_some_and(|before| event.time < before.time) => {
            Err("its time is before that of the line above: sort the events by time".to_owned())
        }
        _ if event.time / 1_000_000 > DAY_MS => {
            Err("its time, in nanoseconds, is more than a day".to_owned())
        }
        Operation::CreateLease { ttl_ms, .. } if ttl_ms > DAY_MS => {
            Err("its ttl_ms is more than a day".to_owned())
        }
        Operation::Stall { since } if since > event.time => {
            Err("the stall ends before it begins".to_owned())
        }
        _ => Ok(event),
    }
}

/// Resets each event's index to its position, in case events were added or removed by hand.
pub fn renumber(events: &mut [HistoryEvent]) {
    let mut positions = HashMap::new();
    for (position, event) in (0..).zip(events) {
        event.end_of = event.end_of.and_then(|index| positions.get(&index).copied());
        positions.insert(event.index, position);
        event.index = position;
    }
}
