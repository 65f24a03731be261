//! Reads the TOML files that users write, and gives each mistake its line.

use std::ops::Range;

use serde::de::DeserializeOwned;

/// The position of a mistake in the text, and its description. `0..0` stands for the whole file.
pub type Mistake = (Range<usize>, String);

/// Parses a file, and passes it to `check`. The error begins with the number of the invalid line,
/// if there is one.
pub fn parse<F: DeserializeOwned, T>(
    text: &str,
    check: impl FnOnce(F) -> Result<T, Mistake>,
) -> Result<T, String> {
    let parsed = toml::from_str(text)
        .map_err(|error| (error.span().unwrap_or_default(), error.message().to_owned()));
    parsed.and_then(check).map_err(|(span, reason)| match span.end {
        0 => reason,
        _ => {
            let line = text.bytes().take(span.start).filter(|byte| *byte == b'\n').count() + 1;
            format!("line {line}: {reason}")
        }
    })
}
