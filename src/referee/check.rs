//! Checks histories in files: the library side of `quorate check`.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_check::jepsen::{CheckedHistory, FormatError, HistoryModel, InitialValue};
use quorate_check::{Budget, CheckResult, Counterexample, OUT_OF_BUDGET};

use super::analysis::linearizable;
use super::analysis::ops::{self, ClientOp};
use super::formats::{self, History, own};
use crate::shared::finished::ServerNaming;
use crate::shared::history::Process;

/// Default time limit for checking one file.
pub const BUDGET_DEFAULT: Duration = Duration::from_secs(10);

/// Maximum size of a history file. The parsed operations need several times as much memory.
const FILE_BYTES_MAX: u64 = 512 << 20;

#[derive(Clone, Debug)]
pub struct CheckOptions {
    /// Overrides the model that is inferred from the file.
    pub model: Option<HistoryModel>,
    /// Restricts the check to this name, group or key.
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

/// Kind of a [`CheckResult`], as the command line writes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResultKind {
    Linearizable,
    NotLinearizable,
    Unknown,
}

impl ResultKind {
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
            .find(|word| word.to_string() == text)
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

pub fn check_file(file: &Path, options: &CheckOptions) -> Result<CheckedHistory, CheckError> {
    let text = read_text(file)?;
    let mut history = formats::read_history(&text, options.model)
        .map_err(|error| CheckError::Malformed { file: file.to_owned(), error })?;
    if let Some(key) = &options.key
        && !history.only(key)
    {
        return Err(CheckError::NoSuchKey { file: file.to_owned(), key: key.clone() });
    }
    if options.initial.is_some() && !history.takes_initial_value() {
        return Err(CheckError::NoRegisters { file: file.to_owned() });
    }
    let began = Instant::now();
    let mut checked = history
        .check(options.initial.as_ref(), &Budget::until(&|| began.elapsed() >= options.budget));
    match (&mut checked.result, &history) {
        (CheckResult::NotLinearizable(violation), History::Own { .. }) => {
            if let Some(reason) = in_words(&text, violation) {
                violation.reason = reason;
            }
        }
        (CheckResult::Unknown(cause), _) if cause.ends_with(OUT_OF_BUDGET) => {
            cause.push_str(". Allow more time with --budget SECONDS");
        }
        (_, _) => {}
    }
    Ok(checked)
}

/// Explains a violation in Quorate's own history as the page of a comparison does.
fn in_words(text: &str, violation: &Counterexample) -> Option<String> {
    let events = own::events(text).ok()?;
    let response = events.get(violation.at as usize)?;
    let calls = ops::pair(&events, ServerNaming::Numbered, false);
    let is_culprit = |call: &&ClientOp| {
        Process::Client(call.process) == response.process && call.ended == Some(response.time)
    };
    Some(linearizable::reason(calls.iter().find(is_culprit)?, &violation.states_before))
}

/// Reads a file as text. Bytes that are not UTF-8 are replaced: a log may quote anything.
fn read_text(file: &Path) -> Result<String, CheckError> {
    let unreadable = |error| CheckError::Unreadable { file: file.to_owned(), error };
    let rejected = |advice: &str| Err(unreadable(io::Error::other(advice)));
    if file.is_dir() {
        return rejected("this is a directory. Pass the history.edn or history.ndjson in it");
    }
    let mut bytes = Vec::new();
    File::open(file)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(unreadable)?;
    match bytes[..] {
        [0x1f, 0x8b, ..]
        | [b'P', b'K', 3, 4, ..]
        | [0x28, 0xb5, 0x2f, 0xfd, ..]
        | [0xfd, b'7', b'z', ..] => rejected("this file is compressed. Unpack it first"),
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => {
            rejected("this is UTF-16. Convert it with `iconv -f UTF-16 -t UTF-8`")
        }
        _ if is_binary(&bytes) => rejected(
            "this is not text. Instead of Jepsen's test.fressian or test.jepsen, pass the \
             history.edn in the same directory",
        ),
        _ if bytes.len() as u64 > FILE_BYTES_MAX => {
            rejected("this file is larger than 512 MiB. Check the history of each key separately")
        }
        _ => {
            Ok(String::from_utf8_lossy(bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes))
                .into_owned())
        }
    }
}

/// Returns whether the first line contains bytes that do not occur in text.
fn is_binary(bytes: &[u8]) -> bool {
    let line = bytes.iter().take(256).take_while(|&&byte| byte != b'\n');
    line.clone().any(|&byte| byte < b'\t') || line.take(1).any(|&byte| byte >= 0x80 && byte != 0xef)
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
    pub failed: usize,
}

impl ResultCount {
    pub fn count(&mut self, compared: &ComparedResult) {
        match &compared.found {
            Err(_) => self.failed += 1,
            Ok(verdict) => match ResultKind::of(verdict) {
                found if found == compared.expected => self.right += 1,
                ResultKind::Unknown => self.unknown += 1,
                ResultKind::Linearizable | ResultKind::NotLinearizable => self.wrong += 1,
            },
        }
    }
}

/// Line of a list of expected results.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedResult {
    pub file: String,
    pub model: Option<HistoryModel>,
    pub verdict: ResultKind,
}

/// Reads a tab-separated list with the columns `name`, `expected` and optionally `model`.
pub fn read_expected(list: &Path) -> Result<Vec<ExpectedResult>, CheckError> {
    let text = read_text(list)?;
    parse_expected(&text).map_err(|error| CheckError::Malformed { file: list.to_owned(), error })
}

fn parse_expected(text: &str) -> Result<Vec<ExpectedResult>, FormatError> {
    let mut lines = text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty());
    let (_, header) = lines.next().ok_or_else(|| FormatError::new(1, "the list is empty"))?;
    let columns: Vec<&str> = header.split('\t').map(str::trim).collect();
    let column = |names: &[&str]| columns.iter().position(|column| names.contains(column));
    let (Some(file), Some(verdict)) = (column(&["name", "file"]), column(&["expected", "verdict"]))
    else {
        return Err(FormatError::new(1, "the header must include the columns name and expected"));
    };
    let model = column(&["model"]);
    lines
        .map(|(index, line)| {
            let error = |message: String| FormatError::new(index + 1, message);
            let fields: Vec<&str> = line.split('\t').map(str::trim).collect();
            let field = |at: usize| {
                fields
                    .get(at)
                    .copied()
                    .ok_or_else(|| error(format!("column {} is missing", at + 1)))
            };
            let word = field(verdict)?;
            let model = match model.map(field).transpose()? {
                None | Some("" | "-") => None,
                Some(model) => Some(model.parse().map_err(error)?),
            };
            Ok(ExpectedResult {
                file: field(file)?.to_owned(),
                model,
                verdict: ResultKind::parse(word)
                    .ok_or_else(|| error(format!("{word:?} is not a verdict")))?,
            })
        })
        .collect()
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
