//! Fencing tokens, as far as a history shows them. The specifications of names and groups share
//! this file.
//!
//! A call that never returned may have been granted a token that no result has shown yet. The state
//! then holds an *unknown* token (`None`), until a later result reveals which one it is.
//!
//! Numeric fencing tokens increase with each grant, so a state remembers the highest number that
//! has been issued, its *floor*. That allows a shortcut. If the history has grants with the tokens
//! 3, 5 and 8, an order that goes from 3 to 8 can be rejected immediately, because the grant of 5
//! would have no place left.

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
        match text.parse() {
            Ok(number) => Some(TokenValue::Number(number)),
            Err(_) => Some(TokenValue::Word(Arc::from(text))),
        }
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

/// The grants of one key in a whole history.
#[derive(Clone, Debug, Default)]
pub(super) struct KnownTokens {
    /// The fencing tokens of acknowledged grants.
    granted: HashSet<TokenValue, FastHash>,
    /// The numeric tokens among `granted`, which no order may skip. The set is cleared to disable
    /// that shortcut when a counterexample is built.
    pub numbers: BTreeSet<u64>,
    /// The holders that may have been granted a token which their own call did not show.
    unknown_holders: HashSet<Arc<str>, FastHash>,
}

/// The knowledge about a grant after a result has shown it.
pub(super) struct ShownGrant {
    /// The grant's fencing token, or `None` if it is still unknown.
    pub token: Option<TokenValue>,
    /// The highest number known to be issued.
    pub floor: u64,
}

impl KnownTokens {
    /// Records a grant to `holder`. `token` is `None` if the call did not show it.
    pub fn record(&mut self, holder: &Arc<str>, token: Option<&TokenValue>) {
        let Some(token) = token else {
            self.unknown_holders.insert(holder.clone());
            return;
        };

        self.granted.insert(token.clone());
        if let TokenValue::Number(number) = token {
            self.numbers.insert(*number);
        }
    }

    pub fn is_granted(&self, token: &TokenValue) -> bool {
        self.granted.contains(token)
    }

    /// Returns whether there may be grants with unknown tokens.
    pub fn has_unknown(&self) -> bool {
        !self.unknown_holders.is_empty()
    }

    /// Returns whether a result with this holder and fencing token can never reveal an unknown
    /// token. Only such a result leaves every state unchanged.
    pub fn reveals_nothing(&self, holder: &Arc<str>, token: Option<&TokenValue>) -> bool {
        let Some(token) = token else { return true };
        self.granted.contains(token) || !self.unknown_holders.contains(holder)
    }

    /// Compares the token that a grant has in a state (`held`) with the token in a result
    /// (`shown`). Returns `None` if the result is impossible.
    pub fn compare_shown(
        &self,
        held: Option<&TokenValue>,
        shown: Option<&TokenValue>,
        floor: u64,
    ) -> Option<ShownGrant> {
        // A result without a token, or with the expected one, adds no knowledge.
        let Some(shown) = shown else { return Some(ShownGrant { token: held.cloned(), floor }) };
        if held == Some(shown) {
            return Some(ShownGrant { token: held.cloned(), floor });
        }

        // A known token cannot change, and an unknown one cannot be that of another grant.
        if held.is_some() || self.granted.contains(shown) {
            return None;
        }

        let floor = self.raise_floor(floor, shown)?;
        Some(ShownGrant { token: Some(shown.clone()), floor })
    }

    /// Returns the floor after `token` is granted. Returns `None` if the token is not above the
    /// floor, or skips one that must still be granted.
    pub fn raise_floor(&self, floor: u64, token: &TokenValue) -> Option<u64> {
        let TokenValue::Number(number) = *token else { return Some(floor) };
        if number <= floor || has_any_between(&self.numbers, floor, number) {
            return None;
        }
        Some(number)
    }
}

/// Returns whether the set has a number strictly between `low` and `high`.
pub(super) fn has_any_between(set: &BTreeSet<u64>, low: u64, high: u64) -> bool {
    low < high && set.range((Excluded(low), Excluded(high))).next().is_some()
}
