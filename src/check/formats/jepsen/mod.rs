//! Reads the histories of Jepsen, Maelstrom, Knossos and porcupine. In reading order:
//!
//! - [`maps`]: events as EDN maps (`history.edn`)
//! - [`lines`]: events as columns (`history.txt`, `jepsen.log`)
//! - this file pairs the events
//! - [`objects`]: interprets the calls as operations on registers, locks or a key-value store
//! - [`checking`]: the check, and the search for the initial value
//!
//! Only nemesis events are skipped. Any other unusable event aborts parsing: it may be a write that
//! explains a read, or a read that nothing explains, so neither verdict would be safe.

mod checking;
mod lines;
mod maps;
mod objects;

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
    let read = match maps::recognise(text) {
        Ok(()) => maps::read(text, &mut log),
        Err(not_edn) => {
            let format = lines::recognise(text).ok_or(JepsenError::Unrecognised(not_edn))?;
            lines::read(text, format, &mut log)
        }
    };
    if let Some(model @ (HistoryModel::Names | HistoryModel::Groups)) = model {
        let message = format!("histories of {model} are read from ndjson. Omit --model");
        return Err(JepsenError::Unrecognised(FormatError::new(1, message)));
    }
    let history = without_nul(text).and(read).and_then(|()| {
        if log.calls.is_empty() {
            let last = text.lines().count().max(1);
            return Err(FormatError::new(
                last,
                "the file ends without any client operation, so nothing was checked",
            ));
        }
        let (objects, with_keys) = objects::of(&log, model)?;
        Ok(JepsenHistory::new(objects, with_keys, &log))
    });
    history.map_err(JepsenError::Incomplete)
}

/// Returns an error at the first NUL byte. After a crash, NUL bytes can replace any number of
/// events.
fn without_nul(text: &str) -> Result<(), FormatError> {
    let message =
        "NUL bytes may indicate lost events. Check another copy of the history, or fix this line";
    text.find('\0').map_or(Ok(()), |at| Err(FormatError::at(text, at, message)))
}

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
    f: &'a str,
    /// Field `:key`, which porcupine's stores have.
    key: Option<Edn<'a>>,
    value: Edn<'a>,
}

impl LogEvent<'_> {
    fn error(&self, message: impl Into<String>) -> FormatError {
        FormatError::new(self.line, message)
    }
}

/// Invocation with its completion. Times are positions among the events.
struct LoggedCall<'a> {
    process: u64,
    invoked_at: u64,
    invocation: LogEvent<'a>,
    completion: Option<(u64, LogEvent<'a>)>,
}

impl<'a> LoggedCall<'a> {
    /// Returns the completion and its time, if it is of this kind.
    fn ended(&self, kind: Kind) -> Option<(u64, &LogEvent<'a>)> {
        self.completion
            .as_ref()
            .filter(|(_, event)| event.kind == kind)
            .map(|(at, event)| (*at, event))
    }
}

/// Calls in the order of their invocations. A process has at most one call in flight.
#[derive(Default)]
struct CallLog<'a> {
    calls: Vec<LoggedCall<'a>>,
    /// Number of each process, and the index of its call that is in flight.
    processes: HashMap<String, (u64, Option<usize>)>,
    events: u64,
    /// True if a failed `:cas` shows that the register held another value; see [`lines`].
    failed_cas_is_mismatch: bool,
}

impl<'a> CallLog<'a> {
    /// Adds an event. A completion belongs to the last invocation of its process.
    fn push(&mut self, event: LogEvent<'a>) -> Result<(), FormatError> {
        let at = self.events;
        let next_number = self.processes.len() as u64;
        self.events += 1;
        let (number, pending) =
            self.processes.entry(event.process.clone()).or_insert((next_number, None));
        let problem = match (event.kind, pending.take().map(|call| &mut self.calls[call])) {
            (Kind::Invoke, None) => {
                *pending = Some(self.calls.len());
                self.calls.push(LoggedCall {
                    process: *number,
                    invoked_at: at,
                    invocation: event,
                    completion: None,
                });
                return Ok(());
            }
            (Kind::Invoke, Some(call)) => {
                format!(
                    "invokes an operation while the one from line {} is still pending",
                    call.invocation.line
                )
            }
            (_, Some(call)) if call.invocation.f == event.f => {
                call.completion = Some((at, event));
                return Ok(());
            }
            (_, Some(call)) => {
                format!(
                    "completes :{}, but invoked something else in line {}",
                    short(event.f),
                    call.invocation.line
                )
            }
            (_, None) => format!("completes :{}, but has invoked nothing", short(event.f)),
        };
        let process = short(&event.process);
        Err(event.error(format!(
            "process {process} {problem}. Check one whole run, or remove this event"
        )))
    }
}

/// Formats an excerpt of a file for a message, on one line and truncated if it is long.
fn short(part: impl fmt::Display) -> String {
    const CHARS_MAX: usize = 200;
    let text = part.to_string().replace(char::is_control, " ");
    match text.char_indices().nth(CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}
