//! Reads Quorate's own histories, and converts them for the linearizability checker.
//!
//! A file has an optional header, and then one event on each line. This module parses those lines.
//! The conversion also works on events that are already in memory:
//!
//! - [`client_calls`]: pairs invocations with their responses, which gives the checker's calls
//! - [`models`]: translates one operation into the terms of the checker's models
//! - [`lease_ends`]: finds the deletions that no client requested, because a lease ended

mod client_calls;
mod lease_ends;
mod models;

use quorate_check::jepsen::{FormatError, HistoryModel};

use self::client_calls::ClientCalls;
pub use self::client_calls::calls;
use super::History;
use crate::shared::history::{HISTORY_FORMAT, Header, HistoryEvent};

/// A field that every event has, and that the header does not have.
const EVENT_MARKER: &str = "\"type\"";

/// Reads a file. With a `model`, it keeps only the operations on that kind of object.
pub(super) fn read(text: &str, model: Option<HistoryModel>) -> Result<History, FormatError> {
    let supported = [HistoryModel::Names, HistoryModel::Groups, HistoryModel::CasRegister];
    if let Some(model) = model
        && !supported.contains(&model)
    {
        let message =
            format!("an ndjson history is about names, groups or cas-register, not {model}");
        return Err(FormatError::new(1, message));
    }

    let calls = match read_calls(text) {
        Ok(calls) => calls,
        // An error in the first line means that the file is not a history at all.
        Err(error) if error.line == 1 => return Err(error),
        Err(FormatError { line, message }) => {
            let advice = format!("{message}. Fix or remove this line");
            return Ok(History::Incomplete(FormatError::new(line, advice)));
        }
    };

    let is_wanted = |kind| model.is_none_or(|model| model == kind);
    Ok(History::Own {
        names: if is_wanted(HistoryModel::Names) { calls.names } else { Vec::new() },
        groups: if is_wanted(HistoryModel::Groups) { calls.groups } else { Vec::new() },
        registers: if is_wanted(HistoryModel::CasRegister) { calls.registers } else { Vec::new() },
    })
}

fn read_calls(text: &str) -> Result<ClientCalls, FormatError> {
    let events = events(text)?;

    // This character replaces invalid UTF-8, so two different names may have become equal.
    if let Some(offset) = text.find(char::REPLACEMENT_CHARACTER) {
        return Err(FormatError::at(text, offset, "this is not UTF-8"));
    }

    calls(&events)
        .map_err(|misplaced| FormatError::new(line_of(text, misplaced.index), misplaced.message))
}

/// Parses the events of a file, skipping its header and any blank lines.
pub fn events(text: &str) -> Result<Vec<HistoryEvent>, FormatError> {
    let mut events = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        if line.trim().is_empty() {
            continue;
        }
        if number == 1 && !line.contains(EVENT_MARKER) {
            check_header(line).map_err(|message| FormatError::new(number, message))?;
            continue;
        }

        let event = serde_json::from_str(line)
            .map_err(|error| FormatError::new(number, error.to_string()))?;
        events.push(event);
    }
    Ok(events)
}

/// Accepts the header of the current format, or of an older one, whose operations are the same.
fn check_header(line: &str) -> Result<(), String> {
    let header: Header = serde_json::from_str(line).map_err(|error| error.to_string())?;
    if !(1..=HISTORY_FORMAT).contains(&header.format) {
        return Err(format!("this is format {}, which this release cannot read", header.format));
    }
    Ok(())
}

/// Returns the number of the line that holds the event with this index.
fn line_of(text: &str, event_index: usize) -> usize {
    let mut event_lines = (1..).zip(text.lines()).filter(|(_, line)| line.contains(EVENT_MARKER));
    event_lines.nth(event_index).map_or(1, |(number, _)| number)
}
