//! The results of one run: the verdict on each guarantee, and the measurements behind the figures.
//!
//! [`analyse`] runs all checks and analyses on a run's history, and collects their results in
//! [`Findings`]. The findings are also serialized into `report.json`, so scripts depend on the
//! names of their fields. Times are in milliseconds, and instants count from the start of the run.

use std::collections::BTreeSet;

use quorate_api::NodeId;
use serde::Serialize;

use super::diagnosis::{self, Problem};
use crate::analysis::applications::ApplicationLog;
use crate::analysis::conflicts::{self, ConflictFindings};
use crate::analysis::connectivity::Connectivity;
use crate::analysis::convergence::{self, Convergence};
use crate::analysis::coverage;
use crate::analysis::delays::{self, WatchDelays};
use crate::analysis::faults::{RecordedFault, ms};
use crate::analysis::impact::{self, LockImpact, LostWrites, PlaceImpact};
use crate::analysis::interrupted::{self, InterruptedRegistration};
use crate::analysis::member_lists::{self, MemberDisagreement};
use crate::analysis::owners::{self, Duplicates};
use crate::analysis::stale::{self, StaleReads};
use crate::analysis::timeline::Timeline;
use crate::guarantees::{self, CheckedGuarantee, GuaranteeId, Verdict};
use crate::shared::faults::actions::ActionName;
use crate::shared::finished::FinishedRun;
use crate::shared::history::FaultState;

/// Everything that the referee found out about one run.
#[derive(Clone, Debug, Serialize)]
pub struct Findings {
    pub system: String,
    /// True if even an unknown verdict counts for the comparison's exit code.
    pub decides: bool,
    /// The worst verdict among the claimed and tested guarantees. It is at best unknown if there
    /// are `doubts`.
    pub verdict: Verdict,
    /// Causes of the violated guarantees, the most fundamental one first.
    pub problems: Vec<Problem>,
    #[serde(rename = "promises")]
    pub guarantees: Vec<CheckedGuarantee>,
    /// Reasons why the run is inconclusive, such as a fault that never took effect.
    pub doubts: Vec<String>,
    /// The figures that an application would have noticed, for each region or side.
    pub impact: Vec<PlaceImpact>,
    /// `None` if the run had no applications.
    pub lock: Option<LockImpact>,
    /// The leader just before the first fault, or else the first leader that any node reported.
    pub first_leader: Option<NodeId>,
    /// The TTL of the applications.
    pub ttl_ms: Option<u64>,
    /// Number of client operations.
    pub operations: usize,
    pub faults: Vec<FaultFound>,
    /// The start and end of each stall of the machine.
    pub stalls_ms: Vec<(f64, f64)>,
    /// The periods in which a name had two owners.
    pub duplicates: Duplicates,
    pub stale_reads: StaleReads,
    pub conflicts: ConflictFindings,
    pub convergence: Convergence,
    /// `None` if the system has no groups, or no two nodes were observed.
    pub member_disagreements: Option<Vec<MemberDisagreement>>,
    /// `None` if no node was asked for its conflict records.
    pub conflict_records: Option<RecordCount>,
    /// True if the groups hold broadcast messages instead of members.
    #[serde(skip)]
    pub is_broadcast: bool,
    pub watch_delays: WatchDelays,
    /// The registrations that a partition interrupted.
    pub interrupted: Vec<InterruptedRegistration>,
}

/// A fault as the history recorded it, which can differ from what the schedule intended.
#[derive(Clone, Debug, Serialize)]
pub struct FaultFound {
    pub id: u64,
    pub kind: String,
    pub action: ActionName,
    pub state: FaultState,
    pub detail: String,
    pub from_ms: f64,
    /// `None` if the fault lasted until the end of the run.
    pub to_ms: Option<f64>,
    /// The time until the referee began to undo the fault, or else until the end of the run. An
    /// orderly restart lasts until its servers are ready.
    pub length_ms: f64,
    /// The links that were cut, each in one direction.
    #[serde(rename = "cut")]
    pub partition: Vec<(NodeId, NodeId)>,
    /// The groups of nodes that the partition separates, the smallest first. Empty if the nodes
    /// stay connected, even if only indirectly.
    pub sides: Vec<Vec<NodeId>>,
    /// True if some link is cut in only one direction.
    pub is_one_way: bool,
    pub nodes: Vec<NodeId>,
    /// True if `nodes` were killed or paused.
    pub stops: bool,
    /// The leader just before the fault, or `None` if there was none or it was not found.
    pub leader: Option<NodeId>,
}

/// The number of distinct conflict records across all nodes, and of the names that they cover.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct RecordCount {
    pub records: usize,
    pub names: usize,
}

/// Checks every guarantee of a run, and computes its figures.
pub fn analyse(run: &FinishedRun) -> Findings {
    let timeline = Timeline::of(run);
    let guarantees = guarantees::check_all(&timeline);
    let doubts = coverage::doubts(&timeline);
    let applications = ApplicationLog::of(&timeline);
    let faults = timeline.faults.all.iter().map(|fault| FaultFound::of(&timeline, fault));
    let stalls_ms = timeline.stalls.all().iter().map(|stall| (ms(stall.from), ms(stall.to)));

    Findings {
        system: run.header.system.clone(),
        decides: run.decides,
        verdict: overall_verdict(&guarantees, &doubts),
        problems: diagnosis::problems(&timeline, &guarantees),
        guarantees,
        doubts,
        impact: impact::find(&timeline, applications.as_ref()),
        lock: applications.as_ref().map(|log| LockImpact::of(&timeline, log)),
        first_leader: first_leader(&timeline),
        ttl_ms: applications.map(|log| log.ttl_ms),
        operations: timeline.ops.len(),
        faults: faults.collect(),
        stalls_ms: stalls_ms.collect(),
        duplicates: owners::find_duplicates(&timeline),
        stale_reads: stale::find(&timeline),
        conflicts: conflicts::find(&timeline),
        convergence: convergence::find(&timeline),
        member_disagreements: member_disagreements(&timeline),
        conflict_records: count_conflict_records(&timeline),
        is_broadcast: run.is_broadcast(),
        watch_delays: delays::find(&timeline),
        interrupted: interrupted::find(&timeline),
    }
}

impl Findings {
    /// Returns the guarantee with this id, or `None` if it does not apply to the system.
    pub fn guarantee(&self, id: GuaranteeId) -> Option<&CheckedGuarantee> {
        self.guarantees.iter().find(|guarantee| guarantee.id == id)
    }

    /// Returns whether the system claims the guarantee with that id.
    pub fn claims(&self, id: GuaranteeId) -> bool {
        self.guarantee(id).is_some_and(|guarantee| guarantee.guaranteed)
    }

    /// Returns whether the system orders its writes, but allows reads to lag behind them.
    pub fn allows_lagging_reads(&self) -> bool {
        self.claims(GuaranteeId::LinearizableWrites) && !self.claims(GuaranteeId::FreshReads)
    }

    /// Returns the lost writes of all regions or sides together.
    pub fn lost_writes(&self) -> Option<LostWrites> {
        self.impact.iter().filter_map(|place| place.lost_writes).reduce(|sum, more| LostWrites {
            count: sum.count + more.count,
            in_conflicts: sum.in_conflicts + more.in_conflicts,
        })
    }

    /// Returns whether any fault was attempted, even one that may not have taken effect.
    pub fn has_faults(&self) -> bool {
        self.faults.iter().any(|fault| fault.state != FaultState::Skipped)
    }

    /// Returns the faults that are known to have taken effect.
    pub fn installed_faults(&self) -> impl Iterator<Item = &FaultFound> {
        self.faults.iter().filter(|fault| fault.state == FaultState::Installed)
    }

    /// Returns whether the system has names, as opposed to only groups or registers.
    pub fn has_names(&self) -> bool {
        self.guarantee(GuaranteeId::OneOwner).is_some()
    }

    /// Returns whether reads of groups were claimed and verified to be linearizable. If so,
    /// differences between servers are only replication lag, which clients never see.
    pub fn serves_no_old_list(&self) -> bool {
        self.guarantee(GuaranteeId::LinearizableGroups)
            .is_some_and(|guarantee| guarantee.counts() && guarantee.verdict == Verdict::Holds)
    }
}

impl FaultFound {
    fn of(timeline: &Timeline, fault: &RecordedFault) -> Self {
        let links = &fault.partition;
        Self {
            id: fault.id,
            kind: fault.kind.clone(),
            action: fault.action,
            state: fault.state,
            detail: fault.details(),
            from_ms: ms(fault.begin.from),
            to_ms: fault.end.map(|end| ms(end.to)),
            length_ms: ms(fault.length(timeline.run_end())),
            partition: links.clone(),
            sides: Connectivity::under(timeline, fault).sides(),
            is_one_way: links.iter().any(|(from, to)| !links.contains(&(*to, *from))),
            nodes: fault.nodes.clone(),
            stops: fault.stops(),
            leader: fault.leader,
        }
    }
}

fn overall_verdict(guarantees: &[CheckedGuarantee], doubts: &[String]) -> Verdict {
    // A run that tested no claimed guarantee proves nothing.
    let counted = guarantees.iter().filter(|guarantee| guarantee.counts());
    let worst = counted.map(|guarantee| guarantee.verdict).max().unwrap_or(Verdict::Unknown);

    // Doubts keep a run from passing, but do not excuse a violation.
    if doubts.is_empty() { worst } else { worst.max(Verdict::Unknown) }
}

fn first_leader(timeline: &Timeline) -> Option<NodeId> {
    if let Some(first_fault) = timeline.faults.all.first()
        && first_fault.leader.is_some()
    {
        return first_fault.leader;
    }
    timeline.views.iter().find_map(|seen| seen.view.leader)
}

fn member_disagreements(timeline: &Timeline) -> Option<Vec<MemberDisagreement>> {
    let has_views_of_two_nodes = timeline.views.windows(2).any(|pair| pair[0].node != pair[1].node);
    if !timeline.run.capabilities.groups || !has_views_of_two_nodes {
        return None;
    }
    Some(member_lists::find(timeline))
}

fn count_conflict_records(timeline: &Timeline) -> Option<RecordCount> {
    if timeline.reports.is_empty() {
        return None;
    }

    let mut ids = BTreeSet::new();
    let mut names = BTreeSet::new();
    for record in timeline.reports.iter().flat_map(|report| report.records) {
        ids.insert(&record.id);
        names.insert(&record.name);
    }
    Some(RecordCount { records: ids.len(), names: names.len() })
}
