//! Names are linearizable (Herlihy and Wing 1990). Each name is checked by itself.

use super::{Judgement, Promise, Violation};
use crate::analysis::linearizable::{self, KeyResult, Scope};
use crate::analysis::timeline::Timeline;
use crate::analysis::words::plural;

pub const PROMISE: Promise = Promise {
    id: "linearizable-names",
    title: "Names are linearizable",
    rule: "One machine that takes one call at a time could have given every answer about a name, reads included.",
    case: ("name", "names"),
    applies: |run| run.abilities.names,
    promised: |promises| promises.linearizable,
    judge,
};

fn judge(timeline: &Timeline) -> Judgement {
    judge_keys(timeline, Scope::Names)
}

/// Counts each name or group whose search came to an end.
pub fn judge_keys(timeline: &Timeline, scope: Scope) -> Judgement {
    let (mut judgement, mut undecided) = (Judgement::default(), Vec::new());
    for (key, result) in linearizable::check(timeline, scope) {
        match result {
            KeyResult::Linearizable => judgement.add(None),
            KeyResult::Unknown(why) => undecided.push(format!("{key}: {why}")),
            KeyResult::NotLinearizable { culprit, calls, text } => {
                judgement.add(Some(Violation { key, ..Violation::of_call(timeline, culprit, text, calls) }));
            }
        }
    }
    judgement.doubt =
        undecided.first().map(|first| format!("{} not decided ({first})", plural(undecided.len(), "key")));
    judgement
}

#[cfg(test)]
pub mod tests {
    use crate::promises::mutations::Mutation;

    pub const MUTATIONS: &[Mutation] = &[];
}
