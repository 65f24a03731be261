//! The small side of a cut acknowledges no write.

use super::{Judgement, Promise, Violation};
use crate::analysis::faults::{RecordedFault, TRIED_NS};
use crate::analysis::ops::OpOutcome;
use crate::analysis::timeline::Timeline;
use crate::analysis::words::seconds;
use crate::run::history::Side;

pub const PROMISE: Promise = Promise {
    id: "minority-refuses",
    title: "The small side acknowledges no write",
    rule: "A server that reaches no majority answers no write, from the moment when the cut is in force until the heal begins.",
    case: ("write on a small side", "writes on a small side"),
    applies: |run| run.promises.majority,
    promised: |promises| promises.majority,
    judge,
};

fn judge(timeline: &Timeline) -> Judgement {
    let (mut judgement, mut refused, mut unknown) = (Judgement::default(), 0, 0);
    for (call, op) in timeline.ops.iter().enumerate() {
        // While a fault begins or ends, a node may be on either side.
        if op.side != Some(Side::Minority) || !op.writes() || !timeline.faults.steady(op.span()) {
            continue;
        }
        refused += usize::from(op.outcome == OpOutcome::Fail);
        unknown += usize::from(op.outcome == OpOutcome::Info);
        judgement.add(op.acked().map(|acked| {
            let text = format!("{} answered at {} without a majority: {}", op.server(), seconds(acked), op.describe());
            Violation::of_call(timeline, call, text, [])
        }));
    }
    judgement.note = (judgement.cases > 0).then(|| format!("{refused} refused, {unknown} with an unknown outcome"));
    if !timeline.faults.all.iter().any(|fault| leaves_minority(timeline, fault)) {
        judgement.no_occasion = Some("no cut left a server without a majority for a second".to_owned());
    }
    judgement
}

/// Returns whether the fault left a node without a majority long enough for a write to be tried.
fn leaves_minority(timeline: &Timeline, fault: &RecordedFault) -> bool {
    let nodes = &timeline.run.header.nodes;
    timeline.faults.is_steady_for(fault, TRIED_NS)
        && nodes.iter().any(|node| {
            let open = |peer: &u64| !fault.cut.contains(&(*node, *peer)) && !fault.cut.contains(&(*peer, *node));
            nodes.iter().filter(|peer| *peer == node || open(peer)).count() * 2 <= nodes.len()
        })
}

#[cfg(test)]
pub mod tests {
    use crate::promises::mutations::Mutation;

    pub const MUTATIONS: &[Mutation] = &[];
}
