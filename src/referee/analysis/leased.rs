//! Each lease with its operations and grants, for the guarantees about leases and their holders.

use std::collections::BTreeMap;

use quorate_api::NodeId;

use super::faults::{Span, ns};
use super::grants::AckedGrant;
use super::horizons::{Horizons, is_calm, was_killed};
use super::ops::{ClientOp, OpIndex};
use super::timeline::{ObservedView, Timeline};
use crate::shared::history::{
    CreateLeaseResult, EndResult, HistoryEvent, KeepAliveResult, ObjectKey, Operation,
    RegisterResult, View,
};
use crate::shared::leases::{LeaseHistory, ROUNDING_NS};
use crate::shared::watched::{WatchedChange, WatcherEvent};

/// Allowed delay beyond the TTL: the guaranteed second, plus a margin for a busy machine.
pub const EXPIRY_DELAY_NS: u64 = 1_300_000_000;
/// Time after a fault in which a node may still process requests that were queued in its sockets.
const BACKLOG_NS: u64 = 500_000_000;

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

#[derive(Clone, Copy)]
pub struct LeasedGrant<'t> {
    pub grant: &'t AckedGrant<'t>,
    pub of_group: bool,
    /// Earliest time at which an operation other than a revocation may have deleted the grant.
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

/// Returns the leases whose creation is in the history.
pub fn all<'t>(timeline: &'t Timeline) -> BTreeMap<&'t str, UsedLease<'t>> {
    let created = timeline.leases.iter().filter(|(_, history)| history.ttl_ns > 0);
    let new = |id, history| UsedLease {
        timeline,
        id,
        history,
        calls: vec![],
        grants: vec![],
        expiries: vec![],
    };
    let mut leases: BTreeMap<_, _> =
        created.map(|(id, history)| (*id, new(*id, history))).collect();
    for (call, op) in timeline.indexed_ops() {
        if let Some(lease) = op.operation.lease().and_then(|id| leases.get_mut(id)) {
            lease.calls.push((call, op));
        }
    }
    for (index, of_group) in [(&timeline.names, false), (&timeline.groups, true)] {
        for grant in index.all() {
            let Some(lease) = grant.lease.and_then(|id| leases.get_mut(id)) else { continue };
            let ends = index
                .endings_of(grant)
                .filter(|end| timeline.ops[end.call].operation.lease().is_none());
            let given_up = ends.map(|end| end.span.from).min().unwrap_or(u64::MAX);
            let is_distinct = !of_group
                || index.of(grant.key).iter().filter(|g| g.owner == grant.owner).count() == 1;
            lease.grants.push(LeasedGrant { grant, of_group, given_up, is_distinct });
        }
    }
    for event in &timeline.run.events {
        let Operation::Watched(WatcherEvent::Change { changes, .. }) = &event.operation else {
            continue;
        };
        for change in changes.iter().filter(|change| change.kind.is_expiry()) {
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

fn proves(op: &ClientOp) -> bool {
    matches!(
        op.operation,
        Operation::CreateLease { result: Some(CreateLeaseResult::Made), .. }
            | Operation::KeepAlive { result: Some(KeepAliveResult::Alive { .. }), .. }
    )
}

impl<'t> UsedLease<'t> {
    /// Returns the key under which to report a violation: the operation's key, or else the lease
    /// id.
    pub fn key_of(&self, op: &ClientOp<'t>) -> &'t str {
        Some(op.key().as_str()).filter(|key| !key.is_empty()).unwrap_or(self.id)
    }

    /// Returns the last operation completed by `until` that proves that the lease was alive.
    pub fn last_proof(&self, until: u64) -> Option<OpIndex> {
        let is_known = |op: &ClientOp| proves(op) && op.span().to <= until;
        self.calls.iter().rfind(|(_, op)| is_known(op)).map(|(call, _)| *call)
    }

    /// Returns the creation and the keep-alives, unless they were rejected.
    pub fn restarts(&self) -> Vec<Restart> {
        let faults =
            || self.timeline.faults.felt().map(|fault| fault.felt(self.timeline.run_end()));
        let calls =
            self.calls.iter().filter(|(_, op)| prolongs(op) && says_alive(op) != Some(false));
        let restarts = calls.map(|(call, op)| {
            // An operation without a response can wait in a socket until the fault is over.
            let held = faults().filter(|felt| op.acked().is_none() && felt.touches(op.span()));
            let to = held.map(|felt| felt.to + BACKLOG_NS).fold(op.span().to, u64::max);
            Restart {
                call: *call,
                node: op.node.unwrap_or_default(),
                span: Span { from: op.invoked, to },
            }
        });
        // With consensus, a leader may have applied a keep-alive that it could not confirm.
        restarts
            .filter(|restart| {
                self.timeline.one_order() || self.timeline.ops[restart.call].possible()
            })
            .collect()
    }

    /// Returns whether a revocation may have arrived by that time. `except` is an operation to
    /// leave out.
    pub fn may_be_revoked(&self, by: u64, except: Option<OpIndex>) -> bool {
        let revokes =
            |op: &ClientOp| matches!(op.operation, Operation::Revoke { .. }) && op.possible();
        self.calls.iter().any(|(call, op)| Some(*call) != except && revokes(op) && op.invoked <= by)
    }

    /// Returns the operation that obliges the node to keep the lease alive during the span, unless
    /// it is revoked. If `node` is `None`, the lease must be alive on at least one node.
    ///
    /// Without consensus, a node relies on its own timer (protocol A2). It only has to know other
    /// nodes' timers if no fault interferes, and not at all once it has seen the lease expire.
    pub fn must_live(&self, node: Option<NodeId>, span: Span) -> Option<OpIndex> {
        let timeline = self.timeline;
        let until = |op: &ClientOp| (op.invoked + self.history.ttl_ns).saturating_sub(ROUNDING_NS);
        let node = if timeline.one_order() { None } else { node };
        let Some(node) = node else {
            return self.last_proof(span.from).filter(|call| span.to < until(&timeline.ops[*call]));
        };
        let (first, created) =
            *self.calls.first().filter(|(_, op)| proves(op) && op.span().to <= span.from)?;
        let life = Span { from: created.invoked, to: span.to };
        let is_own = created.node == Some(node) && !was_killed(timeline, node, life);
        let has_heard =
            is_own || created.span().to + ns(timeline.run.bounds.confirmation) <= span.from;
        let knows_all = has_heard && is_calm(timeline, life);
        let mut last = (first, created);
        for (call, op) in
            self.calls.iter().filter(|(_, op)| proves(op) && op.span().to <= span.from)
        {
            if (knows_all || op.node == Some(node)) && op.span().to < until(last.1) {
                last = (*call, *op);
            }
        }
        ((is_own || knows_all) && span.to < until(last.1)).then_some(last.0)
    }

    /// Returns the periods in which the owner could be certain, from its responses, that it held
    /// the grant.
    fn certain(&self, grant: &AckedGrant) -> Vec<Span> {
        let tells_of_loss = |op: &ClientOp| match op.operation {
            Operation::KeepAlive { result: Some(KeepAliveResult::Alive { lost, .. }), .. } => {
                lost.iter().any(|record| record.loser.1 == grant.token)
            }
            Operation::KeepAlive { result, .. } => *result == Some(KeepAliveResult::Ended),
            Operation::Renew { name, token, result: Some(result), .. } => {
                name == grant.key
                    && token == grant.token
                    && !matches!(result, RegisterResult::Held { .. })
            }
            _ => false,
        };
        let lost =
            self.calls.iter().filter(|(_, op)| tells_of_loss(op)).map(|(_, op)| op.span().to);
        let end = lost
            .chain(self.timeline.names.given_up_at(grant))
            .fold(self.timeline.run_end(), u64::min);
        let held = Span { from: grant.acked, to: end };
        self.history
            .certain()
            .into_iter()
            .filter_map(|(from, to)| held.meet(Span { from, to }))
            .collect()
    }
}

impl<'t> LeasedGrant<'t> {
    pub fn key(&self) -> ObjectKey<'t> {
        if self.of_group {
            ObjectKey::Group(self.grant.key)
        } else {
            ObjectKey::Name(self.grant.key)
        }
    }

    pub fn is_in(&self, view: &View) -> bool {
        let AckedGrant { key, owner, token, .. } = *self.grant;
        match self.of_group {
            true => view.groups.get(key).is_some_and(|members| members.contains(owner)),
            false => view.names.get(key).is_some_and(|shown| shown.0 == owner && shown.1 == token),
        }
    }

    /// Returns each node's last view that contains the grant and the following view, if both come
    /// from the same incarnation.
    pub fn last_seen<'h>(
        &self,
        timeline: &Timeline,
        horizons: &Horizons<'h>,
    ) -> Vec<[&'h ObservedView<'h>; 2]> {
        let Some(last_shown) = timeline.last_shown(self.key()) else { return Vec::new() };
        if !self.is_distinct {
            return Vec::new();
        }
        let pairs = horizons.after(self.grant.invoked).filter_map(|views| {
            let mut with_key = views.iter().take_while(|view| view.seen.at <= last_shown);
            let first = with_key.position(|view| self.is_in(view.seen.view))?;
            let next =
                first + views[first..].iter().position(|view| !self.is_in(view.seen.view))?;
            Some([views[next - 1].seen, views[next].seen])
        });
        pairs
            .filter(|[with, next]| {
                !was_killed(timeline, with.node, Span { from: with.from, to: next.at })
            })
            .collect()
    }
}

/// Returns when the owner of a name could be certain to hold it, with or without a lease.
pub fn certain(
    timeline: &Timeline,
    leases: &BTreeMap<&str, UsedLease>,
    grant: &AckedGrant,
) -> Vec<Span> {
    match grant.lease.and_then(|id| leases.get(id)) {
        Some(lease) => lease.certain(grant),
        None => Vec::from_iter(
            Some(timeline.names.surely_held(grant, timeline.run_end())).filter(|s| !s.is_empty()),
        ),
    }
}
