//! The JSON form of the values that many bodies share, and the helper that serialises a body.
//!
//! | value | JSON | see |
//! |---|---|---|
//! | fencing token, revision | `"7"` | [`NumberText`] |
//! | time | `"2026-12-17T11:17:06.016Z"` | [`time`] |
//! | metadata | the object as the client sent it | `raw` |
//!
//! Fencing tokens and revisions are strings even in `cp`, where they are integers, because many
//! JSON parsers round numbers above 2^53.

use std::borrow::Cow;
use std::fmt::Display;

use jiff::Timestamp;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;

use crate::model::entry::UnixMillis;
use crate::model::ident::{IdentError, Meta, Mode};
use crate::model::token::{Revision, Token};

/// A fencing token or revision, represented in JSON as a string. The JSON does not say which of the
/// two it is, or of which mode, so a parsed value is always `Text` until [`token`](Self::token) or
/// [`revision`](Self::revision) interprets it.
#[derive(Debug)]
pub enum NumberText<'a> {
    /// A `cp` value, which is written in decimal without allocating a string.
    Number(u64),
    /// A value that is already a string.
    Text(Cow<'a, str>),
}

impl NumberText<'_> {
    /// Parses a token of this mode.
    pub fn token(&self, mode: Mode) -> Result<Token, IdentError> {
        Token::parse(mode, &self.text())
    }

    /// Parses a revision of this mode.
    pub fn revision(&self, mode: Mode) -> Result<Revision, IdentError> {
        Revision::parse(mode, &self.text())
    }

    fn text(&self) -> Cow<'_, str> {
        match self {
            Self::Number(number) => number.to_string().into(),
            Self::Text(text) => Cow::Borrowed(text),
        }
    }
}

impl From<&Token> for NumberText<'_> {
    fn from(token: &Token) -> Self {
        match token {
            Token::Cp(number) => Self::Number(*number),
            Token::Ap(token) => Self::Text(token.text().into()),
        }
    }
}

impl<'a> From<&'a Revision> for NumberText<'a> {
    fn from(revision: &'a Revision) -> Self {
        match revision {
            Revision::Cp(number) => Self::Number(*number),
            Revision::Ap(text) => Self::Text(Cow::Borrowed(text)),
        }
    }
}

impl Serialize for NumberText<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Number(number) => serializer.serialize_str(itoa::Buffer::new().format(*number)),
            Self::Text(text) => serializer.serialize_str(text),
        }
    }
}

impl<'de> Deserialize<'de> for NumberText<'_> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(|text| Self::Text(text.into()))
    }
}

/// Formats a time in RFC 3339, UTC. Times after the year 9999 are clamped.
pub fn time(at: UnixMillis) -> impl Display {
    let millis = i64::try_from(at.0).unwrap_or(i64::MAX);
    Timestamp::from_millisecond(millis).unwrap_or(Timestamp::MAX)
}

/// Writes a value whose serialisation cannot fail. `capacity` is the expected length in bytes.
pub fn bytes(capacity: usize, value: &impl Serialize) -> Vec<u8> {
    let mut buffer = Vec::with_capacity(capacity);
    serde_json::to_writer(&mut buffer, value).expect("a body has only strings and numbers");
    buffer
}

/// Parses a time in RFC 3339. Times before 1970 are clamped to the epoch.
pub(super) fn parse_time(text: &str) -> Result<UnixMillis, jiff::Error> {
    let stamp: Timestamp = text.parse()?;
    Ok(UnixMillis(stamp.as_millisecond().try_into().unwrap_or(0)))
}

/// The serde adapter (`with = "rfc3339"`) for an optional time. It cannot read `null`, so the field
/// must be omitted when it is `None`.
pub(super) mod rfc3339 {
    use serde::de::Error;

    use super::*;

    pub fn serialize<S: Serializer>(
        at: &Option<UnixMillis>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        match at {
            Some(at) => serializer.collect_str(&time(*at)),
            None => serializer.serialize_none(),
        }
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<UnixMillis>, D::Error> {
        parse_time(&String::deserialize(deserializer)?).map(Some).map_err(D::Error::custom)
    }
}

/// Returns the metadata as raw JSON.
pub(super) fn raw(meta: &Meta) -> &RawValue {
    serde_json::from_str(meta.as_str()).expect("metadata is JSON")
}

/// Lets `skip_serializing_if` omit a flag that is not set.
pub(super) fn is_false(flag: &bool) -> bool {
    !flag
}
