//! Reads line-based events: `PROCESS :TYPE :F VALUE` and an optional error, separated by tabs or
//! spaces. `history.txt` contains only such lines. In a log, they are the messages of one logger:
//!
//! ```text
//! INFO  jepsen.util - 0 :ok :read 1
//! INFO [2020-01-02 03:04:05,678] jepsen worker 0 - jepsen.util 0 :ok :read 1
//! 2024-01-02 03:04:05,678{GMT} INFO [jepsen worker 0] jepsen.print: 0 :ok :read 1
//! ```
//!
//! A lost event can change the verdict, so most of this file looks for damage. Other lines of a log
//! are skipped only if they do not look like a part of an event. A log of a complete run must also
//! account for every call: with a completion, or by saying that its process crashed. After its last
//! event, a log may go on with Jepsen's *analysis*, which quotes events that must not count twice.
//!
//! A failed call had no effect and reveals nothing. Logs in the first format are an exception, as
//! in porcupine: a `:cas` that failed without an error observed a different value. This rule
//! applies only if the log has no error column, and no other operation fails without a reason.

use std::collections::HashSet;

use super::{CallLog, Kind, LogEvent, is_nemesis};
use crate::formats::FormatError;
use crate::formats::edn::{Edn, EdnReader};

/// The loggers that write events, and the separators between a logger and its message.
const EVENT_LOGGERS: [&str; 2] = ["jepsen.util", "jepsen.print"];
const SEPARATORS: [&str; 3] = [" - ", ": ", " "];
/// The beginning of every event in the first format above.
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
        if self.format == LineFormat::Log && prefix_of(line, message).matches("INFO").count() > 1 {
            return Err(line_error(number, "this event is appended to a truncated line"));
        }
        self.last_event_line = number;
        self.phase = Phase::Running;

        // The value of the nemesis is not parsed, and may continue on the next line.
        if is_nemesis(columns.process) {
            self.is_in_error_message = true;
            return Ok(None);
        }

        let parsed = columns.parse(number).map_err(|problem| line_error(number, &problem))?;
        self.is_in_error_message = parsed.has_error;
        if !line.starts_with(OLD_LOG_PREFIX) || parsed.makes_failures_ambiguous() {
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

fn line_error(number: usize, problem: &str) -> FormatError {
    FormatError::new(number, format!("{problem}. Fix or remove this line"))
}

/// A text that begins like an event: with a process and a type.
struct Columns<'a> {
    process: &'a str,
    kind: Kind,
    /// The operation, its value, and an optional error.
    rest: &'a str,
}

impl<'a> Columns<'a> {
    fn of(text: &'a str) -> Option<Self> {
        // Between tabs, the name of a process may have spaces.
        let (process, rest) = match text.split_once('\t') {
            Some((first, rest)) if !first.contains(" :") => (first, rest),
            Some(_) | None => split_word(text),
        };
        let process = process.trim();
        let (kind, rest) = split_word(rest);
        let kind = parse_kind(kind)?;

        // A line of an EDN map, such as `{:type :ok`, is not an event.
        if process.is_empty() || process.ends_with(":type") {
            return None;
        }
        Some(Self { process, kind, rest })
    }

    /// Parses the rest of the event, or describes the problem with it.
    fn parse(self, line: usize) -> Result<ParsedLine<'a>, String> {
        let Self { process, kind, rest } = self;
        let mut reader = EdnReader::new(rest);
        let Ok(Some((_, Edn::Keyword(function)))) = reader.next_element() else {
            return Err("expected an operation such as :read after the type".to_owned());
        };
        let Some((_, value)) = reader.next_element().map_err(|error| error.message)? else {
            return Err("the value is missing".to_owned());
        };

        // The remainder is an error message. After `:invoke` or `:ok` it needs a column of its own,
        // because it could otherwise be a part of the value.
        let error = reader.rest().trim_end();
        let has_error = !error.is_empty();
        if matches!(kind, Kind::Invoke | Kind::Ok) && has_error && !error.starts_with('\t') {
            return Err("more than one value follows the operation".to_owned());
        }
        if error.contains("\t:invoke\t") || error.contains("\t:ok\t") {
            return Err("two events are on one line".to_owned());
        }

        let event =
            LogEvent { line, process: process.to_owned(), kind, function, key: None, value };
        Ok(ParsedLine { event, has_error })
    }
}

struct ParsedLine<'a> {
    event: LogEvent<'a>,
    /// True if an error message follows the value.
    has_error: bool,
}

impl ParsedLine<'_> {
    /// Returns whether this event shows that a failed `:cas` in its log need not be a mismatch.
    fn makes_failures_ambiguous(&self) -> bool {
        if self.event.kind != Kind::Fail {
            return false;
        }
        // Old logs have the reason of a failure in place of the value, such as `:timed-out`.
        let has_reason = matches!(self.event.value, Edn::Keyword(_));
        self.has_error || (self.event.function != "cas" && !has_reason)
    }
}

fn is_event(text: &str) -> bool {
    Columns::of(text).is_some()
}

/// Returns the message of a log line, if it is from a logger that writes events.
fn logged_message(line: &str) -> Option<&str> {
    let (_, after) = EVENT_LOGGERS.iter().find_map(|logger| line.split_once(logger))?;
    let message = SEPARATORS.iter().find_map(|separator| after.strip_prefix(separator))?;

    // Some versions put the time first, as in `[ 123 ] `.
    if let Some(timed) = message.strip_prefix("[ ")
        && let Some((_, rest)) = timed.split_once(" ] ")
    {
        return Some(rest);
    }
    Some(message)
}

/// Returns the part of a log line before its message.
fn prefix_of<'a>(line: &'a str, message: &str) -> &'a str {
    &line[..line.len() - message.len()]
}

/// Returns the inside of `[0 :ok :read 1]`, as old examples of Knossos write an event.
fn without_brackets(line: &str) -> &str {
    line.trim().strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(line)
}

/// Returns the process of a line such as `Process 4 crashed`.
fn crashed_process(line: &str) -> Option<&str> {
    let (_, after) = line.split_once("Process ")?;
    let (process, rest) = split_word(after);
    let has_crashed = rest.starts_with("crashed") || rest.starts_with("indeterminate");
    if has_crashed { Some(process) } else { None }
}

/// Returns the text before the first event of a client. Its digits are removed, because the
/// prefixes of a log's events differ only in their digits.
fn event_prefix(text: &str) -> String {
    for line in text.lines() {
        if let Some(message) = logged_message(line)
            && let Some(columns) = Columns::of(message)
            && !is_nemesis(columns.process)
        {
            return without_digits(prefix_of(line, message)).collect();
        }
    }
    String::new()
}

/// Returns whether a line is truncated within the prefix of an event.
fn is_beginning_of(prefix: &str, line: &str) -> bool {
    let is_only_digits = without_digits(line).next().is_none();
    let mut expected = prefix.chars();
    !is_only_digits && without_digits(line).all(|char| expected.next() == Some(char))
}

/// Returns whether a line may be an event whose beginning is lost or damaged.
fn is_end_of_event(line: &str) -> bool {
    const TYPES: [&str; 4] = [":invoke", ":ok", ":fail", ":info"];
    if line.contains("\t:") {
        return true;
    }

    // The line may begin within the type, as in `voke :read nil`.
    let words: Vec<&str> = line.split_whitespace().collect();
    if let [first, function, ..] = words[..]
        && function.starts_with(':')
        && TYPES.iter().any(|kind| kind.ends_with(first))
    {
        return true;
    }

    // A process, a type and an operation may follow any other text.
    words
        .windows(3)
        .any(|run| is_number(run[0]) && TYPES.contains(&run[1]) && run[2].starts_with(':'))
}

/// Returns whether a message that does not parse as an event may be a damaged one.
fn resembles_event(message: &str) -> bool {
    let (first, rest) = split_word(message);
    is_number(first)
        || message.contains("\t:")
        || parse_kind(first).is_some()
        || rest.trim_start().starts_with(":invoke")
}

/// Returns whether the last word of a line is a proper prefix of a value in the `earlier` lines.
/// For example, `1` may have been `12`.
fn ends_with_truncated_value(line: &str, earlier: &str) -> bool {
    let last_word = line.rsplit(char::is_whitespace).next().unwrap_or_default();
    if last_word.is_empty() {
        return false;
    }

    for other in earlier.lines() {
        let Some(columns) = Columns::of(logged_message(other).unwrap_or(other)) else { continue };
        let (_function, value) = split_word(columns.rest);
        let mut words = value.split([' ', '\t', '[', ']']);
        if words.any(|word| word.len() > last_word.len() && word.starts_with(last_word)) {
            return true;
        }
    }
    false
}

/// Returns the first word of a text, and the rest.
fn split_word(text: &str) -> (&str, &str) {
    let text = text.trim_start();
    text.split_once(char::is_whitespace).unwrap_or((text, ""))
}

/// Parses a type with its colon, such as `:ok`.
fn parse_kind(word: &str) -> Option<Kind> {
    Kind::parse(word.strip_prefix(':')?)
}

fn is_number(word: &str) -> bool {
    word.parse::<u64>().is_ok()
}

fn contains_any(line: &str, phrases: &[&str]) -> bool {
    phrases.iter().any(|phrase| line.contains(phrase))
}

fn without_digits(text: &str) -> impl Iterator<Item = char> {
    text.chars().filter(|char| !char.is_ascii_digit())
}
