//! The time series of one run that the page draws: leaders, outages, latency and divergence.
//!
//! *Divergence* is how much the local states (the *views*) of the nodes differ from each other.

use quorate_api::NodeId;
use serde::Serialize;

use super::arrays::serialize_as_array;
use super::findings::Findings;
use crate::analysis::availability::OutcomeCount;
use crate::analysis::convergence::Point;
use crate::analysis::faults::{Span, ms};
use crate::analysis::latency::{self, Quantiles};
use crate::analysis::ops::ClientOp;
use crate::analysis::timeline::Timeline;
use crate::analysis::{connectivity, member_lists, outages, spans};

/// An outage or a gap between views is drawn only if it lasts longer than this.
const DRAWN_MIN_NS: u64 = 400_000_000;
/// A divergence that changes more often than this is downsampled.
const STEPS_MAX: usize = 1_500;

/// A period in which a node reported itself as the leader in every view. An overlap of two periods
/// therefore means that two nodes did so at the same time.
pub(super) struct Leadership {
    node: NodeId,
    from_ms: f64,
    to_ms: f64,
}

serialize_as_array!(Leadership: node, from_ms, to_ms);

/// Returns the leaderships of all nodes, in the order in which they began.
pub(super) fn leaders(timeline: &Timeline) -> Vec<Leadership> {
    let mut leaders = Vec::new();
    for &node in &timeline.run.header.nodes {
        for views in member_lists::unbroken_views(timeline, node) {
            for span in member_lists::spans_where(&views, |seen| seen.view.leader == Some(node)) {
                leaders.push(Leadership { node, from_ms: ms(span.from), to_ms: ms(span.to) });
            }
        }
    }
    leaders.sort_by(|one, other| one.from_ms.total_cmp(&other.from_ms));
    leaders
}

/// An outage of a node that was running, in milliseconds of the run.
#[derive(Serialize)]
pub(super) struct Silence {
    from: f64,
    to: f64,
    /// A summary of how the requests failed.
    calls: String,
}

/// Returns the periods in which a running node served none of the chosen requests.
pub(super) fn silences(
    timeline: &Timeline,
    node: NodeId,
    is_chosen: fn(&ClientOp) -> bool,
) -> Vec<Silence> {
    let stopped = connectivity::stopped(timeline, node);
    let mut silences = Vec::new();
    for outage in outages::find(timeline, node, is_chosen) {
        for span in spans::difference(&[outage.span], &stopped) {
            if span.len() > DRAWN_MIN_NS {
                let calls = describe_failures(outage.requests);
                silences.push(Silence { from: ms(span.from), to: ms(span.to), calls });
            }
        }
    }
    silences
}

/// Summarises the requests of an outage, as in "535 rejected, 16 unknown".
fn describe_failures(requests: OutcomeCount) -> String {
    let outcomes = [
        (requests.responded, "slow"),
        (requests.rejected, "rejected"),
        (requests.unknown, "unknown"),
        (requests.no_response, "no response"),
    ];
    let mut parts = Vec::new();
    for (count, outcome) in outcomes {
        if count > 0 {
            parts.push(format!("{count} {outcome}"));
        }
    }
    parts.join(", ")
}

/// A period in which a node was running, but the referee got no view of it. The page marks such a
/// gap, which would otherwise look as if a name had no owner.
pub(super) struct ViewGap {
    from_ms: f64,
    to_ms: f64,
}

serialize_as_array!(ViewGap: from_ms, to_ms);

pub(super) fn view_gaps(timeline: &Timeline, node: NodeId) -> Vec<ViewGap> {
    let views: Vec<_> = timeline.views.iter().filter(|seen| seen.node == node).collect();
    let gaps: Vec<Span> = views
        .windows(2)
        .map(|pair| Span { from: pair[0].at, to: pair[1].at })
        .filter(|gap| gap.len() > member_lists::GAP_NS)
        .collect();

    let while_running = spans::difference(&gaps, &connectivity::stopped(timeline, node));
    while_running
        .iter()
        .filter(|gap| gap.len() > DRAWN_MIN_NS)
        .map(|gap| ViewGap { from_ms: ms(gap.from), to_ms: ms(gap.to) })
        .collect()
}

/// The latency of the requests that were served in one second.
pub(super) struct LatencyPoint {
    p50_ms: f64,
    p99_ms: f64,
    max_ms: f64,
}

serialize_as_array!(LatencyPoint: p50_ms, p99_ms, max_ms);

/// Returns an entry for each second of the run, which is `None` if no request was served in it.
pub(super) fn latencies(timeline: &Timeline) -> Vec<Option<LatencyPoint>> {
    let point = |Quantiles { p50_ms, p99_ms, max_ms, .. }| LatencyPoint { p50_ms, p99_ms, max_ms };
    latency::by_second(timeline).into_iter().map(|second| second.map(point)).collect()
}

/// The divergence from `at_ms` until the next step.
#[derive(Clone, Copy)]
pub(super) struct DivergenceStep {
    at_ms: f64,
    distinct_views: usize,
    differing_keys: usize,
}

serialize_as_array!(DivergenceStep: at_ms, distinct_views, differing_keys);

impl DivergenceStep {
    fn of(point: &Point) -> Self {
        let Point { at_ms, distinct_views, differing_keys, .. } = *point;
        Self { at_ms, distinct_views, differing_keys }
    }

    /// Returns a key by which a worse divergence compares greater.
    fn severity(&self) -> (usize, usize) {
        (self.distinct_views, self.differing_keys)
    }
}

pub(super) fn divergence(found: &Findings) -> Vec<DivergenceStep> {
    let points = &found.convergence.divergence;
    let mut changes: Vec<_> = points.iter().map(DivergenceStep::of).collect();
    changes.dedup_by_key(|step| step.severity());

    // Downsampling keeps the worst step of each chunk, so that it hides no peak.
    let chunk_len = changes.len().div_ceil(STEPS_MAX).max(1);
    let mut steps = Vec::new();
    for chunk in changes.chunks(chunk_len) {
        steps.extend(chunk.iter().copied().max_by_key(DivergenceStep::severity));
    }

    // The line has to reach the last observation, even if nothing changed there.
    steps.extend(points.last().map(DivergenceStep::of));
    steps
}

/// The end of a fault, and the time that the nodes then took to converge.
pub(super) struct HealMark {
    at_ms: f64,
    /// `None` if the nodes never converged.
    agreed_after_ms: Option<f64>,
}

serialize_as_array!(HealMark: at_ms, agreed_after_ms);

pub(super) fn heals(found: &Findings) -> Vec<HealMark> {
    let heals = found.convergence.heals.iter();
    heals
        .map(|heal| HealMark { at_ms: heal.at_ms, agreed_after_ms: heal.agreed_after_ms })
        .collect()
}
