//! Reads histories from files. [`read_history`] recognises the format by the contents.
//!
//! - [`own`]: Quorate's ndjson
//! - [`quorate_check::jepsen`]: the files of Jepsen, Maelstrom, Knossos and porcupine
//!
//! A history is read in full or not at all, so that no verdict rests on a part of a file.

pub mod own;

use quorate_check::jepsen::{
    self, CheckedHistory, FormatError, HistoryModel, InitialValue, JepsenError, JepsenHistory,
};
use quorate_check::models::{
    GroupCall, KeyedRegisterCall, NameCall, check_groups, check_names, check_registers,
};
use quorate_check::{Budget, CheckResult, worst};

/// The operations read from a history file.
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

/// Reads a history. Fails if the text is not a history, or not a history of `model`.
///
/// `model` overrides the model that is inferred from the operations' names.
pub fn read_history(text: &str, model: Option<HistoryModel>) -> Result<History, FormatError> {
    if text
        .trim_start()
        .strip_prefix('{')
        .is_some_and(|rest| rest.trim_start().starts_with(['"', '}']))
    {
        return own::read(text, model);
    }
    match jepsen::read(text, model) {
        Ok(history) => Ok(History::Jepsen(history)),
        Err(JepsenError::Incomplete(error)) => Ok(History::Incomplete(error)),
        Err(JepsenError::Unrecognised(error)) => Err(error),
    }
}

impl History {
    /// Keeps only the operations on one name, group or key. Returns false if there are none.
    pub fn only(&mut self, key: &str) -> bool {
        match self {
            History::Own { names, groups, registers } => {
                names.retain(|call| call.name == key);
                groups.retain(|call| call.group == key);
                registers
                    .retain(|call| call.key == key || call.key.strip_prefix("key ") == Some(key));
                !names.is_empty() || !groups.is_empty() || !registers.is_empty()
            }
            History::Jepsen(history) => history.only(key),
            History::Incomplete(_) => true,
        }
    }

    /// Returns false if the history's objects have a fixed initial state.
    pub fn takes_initial_value(&self) -> bool {
        match self {
            History::Own { .. } => false,
            History::Jepsen(history) => history.has_registers(),
            History::Incomplete(_) => true,
        }
    }

    /// Checks whether the history is linearizable. The result is unknown if no operation completed.
    pub fn check(&self, initial: Option<&InitialValue>, budget: &Budget) -> CheckedHistory {
        match self {
            History::Own { names, groups, registers } => {
                let mut completions = names
                    .iter()
                    .map(|named| named.call.complete)
                    .chain(groups.iter().map(|named| named.call.complete))
                    .chain(registers.iter().map(|keyed| keyed.call.complete));
                if completions.all(|complete| complete.is_none()) {
                    return CheckResult::Unknown(
                        "no operation completed, so nothing was checked".to_owned(),
                    )
                    .into();
                }
                let names = (!names.is_empty()).then(|| check_names(names, budget));
                let groups = (!groups.is_empty()).then(|| check_groups(groups, budget));
                let registers = (!registers.is_empty()).then(|| check_registers(registers, budget));
                worst(names.into_iter().chain(groups).chain(registers)).into()
            }
            History::Jepsen(history) => history.check(initial, budget),
            History::Incomplete(error) => CheckResult::Unknown(error.to_string()).into(),
        }
    }
}
