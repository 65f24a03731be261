//! The definition of a kind of fault: its name, its requirements and its steps.
//!
//! The plan of a run gives each fault a time span. The definition fills that span with *steps*,
//! each of which applies one action, such as a kill, to the nodes that its [`Target`] chooses. Most
//! kinds have a single step.

use std::ops::Range;

use rand::rngs::Xoshiro256PlusPlus;

use super::target::Target;

/// The definition of a kind of fault.
#[derive(Clone, Copy)]
pub struct FaultSpec {
    /// The name in `--faults`. It must equal the name under which the `FaultKind` is serialised.
    pub name: &'static str,
    /// The shortest duration in which the fault can have an effect, including an election.
    pub least_ms: u64,
    /// The smallest cluster for which the fault makes sense.
    pub least_nodes: usize,
    pub(super) steps: FaultSteps,
}

impl FaultSpec {
    /// Defines a kind with the usual requirements. Three nodes are the smallest cluster that keeps
    /// a majority when it loses a node.
    pub(super) const fn new(name: &'static str, steps: FaultSteps) -> Self {
        Self { name, least_ms: 2_000, least_nodes: 3, steps }
    }

    pub(super) const fn with_least_ms(self, least_ms: u64) -> Self {
        Self { least_ms, ..self }
    }

    pub(super) const fn with_least_nodes(self, least_nodes: usize) -> Self {
        Self { least_nodes, ..self }
    }
}

/// The steps of a fault: what it does, and when.
#[derive(Clone, Copy)]
pub(super) enum FaultSteps {
    /// One step, which lasts as long as the fault.
    One(Target),
    /// One step, whose target alternates from one fault of this kind to the next.
    Alternate([Target; 2]),
    /// A function that fills the fault's time span with steps, which may overlap.
    Several(fn(from_ms: u64, until_ms: u64, rng: &mut Xoshiro256PlusPlus) -> Vec<FaultStep>),
}

/// A step whose times are known, but whose nodes are not chosen yet. Times are in milliseconds
/// since the run began.
#[derive(Clone, Copy)]
pub struct FaultStep {
    pub target: Target,
    pub at_ms: u64,
    /// `None` if the step outlasts the run.
    pub until_ms: Option<u64>,
}

impl FaultStep {
    pub(super) fn during(times_ms: Range<u64>, target: Target) -> Self {
        Self { target, at_ms: times_ms.start, until_ms: Some(times_ms.end) }
    }

    pub(super) fn permanent_from(at_ms: u64, target: Target) -> Self {
        Self { target, at_ms, until_ms: None }
    }
}
