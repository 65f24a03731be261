//! Availability as time without service. Counting requests would hide an outage, because a blocked
//! client sends few of them (coordinated omission).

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
    let requests: Vec<&ClientOp> = timeline
        .ops
        .iter()
        .filter(|op| op.node == Some(node) && op.ended.is_some())
        .filter(|op| op.cause != Some(FailureCause::ResponseDropped))
        .collect();
    let mut times: Vec<u64> =
        requests.iter().filter_map(|op| Some(op.acked()? - op.invoked)).collect();
    times.sort_unstable();
    let slow = SLOW_NS + 2 * times.get(times.len() / 2).unwrap_or(&0);

    let chosen = requests.iter().filter(|op| is_chosen(op));
    let mut served: Vec<u64> = chosen.filter_map(|op| op.acked()).chain([0, u64::MAX]).collect();
    served.sort_unstable();

    let troubled: Vec<&ClientOp> = requests
        .iter()
        .copied()
        .filter(|op| op.acked().is_none() || op.span().len() > slow)
        .collect();
    let outage = |gap: &[u64]| {
        let position = |time: u64| troubled.partition_point(|op| op.invoked < time);
        let within = &troubled[position(gap[0])..position(gap[1])];
        let mut requests = OutcomeCount::default();
        within.iter().filter(|op| is_chosen(op)).for_each(|op| requests.add(op));
        let last = within.iter().map(|op| op.span().to).max()?;
        let span = Span { from: within[0].invoked, to: last.min(gap[1]) };
        (requests.all() > 0 && span.len() >= SHORTEST_NS).then_some(ServerOutage { span, requests })
    };
    served.windows(2).filter_map(outage).collect()
}

/// Returns the periods in which each server was certainly stopped, or served no chosen request.
///
/// All clients of a server may be blocked in requests of another kind. That counts only while the
/// chosen kind fails at some running server, because stale reads work while writes fail.
pub fn of_servers(timeline: &Timeline, is_chosen: fn(&ClientOp) -> bool) -> SpansByNode {
    let found = |node, kind| Vec::from_iter(find(timeline, node, kind).iter().map(|it| it.span));
    let nodes = timeline.run.header.nodes.iter();
    let mut outages = SpansByNode::from_iter(nodes.map(|node| (*node, found(*node, is_chosen))));
    let while_running =
        outages.iter().flat_map(|(node, own)| spans::difference(own, &down(timeline, *node)));
    let anywhere = spans::union(while_running);

    for (node, own) in &mut outages {
        own.extend(spans::intersection(&found(*node, |_| true), &anywhere));
        let stops = timeline.faults.felt().filter(|fault| fault.stops_node(*node));
        own.extend(stops.filter_map(|fault| fault.in_force(timeline.run_end())));
        *own = spans::union(own.drain(..));
    }
    outages
}

/// Returns the outages of a client beside the server `home` that fails over without delay: the
/// periods in which each server had an outage, or was behind a partition.
pub fn with_failover(timeline: &Timeline, home: NodeId, of_servers: &SpansByNode) -> Vec<Span> {
    let mut left = of_servers[&home].clone();
    for (node, outages) in of_servers {
        let useless = [outages.clone(), connectivity::apart(timeline, home, *node)].concat();
        left = spans::intersection(&left, &useless);
    }
    left.retain(|span| span.len() >= SHORTEST_NS);
    left
}

/// Returns the periods in which a server was stopped, or had requests that a stop had caught.
pub fn down(timeline: &Timeline, node: NodeId) -> Vec<Span> {
    let stopped = connectivity::stopped(timeline, node);
    let requests = timeline.ops.iter().filter(|op| op.node == Some(node) && op.ended.is_some());
    let caught =
        requests.map(ClientOp::span).filter(|span| stopped.iter().any(|it| it.touches(*span)));
    spans::union(caught.chain(stopped.iter().copied()))
}
