//! TO BE WRITTEN.

use super::{Judgement, Promise};
use crate::analysis::timeline::Timeline;

pub const PROMISE: Promise = Promise {
    id: "losers-notified",
    title: "Every loser is notified",
    rule: "To be written.",
    case: ("loser", "losers"),
    applies: |run| run.promises.records && run.abilities.conflicts && run.abilities.leases,
    promised: |promises| promises.records,
    judge,
};

fn judge(timeline: &Timeline) -> Judgement {
    let found = crate::analysis::conflicts::find_notices(timeline);
    Judgement {
        no_occasion: Some("no loser".into()),
        ..Judgement::new(
            found.owed,
            [found.missing, found.wrong]
                .concat()
                .iter()
                .map(|e| super::Violation::new(&e.key, e.what(), e.span, e.calls.clone()))
                .collect(),
        )
    }
}

#[cfg(test)]
pub mod tests {
    use crate::promises::mutations::Mutation;

    pub const MUTATIONS: &[Mutation] = &[];
}
