//! TO BE WRITTEN.

use super::{Judgement, Promise};
use crate::analysis::timeline::Timeline;

pub const PROMISE: Promise = Promise {
    id: "tokens-rise",
    title: "Tokens rise from grant to grant",
    rule: "To be written.",
    case: ("pair", "pairs"),
    applies: |run| run.abilities.tokens,
    promised: |promises| promises.one_order,
    judge,
};

fn judge(timeline: &Timeline) -> Judgement {
    let found = crate::analysis::fencing::find(timeline);
    Judgement::new(
        found.pairs,
        found.disordered.iter().map(|e| super::Violation::new(&e.key, e.what(), e.span, e.calls.clone())).collect(),
    )
}

#[cfg(test)]
pub mod tests {
    use crate::promises::mutations::Mutation;

    pub const MUTATIONS: &[Mutation] = &[];
}
