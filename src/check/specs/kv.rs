//! Specification of one string in a key-value store, with get, put and append. The string is
//! initially empty.
//!
//! Appends make strings long, and the search compares states constantly. Strings are therefore
//! compared by length and a 128-bit fingerprint, and stored as a linked list of appended parts.
//!
//! The appends between two gets can have very many orders. However, a string that is not a prefix
//! of any get's result cannot be observed before the next put, so all such strings share one state,
//! [`KvState::Unseen`]. For example, if the only get returned "abc", then "", "a", "ab" and "abc"
//! are distinct states, while "b", "ba" and "ac" are all the same one.

use std::collections::HashSet;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use crate::call::Call;
use crate::hash::FastHash;
use crate::spec::Spec;

/// An operation on one key of a key-value store.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum KvOp {
    /// Reads the whole string.
    Get,
    /// Replaces the string.
    Put(Arc<str>),
    /// Adds a suffix to the string.
    Append(Arc<str>),
}

/// Result of an operation. Puts and appends return nothing.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum KvRet {
    /// The string that a get returned.
    Got(Text),
    /// A put or append was acknowledged.
    Done,
}

/// The string of a key, as far as the history can tell.
#[derive(Clone, PartialEq, Eq, Hash)]
pub enum KvState {
    Text(Text),
    /// Any string that is not a prefix of a get's result.
    Unseen,
}

impl fmt::Debug for KvState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KvState::Text(text) => write!(f, "{text:?}"),
            KvState::Unseen => f.write_str("a string that is not a prefix of any result of a get"),
        }
    }
}

/// Specification of one key of a key-value store, whose text is initially empty.
#[derive(Clone, Debug, Default)]
pub struct KvSpec {
    /// Fingerprints of all prefixes of the strings that gets returned.
    seen: HashSet<u128, FastHash>,
}

impl KvSpec {
    /// Creates the specification from the strings that the gets of one key returned.
    pub fn of(calls: &[&Call<KvOp, KvRet>]) -> Self {
        // Many gets return the same long string, which needs to be scanned only once.
        let results: HashSet<&KvRet> =
            calls.iter().filter_map(|call| call.result.as_ref()).collect();

        let mut seen = HashSet::default();
        for result in results {
            let KvRet::Got(text) = result else { continue };
            let mut fingerprint = EMPTY_FINGERPRINT;
            seen.insert(fingerprint);
            for byte in text.to_string().bytes() {
                fingerprint = continue_fingerprint(fingerprint, byte);
                seen.insert(fingerprint);
            }
        }
        Self { seen }
    }

    /// Returns the state in which the key holds `text`.
    fn state(&self, text: Text) -> KvState {
        if self.seen.contains(&text.fingerprint) { KvState::Text(text) } else { KvState::Unseen }
    }
}

impl Spec for KvSpec {
    type State = KvState;
    type Op = KvOp;
    type Ret = KvRet;

    fn initial_states(&self) -> Vec<KvState> {
        vec![self.state(Text::new(""))]
    }

    fn step(&self, state: &KvState, op: &KvOp, ret: Option<&KvRet>, next: &mut Vec<KvState>) {
        let after = match (op, ret) {
            (KvOp::Get, Some(KvRet::Got(got))) => match state {
                KvState::Text(text) if text == got => state.clone(),
                KvState::Text(_) | KvState::Unseen => return,
            },
            (KvOp::Get, None) => state.clone(),
            (KvOp::Put(text), Some(KvRet::Done) | None) => self.state(Text::new(text)),
            (KvOp::Append(more), Some(KvRet::Done) | None) => match state {
                KvState::Text(text) => self.state(text.append(more)),
                // If a string is not a prefix of any result, neither is a longer one.
                KvState::Unseen => KvState::Unseen,
            },
            // The operation cannot return these results.
            (KvOp::Get, Some(KvRet::Done))
            | (KvOp::Put(_) | KvOp::Append(_), Some(KvRet::Got(_))) => return,
        };
        next.push(after);
    }

    fn is_read_only(&self, op: &KvOp, _: Option<&KvRet>) -> bool {
        *op == KvOp::Get
    }
}

/// A string that is cheap to compare and to append to. Among `n` distinct strings, the probability
/// of a collision is about n² / 2¹²⁷.
#[derive(Clone)]
pub struct Text {
    fingerprint: u128,
    /// The length in bytes.
    len: usize,
    /// The last part, or `None` if the string is empty.
    last: Option<Arc<AppendedText>>,
}

/// A part of a string, which links to the parts before it. Strings share their common beginning.
struct AppendedText {
    before: Option<Arc<AppendedText>>,
    text: Arc<str>,
}

impl Text {
    /// Copies a string and computes its fingerprint.
    pub fn new(text: &str) -> Self {
        Self { fingerprint: EMPTY_FINGERPRINT, len: 0, last: None }.append(&Arc::from(text))
    }

    /// Returns this string followed by `more`, without copying either.
    pub fn append(&self, more: &Arc<str>) -> Self {
        if more.is_empty() {
            return self.clone();
        }
        Self {
            fingerprint: more.bytes().fold(self.fingerprint, continue_fingerprint),
            len: self.len + more.len(),
            last: Some(Arc::new(AppendedText { before: self.last.clone(), text: more.clone() })),
        }
    }
}

impl PartialEq for Text {
    fn eq(&self, other: &Self) -> bool {
        self.fingerprint == other.fingerprint && self.len == other.len
    }
}

impl Eq for Text {}

impl Hash for Text {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.fingerprint.hash(hasher);
    }
}

impl fmt::Display for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        let mut link = self.last.as_ref();
        while let Some(part) = link {
            parts.push(&*part.text);
            link = part.before.as_ref();
        }

        for part in parts.into_iter().rev() {
            f.write_str(part)?;
        }
        Ok(())
    }
}

impl fmt::Debug for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.to_string())
    }
}

impl Drop for AppendedText {
    /// Drops the chain in a loop. Recursion over thousands of links would overflow the stack.
    fn drop(&mut self) {
        let mut link = self.before.take();
        while let Some(shared) = link {
            // Another string still uses the rest of the chain.
            let Ok(mut part) = Arc::try_unwrap(shared) else { return };
            link = part.before.take();
        }
    }
}

/// The Mersenne prime 2¹²⁷ - 1. A fingerprint is the polynomial whose coefficients are the string's
/// bytes, evaluated at [`POINT`] modulo this prime (Karp & Rabin 1987, *Efficient randomized
/// pattern-matching algorithms*).
const PRIME: u128 = (1 << 127) - 1;
const POINT: u64 = 0x5bd1_e995_7f4a_7c15;
const EMPTY_FINGERPRINT: u128 = 0;

/// Returns the fingerprint of a string with one more byte: `fingerprint * POINT + byte + 1` modulo
/// the prime. The 1 makes leading zero bytes count.
fn continue_fingerprint(fingerprint: u128, byte: u8) -> u128 {
    debug_assert!(fingerprint < PRIME, "the fingerprint is not reduced");

    // The product needs more than 128 bits, so each half of the fingerprint is multiplied
    // separately. The result is `high` * 2⁶⁴ plus the lower 64 bits of `low`.
    let low = u128::from(fingerprint as u64) * u128::from(POINT);
    let high = (fingerprint >> 64) * u128::from(POINT) + (low >> 64);

    // 2¹²⁷ is 1 modulo the prime, so the bits from 127 upwards can be added to the bits below.
    let upper_bits = high >> 63;
    let lower_bits = (high & ((1 << 63) - 1)) << 64 | u128::from(low as u64);
    (lower_bits % PRIME + upper_bits + u128::from(byte) + 1) % PRIME
}
