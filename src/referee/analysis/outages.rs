//! Measures availability as time without service. Counting failed requests would hide an outage,
//! because a blocked client sends few of them (coordinated omission).
//!
//! A request is *troubled* if it failed or was slow. An *outage* of a server is a period between
//! two served requests in which its requests were troubled. For example:
//!
//! ```text
//! writes   served   served   failed   failed   slow.......served   served
//! outage                     |---------------------------------|
//! ```
//!
//! Outages are measured separately for each kind of request, such as writes or reads. The caller
//! *chooses* the kind with a predicate.

use quorate_api::NodeId;

use super::availability::OutcomeCount;
use super::faults::Span;
use super::ops::ClientOp;
use super::spans::SpansByNode;
use super::timeline::Timeline;
use super::{connectivity, spans};
use crate::shared::history::FailureCause;

/// A request that takes longer than this, plus twice the median at its server, has waited for an
/// outage to end.
const SLOW_NS: u64 = 500_000_000;
/// A shorter period is not an outage, because any client would retry past it.
const SHORTEST_NS: u64 = 100_000_000;

/// A period in which a server served no request of some kind.
pub struct ServerOutage {
    pub span: Span,
    /// The outcomes of the requests that failed or were slow.
    pub requests: OutcomeCount,
}

/// Returns the outages of a server, whether or not it was running.
///
/// The time between two served requests of the chosen kind has an outage if a request of that kind
/// was sent in it, and failed or was slow. The outage lasts from the first to the last such request
/// of any kind, because a client that is blocked in a read tries no write.
pub fn find(
    timeline: &Timeline,
    node: NodeId,
    is_chosen: fn(&ClientOp) -> bool,
) -> Vec<ServerOutage> {
    // A response that the referee dropped on purpose is not held against the server.
    let requests: Vec<&ClientOp> = completed_at(timeline, node)
        .filter(|op| op.cause != Some(FailureCause::ResponseDropped))
        .collect();

    let slow_ns = SLOW_NS + 2 * median_latency(&requests);
    let mut troubled = requests.clone();
    troubled.retain(|op| op.acked().is_none() || op.span().len() > slow_ns);

    // The two extra times make gaps before the first and after the last served request.
    let chosen = requests.iter().filter(|op| is_chosen(op));
    let mut served: Vec<u64> = chosen.filter_map(|op| op.acked()).collect();
    served.extend([0, u64::MAX]);
    served.sort_unstable();

    let gaps = served.windows(2).map(|pair| Span { from: pair[0], to: pair[1] });
    gaps.filter_map(|gap| outage_within(gap, &troubled, is_chosen)).collect()
}

/// Returns the outage in a gap between two served requests, if there is one. `troubled` must be
/// sorted by invocation.
fn outage_within(
    gap: Span,
    troubled: &[&ClientOp],
    is_chosen: fn(&ClientOp) -> bool,
) -> Option<ServerOutage> {
    let start = troubled.partition_point(|op| op.invoked < gap.from);
    let end = troubled.partition_point(|op| op.invoked < gap.to);
    let sent_in_gap = &troubled[start..end];

    let mut requests = OutcomeCount::default();
    for op in sent_in_gap.iter().filter(|op| is_chosen(op)) {
        requests.add(op);
    }
    if requests.all() == 0 {
        return None;
    }

    let last_end = sent_in_gap.iter().map(|op| op.span().to).max()?;
    let span = Span { from: sent_in_gap[0].invoked, to: last_end.min(gap.to) };
    if span.len() >= SHORTEST_NS { Some(ServerOutage { span, requests }) } else { None }
}

/// Returns the median latency of the served requests in nanoseconds, or 0 if there are none.
fn median_latency(requests: &[&ClientOp]) -> u64 {
    let mut latencies: Vec<u64> =
        requests.iter().filter_map(|op| Some(op.acked()? - op.invoked)).collect();
    latencies.sort_unstable();
    latencies.get(latencies.len() / 2).copied().unwrap_or(0)
}

/// Returns the periods in which each server was certainly stopped, or served no chosen request.
pub fn of_servers(timeline: &Timeline, is_chosen: fn(&ClientOp) -> bool) -> SpansByNode {
    let mut outages = SpansByNode::new();
    let mut while_running = Vec::new();
    for &node in &timeline.run.header.nodes {
        let own = outage_spans(timeline, node, is_chosen);
        while_running.extend(spans::difference(&own, &down(timeline, node)));
        outages.insert(node, own);
    }
    let at_any_running_server = spans::union(while_running);

    for (&node, own) in &mut outages {
        // All clients of a server may be blocked in requests of another kind. That counts only
        // while the chosen kind fails at some running server, because stale reads work while writes
        // fail.
        let of_any_kind = outage_spans(timeline, node, |_| true);
        own.extend(spans::intersection(&of_any_kind, &at_any_running_server));

        let stops = timeline.faults.felt().filter(|fault| fault.stops_node(node));
        own.extend(stops.filter_map(|fault| fault.in_force(timeline.run_end())));
        *own = spans::union(own.drain(..));
    }
    outages
}

fn outage_spans(timeline: &Timeline, node: NodeId, is_chosen: fn(&ClientOp) -> bool) -> Vec<Span> {
    find(timeline, node, is_chosen).iter().map(|outage| outage.span).collect()
}

/// Returns the outages of a client beside the server `home` that fails over without delay: the
/// periods in which each server had an outage, or was behind a partition.
pub fn with_failover(timeline: &Timeline, home: NodeId, of_servers: &SpansByNode) -> Vec<Span> {
    let mut unserved = of_servers[&home].clone();
    for (node, outages) in of_servers {
        let unusable = [outages.clone(), connectivity::apart(timeline, home, *node)].concat();
        unserved = spans::intersection(&unserved, &unusable);
    }

    unserved.retain(|span| span.len() >= SHORTEST_NS);
    unserved
}

/// Returns the periods in which a server may have been stopped, extended by the requests that were
/// in flight during a stop.
pub fn down(timeline: &Timeline, node: NodeId) -> Vec<Span> {
    let stopped = connectivity::stopped(timeline, node);
    let caught = completed_at(timeline, node)
        .map(ClientOp::span)
        .filter(|request| stopped.iter().any(|stop| stop.touches(*request)));
    spans::union(caught.chain(stopped.iter().copied()))
}

/// Returns the requests to a server, except those that were still pending when the run ended.
fn completed_at<'t>(
    timeline: &'t Timeline,
    node: NodeId,
) -> impl Iterator<Item = &'t ClientOp<'t>> {
    timeline.ops.iter().filter(move |op| op.node == Some(node) && op.ended.is_some())
}
