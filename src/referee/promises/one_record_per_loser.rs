//! TO BE WRITTEN.

use super::{Judgement, Promise};
use crate::analysis::timeline::Timeline;

pub const PROMISE: Promise = Promise {
    id: "one-record-per-loser",
    title: "One conflict record for each loser",
    rule: "To be written.",
    case: ("losing grant", "losing grants"),
    applies: |run| run.promises.records,
    promised: |promises| promises.records,
    judge,
};

fn judge(timeline: &Timeline) -> Judgement {
    let c = crate::analysis::conflicts::find(timeline);
    let wrong = [c.missing, c.duplicate, c.wrong]
        .concat()
        .into_iter()
        .map(|line| super::Violation::new("", line, crate::analysis::faults::Span::at(0), []));
    Judgement { no_occasion: Some("no conflict".into()), ..Judgement::new(c.losing_grants, wrong.collect()) }
}

#[cfg(test)]
pub mod tests {
    use crate::promises::mutations::Mutation;

    pub const MUTATIONS: &[Mutation] = &[];
}
