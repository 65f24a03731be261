//! Writes the output of commands to standard output.
//!
//! A failed write must not interrupt a command, whose request may already have been applied or
//! whose servers must still be stopped. The error is therefore only recorded here, and `main`
//! reports it after the command has finished.

use std::fmt::Display;
use std::io::{self, ErrorKind, Write};
use std::sync::OnceLock;

/// The first error other than a closed pipe. A reader such as `head` may exit at any time.
static WRITE_ERROR: OnceLock<io::Error> = OnceLock::new();

/// Replaces the standard macro, which panics if the write fails.
macro_rules! println {
    ($($argument:tt)*) => {{
        let _ = $crate::cli::stdout::write_line(format_args!($($argument)*));
    }};
}

/// Writes one line. A command that prints an endless stream stops when this fails.
pub(super) fn write_line(line: impl Display) -> Result<(), ErrorKind> {
    writeln!(io::stdout(), "{}", escape_controls(line.to_string())).map_err(|error| {
        let kind = error.kind();
        if kind != ErrorKind::BrokenPipe {
            WRITE_ERROR.get_or_init(|| error);
        }
        kind
    })
}

/// Escapes the control characters that JSON allows in a string, and that a terminal obeys like ESC.
/// The result is the same JSON value.
pub(super) fn escape_controls(text: String) -> String {
    let is_control = |c| matches!(c, '\u{7f}'..='\u{9f}');

    // In UTF-8, each of them begins with one of two bytes, which are much faster to search for.
    if !text.as_bytes().contains(&0x7f) && !text.as_bytes().contains(&0xc2) {
        return text;
    }

    let mut escaped = String::new();
    for c in text.chars() {
        if is_control(c) {
            escaped += &format!("\\u{:04x}", u32::from(c));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// Returns the reason why the output is incomplete, if it is.
pub(super) fn write_error() -> Option<&'static io::Error> {
    WRITE_ERROR.get()
}
