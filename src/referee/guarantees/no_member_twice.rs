//! A list of members is a set.
//!
//! For example, `worker-1` joins a group at server 1, gets no response, and joins again at another
//! server. It is a violation if a read of the group then returns `[worker-1, worker-1]`.
//!
//! Each response is judged on its own, so no delay or fault can make a correct system fail. The
//! history stores a list as a set, and keeps the members that were repeated in the field `twice`.

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::timeline::Timeline;
use crate::analysis::words::seconds;
use crate::shared::history::Operation;

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::NoMemberTwice,
    title: "No entry is listed twice",
    rule: "A read of a group lists each entry once, regardless of how often it was added.",
    case: ("list", "lists"),
    applies: |run| run.capabilities.groups,
    guaranteed: |_| true,
    check,
};

fn check(timeline: &Timeline) -> GuaranteeResult {
    let mut result = GuaranteeResult::default();
    for (call, op) in timeline.indexed_ops().filter(|(_, op)| op.acked().is_some()) {
        let Operation::Members { result: Some(list), .. } = op.operation else { continue };

        // An empty list cannot violate the guarantee, so it is not a case.
        if list.members.is_empty() {
            continue;
        }

        result.cases += 1;
        if let Some(member) = list.twice.first() {
            let text = format!("the list at {} has {member} more than once", seconds(op.invoked));
            result.violations.push(Violation::of_call(timeline, call, text, []));
        }
    }
    result
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
#[cfg(test)]
pub mod tests {
    use crate::guarantees::linearizable_groups::tests::{change_list, list};
    use crate::guarantees::mutations::Mutation;
    use crate::shared::history::Operation;

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("cp,ap", "a list has a member twice", |real, edit| {
            let op = list(real, edit)?;
            change_list(edit, op, |list| list.twice.extend(list.members.first().cloned()))
        }),
        Mutation::harmless("cp,ap", "a list has one more member", |real, edit| {
            let op = list(real, edit)?;
            change_list(edit, op, |list| list.members.extend(["newcomer".to_owned()]))
        }),
        Mutation::unknown("cp,ap", "all lists are empty", |_, edit| {
            for event in &mut edit.events {
                if let Operation::Members { result: Some(list), .. } = &mut event.operation {
                    list.members.clear();
                }
            }
            Some(String::new())
        }),
    ];
}
