//! Reads histories with one event on each line (see [`super::columns`]). A `history.txt` has only
//! events, while a `jepsen.log` has them among other messages.
//!
//! A lost event can change the verdict, so the reader insists on three things:
//!
//! - A line is skipped only if it does not look like a part of an event (see [`super::damage`]).
//!   The exception is Jepsen's *analysis* after the last event, which quotes earlier events.
//! - The log of a complete run accounts for every call: with a completion, or by saying that its
//!   process crashed.
//! - The last line is not truncated.
//!
//! A failed call had no effect and reveals nothing. Logs in Jepsen's oldest format are an
//! exception, as in porcupine: a `:cas` that failed without an error observed a different value.
//! This rule applies only if no failure has an error, and no other operation fails without a
//! reason.

use std::collections::HashSet;

use super::columns::{
    Columns, ParsedLine, is_event, logged_message, prefix_of, split_word, without_brackets,
};
use super::damage::{
    ends_with_truncated_value, event_prefix, is_beginning_of, is_end_of_event, resembles_event,
};
use super::{CallLog, Kind, LogEvent, is_nemesis};
use crate::formats::FormatError;
use crate::formats::edn::Edn;

/// The beginning of every event in Jepsen's oldest format.
const OLD_LOG_PREFIX: &str = "INFO  jepsen.util - ";
/// The logger that reports the phases of a run, and the phrases that mark those phases.
const CORE_LOGGER: &str = "jepsen.core";
const RUN_BEGINS: [&str; 2] = ["Running test", "Relative time begins now"];
const RUN_IS_COMPLETE: [&str; 2] = ["Run complete", "Analyzing"];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LineFormat {
    /// Only events, as in `history.txt`.
    Table,
    /// Events among other messages, as in `jepsen.log`.
    Log,
}

/// Detects the format, or returns `None` if the text matches neither.
pub(super) fn recognise(text: &str) -> Option<LineFormat> {
    if text.lines().filter_map(logged_message).any(is_event) {
        return Some(LineFormat::Log);
    }
    if text.lines().any(is_event) {
        return Some(LineFormat::Table);
    }
    // A run that ended before its first call leaves a log without events.
    if text.lines().any(|line| line.contains("INFO") && line.contains(" jepsen.")) {
        return Some(LineFormat::Log);
    }
    None
}

/// Adds all events of the text to `log`.
pub(super) fn read<'a>(
    text: &'a str,
    format: LineFormat,
    log: &mut CallLog<'a>,
) -> Result<(), FormatError> {
    let mut reader = LineReader::new(text, format);
    for (number, line) in (1..).zip(text.lines()) {
        if let Some(event) = reader.read_line(number, line)? {
            log.push(event)?;
        }
    }

    reader.check_no_completion_is_lost(log)?;
    reader.check_last_line(text)?;
    log.failed_cas_is_mismatch = reader.failed_cas_is_mismatch;
    Ok(())
}

/// The knowledge that is carried from one line to the next.
struct LineReader<'a> {
    format: LineFormat,
    /// The text with which this log begins an event, without its digits.
    event_prefix: String,
    /// The line of the latest event, or 0 before the first one.
    last_event_line: usize,
    /// True if the latest event may have an error message, which can span many lines.
    is_in_error_message: bool,
    /// The progress of the run, according to the lines since the latest event.
    phase: Phase,
    /// The error for a line that is acceptable only if no further event follows.
    error_if_events_follow: Option<FormatError>,
    /// The processes that the log reports as crashed. Their last calls have no completion.
    crashed: HashSet<&'a str>,
    /// True as long as the log qualifies for porcupine's rule about a failed `:cas`.
    failed_cas_is_mismatch: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Running,
    /// The core logger has written something, so the analysis may have begun.
    MayHaveEnded,
    /// The core logger has reported the end of the run.
    Complete,
}

impl<'a> LineReader<'a> {
    fn new(text: &str, format: LineFormat) -> Self {
        Self {
            format,
            event_prefix: event_prefix(text),
            last_event_line: 0,
            is_in_error_message: false,
            phase: Phase::Running,
            error_if_events_follow: None,
            crashed: HashSet::new(),
            failed_cas_is_mismatch: true,
        }
    }

    /// Returns the event of a client, or `None` if the line can be skipped.
    fn read_line(
        &mut self,
        number: usize,
        line: &'a str,
    ) -> Result<Option<LogEvent<'a>>, FormatError> {
        if line.trim().is_empty() {
            return Ok(None);
        }

        let message = match self.format {
            LineFormat::Table => without_brackets(line),
            LineFormat::Log => match logged_message(line) {
                Some(message) if !message.trim().is_empty() => message,
                Some(_) | None => {
                    self.skip_other_line(number, line)?;
                    return Ok(None);
                }
            },
        };

        // A logger writes other messages too, but a table has only events and their errors.
        let Some(columns) = Columns::of(message) else {
            let must_be_event = self.format == LineFormat::Table && !self.is_in_error_message;
            if must_be_event || resembles_event(message) {
                let problem = "expected a process, and then :invoke, :ok, :fail or :info";
                return Err(line_error(number, problem));
            }
            return Ok(None);
        };

        // This is an event, so the run has not ended after all.
        if let Some(error) = self.error_if_events_follow.take() {
            return Err(error);
        }
        self.last_event_line = number;
        self.phase = Phase::Running;

        // A line that lost its end also lost its newline, so the next line has two prefixes.
        if self.format == LineFormat::Log && prefix_of(line, message).matches("INFO").count() > 1 {
            return Err(line_error(number, "this event is appended to a truncated line"));
        }

        // The value of the nemesis is not parsed, and may continue on the next line.
        if is_nemesis(columns.process) {
            self.is_in_error_message = true;
            return Ok(None);
        }

        let parsed = columns.parse(number).map_err(|problem| line_error(number, &problem))?;
        self.is_in_error_message = parsed.has_error;
        if !line.starts_with(OLD_LOG_PREFIX) || makes_failures_ambiguous(&parsed) {
            self.failed_cas_is_mismatch = false;
        }
        Ok(Some(parsed.event))
    }

    /// Skips a line of a log that is not a message of an event logger, and notes what the line
    /// says about the run.
    fn skip_other_line(&mut self, number: usize, line: &'a str) -> Result<(), FormatError> {
        if is_event(line) || is_end_of_event(line) || is_beginning_of(&self.event_prefix, line) {
            let problem =
                "this may be a damaged event, or one that is not from jepsen.util or jepsen.print";
            let error = line_error(number, problem);
            if self.phase == Phase::Running {
                return Err(error);
            }
            // The line may be a quotation in the analysis.
            self.error_if_events_follow.get_or_insert(error);
        } else if self.last_event_line > 0 && contains_any(line, &RUN_BEGINS) {
            let error = FormatError::new(number, "a second run begins. Check each run separately");
            self.error_if_events_follow.get_or_insert(error);
        }

        self.crashed.extend(crashed_process(line));
        if line.contains(CORE_LOGGER) && self.phase != Phase::Complete {
            let is_complete = contains_any(line, &RUN_IS_COMPLETE);
            self.phase = if is_complete { Phase::Complete } else { Phase::MayHaveEnded };
        }
        Ok(())
    }

    /// Rejects the log of a finished run in which a call has no completion.
    fn check_no_completion_is_lost(&self, log: &CallLog) -> Result<(), FormatError> {
        // An interrupted run may leave calls pending. However, a line that seemed to belong to the
        // analysis may also be the missing completion.
        if self.phase != Phase::Complete && self.error_if_events_follow.is_none() {
            return Ok(());
        }

        for call in &log.calls {
            if call.completion.is_none() && !self.crashed.contains(&*call.invocation.process) {
                return Err(call.invocation.error(
                    "the run ended, but this operation has no completion. Check the run's \
                     history.edn, or add the lost line",
                ));
            }
        }
        Ok(())
    }

    /// Rejects a last line that lacks a newline, if it may be a truncated event.
    fn check_last_line(&self, text: &str) -> Result<(), FormatError> {
        let Some((before, last)) = text.rsplit_once('\n') else { return Ok(()) };
        if last.trim().is_empty() {
            return Ok(());
        }

        let number = text.matches('\n').count() + 1;
        let is_suspect = if number == self.last_event_line {
            ends_with_truncated_value(last, before)
        } else {
            // The line may have been cut off before it became recognisable as an event.
            let follows_event = number == self.last_event_line + 1;
            self.format == LineFormat::Log && follows_event && !last.contains(" jepsen.core")
        };
        if is_suspect {
            let message = "the last line may be truncated. Remove it, or end it with a newline";
            return Err(FormatError::new(number, message));
        }
        Ok(())
    }
}

/// Returns whether an event shows that a failed `:cas` in its log need not be a mismatch.
fn makes_failures_ambiguous(ParsedLine { event, has_error }: &ParsedLine) -> bool {
    if event.kind != Kind::Fail {
        return false;
    }

    // Old logs have the reason of a failure in place of the value, such as `:timed-out`.
    let has_reason = matches!(event.value, Edn::Keyword(_));
    *has_error || (event.function != "cas" && !has_reason)
}

fn line_error(number: usize, problem: &str) -> FormatError {
    FormatError::new(number, format!("{problem}. Fix or remove this line"))
}

/// Returns the process of a line such as `Process 4 crashed`.
fn crashed_process(line: &str) -> Option<&str> {
    let (_, after) = line.split_once("Process ")?;
    let (process, rest) = split_word(after);
    let has_crashed = rest.starts_with("crashed") || rest.starts_with("indeterminate");
    if has_crashed { Some(process) } else { None }
}

fn contains_any(line: &str, phrases: &[&str]) -> bool {
    phrases.iter().any(|phrase| line.contains(phrase))
}
