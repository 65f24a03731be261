//! Reads line-based events: `PROCESS :TYPE :F VALUE` and an optional error, separated by tabs or
//! spaces. `history.txt` contains only such lines. In a log, they are the messages of one logger:
//!
//! ```text
//! INFO  jepsen.util - 0 :ok :read 1
//! INFO [2020-01-02 03:04:05,678] jepsen worker 0 - jepsen.util 0 :ok :read 1
//! 2024-01-02 03:04:05,678{GMT} INFO [jepsen worker 0] jepsen.print: 0 :ok :read 1
//! ```
//!
//! Other lines of a log are skipped, unless they look like a part of an event. A log of a complete
//! run must also account for every call: with a completion, or by saying that its process crashed.
//!
//! A failed call had no effect and reveals nothing. Logs in the first format are an exception, as
//! in porcupine: a `:cas` that failed without an error observed a different value. This rule
//! applies only if the log has no error column, and no other operation fails without a reason.

use std::collections::HashSet;

use super::{CallLog, Kind, LogEvent, is_nemesis};
use crate::formats::FormatError;
use crate::formats::edn::{Edn, EdnReader};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LineFormat {
    Table,
    Log,
}

/// Detects the format, or returns `None` if the text matches neither.
pub(super) fn recognise(text: &str) -> Option<LineFormat> {
    if text.lines().filter_map(message).any(|message| Columns::of(message).is_some()) {
        Some(LineFormat::Log)
    } else if text.lines().any(|line| Columns::of(line).is_some()) {
        Some(LineFormat::Table)
    } else {
        // A run that ended before its first call.
        text.lines()
            .any(|line| line.contains("INFO") && line.contains(" jepsen."))
            .then_some(LineFormat::Log)
    }
}

pub(super) fn read<'a>(
    text: &'a str,
    format: LineFormat,
    log: &mut CallLog<'a>,
) -> Result<(), FormatError> {
    let mut only_cas_fails_plainly = true;
    // An error message may span many lines.
    let mut in_error = false;
    // After the last event, a log may repeat events in its analysis, or begin another run.
    let mut must_be_last: Option<FormatError> = None;
    let mut last_event = 0;
    let mut may_have_ended = false;
    let mut is_complete = false;
    let mut crashed = HashSet::new();
    let prefix = event_prefix(text);
    for (number, line) in (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty()) {
        let error =
            |message: &str| FormatError::new(number, format!("{message}. Fix or remove this line"));
        let said =
            if format == LineFormat::Log { message(line) } else { Some(without_brackets(line)) };
        let Some(said) = said.filter(|said| format == LineFormat::Table || !said.trim().is_empty())
        else {
            if Columns::of(line).is_some()
                || is_end_of_event(line)
                || is_beginning_of(&prefix, line)
            {
                let stray = error(
                    "this may be a damaged event, or one that is not from jepsen.util or \
                     jepsen.print",
                );
                if !may_have_ended {
                    return Err(stray);
                }
                must_be_last.get_or_insert(stray);
            } else if last_event > 0 && RUN_BEGINS.iter().any(|words| line.contains(words)) {
                must_be_last.get_or_insert(FormatError::new(
                    number,
                    "a second run begins. Check each run separately",
                ));
            }
            crashed.extend(crashed_process(line));
            may_have_ended |= line.contains("jepsen.core");
            is_complete |= line.contains("jepsen.core")
                && RUN_IS_COMPLETE.iter().any(|words| line.contains(words));
            continue;
        };
        let Some(columns) = Columns::of(said) else {
            if resembles_event(said) || (format == LineFormat::Table && !in_error) {
                return Err(error("expected a process, and then :invoke, :ok, :fail or :info"));
            }
            continue;
        };
        if let Some(error) = must_be_last {
            return Err(error);
        }
        if format == LineFormat::Log && line[..line.len() - said.len()].matches("INFO").count() > 1
        {
            return Err(error("this event is appended to a truncated line"));
        }
        last_event = number;
        may_have_ended = false;
        is_complete = false;
        if is_nemesis(columns.process) {
            in_error = true;
            continue;
        }
        let (event, has_error) = columns.event(number).map_err(|message| error(&message))?;
        in_error = has_error;
        // Old logs have the error in place of the value.
        let has_reason = matches!(event.value, Edn::Keyword(_));
        let other_failure =
            event.kind == Kind::Fail && (has_error || event.f != "cas" && !has_reason);
        only_cas_fails_plainly &= line.starts_with(OLD_LOG) && !other_failure;
        log.push(event)?;
    }
    let lost = log
        .calls
        .iter()
        .find(|call| call.completion.is_none() && !crashed.contains(&*call.invocation.process));
    // A line that seemed to belong to the analysis may also be the missing completion.
    if let Some(call) = lost
        && (is_complete || must_be_last.is_some())
    {
        let advice = "Check the run's history.edn, or add the lost line";
        return Err(call
            .invocation
            .error(format!("the run ended, but this operation has no completion. {advice}")));
    }
    log.failed_cas_is_mismatch = only_cas_fails_plainly;
    torn_end(text, format, last_event).map_or(Ok(()), Err)
}

const OLD_LOG: &str = "INFO  jepsen.util - ";
const RUN_BEGINS: [&str; 2] = ["Running test", "Relative time begins now"];
const RUN_IS_COMPLETE: [&str; 2] = ["Run complete", "Analyzing"];

/// Returns the process of a line such as `Process 4 crashed`. Its call has no completion in a log.
fn crashed_process(line: &str) -> Option<&str> {
    let (process, rest) = word(line.split_once("Process ")?.1);
    (rest.starts_with("crashed") || rest.starts_with("indeterminate")).then_some(process)
}

/// Strips the digits from a text, because the prefixes of a log's events differ only in their
/// digits.
fn shape(text: &str) -> impl Iterator<Item = char> {
    text.chars().filter(|char| !char.is_ascii_digit())
}

/// Returns what a log writes before the first event of a client.
fn event_prefix(text: &str) -> String {
    let prefix = text.lines().find_map(|line| {
        let said = message(line)?;
        (!is_nemesis(Columns::of(said)?.process)).then(|| &line[..line.len() - said.len()])
    });
    shape(prefix.unwrap_or_default()).collect()
}

/// Returns whether a line is truncated within the prefix of an event.
fn is_beginning_of(prefix: &str, line: &str) -> bool {
    let mut expected = prefix.chars();
    shape(line).next().is_some() && shape(line).all(|char| expected.next() == Some(char))
}

/// Returns whether a line may be an event whose beginning is lost or damaged.
fn is_end_of_event(line: &str) -> bool {
    const TYPES: [&str; 4] = [":invoke", ":ok", ":fail", ":info"];
    let words: Vec<&str> = line.split_whitespace().collect();
    let is_event = |words: &[&str]| {
        words[0].parse::<u64>().is_ok() && TYPES.contains(&words[1]) && words[2].starts_with(':')
    };
    let begins_in_type = matches!(words[..], [first, f, ..]
        if f.starts_with(':') && TYPES.iter().any(|kind| kind.ends_with(first)));
    line.contains("\t:") || begins_in_type || words.windows(3).any(is_event)
}

/// Returns an error if the last line lacks a newline and may be a truncated event. A value counts
/// as truncated if it is a prefix of another value in the file: `1` may have been `12`.
fn torn_end(text: &str, format: LineFormat, last_event: usize) -> Option<FormatError> {
    let (before, last) = text.rsplit_once('\n').filter(|(_, last)| !last.trim().is_empty())?;
    let number = before.matches('\n').count() + 2;
    let torn = if number == last_event {
        let end = last.rsplit(char::is_whitespace).next().filter(|end| !end.is_empty())?;
        let events = before.lines().filter_map(|line| Columns::of(message(line).unwrap_or(line)));
        let mut words =
            events.flat_map(|columns| word(columns.rest).1.split([' ', '\t', '[', ']']));
        words.any(|word| word.len() > end.len() && word.starts_with(end))
    } else {
        format == LineFormat::Log && number == last_event + 1 && !last.contains(" jepsen.core")
    };
    torn.then(|| {
        FormatError::new(
            number,
            "the last line may be truncated. Remove it, or end it with a newline",
        )
    })
}

/// Returns the message of a log line, if it is from a logger that writes events.
fn message(line: &str) -> Option<&str> {
    let after = ["jepsen.util", "jepsen.print"]
        .iter()
        .find_map(|logger| Some(line.split_once(logger)?.1))?;
    let message = [" - ", ": ", " "].iter().find_map(|separator| after.strip_prefix(separator))?;
    // Some versions put the time first, as in `[ 123 ] `.
    Some(
        message
            .strip_prefix("[ ")
            .and_then(|rest| rest.split_once(" ] "))
            .map_or(message, |(_, rest)| rest),
    )
}

/// Returns the inside of `[0 :ok :read 1]`, as old examples of Knossos write an event.
fn without_brackets(line: &str) -> &str {
    line.trim().strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(line)
}

/// Returns the first word of a text, and the rest.
fn word(text: &str) -> (&str, &str) {
    let text = text.trim_start();
    text.split_once(char::is_whitespace).unwrap_or((text, ""))
}

/// Returns whether a text that does not parse as an event may be a damaged one.
fn resembles_event(text: &str) -> bool {
    let (first, rest) = word(text);
    let is_type = |word: &str| word.strip_prefix(':').and_then(Kind::parse).is_some();
    first.parse::<u64>().is_ok()
        || text.contains("\t:")
        || is_type(first)
        || rest.trim_start().starts_with(":invoke")
}

struct Columns<'a> {
    process: &'a str,
    kind: Kind,
    rest: &'a str,
}

impl<'a> Columns<'a> {
    fn of(text: &'a str) -> Option<Self> {
        // Between tabs, the name of a process may have spaces.
        let (process, rest) =
            text.split_once('\t').filter(|(first, _)| !first.contains(" :")).unwrap_or(word(text));
        let (kind, rest) = word(rest);
        let process = process.trim();
        let kind = Kind::parse(kind.strip_prefix(':')?)?;
        // A line of an EDN map, such as `{:type :ok`, is not an event.
        let in_map = process.ends_with(":type");
        (!process.is_empty() && !in_map).then_some(Self { process, kind, rest })
    }

    /// Returns the event, and whether an error follows it.
    fn event(self, line: usize) -> Result<(LogEvent<'a>, bool), String> {
        let mut reader = EdnReader::new(self.rest);
        let mut next = || reader.next_element().map(|found| found.map(|(_, element)| element));
        let (Ok(Some(Edn::Keyword(f))), value) = (next(), next()) else {
            return Err("expected an operation such as :read after the type".to_owned());
        };
        let value = value.map_err(|error| error.message)?.ok_or("the value is missing")?;
        let error = reader.rest().trim_end();
        if matches!(self.kind, Kind::Invoke | Kind::Ok)
            && !error.is_empty()
            && !error.starts_with('\t')
        {
            return Err("more than one value follows the operation".to_owned());
        }
        if error.contains("\t:invoke\t") || error.contains("\t:ok\t") {
            return Err("two events are on one line".to_owned());
        }
        let event = LogEvent {
            line,
            process: self.process.to_owned(),
            kind: self.kind,
            f,
            key: None,
            value,
        };
        Ok((event, !error.is_empty()))
    }
}
