//! The phases of a run, which the runner announces so that its caller can show progress.

use std::fmt;

/// A phase of a run. A complete run passes through the phases in this order, except that `Fault`
/// and `Healed` recur with each fault. Faults may overlap, so these two need not alternate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RunPhase {
    /// The system's nodes are starting.
    Starting,
    /// The workload begins, and no fault has begun yet.
    Calm,
    /// A fault, or one step of a fault, is due.
    Fault {
        /// The fault's name in `--faults`, or its command in a scenario. This is free text,
        /// because a saved schedule may contain any name.
        kind: String,
    },
    /// A fault has ended. Other faults may still be active.
    Healed,
    /// The workload is over, and the runner waits for the nodes to recover and to converge.
    Settling,
    /// The clients read the final state of every key.
    Reading,
    /// The system's nodes are stopping.
    Stopping,
}

impl fmt::Display for RunPhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Starting => "starting",
            Self::Calm => "calm",
            Self::Fault { kind } => kind,
            Self::Healed => "healed",
            Self::Settling => "settling",
            Self::Reading => "reading",
            Self::Stopping => "stopping",
        })
    }
}
