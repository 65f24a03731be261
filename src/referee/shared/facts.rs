//! Details about a run that are not events, such as the version of a program or a warning.
//!
//! The report lists each *fact* as a label and a value. Some facts also affect the verdict or the
//! layout of the report. Those have a [`FactKind`], so that no decision depends on the wording of a
//! label.

use serde::{Deserialize, Serialize};

/// One detail about a run, or about all runs of a comparison.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fact {
    /// `None` for a fact that is only shown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<FactKind>,
    /// The label in the report, such as "file system".
    pub what: String,
    /// The text beside the label, such as "ext4".
    pub value: String,
}

/// The meaning of a fact that the referee acts on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FactKind {
    /// A short description of the system.
    About,
    /// The protocol of a *teaching model*, which is a textbook protocol that the referee simulates.
    Model,
    /// A partition interrupted this registration in a teaching model. The value says at which
    /// message.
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
    /// Returns the kind for an interrupted registration of `name` by `owner`.
    pub fn interruption(name: &str, owner: &str) -> Self {
        Self::Interruption { name: name.to_owned(), owner: owner.to_owned() }
    }
}
