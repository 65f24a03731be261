//! Gathers each lease with its operations and grants, for the guarantees about leases and their
//! holders.
//!
//! A lease keeps its *grants* (registrations and memberships) alive for one TTL after each
//! keep-alive. The referee does not see when a keep-alive arrives, so it uses two bounds:
//!
//! - A *proof* is an acknowledged creation or keep-alive. The lease must live for one TTL from when
//!   the proof was sent.
//! - A *restart* is a creation or keep-alive that may have arrived, even without a response. The
//!   lease may live for one TTL from the latest time at which the restart may have arrived.
//!
//! For example, with a TTL of 5 s, a keep-alive that is sent at 10 s and acknowledged at 11 s is
//! both. The lease must live until 15 s, and its TTL runs out by 16 s.

use std::collections::BTreeMap;

use quorate_api::NodeId;

use super::faults::{Span, ns};
use super::grants::AckedGrant;
use super::horizons::{DatedView, Horizons, is_calm, was_killed};
use super::ops::{ClientOp, OpIndex};
use super::timeline::{ObservedView, Timeline};
use super::watches::changes_in;
use crate::shared::history::{
    Conflict, CreateLeaseResult, EndResult, HistoryEvent, KeepAliveResult, ObjectKey, Operation,
    RegisterResult, View,
};
use crate::shared::leases::{LeaseHistory, ROUNDING_NS};
use crate::shared::watched::WatchedChange;

/// Allowed delay beyond the TTL: the guaranteed second, plus a margin for a busy machine.
pub const EXPIRY_DELAY_NS: u64 = 1_300_000_000;
/// Time after a fault in which a node may still process requests that were queued in its sockets.
const BACKLOG_NS: u64 = 500_000_000;

/// A lease with everything in the history that refers to it.
pub struct UsedLease<'t> {
    timeline: &'t Timeline<'t>,
    pub id: &'t str,
    pub history: &'t LeaseHistory,
    /// Operations that use the lease, in invocation order, with their indexes in the timeline.
    pub calls: Vec<(OpIndex, &'t ClientOp<'t>)>,
    /// Names first, then memberships.
    pub grants: Vec<LeasedGrant<'t>>,
    /// Watch events that report the lease's expiry, each with the relevant change.
    pub expiries: Vec<(&'t HistoryEvent, &'t WatchedChange)>,
}

/// A grant that is attached to a lease.
#[derive(Clone, Copy)]
pub struct LeasedGrant<'t> {
    pub grant: &'t AckedGrant<'t>,
    /// True for a membership, and false for a name.
    pub of_group: bool,
    /// Earliest time at which an operation other than a revocation may have deleted the grant.
    /// `u64::MAX` if there is no such operation.
    pub given_up: u64,
    /// True if a view can tell this grant from all others. Views have no fencing tokens of members.
    pub is_distinct: bool,
}

/// An operation that may have restarted a lease's TTL.
pub struct Restart {
    pub call: OpIndex,
    pub node: NodeId,
    /// Period in which the operation may have arrived.
    pub span: Span,
}

/// Returns the leases whose creation is in the history, by id.
pub fn all<'t>(timeline: &'t Timeline) -> BTreeMap<&'t str, UsedLease<'t>> {
    // Only a creation gives a lease's history its TTL.
    let mut leases = BTreeMap::new();
    for (&id, history) in timeline.leases.iter().filter(|(_, history)| history.ttl_ns > 0) {
        let lease =
            UsedLease { timeline, id, history, calls: vec![], grants: vec![], expiries: vec![] };
        leases.insert(id, lease);
    }

    for (call, op) in timeline.indexed_ops() {
        if let Some(lease) = op.operation.lease().and_then(|id| leases.get_mut(id)) {
            lease.calls.push((call, op));
        }
    }

    for grant in timeline.names.all().chain(timeline.groups.all()) {
        if let Some(lease) = grant.lease.and_then(|id| leases.get_mut(id)) {
            lease.grants.push(LeasedGrant::of(timeline, grant));
        }
    }

    for event in &timeline.run.events {
        for change in changes_in(event).iter().filter(|change| change.kind.is_expiry()) {
            if let Some(lease) = change.lease.as_deref().and_then(|id| leases.get_mut(id)) {
                lease.expiries.push((event, change));
            }
        }
    }
    leases
}

/// Returns whether the response shows the lease to be alive, or `None` if it reveals nothing about
/// the lease.
pub fn says_alive(op: &ClientOp) -> Option<bool> {
    match op.operation {
        Operation::KeepAlive { result: Some(result), .. } => {
            Some(matches!(result, KeepAliveResult::Alive { .. }))
        }
        Operation::Revoke { result: Some(result), .. } => Some(*result == EndResult::Now),
        Operation::Join { result: Some(joined), .. } => Some(!joined.no_lease),
        Operation::Register { result: Some(result), .. }
        | Operation::Renew { result: Some(result), .. } => match result {
            RegisterResult::Granted { .. } | RegisterResult::Held { .. } => Some(true),
            RegisterResult::NoLease => Some(false),
            RegisterResult::Taken { .. } | RegisterResult::Stale => None,
        },
        _ => None,
    }
}

/// Returns whether the operation restarts the lease's TTL if it arrives.
fn prolongs(op: &ClientOp) -> bool {
    matches!(op.operation, Operation::CreateLease { .. } | Operation::KeepAlive { .. })
}

/// Returns whether the operation is a proof: it has certainly restarted the lease's TTL.
fn proves(op: &ClientOp) -> bool {
    matches!(
        op.operation,
        Operation::CreateLease { result: Some(CreateLeaseResult::Made), .. }
            | Operation::KeepAlive { result: Some(KeepAliveResult::Alive { .. }), .. }
    )
}

/// Returns whether the response notifies the owner that the grant no longer exists.
fn reports_loss(op: &ClientOp, grant: &AckedGrant) -> bool {
    match op.operation {
        Operation::KeepAlive { result: Some(KeepAliveResult::Alive { lost, .. }), .. } => {
            lost.iter().any(|Conflict { loser: (_, token), .. }| token == grant.token)
        }
        Operation::KeepAlive { result, .. } => *result == Some(KeepAliveResult::Ended),
        Operation::Renew { name, token, result: Some(result), .. } => {
            let is_held = matches!(result, RegisterResult::Held { .. });
            name == grant.key && token == grant.token && !is_held
        }
        _ => false,
    }
}

impl<'t> UsedLease<'t> {
    /// Returns the key under which to report a violation: the operation's key, or else the lease
    /// id.
    pub fn key_of(&self, op: &ClientOp<'t>) -> &'t str {
        let key = op.key().as_str();
        if key.is_empty() { self.id } else { key }
    }

    /// Returns the last operation completed by `until` that proves that the lease was alive.
    pub fn last_proof(&self, until: u64) -> Option<OpIndex> {
        let is_known = |op: &ClientOp| proves(op) && op.span().to <= until;
        self.calls.iter().rfind(|(_, op)| is_known(op)).map(|(call, _)| *call)
    }

    /// Returns the creation and the keep-alives, unless they were rejected.
    pub fn restarts(&self) -> Vec<Restart> {
        let mut restarts = Vec::new();
        for &(call, op) in &self.calls {
            if !prolongs(op) || says_alive(op) == Some(false) {
                continue;
            }

            // With consensus, a leader may have applied a keep-alive that it could not confirm.
            if op.possible() || self.timeline.one_order() {
                let node = op.node.unwrap_or_default();
                let span = Span { from: op.invoked, to: self.latest_arrival(op) };
                restarts.push(Restart { call, node, span });
            }
        }
        restarts
    }

    fn latest_arrival(&self, op: &ClientOp) -> u64 {
        if let Some(acked) = op.acked() {
            return acked;
        }

        // An operation without a response can wait in a socket until the fault is over.
        let mut latest = op.span().to;
        for fault in self.timeline.faults.felt() {
            let felt = fault.felt(self.timeline.run_end());
            if felt.touches(op.span()) {
                latest = latest.max(felt.to + BACKLOG_NS);
            }
        }
        latest
    }

    /// Returns whether a revocation may have arrived by that time. `except` is an operation to
    /// leave out.
    pub fn may_be_revoked(&self, by: u64, except: Option<OpIndex>) -> bool {
        let revokes =
            |op: &ClientOp| matches!(op.operation, Operation::Revoke { .. }) && op.possible();
        self.calls.iter().any(|(call, op)| Some(*call) != except && revokes(op) && op.invoked <= by)
    }

    /// Returns the proof that obliges the node to keep the lease alive during the span, unless
    /// the lease is revoked. If `node` is `None`, the lease must be alive on at least one node.
    pub fn must_live(&self, node: Option<NodeId>, span: Span) -> Option<OpIndex> {
        let proof = match node {
            Some(node) if !self.timeline.one_order() => self.last_proof_known_at(node, span)?,
            _ => self.last_proof(span.from)?,
        };
        if span.to < self.alive_until(proof) { Some(proof) } else { None }
    }

    /// Returns the last proof before the span that the node must know, in a system without
    /// consensus.
    ///
    /// A node relies on its own timer (protocol A2). It only has to know other
    /// nodes' timers if no fault interferes, and not at all once it has seen the lease expire.
    fn last_proof_known_at(&self, node: NodeId, span: Span) -> Option<OpIndex> {
        let timeline = self.timeline;
        let is_earlier_proof = |op: &ClientOp| proves(op) && op.span().to <= span.from;
        let &(creation, created) = self.calls.first()?;
        if !is_earlier_proof(created) {
            return None;
        }

        // The node must know the lease if it created the lease, or if replication was undisturbed.
        let life = Span { from: created.invoked, to: span.to };
        let is_own = created.node == Some(node) && !was_killed(timeline, node, life);
        let has_heard =
            is_own || created.span().to + ns(timeline.run.bounds.confirmation) <= span.from;
        let knows_all = has_heard && is_calm(timeline, life);
        if !is_own && !knows_all {
            return None;
        }

        // Follow the chain of proofs, each of which must arrive before its predecessor runs out.
        let mut last = creation;
        for &(call, op) in self.calls.iter().filter(|(_, op)| is_earlier_proof(op)) {
            let is_known = knows_all || op.node == Some(node);
            if is_known && op.span().to < self.alive_until(last) {
                last = call;
            }
        }
        Some(last)
    }

    /// Returns the time until which a proof keeps the lease alive.
    fn alive_until(&self, proof: OpIndex) -> u64 {
        (self.timeline.ops[proof].invoked + self.history.ttl_ns).saturating_sub(ROUNDING_NS)
    }

    /// Returns the periods in which the owner could be certain, from its responses, that it held
    /// the grant.
    fn certain(&self, grant: &AckedGrant) -> Vec<Span> {
        // The certainty ends when the owner begins to delete the grant, or learns of its loss.
        let mut held = Span { from: grant.acked, to: self.timeline.run_end() };
        if let Some(given_up) = self.timeline.names.given_up_at(grant) {
            held.to = held.to.min(given_up);
        }
        for (_, op) in &self.calls {
            if reports_loss(op, grant) {
                held.to = held.to.min(op.span().to);
            }
        }

        let lease_alive = self.history.certain().into_iter().map(|(from, to)| Span { from, to });
        lease_alive.filter_map(|alive| held.meet(alive)).collect()
    }
}

impl<'t> LeasedGrant<'t> {
    fn of(timeline: &'t Timeline, grant: &'t AckedGrant<'t>) -> Self {
        let of_group = matches!(timeline.ops[grant.op].key(), ObjectKey::Group(_));
        let index = if of_group { &timeline.groups } else { &timeline.names };

        let deletions = index
            .endings_of(grant)
            .filter(|end| timeline.ops[end.call].operation.lease().is_none());
        let given_up = deletions.map(|end| end.span.from).min().unwrap_or(u64::MAX);

        let of_same_owner = index.of(grant.key).iter().filter(|other| other.owner == grant.owner);
        let is_distinct = !of_group || of_same_owner.count() == 1;
        Self { grant, of_group, given_up, is_distinct }
    }

    pub fn key(&self) -> ObjectKey<'t> {
        if self.of_group {
            ObjectKey::Group(self.grant.key)
        } else {
            ObjectKey::Name(self.grant.key)
        }
    }

    /// Returns whether the view shows the grant. For a membership, any grant of the member counts.
    pub fn is_in(&self, view: &View) -> bool {
        let grant = self.grant;
        if self.of_group {
            view.groups.get(grant.key).is_some_and(|members| members.contains(grant.owner))
        } else {
            let shown = view.names.get(grant.key);
            shown.is_some_and(|(owner, token)| owner == grant.owner && token == grant.token)
        }
    }

    /// Returns for each node the two consecutive views between which the grant first disappeared,
    /// unless the node may have been killed meanwhile.
    pub fn last_seen<'h>(
        &self,
        timeline: &Timeline,
        horizons: &Horizons<'h>,
    ) -> Vec<[&'h ObservedView<'h>; 2]> {
        let Some(last_shown) = timeline.last_shown(self.key()) else { return Vec::new() };
        if !self.is_distinct {
            return Vec::new();
        }

        let has_grant = |view: &DatedView| self.is_in(view.seen.view);
        let mut pairs = Vec::new();
        for views in horizons.after(self.grant.invoked) {
            // No view after `last_shown` has the key, so the search can stop there.
            let mut candidates = views.iter().take_while(|view| view.seen.at <= last_shown);
            let Some(first) = candidates.position(has_grant) else { continue };
            let views = &views[first..];
            let Some(gone) = views.iter().position(|view| !has_grant(view)) else { continue };

            let with = views[gone - 1].seen;
            let without = views[gone].seen;
            if !was_killed(timeline, with.node, Span { from: with.from, to: without.at }) {
                pairs.push([with, without]);
            }
        }
        pairs
    }
}

/// Returns when the owner of a name could be certain to hold it, with or without a lease.
pub fn certain(
    timeline: &Timeline,
    leases: &BTreeMap<&str, UsedLease>,
    grant: &AckedGrant,
) -> Vec<Span> {
    if let Some(lease) = grant.lease.and_then(|id| leases.get(id)) {
        return lease.certain(grant);
    }

    let held = timeline.names.surely_held(grant, timeline.run_end());
    if held.is_empty() { Vec::new() } else { vec![held] }
}
