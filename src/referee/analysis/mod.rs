//! Turns a run's history into verdicts. Every question is asked about every system.
//!
//! - [`timeline`]: puts a run in order once, with its calls ([`ops`]), [`grants`] and [`faults`]
//! - [`linearizable`], [`owners`], [`fencing`], [`expiry`], [`lost`], [`conflicts`], [`watches`],
//!   [`convergence`]: what systems promise
//! - [`availability`], [`latency`], [`stale`], [`sessions`], [`sets`]: what is mostly measured
//! - [`interrupted`]: what a partition did to registrations, for the teaching models
//! - [`verdict`]: compares the findings with the system's promises

pub mod availability;
pub mod conflicts;
pub mod convergence;
pub mod expiry;
pub mod faults;
pub mod fencing;
pub mod grants;
pub mod interrupted;
pub mod latency;
pub mod linearizable;
pub mod lost;
pub mod ops;
pub mod owners;
pub mod sessions;
pub mod sets;
pub mod stale;
pub mod timeline;
pub mod verdict;
pub mod watches;

use availability::Availability;
use conflicts::{ConflictFindings, LossNotices};
use convergence::Convergence;
use expiry::Expiry;
use faults::{Span, ms};
use fencing::Fencing;
use interrupted::InterruptedRegistration;
use latency::Latency;
use linearizable::Linearizability;
use lost::Losses;
use owners::{Certainties, Duplicates};
use quorate_api::NodeId;
use serde::Serialize;
use sessions::Sessions;
use sets::Sets;
use stale::StaleReads;
use timeline::Timeline;
use verdict::{Promise, Verdict};
use watches::WatchFindings;

use crate::run::finished::FinishedRun;
use crate::run::history::Installed;

#[derive(Clone, Debug, Serialize)]
pub struct Findings {
    pub system: String,
    /// Whether the verdict counts for the comparison's exit code.
    pub decides: bool,
    pub verdict: Verdict,
    pub promises: Vec<Promise>,
    /// Number of clients' calls.
    pub operations: usize,
    pub faults: Vec<FaultFound>,
    pub names: Linearizability,
    pub groups: Linearizability,
    /// Names and groups, judged by the results of writes alone.
    pub writes: Linearizability,
    pub duplicates: Duplicates,
    pub losses: Losses,
    pub stale_reads: StaleReads,
    pub conflicts: ConflictFindings,
    pub convergence: Convergence,
    pub availability: Availability,
    pub latency: Latency,
    pub certainties: Certainties,
    pub fencing: Fencing,
    pub expiry: Expiry,
    pub watches: WatchFindings,
    pub loss_notices: LossNotices,
    pub sessions: Sessions,
    pub sets: Sets,
    pub interrupted: Vec<InterruptedRegistration>,
}

#[derive(Clone, Debug, Serialize)]
pub struct FaultFound {
    pub id: u64,
    pub kind: String,
    pub state: Installed,
    pub detail: String,
    pub from_ms: f64,
    /// None: the fault lasted until the end of the run.
    pub to_ms: Option<f64>,
    pub cut: Vec<(NodeId, NodeId)>,
    pub nodes: Vec<NodeId>,
}

/// Finding in one line, which `report.json` has, and its place in the run, for the page.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(transparent)]
pub struct Evidence {
    /// Begins with the name or group, if there is one.
    pub line: String,
    #[serde(skip)]
    pub key: String,
    #[serde(skip)]
    pub span: Span,
    /// Indexes in [`Timeline::ops`](timeline::Timeline::ops).
    #[serde(skip)]
    pub calls: Vec<usize>,
}

impl Evidence {
    pub fn new(key: &str, what: impl std::fmt::Display, span: Span, calls: impl Into<Vec<usize>>) -> Self {
        let line = if key.is_empty() { what.to_string() } else { format!("{key}: {what}") };
        Self { line, key: key.to_owned(), span, calls: calls.into() }
    }

    /// Returns the line without the name or group.
    pub fn what(&self) -> &str {
        self.line.strip_prefix(&self.key).and_then(|rest| rest.strip_prefix(": ")).unwrap_or(&self.line)
    }
}

pub fn lines(list: &[Evidence]) -> Vec<String> {
    list.iter().map(|evidence| evidence.line.clone()).collect()
}

pub fn analyse(run: &FinishedRun) -> Findings {
    let timeline = Timeline::of(run);
    let linearizable::LinearizabilitySummary { names, groups, writes } = linearizable::find(&timeline);
    let faults = timeline.faults.all.iter().map(|fault| FaultFound {
        id: fault.id,
        kind: fault.kind.clone(),
        state: fault.state,
        detail: fault.details(),
        from_ms: ms(fault.begin.from),
        to_ms: fault.end.map(|end| ms(end.to)),
        cut: fault.cut.clone(),
        nodes: fault.nodes.clone(),
    });
    let mut findings = Findings {
        system: run.header.system.clone(),
        decides: run.decides,
        verdict: Verdict::Unknown,
        promises: Vec::new(),
        operations: timeline.ops.len(),
        faults: faults.collect(),
        names,
        groups,
        writes,
        duplicates: owners::find_duplicates(&timeline),
        losses: lost::find(&timeline),
        stale_reads: stale::find(&timeline),
        conflicts: conflicts::find(&timeline),
        convergence: convergence::find(&timeline),
        availability: availability::find(&timeline),
        latency: latency::find(&timeline),
        certainties: owners::find_certainties(&timeline),
        fencing: fencing::find(&timeline),
        expiry: expiry::find(&timeline),
        watches: watches::find(&timeline),
        loss_notices: conflicts::find_notices(&timeline),
        sessions: sessions::find(&timeline),
        sets: sets::find(&timeline),
        interrupted: interrupted::find(&timeline),
    };
    findings.promises = verdict::promises(&timeline, &findings);
    findings.verdict = verdict::worst(&findings.promises);
    findings
}
