//! The finished runs of a comparison, which are the input of the analysis and the report.
//!
//! A *run* drives one system through a workload and a schedule of faults. A *comparison* is a set
//! of runs under the same schedule. These types hold everything that a verdict depends on, and
//! nothing that needs a live system, so a run that was read from a file is judged exactly like a
//! new one.
//!
//! A system *decides* if every verdict on it counts towards the exit code. Of the other systems,
//! only a violation counts.

use std::time::Duration;

use quorate_api::NodeId;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::facts::{Fact, FactKind};
use super::history::{Header, HistoryEvent};
use super::system::{Capabilities, Guarantees};

/// All runs of one comparison, made under one schedule.
#[derive(Clone, Debug)]
pub struct RunSet {
    /// Version of Quorate that made the runs.
    pub version: String,
    /// The seed of the schedule.
    pub seed: u64,
    /// The exact command that reproduces these runs.
    pub command: String,
    /// The start of the comparison, as RFC 3339 in UTC.
    pub started_at: String,
    /// The content of `schedule.json`: the faults with the nodes that they hit in the first run.
    pub schedule: Value,
    /// Details that apply to all runs, in report order: the machine, the disk, and how faults are
    /// injected.
    pub facts: Vec<Fact>,
    /// One run for each system, in the order of `--systems`.
    pub runs: Vec<FinishedRun>,
    pub skipped: Vec<SkippedSystem>,
}

impl RunSet {
    /// Returns why a system whose verdict counts was not run to its end, if there is such a system.
    pub fn unfinished_reason(&self) -> Option<&str> {
        for run in &self.runs {
            if run.decides
                && let Some(reason) = run.fact(FactKind::Unfinished)
            {
                return Some(reason);
            }
        }

        let not_started = self.skipped.iter().find(|skipped| skipped.decides)?;
        Some(&not_started.reason)
    }

    /// Returns whether the runs compare Quorate's two modes.
    pub(crate) fn has_both_modes(&self) -> bool {
        let has_run = |system: &str| self.runs.iter().any(|run| run.header.system == system);
        has_run("cp") && has_run("ap")
    }

    /// Returns a warning about the figures, if a debug build made these runs.
    pub(crate) fn caveat(&self) -> Option<&str> {
        let fact = self.facts.iter().find(|fact| fact.kind == Some(FactKind::DebugBuild))?;
        Some(&fact.value)
    }
}

/// The finished run of one system.
///
/// In addition to the rules of [`history`](super::history), the analysis relies on these
/// invariants:
/// - A client's invocation names its `node` and `side`.
/// - The observer's views and conflicts are `ok` events, and conflicts name their `node`.
/// - The beginning and the end of a fault each have at least one event. The last of these events is
///   recorded once all nodes have applied the change, and says whether that succeeded.
/// - After the last heal and the last write, clients read every name and group, and every node is
///   observed at least once.
/// - An event's `index` is its position, and times never decrease.
#[derive(Clone, Debug)]
pub struct FinishedRun {
    pub header: Header,
    pub guarantees: Guarantees,
    pub capabilities: Capabilities,
    /// True if even an unknown verdict affects the exit code. It is false for built-in third-party
    /// systems and for teaching models.
    pub decides: bool,
    /// The history.
    pub events: Vec<HistoryEvent>,
    /// The kinds of fault that the schedule contains, as `--faults` names them. If one of them
    /// never took effect, the run tested too little, and its verdict is unknown.
    pub required: Vec<String>,
    pub bounds: Bounds,
    /// Facts about this system, in the order of the report: version, directories, warnings.
    pub facts: Vec<Fact>,
}

impl FinishedRun {
    /// Returns in one line why the run ended early, if it did.
    pub fn early_end(&self) -> Option<&str> {
        let reason = self.fact(FactKind::Unfinished)?;

        // Any further lines quote a program's output, which a colon introduces.
        let first_line = reason.lines().next().unwrap_or_default();
        Some(first_line.trim_end_matches(':'))
    }

    /// Returns the subject for a sentence about the *stalls* of this run, which are the periods in
    /// which the referee itself did not run. An adapter counts as a part of the referee.
    pub fn what_stalls(&self) -> &'static str {
        let has_adapter = self.fact(FactKind::AdapterTime).is_some();
        if has_adapter { "the machine or an adapter" } else { "the machine" }
    }

    /// Returns the values of the facts of one kind.
    pub fn facts_of(&self, kind: FactKind) -> impl Iterator<Item = &str> {
        let kind = Some(kind);
        self.facts.iter().filter(move |fact| fact.kind == kind).map(|fact| fact.value.as_str())
    }

    /// Returns the value of the first fact of this kind.
    pub(crate) fn fact(&self, kind: FactKind) -> Option<&str> {
        self.facts_of(kind).next()
    }

    /// Returns whether the run used Maelstrom's broadcast workload, which is recorded as groups
    /// whose members never leave.
    pub(crate) fn is_broadcast(&self) -> bool {
        self.capabilities.groups && !self.capabilities.leaves
    }

    pub(crate) fn naming(&self) -> ServerNaming {
        if self.fact(FactKind::MaelstromNames).is_some() {
            ServerNaming::Maelstrom
        } else {
            ServerNaming::Numbered
        }
    }

    /// Returns the name of a server in reports: `server 1`, or `n0` for a Maelstrom node.
    pub fn server_name(&self, node: NodeId) -> String {
        self.naming().name(node)
    }
}

/// The way in which reports refer to servers. Node ids begin at 1 in every system.
#[derive(Clone, Copy, Debug)]
pub enum ServerNaming {
    /// `server 1`, `server 2`, and so on.
    Numbered,
    /// `n0`, `n1`, and so on.
    Maelstrom,
}

impl ServerNaming {
    pub fn name(self, node: NodeId) -> String {
        match self {
            Self::Numbered => format!("server {node}"),
            Self::Maelstrom => format!("n{}", node.saturating_sub(1)),
        }
    }
}

/// A system that was requested but not run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedSystem {
    pub system: String,
    /// The reason, in one line. If a program is missing, this includes the command that installs
    /// it.
    #[serde(rename = "why")]
    pub reason: String,
    /// True if the system's verdict would have counted, so that the comparison is unfinished.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub decides: bool,
}

/// Time limits after which a guarantee counts as violated. They are serialised in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "BoundsMs", into = "BoundsMs")]
pub struct Bounds {
    /// From the beginning of a fault until the majority has a leader and serves writes.
    pub election: Duration,
    /// From the end of a partition until all nodes have converged.
    pub convergence: Duration,
    /// From an acknowledgement without consensus until a reachable peer certainly has the grant.
    pub confirmation: Duration,
}

impl Default for Bounds {
    fn default() -> Self {
        Self {
            election: Duration::from_millis(2_500),
            convergence: Duration::from_secs(5),
            confirmation: Duration::from_secs(1),
        }
    }
}

/// [`Bounds`] as a file holds them, in milliseconds.
#[derive(Serialize, Deserialize)]
struct BoundsMs {
    election: u32,
    convergence: u32,
    confirmation: u32,
}

impl From<BoundsMs> for Bounds {
    fn from(ms: BoundsMs) -> Self {
        Self {
            election: Duration::from_millis(ms.election.into()),
            convergence: Duration::from_millis(ms.convergence.into()),
            confirmation: Duration::from_millis(ms.confirmation.into()),
        }
    }
}

impl From<Bounds> for BoundsMs {
    fn from(bounds: Bounds) -> Self {
        let to_ms = |bound: Duration| u32::try_from(bound.as_millis()).unwrap_or(u32::MAX);
        Self {
            election: to_ms(bounds.election),
            convergence: to_ms(bounds.convergence),
            confirmation: to_ms(bounds.confirmation),
        }
    }
}
