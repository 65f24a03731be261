//! Groups are linearizable. Each group is checked by itself.

use super::linearizable_names::judge_keys;
use super::{Judgement, Promise};
use crate::analysis::linearizable::Scope;
use crate::analysis::timeline::Timeline;

pub const PROMISE: Promise = Promise {
    id: "linearizable-groups",
    title: "Groups are linearizable",
    rule: "One machine that takes one call at a time could have given every answer about a group, lists included.",
    case: ("group", "groups"),
    applies: |run| run.abilities.groups,
    promised: |promises| promises.linearizable,
    judge,
};

fn judge(timeline: &Timeline) -> Judgement {
    judge_keys(timeline, Scope::Groups)
}

#[cfg(test)]
pub mod tests {
    use crate::promises::mutations::Mutation;

    pub const MUTATIONS: &[Mutation] = &[];
}
