//! TO BE WRITTEN.

use super::{Judgement, Promise};
use crate::analysis::timeline::Timeline;

pub const PROMISE: Promise = Promise {
    id: "stale-owners-fenced",
    title: "A former owner's write is stopped",
    rule: "To be written.",
    case: ("write", "writes"),
    applies: |run| run.abilities.tokens && run.abilities.leases,
    promised: |promises| promises.one_order,
    judge,
};

fn judge(timeline: &Timeline) -> Judgement {
    let found = crate::analysis::fencing::find(timeline);
    Judgement {
        no_occasion: Some("no former owner wrote".into()),
        ..Judgement::new(
            found.saves,
            found.broken.iter().map(|e| super::Violation::new(&e.key, e.what(), e.span, e.calls.clone())).collect(),
        )
    }
}

#[cfg(test)]
pub mod tests {
    use crate::promises::mutations::Mutation;

    pub const MUTATIONS: &[Mutation] = &[];
}
