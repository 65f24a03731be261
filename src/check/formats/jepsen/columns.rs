//! Parses one line of a `history.txt` or a `jepsen.log`.
//!
//! An event has the columns `PROCESS :TYPE :F VALUE` and an optional error, separated by tabs or
//! spaces. In a log, the event is the *message* that follows a *prefix*. The prefix ends with the
//! name of the logger, and depends on the version of Jepsen:
//!
//! ```text
//! INFO  jepsen.util - 0 :ok :read 1
//! INFO [2020-01-02 03:04:05,678] jepsen worker 0 - jepsen.util 0 :ok :read 1
//! 2024-01-02 03:04:05,678{GMT} INFO [jepsen worker 0] jepsen.print: 0 :ok :read 1
//! ```

use super::{Kind, LogEvent};
use crate::formats::edn::{Edn, EdnReader};

/// The loggers that write events, and the separators between a logger and its message.
const EVENT_LOGGERS: [&str; 2] = ["jepsen.util", "jepsen.print"];
const SEPARATORS: [&str; 3] = [" - ", ": ", " "];

/// A text that begins like an event: with a process and a type.
pub(super) struct Columns<'a> {
    pub process: &'a str,
    kind: Kind,
    /// The operation, its value, and an optional error.
    pub rest: &'a str,
}

impl<'a> Columns<'a> {
    pub fn of(text: &'a str) -> Option<Self> {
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
    pub fn parse(self, line: usize) -> Result<ParsedLine<'a>, String> {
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

pub(super) struct ParsedLine<'a> {
    pub event: LogEvent<'a>,
    /// True if an error message follows the value.
    pub has_error: bool,
}

pub(super) fn is_event(text: &str) -> bool {
    Columns::of(text).is_some()
}

/// Returns the message of a log line, if it is from a logger that writes events.
pub(super) fn logged_message(line: &str) -> Option<&str> {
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
pub(super) fn prefix_of<'a>(line: &'a str, message: &str) -> &'a str {
    &line[..line.len() - message.len()]
}

/// Returns the inside of `[0 :ok :read 1]`, as old examples of Knossos write an event.
pub(super) fn without_brackets(line: &str) -> &str {
    line.trim().strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(line)
}

/// Returns the first word of a text, and the rest.
pub(super) fn split_word(text: &str) -> (&str, &str) {
    let text = text.trim_start();
    text.split_once(char::is_whitespace).unwrap_or((text, ""))
}

/// Parses a type with its colon, such as `:ok`.
pub(super) fn parse_kind(word: &str) -> Option<Kind> {
    Kind::parse(word.strip_prefix(':')?)
}
