//! Checks histories in files: the library side of `quorate check`.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::analysis::linearizable;
use super::analysis::ops::{self, ClientOp};
use super::checker::{Budget, CheckResult, Counterexample};
use super::formats::{self, FormatError, History, HistoryModel, own};
use crate::run::history::Process;

/// Time for one file, unless the caller sets another.
pub const BUDGET_DEFAULT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub struct CheckOptions {
    /// Model that replaces the one in the file.
    pub model: Option<HistoryModel>,
    /// Name, group or key whose calls alone are checked.
    pub key: Option<String>,
    /// Time for the search in one file, after which the result is `Unknown`.
    pub budget: Duration,
}

impl Default for CheckOptions {
    fn default() -> Self {
        Self { model: None, key: None, budget: BUDGET_DEFAULT }
    }
}

/// Reason why a file has no result.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    #[error("{}: {error}", file.display())]
    Unreadable { file: PathBuf, error: io::Error },
    #[error("{}: {error}", file.display())]
    Malformed { file: PathBuf, error: FormatError },
    #[error("{}: no call is about {key:?}", file.display())]
    NoSuchKey { file: PathBuf, key: String },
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

pub fn check_file(file: &Path, options: &CheckOptions) -> Result<CheckResult, CheckError> {
    let text = read_text(file)?;
    let mut recorded = formats::read_history(&text, options.model)
        .map_err(|error| CheckError::Malformed { file: file.to_owned(), error })?;
    if let Some(key) = &options.key {
        recorded.only(key);
        if recorded.history.is_empty() {
            return Err(CheckError::NoSuchKey { file: file.to_owned(), key: key.clone() });
        }
    }
    let deadline = Instant::now() + options.budget;
    let mut verdict = recorded.check(&Budget::until(&|| Instant::now() >= deadline));
    if let (CheckResult::NotLinearizable(violation), History::Own { .. }) = (&mut verdict, &recorded.history)
        && let Some(reason) = in_words(&text, violation)
    {
        violation.reason = reason;
    }
    Ok(verdict)
}

/// Explains a violation in Quorate's own history as the page of a comparison does.
fn in_words(text: &str, violation: &Counterexample) -> Option<String> {
    let events = own::events(text).ok()?;
    let answer = events.get(violation.at as usize)?;
    let calls = ops::pair(&events);
    let is_culprit =
        |call: &&ClientOp| Process::Client(call.process) == answer.process && call.ended == Some(answer.time);
    Some(linearizable::reason(calls.iter().find(is_culprit)?, &violation.states_before))
}

/// Reads a file. Text that is not UTF-8 counts as malformed, so that the error has a line.
fn read_text(file: &Path) -> Result<String, CheckError> {
    let bytes = std::fs::read(file).map_err(|error| CheckError::Unreadable { file: file.to_owned(), error })?;
    String::from_utf8(bytes).map_err(|error| {
        let good = error.utf8_error().valid_up_to();
        let line = 1 + error.as_bytes()[..good].iter().filter(|&&byte| byte == b'\n').count();
        CheckError::Malformed { file: file.to_owned(), error: FormatError::new(line, "this is not UTF-8") }
    })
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

/// Reads a tab-separated list with the columns `name`, `expected` and perhaps `model`.
pub fn read_expected(list: &Path) -> Result<Vec<ExpectedResult>, CheckError> {
    let text = read_text(list)?;
    parse_expected(&text).map_err(|error| CheckError::Malformed { file: list.to_owned(), error })
}

fn parse_expected(text: &str) -> Result<Vec<ExpectedResult>, FormatError> {
    let mut lines = text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty());
    let (_, header) = lines.next().ok_or_else(|| FormatError::new(1, "the list is empty"))?;
    let columns: Vec<&str> = header.split('\t').map(str::trim).collect();
    let column = |names: &[&str]| columns.iter().position(|column| names.contains(column));
    let (Some(file), Some(verdict)) = (column(&["name", "file"]), column(&["expected", "verdict"])) else {
        return Err(FormatError::new(1, "the header names the columns, among them name and expected"));
    };
    let model = column(&["model"]);
    lines
        .map(|(index, line)| {
            let error = |message: String| FormatError::new(index + 1, message);
            let fields: Vec<&str> = line.split('\t').map(str::trim).collect();
            let field =
                |at: usize| fields.get(at).copied().ok_or_else(|| error(format!("column {} is missing", at + 1)));
            let word = field(verdict)?;
            let model = match model.map(field).transpose()? {
                None | Some("" | "-") => None,
                Some(model) => Some(model.parse().map_err(error)?),
            };
            Ok(ExpectedResult {
                file: field(file)?.to_owned(),
                model,
                verdict: ResultKind::parse(word).ok_or_else(|| error(format!("{word:?} is not a verdict")))?,
            })
        })
        .collect()
}

/// Checks one file of a list in `dir`. A model in `options` replaces the one in the list.
pub fn compare_results(expected: &ExpectedResult, dir: &Path, options: &CheckOptions) -> ComparedResult {
    let options = CheckOptions { model: options.model.or(expected.model), ..options.clone() };
    ComparedResult {
        file: expected.file.clone(),
        expected: expected.verdict,
        found: check_file(&dir.join(&expected.file), &options),
    }
}
