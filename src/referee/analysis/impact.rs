//! The impact of the faults on applications, in each place: a region, or a side of a partition.
//! This is `impact` and `lock` in `report.json`.

use std::collections::BTreeMap;

use quorate_api::NodeId;
use serde::Serialize;

use super::applications::{ApplicationLog, ListErrors};
use super::availability::is_write;
use super::connectivity::{self, Connectivity};
use super::faults::{RecordedFault, Span, ms};
use super::latency::Quantiles;
use super::ops::ClientOp;
use super::spans::{SpansByNode, difference, intersection, total, union};
use super::timeline::Timeline;
use super::{coverage, losses, outages};
use crate::shared::faults::actions::ActionName;
use crate::shared::history::Operation;
use crate::shared::noticed::RequestKind;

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
    /// For a client that fails over to any server that it reaches: an application, if there is one.
    pub write_outage: Option<Downtime>,
    pub read_outage: Option<Downtime>,
    /// For a client that stays with its server while that server runs.
    pub no_writes: Option<Downtime>,
    pub no_reads: Option<Downtime>,
    pub write_latency: Option<LatencyChange>,
    pub register_latency: Option<LatencyChange>,
    pub join_latency: Option<LatencyChange>,
    pub read_latency: Option<LatencyChange>,
    pub lost_writes: Option<LostWrites>,
    /// An application's list had lost a running instance, even one behind a partition.
    pub service_missing: Option<Downtime>,
    pub reachable_service_missing: Option<Downtime>,
    pub new_service_invisible: Option<Downtime>,
    pub dead_listed: Option<Downtime>,
}

/// The figures of the applications' locks, each for the lock that fared worst.
#[derive(Clone, Debug, Serialize)]
pub struct LockImpact {
    pub vacant: Downtime,
    pub held_twice: Downtime,
}

impl LockImpact {
    pub(crate) fn of(timeline: &Timeline, log: &ApplicationLog) -> Self {
        Self {
            vacant: Downtime::worst(log.locks_vacant(timeline)),
            held_twice: Downtime::worst(log.locks_held_twice(timeline)),
        }
    }
}

/// The time in which something was wrong at one or more servers of a place.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Downtime {
    pub total_ms: f64,
    /// The length of the longest uninterrupted period. A client's period counts in full for the
    /// side on which it spent most of that time.
    pub longest_ms: f64,
    /// The time of the run at which that period began.
    pub longest_from_ms: f64,
    /// The servers that the longest period affected, if other running servers of the place were
    /// spared. Otherwise this is empty.
    pub only_at: Vec<NodeId>,
}

impl Downtime {
    fn worst(all: impl Iterator<Item = Vec<Span>>) -> Self {
        let worst = all.max_by_key(|periods| periods.iter().map(|span| span.len()).max());
        let periods = worst.unwrap_or_default();
        Self::of(&periods, longest(&periods))
    }

    fn of(periods: &[Span], longest: Span) -> Self {
        Self {
            total_ms: ms(total(periods)),
            longest_ms: ms(longest.len()),
            longest_from_ms: ms(longest.from),
            only_at: Vec::new(),
        }
    }
}

fn longest(periods: &[Span]) -> Span {
    periods.iter().copied().max_by_key(|span| span.len()).unwrap_or(Span::at(0))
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

/// Returns the figures of each place.
pub fn find(timeline: &Timeline, applications: Option<&ApplicationLog>) -> Vec<PlaceImpact> {
    let is_read = |op: &ClientOp| op.operation.is_read();
    let is_grant =
        |op: &ClientOp| is_write(op) && matches!(op.operation, Operation::Register { .. });
    let is_join = |op: &ClientOp| is_write(op) && matches!(op.operation, Operation::Join { .. });
    let stopped = by_node(timeline, |node| outages::down(timeline, node));
    let [no_writes, no_reads] = [is_write, is_read].map(|is_chosen: fn(&ClientOp) -> bool| {
        timeline.ops.iter().any(is_chosen).then(|| outages::of_servers(timeline, is_chosen))
    });
    let lasting = losses::lasting_grants(timeline);
    let lists = applications.map(|log| by_node(timeline, |node| log.list_errors(timeline, node)));
    let lists_in_faults = timeline.faults.felt().next().and(lists.as_ref());

    // A key that nobody could read at the end may be lost too, so "never" would not be known.
    let has_read_all = coverage::unread_at_end(timeline).is_empty();

    let figures = |place: Place| {
        let of_clients =
            |spans: &dyn Fn(NodeId) -> Vec<Span>| place.client_downtime(&by_node(timeline, spans));
        let with_failover =
            |request, of_servers: &Option<SpansByNode>| match (applications, of_servers) {
                (Some(log), _) => Some(of_clients(&|home| log.blocked(request, home))),
                (None, Some(all)) => {
                    Some(of_clients(&|home| outages::with_failover(timeline, home, all)))
                }
                (None, None) => None,
            };
        let of_lists = |lists: Option<&BTreeMap<_, _>>, spans: fn(&ListErrors) -> &[Span]| {
            lists.map(|all| of_clients(&|home| spans(&all[&home]).to_vec()))
        };
        let here = lasting.iter().filter(|(grant, _)| place.has(grant.node, grant.invoked));
        let lost = here.filter(|(_, is_lost)| *is_lost).map(|(grant, _)| *grant);
        let lost_writes = LostWrites {
            count: lost.clone().count(),
            in_conflicts: lost.filter(|grant| timeline.is_recorded_loser(grant)).count(),
        };
        let knows_losses = lost_writes.count > 0 || (has_read_all && !lasting.is_empty());
        PlaceImpact {
            write_outage: with_failover(RequestKind::Write, &no_writes),
            read_outage: with_failover(RequestKind::Read, &no_reads),
            no_writes: no_writes.as_ref().map(|outages| place.downtime(outages, &stopped)),
            no_reads: no_reads.as_ref().map(|outages| place.downtime(outages, &stopped)),
            write_latency: place.latency(timeline, is_write),
            register_latency: place.latency(timeline, is_grant),
            join_latency: place.latency(timeline, is_join),
            read_latency: place.latency(timeline, is_read),
            lost_writes: knows_losses.then_some(lost_writes),
            service_missing: of_lists(lists.as_ref(), |errors| &errors.missing),
            reachable_service_missing: of_lists(lists.as_ref(), |errors| &errors.reachable_missing),
            new_service_invisible: of_lists(lists_in_faults, |errors| &errors.new_invisible),
            dead_listed: of_lists(lists_in_faults, |errors| &errors.dead_listed),
            place: place.name,
        }
    };
    places(timeline).into_iter().map(figures).collect()
}

fn by_node<T>(timeline: &Timeline, value: impl Fn(NodeId) -> T) -> BTreeMap<NodeId, T> {
    timeline.run.header.nodes.iter().map(|node| (*node, value(*node))).collect()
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

    /// Adds up the times in which a client of the place had the trouble, even while its server was
    /// stopped. The longest period is one trouble of one client, and never a chain of several.
    fn client_downtime(&self, troubles: &SpansByNode) -> Downtime {
        let own = while_present(troubles, &self.members);
        let periods = union(own.values().flatten().copied());

        // The next fault can move a client to the other side, which does not end its trouble.
        let mut candidates = Vec::new();
        for (node, present) in &self.members {
            for trouble in troubles[node].iter().copied() {
                if covers_half(present, trouble) {
                    candidates.push(trouble);
                } else {
                    candidates.extend(intersection(present, &[trouble]));
                }
            }
        }

        let longest = longest(&candidates);
        Downtime {
            only_at: only_at(longest, &own, &self.members),
            ..Downtime::of(&periods, longest)
        }
    }

    /// Adds up the times in which a running server of the place had the trouble, and those in which
    /// all its servers had it. The clients of a stopped server would move to one of its neighbours.
    fn downtime(&self, troubles: &SpansByNode, stopped: &SpansByNode) -> Downtime {
        let members = self.members.iter();
        let running: SpansByNode =
            members.map(|(node, spans)| (*node, difference(spans, &stopped[node]))).collect();
        let own = while_present(troubles, &running);
        let anywhere = union(self.members.values().flatten().copied());
        let spared =
            self.members.iter().flat_map(|(node, spans)| difference(spans, &troubles[node]));
        let at_all = difference(&anywhere, &union(spared));
        let periods = union(own.values().flatten().copied().chain(at_all));

        let longest = longest(&periods);
        Downtime { only_at: only_at(longest, &own, &running), ..Downtime::of(&periods, longest) }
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

fn while_present(troubles: &SpansByNode, present: &SpansByNode) -> SpansByNode {
    present.iter().map(|(node, spans)| (*node, intersection(&troubles[node], spans))).collect()
}

/// Returns the servers that had a trouble for most of a period, unless all present servers had it.
fn only_at(period: Span, troubles: &SpansByNode, present: &SpansByNode) -> Vec<NodeId> {
    let mut affected: Vec<NodeId> = troubles.keys().copied().collect();
    affected.retain(|node| covers_half(&troubles[node], period));

    let all = present.values().filter(|spans| covers_half(spans, period)).count();
    if affected.len() == all { Vec::new() } else { affected }
}

fn covers_half(spans: &[Span], period: Span) -> bool {
    total(&intersection(spans, &[period])) * 2 > period.len()
}
