//! Reads the histories of Jepsen, Maelstrom, Knossos and porcupine.
//!
//! Such a history is a sequence of *events*. A *process* (a client) begins a call with an `:invoke`
//! event, and completes it with `:ok`, `:fail` (no effect) or `:info` (unknown outcome). The
//! *nemesis* is the process that injects faults. In reading order:
//!
//! - [`maps`]: parses events that are EDN maps (`history.edn`)
//! - [`lines`], [`columns`], [`damage`]: parse events that are lines (`history.txt`, `jepsen.log`)
//! - this file pairs each invocation with its completion
//! - [`inference`]: infers the model, and whether the values contain keys
//! - [`objects`], [`operations`]: convert the calls to the operations of that model
//! - [`checking`], [`initial_values`]: check them, with unknown initial values
//! - [`citations`]: makes a counterexample cite the lines of the file
//!
//! Only nemesis events are skipped. Any other unusable event aborts parsing: it may be a write that
//! explains a read, or a read that nothing explains, so neither verdict would be safe.

mod checking;
mod citations;
mod columns;
mod damage;
mod inference;
mod initial_values;
mod lines;
mod maps;
mod objects;
mod operations;

use std::collections::HashMap;
use std::fmt;

pub use checking::{InitialValue, JepsenHistory};

use super::edn::Edn;
use super::{FormatError, HistoryModel};

/// The reason why a text cannot be checked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JepsenError {
    /// The text is not a history, or Jepsen's formats cannot express the requested model.
    #[error(transparent)]
    Unrecognised(FormatError),
    /// The text is a history, but a part of it cannot be used, so its verdict is unknown.
    #[error(transparent)]
    Incomplete(FormatError),
}

/// Reads the text of a `history.edn`, `history.txt` or `jepsen.log`.
///
/// If `model` is `None`, the model is inferred from the names of the operations.
pub fn read(text: &str, model: Option<HistoryModel>) -> Result<JepsenHistory, JepsenError> {
    let mut log = CallLog::default();
    let parsed = match maps::recognise(text) {
        Ok(()) => maps::read(text, &mut log),
        Err(not_edn) => {
            let format = lines::recognise(text).ok_or(JepsenError::Unrecognised(not_edn))?;
            lines::read(text, format, &mut log)
        }
    };

    // A wrong model or NUL bytes are reported in preference to a syntax error.
    if let Some(model @ (HistoryModel::Names | HistoryModel::Groups)) = model {
        let message = format!("histories of {model} are read from ndjson. Omit --model");
        return Err(JepsenError::Unrecognised(FormatError::new(1, message)));
    }
    reject_nul(text).map_err(JepsenError::Incomplete)?;
    parsed.map_err(JepsenError::Incomplete)?;

    if log.calls.is_empty() {
        let last_line = text.lines().count().max(1);
        let message = "the file ends without any client operation, so nothing was checked";
        return Err(JepsenError::Incomplete(FormatError::new(last_line, message)));
    }

    let interpretations = objects::interpret(&log, model).map_err(JepsenError::Incomplete)?;
    Ok(JepsenHistory::new(interpretations, &log))
}

/// Returns an error at the first NUL byte. After a crash, NUL bytes can replace any number of
/// events.
fn reject_nul(text: &str) -> Result<(), FormatError> {
    let Some(offset) = text.find('\0') else { return Ok(()) };
    let message =
        "NUL bytes may indicate lost events. Check another copy of the history, or fix this line";
    Err(FormatError::at(text, offset, message))
}

/// The `:type` of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Invoke,
    Ok,
    Fail,
    Info,
}

impl Kind {
    /// Reads the keyword that Jepsen uses, without its colon.
    fn parse(word: &str) -> Option<Self> {
        match word {
            "invoke" => Some(Kind::Invoke),
            "ok" => Some(Kind::Ok),
            "fail" => Some(Kind::Fail),
            "info" => Some(Kind::Info),
            _ => None,
        }
    }
}

/// Returns whether a process, as the file spells it, is the nemesis. Every other one is a client.
fn is_nemesis(process: &str) -> bool {
    matches!(process, ":nemesis" | "nemesis" | "\"nemesis\"")
}

/// Event of a client.
struct LogEvent<'a> {
    line: usize,
    process: String,
    kind: Kind,
    /// The name of the operation, such as `read`, which Jepsen calls `:f`.
    function: &'a str,
    /// The field `:key`, which the histories of porcupine's key-value stores have.
    key: Option<Edn<'a>>,
    value: Edn<'a>,
}

impl LogEvent<'_> {
    fn error(&self, message: impl Into<String>) -> FormatError {
        FormatError::new(self.line, message)
    }
}

/// An invocation with its completion. The time of an event is its position among all events.
struct LoggedCall<'a> {
    process: u64,
    invoked_at: u64,
    invocation: LogEvent<'a>,
    completion: Option<Completion<'a>>,
}

struct Completion<'a> {
    time: u64,
    event: LogEvent<'a>,
}

impl<'a> LoggedCall<'a> {
    /// Returns the completion, if it is of this kind.
    fn completed_as(&self, kind: Kind) -> Option<&Completion<'a>> {
        self.completion.as_ref().filter(|completion| completion.event.kind == kind)
    }
}

/// The calls of a file, in the order of their invocations.
///
/// A process has at most one pending call, because a completion does not say which call it belongs
/// to. A call is pending if and only if it has no completion.
#[derive(Default)]
struct CallLog<'a> {
    calls: Vec<LoggedCall<'a>>,
    /// The processes, by their names in the file.
    processes: HashMap<String, Process>,
    /// The time of the next event.
    next_time: u64,
    /// True if a failed `:cas` shows that the register held another value; see [`lines`].
    failed_cas_is_mismatch: bool,
}

struct Process {
    /// The position of the process in the order of first appearance.
    number: u64,
    /// The index of the pending call.
    pending: Option<usize>,
}

impl<'a> CallLog<'a> {
    /// Adds the next event of the file.
    fn push(&mut self, event: LogEvent<'a>) -> Result<(), FormatError> {
        let time = self.next_time;
        self.next_time += 1;

        let new_process = Process { number: self.processes.len() as u64, pending: None };
        let process = self.processes.entry(event.process.clone()).or_insert(new_process);

        // An idle process can only invoke a call.
        let Some(pending) = process.pending else {
            if event.kind != Kind::Invoke {
                let function = excerpt(event.function);
                let problem = format!("completes :{function}, but has invoked nothing");
                return Err(pairing_error(&event, &problem));
            }
            process.pending = Some(self.calls.len());
            self.calls.push(LoggedCall {
                process: process.number,
                invoked_at: time,
                invocation: event,
                completion: None,
            });
            return Ok(());
        };

        // A busy process can only complete its call.
        let call = &mut self.calls[pending];
        let line = call.invocation.line;
        debug_assert!(call.completion.is_none(), "the completed call of line {line} is pending");
        if event.kind == Kind::Invoke {
            let problem =
                format!("invokes an operation while the one from line {line} is still pending");
            return Err(pairing_error(&event, &problem));
        }
        if event.function != call.invocation.function {
            let function = excerpt(event.function);
            let problem =
                format!("completes :{function}, but invoked something else in line {line}");
            return Err(pairing_error(&event, &problem));
        }
        call.completion = Some(Completion { time, event });
        process.pending = None;
        Ok(())
    }

    fn invocations(&self) -> impl Iterator<Item = &LogEvent<'a>> {
        self.calls.iter().map(|call| &call.invocation)
    }
}

fn pairing_error(event: &LogEvent, problem: &str) -> FormatError {
    let process = excerpt(&event.process);
    event.error(format!("process {process} {problem}. Check one whole run, or remove this event"))
}

/// Formats an excerpt of a file for a message, on one line and truncated if it is long.
fn excerpt(part: impl fmt::Display) -> String {
    const CHARS_MAX: usize = 200;
    let text = part.to_string().replace(char::is_control, " ");
    match text.char_indices().nth(CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}
