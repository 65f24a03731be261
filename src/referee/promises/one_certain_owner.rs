//! TO BE WRITTEN.

use super::{Judgement, Promise};
use crate::analysis::timeline::Timeline;

pub const PROMISE: Promise = Promise {
    id: "one-certain-owner",
    title: "Never two owners who are both sure",
    rule: "To be written.",
    case: ("owner", "owners"),
    applies: |run| run.abilities.names,
    promised: |promises| promises.one_order,
    judge,
};

fn judge(timeline: &Timeline) -> Judgement {
    let found = crate::analysis::owners::find_certainties(timeline);
    Judgement::new(
        found.owners,
        found
            .overlaps
            .iter()
            .map(|c| super::Violation::new(&c.name, "two", crate::analysis::faults::Span::at(0), c.calls.clone()))
            .collect(),
    )
}

#[cfg(test)]
pub mod tests {
    use crate::promises::mutations::Mutation;

    pub const MUTATIONS: &[Mutation] = &[];
}
