//! Specification of a name: at most one owner, and a fencing token for every grant.
//!
//! Each name is an independent object. The expiry or revocation of a lease is a synthetic call,
//! [`NameOp::LeaseEnds`]. It is invoked at the earliest time at which the lease can end, and never
//! returns unless a result showed that the lease is gone.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

use super::token::{KnownTokens, TokenValue};
use crate::call::Call;
use crate::hash::FastHash;
use crate::search::{Budget, CheckResult, check_keys};
use crate::spec::Spec;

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
    /// Owners that a result showed.
    seen: HashSet<Arc<str>, FastHash>,
}

impl NameSpec {
    /// Creates the specification from the fencing tokens and owners in one name's calls.
    pub fn of(calls: &[&Call<NameOp, NameRet>]) -> Self {
        let mut tokens = KnownTokens::default();
        let mut seen = HashSet::default();
        for call in calls {
            match (&call.op, &call.result) {
                (_, Some(NameRet::Taken { owner, .. } | NameRet::Found { owner, .. }))
                | (NameOp::Register { owner }, Some(NameRet::Held { .. })) => {
                    seen.insert(owner.clone());
                }
                (_, _) => {}
            }
            let NameOp::Register { owner } = &call.op else { continue };
            match &call.result {
                Some(NameRet::Granted { token }) => tokens.record(owner, token.as_ref()),
                None => tokens.record(owner, None),
                Some(_) => {}
            }
        }
        Self { tokens, seen }
    }
}

/// State of a name: its holder, and what is known of its tokens.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct NameState {
    holder: Option<Holder>,
    /// Highest number known to be issued.
    floor: u64,
    /// True if a grant was deleted before any result revealed its fencing token.
    unseen_ended: bool,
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
    fn without_holder(&self) -> Self {
        let unseen = matches!(self.holder, Some(Holder { token: None, .. }));
        Self { holder: None, floor: self.floor, unseen_ended: self.unseen_ended || unseen }
    }
}

impl NameSpec {
    /// Returns the state after a new grant, which replaces any other.
    fn grant(
        &self,
        state: &NameState,
        owner: &Arc<str>,
        token: Option<&TokenValue>,
    ) -> Option<NameState> {
        let floor =
            token.map_or(Some(state.floor), |token| self.tokens.raise(state.floor, token))?;
        let holder = Some(Holder { owner: owner.clone(), token: token.cloned() });
        Some(NameState { holder, floor, ..state.without_holder() })
    }

    /// Returns the state after a result showed this token for the holder.
    fn show_token(&self, state: &NameState, token: Option<&TokenValue>) -> Option<NameState> {
        let holder = state.holder.as_ref()?;
        let (token, floor) =
            self.tokens.compare_shown(holder.token.as_ref(), token, state.floor)?;
        Some(NameState {
            holder: Some(Holder { owner: holder.owner.clone(), token }),
            floor,
            unseen_ended: state.unseen_ended,
        })
    }

    fn show_owner(
        &self,
        state: &NameState,
        owner: &Arc<str>,
        token: Option<&TokenValue>,
    ) -> Option<NameState> {
        state.holder.as_ref().filter(|holder| holder.owner == *owner)?;
        self.show_token(state, token)
    }

    fn is_held_by(state: &NameState, token: &TokenValue) -> bool {
        state.holder.as_ref().is_some_and(|holder| holder.token.as_ref() == Some(token))
    }

    /// Returns whether `token` may have been issued before this state.
    fn may_be_issued(&self, state: &NameState, token: &TokenValue) -> bool {
        let in_order = match token {
            TokenValue::Number(number) => *number <= state.floor,
            // Opaque fencing tokens are unordered, so it is unknown when they were issued.
            TokenValue::Word(_) => true,
        };
        if self.tokens.is_granted(token) {
            in_order
        } else {
            // The grant was not acknowledged, so its fencing token was either observed before the
            // deletion or never observed.
            self.tokens.has_unknown() && (in_order || state.unseen_ended)
        }
    }

    fn register(&self, state: &NameState, owner: &Arc<str>, ret: &NameRet) -> Option<NameState> {
        match ret {
            NameRet::Granted { token } if state.holder.is_none() => {
                self.grant(state, owner, token.as_ref())
            }
            NameRet::Held { token } => self.show_owner(state, owner, token.as_ref()),
            NameRet::Taken { owner: other, token } => self.show_owner(state, other, token.as_ref()),
            _ => None,
        }
    }

    fn unregister(
        &self,
        state: &NameState,
        token: Option<&TokenValue>,
        ret: &NameRet,
    ) -> Option<NameState> {
        match (ret, token) {
            (NameRet::EndedNow, token) => Some(self.show_token(state, token)?.without_holder()),
            (NameRet::Nobody, _) | (NameRet::EndedBefore, None) => {
                state.holder.is_none().then(|| state.clone())
            }
            (NameRet::EndedBefore, Some(token)) => (!Self::is_held_by(state, token)
                && self.may_be_issued(state, token))
            .then(|| state.clone()),
            (NameRet::NeverIssued, Some(token @ TokenValue::Number(number))) => {
                let issued = self.tokens.is_granted(token) && *number <= state.floor;
                (!Self::is_held_by(state, token) && !issued).then(|| state.clone())
            }
            (NameRet::NeverIssued, Some(token)) => {
                (!Self::is_held_by(state, token)).then(|| state.clone())
            }
            _ => None,
        }
    }
}

impl Spec for NameSpec {
    type State = NameState;
    type Op = NameOp;
    type Ret = NameRet;

    fn initial_states(&self) -> Vec<NameState> {
        vec![NameState { holder: None, floor: 0, unseen_ended: false }]
    }

    fn step(
        &self,
        state: &NameState,
        op: &NameOp,
        ret: Option<&NameRet>,
        next: &mut Vec<NameState>,
    ) {
        let found = match (op, ret) {
            (NameOp::Register { owner }, Some(ret)) => self.register(state, owner, ret),
            (NameOp::Unregister { token }, Some(ret)) => {
                self.unregister(state, token.as_ref(), ret)
            }
            (NameOp::Whereis, Some(NameRet::Nobody)) => {
                state.holder.is_none().then(|| state.clone())
            }
            (NameOp::Whereis, Some(NameRet::Found { owner, token })) => {
                self.show_owner(state, owner, token.as_ref())
            }
            (NameOp::LeaseEnds { owner }, _)
                if state.holder.as_ref().is_some_and(|held| held.owner == *owner) =>
            {
                Some(state.without_holder())
            }
            (NameOp::LeaseEnds { .. }, Some(NameRet::LeaseOver)) => Some(state.clone()),
            (NameOp::Whereis | NameOp::LeaseEnds { .. }, Some(_))
            | (NameOp::LeaseEnds { .. }, None) => None,
            // The call either took effect or was rejected.
            (NameOp::Register { owner }, None) if state.holder.is_none() => {
                self.grant(state, owner, None)
            }
            (NameOp::Unregister { token }, None) => {
                next.push(state.clone());
                self.show_token(state, token.as_ref()).map(|state| state.without_holder())
            }
            (NameOp::Register { .. } | NameOp::Whereis, None) => Some(state.clone()),
        };
        next.extend(found);
    }

    fn is_read_only(&self, op: &NameOp, ret: Option<&NameRet>) -> bool {
        match (op, ret) {
            (NameOp::Register { owner }, Some(NameRet::Held { token })) => {
                self.tokens.is_known(owner, token.as_ref())
            }
            (_, Some(NameRet::Taken { owner, token } | NameRet::Found { owner, token })) => {
                self.tokens.is_known(owner, token.as_ref())
            }
            (_, Some(NameRet::EndedBefore | NameRet::NeverIssued | NameRet::Nobody))
            | (NameOp::Whereis, None) => true,
            (_, Some(_))
            | (
                NameOp::Register { .. } | NameOp::Unregister { .. } | NameOp::LeaseEnds { .. },
                None,
            ) => false,
        }
    }

    fn heap_bytes(&self, _: &NameState) -> usize {
        // A state shares its strings with the calls.
        0
    }

    fn class(&self, op: &NameOp, ret: Option<&NameRet>) -> Option<u32> {
        match (op, ret) {
            (NameOp::Register { owner }, None) if !self.seen.contains(owner) => Some(0),
            (_, _) => None,
        }
    }

    fn without_shortcuts(&self) -> Option<Self> {
        let mut plain = self.clone();
        plain.tokens.numbers.clear();
        Some(plain)
    }
}
