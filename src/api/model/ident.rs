//! The validated values that requests consist of: names, ids, metadata, and the [`Mode`].
//!
//! Each kind of string has its own type, and is validated when it is parsed. Code that receives
//! such a type need not check it again, and cannot pass an owner where a name is expected.
//!
//! | type | rule |
//! |---|---|
//! | [`Name`], [`Group`], [`Member`], [`Owner`] | 1 to 512 bytes, without control characters |
//! | [`LeaseId`], [`RecordId`], [`CredentialName`] | 1 to 128 visible ASCII characters |
//! | [`Meta`] | a JSON object of at most 16 KiB that passes [`portable_json`] |
//!
//! Only an owner may be `.` or `..`, because the other strings can be segments of a URL's path.
//! Data that a server has already [committed] is not validated again.
//!
//! Every type here that implements `Serialize` is [frozen](super#frozen-types), because it is part
//! of the log, of snapshots or of messages between servers.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::de::Visitor;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::committed;

/// A node id. It is never 0, and is never reused within a cluster.
pub type NodeId = u64;

/// The number of servers in the largest supported cluster, including learners.
pub const SERVERS_MAX: u16 = 15;

/// Maximum length of a name, group, owner or member, in bytes of UTF-8.
pub const IDENT_LEN_MAX: usize = 512;
/// Maximum length of an entry's metadata, in bytes of JSON as sent.
pub const META_LEN_MAX: usize = 16 * 1024;
/// Maximum length of the id of a lease, conflict record or credential, in bytes.
pub const ID_LEN_MAX: usize = 128;

/// The reason why a string is not valid as a name, id, metadata, fencing token or revision.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum IdentError {
    /// The string is empty. In every variant, `what` is the kind of value, such as "a name".
    #[error("{what} is empty")]
    Empty { what: &'static str },
    /// The string has `len` bytes, which is more than `max`.
    #[error("{what} is {len} bytes long; at most {max} are allowed")]
    TooLong { what: &'static str, len: usize, max: usize },
    /// The string has a control character at the byte offset `at`.
    #[error("{what} contains a control character at byte {at}")]
    Control { what: &'static str, at: usize },
    /// The string is `.` or `..`, which clients and proxies remove from paths.
    #[error("{what} may not be \".\" or \"..\"")]
    Dots { what: &'static str },
    /// The string has the wrong syntax. `reason` completes a sentence that begins with `what`.
    #[error("{what} {reason}")]
    Malformed { what: &'static str, reason: &'static str },
}

/// Implements conversions for a type that is parsed from a string and serialised as that string.
macro_rules! text_conversions {
    ($type:ident) => {
        impl Serialize for $type {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }

        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                deserializer.deserialize_string(TextVisitor { wrap_unchecked: $type::committed })
            }
        }

        impl TryFrom<String> for $type {
            type Error = IdentError;

            fn try_from(text: String) -> Result<Self, IdentError> {
                text.parse()
            }
        }

        impl TryFrom<&str> for $type {
            type Error = IdentError;

            fn try_from(text: &str) -> Result<Self, IdentError> {
                text.parse()
            }
        }

        impl From<&$type> for $type {
            fn from(other: &$type) -> Self {
                other.clone()
            }
        }
    };
}

/// A visitor that parses a string without an intermediate copy, which matters because messages
/// consist mostly of strings.
struct TextVisitor<T> {
    /// The constructor for [committed] data, which skips validation.
    wrap_unchecked: fn(&str) -> T,
}

impl<T: FromStr<Err = IdentError>> Visitor<'_> for TextVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<T, E> {
        if committed::is_decoding() {
            return Ok((self.wrap_unchecked)(text));
        }
        text.parse().map_err(E::custom)
    }
}

/// Defines a string type that is valid by construction. `$check` validates the text, and `$what`
/// names the type in error messages. Clones share the text.
macro_rules! ident {
    ($(#[$doc:meta])* $type:ident, $what:literal, $check:ident) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $type(Arc<str>);

        text_conversions!($type);

        impl $type {
            /// Wraps a string without validating it. Only for servers that read data which they
            /// validated before committing it.
            #[doc(hidden)]
            pub fn committed(text: &str) -> Self {
                Self(text.into())
            }

            /// Returns the string as it was given, without percent-encoding.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $type {
            type Err = IdentError;

            fn from_str(text: &str) -> Result<Self, IdentError> {
                $check($what, text)?;
                Ok(Self(Arc::from(text)))
            }
        }

        impl From<$type> for String {
            fn from(ident: $type) -> String {
                ident.0.as_ref().to_owned()
            }
        }

        impl Borrow<str> for $type {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:?}", &*self.0)
            }
        }
    };
}

ident!(
    /// A key with one owner. Compared and ordered byte by byte.
    Name, "a name", check_name
);
ident!(
    /// A key with any number of members. Compared and ordered byte by byte.
    Group, "a group", check_name
);
ident!(
    /// The owner of a name: an opaque string chosen by the user, such as an address or a process
    /// id.
    Owner, "an owner", check_owner
);
ident!(
    /// A member of a group: an opaque string chosen by the user.
    Member, "a member", check_name
);
ident!(
    /// The id of a lease, chosen by the client or by the registry.
    LeaseId, "a lease id", check_id
);
ident!(
    /// The id of a conflict record, the same on every node.
    RecordId, "a conflict record's id", check_id
);
ident!(
    /// The name of a credential. Unlike its secret, the name may be shown and logged.
    CredentialName, "a credential's name", check_id
);

fn check_len(what: &'static str, text: &str, max: usize) -> Result<(), IdentError> {
    match text.len() {
        0 => Err(IdentError::Empty { what }),
        len if len > max => Err(IdentError::TooLong { what, len, max }),
        _ => Ok(()),
    }
}

/// Rejects `.` and `..`, which clients and proxies remove from paths.
fn check_not_dots(what: &'static str, text: &str) -> Result<(), IdentError> {
    if text == "." || text == ".." { Err(IdentError::Dots { what }) } else { Ok(()) }
}

/// Checks an owner. Unlike a name, it may be `.` or `..`.
fn check_owner(what: &'static str, text: &str) -> Result<(), IdentError> {
    check_len(what, text, IDENT_LEN_MAX)?;
    match text.char_indices().find(|(_, c)| c.is_control()) {
        Some((at, _)) => Err(IdentError::Control { what, at }),
        None => Ok(()),
    }
}

/// Checks a name, group or member.
fn check_name(what: &'static str, text: &str) -> Result<(), IdentError> {
    check_owner(what, text)?;
    check_not_dots(what, text)
}

/// Checks the id of a lease or conflict record, or the name of a credential.
fn check_id(what: &'static str, text: &str) -> Result<(), IdentError> {
    check_len(what, text, ID_LEN_MAX)?;
    if !text.bytes().all(|b| b.is_ascii_graphic()) {
        return Err(IdentError::Malformed {
            what,
            reason: "may contain only visible ASCII characters",
        });
    }
    check_not_dots(what, text)
}

/// An entry's metadata: a JSON object of at most 16 KiB. It is kept as the text that was sent,
/// minus white space. The registries only store and compare it.
#[derive(Clone, PartialEq, Eq)]
pub struct Meta(
    /// None for the empty object, which most entries have.
    Option<Arc<str>>,
);

text_conversions!(Meta);

impl Meta {
    const EMPTY: &str = "{}";

    /// Returns the empty object, `{}`, without allocating.
    pub fn empty() -> Self {
        Self(None)
    }

    /// Serializes a value, such as a struct or a map.
    ///
    /// # Errors
    /// Fails unless the value becomes a JSON object of at most 16 KiB.
    pub fn encode(value: &impl Serialize) -> serde_json::Result<Self> {
        serde_json::to_string(value)?.parse().map_err(serde::ser::Error::custom)
    }

    /// Deserializes the metadata into a type of your choice.
    ///
    /// # Errors
    /// Fails if the metadata does not match `T`. Any client may have written it.
    pub fn decode<'a, T: Deserialize<'a>>(&'a self) -> serde_json::Result<T> {
        serde_json::from_str(self.as_str())
    }

    /// Wraps a string that was validated before it was committed.
    fn committed(text: &str) -> Self {
        if text == Self::EMPTY { Self::empty() } else { Self(Some(text.into())) }
    }

    /// Returns the object as compact JSON.
    pub fn as_str(&self) -> &str {
        self.0.as_deref().unwrap_or(Self::EMPTY)
    }

    /// Returns the size in bytes that counts towards the limits of pages, queues and histories.
    pub fn size(&self) -> usize {
        self.as_str().len()
    }
}

impl fmt::Debug for Meta {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Meta").field(&self.as_str()).finish()
    }
}

impl Ord for Meta {
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_str().cmp(other.as_str())
    }
}

impl PartialOrd for Meta {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl FromStr for Meta {
    type Err = IdentError;

    fn from_str(text: &str) -> Result<Self, IdentError> {
        let what = "metadata";
        if text.len() > META_LEN_MAX {
            return Err(IdentError::TooLong { what, len: text.len(), max: META_LEN_MAX });
        }

        // Most entries have no metadata, and need neither parsing nor an allocation.
        if text == Self::EMPTY {
            return Ok(Self::empty());
        }

        let not_an_object = IdentError::Malformed { what, reason: "must be a JSON object" };
        if !text.trim_start().starts_with('{') {
            return Err(not_an_object);
        }

        match portable_json(what, text) {
            Ok(compact) => Ok(Self::committed(&compact)),
            // `portable_json` assumes that its input is JSON. If the text is not even that, an
            // error about a limit or a surrogate would mislead.
            Err(_) if serde_json::from_str::<serde::de::IgnoredAny>(text).is_err() => {
                Err(not_an_object)
            }
            Err(error) => Err(error),
        }
    }
}

/// Maximum nesting depth of objects and arrays. Responses add up to six levels, and common parsers
/// stop at 64.
const JSON_DEPTH_MAX: usize = 32;
/// Maximum length of a number without an exponent, in characters. Python rejects long integers.
const NUMBER_LEN_MAX: usize = 100;
/// Maximum length of a number with an exponent. Erlang's parser jiffy overflows on longer ones.
const EXPONENT_NUMBER_LEN_MAX: usize = 30;

/// Checks that the JSON parsers of common languages can read a text. Servers pass the text on as it
/// was sent, so one bad entry would break every list and stream that contains it. Returns the text
/// without white space, preserving all digits of numbers and the order of keys. `what` names the
/// value in error messages.
pub fn portable_json(what: &'static str, json: &str) -> Result<String, IdentError> {
    let reject = |reason| Err(IdentError::Malformed { what, reason });
    let mut compact = String::with_capacity(json.len());
    let mut rest = json.trim_ascii_start();
    let mut depth = 0_usize;

    // Copy the text one lexeme (a string, a number or a single character) at a time, which drops
    // the white space and keeps everything else as it was sent. This pass checks only the limits,
    // and tolerates invalid syntax.
    while let Some(first) = rest.chars().next() {
        let (lexeme, after) = rest.split_at(lexeme_len(first, rest));
        match first {
            '{' | '[' if depth == JSON_DEPTH_MAX => {
                return reject("may nest objects and arrays at most 32 levels deep");
            }
            '{' | '[' => depth += 1,
            '}' | ']' => depth = depth.saturating_sub(1),
            '-' | '0'..='9' if !is_portable_number(lexeme) => {
                return reject(
                    "has a number that is too large for a double, or longer than 100 characters \
                     (30 with an exponent): send it as a string",
                );
            }
            _ => {}
        }

        compact.push_str(lexeme);
        rest = after.trim_ascii_start();
    }

    // Check the syntax of the original text. Without white space, the invalid `1 2` would be `12`.
    match serde_json::from_str::<serde_json::Value>(json) {
        Ok(_) => Ok(compact),
        Err(_) => reject(
            "contains something that JSON parsers reject, such as an unpaired surrogate (\\ud800)",
        ),
    }
}

/// Returns the length of the string, number or single character at the beginning of a JSON text.
fn lexeme_len(first: char, text: &str) -> usize {
    match first {
        '"' => string_len(text),
        '-' | '0'..='9' => {
            text.bytes().take_while(|byte| byte.is_ascii_digit() || b"+-.eE".contains(byte)).count()
        }
        _ => first.len_utf8(),
    }
}

/// Returns the length of the string at the beginning of a JSON text, including both quotes. An
/// unterminated string extends to the end of the text.
fn string_len(text: &str) -> usize {
    let mut is_escaped = false;
    for (index, byte) in text.bytes().enumerate().skip(1) {
        if byte == b'"' && !is_escaped {
            return index + 1;
        }
        is_escaped = byte == b'\\' && !is_escaped;
    }
    text.len()
}

fn is_portable_number(number: &str) -> bool {
    let len_max =
        if number.contains(['e', 'E']) { EXPONENT_NUMBER_LEN_MAX } else { NUMBER_LEN_MAX };
    number.len() <= len_max && number.parse::<f64>().is_ok_and(f64::is_finite)
}

/// One of the two registries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Gossip: every server responds from its own state, and the servers converge eventually.
    Ap,
    /// Raft: a majority agrees before the response is sent, so requests are linearizable.
    Cp,
}

impl Mode {
    /// Both modes, with `cp` first.
    pub const ALL: [Mode; 2] = [Mode::Cp, Mode::Ap];

    /// Returns `ap` or `cp`.
    pub fn as_str(self) -> &'static str {
        match self {
            Mode::Ap => "ap",
            Mode::Cp => "cp",
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Mode {
    type Err = IdentError;

    fn from_str(text: &str) -> Result<Self, IdentError> {
        match text {
            "ap" => Ok(Mode::Ap),
            "cp" => Ok(Mode::Cp),
            _ => Err(IdentError::Malformed { what: "the mode", reason: "must be ap or cp" }),
        }
    }
}
