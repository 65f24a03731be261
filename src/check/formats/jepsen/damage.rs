//! Recognises lines of a Jepsen log that may be the remains of an event.
//!
//! A log has many lines that are not events, and those are skipped. Skipping a damaged event could
//! change the verdict, however. Each function here looks for one kind of damage:
//!
//! ```text
//! INFO  jepsen.util - 0 :ok :read 12    the intact event
//! INFO  jeps                            is_beginning_of
//! INFO  jepsen.util - 0 :o              resembles_event
//! INFO  jepsen.util - 0 :ok :read 1     ends_with_truncated_value
//! ok :read 12                           is_end_of_event
//! ```
//!
//! These tests are guesses. A false alarm only makes the verdict unknown, so they are generous.

use super::columns::{Columns, logged_message, parse_kind, prefix_of, split_word};
use super::is_nemesis;

/// Returns the text before the first event of a client. Its digits are removed, because the
/// prefixes of a log's events differ only in their digits.
pub(super) fn event_prefix(text: &str) -> String {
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

/// Returns whether a line may be truncated within the log's [`event_prefix`].
pub(super) fn is_beginning_of(prefix: &str, line: &str) -> bool {
    let is_only_digits = without_digits(line).next().is_none();
    let mut expected = prefix.chars();
    !is_only_digits && without_digits(line).all(|char| expected.next() == Some(char))
}

/// Returns whether a message that does not parse as an event may be a damaged one.
pub(super) fn resembles_event(message: &str) -> bool {
    let (first, rest) = split_word(message);
    is_number(first)
        || message.contains("\t:")
        || parse_kind(first).is_some()
        || rest.trim_start().starts_with(":invoke")
}

/// Returns whether the last word of a line is a proper prefix of a value in the `earlier` lines.
/// For example, `1` may have been `12`.
pub(super) fn ends_with_truncated_value(line: &str, earlier: &str) -> bool {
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

/// Returns whether a line may be an event whose beginning is lost or damaged.
pub(super) fn is_end_of_event(line: &str) -> bool {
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

fn is_number(word: &str) -> bool {
    word.parse::<u64>().is_ok()
}

fn without_digits(text: &str) -> impl Iterator<Item = char> {
    text.chars().filter(|char| !char.is_ascii_digit())
}
