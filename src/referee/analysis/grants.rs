//! Acknowledged grants of names and groups, and what may have ended them.

use std::collections::BTreeMap;

use quorate_api::NodeId;

use super::faults::Span;
use super::ops::ClientOp;
use crate::run::history::{EndResult, Operation, RegisterResult};
use crate::run::leases::LeaseHistories;

/// Grant that a client knows of. In a group, the grant is a membership, and the owner a member.
#[derive(Clone, Debug)]
pub struct AckedGrant<'a> {
    /// Name or group.
    pub key: &'a str,
    pub owner: &'a str,
    pub token: &'a str,
    pub node: Option<NodeId>,
    /// Index of the call in the timeline's `ops`.
    pub op: usize,
    pub invoked: u64,
    pub acked: u64,
    /// False: the caller held the name already, from a call that was never answered.
    pub fresh: bool,
    pub lease: Option<&'a str>,
    /// Earliest time at which the grant may have ended with its lease, within the run.
    pub lease_ends: Option<u64>,
}

/// Call that ended a grant, or may have.
#[derive(Clone, Debug)]
pub struct GrantEnd<'a> {
    pub key: &'a str,
    /// For a group: the member.
    pub owner: Option<&'a str>,
    /// None: the call ended any grant of the key.
    pub token: Option<&'a str>,
    /// Whether the call ended all grants of the owner that its node knew, whichever token it had.
    pub all_of_owner: bool,
    /// Whether the result says that the token's grant had ended before. The call ended nothing
    /// then, and no later grant either.
    pub came_late: bool,
    pub node: Option<NodeId>,
    pub op: usize,
    pub invoked: u64,
    /// None: the call was never answered, and can have taken effect at any later time.
    pub acked: Option<u64>,
}

impl GrantEnd<'_> {
    fn may_end(&self, grant: &AckedGrant) -> bool {
        // A call that was answered before the grant was requested cannot have ended it.
        self.owner.is_none_or(|owner| owner == grant.owner)
            && ((self.all_of_owner && !self.came_late) || self.token.is_none_or(|token| token == grant.token))
            && self.acked.is_none_or(|acked| acked >= grant.invoked)
    }
}

/// Register or join that was never answered, and may have created a grant that no client knows of.
#[derive(Clone, Debug)]
pub struct UnansweredGrant<'a> {
    pub key: &'a str,
    pub owner: &'a str,
    pub op: usize,
    pub invoked: u64,
    /// Earliest time at which such a grant may have ended with its lease, within the run.
    pub lease_ends: Option<u64>,
}

/// All grants of a run, by name or group.
#[derive(Clone, Debug, Default)]
pub struct GrantIndex<'a> {
    granted: BTreeMap<&'a str, Vec<AckedGrant<'a>>>,
    endings: BTreeMap<&'a str, Vec<GrantEnd<'a>>>,
    unanswered: BTreeMap<&'a str, Vec<UnansweredGrant<'a>>>,
}

impl<'a> GrantIndex<'a> {
    /// Returns the grants of a key in the order of their acknowledgements.
    pub fn of(&self, key: &str) -> &[AckedGrant<'a>] {
        self.granted.get(key).map_or(&[], Vec::as_slice)
    }

    pub fn all(&self) -> impl Iterator<Item = &AckedGrant<'a>> {
        self.granted.values().flatten()
    }

    pub fn all_unanswered(&self) -> impl Iterator<Item = &UnansweredGrant<'a>> {
        self.unanswered.values().flatten()
    }

    pub fn keys(&self) -> impl Iterator<Item = &'a str> {
        self.granted.keys().copied()
    }

    pub fn endings(&self, key: &str) -> &[GrantEnd<'a>] {
        self.endings.get(key).map_or(&[], Vec::as_slice)
    }

    pub fn unanswered(&self, key: &str) -> &[UnansweredGrant<'a>] {
        self.unanswered.get(key).map_or(&[], Vec::as_slice)
    }

    /// Returns the earliest time at which a client or the lease may have ended the grant. None:
    /// nothing can have ended it within the run.
    pub fn may_end_at(&self, grant: &AckedGrant) -> Option<u64> {
        self.given_up_at(grant).into_iter().chain(grant.lease_ends).min()
    }

    /// Returns the earliest time at which a client may have ended the grant by a call.
    pub fn given_up_at(&self, grant: &AckedGrant) -> Option<u64> {
        self.endings_of(grant).map(|end| end.invoked.max(grant.invoked)).min()
    }

    /// Returns the calls that ended the grant, or may have.
    pub fn endings_of<'s>(&'s self, grant: &'s AckedGrant<'a>) -> impl Iterator<Item = &'s GrantEnd<'a>> {
        self.endings(grant.key).iter().filter(move |end| end.may_end(grant))
    }

    /// Returns the acknowledged calls that ended exactly this grant, by its token.
    pub fn ended_by<'s>(&'s self, grant: &'s AckedGrant<'a>) -> impl Iterator<Item = &'s GrantEnd<'a>> {
        self.endings_of(grant).filter(|end| end.acked.is_some() && end.token == Some(grant.token))
    }

    /// Returns the time in which the owner certainly held the grant, as far as the clients know. It
    /// may be empty.
    pub fn surely_held(&self, grant: &AckedGrant, run_end: u64) -> Span {
        Span { from: grant.acked, to: self.may_end_at(grant).unwrap_or(run_end).min(run_end) }
    }

    /// Adds the result of a register or join. `granted` is the token, and whether the grant is new.
    fn request(
        &mut self,
        ops: &[ClientOp<'a>],
        at: usize,
        key: &'a str,
        owner: &'a str,
        granted: Option<(&'a str, bool)>,
        has_result: bool,
    ) {
        let ClientOp { node, invoked, .. } = ops[at];
        let (lease, lease_ends) = (lease_of(ops, at), None);
        match (granted, ops[at].acked()) {
            (Some((token, fresh)), Some(acked)) => {
                let grant = AckedGrant { key, owner, token, node, op: at, invoked, acked, fresh, lease, lease_ends };
                let of = self.granted.entry(key).or_default();
                // Without tokens, each answer may be about another grant.
                match of.iter_mut().find(|known| !token.is_empty() && known.token == token && known.owner == owner) {
                    Some(known) if known.acked <= acked => {}
                    Some(known) => *known = grant,
                    None => of.push(grant),
                }
            }
            (None, Some(_)) if has_result => {}
            _ => {
                let request = UnansweredGrant { key, owner, op: at, invoked, lease_ends };
                self.unanswered.entry(key).or_default().push(request);
            }
        }
    }

    fn end(&mut self, mut ending: GrantEnd<'a>, result: Option<&EndResult>) {
        ending.came_late = ending.token.is_some() && result == Some(&EndResult::Before);
        match result {
            // There was no grant to end.
            Some(EndResult::Absent | EndResult::Never) => {}
            Some(EndResult::Now | EndResult::Before) | None => {
                self.endings.entry(ending.key).or_default().push(ending);
            }
        }
    }

    /// Adds the ends of leases to the grants that belong to them.
    fn end_with_leases(&mut self, ops: &[ClientOp<'a>], leases: &LeaseHistories, run_end: u64) {
        let ends = |lease: Option<&str>| {
            let lease = lease.and_then(|lease| leases.get(lease))?;
            Some(lease.may_end()).filter(|end| *end < run_end)
        };
        for unanswered in self.unanswered.values_mut().flatten() {
            unanswered.lease_ends = ends(lease_of(ops, unanswered.op));
        }
        let mut ended = Vec::new();
        for grant in self.granted.values_mut().flatten() {
            grant.lease_ends = ends(grant.lease);
            let Some(lease) = grant.lease.and_then(|lease| leases.get(lease)) else { continue };
            let revoked = lease.revoked.and_then(|revoked| Some((revoked.at, revoked.invoked, revoked.acked?.1)));
            let reported = lease
                .reported_ended
                .map(|reported| (reported.invoked_at, lease.may_end().min(reported.time), reported.time));
            ended.extend(revoked.into_iter().chain(reported).filter_map(|(at, invoked, acked)| {
                let op = ops.binary_search_by_key(&(at as u64), |op| op.index).ok()?;
                let (owner, token) = (Some(grant.owner), Some(grant.token));
                let (key, node, acked) = (grant.key, ops[op].node, Some(acked));
                Some(GrantEnd { key, owner, token, all_of_owner: false, came_late: false, node, op, invoked, acked })
            }));
        }
        for ending in ended {
            self.endings.entry(ending.key).or_default().push(ending);
        }
    }
}

/// Collects the grants of names, or else the memberships of groups. Without consensus, grants of
/// one owner coexist, and any of their tokens ends all of them (protocol A7).
pub fn collect<'a>(
    ops: &[ClientOp<'a>],
    of_names: bool,
    one_order: bool,
    leases: &LeaseHistories,
    run_end: u64,
) -> GrantIndex<'a> {
    let mut grants = GrantIndex::default();
    for (at, op) in ops.iter().enumerate().filter(|(_, op)| op.possible()) {
        match op.operation {
            Operation::Register { name, owner, result, .. } if of_names => {
                let granted = match result {
                    Some(RegisterResult::Granted { token }) => Some((token.as_str(), true)),
                    Some(RegisterResult::Held { token }) => Some((token.as_str(), false)),
                    _ => None,
                };
                grants.request(ops, at, name, owner, granted, result.is_some());
            }
            Operation::Join { group, member, result, .. } if !of_names => {
                let joined = result.as_ref().filter(|joined| !joined.no_lease);
                let granted = joined.map(|joined| (joined.token.as_str(), joined.new));
                grants.request(ops, at, group, member, granted, result.is_some());
            }
            Operation::Unregister { name, token, result } if of_names => {
                grants.end(ending(op, at, name, None, token.as_deref()), result.as_ref());
            }
            Operation::Leave { group, member, token, result } if !of_names => {
                let ending = ending(op, at, group, Some(member), token.as_deref());
                grants.end(GrantEnd { all_of_owner: !one_order, ..ending }, result.as_ref());
            }
            _ => {}
        }
    }
    if of_names && !one_order {
        for (key, endings) in &mut grants.endings {
            let granted = grants.granted.get(key).map_or(&[][..], Vec::as_slice);
            for end in endings.iter_mut().filter(|end| end.token.is_some()) {
                end.owner = granted.iter().find(|grant| Some(grant.token) == end.token).map(|grant| grant.owner);
                end.all_of_owner = end.owner.is_some();
            }
        }
    }
    grants.end_with_leases(ops, leases, run_end);
    grants.granted.values_mut().for_each(|of| of.sort_by_key(|grant| grant.acked));
    grants
}

pub fn lease_of<'a>(ops: &[ClientOp<'a>], op: usize) -> Option<&'a str> {
    match ops[op].operation {
        Operation::Register { lease, .. } | Operation::Join { lease, .. } => lease.as_deref(),
        _ => None,
    }
}

fn ending<'a>(
    op: &ClientOp<'a>,
    at: usize,
    key: &'a str,
    owner: Option<&'a str>,
    token: Option<&'a str>,
) -> GrantEnd<'a> {
    let (invoked, acked) = (op.invoked, op.acked());
    GrantEnd { key, owner, token, all_of_owner: false, came_late: false, node: op.node, op: at, invoked, acked }
}
