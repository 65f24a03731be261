//! Specification of a name: at most one owner, and a fencing token for every grant.
//!
//! Each name is an independent object. The expiry or revocation of a lease is a synthetic call,
//! [`NameOp::LeaseEnds`]. It is invoked at the earliest time at which the lease can end, and never
//! returns unless a result showed that the lease is gone.
//!
//! A result is checked in two ways: it must name the state's holder, and its fencing token must fit
//! the tokens issued so far (see [`super::token`]). For example, if Alice's registration timed out,
//! an order may make her the holder with an unknown token. A lookup that returns Alice with token 7
//! then reveals the token, and every later grant must have a higher one.
//!
//! Each function that applies a call returns the state after the call, or `None` if the call cannot
//! have returned its result in the given state.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

use super::token::{KnownTokens, TokenValue};
use crate::call::Call;
use crate::hash::FastHash;
use crate::search::{Budget, CheckResult, check_keys};
use crate::spec::Spec;

/// The [`Spec::class`] of all registrations without a result whose owner is not in `seen`.
const UNSEEN_REGISTRATION: u32 = 0;

/// A call on one of several names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NameCall {
    /// The name that the call is about. Each name is checked separately.
    pub name: String,
    /// The operation, with its timing and result.
    pub call: Call<NameOp, NameRet>,
}

/// An operation on a name.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum NameOp {
    /// Registers the name if nobody holds it.
    Register { owner: Arc<str> },
    /// Deletes the grant with this fencing token, or any grant if there is no token.
    Unregister { token: Option<TokenValue> },
    /// Looks up the current owner.
    Whereis,
    /// The expiry or revocation of the lease that holds all grants of this owner. Without a result,
    /// it can only take effect while the owner holds the name. With [`NameRet::LeaseOver`], it has
    /// definitely happened, and the owner holds nothing afterwards.
    LeaseEnds { owner: Arc<str> },
}

/// Result of a call. `token` is `None` if the result did not show it.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum NameRet {
    /// The name was free, and the client now holds it.
    Granted { token: Option<TokenValue> },
    /// The client held the name already.
    Held { token: Option<TokenValue> },
    /// Another owner holds the name, and nothing changed.
    Taken { owner: Arc<str>, token: Option<TokenValue> },
    /// This call deleted the grant.
    EndedNow,
    /// The grant had ended before.
    EndedBefore,
    /// The registry reported that it never issued the fencing token.
    NeverIssued,
    /// The name had no owner.
    Nobody,
    /// A lookup returned this owner.
    Found { owner: Arc<str>, token: Option<TokenValue> },
    /// The lease is known to have expired or been revoked.
    LeaseOver,
}

/// Checks the calls on all names. The result for no calls is `Unknown`.
pub fn check_names(calls: &[NameCall], budget: &Budget) -> CheckResult {
    check_keys(calls, |call| (&call.name, &call.call), |_, calls| NameSpec::of(calls), budget)
}

/// Specification of a name, which has at most one owner, and a fencing token for every grant.
#[derive(Clone, Debug)]
pub struct NameSpec {
    tokens: KnownTokens,
    /// The owners that a result can tell apart from all others. All remaining owners are *unseen*,
    /// and their registrations without a result are interchangeable.
    seen: HashSet<Arc<str>, FastHash>,
}

impl NameSpec {
    /// Creates the specification from the fencing tokens and owners in one name's calls.
    pub fn of(calls: &[&Call<NameOp, NameRet>]) -> Self {
        let mut tokens = KnownTokens::default();
        let mut seen = HashSet::default();
        for call in calls {
            match (&call.op, &call.result) {
                (NameOp::Register { owner }, Some(NameRet::Granted { token })) => {
                    tokens.record(owner, token.as_ref());
                }
                // The registration may have succeeded.
                (NameOp::Register { owner }, None) => tokens.record(owner, None),
                (NameOp::Register { owner }, Some(NameRet::Held { .. }))
                | (_, Some(NameRet::Taken { owner, .. } | NameRet::Found { owner, .. })) => {
                    seen.insert(owner.clone());
                }
                (_, _) => {}
            }
        }

        // A deleted token that no grant has acknowledged may have ended with its owner's lease. It
        // then matters which of the unseen owners have a lease, even though no result names them.
        let shows_unknown_deletion = calls.iter().any(|call| match (&call.op, &call.result) {
            (NameOp::Unregister { token: Some(token) }, Some(NameRet::EndedBefore)) => {
                !tokens.is_granted(token)
            }
            (_, _) => false,
        });
        if shows_unknown_deletion {
            for call in calls {
                if let NameOp::LeaseEnds { owner } = &call.op {
                    seen.insert(owner.clone());
                }
            }
        }

        Self { tokens, seen }
    }

    fn register(
        &self,
        state: &NameState,
        owner: &Arc<str>,
        ret: Option<&NameRet>,
    ) -> Option<NameState> {
        let is_free = state.holder.is_none();
        match ret {
            Some(NameRet::Granted { token }) if is_free => self.grant(state, owner, token.as_ref()),
            Some(NameRet::Held { token }) => self.observe_owner(state, owner, token.as_ref()),
            Some(NameRet::Taken { owner: other, token }) => {
                self.observe_owner(state, other, token.as_ref())
            }
            Some(_) => None,

            // Without a result, the state decides whether the call succeeded or was rejected.
            None if is_free => self.grant(state, owner, None),
            None => Some(state.clone()),
        }
    }

    fn unregister(
        &self,
        state: &NameState,
        token: Option<&TokenValue>,
        ret: &NameRet,
    ) -> Option<NameState> {
        if *ret == NameRet::EndedNow {
            return self.delete(state, token);
        }

        // All other results leave the state unchanged, and only make a claim about it.
        let is_possible = match (ret, token) {
            (NameRet::Nobody, _) | (NameRet::EndedBefore, None) => state.holder.is_none(),
            (NameRet::EndedBefore, Some(token)) => {
                !state.has_token(token) && self.may_have_been_issued(state, token)
            }
            (NameRet::NeverIssued, Some(token)) => {
                !state.has_token(token) && !self.was_certainly_issued(state, token)
            }
            (_, _) => false,
        };
        if is_possible { Some(state.clone()) } else { None }
    }

    fn whereis(&self, state: &NameState, ret: Option<&NameRet>) -> Option<NameState> {
        match ret {
            Some(NameRet::Found { owner, token }) => {
                self.observe_owner(state, owner, token.as_ref())
            }
            Some(NameRet::Nobody) if state.holder.is_none() => Some(state.clone()),
            Some(_) => None,
            None => Some(state.clone()),
        }
    }

    fn end_lease(state: &NameState, owner: &Arc<str>, ret: Option<&NameRet>) -> Option<NameState> {
        if state.has_owner(owner) {
            return Some(state.without_holder());
        }

        // The lease does not hold the name, so its end changes nothing. The call still needs a
        // place in the order if it returned.
        if ret == Some(&NameRet::LeaseOver) { Some(state.clone()) } else { None }
    }

    /// Grants the free name to `owner`. `token` is `None` if it is unknown.
    fn grant(
        &self,
        state: &NameState,
        owner: &Arc<str>,
        token: Option<&TokenValue>,
    ) -> Option<NameState> {
        debug_assert!(state.holder.is_none(), "{owner} is granted a name that {state:?} holds");
        let floor = match token {
            Some(token) => self.tokens.raise_floor(state.floor, token)?,
            None => state.floor,
        };
        let holder = Holder { owner: owner.clone(), token: token.cloned() };
        Some(NameState { holder: Some(holder), floor, ..*state })
    }

    /// Deletes the current grant, which must have `token` if one is given.
    fn delete(&self, state: &NameState, token: Option<&TokenValue>) -> Option<NameState> {
        Some(self.observe_token(state, token)?.without_holder())
    }

    /// Applies a result which shows that `owner` holds the name.
    fn observe_owner(
        &self,
        state: &NameState,
        owner: &Arc<str>,
        token: Option<&TokenValue>,
    ) -> Option<NameState> {
        if !state.has_owner(owner) {
            return None;
        }
        self.observe_token(state, token)
    }

    /// Applies a result which shows that the name is held, and possibly reveals the holder's token.
    fn observe_token(&self, state: &NameState, token: Option<&TokenValue>) -> Option<NameState> {
        let holder = state.holder.as_ref()?;
        let shown = self.tokens.compare_shown(holder.token.as_ref(), token, state.floor)?;
        debug_assert!(shown.floor >= state.floor, "the highest issued token decreased");

        let holder = Holder { owner: holder.owner.clone(), token: shown.token };
        Some(NameState { holder: Some(holder), floor: shown.floor, ..*state })
    }

    /// Returns whether `token` may have been issued before this state.
    fn may_have_been_issued(&self, state: &NameState, token: &TokenValue) -> bool {
        let is_in_past = match token {
            TokenValue::Number(number) => *number <= state.floor,
            // Opaque fencing tokens are unordered, so it is unknown when they were issued.
            TokenValue::Word(_) => true,
        };
        if self.tokens.is_granted(token) {
            return is_in_past;
        }

        // No acknowledged grant has the token, so it must be that of an unacknowledged one. Either
        // a result revealed the token, which raised the floor, or the grant was deleted unseen.
        self.tokens.has_unknown() && (is_in_past || state.has_deleted_unknown_token)
    }

    /// Returns whether an acknowledged grant issued `token` before this state.
    fn was_certainly_issued(&self, state: &NameState, token: &TokenValue) -> bool {
        match token {
            TokenValue::Number(number) => self.tokens.is_granted(token) && *number <= state.floor,
            TokenValue::Word(_) => false,
        }
    }
}

impl Spec for NameSpec {
    type State = NameState;
    type Op = NameOp;
    type Ret = NameRet;

    fn initial_states(&self) -> Vec<NameState> {
        vec![NameState { holder: None, floor: 0, has_deleted_unknown_token: false }]
    }

    fn step(
        &self,
        state: &NameState,
        op: &NameOp,
        ret: Option<&NameRet>,
        next: &mut Vec<NameState>,
    ) {
        let after = match (op, ret) {
            (NameOp::Register { owner }, _) => self.register(state, owner, ret),
            (NameOp::Whereis, _) => self.whereis(state, ret),
            (NameOp::LeaseEnds { owner }, _) => Self::end_lease(state, owner, ret),
            (NameOp::Unregister { token }, Some(ret)) => {
                self.unregister(state, token.as_ref(), ret)
            }
            // Without a result, the call was either rejected or deleted the grant.
            (NameOp::Unregister { token }, None) => {
                next.push(state.clone());
                self.delete(state, token.as_ref())
            }
        };
        next.extend(after);
    }

    fn is_read_only(&self, op: &NameOp, ret: Option<&NameRet>) -> bool {
        let Some(ret) = ret else { return *op == NameOp::Whereis };
        match (op, ret) {
            // Showing the holder changes the state if it reveals the holder's token.
            (NameOp::Register { owner }, NameRet::Held { token })
            | (_, NameRet::Taken { owner, token } | NameRet::Found { owner, token }) => {
                self.tokens.reveals_nothing(owner, token.as_ref())
            }
            (_, NameRet::EndedBefore | NameRet::NeverIssued | NameRet::Nobody) => true,
            (_, _) => false,
        }
    }

    fn heap_bytes(&self, _: &NameState) -> usize {
        // A state shares its strings with the calls.
        0
    }

    fn class(&self, op: &NameOp, ret: Option<&NameRet>) -> Option<u32> {
        match (op, ret) {
            (NameOp::Register { owner }, None) if !self.seen.contains(owner) => {
                Some(UNSEEN_REGISTRATION)
            }
            (_, _) => None,
        }
    }

    fn without_shortcuts(&self) -> Option<Self> {
        let mut plain = self.clone();
        plain.tokens.numbers.clear();
        Some(plain)
    }
}

/// State of a name: its holder, and what is known of its tokens.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct NameState {
    holder: Option<Holder>,
    /// The highest numeric fencing token known to be issued. It never decreases.
    floor: u64,
    /// True if a grant was deleted before any result revealed its fencing token.
    has_deleted_unknown_token: bool,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Holder {
    owner: Arc<str>,
    /// `None` if the token is unknown.
    token: Option<TokenValue>,
}

impl fmt::Debug for NameState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.holder {
            None => f.write_str("nobody"),
            Some(Holder { owner, token: Some(token) }) => write!(f, "{owner} (token {token:?})"),
            Some(Holder { owner, token: None }) => write!(f, "{owner} (unknown token)"),
        }
    }
}

impl NameState {
    fn has_owner(&self, owner: &Arc<str>) -> bool {
        self.holder.as_ref().is_some_and(|holder| holder.owner == *owner)
    }

    fn has_token(&self, token: &TokenValue) -> bool {
        self.holder.as_ref().is_some_and(|holder| holder.token.as_ref() == Some(token))
    }

    fn without_holder(&self) -> Self {
        let is_token_unknown = matches!(self.holder, Some(Holder { token: None, .. }));
        Self {
            holder: None,
            floor: self.floor,
            has_deleted_unknown_token: self.has_deleted_unknown_token || is_token_unknown,
        }
    }
}
