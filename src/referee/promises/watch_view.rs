//! TO BE WRITTEN.

use super::{Judgement, Promise};
use crate::analysis::timeline::Timeline;

pub const PROMISE: Promise = Promise {
    id: "watch-view",
    title: "A watcher has what its server shows",
    rule: "To be written.",
    case: ("change", "changes"),
    applies: |run| run.abilities.watch,
    promised: |_| true,
    judge,
};

fn judge(timeline: &Timeline) -> Judgement {
    let w = crate::analysis::watches::find(timeline);
    Judgement::new(
        w.reported,
        [w.missed, w.disordered, w.untrue, w.wrong_at_end]
            .concat()
            .iter()
            .map(|e| super::Violation::new(&e.key, e.what(), e.span, e.calls.clone()))
            .collect(),
    )
}

#[cfg(test)]
pub mod tests {
    use crate::promises::mutations::Mutation;

    pub const MUTATIONS: &[Mutation] = &[];
}
