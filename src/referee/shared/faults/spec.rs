//! The definition of a kind of fault: its name, its requirements and its steps.
//!
//! The plan of a run gives each fault a time span. The definition fills that span with *steps*,
//! each of which applies one action, such as a kill, to the nodes that its [`Target`] chooses. Most
//! kinds have a single step.

use rand::rngs::Xoshiro256PlusPlus;

use super::target::Target;

/// The definition of a kind of fault.
#[derive(Clone, Copy)]
pub struct FaultSpec {
    /// The name in `--faults` and in files. It is the name of the `FaultKind` variant, in
    /// kebab-case.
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

/// A step as `(target, at_ms, until_ms)`, in milliseconds since the run began. A step without an
/// end outlasts the run.
pub type FaultStep = (Target, u64, Option<u64>);
