//! Reads and writes the history files of other tools. In reading order:
//!
//! - [`edn`]: the notation of Clojure's values
//! - [`jepsen`]: reads the files of Jepsen, Maelstrom, Knossos and porcupine
//! - [`export`]: writes histories for other checkers
//!
//! A history is read in full or not at all, so that no verdict rests on a part of a file.

pub mod edn;
pub mod export;
pub mod jepsen;

use std::fmt;
use std::str::FromStr;

use crate::search::CheckResult;

/// Kind of object that a history is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HistoryModel {
    Names,
    Groups,
    Register,
    CasRegister,
    MultiRegister,
    Kv,
    Mutex,
}

impl HistoryModel {
    pub const ALL: [HistoryModel; 7] = [
        HistoryModel::Names,
        HistoryModel::Groups,
        HistoryModel::Register,
        HistoryModel::CasRegister,
        HistoryModel::MultiRegister,
        HistoryModel::Kv,
        HistoryModel::Mutex,
    ];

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
    pub line: usize,
    pub message: String,
}

impl FormatError {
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
    1 + text.as_bytes()[..byte.min(text.len())].iter().filter(|&&byte| byte == b'\n').count()
}

/// The result for a history, with a caveat if it depends on an assumption.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedHistory {
    pub result: CheckResult,
    pub note: Option<String>,
}

impl From<CheckResult> for CheckedHistory {
    fn from(result: CheckResult) -> Self {
        Self { result, note: None }
    }
}
