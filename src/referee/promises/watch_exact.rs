//! TO BE WRITTEN.

use super::{Judgement, Promise};
use crate::analysis::timeline::Timeline;

pub const PROMISE: Promise = Promise {
    id: "watch-exact",
    title: "A watch has each change once, in order",
    rule: "To be written.",
    case: ("change", "changes"),
    applies: |run| run.abilities.watch && run.promises.one_order,
    promised: |promises| promises.one_order,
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
