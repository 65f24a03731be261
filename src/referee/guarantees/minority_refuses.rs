//! The minority side of a partition acknowledges no write.
//!
//! The majority may accept a conflicting write at the same time, so a server in the minority must
//! reject a write or let it wait. For example, this history is a violation:
//!
//! ```text
//! 5.0 s   a partition separates server 3 from servers 1 and 2
//! 6.0 s   alice asks server 3 for job-1, and is granted it
//! 9.0 s   the partition begins to heal
//! ```
//!
//! A correct system is not accused, because a write counts only if its server certainly had no way
//! to a majority from the request until the response. The check therefore works within *steady
//! periods*, in which no fault began or ended. A write that waits, and is acknowledged after its
//! period has ended, is correct.

use quorate_api::NodeId;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::connectivity::{self, Connectivity};
use crate::analysis::faults::{RecordedFault, Span, TRIED_NS};
use crate::analysis::ops::{ClientOp, OpIndex, OpOutcome};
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
    let steady_periods = connectivity::steady_periods(timeline);
    let mut result = GuaranteeResult::default();
    let mut rejected = 0;
    let mut unknown = 0;

    for (call, op) in timeline.indexed_ops() {
        // Without consensus, a node may respond "taken" from its local state, so only a write that
        // changes something needs a majority.
        let needs_majority = if timeline.one_order() { op.writes() } else { op.changes() };
        if !needs_majority || !is_in_minority(&steady_periods, op) {
            continue;
        }
        let Some(isolation_end) = isolated_until(timeline, &steady_periods, op) else {
            result.skipped.push(op.span());
            continue;
        };

        rejected += usize::from(op.outcome == OpOutcome::Fail);
        unknown += usize::from(op.outcome == OpOutcome::Info);
        match op.acked() {
            Some(acked) if acked < isolation_end => {
                result.add(Some(violation(timeline, call, acked)));
            }
            _ => result.add(None),
        }
    }

    if result.cases > 0 {
        let skipped = result.skipped.len();
        result.note = Some(format!(
            "{rejected} rejected, {unknown} with an unknown outcome, {skipped} not checked"
        ));
    }
    if !timeline.faults.all.iter().any(|fault| leaves_minority(timeline, fault)) {
        result.untested_reason =
            Some("no partition left a server without a majority for a second".to_owned());
    }
    result
}

/// Returns whether a request was sent to a server on the minority side.
fn is_in_minority(steady_periods: &[(Span, Connectivity)], op: &ClientOp) -> bool {
    match (op.side, op.node) {
        (Some(Side::Minority), _) => true,

        // A starting server is recorded as stopped until it is ready, which can take until the
        // heal.
        (Some(Side::Stopped), Some(node)) => steady_periods.iter().any(|(period, state)| {
            (period.from..period.to).contains(&op.invoked)
                && state.starting.contains(&node)
                && state.is_cut_off(node)
        }),
        _ => false,
    }
}

/// Returns until when the server of a request certainly had no majority, or `None` if it may have
/// had one when it received the request.
fn isolated_until(
    timeline: &Timeline,
    steady_periods: &[(Span, Connectivity)],
    op: &ClientOp,
) -> Option<u64> {
    // While a fault begins or ends, a node may be on either side.
    let received_by = op.span().to.min(op.invoked + RESPONSE_NS);
    let (period, state) = steady_periods
        .iter()
        .find(|(period, _)| period.from < op.invoked && received_by < period.to)?;

    // A partition that the probes did not confirm may have left the node its majority.
    let is_unconfirmed = timeline.faults.felt().any(|fault| {
        fault.state == FaultState::Indeterminate && fault.felt(u64::MAX).touches(op.span())
    });
    if is_unconfirmed {
        return None;
    }

    // The node may reach a majority through a peer, or with the help of a server that is starting.
    if let Some(node) = op.node
        && (can_forward(timeline, node, op.invoked) || state.may_have_gained_majority(node))
    {
        return None;
    }
    Some(period.to)
}

/// Returns whether a node can reach a peer that has a majority, for example across a bridge between
/// sides of different sizes. That peer may be the leader, and serve forwarded requests.
fn can_forward(timeline: &Timeline, node: NodeId, at: u64) -> bool {
    let faults = &timeline.faults;
    let is_linked = |one, other| faults.passes(one, other, at) && faults.passes(other, one, at);

    let nodes = &timeline.run.header.nodes;
    let mut peers = nodes.iter().copied().filter(|peer| *peer != node);
    peers.any(|peer| is_linked(node, peer) && has_majority(nodes, peer, is_linked))
}

/// Returns whether the fault left a node without a majority long enough for a write to be tried.
fn leaves_minority(timeline: &Timeline, fault: &RecordedFault) -> bool {
    let blocked = &fault.partition;
    let is_linked =
        |one, other| !blocked.contains(&(one, other)) && !blocked.contains(&(other, one));

    let nodes = &timeline.run.header.nodes;
    timeline.faults.is_steady_for(fault, TRIED_NS)
        && nodes.iter().any(|node| !has_majority(nodes, *node, is_linked))
}

/// Returns whether a node and the peers that are directly linked to it are a majority of `nodes`.
fn has_majority(
    nodes: &[NodeId],
    node: NodeId,
    is_linked: impl Fn(NodeId, NodeId) -> bool,
) -> bool {
    let reached = nodes.iter().filter(|peer| **peer == node || is_linked(node, **peer));
    reached.count() * 2 > nodes.len()
}

fn violation(timeline: &Timeline, call: OpIndex, acked: u64) -> Violation {
    let op = &timeline.ops[call];
    let text = format!(
        "{} responded at {} without a majority: {}",
        op.server(),
        seconds(acked),
        op.describe()
    );
    Violation::of_call(timeline, call, text, [])
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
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

    /// Turns a failed registration into a successful one with this result.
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
