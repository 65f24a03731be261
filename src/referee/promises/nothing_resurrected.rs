//! TO BE WRITTEN.

use super::{Judgement, Promise};
use crate::analysis::timeline::Timeline;

pub const PROMISE: Promise = Promise {
    id: "nothing-resurrected",
    title: "Nothing ended comes back",
    rule: "To be written.",
    case: ("ended grant", "ended grants"),
    applies: |_| true,
    promised: |promises| promises.one_order || promises.converges,
    judge,
};

fn judge(timeline: &Timeline) -> Judgement {
    let found = crate::analysis::lost::find(timeline);
    Judgement::new(
        found.ended_judged,
        found
            .resurrected
            .iter()
            .map(|c| super::Violation::new(&c.key, &c.why, crate::analysis::faults::Span::at(0), []))
            .collect(),
    )
}

#[cfg(test)]
pub mod tests {
    use crate::promises::mutations::Mutation;

    pub const MUTATIONS: &[Mutation] = &[];
}
