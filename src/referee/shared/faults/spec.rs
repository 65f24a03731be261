//! The definition of a kind of fault: its name, its requirements and its steps.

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
    pub(super) const fn new(name: &'static str, steps: FaultSteps) -> Self {
        Self { name, least_ms: 2_000, least_nodes: 3, steps }
    }
}

/// The steps of a fault: what it does, and when.
#[derive(Clone, Copy)]
pub(super) enum FaultSteps {
    /// One step, which lasts as long as the fault.
    One(Target),
    /// One step, which alternates between two targets from fault to fault.
    Alternate([Target; 2]),
    /// Several steps between two times, one after the other or overlapping.
    Several(fn(u64, u64, &mut Xoshiro256PlusPlus) -> Vec<FaultStep>),
}

/// A target with a start and an end, in milliseconds. A step without an end outlasts the run.
pub type FaultStep = (Target, u64, Option<u64>);
