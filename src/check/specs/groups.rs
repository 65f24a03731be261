//! Specification of a group: a set of members, with a fencing token for each membership.
//!
//! Each group is an object of its own. If results show the registry's revision, it is part of the
//! state, as in etcd's robustness tests: every change takes a higher revision, and a list at
//! revision `r` shows all changes up to `r`. The search is then little more than a replay.

use std::collections::BTreeSet;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use super::token::{KnownTokens, TokenValue, is_empty_between};
use crate::call::Call;
use crate::hash::hash128;
use crate::search::{Budget, CheckResult, check_keys};
use crate::spec::Spec;

/// A call on one of several groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupCall {
    /// The name of the group. Each group is checked separately.
    pub group: String,
    /// The operation, with its timing and result.
    pub call: Call<GroupOp, GroupRet>,
}

/// An operation on a group.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum GroupOp {
    /// Adds the member unless it is in the group already.
    Join { member: Arc<str> },
    /// Deletes the membership with this fencing token, or any membership if there is no token.
    Leave { member: Arc<str>, token: Option<TokenValue> },
    /// Lists all members.
    Members,
    /// The expiry or revocation of the lease that holds all memberships of this member, as for
    /// names.
    LeaseEnds { member: Arc<str> },
}

/// Result of a call. `token` is `None` if the result did not show it.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum GroupRet {
    /// The join created a new membership.
    Joined { token: Option<TokenValue> },
    /// The client was a member already.
    Held { token: Option<TokenValue> },
    /// This call deleted the membership.
    EndedNow,
    /// The membership had already been deleted.
    EndedBefore,
    /// The registry reported that it never issued the fencing token.
    NeverIssued,
    /// There was no such member.
    Absent,
    /// All members, and the registry's revision if the result showed it.
    Members { members: BTreeSet<Arc<str>>, revision: Option<u64> },
    /// The lease is known to have expired or been revoked.
    LeaseOver,
}

/// Checks the calls on all groups. The result for no calls is `Unknown`.
pub fn check_groups(calls: &[GroupCall], budget: &Budget) -> CheckResult {
    check_keys(calls, |call| (&call.group, &call.call), |_, calls| GroupSpec::of(calls), budget)
}

/// Specification of a group: a set of members, with a fencing token for each membership.
#[derive(Clone, Debug)]
pub struct GroupSpec {
    tokens: KnownTokens,
    /// True if member lists include revisions. If so, fencing tokens are revisions too.
    versioned: bool,
    /// The revisions of all member lists. This shortcut is disabled when a counterexample is built.
    lists: BTreeSet<u64>,
}

impl GroupSpec {
    /// Creates the specification from the fencing tokens and revisions in one group's calls.
    pub fn of(calls: &[&Call<GroupOp, GroupRet>]) -> Self {
        let mut tokens = KnownTokens::default();
        let mut lists = BTreeSet::new();
        for call in calls {
            match (&call.op, &call.result) {
                (GroupOp::Join { member }, Some(GroupRet::Joined { token })) => {
                    tokens.record(member, token.as_ref())
                }
                (GroupOp::Join { member }, None) => tokens.record(member, None),
                (_, Some(GroupRet::Members { revision: Some(revision), .. })) => {
                    lists.insert(*revision);
                }
                (_, _) => {}
            }
        }
        Self { tokens, versioned: !lists.is_empty(), lists }
    }
}

/// State of a group. A fingerprint makes comparing large groups as cheap as small ones.
#[derive(Clone)]
pub struct GroupState {
    members: imbl::OrdMap<Arc<str>, Option<TokenValue>>,
    fingerprint: u128,
    /// Highest revision known to be reached.
    revision: u64,
}

impl PartialEq for GroupState {
    fn eq(&self, other: &Self) -> bool {
        self.fingerprint == other.fingerprint
            && self.revision == other.revision
            && self.members.len() == other.members.len()
    }
}

impl Eq for GroupState {}

impl Hash for GroupState {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (self.fingerprint, self.revision).hash(hasher);
    }
}

impl fmt::Debug for GroupState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.members.keys()).finish()
    }
}

impl GroupState {
    fn with(&self, member: &Arc<str>, token: Option<TokenValue>) -> Self {
        let mut after = self.without(member);
        after.fingerprint ^= hash128((member, &token));
        after.members.insert(member.clone(), token);
        after
    }

    fn without(&self, member: &Arc<str>) -> Self {
        let mut after = self.clone();
        if let Some(token) = after.members.remove(member) {
            after.fingerprint ^= hash128((member, &token));
        }
        after
    }

    fn at(self, revision: u64) -> Self {
        Self { revision, ..self }
    }
}

impl GroupSpec {
    /// Returns the revision after a change with this fencing token, which may be unknown. Returns
    /// `None` if that revision has passed, or another call must come first.
    fn advance(&self, state: &GroupState, token: Option<&TokenValue>) -> Option<u64> {
        match token {
            _ if !self.versioned => Some(state.revision),
            Some(token @ TokenValue::Number(revision)) => {
                let raised = self.tokens.raise(state.revision, token)?;
                is_empty_between(&self.lists, state.revision, *revision).then_some(raised)
            }
            // The lowest possible revision leaves most room for the others.
            Some(TokenValue::Word(_)) | None => {
                let next = state.revision.saturating_add(1);
                (!self.tokens.numbers.contains(&next)).then_some(next)
            }
        }
    }

    /// Returns the revision after a list at `revision`. `None` if the revision has passed, or
    /// another call must come before it.
    fn list_at(&self, state: &GroupState, revision: u64) -> Option<u64> {
        let order = &self.tokens.numbers;
        let in_order = revision == state.revision
            || revision > state.revision
                && is_empty_between(&self.lists, state.revision, revision)
                && is_empty_between(order, state.revision, revision)
                && !order.contains(&revision);
        in_order.then_some(revision)
    }

    fn join(
        &self,
        state: &GroupState,
        member: &Arc<str>,
        token: Option<&TokenValue>,
    ) -> Option<GroupState> {
        if state.members.contains_key(member) {
            return None;
        }
        Some(state.with(member, token.cloned()).at(self.advance(state, token)?))
    }

    /// Returns the state after a result showed this token for a member.
    fn show_token(
        &self,
        state: &GroupState,
        member: &Arc<str>,
        token: Option<&TokenValue>,
    ) -> Option<GroupState> {
        let held = state.members.get(member)?.as_ref();
        // The tokens below this one may belong to other members, so none of them must come first.
        let floor =
            if let Some(TokenValue::Number(number)) = token { number.saturating_sub(1) } else { 0 };
        let (known, _) = self.tokens.compare_shown(held, token, floor)?;
        Some(if known.as_ref() == held { state.clone() } else { state.with(member, known) })
    }

    fn leave(
        &self,
        state: &GroupState,
        member: &Arc<str>,
        token: Option<&TokenValue>,
    ) -> Option<GroupState> {
        Some(self.show_token(state, member, token)?.without(member).at(self.advance(state, None)?))
    }

    fn is_held(state: &GroupState, member: &Arc<str>, token: Option<&TokenValue>) -> bool {
        state.members.get(member).is_some_and(|held| token.is_none() || held.as_ref() == token)
    }
}

impl GroupSpec {
    fn apply(&self, state: &GroupState, op: &GroupOp, ret: &GroupRet) -> Option<GroupState> {
        match (op, ret) {
            (GroupOp::Join { member }, GroupRet::Joined { token }) => {
                self.join(state, member, token.as_ref())
            }
            (GroupOp::Join { member }, GroupRet::Held { token }) => {
                self.show_token(state, member, token.as_ref())
            }
            (GroupOp::Leave { member, token }, GroupRet::EndedNow) => {
                self.leave(state, member, token.as_ref())
            }
            (GroupOp::Leave { member, token }, GroupRet::EndedBefore | GroupRet::NeverIssued) => {
                (!Self::is_held(state, member, token.as_ref())).then(|| state.clone())
            }
            (GroupOp::Leave { member, .. }, GroupRet::Absent) => {
                (!state.members.contains_key(member)).then(|| state.clone())
            }
            (GroupOp::Members, GroupRet::Members { members, revision }) => {
                let revision = self.list_at(state, revision.unwrap_or(state.revision))?;
                state.members.keys().eq(members).then(|| state.clone().at(revision))
            }
            (GroupOp::LeaseEnds { member }, GroupRet::LeaseOver) => {
                match state.members.contains_key(member) {
                    true => self.leave(state, member, None),
                    false => Some(state.clone()),
                }
            }
            // The operation cannot return any other result.
            (
                GroupOp::Join { .. }
                | GroupOp::Leave { .. }
                | GroupOp::Members
                | GroupOp::LeaseEnds { .. },
                _,
            ) => None,
        }
    }
}

impl Spec for GroupSpec {
    type State = GroupState;
    type Op = GroupOp;
    type Ret = GroupRet;

    fn initial_states(&self) -> Vec<GroupState> {
        vec![GroupState { members: imbl::OrdMap::new(), fingerprint: 0, revision: 0 }]
    }

    fn step(
        &self,
        state: &GroupState,
        op: &GroupOp,
        ret: Option<&GroupRet>,
        next: &mut Vec<GroupState>,
    ) {
        match ret {
            Some(ret) => next.extend(self.apply(state, op, ret)),
            // An unconfirmed expiry is only taken if it removes a member.
            None if matches!(op, GroupOp::LeaseEnds { .. }) => {
                if let GroupOp::LeaseEnds { member } = op {
                    next.extend(self.leave(state, member, None));
                }
            }
            // The call either took effect or was rejected.
            None => {
                next.push(state.clone());
                next.extend(match op {
                    GroupOp::Join { member } => self.join(state, member, None),
                    GroupOp::Leave { member, token } => self.leave(state, member, token.as_ref()),
                    GroupOp::Members | GroupOp::LeaseEnds { .. } => None,
                });
            }
        }
    }

    fn is_read_only(&self, op: &GroupOp, ret: Option<&GroupRet>) -> bool {
        match (op, ret) {
            (GroupOp::Members, Some(GroupRet::Members { revision, .. })) => revision.is_none(),
            (GroupOp::Join { member }, Some(GroupRet::Held { token })) => {
                self.tokens.is_known(member, token.as_ref())
            }
            (_, Some(GroupRet::EndedBefore | GroupRet::NeverIssued | GroupRet::Absent))
            | (GroupOp::Members, None) => true,
            (_, Some(_))
            | (GroupOp::Join { .. } | GroupOp::Leave { .. } | GroupOp::LeaseEnds { .. }, None) => {
                false
            }
        }
    }

    fn without_shortcuts(&self) -> Option<Self> {
        let mut plain = self.clone();
        plain.tokens.numbers.clear();
        plain.lists.clear();
        Some(plain)
    }
}
