//! An expired or revoked lease never comes back: nothing keeps it alive, and nothing is granted
//! under it.
//!
//! For example, server 1, the only server that a lease has used, acknowledges its revocation at
//! 4 s. It is a violation if server 1 responds "alive" to a keep-alive that is sent at 5 s.
//!
//! The check cannot accuse a correct system, because it judges a request only if the history proves
//! that the server had to know of the lease's end before the request was sent:
//!
//! - With consensus, a lease ends for all servers together. Any earlier response or watch event
//!   that reports the end is such a proof.
//! - Without consensus, every server that receives a keep-alive runs its own *timer* for the lease,
//!   and the lease lives as long as any timer does (protocol A2). A server that has reported the
//!   end may later learn of another server's timer, and is then right to find the lease alive. The
//!   proof must therefore account for every timer.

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
        let check = LeaseCheck::new(timeline, &horizons, &propagation, lease);
        for &(call, op) in &lease.calls {
            let Some(is_alive) = says_alive(op) else { continue };
            match check.proof_of_end(call, op) {
                Some(proof) if is_alive => result.add(Some(check.violation(call, proof))),
                Some(_) => result.add(None),
                None if check.report_before(op).is_some() => excused += 1,
                None => {}
            }
        }
    }

    result.untested_reason = Some(
        "no request reached a server that must have known of an expiry or a revocation".to_owned(),
    );
    if excused > 0 {
        let requests = plural(excused, "request");
        result.note =
            Some(format!("not checked: {requests} that another server's timer may explain"));
    }
    result
}

/// A response or a watch event that says that a lease has expired or been revoked.
#[derive(Clone, Copy)]
struct EndReport {
    at: u64,
    /// The operation, or `None` for a watch event.
    call: Option<OpIndex>,
}

/// The reason why a server had to know that a lease had ended.
enum ProofOfEnd {
    Reported(EndReport),
    /// All timers had expired at the server. `last_alive` is the last operation that had created or
    /// renewed the lease.
    TimersExpired {
        last_alive: OpIndex,
    },
}

/// The evidence about the end of one lease.
struct LeaseCheck<'t> {
    timeline: &'t Timeline<'t>,
    horizons: &'t Horizons<'t>,
    lease: &'t UsedLease<'t>,
    /// `None` with consensus.
    timers: Option<LeaseTimers<'t>>,
    first_report: Option<EndReport>,
}

impl<'t> LeaseCheck<'t> {
    fn new(
        timeline: &'t Timeline<'t>,
        horizons: &'t Horizons<'t>,
        propagation: &'t Propagation<'t>,
        lease: &'t UsedLease<'t>,
    ) -> Self {
        let timers = if timeline.one_order() {
            None
        } else {
            Some(LeaseTimers::of(timeline, propagation, lease))
        };
        Self { timeline, horizons, lease, timers, first_report: first_report(timeline, lease) }
    }

    /// Returns why the operation had to find the lease ended, or `None` if it did not have to.
    fn proof_of_end(&self, call: OpIndex, op: &ClientOp) -> Option<ProofOfEnd> {
        if let Some(report) = self.report_before(op)
            && self.is_binding(report, op)
        {
            return Some(ProofOfEnd::Reported(report));
        }

        let last_alive = self.lease.last_proof(op.invoked)?;
        if self.have_timers_expired(call, op) {
            return Some(ProofOfEnd::TimersExpired { last_alive });
        }
        None
    }

    /// Returns the first report of the lease's end, if it arrived before the operation began.
    fn report_before(&self, op: &ClientOp) -> Option<EndReport> {
        self.first_report.filter(|report| report.at < op.invoked)
    }

    /// Returns whether a later operation must agree with the report.
    fn is_binding(&self, report: EndReport, later: &ClientOp) -> bool {
        let timeline = self.timeline;
        if timeline.one_order() {
            return true;
        }

        // Without consensus, a response binds only the server that has sent it.
        let Some(call) = report.call else { return false };
        let reporting = &timeline.ops[call];
        let Some(node) = reporting.node else { return false };
        if later.node != Some(node) {
            return false;
        }

        // A revocation cancels only the timers that its server knows of (protocol A2), so a timer
        // that arrives later revives the lease. The server's last view before the response must
        // prove that the timers of all other servers had arrived.
        let (view_before, _) = self.horizons.around(node, reporting.span());
        for restart in self.lease.restarts() {
            if restart.node == node || restart.span.from >= later.span().to {
                continue;
            }

            // The view is dated by a later grant from the timer's server. If that server was killed
            // in between, the grant says nothing about the timers of its earlier incarnation.
            let known_until = view_before.map_or(0, |view| view.includes_of(restart.node));
            let in_between = Span { from: restart.span.from, to: known_until };
            if restart.span.to >= known_until || was_killed(timeline, restart.node, in_between) {
                return false;
            }
        }

        // A server that was killed has forgotten what it knew.
        let (_, creation) = self.lease.calls[0];
        !was_killed(timeline, node, Span { from: creation.invoked, to: later.span().to })
    }

    /// Returns whether all timers of the lease must have been inactive at the operation's server.
    fn have_timers_expired(&self, call: OpIndex, op: &ClientOp) -> bool {
        let Some(timers) = &self.timers else { return false };
        let Some(node) = op.node else { return false };

        // A revocation may still succeed, because it also cancels timers that are merely hidden.
        if matches!(op.operation, Operation::Revoke { .. }) {
            return false;
        }

        let (view_before, _) = self.horizons.around(node, op.span());
        timers.are_over(node, op.span(), view_before, Some(call))
    }

    /// Describes an operation that found the lease alive despite the proof.
    fn violation(&self, call: OpIndex, proof: ProofOfEnd) -> Violation {
        let ops = &self.timeline.ops;
        let from = match proof {
            ProofOfEnd::Reported(report) => report.at,
            ProofOfEnd::TimersExpired { last_alive } => ops[last_alive].invoked,
        };
        let (evidence, earlier_call) = match proof {
            ProofOfEnd::Reported(EndReport { call: Some(end), .. }) => {
                let text = format!("{} had responded “{}”", ops[end].server(), ops[end].describe());
                (text, Some(end))
            }
            ProofOfEnd::Reported(EndReport { call: None, .. }) => {
                ("a watcher had received the lease's expiry".to_owned(), None)
            }
            ProofOfEnd::TimersExpired { last_alive } => {
                let text = "the lease had expired at that server. It was last kept alive";
                (text.to_owned(), Some(last_alive))
            }
        };

        let op = &ops[call];
        let span = Span { from, to: op.span().to };
        let text = format!(
            "{} responded “{}” at {}, but {evidence} at {}",
            op.server(),
            op.describe(),
            seconds(span.to),
            seconds(span.from)
        );
        let calls = earlier_call.into_iter().chain([call]);
        let violation = Violation::new(self.lease.key_of(op), text, span, calls);
        Violation { culprit: Some(call), ..violation }
    }
}

/// Returns the first response or watch event that reports the end of the lease.
fn first_report(timeline: &Timeline, lease: &UsedLease) -> Option<EndReport> {
    let response = lease.calls.iter().find(|(_, op)| says_ended(op));
    let response = response.map(|(call, op)| EndReport { at: op.span().to, call: Some(*call) });

    // Without consensus, a server notifies its watchers of an expiry while another server may still
    // have a timer, so a watch event proves nothing.
    if !timeline.one_order() {
        return response;
    }

    let event = lease.expiries.first().map(|(event, _)| EndReport { at: event.time, call: None });
    response.into_iter().chain(event).min_by_key(|report| report.at)
}

fn says_ended(op: &ClientOp) -> bool {
    matches!(
        op.operation,
        Operation::KeepAlive { result: Some(KeepAliveResult::Ended), .. }
            | Operation::Revoke { result: Some(EndResult::Now | EndResult::Before), .. }
    )
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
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
