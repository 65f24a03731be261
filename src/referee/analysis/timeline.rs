//! Sorts and indexes a run once, for use by all analyses.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::Range;

use quorate_api::NodeId;

use super::faults::RecordedFaults;
use super::grants::{self, AckedGrant, GrantIndex};
use super::ops::{self, ClientOp, OpIndex};
use super::stalls::Stalls;
use crate::shared::finished::FinishedRun;
use crate::shared::history::{
    Conflict, EventKind, HistoryEvent, ObjectKey, Operation, Process, View, WhereisResult,
};
use crate::shared::leases::{self, LeaseHistories};

/// Time after the latest possible end of a lease in which its grants may still be shown.
const EXPIRY_SHOWS_NS: u64 = 2_000_000_000;

/// Run with its operations, faults, observations and grants in order.
pub struct Timeline<'a> {
    pub run: &'a FinishedRun,
    /// Sorted by invocation time.
    pub ops: Vec<ClientOp<'a>>,
    pub faults: RecordedFaults,
    pub stalls: Stalls,
    /// In the order in which the observations ended.
    pub views: Vec<ObservedView<'a>>,
    pub reports: Vec<ConflictReport<'a>>,
    pub names: GrantIndex<'a>,
    pub groups: GrantIndex<'a>,
    pub leases: LeaseHistories<'a>,
    /// Nodes that must agree at the end.
    core: Vec<NodeId>,
    last_write: BTreeMap<ObjectKey<'a>, u64>,
    /// Successful reads of each name and group.
    reads: HashMap<ObjectKey<'a>, Vec<OpIndex>>,
    /// Range of `views` that includes all observations of a name or group.
    showing: HashMap<ObjectKey<'a>, Range<usize>>,
    /// Names and fencing tokens of grants that lost a conflict, according to any node.
    losers: HashSet<(&'a str, &'a str)>,
}

/// Owner of a name at the end, according to a node's view or a client's read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FinalOwner<'a> {
    /// `None` if nobody holds the name.
    pub owner: Option<&'a str>,
    pub token: Option<&'a str>,
    pub at: u64,
}

/// The latest value from each node, so that later observations supersede a stale read just after a
/// heal.
struct Latest<T>(BTreeMap<Option<NodeId>, (u64, T)>);

impl<T> Default for Latest<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T> Latest<T> {
    fn add(&mut self, node: Option<NodeId>, from: u64, value: T) {
        match self.0.get(&node) {
            Some((later, _)) if *later > from => {}
            _ => drop(self.0.insert(node, (from, value))),
        }
    }

    fn all(self) -> Vec<T> {
        self.0.into_values().map(|(_, value)| value).collect()
    }
}

impl<'a> Timeline<'a> {
    pub fn of(run: &'a FinishedRun) -> Self {
        let ops = ops::pair(&run.events, run.naming(), run.is_broadcast());
        let faults = RecordedFaults::of(&run.events);
        let (views, reports) = views(&run.events);
        let leases = leases::of(&run.events);
        let names =
            grants::collect(&ops, true, run.guarantees.one_order, &leases, faults.run_end());
        let groups =
            grants::collect(&ops, false, run.guarantees.one_order, &leases, faults.run_end());
        let mut last_write = BTreeMap::new();
        for op in ops.iter().filter(|op| op.changes()) {
            let at = op.ended.unwrap_or(op.invoked);
            let last = last_write.entry(op.key()).or_insert(at);
            *last = at.max(*last);
        }
        let mut reads: HashMap<ObjectKey, Vec<OpIndex>> = HashMap::new();
        for (at, op) in ops::indexed(&ops).filter(|(_, op)| op.acked().is_some()) {
            if matches!(op.operation, Operation::Whereis { .. } | Operation::Members { .. }) {
                reads.entry(op.key()).or_default().push(at);
            }
        }
        let mut showing: HashMap<ObjectKey, Range<usize>> = HashMap::new();
        for (at, seen) in views.iter().enumerate() {
            let names = seen.view.names.keys().map(|name| ObjectKey::Name(name));
            for key in names.chain(seen.view.groups.keys().map(|group| ObjectKey::Group(group))) {
                showing.entry(key).or_insert(at..at).end = at + 1;
            }
        }
        let records = reports.iter().flat_map(|report| report.records);
        let losers =
            records.map(|record| (record.name.as_str(), record.loser.1.as_str())).collect();
        let core = faults.core(&run.header.nodes);
        let mut timeline = Self {
            run,
            ops,
            faults,
            stalls: Stalls::of(&run.events),
            views,
            reports,
            names,
            groups,
            leases,
            core,
            last_write,
            reads,
            showing,
            losers,
        };
        for (key, _, until) in timeline.expiries() {
            let last = timeline.last_write.entry(key).or_insert(0);
            *last = until.max(*last);
        }
        timeline
    }

    /// Returns all operations with their indexes, in order of invocation.
    pub fn indexed_ops(&self) -> impl DoubleEndedIterator<Item = (OpIndex, &ClientOp<'a>)> {
        ops::indexed(&self.ops)
    }

    /// Returns the names and groups whose grants may expire, each with the period in which the
    /// expiry may become visible.
    pub fn expiries(&self) -> Vec<(ObjectKey<'a>, u64, u64)> {
        let names = self.names.all().map(|grant| (ObjectKey::Name(grant.key), grant.lease));
        let groups = self.groups.all().map(|grant| (ObjectKey::Group(grant.key), grant.lease));
        let indeterminate = self
            .names
            .all_indeterminate()
            .map(|indeterminate| (ObjectKey::Name(indeterminate.key), indeterminate.lease));
        let joins = self
            .groups
            .all_indeterminate()
            .map(|indeterminate| (ObjectKey::Group(indeterminate.key), indeterminate.lease));
        let all = names.chain(groups).chain(indeterminate).chain(joins);
        all.filter_map(|(key, lease)| {
            let lease = self.leases.get(lease?).filter(|lease| lease.may_end() < self.run_end())?;
            Some((key, lease.may_end(), lease.last_touched() + lease.ttl_ns + EXPIRY_SHOWS_NS))
        })
        .collect()
    }

    /// Returns whether writes are totally ordered, as with consensus, so that a deletion takes
    /// effect on all nodes at one logical instant.
    pub fn one_order(&self) -> bool {
        self.run.guarantees.one_order
    }

    pub fn run_end(&self) -> u64 {
        self.faults.run_end()
    }

    /// Returns the nodes that must agree at the end: all of them, unless a fault was meant to last.
    pub fn core(&self) -> &[NodeId] {
        &self.core
    }

    pub fn in_core(&self, node: NodeId) -> bool {
        self.core.contains(&node)
    }

    /// Returns the time from which the key's state is final. `None` if the run has no final state.
    pub fn final_from(&self, key: ObjectKey) -> Option<u64> {
        let healed = self.faults.last_heal()?;
        Some(self.last_write.get(&key).copied().unwrap_or(0).max(healed))
    }

    /// Returns the owner of a name according to each core node's last read or view, provided that
    /// it began after the last write and the last heal.
    pub fn final_owners(&self, name: &str) -> Vec<FinalOwner<'_>> {
        let Some(from) = self.final_from(ObjectKey::Name(name)) else { return Vec::new() };
        let mut last = Latest::default();
        for op in self.last_reads(ObjectKey::Name(name), from) {
            if let (
                Operation::Whereis { result: Some(WhereisResult { owner, token }), .. },
                Some(at),
            ) = (op.operation, op.acked())
            {
                last.add(
                    op.node,
                    op.invoked,
                    FinalOwner { owner: owner.as_deref(), token: token.as_deref(), at },
                );
            }
        }
        for seen in self.views_from(from).filter(|seen| self.in_core(seen.node)) {
            let held = seen.view.names.get(name);
            let owner = held.map(|held| held.0.as_str());
            let token = held.map(|held| held.1.as_str());
            last.add(Some(seen.node), seen.from, FinalOwner { owner, token, at: seen.at });
        }
        last.all()
    }

    /// Returns the successful reads of the key at core nodes that began at `from` or later.
    pub fn last_reads<'s>(
        &'s self,
        key: ObjectKey<'s>,
        from: u64,
    ) -> impl Iterator<Item = &'s ClientOp<'a>> {
        let of_key = self.reads.get(&key).map_or(&[][..], Vec::as_slice);
        let begin = of_key.partition_point(|at| self.ops[*at].invoked < from);
        let ops = of_key[begin..].iter().map(|at| &self.ops[*at]);
        ops.filter(|op| op.node.is_none_or(|node| self.in_core(node)))
    }

    /// Returns the observations that began at `from` or later.
    pub fn views_from(&self, from: u64) -> impl Iterator<Item = &ObservedView<'a>> + Clone {
        // Observations are sorted by their ends, and none ended before it began.
        self.views[self.views.partition_point(|seen| seen.at < from)..]
            .iter()
            .filter(move |seen| seen.from >= from)
    }

    /// Returns a range of `views` outside of which no observation has the name.
    pub fn showing(&self, name: &str) -> Range<usize> {
        self.showing_key(ObjectKey::Name(name))
    }

    /// Returns the end of the last observation that has the name or group.
    pub fn last_shown(&self, key: ObjectKey) -> Option<u64> {
        self.views[self.showing_key(key)].last().map(|seen| seen.at)
    }

    fn showing_key(&self, key: ObjectKey) -> Range<usize> {
        self.showing.get(&key).cloned().unwrap_or(0..0)
    }

    pub fn grant(&self, name: &str, token: &str) -> Option<&AckedGrant<'a>> {
        self.names.of(name).iter().find(|grant| grant.token == token)
    }

    /// Returns whether some node has a conflict record of the grant's loss.
    pub fn is_recorded_loser(&self, grant: &AckedGrant) -> bool {
        self.losers.contains(&(grant.key, grant.token))
    }
}

/// Observation of one node. The view was true at some time between `from` and `at`.
#[derive(Clone, Copy, Debug)]
pub struct ObservedView<'a> {
    pub node: NodeId,
    pub from: u64,
    pub at: u64,
    pub view: &'a View,
}

/// Conflict records of one node at one time.
#[derive(Clone, Copy, Debug)]
pub struct ConflictReport<'a> {
    pub node: NodeId,
    pub at: u64,
    pub records: &'a [Conflict],
}

/// Returns all observations in the order in which they ended, and all reports of conflict records.
fn views(events: &[HistoryEvent]) -> (Vec<ObservedView<'_>>, Vec<ConflictReport<'_>>) {
    let mut begun: HashMap<u64, u64> = HashMap::new();
    let mut seen = Vec::new();
    let mut reports = Vec::new();
    for event in events {
        match (event.kind, &event.operation) {
            (EventKind::Invoke, _) if event.process == Process::Observer => {
                begun.insert(event.index, event.time);
            }
            (EventKind::Ok, Operation::View(view)) => {
                // Without its invocation, the view may be as old as the run.
                let from = event.end_of.and_then(|index| begun.remove(&index)).unwrap_or(0);
                seen.push(ObservedView { node: view.node, from, at: event.time, view });
            }
            (EventKind::Ok, Operation::Conflicts { records }) => {
                reports.extend(event.node.map(|node| ConflictReport {
                    node,
                    at: event.time,
                    records,
                }));
            }
            _ => {}
        }
    }
    (seen, reports)
}

/// Returns the latest conflict records of every node.
pub fn latest_records<'a>(
    reports: &[ConflictReport<'a>],
) -> BTreeMap<NodeId, BTreeSet<&'a Conflict>> {
    let mut last = BTreeMap::new();
    for report in reports {
        last.insert(report.node, report.records.iter().collect());
    }
    last
}
