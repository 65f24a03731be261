//! Finished runs of a comparison: what the analysis judges and the report shows.

use std::time::Duration;

use quorate_api::NodeId;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::history::{Header, HistoryEvent};
use super::system::{Abilities, MAELSTROM_NAMES, Promises};

/// All runs of one comparison, made under one resolved schedule.
#[derive(Clone, Debug)]
pub struct RunSet {
    /// Version of Quorate that made the runs.
    pub version: String,
    pub seed: u64,
    /// Exact command that makes these runs again.
    pub command: String,
    /// When the comparison began, RFC 3339 in UTC.
    pub started_at: String,
    /// Resolved schedule, as `schedule.json` holds it.
    pub schedule: Value,
    /// Facts about all runs, in the order of the report: machine, disk, how faults are made.
    pub facts: Vec<Fact>,
    /// One run for each system, in the order of `--systems`.
    pub runs: Vec<FinishedRun>,
    pub skipped: Vec<SkippedSystem>,
}

/// Run of one system.
///
/// The analysis relies on these events, beside the rules of [`history`](super::history):
/// - A client's invocation names its `node` and `side`.
/// - The observer's views and conflicts are `ok` events, and conflicts name their `node`.
/// - Each beginning and each end of a fault has at least one event. The last one comes when the
///   fault is in force, or lifted, on all nodes, and says how that went.
/// - After the last heal and the last write, clients read every name and group, and every node is
///   observed at least once.
/// - An event's `index` is its position, and times never go back.
#[derive(Clone, Debug)]
pub struct FinishedRun {
    pub header: Header,
    pub promises: Promises,
    pub abilities: Abilities,
    /// True if the run's verdict decides the comparison's exit code. Rivals and models do not.
    pub decides: bool,
    pub events: Vec<HistoryEvent>,
    /// Kinds of fault, as `--faults` names them, without which the verdict is unknown.
    pub required: Vec<String>,
    pub bounds: Bounds,
    /// Facts about this system, in the order of the report: version, directories, warnings.
    pub facts: Vec<Fact>,
}

impl FinishedRun {
    pub fn fact(&self, what: &str) -> Option<&str> {
        self.facts.iter().find(|fact| fact.what == what).map(|fact| fact.value.as_str())
    }

    pub(crate) fn naming(&self) -> ServerNaming {
        if self.fact(MAELSTROM_NAMES).is_some() {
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
    Numbered,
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

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fact {
    pub what: String,
    pub value: String,
}

impl Fact {
    pub fn new(what: impl Into<String>, value: impl Into<String>) -> Self {
        Self { what: what.into(), value: value.into() }
    }
}

/// System that was requested and not run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedSystem {
    pub system: String,
    /// Reason in one line. If a program is missing, the line has the command for it.
    pub why: String,
}

/// Times after which a promise counts as broken. JSON has them in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "BoundsMs", into = "BoundsMs")]
pub struct Bounds {
    /// From the beginning of a fault until the majority has a leader and serves writes.
    pub election: Duration,
    /// From a heal until every node shows the same.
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

#[derive(Serialize, Deserialize)]
struct BoundsMs {
    election: u32,
    convergence: u32,
    confirmation: u32,
}

impl From<BoundsMs> for Bounds {
    fn from(BoundsMs { election, convergence, confirmation }: BoundsMs) -> Self {
        let [election, convergence, confirmation] =
            [election, convergence, confirmation].map(|ms| Duration::from_millis(ms.into()));
        Self { election, convergence, confirmation }
    }
}

impl From<Bounds> for BoundsMs {
    fn from(Bounds { election, convergence, confirmation }: Bounds) -> Self {
        let [election, convergence, confirmation] = [election, convergence, confirmation]
            .map(|bound| u32::try_from(bound.as_millis()).unwrap_or(u32::MAX));
        Self { election, convergence, confirmation }
    }
}
