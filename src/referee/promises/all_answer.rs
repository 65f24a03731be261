//! Every node that is up answers every call, cut off or not.

use super::{Judgement, Promise, Violation};
use crate::analysis::availability;
use crate::analysis::ops::OpOutcome;
use crate::analysis::timeline::Timeline;
use crate::analysis::words::{plural, seconds};
use crate::run::history::Side;

pub const PROMISE: Promise = Promise {
    id: "all-answer",
    title: "Every server that is up answers",
    rule: "Every call to a server that is neither killed nor paused gets a result by its deadline. “Taken” and “not found” are results.",
    case: ("call", "calls"),
    applies: |_| true,
    promised: |promises| promises.available,
    judge,
};

fn judge(timeline: &Timeline) -> Judgement {
    let (mut judgement, mut in_faults, mut stalled) = (Judgement::default(), 0, 0);
    for (call, op) in timeline.ops.iter().enumerate().filter(|(_, op)| availability::counts(timeline, op)) {
        // A call that is open at the end of a history may not have reached its deadline.
        if op.ended.is_none() {
            continue;
        }
        if op.outcome != OpOutcome::Ok && timeline.stalls.touch(op.span()) {
            stalled += 1;
            continue;
        }
        in_faults += usize::from(op.side.is_some_and(|side| side != Side::Whole));
        judgement.add((op.outcome != OpOutcome::Ok).then(|| {
            let why = op.error.map(|why| format!(" ({why})")).unwrap_or_default();
            let text = format!("{} gave no result at {}: {}{why}", op.server(), seconds(op.invoked), op.describe());
            Violation::of_call(timeline, call, text, [])
        }));
    }
    if in_faults == 0 && timeline.faults.leave_somebody(timeline.run.header.nodes.len()) {
        judgement.doubt = Some("no call was made during a fault".to_owned());
    }
    judgement.note = (stalled > 0).then(|| format!("left out: {} while the machine stalled", plural(stalled, "call")));
    judgement
}

#[cfg(test)]
pub mod tests {
    use crate::promises::mutations::Mutation;

    pub const MUTATIONS: &[Mutation] = &[];
}
