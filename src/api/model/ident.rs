//! The validated values that requests consist of: names, ids, metadata, and the [`Mode`].
//!
//! Each kind of string has its own type, and is validated when it is parsed. Code that receives
//! such a type need not check it again, and cannot pass an owner where a name is expected.
//!
//! | type | rule |
//! |---|---|
//! | [`Name`], [`Group`], [`Member`], [`Owner`] | 1 to 512 bytes, without control characters |
//! | [`LeaseId`], [`RecordId`], [`CredentialName`] | 1 to 128 visible ASCII characters |
//! | [`Meta`] | a JSON object of at most 700 KiB that passes [`portable_json`] |
//!
//! Only an owner may be `.` or `..`, because the other strings can be segments of a URL's path.
//! Data that a server has already [committed] is not validated again.
//!
//! Every type here that implements `Serialize` is [frozen](super#frozen-types), because it is part
//! of the log, of snapshots or of messages between servers.

use std::borrow::{Borrow, Cow};
use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use memchr::memchr2;
use serde::de::{IgnoredAny, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;

use super::committed;

/// A node id. It is never 0, and is never reused within a cluster.
pub type NodeId = u64;

/// The number of servers in the largest supported cluster, including learners.
pub const SERVERS_MAX: u16 = 15;

/// Maximum length of a name, group, owner or member, in bytes of UTF-8.
pub const IDENT_LEN_MAX: usize = 512;
/// Maximum length of ordinary metadata, in bytes of JSON without white space.
pub const META_LEN_MAX: usize = 16 * 1024;
/// Maximum length of the metadata of a name in `cp`. It has room for 512 KiB in Base64.
pub const LARGE_META_LEN_MAX: usize = 700 * 1024;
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
/// `$parse` validates the string when it is deserialised.
macro_rules! text_conversions {
    ($type:ident, $parse:expr) => {
        impl Serialize for $type {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }

        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let visitor = TextVisitor { parse: $parse, wrap_unchecked: $type::committed };
                deserializer.deserialize_string(visitor)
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
    parse: fn(&str) -> Result<T, IdentError>,
    /// The constructor for [committed] data, which skips validation.
    wrap_unchecked: fn(&str) -> T,
}

impl<T> Visitor<'_> for TextVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<T, E> {
        if committed::is_decoding() {
            return Ok((self.wrap_unchecked)(text));
        }
        (self.parse)(text).map_err(E::custom)
    }
}

/// Defines a string type that is valid by construction. `$check` validates the text, and `$what`
/// names the type in error messages. Clones share the text.
macro_rules! ident {
    ($(#[$doc:meta])* $type:ident, $what:literal, $check:ident) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $type(Arc<str>);

        text_conversions!($type, str::parse);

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

/// An entry's metadata: a JSON object. It is kept as the text that was sent, minus white space. The
/// registries only store and compare it.
///
/// Metadata above 16 KiB is *large*. Only a name in `cp` may have that, up to 700 KiB. A lookup
/// returns it, whereas events, lists and the responses to writes [omit](Self::is_omitted) it.
#[derive(Clone, Eq)]
pub struct Meta(
    /// None for the empty object, which most entries have. An empty text for omitted metadata.
    Option<Arc<str>>,
);

// Only `cp` has large metadata, and does not store or send it through serde.
text_conversions!(Meta, |text| Meta::parse_up_to(text, META_LEN_MAX));

impl Meta {
    const EMPTY: &str = "{}";
    const NO_OBJECT: IdentError =
        IdentError::Malformed { what: "metadata", reason: "must be a JSON object" };

    /// Returns the empty object, `{}`, without allocating.
    pub fn empty() -> Self {
        Self(None)
    }

    /// Returns the placeholder for metadata that a response has left out.
    pub fn omitted() -> Self {
        Self(Some(Arc::default()))
    }

    /// Returns whether this only stands for metadata that a lookup of the entry returns.
    pub fn is_omitted(&self) -> bool {
        self.0.as_deref() == Some("")
    }

    /// Returns whether the metadata is longer than [`META_LEN_MAX`].
    pub fn is_large(&self) -> bool {
        self.size() > META_LEN_MAX
    }

    /// Replaces the metadata by its placeholder if it is large.
    pub fn omit_if_large(&mut self) {
        if self.is_large() {
            *self = Self::omitted();
        }
    }

    /// Parses a JSON object that has at most `len_max` bytes without its white space.
    pub fn parse_up_to(text: &str, len_max: usize) -> Result<Self, IdentError> {
        // Most entries have no metadata, and need neither parsing nor an allocation.
        if text == Self::EMPTY {
            return Ok(Self::empty());
        }
        Self::from_json(serde_json::from_str(text).or(Err(Self::NO_OBJECT))?, len_max)
    }

    /// Works like [`parse_up_to`](Self::parse_up_to) for a text whose syntax has been checked.
    pub(crate) fn from_json(json: &RawValue, len_max: usize) -> Result<Self, IdentError> {
        if !json.get().starts_with('{') {
            return Err(Self::NO_OBJECT);
        }
        let compact = compact_json("metadata", json.get())?;
        check_len("metadata", &compact, len_max)?;
        Ok(Self::committed(&compact))
    }

    /// Serializes a value, such as a struct or a map.
    ///
    /// # Errors
    /// Fails unless the value becomes a JSON object of at most 700 KiB.
    pub fn encode(value: &impl Serialize) -> serde_json::Result<Self> {
        serde_json::to_string(value)?.parse().map_err(serde::ser::Error::custom)
    }

    /// Deserializes the metadata into a type of your choice.
    ///
    /// # Errors
    /// Fails if the metadata is [omitted](Self::is_omitted), or does not match `T`. Any client may
    /// have written it.
    pub fn decode<'a, T: Deserialize<'a>>(&'a self) -> serde_json::Result<T> {
        if self.is_omitted() {
            return Err(serde::de::Error::custom("the metadata is omitted: look the entry up"));
        }
        serde_json::from_str(self.as_str())
    }

    /// Wraps a string that was validated before it was committed.
    #[doc(hidden)]
    pub fn committed(text: &str) -> Self {
        if text == Self::EMPTY { Self::empty() } else { Self(Some(text.into())) }
    }

    /// Returns the object as compact JSON. [Omitted](Self::is_omitted) metadata is the JSON
    /// string `"omitted"`, so that nobody takes it for an empty object, or writes one back.
    pub fn as_str(&self) -> &str {
        if self.is_omitted() { r#""omitted""# } else { self.or_empty() }
    }

    /// Returns the text for a format that marks omitted metadata by a separate flag.
    #[doc(hidden)]
    pub fn or_empty(&self) -> &str {
        self.0.as_deref().filter(|text| !text.is_empty()).unwrap_or(Self::EMPTY)
    }

    /// Returns the size in bytes that counts towards the limits of pages, queues and histories.
    pub fn size(&self) -> usize {
        self.or_empty().len()
    }
}

impl fmt::Debug for Meta {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = if self.is_omitted() { "omitted" } else { self.as_str() };
        f.debug_tuple("Meta").field(&text).finish()
    }
}

impl PartialEq for Meta {
    fn eq(&self, other: &Self) -> bool {
        // Clones of large metadata are compared often, and need not be read.
        match (&self.0, &other.0) {
            (Some(one), Some(other)) => Arc::ptr_eq(one, other) || one == other,
            (one, other) => one.is_none() && other.is_none(),
        }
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
        Self::parse_up_to(text, LARGE_META_LEN_MAX)
    }
}

/// Maximum nesting depth of objects and arrays. Responses add up to six levels, and common parsers
/// stop at 64.
const JSON_DEPTH_MAX: usize = 32;
/// Maximum length of a number without an exponent, in characters. Python rejects long integers.
const NUMBER_LEN_MAX: usize = 100;
/// Maximum length of a number with an exponent. Erlang's parser jiffy overflows on longer ones.
const EXPONENT_NUMBER_LEN_MAX: usize = 30;
const UNREADABLE: &str =
    "contains something that JSON parsers reject, such as an unpaired surrogate (\\ud800)";

/// Checks that the JSON parsers of common languages can read a text. Servers pass the text on as it
/// was sent, so one bad entry would break every list and stream that contains it. Returns the text
/// without white space, preserving all digits of numbers and the order of keys. `what` names the
/// value in error messages.
pub fn portable_json(what: &'static str, json: &str) -> Result<String, IdentError> {
    // This does not build the value, which could take 40 times the memory of its text.
    if serde_json::from_str::<IgnoredAny>(json).is_err() {
        return Err(IdentError::Malformed { what, reason: UNREADABLE });
    }
    compact_json(what, json).map(Cow::into_owned)
}

/// Does the work of [`portable_json`] for a text whose syntax is valid.
fn compact_json<'a>(what: &'static str, json: &'a str) -> Result<Cow<'a, str>, IdentError> {
    let reject = |reason| Err(IdentError::Malformed { what, reason });
    let mut compact = String::new();
    let mut uncopied = 0;
    let mut at = 0;
    let mut depth = 0_usize;

    // Check one lexeme (a string, a number or a single character) at a time. Only the text between
    // white space is copied, so a text that is compact already is not copied at all.
    while let Some(first) = json.as_bytes().get(at) {
        let mut end = at + 1;
        match first {
            b'{' | b'[' if depth == JSON_DEPTH_MAX => {
                return reject("may nest objects and arrays at most 32 levels deep");
            }
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth = depth.saturating_sub(1),

            b'-' | b'0'..=b'9' => {
                let is_part = |byte: &u8| byte.is_ascii_digit() || b"+-.eE".contains(byte);
                end = at + json[at..].bytes().take_while(is_part).count();
                if !is_portable_number(&json[at..end]) {
                    return reject(
                        "has a number that is too large for a double, or longer than 100 \
                         characters (30 with an exponent): send it as a string",
                    );
                }
            }

            b'"' => {
                let has_escape;
                (end, has_escape) = string_end(json.as_bytes(), at);
                let needs_check = has_escape || json.as_bytes()[at + 1] == b'$';
                if needs_check && !is_readable_string(&json[at..end], &json[end..]) {
                    return reject(UNREADABLE);
                }
            }

            _ if first.is_ascii_whitespace() => {
                compact.push_str(&json[uncopied..at]);
                uncopied = end;
            }
            _ => {}
        }
        at = end;
    }

    Ok(if uncopied == 0 { json.into() } else { (compact + &json[uncopied..]).into() })
}

/// Returns whether a JSON string has no unpaired surrogate, and is not the key that serde_json
/// reserves for itself. `after` is the text that follows the string.
fn is_readable_string(lexeme: &str, after: &str) -> bool {
    const RESERVED_KEY: &str = "$serde_json::private::RawValue";

    serde_json::from_str::<String>(lexeme)
        .is_ok_and(|text| text != RESERVED_KEY || !after.trim_ascii_start().starts_with(':'))
}

/// Returns the end of the string that begins at `start` in valid JSON, and whether it has a `\u`.
fn string_end(json: &[u8], start: usize) -> (usize, bool) {
    let mut has_escape = false;
    let mut at = start + 1;
    loop {
        at += memchr2(b'"', b'\\', &json[at..]).expect("the string ends");
        if json[at] == b'"' {
            return (at + 1, has_escape);
        }
        has_escape |= json[at + 1] == b'u';
        at += 2;
    }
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
