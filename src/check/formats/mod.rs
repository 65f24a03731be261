//! Reads and writes the history files of other tools. In reading order:
//!
//! - [`edn`]: the notation of Clojure's values
//! - [`jepsen`]: reads the files of Jepsen, Maelstrom, Knossos and porcupine
//! - [`grants`]: converts the history of a name to that of a register
//! - [`export`]: writes histories for other checkers
//!
//! A history is read in full or not at all, so that no verdict rests on a part of a file.

pub mod edn;
pub mod export;
pub mod grants;
pub mod jepsen;

use std::fmt;
use std::str::FromStr;

use crate::search::CheckResult;

/// Kind of object that a history is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HistoryModel {
    /// Names, each with at most one owner.
    Names,
    /// Groups, each with a set of members.
    Groups,
    /// A register with reads and writes.
    Register,
    /// A register with reads, writes and compare-and-set.
    CasRegister,
    /// Several registers with atomic transactions.
    MultiRegister,
    /// A key-value store of strings with get, put and append.
    Kv,
    /// A lock without an owner.
    Mutex,
}

impl HistoryModel {
    /// All models, in declaration order.
    pub const ALL: [HistoryModel; 7] = [
        HistoryModel::Names,
        HistoryModel::Groups,
        HistoryModel::Register,
        HistoryModel::CasRegister,
        HistoryModel::MultiRegister,
        HistoryModel::Kv,
        HistoryModel::Mutex,
    ];

    /// Returns the name from which the model is parsed, such as `cas-register`.
    pub fn as_str(self) -> &'static str {
        match self {
            HistoryModel::Names => "names",
            HistoryModel::Groups => "groups",
            HistoryModel::Register => "register",
            HistoryModel::CasRegister => "cas-register",
            HistoryModel::MultiRegister => "multi-register",
            HistoryModel::Kv => "kv",
            HistoryModel::Mutex => "mutex",
        }
    }
}

impl fmt::Display for HistoryModel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for HistoryModel {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        HistoryModel::ALL
            .into_iter()
            .find(|model| model.as_str() == text)
            .ok_or_else(|| format!("{text:?} is not a model"))
    }
}

/// Error in a history file, with its line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {message}")]
pub struct FormatError {
    /// The line number, counted from 1.
    pub line: usize,
    /// A description of the error, without its position.
    pub message: String,
}

impl FormatError {
    /// Creates an error at a line, counted from 1.
    pub fn new(line: usize, message: impl Into<String>) -> Self {
        Self { line, message: message.into() }
    }

    /// Creates an error at a byte of the text.
    pub fn at(text: &str, byte: usize, message: impl Into<String>) -> Self {
        Self::new(line_of(text, byte), message)
    }
}

/// Returns the line of a byte, counted from 1.
fn line_of(text: &str, byte: usize) -> usize {
    let before = &text.as_bytes()[..byte.min(text.len())];
    1 + before.iter().filter(|&&other| other == b'\n').count()
}

/// The result for a history, with a caveat if it depends on an assumption.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedHistory {
    /// The result of the linearizability check.
    pub result: CheckResult,
    /// The caveat to show with the result, if any.
    pub note: Option<String>,
}

impl From<CheckResult> for CheckedHistory {
    fn from(result: CheckResult) -> Self {
        Self { result, note: None }
    }
}
