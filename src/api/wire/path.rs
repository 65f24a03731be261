//! Percent-encoding (RFC 3986) of names and ids in URLs.
//!
//! A name may contain characters that have a meaning in a URL, so a client encodes ("quotes") it:
//! the name `jobs/a b` becomes the path segment `jobs%2Fa%20b`. The server decodes path segments
//! with [`unquote`], and query parameters with [`unquote_parameter`].

use std::borrow::Cow;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// All characters but the unreserved ones of RFC 3986.
const CHARS_TO_ENCODE: AsciiSet =
    NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The reason why a part of a URL cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnquoteError {
    /// A percent sign is not followed by two hexadecimal digits.
    #[error("a percent sign has to be followed by two hexadecimal digits")]
    Escape,
    /// The decoded bytes are not valid UTF-8.
    #[error("it is not UTF-8")]
    Utf8,
}

/// Percent-encodes a string for a path segment or a query parameter.
pub fn quote(text: &str) -> impl std::fmt::Display + '_ {
    utf8_percent_encode(text, &CHARS_TO_ENCODE)
}

/// Decodes a path segment.
pub fn unquote(segment: &str) -> Result<Cow<'_, str>, UnquoteError> {
    if !segment.as_bytes().contains(&b'%') {
        return Ok(Cow::Borrowed(segment));
    }

    // `percent_decode_str` passes an invalid escape such as `%zz` through as text. That would hide
    // the mistake of a client that does not encode its names, until a name such as `a%41` silently
    // turned into `aA`.
    check_escapes(segment.as_bytes())?;
    percent_decode_str(segment).decode_utf8().map_err(|_| UnquoteError::Utf8)
}

/// Decodes the name or value of a query parameter. A `+` is a space there, as HTML forms and most
/// URL libraries write it.
pub fn unquote_parameter(text: &str) -> Result<Cow<'_, str>, UnquoteError> {
    if !text.as_bytes().contains(&b'+') {
        return unquote(text);
    }

    let spaced = text.replace('+', " ");
    unquote(&spaced).map(|text| Cow::Owned(text.into_owned()))
}

/// Checks that every percent sign is followed by two hexadecimal digits.
fn check_escapes(bytes: &[u8]) -> Result<(), UnquoteError> {
    let mut rest = bytes;
    while let Some(at) = rest.iter().position(|&b| b == b'%') {
        match rest.get(at + 1..at + 3) {
            Some([high, low]) if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => {
                rest = &rest[at + 3..]
            }
            _ => return Err(UnquoteError::Escape),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percent_encoding_round_trips() {
        for text in ["a/b", "50 % + 1?#", "\u{1F600}".repeat(128).as_str(), "..", "~a-b_c.d", ""] {
            let quoted = quote(text).to_string();
            assert!(quoted.bytes().all(|b| b.is_ascii_alphanumeric() || b"%-._~".contains(&b)));
            assert_eq!(unquote(&quoted).as_deref(), Ok(text));
            assert_eq!(unquote_parameter(&quoted).as_deref(), Ok(text));
        }
    }

    #[test]
    fn a_plus_is_a_space_in_parameters_only() {
        assert_eq!(unquote("a+b").as_deref(), Ok("a+b"));
        assert_eq!(unquote_parameter("a+b%2B").as_deref(), Ok("a b+"));
    }

    #[test]
    fn invalid_escapes_and_invalid_utf8_are_rejected() {
        for broken in ["%", "a%2", "%zz", "%%41", "%+1"] {
            assert_eq!(unquote(broken), Err(UnquoteError::Escape), "{broken}");
        }
        assert_eq!(unquote("%ff"), Err(UnquoteError::Utf8));
        assert_eq!(unquote("%c3"), Err(UnquoteError::Utf8));
    }
}
