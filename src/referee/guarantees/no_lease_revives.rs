//! An expired or revoked lease never comes back: nothing keeps it alive, and nothing is granted
//! under it.

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::Span;
use crate::analysis::horizons::{Horizons, was_killed};
use crate::analysis::leased::{self, UsedLease, says_alive};
use crate::analysis::ops::{ClientOp, OpIndex};
use crate::analysis::propagation::Propagation;
use crate::analysis::timeline::Timeline;
use crate::analysis::timers::LeaseTimers;
use crate::analysis::words::{plural, seconds};
use crate::shared::history::{EndResult, KeepAliveResult, Operation};

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::NoLeaseRevives,
    title: "No expired or revoked lease revives",
    rule: "Once a response or a watch event has reported a lease as expired or revoked, no later \
        request finds it alive or attaches an entry to it. Without consensus, this applies to the \
        server that handled the revocation, provided that it knew of all keep-alives. It also \
        applies to each server at which the lease has expired, even if only because the servers \
        that receive its keep-alives are dead or unreachable.",
    case: ("request on a dead lease", "requests on dead leases"),
    applies: |run| run.capabilities.leases,
    guaranteed: |guarantees| guarantees.lease_ends,
    check,
};

fn check(timeline: &Timeline) -> GuaranteeResult {
    let horizons = Horizons::of(timeline);
    let propagation = Propagation::of(timeline);
    let mut result = GuaranteeResult::default();
    let mut excused = 0;
    for lease in leased::all(timeline).values() {
        let timers =
            (!timeline.one_order()).then(|| LeaseTimers::of(timeline, &propagation, lease));
        let responded = lease.calls.iter().find(|(_, op)| says_ended(op)).copied();
        // Without consensus, a node reports an expiry while another one may still have a timer.
        let expiry = if timeline.one_order() { lease.expiries.first() } else { None };
        let reported = expiry.map(|(event, _)| event.time);
        let ended = responded
            .map(|(_, end)| end.span().to)
            .into_iter()
            .chain(reported)
            .min()
            .unwrap_or(u64::MAX);
        let responded = responded.filter(|(_, end)| end.span().to == ended);
        for (call, op) in &lease.calls {
            let Some(is_alive) = says_alive(op) else { continue };
            let is_bound = |(_, end)| binds(timeline, &horizons, lease, end, op);
            let (before, from, cause) = if op.invoked > ended
                && (timeline.one_order() || responded.is_some_and(is_bound))
            {
                let before = match responded {
                    Some((_, end)) => {
                        format!("{} had responded “{}”", end.server(), end.describe())
                    }
                    None => "a watcher had received the lease's expiry".to_owned(),
                };
                (before, ended, responded.map(|(end, _)| end))
            } else if let Some(proof) = lease.last_proof(op.invoked)
                && timers.as_ref().is_some_and(|timers| has_expired(timers, &horizons, *call, op))
            {
                let before =
                    "the lease had expired at that server. It was last kept alive".to_owned();
                (before, timeline.ops[proof].invoked, Some(proof))
            } else {
                excused += usize::from(op.invoked > ended);
                continue;
            };
            result.add(is_alive.then(|| {
                let server = op.server();
                let response = op.describe();
                let at = seconds(op.span().to);
                let text = format!(
                    "{server} responded “{response}” at {at}, but {before} at {}",
                    seconds(from)
                );
                let span = Span { from, to: op.span().to };
                let calls = cause.into_iter().chain([*call]);
                Violation {
                    culprit: Some(*call),
                    ..Violation::new(lease.key_of(op), text, span, calls)
                }
            }));
        }
    }
    result.untested_reason = Some(
        "no request reached a server that must have known of an expiry or a revocation".to_owned(),
    );
    let left_out = || {
        format!(
            "not checked: {} that another server's timer may explain",
            plural(excused, "request")
        )
    };
    result.note = (excused > 0).then(left_out);
    result
}

fn says_ended(op: &ClientOp) -> bool {
    matches!(
        op.operation,
        Operation::KeepAlive { result: Some(KeepAliveResult::Ended), .. }
            | Operation::Revoke { result: Some(EndResult::Now | EndResult::Before), .. }
    )
}

/// Returns whether all timers of the lease must have been inactive at the operation's node.
/// Revocations are exempt, because they also cancel timers that are merely hidden there.
fn has_expired(timers: &LeaseTimers, horizons: &Horizons, call: OpIndex, op: &ClientOp) -> bool {
    if matches!(op.operation, Operation::Revoke { .. }) {
        return false;
    }
    op.node.is_some_and(|node| {
        timers.are_over(node, op.span(), horizons.around(node, op.span()).0, Some(call))
    })
}

/// Returns whether a later operation must observe the end of the lease in a system without
/// consensus. A revocation cancels only the timers that its node knows of (protocol A2), so a timer
/// that arrives later revives the lease.
fn binds(
    timeline: &Timeline,
    horizons: &Horizons,
    lease: &UsedLease,
    end: &ClientOp,
    later: &ClientOp,
) -> bool {
    let Some(node) = end.node.filter(|node| later.node == Some(*node)) else { return false };
    let (before, _) = horizons.around(node, end.span());
    let mut earlier =
        lease.restarts().into_iter().filter(|restart| restart.span.from < later.span().to);
    let knows_all = earlier.all(|restart| {
        let heard = Span {
            from: restart.span.from,
            to: before.map_or(0, |view| view.includes_of(restart.node)),
        };
        // A grant from a later incarnation does not prove that the timers of an earlier incarnation
        // have arrived.
        restart.node == node
            || (restart.span.to < heard.to && !was_killed(timeline, restart.node, heard))
    });
    knows_all
        && !was_killed(timeline, node, Span { from: lease.calls[0].1.invoked, to: later.span().to })
}

#[cfg(test)]
pub mod tests {
    use quorate_api::NodeId;

    use crate::analysis::faults::Span;
    use crate::analysis::timeline::Timeline;
    use crate::guarantees::mutations::{Edit, Mutation, SECOND};
    use crate::guarantees::no_early_expiry::tests::{join, keep_alive, ran_out};
    use crate::shared::history::{EndResult, KeepAliveResult, Operation};
    use crate::shared::watched::WatcherEvent;

    const ALIVE: KeepAliveResult = KeepAliveResult::Alive { lost: Vec::new(), digest: None };

    /// Revokes a lease just after its creation. Returns it with its node, another node, and a time
    /// after the response.
    fn revoke<'a>(real: &'a Timeline, edit: &mut Edit) -> Option<(&'a str, NodeId, NodeId, u64)> {
        let made = real.leases.iter().filter(|(_, lease)| !lease.proofs.is_empty());
        let made = made.map(|(id, lease)| {
            (*id, real.run.events[lease.created_at].node.unwrap(), lease.proofs[0])
        });
        let (id, node, proof) = edit.pick(made.filter(|(_, node, proof)| {
            !real.faults.stopped_within(*node, Span { from: proof.sent, to: proof.acked + 10_000 })
        }))?;
        let created = real.leases[id].created_at as u64;
        edit.remove(|event| {
            event.operation.lease() == Some(id)
                && event.index != created
                && event.end_of != Some(created)
        });
        edit.call(
            proof.acked + 1,
            node,
            Operation::Revoke { lease: id.into(), result: Some(EndResult::Now) },
        );
        let other = real.run.header.nodes.iter().find(|other| **other != node)?;
        Some((id, node, *other, proof.acked + 2_000))
    }

    fn keep_elsewhere(real: &Timeline, edit: &mut Edit) -> Option<String> {
        let (lease, node, other, at) = revoke(real, edit)?;
        edit.call(at, other, keep_alive(lease, ALIVE));
        edit.call(at + 2_000, node, keep_alive(lease, ALIVE));
        // Revoke a second lease, so that at least one case remains to be checked.
        let (another, node, _, at) = revoke(real, edit)?;
        edit.call(at - 500, node, keep_alive(another, KeepAliveResult::Unknown));
        Some(lease.into())
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("cp,ap", "a revoked lease is kept alive", |real, edit| {
            let (lease, node, _, at) = revoke(real, edit)?;
            edit.call(at, node, keep_alive(lease, ALIVE));
            Some(lease.into())
        }),
        Mutation::detected("cp,ap", "a member joins under a revoked lease", |real, edit| {
            let (lease, node, _, at) = revoke(real, edit)?;
            edit.call(at, node, join(lease, false));
            Some("new-group".into())
        }),
        Mutation::detected(
            "ap",
            "a lease is kept alive long after it has expired",
            |real, edit| {
                let lease = ran_out(real, edit, true)?.0.lease?;
                edit.call(real.run_end() + 10 * SECOND, 1, keep_alive(lease, ALIVE));
                Some(lease.into())
            },
        ),
        Mutation::detected("cp", "another node keeps a revoked lease alive", keep_elsewhere),
        Mutation::detected(
            "cp",
            "a lease is kept alive after the event of its expiry",
            |real, edit| {
                let expiries = real.run.events.iter().filter_map(|event| match &event.operation {
                    Operation::Watched(WatcherEvent::Change { changes, .. }) => Some((
                        event.time,
                        changes.iter().find(|change| change.kind.is_expiry())?.lease.as_deref()?,
                    )),
                    _ => None,
                });
                let (at, lease) = edit.pick(expiries)?;
                edit.call(at + 1, 1, keep_alive(lease, ALIVE));
                Some(lease.into())
            },
        ),
        Mutation::harmless(
            "ap",
            "a node that has not heard of the revocation revives the lease",
            keep_elsewhere,
        ),
        Mutation::harmless("cp,ap", "a revoked lease is not known", |real, edit| {
            let (lease, node, _, at) = revoke(real, edit)?;
            edit.call(at, node, keep_alive(lease, KeepAliveResult::Unknown));
            Some(lease.into())
        }),
        Mutation::unknown("cp,ap", "no lease is used after its creation", |_, edit| {
            let is_creation =
                |operation: &Operation| matches!(operation, Operation::CreateLease { .. });
            edit.remove(|event| {
                event.operation.lease().is_some() && !is_creation(&event.operation)
            });
            Some(String::new())
        }),
    ];
}
