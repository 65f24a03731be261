//! Checks histories in files for linearizability: the library side of `quorate check`.
//!
//! [`check_file`] checks one history, which may come from Quorate or from a tool such as Jepsen.
//!
//! The second half of this file tests the checker itself, on histories whose results are known.
//! [`read_expected`] reads a list of such files, [`compare_results`] checks one of them, and
//! [`ResultCount`] adds up how often the checker was right.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_check::jepsen::{CheckedHistory, FormatError, HistoryModel, InitialValue};
use quorate_check::{Budget, CheckResult, Counterexample, OUT_OF_BUDGET};
use quorate_input::Text;

use super::analysis::linearizable;
use super::analysis::ops;
use super::formats::{self, History, own};
use crate::shared::finished::ServerNaming;
use crate::shared::history::Process;

/// Default time limit for checking one file.
pub const BUDGET_DEFAULT: Duration = Duration::from_secs(10);

/// Maximum size of a history file. The parsed operations need several times as much memory.
const FILE_BYTES_MAX: u64 = 512 << 20;

/// The first bytes of gzip, zip, zstd and xz files.
const COMPRESSION_SIGNATURES: [&[u8]; 4] =
    [b"\x1f\x8b", b"PK\x03\x04", b"\x28\xb5\x2f\xfd", b"\xfd7z"];

/// The options of [`check_file`].
#[derive(Clone, Debug)]
pub struct CheckOptions {
    /// The model to check against, instead of the one that is inferred from the file.
    pub model: Option<HistoryModel>,
    /// The only name, group or key to check.
    pub key: Option<String>,
    /// Initial value of registers. If `None`, either nil or 0 is accepted.
    pub initial: Option<InitialValue>,
    /// Time for the search in one file, after which the result is `Unknown`.
    pub budget: Duration,
}

impl Default for CheckOptions {
    fn default() -> Self {
        Self { model: None, key: None, initial: None, budget: BUDGET_DEFAULT }
    }
}

/// The reason why a file could not be checked.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    #[error("{}: {error}", file.display())]
    Unreadable { file: PathBuf, error: io::Error },
    #[error("{}: {error}", file.display())]
    Malformed { file: PathBuf, error: FormatError },
    #[error("{}: no operation refers to {key:?}", file.display())]
    NoSuchKey { file: PathBuf, key: String },
    #[error("{}: this history is not about registers. Omit --initial", file.display())]
    NoRegisters { file: PathBuf },
}

/// Reads a history from a file, and checks whether it is linearizable.
pub fn check_file(file: &Path, options: &CheckOptions) -> Result<CheckedHistory, CheckError> {
    let text = read_text(file)?;
    let mut history = formats::read_history(&text, options.model)
        .map_err(|error| CheckError::Malformed { file: file.to_owned(), error })?;

    // An option that does not fit the history is a mistake of the user, so it is not ignored.
    if let Some(key) = &options.key {
        let has_operations = history.only(key);
        if !has_operations {
            return Err(CheckError::NoSuchKey { file: file.to_owned(), key: key.clone() });
        }
    }
    if options.initial.is_some() && !history.takes_initial_value() {
        return Err(CheckError::NoRegisters { file: file.to_owned() });
    }

    // The search can take exponential time, so it gives up when the budget is spent.
    let began = Instant::now();
    let is_out_of_time = || began.elapsed() >= options.budget;
    let mut checked = history.check(options.initial.as_ref(), &Budget::until(&is_out_of_time));

    // The checker knows neither Quorate's operations nor the command line, so its texts can be
    // improved here.
    match &mut checked.result {
        CheckResult::NotLinearizable(violation) if matches!(history, History::Own { .. }) => {
            if let Some(reason) = explain_violation(&text, violation) {
                violation.reason = reason;
            }
        }
        CheckResult::Unknown(cause) if cause.ends_with(OUT_OF_BUDGET) => {
            cause.push_str(". Allow more time with --budget SECONDS");
        }
        _ => {}
    }
    Ok(checked)
}

/// Explains a violation in Quorate's own history in the same words as the report of a comparison.
fn explain_violation(text: &str, violation: &Counterexample) -> Option<String> {
    // In Quorate's histories, the checker's times are indexes of events.
    let events = own::events(text).ok()?;
    let response = events.get(violation.at as usize)?;

    let is_broadcast = false;
    let operations = ops::pair(&events, ServerNaming::Numbered, is_broadcast);
    let violating = operations.iter().find(|operation| {
        Process::Client(operation.process) == response.process
            && operation.ended == Some(response.time)
    })?;
    Some(linearizable::reason(violating, &violation.states_before))
}

fn read_text(file: &Path) -> Result<String, CheckError> {
    read_plausible(file).map_err(|error| CheckError::Unreadable { file: file.to_owned(), error })
}

/// Reads a file, unless it is clearly not a history. The error then says what to do instead.
fn read_plausible(file: &Path) -> io::Result<String> {
    let reject = |advice: &str| Err(io::Error::other(advice));
    if file.is_dir() {
        return reject("this is a directory. Pass the history.edn or history.ndjson in it");
    }

    // One byte beyond the limit is enough to show that the file is too large.
    let mut bytes = Vec::new();
    File::open(file)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;

    if COMPRESSION_SIGNATURES.iter().any(|signature| bytes.starts_with(signature)) {
        return reject("this file is compressed. Unpack it first");
    }

    // Invalid bytes are replaced, because a log may quote anything.
    let text = Text::decode(&bytes).lossy();
    if is_binary(text.as_bytes()) {
        return reject(
            "this is not text. Instead of Jepsen's test.fressian or test.jepsen, pass the \
             history.edn in the same directory",
        );
    }
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return reject(
            "this file is larger than 512 MiB. Check the history of each key separately",
        );
    }
    Ok(text)
}

/// Guesses from the beginning of the first line whether a file is binary.
fn is_binary(bytes: &[u8]) -> bool {
    const BYTES_EXAMINED: usize = 256;

    // A history begins with an ASCII character.
    let Some(first) = bytes.first() else { return false };
    if !first.is_ascii() {
        return true;
    }

    // The control characters before the tab do not occur in text.
    let mut first_line = bytes.iter().take(BYTES_EXAMINED).take_while(|byte| **byte != b'\n');
    first_line.any(|byte| *byte < b'\t')
}

/// One row of a list of expected results.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedResult {
    /// The path of the history, relative to the directory of the histories.
    pub file: String,
    /// The model to check against, or `None` to infer it from the file.
    pub model: Option<HistoryModel>,
    pub verdict: ResultKind,
}

/// Reads a tab-separated list with the columns `name`, `expected` and optionally `model`.
pub fn read_expected(list: &Path) -> Result<Vec<ExpectedResult>, CheckError> {
    let text = read_text(list)?;
    parse_expected(&text).map_err(|error| CheckError::Malformed { file: list.to_owned(), error })
}

fn parse_expected(text: &str) -> Result<Vec<ExpectedResult>, FormatError> {
    let mut lines = (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty());
    let Some((_, header)) = lines.next() else {
        return Err(FormatError::new(1, "the list is empty"));
    };
    let Some(columns) = ListColumns::find(header) else {
        return Err(FormatError::new(1, "the header must include the columns name and expected"));
    };

    let mut results = Vec::new();
    for (number, line) in lines {
        let result = columns.parse_row(line).map_err(|reason| FormatError::new(number, reason))?;
        results.push(result);
    }
    Ok(results)
}

/// The positions of the columns in a list of expected results, counted from 0.
struct ListColumns {
    file: usize,
    verdict: usize,
    model: Option<usize>,
}

impl ListColumns {
    /// Finds the columns by their titles. Returns `None` if a required column is missing.
    fn find(header: &str) -> Option<Self> {
        let position_of =
            |titles: &[&str]| header.split('\t').position(|title| titles.contains(&title.trim()));
        Some(Self {
            file: position_of(&["name", "file"])?,
            verdict: position_of(&["expected", "verdict"])?,
            model: position_of(&["model"]),
        })
    }

    fn parse_row(&self, row: &str) -> Result<ExpectedResult, String> {
        let verdict = cell(row, self.verdict)?;
        let model = self.parse_model(row)?;
        let file = cell(row, self.file)?.to_owned();

        let Some(verdict) = ResultKind::parse(verdict) else {
            return Err(format!("{verdict:?} is not a verdict"));
        };
        Ok(ExpectedResult { file, model, verdict })
    }

    fn parse_model(&self, row: &str) -> Result<Option<HistoryModel>, String> {
        let Some(column) = self.model else { return Ok(None) };
        match cell(row, column)? {
            "" | "-" => Ok(None),
            name => Ok(Some(name.parse()?)),
        }
    }
}

fn cell(row: &str, column: usize) -> Result<&str, String> {
    match row.split('\t').nth(column) {
        Some(cell) => Ok(cell.trim()),
        None => Err(format!("column {} is missing", column + 1)),
    }
}

/// Checks one file of a list in `dir`. A model in `options` replaces the one in the list.
pub fn compare_results(
    expected: &ExpectedResult,
    dir: &Path,
    options: &CheckOptions,
) -> ComparedResult {
    let options = CheckOptions { model: options.model.or(expected.model), ..options.clone() };
    ComparedResult {
        file: expected.file.clone(),
        expected: expected.verdict,
        found: check_file(&dir.join(&expected.file), &options).map(|checked| checked.result),
    }
}

/// Result for a file, next to the expected one.
#[derive(Debug)]
pub struct ComparedResult {
    pub file: String,
    pub expected: ResultKind,
    pub found: Result<CheckResult, CheckError>,
}

/// Number of right, wrong and unknown results. `Unknown` is right only where it is expected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResultCount {
    pub right: usize,
    pub wrong: usize,
    pub unknown: usize,
    /// Number of files that could not be checked.
    pub failed: usize,
}

impl ResultCount {
    /// Adds the result for one file.
    pub fn count(&mut self, compared: &ComparedResult) {
        let Ok(result) = &compared.found else {
            self.failed += 1;
            return;
        };

        match ResultKind::of(result) {
            found if found == compared.expected => self.right += 1,
            ResultKind::Unknown => self.unknown += 1,
            ResultKind::Linearizable | ResultKind::NotLinearizable => self.wrong += 1,
        }
    }
}

/// Kind of a [`CheckResult`], as the command line writes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResultKind {
    Linearizable,
    NotLinearizable,
    Unknown,
}

impl ResultKind {
    /// Returns the result without its details.
    pub fn of(verdict: &CheckResult) -> Self {
        match verdict {
            CheckResult::Linearizable => ResultKind::Linearizable,
            CheckResult::NotLinearizable(_) => ResultKind::NotLinearizable,
            CheckResult::Unknown(_) => ResultKind::Unknown,
        }
    }

    fn parse(text: &str) -> Option<Self> {
        [ResultKind::Linearizable, ResultKind::NotLinearizable, ResultKind::Unknown]
            .into_iter()
            .find(|kind| kind.to_string() == text)
    }
}

impl fmt::Display for ResultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ResultKind::Linearizable => "linearizable",
            ResultKind::NotLinearizable => "not-linearizable",
            ResultKind::Unknown => "unknown",
        })
    }
}
