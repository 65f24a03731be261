//! The minority side of a partition acknowledges no write.

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::connectivity::{self, Connectivity};
use crate::analysis::faults::{RecordedFault, Span, TRIED_NS};
use crate::analysis::ops::{ClientOp, OpOutcome};
use crate::analysis::timeline::Timeline;
use crate::analysis::words::seconds;
use crate::shared::history::{FaultState, Side};

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::MinorityRefuses,
    title: "The minority acknowledges no write",
    rule: "A server that cannot reach a majority returns no result for a write, from the moment \
        when the partition takes effect until it begins to heal. That includes a server that is \
        still starting.",
    case: ("write to a minority", "writes to a minority"),
    applies: |run| run.guarantees.majority || run.guarantees.quorum_writes,
    guaranteed: |guarantees| guarantees.majority || guarantees.quorum_writes,
    check,
};

/// Time within which a node would have responded if it did not wait for a majority.
const RESPONSE_NS: u64 = 100_000_000;

fn check(timeline: &Timeline) -> GuaranteeResult {
    let mut result = GuaranteeResult::default();
    let mut rejected = 0;
    let mut unknown = 0;
    let periods = connectivity::steady_periods(timeline);
    for (call, op) in timeline.indexed_ops() {
        // Without consensus, a node may respond "taken" from its local state.
        let needs_majority = if timeline.one_order() { op.writes() } else { op.changes() };
        if !needs_majority || !is_in_minority(&periods, op) {
            continue;
        }
        let Some(until) = isolated_until(timeline, &periods, op) else {
            result.skipped.push(op.span());
            continue;
        };

        rejected += usize::from(op.outcome == OpOutcome::Fail);
        unknown += usize::from(op.outcome == OpOutcome::Info);
        let acked = op.acked().filter(|acked| *acked < until);
        result.add(acked.map(|acked| {
            let text = format!(
                "{} responded at {} without a majority: {}",
                op.server(),
                seconds(acked),
                op.describe()
            );
            Violation::of_call(timeline, call, text, [])
        }));
    }
    let skipped = result.skipped.len();
    result.note = (result.cases > 0).then(|| {
        format!("{rejected} rejected, {unknown} with an unknown outcome, {skipped} not checked")
    });
    if !timeline.faults.all.iter().any(|fault| leaves_minority(timeline, fault)) {
        result.untested_reason =
            Some("no partition left a server without a majority for a second".to_owned());
    }
    result
}

/// Returns whether a request was sent to a server on the minority side.
fn is_in_minority(steady_periods: &[(Span, Connectivity)], op: &ClientOp) -> bool {
    let (Some(Side::Stopped), Some(node)) = (op.side, op.node) else {
        return op.side == Some(Side::Minority);
    };

    // A server is recorded as stopped until it is ready, which can take until the heal.
    steady_periods.iter().any(|(span, state)| {
        (span.from..span.to).contains(&op.invoked)
            && state.starting.contains(&node)
            && state.is_cut_off(node)
    })
}

/// Returns until when the server of a request certainly had no majority, or `None` if it may have
/// had one when it received the request.
fn isolated_until(
    timeline: &Timeline,
    steady_periods: &[(Span, Connectivity)],
    op: &ClientOp,
) -> Option<u64> {
    // While a fault begins or ends, a node may be on either side.
    let received = op.span().to.min(op.invoked + RESPONSE_NS);
    let (period, state) =
        steady_periods.iter().find(|(span, _)| span.from < op.invoked && received < span.to)?;

    // A partition that the probes did not confirm may have left the node its majority.
    let is_unconfirmed = timeline.faults.felt().any(|fault| {
        fault.state == FaultState::Indeterminate && fault.felt(u64::MAX).touches(op.span())
    });
    let may_have_majority = op.node.is_some_and(|node| {
        can_forward(timeline, node, op.invoked) || state.may_have_gained_majority(node)
    });
    (!is_unconfirmed && !may_have_majority).then_some(period.to)
}

/// Returns whether a node can reach a peer that has a majority, for example across a bridge between
/// sides of different sizes. That peer may be the leader, and serve forwarded requests.
fn can_forward(timeline: &Timeline, node: u64, at: u64) -> bool {
    let nodes = &timeline.run.header.nodes;
    let faults = &timeline.faults;
    let reaches = |one: u64, other: u64| {
        one == other || (faults.passes(one, other, at) && faults.passes(other, one, at))
    };
    let has_majority =
        |one: u64| nodes.iter().filter(|other| reaches(one, **other)).count() * 2 > nodes.len();
    nodes.iter().any(|peer| *peer != node && reaches(node, *peer) && has_majority(*peer))
}

/// Returns whether the fault left a node without a majority long enough for a write to be tried.
fn leaves_minority(timeline: &Timeline, fault: &RecordedFault) -> bool {
    let nodes = &timeline.run.header.nodes;
    timeline.faults.is_steady_for(fault, TRIED_NS)
        && nodes.iter().any(|node| {
            let open = |peer: &u64| {
                !fault.partition.contains(&(*node, *peer))
                    && !fault.partition.contains(&(*peer, *node))
            };
            nodes.iter().filter(|peer| *peer == node || open(peer)).count() * 2 <= nodes.len()
        })
}

#[cfg(test)]
pub mod tests {
    use crate::analysis::ops::{ClientOp, OpOutcome};
    use crate::analysis::timeline::Timeline;
    use crate::guarantees::mutations::{Edit, MS, Mutation};
    use crate::shared::history::{EventKind, Operation, Process, RegisterResult, Side};

    /// Chooses a rejected registration on a minority, and returns it with the time of the heal.
    fn rejected<'t>(real: &'t Timeline, edit: &mut Edit) -> Option<(&'t ClientOp<'t>, u64)> {
        let partitions = real.faults.all.iter().filter(|fault| !fault.partition.is_empty());
        let partition = edit.pick(partitions.filter_map(|fault| fault.in_force(real.run_end())))?;
        let within =
            real.ops.iter().filter(|op| partition.from < op.invoked && op.span().to < partition.to);
        let registrations = within.filter(|op| matches!(op.operation, Operation::Register { .. }));
        let op = edit.pick(
            registrations
                .filter(|op| op.side == Some(Side::Minority) && op.outcome == OpOutcome::Fail),
        )?;
        Some((op, partition.to))
    }

    fn respond(edit: &mut Edit, op: &ClientOp, with: RegisterResult) -> Option<String> {
        let response = edit.response_mut(op);
        let Operation::Register { name, result, .. } = &mut response.operation else { return None };
        response.kind = EventKind::Ok;
        response.cause = None;
        *result = Some(with);
        Some(name.clone())
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("cp", "the minority grants a name", |real, edit| {
            let (op, _) = rejected(real, edit)?;
            respond(edit, op, RegisterResult::granted("999999".into()))
        }),
        Mutation::detected("cp", "the minority says that a name is taken", |real, edit| {
            let (op, _) = rejected(real, edit)?;
            respond(edit, op, RegisterResult::Taken { owner: "somebody".into(), token: "1".into() })
        }),
        Mutation::harmless("cp", "a write waits, and is granted after the heal", |real, edit| {
            let (op, healed) = rejected(real, edit)?;
            edit.remove(|event| {
                event.process == Process::Client(op.process) && event.time > op.span().to
            });
            edit.response_mut(op).time = healed + MS;
            respond(edit, op, RegisterResult::granted("999999".into()))
        }),
        Mutation::harmless("cp", "a write on the minority has an unknown outcome", |real, edit| {
            let (op, _) = rejected(real, edit)?;
            edit.remove_response(op, EventKind::Info);
            Some(String::new())
        }),
        Mutation::unknown("cp", "no request reaches the minority", |_, edit| {
            edit.remove(|event| event.side == Some(Side::Minority));
            Some(String::new())
        }),
    ];
}
