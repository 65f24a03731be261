//! The grants of names and groups, and the requests that may have deleted them. A *grant* is one
//! registration or membership, from its creation to its deletion.
//!
//! This is the only place that reads either from the history, and [`GrantEnd::may_end`] is the only
//! rule that connects them. [`knowledge`](super::knowledge) adds when each server can have known.

use std::collections::{BTreeMap, HashMap};

use quorate_api::NodeId;

use super::faults::Span;
use super::ops::{self, ClientOp, OpIndex};
use crate::shared::history::{EndResult, FailureCause, Operation, RegisterResult};
use crate::shared::leases::LeaseHistories;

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
    pub home: NodeId,
    /// Period in which the grant was created, if it was.
    pub span: Span,
    pub is_acked: bool,
}

/// Grant that a client knows of. In a group, the grant is a membership, and the owner a member.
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndTarget<'a> {
    /// The current holder according to the node.
    Holder,
    Token(&'a str),
    Lease(&'a str),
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
        let node = op.node.unwrap_or_default();
        let span = effect_span(op);
        let acked = op.acked();
        Self {
            key,
            member,
            target,
            came_late: false,
            node,
            call,
            span,
            acked,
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
        let may_know = known <= self.span.to;
        match self.target {
            _ if self.member.is_some_and(|member| member != owner) => false,
            EndTarget::Holder => may_know,
            EndTarget::Token(named) if token.is_none_or(|token| token == named) => {
                requested <= self.span.to
            }
            EndTarget::Token(_) => {
                self.ends_siblings && may_know && self.token_owner.is_none_or(|it| it == owner)
            }
            // The lease's own history has its revocations.
            EndTarget::Lease(_) => false,
        }
    }
}

/// All grants of a run, by name or group.
#[derive(Clone, Debug, Default)]
pub struct GrantIndex<'a> {
    requests: BTreeMap<&'a str, Vec<GrantRequest<'a>>>,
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

    pub fn keys(&self) -> impl Iterator<Item = &'a str> {
        self.granted.keys().copied()
    }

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

    /// Adds a request that has created a grant with this fencing token, or that has no response.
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
        let Some(acked) = op.acked() else { return self.add_request(op, call, owner, None) };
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
        let of_key = self.granted.entry(key).or_default();
        // Without fencing tokens, each response may refer to a different grant.
        match of_key
            .iter_mut()
            .find(|known| !token.is_empty() && known.token == token && known.owner == owner)
        {
            Some(known) if known.acked <= acked => {}
            Some(known) => *known = grant,
            None => of_key.push(grant),
        }
    }

    fn add_end(&mut self, mut end: GrantEnd<'a>, result: Option<&EndResult>, one_order: bool) {
        end.came_late = end.token().is_some() && result == Some(&EndResult::Before);
        end.ends_siblings = !one_order && !end.came_late;
        match result {
            // There was no grant to end.
            Some(EndResult::Absent | EndResult::Never) => {}
            Some(EndResult::Now | EndResult::Before) | None => {
                self.endings.entry(end.key).or_default().push(end)
            }
        }
    }

    /// Records lease expiries and revocations on the grants attached to those leases.
    fn end_with_leases(
        &mut self,
        ops: &[ClientOp<'a>],
        of_names: bool,
        leases: &LeaseHistories,
        run_end: u64,
    ) {
        for grant in self.granted.values_mut().flatten() {
            let Some(lease) = grant.lease.and_then(|lease| leases.get(lease)) else { continue };
            grant.lease_ends = Some(lease.may_end()).filter(|end| *end < run_end);

            let revoked = lease
                .revoked
                .and_then(|revoked| Some((revoked.at, revoked.invoked, revoked.acked?.1)));
            let reported = lease.reported_ended.map(|reported| {
                (reported.invoked_at, lease.may_end().min(reported.time), reported.time)
            });
            for (event, from, to) in revoked.into_iter().chain(reported) {
                let Some(call) = ops::invoked_by(ops, event) else {
                    continue;
                };
                let member = (!of_names).then_some(grant.owner);
                let end =
                    GrantEnd::new(ops, call, grant.key, member, EndTarget::Token(grant.token));
                let end = GrantEnd { span: Span { from, to }, acked: Some(to), ..end };
                self.endings.entry(grant.key).or_default().push(end);
            }
        }
    }
}

/// Collects the grants of names, or else the memberships of groups.
pub fn collect<'a>(
    ops: &[ClientOp<'a>],
    of_names: bool,
    one_order: bool,
    leases: &LeaseHistories,
    run_end: u64,
) -> GrantIndex<'a> {
    let owners: HashMap<_, _> = ops.iter().filter_map(|op| shown_owner(op.operation)).collect();
    let target =
        |token: &'a Option<String>| token.as_deref().map_or(EndTarget::Holder, EndTarget::Token);
    let mut grants = GrantIndex::default();
    for (call, op) in ops::indexed(ops).filter(|(_, op)| op.possible()) {
        match op.operation {
            Operation::Register { owner, result, .. } if of_names => match result {
                None => grants.add_request(op, call, owner, None),
                Some(RegisterResult::Granted { token, .. }) => {
                    grants.add_acked(op, call, owner, token, true)
                }
                Some(RegisterResult::Held { token }) => {
                    grants.add_acked(op, call, owner, token, false)
                }
                Some(
                    RegisterResult::Taken { .. } | RegisterResult::Stale | RegisterResult::NoLease,
                ) => {}
            },
            Operation::Renew {
                owner, result: Some(RegisterResult::Granted { token, .. }), ..
            } if of_names => {
                grants.add_request(op, call, owner, Some(token));
            }
            Operation::Join { member, result, .. } if !of_names => match result {
                None => grants.add_request(op, call, member, None),
                Some(joined) if joined.no_lease => {}
                Some(joined) => grants.add_acked(op, call, member, &joined.token, joined.new),
            },
            Operation::Unregister { name, token, result } if of_names => {
                let mut end = GrantEnd::new(ops, call, name, None, target(token));
                end.token_owner =
                    end.token().and_then(|token| owners.get(&(name.as_str(), token)).copied());
                grants.add_end(end, result.as_ref(), one_order);
            }
            Operation::Leave { group, member, token, result } if !of_names => {
                let end = GrantEnd::new(ops, call, group, Some(member), target(token));
                grants.add_end(end, result.as_ref(), one_order);
            }
            _ => {}
        }
    }
    grants.end_with_leases(ops, of_names, leases, run_end);
    grants.granted.values_mut().for_each(|of| of.sort_by_key(|grant| grant.acked));
    grants
}

/// Returns the name and the fencing token that a response shows, and their owner.
fn shown_owner(operation: &Operation) -> Option<((&str, &str), &str)> {
    match operation {
        Operation::Register { name, owner, result, .. }
        | Operation::Renew { name, owner, result, .. } => match result.as_ref()? {
            RegisterResult::Granted { token, .. } | RegisterResult::Held { token } => {
                Some(((name, token), owner))
            }
            RegisterResult::Taken { owner, token } => Some(((name, token), owner)),
            RegisterResult::Stale | RegisterResult::NoLease => None,
        },
        Operation::Whereis { name, result: Some(found) } => {
            Some(((name, found.token.as_deref()?), found.owner.as_deref()?))
        }
        _ => None,
    }
}

/// Returns the period in which an operation can have taken effect. Without a response the period is
/// unbounded, unless the referee itself dropped the response.
fn effect_span(op: &ClientOp) -> Span {
    let is_over = op.acked().is_some() || op.cause == Some(FailureCause::ResponseDropped);
    if is_over { op.span() } else { Span { from: op.invoked, to: u64::MAX } }
}
