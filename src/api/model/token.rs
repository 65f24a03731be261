//! Fencing tokens, revisions and positions, and the strings that represent them to clients.
//!
//! - A [`Token`] identifies one grant, that is, one registration or join. An owner passes it along
//!   with its writes to other systems, which can then reject a former owner's smaller token.
//! - A [`Revision`] identifies a state of the registry.
//! - A [`Position`] is a revision from which a watch resumes, with an optional check of the
//!   cluster.
//!
//! | | `cp` | `ap` |
//! |---|---|---|
//! | token | `7` | `1a2b3c.2.9f41.1c` |
//! | revision | `7` | opaque |
//! | position | `7` or `7-00000abc` | opaque |
//!
//! All types except [`Position`] are [frozen](super#frozen-types), because they are part of the log
//! and of messages between servers. In JSON they are strings instead (see `wire/json.rs`).

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::ident::{IdentError, Mode, NodeId};

/// The fencing token of a grant. In JSON and in URLs it is a string.
///
/// - `cp`: the revision of the grant, in decimal. The tokens of a name increase with each grant.
/// - `ap`: `hlc.node.run.number`, in hexadecimal, ordered by the hybrid logical clock first. Each
///   side of a partition can grant the name, so two tokens can be current at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Token {
    /// The revision at which the grant was made.
    Cp(u64),
    /// The timestamp and id of the operation that made the grant.
    Ap(ApToken),
}

impl Token {
    /// Parses a token of this mode.
    pub fn parse(mode: Mode, text: &str) -> Result<Self, IdentError> {
        let what = "a fencing token";
        match mode {
            Mode::Cp => parse_decimal(text)
                .map(Token::Cp)
                .ok_or(IdentError::Malformed { what, reason: "in cp must be a decimal number" }),
            Mode::Ap => ApToken::parse(text).map(Token::Ap).ok_or(IdentError::Malformed {
                what,
                reason: "in ap must be four hexadecimal numbers joined by dots",
            }),
        }
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Token::Cp(revision) => write!(f, "{revision}"),
            Token::Ap(token) => f.write_str(&token.text()),
        }
    }
}

/// The parts of an `ap` token: the time of the grant by the hybrid logical clock, and the id of its
/// operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ApToken {
    /// The timestamp of the grant, by the hybrid logical clock.
    pub hlc: u64,
    /// The node that made the grant.
    pub node: NodeId,
    /// The random id of that node's incarnation, which changes with each restart.
    pub run: u64,
    /// The number of the operation within that incarnation, counted from 1.
    pub number: u64,
}

impl ApToken {
    /// Returns the four numbers, hexadecimal and joined by dots.
    pub fn text(&self) -> String {
        const DIGITS: &[u8; 16] = b"0123456789abcdef";
        // Four numbers of up to 16 digits, and three dots.
        const LEN_MAX: usize = 4 * 16 + 3;

        // The digits are written by hand for speed: `format!` would take longer than serialising
        // the rest of a response.
        let mut text = Vec::with_capacity(LEN_MAX);
        for number in [self.hlc, self.node, self.run, self.number] {
            if !text.is_empty() {
                text.push(b'.');
            }

            // Each digit stands for four bits. Leading zeros are omitted, but 0 needs one digit.
            let significant_bits = u64::BITS - number.leading_zeros();
            let digit_count = significant_bits.div_ceil(4).max(1);
            for index in (0..digit_count).rev() {
                let digit = (number >> (4 * index)) & 0xf;
                text.push(DIGITS[digit as usize]);
            }
        }
        String::from_utf8(text).expect("digits are ASCII")
    }

    /// Parses what [`text`](Self::text) returns, and no other spelling of the same numbers.
    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('.');
        let token = Self {
            hlc: parse_hexadecimal(parts.next()?)?,
            node: parse_hexadecimal(parts.next()?)?,
            run: parse_hexadecimal(parts.next()?)?,
            number: parse_hexadecimal(parts.next()?)?,
        };
        if parts.next().is_none() { Some(token) } else { None }
    }
}

/// A state in the history of a registry. In JSON, headers and URLs it is a string.
///
/// `cp`: a decimal counter of changes. `ap`: opaque.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Revision {
    /// A counter that increases with each change set.
    Cp(u64),
    /// An opaque string that only servers interpret.
    Ap(Arc<str>),
}

impl Revision {
    /// Returns the mode of the registry that issued the revision.
    pub fn mode(&self) -> Mode {
        match self {
            Revision::Cp(_) => Mode::Cp,
            Revision::Ap(_) => Mode::Ap,
        }
    }

    /// Parses a revision of this mode.
    pub fn parse(mode: Mode, text: &str) -> Result<Self, IdentError> {
        let what = "a revision";
        match mode {
            Mode::Cp => parse_decimal(text)
                .map(Revision::Cp)
                .ok_or(IdentError::Malformed { what, reason: "in cp must be a decimal number" }),
            Mode::Ap if text.is_empty() => Err(IdentError::Empty { what }),
            Mode::Ap if !text.bytes().all(|b| b.is_ascii_graphic() && b != b'"') => {
                Err(IdentError::Malformed {
                    what,
                    reason: "may contain only visible ASCII characters",
                })
            }
            Mode::Ap => Ok(Revision::Ap(Arc::from(text))),
        }
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Revision::Cp(revision) => write!(f, "{revision}"),
            Revision::Ap(text) => f.write_str(text),
        }
    }
}

/// The point from which a watch resumes: the `id` of an event, or a plain revision. In headers and
/// URLs it is an opaque string.
///
/// Every `cp` cluster counts its revisions from 1, so its event ids also identify the cluster. `ap`
/// does not need this, because its revisions contain random incarnation ids.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Position {
    /// The revision after which the watch resumes.
    pub revision: Revision,
    /// A hash of the cluster id. If `None`, any cluster accepts the revision.
    pub cluster: Option<u32>,
}

impl Position {
    /// Parses a position of this mode.
    pub fn parse(mode: Mode, text: &str) -> Result<Self, IdentError> {
        // Only `cp` appends the cluster. An `ap` revision is opaque, and may contain a hyphen.
        let (Mode::Cp, Some((revision, cluster))) = (mode, text.split_once('-')) else {
            return Revision::parse(mode, text).map(Self::from);
        };
        let revision = Revision::parse(mode, revision)?;

        // Accept only the spelling that `Display` writes: eight digits in lower case.
        match u32::from_str_radix(cluster, 16) {
            Ok(hash) if format!("{hash:08x}") == cluster => {
                Ok(Self { revision, cluster: Some(hash) })
            }
            Ok(_) | Err(_) => Err(IdentError::Malformed {
                what: "a position",
                reason: "must be a revision or an event id",
            }),
        }
    }
}

impl From<Revision> for Position {
    fn from(revision: Revision) -> Self {
        Self { revision, cluster: None }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.revision)?;
        if let Some(cluster) = self.cluster {
            write!(f, "-{cluster:08x}")?;
        }
        Ok(())
    }
}

/// Parses a decimal number in canonical form: no sign and no leading zeros.
fn parse_decimal(text: &str) -> Option<u64> {
    let has_only_digits = text.bytes().all(|b| b.is_ascii_digit());
    if !has_only_digits || has_leading_zero(text) {
        return None;
    }
    text.parse().ok()
}

/// Parses a hexadecimal number in canonical form: lower case, no sign and no leading zeros.
fn parse_hexadecimal(text: &str) -> Option<u64> {
    let has_only_digits = text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    if !has_only_digits || has_leading_zero(text) {
        return None;
    }
    u64::from_str_radix(text, 16).ok()
}

fn has_leading_zero(number: &str) -> bool {
    number.len() > 1 && number.starts_with('0')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_is_read_as_it_was_written() {
        for (mode, text) in [(Mode::Cp, "7"), (Mode::Cp, "7-00000abc"), (Mode::Ap, "7-abc")] {
            assert_eq!(Position::parse(mode, text).unwrap().to_string(), text);
        }
        for text in ["", "-1", "7-", "7-abc", "7-+0000abc", "x-00000abc"] {
            assert!(Position::parse(Mode::Cp, text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_token_is_written_in_hexadecimal() {
        for number in [0, 1, 15, 16, 0xabc, 0x0fff_ffff, u64::MAX >> 4, u64::MAX] {
            let token = ApToken { hlc: number, node: 1, run: !number, number };
            let expected =
                format!("{:x}.{:x}.{:x}.{:x}", token.hlc, token.node, token.run, token.number);
            assert_eq!((token.text(), Token::Ap(token).to_string()), (expected.clone(), expected));
        }
    }
}
