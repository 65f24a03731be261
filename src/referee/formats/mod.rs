//! Reads histories from files. [`read_history`] recognises the format by the contents.
//!
//! - [`own`]: Quorate's ndjson
//! - `jepsen`: EDN files of Jepsen, Knossos and porcupine, read by [`edn`]
//! - `etcd_log`: Jepsen's log lines of 2014, as porcupine keeps them
//! - [`export`]: writes names for other checkers
//!
//! Failed calls had no effect and are left out. Calls with an unknown outcome never return.

pub mod edn;
mod etcd_log;
pub mod export;
mod jepsen;
pub mod own;

use std::fmt;
use std::str::FromStr;

use super::checker::groups::GroupCall;
use super::checker::kv::{KvOp, KvRet, KvSpec};
use super::checker::names::NameCall;
use super::checker::registers::{MultiRegisterSpec, MutexOp, MutexSpec, RegisterOp, RegisterRet, RegisterSpec, Txn};
use super::checker::{self, Budget, Call, CheckResult};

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

/// Call about one of many objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyedCall<O, R> {
    pub key: String,
    pub call: Call<O, R>,
}

/// Calls of a file, by kind of object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum History {
    /// With and without compare-and-set.
    Register(Vec<KeyedCall<RegisterOp, RegisterRet>>),
    MultiRegister(Vec<Call<Txn, ()>>),
    Kv(Vec<KeyedCall<KvOp, KvRet>>),
    Mutex(Vec<Call<MutexOp, ()>>),
    Own {
        names: Vec<NameCall>,
        groups: Vec<GroupCall>,
    },
}

impl History {
    /// Returns whether no call may have had an effect or a result.
    pub fn is_empty(&self) -> bool {
        match self {
            History::Register(calls) => calls.is_empty(),
            History::MultiRegister(calls) => calls.is_empty(),
            History::Kv(calls) => calls.is_empty(),
            History::Mutex(calls) => calls.is_empty(),
            History::Own { names, groups } => names.is_empty() && groups.is_empty(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordedHistory {
    pub history: History,
    /// Whether the file has any events. All of its calls may have failed.
    pub any_event: bool,
}

/// Reads a history. An empty file is a history without events.
///
/// `model` replaces the model that the operations' names suggest.
pub fn read_history(text: &str, model: Option<HistoryModel>) -> Result<RecordedHistory, FormatError> {
    let start = text.trim_start_matches(['\u{feff}', ' ', '\t', '\r', '\n']);
    if start.is_empty() {
        return Ok(RecordedHistory { history: History::Register(Vec::new()), any_event: false });
    }
    if start.strip_prefix('{').is_some_and(|rest| rest.trim_start().starts_with(['"', '}'])) {
        return own::read(text, model);
    }
    // A log line may begin with anything.
    if etcd_log::is_one(text) {
        return etcd_log::read(text, model);
    }
    if start.starts_with(['{', '[', '(', ';', '#']) {
        return jepsen::read(text, model);
    }
    Err(FormatError::new(1, "this is neither EDN nor ndjson nor a log of jepsen.util"))
}

impl RecordedHistory {
    /// Keeps only the calls about one name, group or key.
    pub fn only(&mut self, key: &str) {
        match &mut self.history {
            History::Register(calls) => calls.retain(|call| call.key == key),
            History::MultiRegister(calls) => calls.clear(),
            History::Kv(calls) => calls.retain(|call| call.key == key),
            History::Mutex(calls) => calls.clear(),
            History::Own { names, groups } => {
                names.retain(|call| call.name == key);
                groups.retain(|call| call.group == key);
            }
        }
    }

    /// Checks whether the history is linearizable. The result for no events is `Unknown`.
    pub fn check(&self, budget: &Budget) -> CheckResult {
        if !self.any_event {
            return CheckResult::Unknown("the file records nothing".to_owned());
        }
        // Without any effect or result, the events fit every object.
        if self.history.is_empty() {
            return CheckResult::Linearizable;
        }
        match &self.history {
            History::Register(calls) => checker::check_keys(
                calls,
                |keyed| (&keyed.key, &keyed.call),
                |_, calls| RegisterSpec::of(calls),
                budget,
            ),
            History::MultiRegister(calls) => checker::check(&MultiRegisterSpec, calls, budget),
            History::Kv(calls) => {
                checker::check_keys(calls, |keyed| (&keyed.key, &keyed.call), |_, calls| KvSpec::of(calls), budget)
            }
            History::Mutex(calls) => checker::check(&MutexSpec, calls, budget),
            History::Own { names, groups } => checker::worst([
                if names.is_empty() { CheckResult::Linearizable } else { checker::names::check(names, budget) },
                if groups.is_empty() { CheckResult::Linearizable } else { checker::groups::check(groups, budget) },
            ]),
        }
    }
}
