//! No read is stale. Linearizability implies this, but its checker reports only one read per key,
//! whereas this check finds them all.

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::ms;
use crate::analysis::stale::{self, StaleRead};
use crate::analysis::timeline::Timeline;

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::FreshReads,
    title: "No read is stale",
    rule: "A read that begins after a write was acknowledged never returns the state from before \
        that write.",
    case: ("read", "reads"),
    applies: |run| run.capabilities.has_entries(),
    guaranteed: |guarantees| guarantees.linearizable,
    check,
};

fn check(timeline: &Timeline) -> GuaranteeResult {
    let found = stale::find(timeline);
    let violation = |StaleRead { read, write, age }: &StaleRead| {
        let shown = timeline.ops[*read].describe();
        let written = timeline.ops[*write].describe();
        let text = format!("“{shown}” began {:.1} ms after “{written}” was acknowledged", ms(*age));
        Violation::of_call(timeline, *read, text, [*write])
    };
    GuaranteeResult::new(found.reads, found.list.iter().map(violation).collect())
}

#[cfg(test)]
pub mod tests {
    use crate::guarantees::linearizable_groups::tests::MISSED_MEMBER;
    use crate::guarantees::linearizable_names::tests::{
        EARLY_READ, ENDED_GRANT, LOST_RESPONSE, MISSED_GRANT, ended, whereis,
    };
    use crate::guarantees::mutations::Mutation;

    pub const MUTATIONS: &[Mutation] = &[
        MISSED_GRANT,
        ENDED_GRANT,
        MISSED_MEMBER,
        EARLY_READ,
        LOST_RESPONSE,
        Mutation::harmless(
            "cp",
            "a read shows a grant just before its deletion is acknowledged",
            |real, edit| {
                let (grant, _) = ended(real, edit)?;
                let first_end = real.names.given_up_at(grant)?;
                edit.call(first_end, 1, whereis(grant, true));
                Some(grant.key.into())
            },
        ),
        Mutation::unknown("cp", "nobody reads", |_, edit| {
            edit.remove(|event| event.operation.is_read());
            Some(String::new())
        }),
    ];
}
