//! Specification of a group: a set of members, with a fencing token for each membership.
//!
//! Each group is an object of its own. If results show the registry's revision, it is part of the
//! state, as in etcd's robustness tests: every change takes a higher revision, and a list at
//! revision `r` shows all changes up to `r`. The search is then little more than a replay.
//!
//! For example, suppose that Alice joins with fencing token 5, Bob joins with token 7, and a list
//! has revision 6. The only order that is tried is Alice, list, Bob, so the list must show Alice
//! and not Bob. A change that shows no revision, such as a departure, takes the next one.
//!
//! Each function that applies a call returns the state after the call, or `None` if the call cannot
//! have returned its result in the given state.

use std::collections::BTreeSet;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use super::token::{KnownTokens, TokenValue, has_any_between};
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
    /// The expiry or revocation of the lease that holds all memberships of this member. Without a
    /// result, it can only take effect while the member is in the group.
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
    has_revisions: bool,
    /// The revisions of all member lists, which no order may skip. The set is cleared to disable
    /// that shortcut when a counterexample is built.
    list_revisions: BTreeSet<u64>,
}

impl GroupSpec {
    /// Creates the specification from the fencing tokens and revisions in one group's calls.
    pub fn of(calls: &[&Call<GroupOp, GroupRet>]) -> Self {
        let mut tokens = KnownTokens::default();
        let mut list_revisions = BTreeSet::new();
        for call in calls {
            match (&call.op, &call.result) {
                (GroupOp::Join { member }, Some(GroupRet::Joined { token })) => {
                    tokens.record(member, token.as_ref())
                }
                // The join may have succeeded.
                (GroupOp::Join { member }, None) => tokens.record(member, None),
                (_, Some(GroupRet::Members { revision: Some(revision), .. })) => {
                    list_revisions.insert(*revision);
                }
                (_, _) => {}
            }
        }
        Self { tokens, has_revisions: !list_revisions.is_empty(), list_revisions }
    }

    /// Applies a call whose result is known.
    fn apply(&self, state: &GroupState, op: &GroupOp, ret: &GroupRet) -> Option<GroupState> {
        match (op, ret) {
            (GroupOp::Join { member }, GroupRet::Joined { token }) => {
                self.join(state, member, token.as_ref())
            }
            (GroupOp::Join { member }, GroupRet::Held { token }) => {
                self.observe_member(state, member, token.as_ref())
            }

            (GroupOp::Leave { member, token }, GroupRet::EndedNow) => {
                self.leave(state, member, token.as_ref())
            }
            (GroupOp::Leave { member, token }, GroupRet::EndedBefore | GroupRet::NeverIssued) => {
                if state.has_membership(member, token.as_ref()) {
                    None
                } else {
                    Some(state.clone())
                }
            }
            (GroupOp::Leave { member, .. }, GroupRet::Absent) => {
                if state.has_member(member) {
                    None
                } else {
                    Some(state.clone())
                }
            }

            (GroupOp::Members, GroupRet::Members { members, revision }) => {
                self.list(state, members, revision.unwrap_or(state.revision))
            }

            (GroupOp::LeaseEnds { member }, GroupRet::LeaseOver) if state.has_member(member) => {
                self.leave(state, member, None)
            }
            (GroupOp::LeaseEnds { .. }, GroupRet::LeaseOver) => Some(state.clone()),

            // The operation cannot return any other result.
            (GroupOp::Join { .. } | GroupOp::Leave { .. }, _)
            | (GroupOp::Members | GroupOp::LeaseEnds { .. }, _) => None,
        }
    }

    /// Adds a new member. `token` is `None` if it is unknown.
    fn join(
        &self,
        state: &GroupState,
        member: &Arc<str>,
        token: Option<&TokenValue>,
    ) -> Option<GroupState> {
        if state.has_member(member) {
            return None;
        }
        let revision = self.revision_of_change(state, token)?;
        Some(state.with(member, token.cloned()).at(revision))
    }

    /// Deletes a membership, which must have `token` if one is given.
    fn leave(
        &self,
        state: &GroupState,
        member: &Arc<str>,
        token: Option<&TokenValue>,
    ) -> Option<GroupState> {
        let observed = self.observe_member(state, member, token)?;
        let revision = self.revision_of_change(state, None)?;
        Some(observed.without(member).at(revision))
    }

    /// Applies a list that returned `members` at `revision`.
    fn list(
        &self,
        state: &GroupState,
        members: &BTreeSet<Arc<str>>,
        revision: u64,
    ) -> Option<GroupState> {
        if revision < state.revision {
            return None;
        }

        // A list may be ahead of the state, because other keys consume revisions too. It must not
        // overtake an earlier list, or a join that it has to show.
        if revision > state.revision {
            let joins = &self.tokens.numbers;
            if has_any_between(&self.list_revisions, state.revision, revision)
                || has_any_between(joins, state.revision, revision)
                || joins.contains(&revision)
            {
                return None;
            }
        }

        if !state.members.keys().eq(members) {
            return None;
        }
        Some(state.clone().at(revision))
    }

    /// Applies a result which shows that `member` is in the group, and possibly reveals its token.
    fn observe_member(
        &self,
        state: &GroupState,
        member: &Arc<str>,
        token: Option<&TokenValue>,
    ) -> Option<GroupState> {
        let held = state.members.get(member)?.as_ref();

        // Other members may have joined since this one did, so a revealed token need not be the
        // highest. A floor just below the token turns that check off.
        let floor = match token {
            Some(TokenValue::Number(number)) => number.saturating_sub(1),
            Some(TokenValue::Word(_)) | None => 0,
        };
        let shown = self.tokens.compare_shown(held, token, floor)?;

        if shown.token.as_ref() == held {
            return Some(state.clone());
        }
        Some(state.with(member, shown.token))
    }

    /// Returns the revision of a change with this fencing token, which may be unknown. Returns
    /// `None` if that revision has passed, or another call must come first.
    fn revision_of_change(&self, state: &GroupState, token: Option<&TokenValue>) -> Option<u64> {
        if !self.has_revisions {
            return Some(state.revision);
        }

        // A numeric token is the revision. The change must not overtake an earlier list.
        if let Some(token @ TokenValue::Number(_)) = token {
            let revision = self.tokens.raise_floor(state.revision, token)?;
            if has_any_between(&self.list_revisions, state.revision, revision) {
                return None;
            }
            return Some(revision);
        }

        // The revision is unknown. The lowest possible one leaves the most room for later calls,
        // but it may belong to an acknowledged join.
        let revision = state.revision.saturating_add(1);
        if self.tokens.numbers.contains(&revision) { None } else { Some(revision) }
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
        if let Some(ret) = ret {
            next.extend(self.apply(state, op, ret));
            return;
        }

        // Without a result, a request was either rejected or took effect.
        match op {
            GroupOp::Join { member } => {
                next.push(state.clone());
                next.extend(self.join(state, member, None));
            }
            GroupOp::Leave { member, token } => {
                next.push(state.clone());
                next.extend(self.leave(state, member, token.as_ref()));
            }
            GroupOp::Members => next.push(state.clone()),
            // An unconfirmed expiry is only taken if it removes a member.
            GroupOp::LeaseEnds { member } => next.extend(self.leave(state, member, None)),
        }
    }

    fn is_read_only(&self, op: &GroupOp, ret: Option<&GroupRet>) -> bool {
        let Some(ret) = ret else { return *op == GroupOp::Members };
        match (op, ret) {
            // A list with a revision moves the state to that revision.
            (GroupOp::Members, GroupRet::Members { revision, .. }) => revision.is_none(),
            (GroupOp::Join { member }, GroupRet::Held { token }) => {
                self.tokens.reveals_nothing(member, token.as_ref())
            }
            (_, GroupRet::EndedBefore | GroupRet::NeverIssued | GroupRet::Absent) => true,
            (_, _) => false,
        }
    }

    fn without_shortcuts(&self) -> Option<Self> {
        let mut plain = self.clone();
        plain.tokens.numbers.clear();
        plain.list_revisions.clear();
        Some(plain)
    }
}

/// The state of a group.
///
/// `fingerprint` is always the exclusive or of the hashes of all entries of `members`, so that
/// large groups are as cheap to compare as small ones. Only `with` and `without` change either.
#[derive(Clone)]
pub struct GroupState {
    /// Each member with its fencing token, if that is known. Clones of the map share memory.
    members: imbl::OrdMap<Arc<str>, Option<TokenValue>>,
    fingerprint: u128,
    /// The highest revision known to be reached. It never decreases.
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
    fn has_member(&self, member: &Arc<str>) -> bool {
        self.members.contains_key(member)
    }

    /// Returns whether the member is in the group, and is known to have `token` if one is given.
    fn has_membership(&self, member: &Arc<str>, token: Option<&TokenValue>) -> bool {
        self.members.get(member).is_some_and(|held| token.is_none() || held.as_ref() == token)
    }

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
        debug_assert!(revision >= self.revision, "the revision decreased to {revision}");
        Self { revision, ..self }
    }
}
