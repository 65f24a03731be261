//! Reads histories from files, and checks them for linearizability.
//!
//! A *history* lists the operations of concurrent clients, each with its invocation and its
//! response. [`read_history`] recognises the format by the contents:
//!
//! - [`own`]: Quorate's ndjson, with one JSON object on each line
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
    /// A history in Quorate's format, divided by the kind of object that the operations act on.
    Own { names: Vec<NameCall>, groups: Vec<GroupCall>, registers: Vec<KeyedRegisterCall> },
    /// A history in the format of another tool.
    Jepsen(JepsenHistory),
    /// History with a line that could not be used. Its result is unknown.
    Incomplete(FormatError),
}

/// Reads a history. Fails if the text is not a history, or not a history of `model`.
///
/// `model` overrides the model that is inferred from the operations' names.
pub fn read_history(text: &str, model: Option<HistoryModel>) -> Result<History, FormatError> {
    if begins_with_json_object(text) {
        return own::read(text, model);
    }

    match jepsen::read(text, model) {
        Ok(history) => Ok(History::Jepsen(history)),
        Err(JepsenError::Incomplete(error)) => Ok(History::Incomplete(error)),
        Err(JepsenError::Unrecognised(error)) => Err(error),
    }
}

/// Tells JSON from Jepsen's EDN. Both may begin with a brace, but the keys of a JSON object are
/// quoted: `{"type"` as opposed to `{:type`.
fn begins_with_json_object(text: &str) -> bool {
    let Some(after_brace) = text.trim_start().strip_prefix('{') else { return false };
    after_brace.trim_start().starts_with(['"', '}'])
}

impl History {
    /// Keeps only the operations on one name, group or key. Returns false if there are none.
    pub fn only(&mut self, key: &str) -> bool {
        match self {
            History::Own { names, groups, registers } => {
                names.retain(|call| call.name == key);
                groups.retain(|call| call.group == key);
                // The register "key 7" can also be selected as "7".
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
                check_own(names, groups, registers, budget).into()
            }
            History::Jepsen(history) => history.check(initial, budget),
            History::Incomplete(error) => CheckResult::Unknown(error.to_string()).into(),
        }
    }
}

/// Checks each kind of object against its own model, and returns the worst result.
fn check_own(
    names: &[NameCall],
    groups: &[GroupCall],
    registers: &[KeyedRegisterCall],
    budget: &Budget,
) -> CheckResult {
    // A history without responses is trivially linearizable, which must not count as a pass.
    let has_response = names.iter().any(|named| named.call.complete.is_some())
        || groups.iter().any(|named| named.call.complete.is_some())
        || registers.iter().any(|keyed| keyed.call.complete.is_some());
    if !has_response {
        return CheckResult::Unknown("no operation completed, so nothing was checked".to_owned());
    }

    // Checking an empty list gives `Unknown`, which would hide a pass of the other kinds.
    let mut results = Vec::new();
    if !names.is_empty() {
        results.push(check_names(names, budget));
    }
    if !groups.is_empty() {
        results.push(check_groups(groups, budget));
    }
    if !registers.is_empty() {
        results.push(check_registers(registers, budget));
    }
    worst(results)
}
