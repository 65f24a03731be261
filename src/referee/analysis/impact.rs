//! The impact of the faults on applications, in each place: a region, or a side of a partition.
//! This is the table at the top of every report, and `impact` in `report.json`.

use std::collections::BTreeMap;

use quorate_api::NodeId;
use serde::Serialize;

use super::applications::{self, SpansByNode};
use super::availability::is_write;
use super::connectivity::{self, Connectivity};
use super::faults::{RecordedFault, Span, ms};
use super::latency::Quantiles;
use super::ops::ClientOp;
use super::spans::{difference, intersection, total, union};
use super::timeline::Timeline;
use super::{losses, outages};
use crate::run::faults::actions::ActionName;

/// The name of the only place of a run without regions and without sides.
pub const EVERYWHERE: &str = "all servers";
/// The name of the minority in a run in which, at some time, no side had a majority.
pub const NO_MAJORITY: &str = "no majority";
/// A fault with fewer served requests gives the latency only if no fault has this many.
const SAMPLES_MIN: usize = 5;

/// The figures of one place. A figure is `None` if the system or the run cannot provide it.
#[derive(Clone, Debug, Serialize)]
pub struct PlaceImpact {
    pub place: String,
    pub no_writes: Option<Downtime>,
    pub no_reads: Option<Downtime>,
    pub write_latency: Option<LatencyChange>,
    pub read_latency: Option<LatencyChange>,
    pub lost_writes: Option<LostWrites>,
    pub no_leader: Option<Downtime>,
    pub two_leaders: Option<Downtime>,
    pub service_missing: Option<Downtime>,
    pub dead_listed: Option<Downtime>,
}

/// The time in which something was wrong at one or more servers of a place.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Downtime {
    pub total_ms: f64,
    /// The length of the longest uninterrupted period.
    pub longest_ms: f64,
    /// The servers that the longest period affected, if other running servers of the place were
    /// spared. Otherwise this is empty.
    pub only_at: Vec<NodeId>,
}

/// The latency of the requests that were served.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct LatencyChange {
    pub no_fault: Option<Quantiles>,
    /// The requests during the fault with the highest median, which other faults would hide.
    pub in_faults: Option<Quantiles>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct LostWrites {
    pub count: usize,
    /// The number of these writes that a conflict record names as the loser.
    pub in_conflicts: usize,
}

/// A region or a side. Regions keep their servers, but a server may change sides with each fault.
struct Place {
    name: String,
    /// The periods in which each server belonged to the place.
    members: SpansByNode,
}

/// Returns the figures of each place, and the TTL of the applications if the run had any.
pub fn find(timeline: &Timeline) -> (Vec<PlaceImpact>, Option<u64>) {
    let is_read = |op: &ClientOp| op.operation.is_read();
    let stopped = by_node(timeline, |node| outages::down(timeline, node));
    // A server that serves nothing serves no write, even if all its clients are blocked in reads.
    let outages = |is_chosen: fn(&ClientOp) -> bool| {
        let spans = |node| {
            let found = [is_chosen, |_| true].map(|kind| outages::find(timeline, node, kind));
            let stops = timeline.faults.felt().filter(|fault| fault.stops_node(node));
            let stops = stops.filter_map(|fault| fault.in_force(timeline.run_end()));
            union(found.iter().flatten().map(|outage| outage.span).chain(stops))
        };
        timeline.ops.iter().any(is_chosen).then(|| by_node(timeline, spans))
    };
    let no_writes = outages(is_write);
    let no_reads = outages(is_read);
    let lasting = losses::lasting_grants(timeline);
    let applications = applications::find(timeline);
    let has_faults = timeline.faults.felt().next().is_some();

    let figures = |place: Place| {
        let of_applications = |spans: fn(&applications::ApplicationTroubles) -> &SpansByNode| {
            applications.as_ref().map(|all| place.downtime(spans(all), &SpansByNode::new()))
        };
        let here = lasting.iter().filter(|(grant, _)| place.has(grant.node, grant.invoked));
        let lost = here.filter(|(_, is_lost)| *is_lost).map(|(grant, _)| *grant);
        let lost_writes = LostWrites {
            count: lost.clone().count(),
            in_conflicts: lost.filter(|grant| timeline.is_recorded_loser(grant)).count(),
        };
        PlaceImpact {
            no_writes: no_writes.as_ref().map(|outages| place.downtime(outages, &stopped)),
            no_reads: no_reads.as_ref().map(|outages| place.downtime(outages, &stopped)),
            write_latency: place.latency(timeline, is_write),
            read_latency: place.latency(timeline, is_read),
            lost_writes: (!lasting.is_empty()).then_some(lost_writes),
            no_leader: of_applications(|all| &all.no_leader),
            two_leaders: of_applications(|all| &all.two_leaders),
            service_missing: of_applications(|all| &all.service_missing),
            dead_listed: of_applications(|all| &all.dead_listed).filter(|_| has_faults),
            place: place.name,
        }
    };
    let places = places(timeline).into_iter().map(figures).collect();
    (places, applications.map(|all| all.ttl_ms))
}

fn by_node(timeline: &Timeline, spans: impl Fn(NodeId) -> Vec<Span>) -> SpansByNode {
    timeline.run.header.nodes.iter().map(|node| (*node, spans(*node))).collect()
}

/// Returns the regions, or else the sides. A server stays on its side until the next fault
/// begins, so that its recovery counts for the same side.
fn places(timeline: &Timeline) -> Vec<Place> {
    let always = || vec![Span { from: 0, to: u64::MAX }];
    let regions = &timeline.run.header.regions;
    if !regions.is_empty() {
        let members = |servers: &[NodeId]| servers.iter().map(|node| (*node, always())).collect();
        let regions = regions.0.iter();
        return regions
            .map(|it| Place { name: it.name.clone(), members: members(&it.servers) })
            .collect();
    }

    let mut broken = connectivity::periods(timeline);
    broken.retain(|(span, state)| {
        state.is_broken() || state.faults.iter().any(|fault| fault.begin.from == span.from)
    });
    let starts: Vec<u64> = broken.iter().map(|(span, _)| span.from).collect();
    for (at, (span, _)) in broken.iter_mut().enumerate() {
        let from = if at == 0 { 0 } else { span.from };
        *span = Span { from, to: starts.get(at + 1).copied().unwrap_or(u64::MAX) };
    }
    let cut_off = by_node(timeline, |node| {
        union(
            broken.iter().filter(|(_, state)| !state.reaches_majority(node)).map(|(span, _)| *span),
        )
    });
    let others = by_node(timeline, |node| difference(&always(), &cut_off[&node]));
    if [&cut_off, &others].iter().any(|side| side.values().all(Vec::is_empty)) {
        return vec![Place {
            name: EVERYWHERE.to_owned(),
            members: by_node(timeline, |_| always()),
        }];
    }

    let is_minority = broken.iter().map(|(_, state)| state).all(Connectivity::has_majority);
    let name = if is_minority { "minority" } else { NO_MAJORITY };
    vec![
        Place { name: "majority".to_owned(), members: others },
        Place { name: name.to_owned(), members: cut_off },
    ]
}

impl Place {
    fn has(&self, node: Option<NodeId>, at: u64) -> bool {
        let spans = node.and_then(|node| self.members.get(&node));
        spans.is_some_and(|spans| spans.iter().any(|span| (span.from..span.to).contains(&at)))
    }

    /// Adds up the times in which a running server of the place had the trouble, and those in which
    /// all its servers had it. The clients of a stopped server would move to one of its neighbours.
    fn downtime(&self, troubles: &SpansByNode, stopped: &SpansByNode) -> Downtime {
        let running = |node: &NodeId| {
            difference(&self.members[node], stopped.get(node).map_or(&[], Vec::as_slice))
        };
        let own: BTreeMap<NodeId, Vec<Span>> = self
            .members
            .keys()
            .map(|node| (*node, intersection(&troubles[node], &running(node))))
            .collect();
        let anywhere = union(self.members.values().flatten().copied());
        let spared =
            self.members.iter().flat_map(|(node, spans)| difference(spans, &troubles[node]));
        let at_all = difference(&anywhere, &union(spared));
        let periods = union(own.values().flatten().copied().chain(at_all));

        let longest = periods.iter().copied().max_by_key(|span| span.len()).unwrap_or(Span::at(0));
        let covers_half =
            |spans: &[Span]| total(&intersection(spans, &[longest])) * 2 > longest.len();
        let mut only_at: Vec<NodeId> = own.keys().copied().collect();
        only_at.retain(|node| covers_half(&own[node]));
        if self.members.keys().filter(|node| covers_half(&running(node))).count() == only_at.len() {
            only_at.clear();
        }
        Downtime { total_ms: ms(total(&periods)), longest_ms: ms(longest.len()), only_at }
    }

    fn latency(
        &self,
        timeline: &Timeline,
        is_chosen: fn(&ClientOp) -> bool,
    ) -> Option<LatencyChange> {
        let end = timeline.run_end();
        let felt = union(timeline.faults.felt().map(|fault| fault.felt(end)));
        let served = timeline.ops.iter().filter(|op| op.acked().is_some() && is_chosen(op));
        let served: Vec<Span> =
            served.filter(|op| self.has(op.node, op.invoked)).map(ClientOp::span).collect();
        let no_fault = served.iter().filter(|span| !felt.iter().any(|felt| felt.touches(**span)));
        let during = |fault: &RecordedFault| {
            // An orderly restart consists only of its beginning and its end.
            let Span { from, to } = match fault.action {
                ActionName::Terminate => fault.felt(end),
                _ => fault.in_force(end)?,
            };
            let within = served.iter().filter(|span| from <= span.from && span.to <= to);
            Quantiles::of(within.map(|span| span.len()).collect())
        };
        let rank = |it: &Quantiles| (it.count >= SAMPLES_MIN, (it.p50_ms * 1e3) as u64);
        let found = LatencyChange {
            no_fault: Quantiles::of(no_fault.map(|span| span.len()).collect()),
            in_faults: timeline.faults.felt().filter_map(during).max_by_key(rank),
        };
        found.no_fault.or(found.in_faults).map(|_| found)
    }
}
