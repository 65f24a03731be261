//! Every running server responds to every request, even during a partition.
//!
//! This is availability as the CAP theorem defines it. For example, this history is a violation:
//!
//! ```text
//! 5.0 s   a partition separates server 3 from the other servers
//! 6.0 s   a client asks server 3 to register job-1, and is rejected or times out
//! ```
//!
//! A correct system is not accused, because the check leaves out every failure that the referee may
//! have caused: it had killed or paused the server, it dropped the response, or the test machine
//! *stalled* (froze) while the client waited.

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::availability;
use crate::analysis::ops::{OpIndex, OpOutcome};
use crate::analysis::timeline::Timeline;
use crate::analysis::words::{plural, seconds};
use crate::shared::history::Side;

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::AllAnswer,
    title: "Every running server responds",
    rule: "Every request to a server that is neither killed nor paused returns a result by its \
        deadline. “Taken” and “not found” count as results.",
    case: ("request", "requests"),
    applies: |_| true,
    guaranteed: |guarantees| guarantees.available,
    check,
};

fn check(timeline: &Timeline) -> GuaranteeResult {
    let mut result = GuaranteeResult::default();
    let mut has_request_in_fault = false;

    for (call, op) in timeline.indexed_ops() {
        // A stopped server and a dropped response are the referee's doing.
        if !availability::counts(timeline, op) {
            continue;
        }
        // A request that is still pending when the history ends may not have reached its deadline.
        if op.ended.is_none() {
            continue;
        }
        if timeline.stalls.touch(op.span()) {
            result.skipped.push(op.span());
            continue;
        }

        has_request_in_fault |= op.side.is_some_and(|side| side != Side::Whole);
        match op.outcome {
            OpOutcome::Ok => result.add(None),
            OpOutcome::Fail | OpOutcome::Info => result.add(Some(violation(timeline, call))),
        }
    }

    // Any system responds while nothing is broken, so a run with faults must have tested one.
    let servers = timeline.run.header.nodes.len();
    if !has_request_in_fault && timeline.faults.leave_a_node_running(servers) {
        result.doubt = Some("no request was sent during a fault".to_owned());
    }

    if !result.skipped.is_empty() {
        let requests = plural(result.skipped.len(), "request");
        result.note = Some(format!("not checked: {requests} while the machine stalled"));
    }
    result
}

fn violation(timeline: &Timeline, call: OpIndex) -> Violation {
    let op = &timeline.ops[call];
    let reason = op.error.map(|reason| format!(" ({reason})")).unwrap_or_default();
    let text = format!(
        "{} returned no result at {}: {}{reason}",
        op.server(),
        seconds(op.invoked),
        op.describe()
    );
    Violation::of_call(timeline, call, text, [])
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
#[cfg(test)]
pub mod tests {
    use crate::analysis::ops::ClientOp;
    use crate::analysis::timeline::Timeline;
    use crate::guarantees::mutations::{Edit, Mutation};
    use crate::shared::history::{EventKind, FailureCause, Side};

    /// Removes the result of an operation on the given side, outside any machine stall.
    fn remove_response<'t>(
        real: &'t Timeline,
        edit: &mut Edit,
        side: Side,
        kind: EventKind,
    ) -> Option<&'t ClientOp<'t>> {
        let calm = |op: &&ClientOp| real.faults.steady(op.span()) && !real.stalls.touch(op.span());
        let op = edit.pick(
            real.ops.iter().filter(|op| op.side == Some(side) && op.acked().is_some()).filter(calm),
        )?;
        edit.remove_response(op, kind);
        Some(op)
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("ap", "the minority rejects one operation", |real, edit| {
            Some(
                remove_response(real, edit, Side::Minority, EventKind::Fail)?.key().as_str().into(),
            )
        }),
        Mutation::detected("ap", "one operation times out without any fault", |real, edit| {
            Some(remove_response(real, edit, Side::Whole, EventKind::Info)?.key().as_str().into())
        }),
        Mutation::harmless(
            "ap",
            "an operation times out while the machine stalls",
            |real, edit| {
                let op = remove_response(real, edit, Side::Whole, EventKind::Info)?;
                edit.stall(op.span());
                Some(String::new())
            },
        ),
        Mutation::harmless("ap", "a fault drops a response", |real, edit| {
            let op = remove_response(real, edit, Side::Majority, EventKind::Info)?;
            edit.response_mut(op).cause = Some(FailureCause::ResponseDropped);
            Some(String::new())
        }),
        Mutation::unknown("ap", "no request is sent during a fault", |_, edit| {
            edit.remove(|event| event.side.is_some_and(|side| side != Side::Whole));
            Some(String::new())
        }),
    ];
}
