//! Saves the runs of a comparison, and reads them back, so that they can be judged again later.
//!
//! Each system has one file, `SYSTEM/history.ndjson`. Its first line holds everything other than
//! the events that the verdicts and the report need, so that the file is self-contained. Each
//! further line is one event.
//!
//! Users may edit, copy and delete these files, so reading validates them before the analysis sees
//! them.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use quorate_input::Text;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::formats::own;
use crate::shared::facts::Fact;
use crate::shared::finished::{Bounds, FinishedRun, RunSet, SkippedSystem};
use crate::shared::history::{HISTORY_FORMAT, Header, HistoryEvent, Operation};
use crate::shared::system::{Capabilities, Guarantees};

/// The name of a history in the directory of its system.
pub const HISTORY_FILE: &str = "history.ndjson";
/// Maximum timestamp or TTL in a history. No run lasts this long, and the limit bounds the report,
/// which has a row for each second.
const DAY_MS: u64 = 86_400_000;
const NS_PER_MS: u64 = 1_000_000;

/// The first line of a history: a [`FinishedRun`] without its events. The renamed fields keep the
/// names that existing files use.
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
    comparison: ComparisonInfo,
}

/// The part of the first line that is about the whole comparison. Every history has a copy.
#[derive(Serialize, Deserialize)]
struct ComparisonInfo {
    command: String,
    started_at: String,
    /// All systems that were requested, in the order of the report.
    systems: Vec<String>,
    skipped: Vec<SkippedSystem>,
    facts: Vec<Fact>,
    schedule: Value,
}

/// The content of one history file.
struct SavedRun {
    run: FinishedRun,
    comparison: ComparisonInfo,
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
    let mut file = BufWriter::new(File::create(path)?);

    write_line(&mut file, &FirstLine::new(run, set, systems))?;
    for event in &run.events {
        write_line(&mut file, event)?;
    }

    file.flush()?;
    file.get_ref().sync_all()
}

fn write_line(file: &mut impl Write, value: &impl Serialize) -> io::Result<()> {
    serde_json::to_writer(&mut *file, value)?;
    file.write_all(b"\n")
}

/// Reads the directory of a comparison, or that of one system in it.
///
/// In the directory of a comparison, a system whose history is missing is listed as skipped.
pub fn read_runs(dir: &Path) -> Result<RunSet, ReadError> {
    let is_of_one_system = dir.join(HISTORY_FILE).exists();
    let paths = if is_of_one_system { vec![dir.join(HISTORY_FILE)] } else { histories_in(dir)? };
    let Some((first_path, other_paths)) = paths.split_first() else {
        return Err(no_run_error(dir));
    };

    // Every history describes the whole comparison, so the first one can speak for all.
    let SavedRun { run: first_run, mut comparison } = read_history(first_path)?;
    let version = first_run.header.version.clone();
    let seed = first_run.header.seed;

    // Runs from different comparisons may have had different faults, so they must not be mixed.
    let mut runs = vec![first_run];
    for path in other_paths {
        let saved = read_history(path)?;
        if has_run_of(&runs, &saved.run.header.system) || !saved.comparison.is_same(&comparison) {
            return Err(ReadError::Mixed { one: first_path.clone(), other: path.clone() });
        }
        runs.push(saved.run);
    }
    sort_runs(&mut runs, &comparison.systems);

    if !is_of_one_system {
        comparison.skip_missing_systems(&runs);
    }

    let ComparisonInfo { command, started_at, skipped, facts, schedule, .. } = comparison;
    Ok(RunSet { version, seed, command, started_at, schedule, facts, runs, skipped })
}

/// Sorts runs into the order in which `systems` lists their names.
pub fn sort_runs(runs: &mut [FinishedRun], systems: &[String]) {
    runs.sort_by_key(|run| systems.iter().position(|system| *system == run.header.system));
}

fn has_run_of(runs: &[FinishedRun], system: &str) -> bool {
    runs.iter().any(|run| run.header.system == system)
}

/// Returns the sorted paths of the histories in the subdirectories of `dir`.
fn histories_in(dir: &Path) -> Result<Vec<PathBuf>, ReadError> {
    let unreadable = |error| ReadError::Io { path: dir.to_owned(), error };

    let mut paths = Vec::new();
    for entry in fs::read_dir(dir).map_err(unreadable)? {
        let path = entry.map_err(unreadable)?.path().join(HISTORY_FILE);
        if path.exists() {
            paths.push(path);
        }
    }
    paths.sort();
    Ok(paths)
}

/// Returns the error for a directory without a run. The error points to a Jepsen history if the
/// directory contains one.
fn no_run_error(dir: &Path) -> ReadError {
    // In Jepsen's store, `latest` links to the last run.
    for run_dir in [dir.to_owned(), dir.join("latest")] {
        for name in ["history.edn", "history.txt", "jepsen.log"] {
            let file = run_dir.join(name);
            if file.is_file() {
                return ReadError::OfJepsen { file };
            }
        }
    }
    ReadError::NoRun { dir: dir.to_owned() }
}

/// Reads and validates one history file.
fn read_history(path: &Path) -> Result<SavedRun, ReadError> {
    let text = Text::read(path)
        .and_then(Text::strict)
        .map_err(|error| ReadError::Io { path: path.to_owned(), error })?;
    let malformed = |line, reason| ReadError::Malformed { path: path.to_owned(), line, reason };

    let numbered_lines = (1..).zip(text.lines().map(str::as_bytes));
    let mut lines = numbered_lines.filter(|(_, line)| !line.trim_ascii().is_empty());

    // An empty file is reported like one whose first line is invalid.
    let (number, line) = lines.next().unwrap_or((1, b""));
    let first_line = FirstLine::parse(line).map_err(|reason| malformed(number, reason))?;

    let mut events = Vec::new();
    let mut line_numbers = Vec::new();
    for (number, line) in lines {
        let event = parse_event(line).map_err(|reason| malformed(number, reason))?;
        check_times(&event, events.last()).map_err(|reason| malformed(number, reason))?;
        events.push(event);
        line_numbers.push(number);
    }
    renumber(&mut events);

    // The conversion to calls fails unless invocations and responses belong together. Only here can
    // that error name a line.
    if let Err(misplaced) = own::calls(&events) {
        return Err(malformed(line_numbers[misplaced.index], misplaced.message));
    }

    Ok(first_line.with_events(events))
}

fn parse_event(line: &[u8]) -> Result<HistoryEvent, String> {
    serde_json::from_slice(line).map_err(|error| {
        // A full disk or an interrupted copy leaves a history with such a last line.
        if error.is_eof() {
            return "this event is cut off. Copy the file again, or remove this line".to_owned();
        }
        format!("this is not an event: {}. Fix or remove this line", without_line_number(&error))
    })
}

/// Returns the text of an error without serde's line number, which is always 1, because each line
/// is parsed separately.
fn without_line_number(error: &serde_json::Error) -> String {
    error.to_string().replace(" at line 1 column", " at column")
}

/// Rejects times that go backwards or are implausibly large, which the analysis does not expect.
fn check_times(event: &HistoryEvent, previous: Option<&HistoryEvent>) -> Result<(), String> {
    if previous.is_some_and(|previous| event.time < previous.time) {
        return Err("its time is before that of the line above: sort the events by time".to_owned());
    }
    if event.time / NS_PER_MS > DAY_MS {
        return Err("its time, in nanoseconds, is more than a day".to_owned());
    }

    match event.operation {
        Operation::CreateLease { ttl_ms, .. } if ttl_ms > DAY_MS => {
            Err("its ttl_ms is more than a day".to_owned())
        }
        Operation::Stall { since } if since > event.time => {
            Err("the stall ends before it begins".to_owned())
        }
        _ => Ok(()),
    }
}

/// Resets each event's index to its position, in case events were added or removed by hand.
pub fn renumber(events: &mut [HistoryEvent]) {
    let mut new_indexes = HashMap::new();
    for (position, event) in (0..).zip(events) {
        // A completion refers to its invocation, which comes earlier and so is already renumbered.
        if let Some(old_index) = event.end_of {
            event.end_of = new_indexes.get(&old_index).copied();
        }

        new_indexes.insert(event.index, position);
        event.index = position;
    }
}

impl FirstLine {
    fn new(run: &FinishedRun, set: &RunSet, systems: &[String]) -> Self {
        Self {
            header: run.header.clone(),
            guarantees: run.guarantees,
            capabilities: run.capabilities,
            decides: run.decides,
            required: run.required.clone(),
            bounds_ms: run.bounds,
            facts: run.facts.clone(),
            comparison: ComparisonInfo {
                command: set.command.clone(),
                started_at: set.started_at.clone(),
                systems: systems.to_vec(),
                skipped: set.skipped.clone(),
                facts: set.facts.clone(),
                schedule: set.schedule.clone(),
            },
        }
    }

    fn parse(line: &[u8]) -> Result<Self, String> {
        let parsed: Self = serde_json::from_slice(line).map_err(|error| {
            format!(
                "this is not the first line of a run, which lists the system's guarantees ({}). \
                 To check only whether the history is linearizable, pass the file instead of the \
                 directory",
                without_line_number(&error)
            )
        })?;

        let header = &parsed.header;
        if header.format != HISTORY_FORMAT {
            return Err(format!(
                "this is format {} of Quorate {}, but this release judges only runs of format \
                 {HISTORY_FORMAT}. Check the run with the release that made it, or repeat it: {}",
                header.format, header.version, parsed.comparison.command
            ));
        }
        if header.nodes.is_empty() {
            return Err("the run has no nodes".to_owned());
        }
        Ok(parsed)
    }

    fn with_events(self, events: Vec<HistoryEvent>) -> SavedRun {
        let run = FinishedRun {
            header: self.header,
            guarantees: self.guarantees,
            capabilities: self.capabilities,
            decides: self.decides,
            events,
            required: self.required,
            bounds: self.bounds_ms,
            facts: self.facts,
        };
        SavedRun { run, comparison: self.comparison }
    }
}

impl ComparisonInfo {
    /// Returns whether both describe the same comparison, which its command and its start identify.
    fn is_same(&self, other: &Self) -> bool {
        self.command == other.command && self.started_at == other.started_at
    }

    /// Lists each requested system that has no run as skipped, so that the report mentions it.
    fn skip_missing_systems(&mut self, runs: &[FinishedRun]) {
        for system in &self.systems {
            let is_skipped = self.skipped.iter().any(|skipped| skipped.system == *system);
            if is_skipped || has_run_of(runs, system) {
                continue;
            }

            let reason =
                format!("{system}/{HISTORY_FILE} is missing, so the system was not checked");
            self.skipped.push(SkippedSystem { system: system.clone(), reason, decides: false });
        }
    }
}
