//! Every node serves requests while no fault is active, and so must recover after each fault.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::connectivity;
use crate::analysis::faults::{Span, TRIED_NS, ns};
use crate::analysis::ops::{OpIndex, OpOutcome};
use crate::analysis::timeline::Timeline;
use crate::analysis::words::{plural, seconds};
use crate::shared::history::Side;

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::ServesAgain,
    title: "Every server recovers after a fault",
    rule: "Every server that was killed starts again. While no fault is active, no server fails \
        all its writes or all its reads for longer than the convergence time (five seconds by \
        default) or the time allowed for an election, whichever is longer.",
    case: ("server", "servers"),
    applies: |_| true,
    guaranteed: |guarantees| {
        (guarantees.majority && !guarantees.leader_only) || guarantees.available
    },
    check,
};

/// Minimum number of failed requests that counts as an outage. Fewer may be bad luck.
const CALLS_MIN: usize = 3;

/// Consecutive reads, or consecutive writes, that failed at one node while no fault was active.
struct Outage {
    span: Span,
    calls: Vec<OpIndex>,
}

fn check(timeline: &Timeline) -> GuaranteeResult {
    let bounds = timeline.run.bounds;
    let limit = bounds.convergence.max(bounds.election);
    let lasts = |outage: &Outage, bound| {
        let last = outage.calls.last().map_or(0, |call| timeline.ops[*call].invoked);
        outage.calls.len() >= CALLS_MIN && last > timeline.stalls.after(outage.span.from, ns(bound))
    };
    // Keyed by node, and by whether the operations are writes.
    let mut open: BTreeMap<(NodeId, bool), Outage> = BTreeMap::new();
    let mut called = BTreeSet::new();
    let mut found = BTreeMap::new();
    for (call, op) in timeline.indexed_ops().filter(|(_, op)| op.ended.is_some()) {
        let node = match op.node {
            Some(node) if op.writes() || op.operation.is_read() => node,
            _ => continue,
        };
        let id = (node, op.writes());
        let span = op.span();
        let is_calm = op.side == Some(Side::Whole) && timeline.faults.steady(span);
        called.extend(is_calm.then_some(node));
        let before = open
            .remove(&id)
            .filter(|outage| timeline.faults.steady(Span { to: span.to, ..outage.span }));
        if !is_calm || op.outcome == OpOutcome::Ok {
            continue;
        }
        let mut outage = before.unwrap_or(Outage { span, calls: Vec::new() });
        outage.span.to = span.to;
        outage.calls.push(call);
        if lasts(&outage, limit) {
            found.entry(id).or_insert_with(|| {
                let text = format!(
                    "{} failed although no fault was active",
                    describe(timeline, id, &outage)
                );
                Violation::new(
                    "",
                    text,
                    outage.span,
                    outage.calls.iter().copied().take(CALLS_MIN).chain([call]),
                )
            });
        }
        open.insert(id, outage);
    }
    let violations = failed_starts(timeline).chain(found.into_values());
    let mut result = GuaranteeResult::new(called.len(), violations.collect());
    let periods = connectivity::periods(timeline);
    if periods.iter().all(|(span, state)| !state.faults.is_empty() || span.len() < TRIED_NS) {
        result.untested_reason = Some("some fault was active throughout the run".to_owned());
    }

    // No outage can exceed the limit in a period that is shorter than the limit.
    let skipped =
        periods.iter().filter(|(span, state)| !state.faults.is_empty() || span.len() <= ns(limit));
    result.skipped = skipped.map(|(span, _)| *span).collect();
    result.skipped.extend(timeline.stalls.all());

    let at_end = open.iter().find(|(_, outage)| lasts(outage, bounds.election));
    result.doubt =
        at_end.map(|(id, outage)| format!("the last {} failed", describe(timeline, *id, outage)));
    result
}

/// Returns a violation for each server that exited instead of starting on intact files.
fn failed_starts(timeline: &Timeline) -> impl Iterator<Item = Violation> {
    timeline.faults.felt().flat_map(|fault| {
        fault.failed_starts.iter().filter(|failed| !failed.is_corrupted).map(|failed| {
            let server = timeline.run.server_name(failed.node);
            let text = format!("after {}, {server} {}", fault.kind, failed.describe());
            Violation::new("", text, fault.felt(timeline.run_end()), [])
        })
    })
}

fn describe(timeline: &Timeline, (node, writes): (NodeId, bool), outage: &Outage) -> String {
    let calls = plural(outage.calls.len(), if writes { "write" } else { "read" });
    let server = timeline.run.server_name(node);
    format!("{calls} at {server} from {} to {}", seconds(outage.span.from), seconds(outage.span.to))
}

#[cfg(test)]
pub mod tests {
    use crate::analysis::faults::Span;
    use crate::analysis::timeline::Timeline;
    use crate::guarantees::entry_edits::whereis;
    use crate::guarantees::mutations::{Edit, Mutation, SECOND};
    use crate::shared::history::{EventKind, FailedStart, Operation};

    /// Adds one rejected read per second at one node, for `seconds` seconds after the run.
    fn reject(real: &Timeline, edit: &mut Edit, seconds: u64) -> Option<String> {
        let node = *edit.pick(&real.run.header.nodes)?;
        for second in 0..=seconds {
            edit.call(real.run_end() + second * SECOND, node, whereis("job-1", None));
            edit.events.last_mut()?.kind = EventKind::Fail;
        }
        Some(String::new())
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected(
            "cp,ap",
            "one server rejects all reads for six seconds",
            |real, edit| reject(real, edit, 6),
        ),
        Mutation::detected("cp,ap", "a server exits when it is restarted", |_, edit| {
            let last_end =
                edit.events.iter_mut().rev().find_map(|event| match &mut event.operation {
                    Operation::Fault(fault) if !fault.begins => Some(fault),
                    _ => None,
                })?;
            let last_message = "its data is damaged".to_owned();
            last_end.failed_starts.push(FailedStart { node: 1, is_corrupted: false, last_message });
            Some(String::new())
        }),
        Mutation::unknown(
            "cp",
            "a server rejects the last reads for three seconds",
            |real, edit| reject(real, edit, 3),
        ),
        Mutation::harmless(
            "cp",
            "no server responds in the second after the last heal",
            |real, edit| {
                let healed = real.faults.last_heal()?;
                let calls =
                    real.ops.iter().filter(|op| (healed..healed + SECOND).contains(&op.invoked));
                calls.for_each(|op| edit.remove_response(op, EventKind::Info));
                Some(String::new())
            },
        ),
        Mutation::harmless(
            "cp,ap",
            "one server rejects all reads while the machine stalls",
            |real, edit| {
                edit.stall(Span { from: real.run_end(), to: real.run_end() + 5 * SECOND });
                reject(real, edit, 6)
            },
        ),
    ];
}
