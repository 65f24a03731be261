//! Reads histories from files. [`read_history`] recognises the format by the contents.
//!
//! - [`own`]: Quorate's ndjson
//! - `jepsen`: the files of Jepsen, Maelstrom, Knossos and porcupine, with values in [`edn`]
//! - [`export`]: writes names for other checkers
//!
//! A history is read in full or not at all, so that no verdict rests on a part of a file.

pub mod edn;
pub mod export;
mod jepsen;
pub mod own;

use std::fmt;
use std::str::FromStr;

pub use jepsen::{InitialValue, JepsenHistory};

use super::checker::groups::GroupCall;
use super::checker::names::NameCall;
use super::checker::registers::KeyedRegisterCall;
use super::checker::{self, Budget, CheckResult};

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

/// Calls of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum History {
    Own {
        names: Vec<NameCall>,
        groups: Vec<GroupCall>,
        registers: Vec<KeyedRegisterCall>,
    },
    Jepsen(JepsenHistory),
    /// History with a line that could not be used. Its result is unknown.
    Incomplete(FormatError),
}

/// Result for a history, and what its reader must know to trust it.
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

/// Reads a history. It is an error if the text is no history at all, or none of `model`.
///
/// `model` replaces the model that the operations' names suggest.
pub fn read_history(text: &str, model: Option<HistoryModel>) -> Result<History, FormatError> {
    if text.trim_start().strip_prefix('{').is_some_and(|rest| rest.trim_start().starts_with(['"', '}'])) {
        own::read(text, model)
    } else {
        jepsen::read(text, model)
    }
}

impl History {
    /// Keeps only the calls about one name, group or key. Returns false if there are none.
    pub fn only(&mut self, key: &str) -> bool {
        match self {
            History::Own { names, groups, registers } => {
                names.retain(|call| call.name == key);
                groups.retain(|call| call.group == key);
                registers.retain(|call| call.key == key || call.key.strip_prefix("key ") == Some(key));
                !names.is_empty() || !groups.is_empty() || !registers.is_empty()
            }
            History::Jepsen(history) => history.only(key),
            History::Incomplete(_) => true,
        }
    }

    /// Returns false if the history is about objects whose beginning cannot be chosen.
    pub fn takes_initial_value(&self) -> bool {
        match self {
            History::Own { .. } => false,
            History::Jepsen(history) => history.has_registers(),
            History::Incomplete(_) => true,
        }
    }

    /// Checks whether the history is linearizable. Without an answered call the result is unknown.
    pub fn check(&self, initial: Option<&InitialValue>, budget: &Budget) -> CheckedHistory {
        match self {
            History::Own { names, groups, registers } => {
                let mut completions = names
                    .iter()
                    .map(|named| named.call.complete)
                    .chain(groups.iter().map(|named| named.call.complete))
                    .chain(registers.iter().map(|keyed| keyed.call.complete));
                if completions.all(|complete| complete.is_none()) {
                    return CheckResult::Unknown("no call was answered, so nothing was checked".to_owned()).into();
                }
                let names = (!names.is_empty()).then(|| checker::names::check(names, budget));
                let groups = (!groups.is_empty()).then(|| checker::groups::check(groups, budget));
                let registers = (!registers.is_empty()).then(|| checker::registers::check(registers, budget));
                checker::worst(names.into_iter().chain(groups).chain(registers)).into()
            }
            History::Jepsen(history) => history.check(initial, budget),
            History::Incomplete(error) => CheckResult::Unknown(error.to_string()).into(),
        }
    }
}
