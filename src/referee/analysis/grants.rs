//! Collects the grants of a run, and the requests that may have deleted them.
//!
//! A *grant* is one registration of a name or one membership in a group, from its creation to its
//! deletion. Its *key* is the name or group, and its fencing token identifies it. Responses can get
//! lost, so the history gives three kinds of evidence:
//!
//! ```text
//! register job-1 for alice: granted, token 7   a GrantRequest, and an AckedGrant
//! unregister job-1 with token 7: no response   a GrantEnd, which may have deleted alice's grant
//! register job-1 for bob: no response          an indeterminate GrantRequest: bob may have a grant
//! ```
//!
//! [`GrantEnd::may_end`] is the only rule that connects deletions with grants.
//! [`knowledge`](super::knowledge) adds when each server can have known of them.

use std::collections::{BTreeMap, HashMap};

use quorate_api::NodeId;

use super::faults::Span;
use super::ops::{self, ClientOp, OpIndex};
use crate::shared::history::{
    EndResult, FailureCause, ObjectKey, Operation, RegisterResult, WhereisResult,
};
use crate::shared::leases::{LeaseHistories, LeaseHistory};

/// Collects the grants of names. `one_order` is true for a system with consensus.
pub fn of_names<'a>(
    ops: &[ClientOp<'a>],
    one_order: bool,
    leases: &LeaseHistories,
    run_end: u64,
) -> GrantIndex<'a> {
    let owners = shown_owners(ops);
    let mut grants = GrantIndex::default();
    for (call, op) in ops::indexed(ops).filter(|(_, op)| op.possible()) {
        match op.operation {
            Operation::Register { owner, result, .. } => match result {
                None => grants.add_request(op, call, owner, None),
                Some(RegisterResult::Granted { token, .. } | RegisterResult::Held { token }) => {
                    let fresh = matches!(result, Some(RegisterResult::Granted { .. }));
                    grants.add_acked(op, call, owner, token, fresh);
                }
                Some(
                    RegisterResult::Taken { .. } | RegisterResult::Stale | RegisterResult::NoLease,
                ) => {}
            },

            // A renewal normally keeps its grant, but this response says that it created one.
            Operation::Renew {
                owner, result: Some(RegisterResult::Granted { token, .. }), ..
            } => grants.add_request(op, call, owner, Some(token)),

            Operation::Unregister { name, token, result } => {
                let mut end = GrantEnd::new(ops, call, name, None, EndTarget::of(token));
                if let Some(token) = token {
                    end.token_owner = owners.get(&(name.as_str(), token.as_str())).copied();
                }
                grants.add_end(end, result.as_ref(), one_order);
            }
            _ => {}
        }
    }

    grants.finish(ops, leases, run_end)
}

/// Collects the memberships of groups. `one_order` is true for a system with consensus.
pub fn of_groups<'a>(
    ops: &[ClientOp<'a>],
    one_order: bool,
    leases: &LeaseHistories,
    run_end: u64,
) -> GrantIndex<'a> {
    let mut grants = GrantIndex::default();
    for (call, op) in ops::indexed(ops).filter(|(_, op)| op.possible()) {
        match op.operation {
            Operation::Join { member, result, .. } => match result {
                None => grants.add_request(op, call, member, None),
                Some(joined) if joined.no_lease => {}
                Some(joined) => grants.add_acked(op, call, member, &joined.token, joined.new),
            },
            Operation::Leave { group, member, token, result } => {
                let end = GrantEnd::new(ops, call, group, Some(member), EndTarget::of(token));
                grants.add_end(end, result.as_ref(), one_order);
            }
            _ => {}
        }
    }

    grants.finish(ops, leases, run_end)
}

/// A request that created a grant, or may have.
#[derive(Clone, Debug)]
pub struct GrantRequest<'a> {
    /// Name or group.
    pub key: &'a str,
    pub owner: &'a str,
    /// None if the request has no response, or the system has no fencing tokens.
    pub token: Option<&'a str>,
    pub lease: Option<&'a str>,
    pub call: OpIndex,
    /// The node that received the request.
    pub home: NodeId,
    /// Period in which the grant was created, if it was.
    pub span: Span,
    /// False if the request is *indeterminate*: it has no response.
    pub is_acked: bool,
}

/// A grant that a client knows of, with the first response that reported it. In a group, the owner
/// is the member. Times are nanoseconds of the run.
#[derive(Clone, Debug)]
pub struct AckedGrant<'a> {
    /// Name or group.
    pub key: &'a str,
    pub owner: &'a str,
    pub token: &'a str,
    pub node: Option<NodeId>,
    pub op: OpIndex,
    pub invoked: u64,
    pub acked: u64,
    /// False if the client already held the name, from an earlier request that got no response.
    pub fresh: bool,
    pub lease: Option<&'a str>,
    /// Earliest time at which the grant may have ended with its lease, within the run.
    pub lease_ends: Option<u64>,
}

/// A request that deleted a grant, or may have.
#[derive(Clone, Debug)]
pub struct GrantEnd<'a> {
    pub key: &'a str,
    /// None for a name.
    pub member: Option<&'a str>,
    pub target: EndTarget<'a>,
    /// True if the response says that the grant was already deleted. If so, the request deleted
    /// nothing, not even a later grant.
    pub came_late: bool,
    pub node: NodeId,
    pub call: OpIndex,
    /// Period in which the request took effect, if it did.
    pub span: Span,
    pub acked: Option<u64>,
    /// Without consensus, several grants of one owner can coexist, and a deletion with any of their
    /// fencing tokens removes all that the server knows (protocol A7).
    ends_siblings: bool,
    /// The owner that a response has shown with the target's fencing token.
    token_owner: Option<&'a str>,
}

/// The way in which a deletion selects its grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndTarget<'a> {
    /// Whichever grant the node has for the entry.
    Holder,
    /// The grant with this fencing token.
    Token(&'a str),
    /// All grants that are attached to this lease.
    Lease(&'a str),
}

impl<'a> EndTarget<'a> {
    fn of(token: &'a Option<String>) -> Self {
        match token {
            Some(token) => Self::Token(token),
            None => Self::Holder,
        }
    }
}

impl<'a> GrantEnd<'a> {
    pub fn new(
        ops: &[ClientOp],
        call: OpIndex,
        key: &'a str,
        member: Option<&'a str>,
        target: EndTarget<'a>,
    ) -> Self {
        let op = &ops[call];

        Self {
            key,
            member,
            target,
            came_late: false,
            node: op.node.unwrap_or_default(),
            call,
            span: effect_span(op),
            acked: op.acked(),
            ends_siblings: false,
            token_owner: None,
        }
    }

    pub fn token(&self) -> Option<&'a str> {
        match self.target {
            EndTarget::Token(token) => Some(token),
            EndTarget::Holder | EndTarget::Lease(_) => None,
        }
    }

    /// Returns whether the request may have deleted a grant of its key. `token` is `None` if it is
    /// unknown. The grant cannot have existed before `requested`, and this request's server cannot
    /// have known of it before `known`.
    pub fn may_end(&self, owner: &str, token: Option<&str>, requested: u64, known: u64) -> bool {
        if self.member.is_some_and(|member| member != owner) {
            return false;
        }

        let may_know = known <= self.span.to;
        match self.target {
            // A node can pick only a grant that has reached it.
            EndTarget::Holder => may_know,

            // A fencing token names its grant even at a node that does not have the grant yet.
            EndTarget::Token(named) if token.is_none_or(|token| token == named) => {
                requested <= self.span.to
            }

            // The request names another grant, which may have the same owner.
            EndTarget::Token(_) => {
                let may_be_sibling = self.token_owner.is_none_or(|other| other == owner);
                self.ends_siblings && may_know && may_be_sibling
            }

            // The lease's own history has its revocations.
            EndTarget::Lease(_) => false,
        }
    }
}

/// The grants of all names, or of all groups, by key.
#[derive(Clone, Debug, Default)]
pub struct GrantIndex<'a> {
    /// Sorted by invocation.
    requests: BTreeMap<&'a str, Vec<GrantRequest<'a>>>,
    /// Sorted by acknowledgement. Responses with the same owner and fencing token are one grant.
    granted: BTreeMap<&'a str, Vec<AckedGrant<'a>>>,
    endings: BTreeMap<&'a str, Vec<GrantEnd<'a>>>,
}

impl<'a> GrantIndex<'a> {
    /// Returns the grants of a key in the order of their acknowledgements.
    pub fn of(&self, key: &str) -> &[AckedGrant<'a>] {
        self.granted.get(key).map_or(&[], Vec::as_slice)
    }

    pub fn all(&self) -> impl Iterator<Item = &AckedGrant<'a>> {
        self.granted.values().flatten()
    }

    /// Returns the requests by key, and then by invocation.
    pub fn all_requests(&self) -> impl Iterator<Item = &GrantRequest<'a>> {
        self.requests.values().flatten()
    }

    pub fn all_indeterminate(&self) -> impl Iterator<Item = &GrantRequest<'a>> {
        self.all_requests().filter(|request| !request.is_acked)
    }

    pub fn all_endings(&self) -> impl Iterator<Item = &GrantEnd<'a>> {
        self.endings.values().flatten()
    }

    /// Returns the keys that have an acknowledged grant.
    pub fn keys(&self) -> impl Iterator<Item = &'a str> {
        self.granted.keys().copied()
    }

    /// Returns the requests that may have deleted any grant of the key.
    pub fn endings(&self, key: &str) -> &[GrantEnd<'a>] {
        self.endings.get(key).map_or(&[], Vec::as_slice)
    }

    /// Returns the requests that may have created a grant that no client knows of.
    pub fn indeterminate<'s>(
        &'s self,
        key: &str,
    ) -> impl Iterator<Item = &'s GrantRequest<'a>> + use<'s, 'a> {
        self.requests.get(key).into_iter().flatten().filter(|request| !request.is_acked)
    }

    /// Returns the earliest time at which a client or the lease may have deleted the grant. `None`
    /// if nothing can have deleted it within the run.
    pub fn may_end_at(&self, grant: &AckedGrant) -> Option<u64> {
        self.given_up_at(grant).into_iter().chain(grant.lease_ends).min()
    }

    /// Returns the earliest time at which a client request may have deleted the grant.
    pub fn given_up_at(&self, grant: &AckedGrant) -> Option<u64> {
        self.endings_of(grant).map(|end| end.span.from.max(grant.invoked)).min()
    }

    /// Returns the operations that deleted the grant, or may have.
    pub fn endings_of<'s>(
        &'s self,
        grant: &'s AckedGrant<'a>,
    ) -> impl Iterator<Item = &'s GrantEnd<'a>> {
        self.endings(grant.key).iter().filter(move |end| {
            end.may_end(grant.owner, Some(grant.token), grant.invoked, grant.invoked)
        })
    }

    /// Returns the acknowledged operations that deleted exactly this grant, by its fencing token.
    pub fn ended_by<'s>(
        &'s self,
        grant: &'s AckedGrant<'a>,
    ) -> impl Iterator<Item = &'s GrantEnd<'a>> {
        self.endings_of(grant).filter(|end| end.acked.is_some() && end.token() == Some(grant.token))
    }

    /// Returns the period in which the owner definitely held the grant, as far as the clients know.
    /// It may be empty.
    pub fn surely_held(&self, grant: &AckedGrant, run_end: u64) -> Span {
        Span { from: grant.acked, to: self.may_end_at(grant).unwrap_or(run_end).min(run_end) }
    }

    /// Adds a request that has created a grant, or may have. `token` is `None` if the request has
    /// no response, and empty if the system has no fencing tokens.
    fn add_request(
        &mut self,
        op: &ClientOp<'a>,
        call: OpIndex,
        owner: &'a str,
        token: Option<&'a str>,
    ) {
        let key = op.key().as_str();
        self.requests.entry(key).or_default().push(GrantRequest {
            key,
            owner,
            token: token.filter(|token| !token.is_empty()),
            lease: op.operation.lease(),
            call,
            home: op.node.unwrap_or_default(),
            span: effect_span(op),
            is_acked: token.is_some(),
        });
    }

    /// Adds the response that the owner holds a grant, which is `fresh` if this request created it.
    fn add_acked(
        &mut self,
        op: &ClientOp<'a>,
        call: OpIndex,
        owner: &'a str,
        token: &'a str,
        fresh: bool,
    ) {
        let Some(acked) = op.acked() else {
            self.add_request(op, call, owner, None);
            return;
        };
        if fresh {
            self.add_request(op, call, owner, Some(token));
        }

        let ClientOp { node, invoked, .. } = *op;
        let key = op.key().as_str();
        let lease = op.operation.lease();
        let grant = AckedGrant {
            key,
            owner,
            token,
            node,
            op: call,
            invoked,
            acked,
            fresh,
            lease,
            lease_ends: None,
        };

        // Without fencing tokens, each response may refer to a different grant.
        let of_key = self.granted.entry(key).or_default();
        if token.is_empty() {
            of_key.push(grant);
            return;
        }

        // Otherwise keep the earliest response that reported the grant.
        match of_key.iter_mut().find(|known| known.token == token && known.owner == owner) {
            Some(known) if known.acked <= acked => {}
            Some(known) => *known = grant,
            None => of_key.push(grant),
        }
    }

    fn add_end(&mut self, mut end: GrantEnd<'a>, result: Option<&EndResult>, one_order: bool) {
        // There was no grant to delete.
        if matches!(result, Some(EndResult::Absent | EndResult::Never)) {
            return;
        }

        end.came_late = end.token().is_some() && result == Some(&EndResult::Before);
        end.ends_siblings = !one_order && !end.came_late;
        self.endings.entry(end.key).or_default().push(end);
    }

    /// Applies the end of each lease to its grants, and sorts the grants.
    fn finish(mut self, ops: &[ClientOp<'a>], leases: &LeaseHistories, run_end: u64) -> Self {
        for grant in self.granted.values_mut().flatten() {
            let Some(lease) = grant.lease.and_then(|id| leases.get(id)) else { continue };
            let may_end = lease.may_end();
            if may_end < run_end {
                grant.lease_ends = Some(may_end);
            }
            self.endings.entry(grant.key).or_default().extend(ends_by_lease(ops, grant, lease));
        }

        for of_key in self.granted.values_mut() {
            of_key.sort_by_key(|grant| grant.acked);
        }
        self
    }
}

/// Returns the operations that prove that the grant's lease has ended, as deletions of the grant.
fn ends_by_lease<'a>(
    ops: &[ClientOp],
    grant: &AckedGrant<'a>,
    lease: &LeaseHistory,
) -> Vec<GrantEnd<'a>> {
    let is_membership = matches!(ops[grant.op].key(), ObjectKey::Group(_));
    let member = if is_membership { Some(grant.owner) } else { None };
    let deletion = |invocation: usize, span: Span| {
        let call = ops::invoked_by(ops, invocation)?;
        let end = GrantEnd::new(ops, call, grant.key, member, EndTarget::Token(grant.token));
        Some(GrantEnd { span, acked: Some(span.to), ..end })
    };

    let mut ends = Vec::new();
    if let Some(revoked) = lease.revoked
        && let Some((_, acked)) = revoked.acked
    {
        ends.extend(deletion(revoked.at, Span { from: revoked.invoked, to: acked }));
    }

    // A keep-alive only discovers the end, which may have happened before the keep-alive was sent.
    if let Some(reported) = lease.reported_ended {
        let from = lease.may_end().min(reported.time);
        ends.extend(deletion(reported.invoked_at, Span { from, to: reported.time }));
    }
    ends
}

/// Returns the owners that responses have shown, by name and fencing token.
fn shown_owners<'a>(ops: &[ClientOp<'a>]) -> HashMap<(&'a str, &'a str), &'a str> {
    let mut owners = HashMap::new();
    for op in ops {
        let (owner, token) = match op.operation {
            Operation::Register { owner, result: Some(result), .. }
            | Operation::Renew { owner, result: Some(result), .. } => match result {
                RegisterResult::Granted { token, .. } | RegisterResult::Held { token } => {
                    (owner, token)
                }
                RegisterResult::Taken { owner, token } => (owner, token),
                RegisterResult::Stale | RegisterResult::NoLease => continue,
            },
            Operation::Whereis {
                result: Some(WhereisResult { owner: Some(owner), token: Some(token) }),
                ..
            } => (owner, token),
            _ => continue,
        };
        owners.insert((op.key().as_str(), token.as_str()), owner.as_str());
    }
    owners
}

/// Returns the period in which an operation can have taken effect. Without a response the period is
/// unbounded, unless the referee itself dropped the response.
fn effect_span(op: &ClientOp) -> Span {
    let is_over = op.acked().is_some() || op.cause == Some(FailureCause::ResponseDropped);
    if is_over { op.span() } else { Span { from: op.invoked, to: u64::MAX } }
}
