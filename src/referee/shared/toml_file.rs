//! Reads the TOML files that users write, and reports each mistake with its line.
//!
//! The TOML parser finds mistakes in syntax and types, and the caller finds values that make no
//! sense. Both kinds of mistake get the same form: `line 7: …`.

use std::ops::Range;

use serde::de::DeserializeOwned;

/// The byte range of a mistake in the text, and its description. `0..0` stands for the whole file.
pub type Mistake = (Range<usize>, String);

/// Parses a file, and passes its content to `check`, which validates and converts it.
pub fn parse<Content: DeserializeOwned, Checked>(
    text: &str,
    check: impl FnOnce(Content) -> Result<Checked, Mistake>,
) -> Result<Checked, String> {
    match toml::from_str(text) {
        Ok(content) => check(content).map_err(|mistake| describe(text, mistake)),
        Err(error) => {
            let span = error.span().unwrap_or_default();
            Err(describe(text, (span, error.message().to_owned())))
        }
    }
}

fn describe(text: &str, (span, reason): Mistake) -> String {
    let is_about_whole_file = span.end == 0;
    if is_about_whole_file {
        return reason;
    }

    let lines_before = text.bytes().take(span.start).filter(|byte| *byte == b'\n').count();
    format!("line {}: {reason}", lines_before + 1)
}
