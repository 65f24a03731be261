//! Specification of one string in a key-value store, with get, put and append. The string is
//! initially empty.
//!
//! Appends make strings long, and the search compares states constantly. Strings are therefore
//! compared by length and a 128-bit fingerprint, and stored as a linked list of appended parts.
//!
//! The appends between two gets can have very many orders. However, a string that is not a prefix
//! of any get's result cannot be observed before the next put, so all such strings share one state,
//! [`KvState::Unseen`].

use std::collections::HashSet;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use crate::call::Call;
use crate::hash::FastHash;
use crate::spec::Spec;

/// A string that is cheap to compare and to append to. Among `n` distinct strings, the probability
/// of a collision is about n² / 2¹²⁷.
#[derive(Clone)]
pub struct Text {
    fingerprint: u128,
    len: usize,
    last: Option<Arc<AppendedText>>,
}

struct AppendedText {
    before: Option<Arc<AppendedText>>,
    text: Arc<str>,
}

/// Prime number 2¹²⁷ - 1. A fingerprint is a polynomial over this field, taken at a fixed point
/// (Karp & Rabin 1987, *Efficient randomized pattern-matching algorithms*).
const PRIME: u128 = (1 << 127) - 1;
const POINT: u64 = 0x5bd1_e995_7f4a_7c15;

/// Returns the fingerprint with `byte` appended: `a * POINT + byte + 1` modulo the prime.
fn continue_fingerprint(a: u128, byte: u8) -> u128 {
    let low = u128::from(a as u64) * u128::from(POINT);
    let high = (a >> 64) * u128::from(POINT) + (low >> 64);
    // The product is high·2⁶⁴ + low, and 2¹²⁷ counts as 1.
    let top = high >> 63;
    let rest = (high & ((1 << 63) - 1)) << 64 | u128::from(low as u64);
    let sum = rest % PRIME + top + u128::from(byte) + 1;
    sum % PRIME
}

impl Text {
    /// Copies a string and computes its fingerprint.
    pub fn new(text: &str) -> Self {
        Self { fingerprint: 0, len: 0, last: None }.append(&Arc::from(text))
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
        let mut at = self.last.as_ref();
        while let Some(appended) = at {
            parts.push(&*appended.text);
            at = appended.before.as_ref();
        }
        parts.iter().rev().try_for_each(|part| f.write_str(part))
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
        let mut at = self.before.take();
        while let Some(mut appended) = at.and_then(|appended| Arc::try_unwrap(appended).ok()) {
            at = appended.before.take();
        }
    }
}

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
        let mut seen = HashSet::default();
        let got: HashSet<&KvRet> = calls.iter().filter_map(|call| call.result.as_ref()).collect();
        for ret in got {
            if let KvRet::Got(text) = ret {
                let mut fingerprint = 0;
                seen.insert(fingerprint);
                for byte in text.to_string().bytes() {
                    fingerprint = continue_fingerprint(fingerprint, byte);
                    seen.insert(fingerprint);
                }
            }
        }
        Self { seen }
    }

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
        let found = match (op, ret, state) {
            (KvOp::Get, Some(KvRet::Got(got)), KvState::Text(text)) => {
                (got == text).then(|| state.clone())
            }
            (KvOp::Get, Some(KvRet::Got(_)), KvState::Unseen) => None,
            (KvOp::Get, None, _) => Some(state.clone()),
            (KvOp::Put(text), Some(KvRet::Done) | None, _) => Some(self.state(Text::new(text))),
            (KvOp::Append(more), Some(KvRet::Done) | None, KvState::Text(text)) => {
                Some(self.state(text.append(more)))
            }
            (KvOp::Append(_), Some(KvRet::Done) | None, KvState::Unseen) => Some(KvState::Unseen),
            // The operation cannot return these results.
            (KvOp::Get, Some(KvRet::Done), _)
            | (KvOp::Put(_) | KvOp::Append(_), Some(KvRet::Got(_)), _) => None,
        };
        next.extend(found);
    }

    fn is_read_only(&self, op: &KvOp, _: Option<&KvRet>) -> bool {
        *op == KvOp::Get
    }
}
