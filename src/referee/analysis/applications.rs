//! The times in which the [long-lived applications](crate::run::workload::applications) had no
//! leader or two, and a wrong list of services. Everything follows from their own responses.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;

use super::connectivity;
use super::faults::{Span, ns};
use super::leased;
use super::ops::ClientOp;
use super::spans::{difference, intersection, union};
use super::timeline::Timeline;
use crate::run::history::Operation;
use crate::run::workload::applications::{CANDIDATE, CRASHING, ELECTION, HEALTHY, SERVICE};

/// Periods for the applications beside each server.
pub type SpansByNode = BTreeMap<NodeId, Vec<Span>>;

pub struct ApplicationTroubles {
    pub ttl_ms: u64,
    /// No leader was on the application's side of a partition, or there was none at all.
    pub no_leader: SpansByNode,
    /// A leader was on the application's side, and another candidate led at the same time.
    pub two_leaders: SpansByNode,
    /// The application's latest list lacked a healthy instance.
    pub service_missing: SpansByNode,
    /// The application's latest list had an instance that had crashed.
    pub dead_listed: SpansByNode,
}

/// Returns `None` if the run had no applications.
pub fn find(timeline: &Timeline) -> Option<ApplicationTroubles> {
    let mut of_candidates = timeline.ops.iter().filter(|op| is_of(op, CANDIDATE));
    let first = of_candidates.next()?;
    let Operation::CreateLease { ttl_ms, .. } = *first.operation else { return None };
    // The applications stop before the final reads. The first election is not an outage.
    let from = timeline.names.of(ELECTION).first().map_or(first.invoked, |grant| grant.acked);
    let running = Span { from, to: of_candidates.next_back()?.invoked };

    let leading = leading(timeline, running);
    let terms: Vec<&Vec<Span>> = leading.values().collect();
    let overlaps = (0..terms.len())
        .flat_map(|at| terms[..at].iter().map(move |other| (at, other)))
        .flat_map(|(at, other)| intersection(terms[at], other));
    let overlaps = union(overlaps);

    let periods = connectivity::periods(timeline);
    let instances = Instances::of(timeline);
    let mut found = ApplicationTroubles {
        ttl_ms,
        no_leader: BTreeMap::new(),
        two_leaders: BTreeMap::new(),
        service_missing: BTreeMap::new(),
        dead_listed: BTreeMap::new(),
    };
    for node in timeline.run.header.nodes.iter().copied() {
        let in_reach = periods.iter().flat_map(|(span, state)| {
            let side = state.side_of(node);
            let here = leading.iter().filter(move |(home, _)| side.contains(home));
            here.flat_map(|(_, terms)| intersection(terms, &[*span]))
        });
        let in_reach = union(in_reach);
        found.no_leader.insert(node, difference(&[running], &in_reach));
        found.two_leaders.insert(node, intersection(&overlaps, &in_reach));

        let lists = lists(timeline, node, running.to);
        let missing = lists.iter().filter_map(|(span, listed)| instances.missing(*span, listed));
        found.service_missing.insert(node, union(missing));
        let dead = lists.iter().filter_map(|(span, listed)| instances.dead(*span, listed));
        found.dead_listed.insert(node, union(dead));
    }
    Some(found)
}

fn is_of(op: &ClientOp, prefix: &str) -> bool {
    op.operation.lease().is_some_and(|lease| lease.starts_with(prefix))
}

/// Returns the instance to which a lease or a member belongs.
fn instance_of(lease: &str) -> &str {
    lease.rsplit_once('-').map_or(lease, |(instance, _)| instance)
}

/// Returns when the candidate beside each server was sure to be the leader.
fn leading(timeline: &Timeline, running: Span) -> SpansByNode {
    let leases = leased::all(timeline);
    let mut leading = SpansByNode::new();
    for grant in timeline.names.of(ELECTION) {
        let home = timeline.run.header.home_of(timeline.ops[grant.op].process);
        // A candidate that has lost its name or its lease immediately creates another lease.
        let next_lease = timeline.ops[grant.op..].iter().find(|op| {
            matches!(op.operation, Operation::CreateLease { lease, .. }
                if instance_of(lease) == instance_of(grant.owner))
        });
        let until = Span { to: next_lease.map_or(running.to, |op| op.invoked), ..running };
        let terms = intersection(&leased::certain(timeline, &leases, grant), &[until]);
        leading.entry(home).or_default().extend(terms);
    }
    leading
}

/// Returns each list of instances that the client beside a server got, with the period in which it
/// was the latest. The client keeps its last list while its lookups fail.
fn lists<'t>(timeline: &'t Timeline, node: NodeId, end: u64) -> Vec<(Span, BTreeSet<&'t str>)> {
    let mut lists = Vec::new();
    let mut to = end;
    for op in timeline.ops.iter().rev().filter(|op| timeline.run.header.home_of(op.process) == node)
    {
        if let Operation::Members { group, result: Some(list) } = op.operation
            && let Some(from) = op.acked().filter(|acked| group == SERVICE && *acked < to)
        {
            let listed = list.members.iter().map(|member| instance_of(member)).collect();
            lists.push((Span { from, to }, listed));
            to = from;
        }
    }
    lists
}

/// The instances of the service.
struct Instances<'t> {
    /// The time from which each healthy instance should be in every list.
    healthy_since: BTreeMap<&'t str, u64>,
    crashed_at: BTreeMap<&'t str, u64>,
}

impl<'t> Instances<'t> {
    fn of(timeline: &'t Timeline) -> Self {
        let mut started = BTreeMap::new();
        for op in timeline.ops.iter().filter(|op| is_of(op, HEALTHY) || is_of(op, CRASHING)) {
            started
                .entry(instance_of(op.operation.lease().unwrap_or_default()))
                .or_insert(op.invoked);
        }
        let (healthy, crashing): (BTreeMap<_, _>, BTreeMap<_, _>) =
            started.into_iter().partition(|(instance, _)| instance.starts_with(HEALTHY));

        // The first registration of an instance gets time to spread.
        let joins = timeline.groups.of(SERVICE);
        let due = |(instance, started)| {
            let join = joins.iter().find(|join| instance_of(join.owner) == instance);
            (
                instance,
                join.map_or(started, |join| join.acked) + ns(timeline.run.bounds.confirmation),
            )
        };
        let crash = |(instance, started)| (instance, timeline.faults.next_begin(started));
        Self {
            healthy_since: healthy.into_iter().map(due).collect(),
            crashed_at: crashing.into_iter().map(crash).collect(),
        }
    }

    /// Returns the part of the span in which the list lacked a healthy instance.
    fn missing(&self, span: Span, listed: &BTreeSet<&str>) -> Option<Span> {
        let missing = self.healthy_since.iter().filter(|(instance, _)| !listed.contains(*instance));
        span.meet(Span { from: missing.map(|(_, since)| *since).min()?, to: u64::MAX })
    }

    /// Returns the part of the span in which the list had an instance that had crashed.
    fn dead(&self, span: Span, listed: &BTreeSet<&str>) -> Option<Span> {
        let crashes = listed.iter().filter_map(|instance| self.crashed_at.get(instance));
        span.meet(Span { from: *crashes.min()?, to: u64::MAX })
    }
}
