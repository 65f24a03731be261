//! Writes are linearizable, whatever reads show: the promise of a Raft whose followers answer reads.

use super::linearizable_names::judge_keys;
use super::{Judgement, Promise};
use crate::analysis::linearizable::Scope;
use crate::analysis::timeline::Timeline;

pub const PROMISE: Promise = Promise {
    id: "linearizable-writes",
    title: "Writes are linearizable",
    rule: "One machine that takes one call at a time could have given the answers to all writes. Reads may lag behind.",
    case: ("name or group", "names and groups"),
    applies: |_| true,
    promised: |promises| promises.one_order,
    judge,
};

fn judge(timeline: &Timeline) -> Judgement {
    judge_keys(timeline, Scope::Writes)
}

#[cfg(test)]
pub mod tests {
    use crate::promises::mutations::Mutation;

    pub const MUTATIONS: &[Mutation] = &[];
}
