//! Details about a run, which the report lists. The referee decides only by their kinds.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fact {
    /// `None` for a fact that is only shown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<FactKind>,
    pub what: String,
    pub value: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FactKind {
    /// A short description of the system.
    About,
    /// The protocol of a teaching model.
    Model,
    /// The message at which a partition interrupted this registration of a teaching model.
    Interruption { name: String, owner: String },
    /// A problem that violates no guarantee. The terminal shows it too.
    Warning,
    /// A reason why the run tested too little to be a pass.
    Doubt,
    /// The reason why the run ended early. Lines after the first quote a program's output.
    Unfinished,
    /// The number of servers, if the other nodes are only their clients.
    Servers,
    /// Servers 1, 2, … are called `n0`, `n1`, ….
    MaelstromNames,
    /// The latency that an adapter adds to each operation.
    AdapterTime,
    /// A debug build made the runs. The value is a caveat for their figures.
    DebugBuild,
}

impl Fact {
    /// Returns a fact that is only shown.
    pub fn new(what: impl Into<String>, value: impl Into<String>) -> Self {
        Self { kind: None, what: what.into(), value: value.into() }
    }

    /// Returns a fact that affects the verdict or the report.
    pub fn of(kind: FactKind, value: impl Into<String>) -> Self {
        let what = match &kind {
            FactKind::About => "about",
            FactKind::Model => "teaching model",
            FactKind::Interruption { name, owner } => &format!("registration of {name} by {owner}"),
            FactKind::Warning => "the referee warns",
            FactKind::Doubt => "the run is in doubt",
            FactKind::Unfinished => "the run could not be finished",
            FactKind::Servers => "nodes that run a server",
            FactKind::MaelstromNames => "node names as in Maelstrom",
            FactKind::AdapterTime => "its adapter adds",
            FactKind::DebugBuild => "debug build",
        };
        Self { what: what.to_owned(), value: value.into(), kind: Some(kind) }
    }
}

impl FactKind {
    pub fn interruption(name: &str, owner: &str) -> Self {
        Self::Interruption { name: name.to_owned(), owner: owner.to_owned() }
    }
}
