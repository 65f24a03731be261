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

fn judge(_: &Timeline) -> Judgement {
    Judgement::default()
}

#[cfg(test)]
pub mod tests {
    use crate::promises::mutations::Mutation;

    pub const MUTATIONS: &[Mutation] = &[];
}
