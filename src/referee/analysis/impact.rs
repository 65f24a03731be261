//! Computes the impact of the faults on applications, which is `impact` and `lock` in
//! `report.json`.
//!
//! The impact depends on where an application runs, so the figures are given for each *place*: a
//! region if the run has regions, and otherwise the majority or the minority side of the
//! partitions.
//!
//! A *trouble* is a period in which something was wrong at one server: writes failed, for example,
//! or a list of services was out of date. The *downtime* of a place combines the troubles of its
//! servers. If writes fail at server 1 from 10 s to 14 s and at server 2 from 12 s to 15 s, a place
//! with both servers has a downtime of 5 s.

use std::collections::BTreeMap;

use quorate_api::NodeId;
use serde::Serialize;

use super::applications::{ApplicationLog, ListErrors};
use super::availability::is_write;
use super::connectivity::{self, Connectivity};
use super::faults::{RecordedFault, Span, ms};
use super::grants::AckedGrant;
use super::latency::Quantiles;
use super::ops::ClientOp;
use super::spans::{SpansByNode, complement, difference, intersection, total, union};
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
    /// Returns the downtime of the lock with the longest single period.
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

/// The acknowledged registrations and joins that no server has at the end.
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
    let troubles = RunTroubles::of(timeline, applications);
    places(timeline).into_iter().map(|place| troubles.impact_on(place)).collect()
}

/// The troubles of all servers, which are computed once and then divided among the places.
struct RunTroubles<'t> {
    timeline: &'t Timeline<'t>,
    applications: Option<&'t ApplicationLog<'t>>,
    stopped: SpansByNode,
    /// The outages of each server. `None` if the run has no request of that kind.
    no_writes: Option<SpansByNode>,
    no_reads: Option<SpansByNode>,
    /// The errors in the list of services beside each server. `None` without applications.
    list_errors: Option<BTreeMap<NodeId, ListErrors>>,
    /// The grants that must exist at the end, each with whether it is lost.
    lasting_grants: Vec<(&'t AckedGrant<'t>, bool)>,
    /// False if some key could not be read at the end.
    has_read_all: bool,
}

impl<'t> RunTroubles<'t> {
    fn of(timeline: &'t Timeline<'t>, applications: Option<&'t ApplicationLog<'t>>) -> Self {
        Self {
            timeline,
            applications,
            stopped: by_node(timeline, |node| outages::down(timeline, node)),
            no_writes: outages_if_requested(timeline, is_write),
            no_reads: outages_if_requested(timeline, is_read),
            list_errors: applications
                .map(|log| by_node(timeline, |node| log.list_errors(timeline, node))),
            lasting_grants: losses::lasting_grants(timeline),
            has_read_all: coverage::unread_at_end(timeline).is_empty(),
        }
    }

    fn impact_on(&self, place: Place) -> PlaceImpact {
        let timeline = self.timeline;

        // Two of the figures about the list of services are given only for a run with faults.
        let mut new_service_invisible = None;
        let mut dead_listed = None;
        if timeline.faults.felt().next().is_some() {
            new_service_invisible = self.list_downtime(&place, |errors| &errors.new_invisible);
            dead_listed = self.list_downtime(&place, |errors| &errors.dead_listed);
        }

        PlaceImpact {
            write_outage: self.downtime_with_failover(&place, RequestKind::Write),
            read_outage: self.downtime_with_failover(&place, RequestKind::Read),
            no_writes: self.downtime_without_failover(&place, RequestKind::Write),
            no_reads: self.downtime_without_failover(&place, RequestKind::Read),

            write_latency: place.latency(timeline, is_write),
            register_latency: place.latency(timeline, is_registration),
            join_latency: place.latency(timeline, is_join),
            read_latency: place.latency(timeline, is_read),

            lost_writes: self.lost_writes(&place),
            service_missing: self.list_downtime(&place, |errors| &errors.missing),
            reachable_service_missing: self
                .list_downtime(&place, |errors| &errors.reachable_missing),
            new_service_invisible,
            dead_listed,
            place: place.name,
        }
    }

    fn downtime_with_failover(&self, place: &Place, request: RequestKind) -> Option<Downtime> {
        // Applications really fail over. Without them, the servers' outages give an estimate.
        let timeline = self.timeline;
        let troubles = match self.applications {
            Some(log) => by_node(timeline, |home| log.blocked(request, home)),
            None => {
                let of_servers = self.server_outages(request)?;
                by_node(timeline, |home| outages::with_failover(timeline, home, of_servers))
            }
        };
        Some(place.client_downtime(&troubles))
    }

    fn downtime_without_failover(&self, place: &Place, request: RequestKind) -> Option<Downtime> {
        Some(place.downtime(self.server_outages(request)?, &self.stopped))
    }

    fn server_outages(&self, request: RequestKind) -> Option<&SpansByNode> {
        match request {
            RequestKind::Write => self.no_writes.as_ref(),
            RequestKind::Read => self.no_reads.as_ref(),
        }
    }

    /// Returns the downtime for one kind of error in the lists of services.
    fn list_downtime(&self, place: &Place, select: fn(&ListErrors) -> &[Span]) -> Option<Downtime> {
        let errors = self.list_errors.as_ref()?;
        let troubles = by_node(self.timeline, |home| select(&errors[&home]).to_vec());
        Some(place.client_downtime(&troubles))
    }

    /// Counts the lost writes that the place had acknowledged. Returns `None` if the run cannot
    /// tell.
    fn lost_writes(&self, place: &Place) -> Option<LostWrites> {
        let mut lost = LostWrites { count: 0, in_conflicts: 0 };
        for &(grant, is_lost) in &self.lasting_grants {
            if is_lost && place.has(grant.node, grant.invoked) {
                lost.count += 1;
                if self.timeline.is_recorded_loser(grant) {
                    lost.in_conflicts += 1;
                }
            }
        }

        // A count of zero needs evidence: a key that nobody could read at the end may be lost too.
        let has_checked_all = self.has_read_all && !self.lasting_grants.is_empty();
        if lost.count > 0 || has_checked_all { Some(lost) } else { None }
    }
}

fn outages_if_requested(
    timeline: &Timeline,
    is_chosen: fn(&ClientOp) -> bool,
) -> Option<SpansByNode> {
    if !timeline.ops.iter().any(is_chosen) {
        return None;
    }
    Some(outages::of_servers(timeline, is_chosen))
}

fn is_read(op: &ClientOp) -> bool {
    op.operation.is_read()
}

fn is_registration(op: &ClientOp) -> bool {
    is_write(op) && matches!(op.operation, Operation::Register { .. })
}

fn is_join(op: &ClientOp) -> bool {
    is_write(op) && matches!(op.operation, Operation::Join { .. })
}

fn by_node<T>(timeline: &Timeline, value: impl Fn(NodeId) -> T) -> BTreeMap<NodeId, T> {
    timeline.run.header.nodes.iter().map(|node| (*node, value(*node))).collect()
}

/// Returns the regions, or else the sides.
fn places(timeline: &Timeline) -> Vec<Place> {
    let regions = &timeline.run.header.regions;
    if regions.is_empty() {
        return sides(timeline);
    }
    regions.0.iter().map(|region| Place::fixed(&region.name, &region.servers)).collect()
}

/// Returns the majority and the minority, or a single place if one of them never had a server.
fn sides(timeline: &Timeline) -> Vec<Place> {
    let periods = periods_with_recovery(timeline);
    let minority = by_node(timeline, |node| {
        let cut_off = periods.iter().filter(|(_, state)| !state.reaches_majority(node));
        union(cut_off.map(|(span, _)| *span))
    });
    let majority = by_node(timeline, |node| complement(&minority[&node]));

    if minority.values().all(Vec::is_empty) || majority.values().all(Vec::is_empty) {
        return vec![Place::fixed(EVERYWHERE, &timeline.run.header.nodes)];
    }

    let always_has_majority = periods.iter().all(|(_, state)| state.has_majority());
    let minority_name = if always_has_majority { "minority" } else { NO_MAJORITY };
    vec![
        Place { name: "majority".to_owned(), members: majority },
        Place { name: minority_name.to_owned(), members: minority },
    ]
}

/// Returns the periods in which a server or link was down or a fault began, stretched to cover the
/// whole run. A server thus stays on its side until the next fault begins, so that its recovery
/// counts for the same side.
fn periods_with_recovery<'t>(timeline: &'t Timeline) -> Vec<(Span, Connectivity<'t>)> {
    let mut periods = connectivity::periods(timeline);
    periods.retain(|(span, state)| {
        state.is_broken() || state.faults.iter().any(|fault| fault.begin.from == span.from)
    });

    let mut next_begins = u64::MAX;
    for (span, _) in periods.iter_mut().rev() {
        span.to = next_begins;
        next_begins = span.from;
    }
    if let Some((first, _)) = periods.first_mut() {
        first.from = 0;
    }
    periods
}

impl Place {
    /// Returns a place that has the same servers throughout the run.
    fn fixed(name: &str, servers: &[NodeId]) -> Self {
        let always = Span { from: 0, to: u64::MAX };
        let members = servers.iter().map(|node| (*node, vec![always])).collect();
        Self { name: name.to_owned(), members }
    }

    /// Returns whether the server belonged to the place at that time.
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
        let mut running = SpansByNode::new();
        let mut spared = Vec::new();
        for (node, present) in &self.members {
            running.insert(*node, difference(present, &stopped[node]));
            spared.extend(difference(present, &troubles[node]));
        }
        let while_running = while_present(troubles, &running);

        // All servers had the trouble whenever the place had servers, and none of them was spared.
        let has_servers = union(self.members.values().flatten().copied());
        let at_all_servers = difference(&has_servers, &spared);

        let periods = union(while_running.values().flatten().copied().chain(at_all_servers));
        let longest = longest(&periods);
        Downtime {
            only_at: only_at(longest, &while_running, &running),
            ..Downtime::of(&periods, longest)
        }
    }

    /// Returns the latency of the chosen requests that the place served, or `None` if there is no
    /// sample.
    fn latency(
        &self,
        timeline: &Timeline,
        is_chosen: fn(&ClientOp) -> bool,
    ) -> Option<LatencyChange> {
        let served: Vec<Span> = timeline
            .ops
            .iter()
            .filter(|op| op.acked().is_some() && is_chosen(op) && self.has(op.node, op.invoked))
            .map(ClientOp::span)
            .collect();

        let no_fault = latency_outside_faults(timeline, &served);

        // Faults with enough samples rank above all others, and then the median in microseconds
        // decides.
        let in_faults = timeline
            .faults
            .felt()
            .filter_map(|fault| latency_during(timeline, fault, &served))
            .max_by_key(|latency| (latency.count >= SAMPLES_MIN, (latency.p50_ms * 1e3) as u64));

        if no_fault.is_none() && in_faults.is_none() {
            return None;
        }
        Some(LatencyChange { no_fault, in_faults })
    }
}

fn latency_outside_faults(timeline: &Timeline, requests: &[Span]) -> Option<Quantiles> {
    let faults = union(timeline.faults.felt().map(|fault| fault.felt(timeline.run_end())));
    let outside =
        requests.iter().filter(|request| !faults.iter().any(|fault| fault.touches(**request)));
    Quantiles::of(outside.map(|request| request.len()).collect())
}

fn latency_during(
    timeline: &Timeline,
    fault: &RecordedFault,
    requests: &[Span],
) -> Option<Quantiles> {
    // An orderly restart consists only of its beginning and its end.
    let active = match fault.action {
        ActionName::Terminate => fault.felt(timeline.run_end()),
        _ => fault.in_force(timeline.run_end())?,
    };

    let within =
        requests.iter().filter(|request| active.from <= request.from && request.to <= active.to);
    Quantiles::of(within.map(|request| request.len()).collect())
}

/// Limits each server's troubles to the periods in which it was present.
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

/// Returns whether the spans cover more than half of the period.
fn covers_half(spans: &[Span], period: Span) -> bool {
    total(&intersection(spans, &[period])) * 2 > period.len()
}
