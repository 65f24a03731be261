//! Every server serves requests while no fault is active, and so must recover after each fault.
//!
//! For example, a partition heals at 10 s. It is a violation if server 3 still fails every write
//! from then until 20 s, or if a server that was killed exits when it is restarted.
//!
//! The check looks for *outages*: series of reads, or of writes, that all fail at one server while
//! no fault is active. Reads and writes are tracked apart, so that a server that still serves reads
//! cannot hide that its writes fail.
//!
//! The check cannot accuse a system that recovers within its own bounds. An outage is a violation
//! only if it outlasts both the convergence time and the time for an election, not counting stalls
//! of the referee's machine. A success of the same kind ends the outage, and so does any fault.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_api::NodeId;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::connectivity;
use crate::analysis::faults::{Span, TRIED_NS, ns};
use crate::analysis::ops::{ClientOp, OpIndex, OpOutcome};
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
const FAILURES_MIN: usize = 3;

fn check(timeline: &Timeline) -> GuaranteeResult {
    let bounds = timeline.run.bounds;
    let limit = bounds.convergence.max(bounds.election);
    let outages = Outages::find(timeline, limit);

    let mut violations = failed_starts(timeline);
    violations.extend(outages.violations.into_values());
    let mut result = GuaranteeResult::new(outages.tested_nodes.len(), violations);

    // The run may have ended during an outage, before the outage could exceed the limit.
    let mut ongoing = outages.ongoing.values();
    if let Some(outage) = ongoing.find(|outage| outage.outlasts(timeline, bounds.election)) {
        result.doubt = Some(format!("the last {} failed", outage.describe(timeline)));
    }

    // An outage can exceed the limit only in a period without faults that is longer than the limit.
    let mut had_calm_period = false;
    for (span, state) in connectivity::periods(timeline) {
        let is_calm = state.faults.is_empty();
        had_calm_period |= is_calm && span.len() >= TRIED_NS;
        if !is_calm || span.len() <= ns(limit) {
            result.skipped.push(span);
        }
    }
    result.skipped.extend(timeline.stalls.all());

    if !had_calm_period {
        result.untested_reason = Some("some fault was active throughout the run".to_owned());
    }
    result
}

/// Returns a violation for each server that exited instead of starting on intact files.
fn failed_starts(timeline: &Timeline) -> Vec<Violation> {
    let mut violations = Vec::new();
    for fault in timeline.faults.felt() {
        for failed in fault.failed_starts.iter().filter(|failed| !failed.is_corrupted) {
            let server = timeline.run.server_name(failed.node);
            let text = format!("after {}, {server} {}", fault.kind, failed.describe());
            violations.push(Violation::new("", text, fault.felt(timeline.run_end()), []));
        }
    }
    violations
}

/// The outages of a run.
#[derive(Default)]
struct Outages {
    /// The servers that received a request while no fault was active.
    tested_nodes: BTreeSet<NodeId>,
    /// The outages that no request has ended yet.
    ongoing: BTreeMap<Traffic, Outage>,
    /// The first outage of each traffic that exceeded the limit.
    violations: BTreeMap<Traffic, Violation>,
}

impl Outages {
    /// Follows all completed operations in order, and reports the outages that outlast `limit`.
    fn find(timeline: &Timeline, limit: Duration) -> Self {
        let mut outages = Self::default();
        for (call, op) in timeline.indexed_ops().filter(|(_, op)| op.ended.is_some()) {
            let Some(traffic) = Traffic::of(op) else { continue };
            let span = op.span();

            // A success ends the outage, and so does a request that a fault may have affected.
            let is_calm = op.side == Some(Side::Whole) && timeline.faults.steady(span);
            if is_calm {
                outages.tested_nodes.insert(traffic.node);
            }
            if !is_calm || op.outcome == OpOutcome::Ok {
                outages.ongoing.remove(&traffic);
                continue;
            }

            // A failure continues the outage, unless a fault came and went between two requests.
            let mut outage = match outages.ongoing.remove(&traffic) {
                Some(outage) if timeline.faults.steady(Span { to: span.to, ..outage.span }) => {
                    outage
                }
                _ => Outage { traffic, span, failures: Vec::new() },
            };
            outage.span.to = span.to;
            outage.failures.push(call);

            if outage.outlasts(timeline, limit) {
                outages.violations.entry(traffic).or_insert_with(|| outage.violation(timeline));
            }
            outages.ongoing.insert(traffic, outage);
        }
        outages
    }
}

/// Either the reads or the writes that are sent to one server.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Traffic {
    node: NodeId,
    is_write: bool,
}

impl Traffic {
    /// Returns `None` for an operation that has no server, or is neither a read nor a write.
    fn of(op: &ClientOp) -> Option<Self> {
        if !op.writes() && !op.operation.is_read() {
            return None;
        }
        Some(Self { node: op.node?, is_write: op.writes() })
    }
}

/// Consecutive requests of one traffic that failed while no fault was active.
struct Outage {
    traffic: Traffic,
    /// The period from the first failed request to the end of the last.
    span: Span,
    failures: Vec<OpIndex>,
}

impl Outage {
    /// Returns whether a request failed although it was sent more than `bound` into the outage.
    fn outlasts(&self, timeline: &Timeline, bound: Duration) -> bool {
        let last_sent = self.failures.last().map_or(0, |call| timeline.ops[*call].invoked);
        self.failures.len() >= FAILURES_MIN
            && last_sent > timeline.stalls.after(self.span.from, ns(bound))
    }

    fn violation(&self, timeline: &Timeline) -> Violation {
        let text = format!("{} failed although no fault was active", self.describe(timeline));
        let first_few = self.failures.iter().take(FAILURES_MIN);
        Violation::new("", text, self.span, first_few.chain(self.failures.last()).copied())
    }

    /// Returns a noun phrase with the number of failures, the server and the period.
    fn describe(&self, timeline: &Timeline) -> String {
        let noun = if self.traffic.is_write { "write" } else { "read" };
        let requests = plural(self.failures.len(), noun);
        let server = timeline.run.server_name(self.traffic.node);
        let Span { from, to } = self.span;
        format!("{requests} at {server} from {} to {}", seconds(from), seconds(to))
    }
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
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
