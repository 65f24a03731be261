//! Fencing tokens, as far as a history shows them.
//!
//! A call that never returned may have been granted a token that no result showed yet. The state
//! then holds an unknown token, until a later result shows which one it is.
//!
//! Numeric fencing tokens increase with each grant, so the search prunes any order that takes a
//! grant before one with a lower fencing token.

use std::collections::{BTreeSet, HashSet};
use std::fmt;
use std::ops::Bound::Excluded;
use std::sync::Arc;

use crate::hash::FastHash;

/// A fencing token in a result. Numeric tokens increase with each grant of a key. Systems without a
/// total order issue opaque words, which can only be compared for equality.
#[derive(Clone, PartialEq, Eq, Hash)]
pub enum TokenValue {
    /// A fencing token that increases with each grant of a key.
    Number(u64),
    /// An opaque fencing token, which has no order.
    Word(Arc<str>),
}

impl TokenValue {
    /// Parses a fencing token. Returns `None` for an empty string.
    pub fn parse(text: &str) -> Option<Self> {
        if text.is_empty() {
            return None;
        }
        Some(text.parse().map_or_else(|_| TokenValue::Word(Arc::from(text)), TokenValue::Number))
    }
}

impl fmt::Debug for TokenValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TokenValue::Number(number) => write!(f, "{number}"),
            TokenValue::Word(word) => f.write_str(word),
        }
    }
}

/// Tokens of one key that a history shows.
#[derive(Clone, Debug, Default)]
pub(super) struct KnownTokens {
    granted: HashSet<TokenValue, FastHash>,
    /// The numeric fencing tokens of acknowledged grants. This shortcut is disabled when a
    /// counterexample is built.
    pub numbers: BTreeSet<u64>,
    /// Holders that may have been granted a token that no result showed.
    unknown_holders: HashSet<Arc<str>, FastHash>,
}

impl KnownTokens {
    /// Records a grant to `holder`. `token` is `None` if no result showed it.
    pub fn record(&mut self, holder: &Arc<str>, token: Option<&TokenValue>) {
        match token {
            Some(token) => {
                self.granted.insert(token.clone());
                if let TokenValue::Number(number) = token {
                    self.numbers.insert(*number);
                }
            }
            None => {
                self.unknown_holders.insert(holder.clone());
            }
        }
    }

    pub fn is_granted(&self, token: &TokenValue) -> bool {
        self.granted.contains(token)
    }

    /// Returns whether there may be grants with unknown tokens.
    pub fn has_unknown(&self) -> bool {
        !self.unknown_holders.is_empty()
    }

    /// Returns whether a result with this holder and fencing token can reveal nothing new.
    pub fn is_known(&self, holder: &Arc<str>, token: Option<&TokenValue>) -> bool {
        token.is_none_or(|token| self.granted.contains(token))
            || !self.unknown_holders.contains(holder)
    }

    /// Compares a grant's fencing token (`None` if unknown) with the one in a result. Returns the
    /// updated token and highest issued number, or `None` if the result is impossible.
    ///
    /// `floor` is the highest number known to be issued before.
    pub fn compare_shown(
        &self,
        held: Option<&TokenValue>,
        shown: Option<&TokenValue>,
        floor: u64,
    ) -> Option<(Option<TokenValue>, u64)> {
        match (held, shown) {
            (held, None) => Some((held.cloned(), floor)),
            (Some(held), Some(shown)) => (held == shown).then(|| (Some(held.clone()), floor)),
            (None, Some(shown)) if self.granted.contains(shown) => None,
            (None, Some(shown)) => {
                self.raise(floor, shown).map(|floor| (Some(shown.clone()), floor))
            }
        }
    }

    /// Returns the highest issued number after `token` is granted. `None` if the token does not
    /// rise, or skips one that must still be granted.
    pub fn raise(&self, floor: u64, token: &TokenValue) -> Option<u64> {
        match token {
            TokenValue::Number(number) => (*number > floor
                && is_empty_between(&self.numbers, floor, *number))
            .then_some(*number),
            TokenValue::Word(_) => Some(floor),
        }
    }
}

/// Returns whether the set has no number between `low` and `high`.
pub(super) fn is_empty_between(set: &BTreeSet<u64>, low: u64, high: u64) -> bool {
    low >= high || set.range((Excluded(low), Excluded(high))).next().is_none()
}
