//! Sorts and indexes the history of a run once, for use by all analyses.
//!
//! A [`Timeline`] holds the evidence of a run:
//!
//! - An *operation* is a client's request with its response.
//! - A *view* is a sample of one node's local state, which the referee takes periodically.
//! - A *grant* is one registration of a name or one membership in a group, from its creation to its
//!   deletion.
//!
//! It also defines the *final state* of a key (a name or a group). Reads and views count as final
//! if they began after both the last write to the key and the last heal. For example, if `job-1`
//! was last written at 8 s and the last fault was healed at 10 s, its state is final from 10 s.
//! Only the *core* nodes count: those that no permanent fault has stopped or cut off from the
//! majority.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::Range;

use quorate_api::NodeId;

use super::faults::{RecordedFaults, Span};
use super::grants::{self, AckedGrant, GrantIndex};
use super::ops::{self, ClientOp, OpIndex};
use super::stalls::Stalls;
use crate::shared::finished::FinishedRun;
use crate::shared::history::{
    Conflict, EventKind, HistoryEvent, ObjectKey, Operation, Process, View,
};
use crate::shared::leases::{self, LeaseHistories};

/// Time after the latest possible end of a lease in which its grants may still be shown.
const EXPIRY_SHOWS_NS: u64 = 2_000_000_000;

/// A run with its operations, faults, views and grants in order. All times are nanoseconds since
/// the run began.
pub struct Timeline<'a> {
    pub run: &'a FinishedRun,
    /// Sorted by invocation time.
    pub ops: Vec<ClientOp<'a>>,
    pub faults: RecordedFaults,
    pub stalls: Stalls,
    /// Sorted by the time at which they ended.
    pub views: Vec<ObservedView<'a>>,
    /// Sorted by time.
    pub reports: Vec<ConflictReport<'a>>,
    /// The grants of names.
    pub names: GrantIndex<'a>,
    /// The grants of memberships.
    pub groups: GrantIndex<'a>,
    pub leases: LeaseHistories<'a>,
    /// Nodes that must agree at the end.
    core: Vec<NodeId>,
    /// The time of the last change to each key, which may be an expiry.
    last_write: BTreeMap<ObjectKey<'a>, u64>,
    /// Successful reads of each name and group.
    reads: HashMap<ObjectKey<'a>, Vec<OpIndex>>,
    /// For each name and group, the range of `views` from the first to the last view that has it.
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

/// A period in which the expiry of a grant may become visible.
pub struct ExpiryWindow<'a> {
    pub key: ObjectKey<'a>,
    pub span: Span,
}

impl<'a> Timeline<'a> {
    pub fn of(run: &'a FinishedRun) -> Self {
        let ops = ops::pair(&run.events, run.naming(), run.is_broadcast());
        let faults = RecordedFaults::of(&run.events);
        let views = collect_views(&run.events);
        let reports = collect_reports(&run.events);
        let leases = leases::of(&run.events);
        let one_order = run.guarantees.one_order;

        let mut timeline = Self {
            names: grants::of_names(&ops, one_order, &leases, faults.run_end()),
            groups: grants::of_groups(&ops, one_order, &leases, faults.run_end()),
            stalls: Stalls::of(&run.events),
            core: faults.core(&run.header.nodes),
            last_write: last_writes(&ops),
            reads: reads_by_key(&ops),
            showing: view_ranges(&views),
            losers: recorded_losers(&reports),
            run,
            ops,
            faults,
            views,
            reports,
            leases,
        };

        // An expiry changes a key without any operation, so it also delays the final state.
        for expiry in timeline.expiries() {
            let last = timeline.last_write.entry(expiry.key).or_insert(0);
            *last = expiry.span.to.max(*last);
        }
        timeline
    }

    /// Returns all operations with their indexes, in order of invocation.
    pub fn indexed_ops(&self) -> impl DoubleEndedIterator<Item = (OpIndex, &ClientOp<'a>)> {
        ops::indexed(&self.ops)
    }

    /// Returns a window for each grant, acknowledged or not, whose lease may end within the run.
    pub fn expiries(&self) -> Vec<ExpiryWindow<'a>> {
        let acked = self.names.all().chain(self.groups.all()).map(|grant| grant.op);
        let indeterminate = self.names.all_indeterminate().chain(self.groups.all_indeterminate());
        let requests = acked.chain(indeterminate.map(|request| request.call));

        let mut windows = Vec::new();
        for call in requests {
            let op = &self.ops[call];
            let Some(id) = op.operation.lease() else { continue };
            let Some(lease) = self.leases.get(id) else { continue };

            let from = lease.may_end();
            if from < self.run_end() {
                let to = lease.last_touched() + lease.ttl_ns + EXPIRY_SHOWS_NS;
                windows.push(ExpiryWindow { key: op.key(), span: Span { from, to } });
            }
        }
        windows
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

        // A read just after a heal may still be stale, so keep only the evidence that began last.
        let mut latest = BTreeMap::new();
        let mut keep_latest = |node: Option<NodeId>, began: u64, owner| {
            if latest.get(&node).is_none_or(|(kept_began, _)| *kept_began <= began) {
                latest.insert(node, (began, owner));
            }
        };

        for op in self.last_reads(ObjectKey::Name(name), from) {
            let Operation::Whereis { result: Some(found), .. } = op.operation else { continue };
            let Some(at) = op.acked() else { continue };
            let owner = found.owner.as_deref();
            let token = found.token.as_deref();
            keep_latest(op.node, op.invoked, FinalOwner { owner, token, at });
        }

        for seen in self.views_from(from).filter(|seen| self.in_core(seen.node)) {
            let held = seen.view.names.get(name);
            let owner = held.map(|(owner, _)| owner.as_str());
            let token = held.map(|(_, token)| token.as_str());
            keep_latest(Some(seen.node), seen.from, FinalOwner { owner, token, at: seen.at });
        }

        latest.into_values().map(|(_, owner)| owner).collect()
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

    /// Returns the views that began at `from` or later.
    pub fn views_from(&self, from: u64) -> impl Iterator<Item = &ObservedView<'a>> + Clone {
        // Views are sorted by their ends, and none ended before it began.
        let first = self.views.partition_point(|seen| seen.at < from);
        self.views[first..].iter().filter(move |seen| seen.from >= from)
    }

    /// Returns a range of `views` outside of which no view has the name.
    pub fn showing(&self, name: &str) -> Range<usize> {
        self.showing_key(ObjectKey::Name(name))
    }

    /// Returns the end of the last view that has the name or group.
    pub fn last_shown(&self, key: ObjectKey) -> Option<u64> {
        self.views[self.showing_key(key)].last().map(|seen| seen.at)
    }

    fn showing_key(&self, key: ObjectKey) -> Range<usize> {
        self.showing.get(&key).cloned().unwrap_or(0..0)
    }

    /// Finds the acknowledged grant of a name with this fencing token.
    pub fn grant(&self, name: &str, token: &str) -> Option<&AckedGrant<'a>> {
        self.names.of(name).iter().find(|grant| grant.token == token)
    }

    /// Returns whether some node has a conflict record of the grant's loss.
    pub fn is_recorded_loser(&self, grant: &AckedGrant) -> bool {
        self.losers.contains(&(grant.key, grant.token))
    }
}

/// A view of one node. It was true at some time between `from` and `at`, when the referee requested
/// and received it.
#[derive(Clone, Copy, Debug)]
pub struct ObservedView<'a> {
    pub node: NodeId,
    pub from: u64,
    pub at: u64,
    pub view: &'a View,
}

/// The conflict records that one node had at one time. A record says that two owners were granted
/// the same name, and which of them lost it.
#[derive(Clone, Copy, Debug)]
pub struct ConflictReport<'a> {
    pub node: NodeId,
    pub at: u64,
    pub records: &'a [Conflict],
}

/// Returns all views in the order in which they ended.
fn collect_views(events: &[HistoryEvent]) -> Vec<ObservedView<'_>> {
    let mut invocation_times: HashMap<u64, u64> = HashMap::new();
    let mut views = Vec::new();
    for event in events {
        match (event.kind, &event.operation) {
            (EventKind::Invoke, _) if event.process == Process::Observer => {
                invocation_times.insert(event.index, event.time);
            }
            (EventKind::Ok, Operation::View(view)) => {
                // Without its invocation, the view may be as old as the run.
                let invoked = event.end_of.and_then(|index| invocation_times.remove(&index));
                let from = invoked.unwrap_or(0);
                views.push(ObservedView { node: view.node, from, at: event.time, view });
            }
            _ => {}
        }
    }
    views
}

fn collect_reports(events: &[HistoryEvent]) -> Vec<ConflictReport<'_>> {
    let mut reports = Vec::new();
    for event in events {
        if event.kind == EventKind::Ok
            && let Operation::Conflicts { records } = &event.operation
            && let Some(node) = event.node
        {
            reports.push(ConflictReport { node, at: event.time, records });
        }
    }
    reports
}

/// Returns for each key when the last operation that may have changed it ended.
fn last_writes<'a>(ops: &[ClientOp<'a>]) -> BTreeMap<ObjectKey<'a>, u64> {
    let mut last_writes = BTreeMap::new();
    for op in ops.iter().filter(|op| op.changes()) {
        let at = op.ended.unwrap_or(op.invoked);
        let last = last_writes.entry(op.key()).or_insert(at);
        *last = at.max(*last);
    }
    last_writes
}

fn reads_by_key<'a>(ops: &[ClientOp<'a>]) -> HashMap<ObjectKey<'a>, Vec<OpIndex>> {
    let mut reads: HashMap<ObjectKey, Vec<OpIndex>> = HashMap::new();
    for (call, op) in ops::indexed(ops) {
        let is_read = matches!(op.operation, Operation::Whereis { .. } | Operation::Members { .. });
        if is_read && op.acked().is_some() {
            reads.entry(op.key()).or_default().push(call);
        }
    }
    reads
}

fn view_ranges<'a>(views: &[ObservedView<'a>]) -> HashMap<ObjectKey<'a>, Range<usize>> {
    let mut ranges = HashMap::new();
    for (position, seen) in views.iter().enumerate() {
        let names = seen.view.names.keys().map(|name| ObjectKey::Name(name));
        let groups = seen.view.groups.keys().map(|group| ObjectKey::Group(group));
        for key in names.chain(groups) {
            let range = ranges.entry(key).or_insert(position..position);
            range.end = position + 1;
        }
    }
    ranges
}

fn recorded_losers<'a>(reports: &[ConflictReport<'a>]) -> HashSet<(&'a str, &'a str)> {
    let mut losers = HashSet::new();
    for record in reports.iter().flat_map(|report| report.records) {
        let (_, token) = &record.loser;
        losers.insert((record.name.as_str(), token.as_str()));
    }
    losers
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
