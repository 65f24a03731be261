//! TO BE WRITTEN.

use super::{Judgement, Promise};
use crate::analysis::timeline::Timeline;

pub const PROMISE: Promise = Promise {
    id: "agreement",
    title: "All servers agree after the heal",
    rule: "To be written.",
    case: ("comparison", "comparisons"),
    applies: |_| true,
    promised: |promises| promises.converges,
    judge,
};

fn judge(timeline: &Timeline) -> Judgement {
    let found = crate::analysis::convergence::find(timeline);
    let late = found.failures(timeline.run.bounds.convergence).into_iter().flat_map(|heal| &heal.differing);
    let keys = late
        .chain(&found.differing_at_end)
        .map(|key| super::Violation::new(key, "differs", crate::analysis::faults::Span::at(0), []));
    Judgement::new(found.divergence.len(), keys.collect())
}

#[cfg(test)]
pub mod tests {
    use crate::promises::mutations::Mutation;

    pub const MUTATIONS: &[Mutation] = &[];
}
