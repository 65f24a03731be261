//! No read is stale: a read reflects every write that was acknowledged before the read began.
//!
//! For example, this history is a violation:
//!
//! ```text
//! 1.0 s   server 1 acknowledges that alice has registered job-1
//! 1.1 s   a client asks server 2 for job-1, and the response says that it has no owner
//! ```
//!
//! Linearizability implies this guarantee, but its checker reports only one read for each key,
//! whereas [`stale::find`] finds them all.
//!
//! A correct system is not accused, because a write counts only if its response came before the
//! read was sent. A missing entry is excused if a request or a lease may have deleted it.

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
    let violations = found.list.iter().map(|stale| violation(timeline, stale)).collect();
    GuaranteeResult::new(found.reads, violations)
}

fn violation(timeline: &Timeline, stale: &StaleRead) -> Violation {
    let read = timeline.ops[stale.read].describe();
    let write = timeline.ops[stale.write].describe();
    let text = format!("“{read}” began {:.1} ms after “{write}” was acknowledged", ms(stale.age));
    Violation::of_call(timeline, stale.read, text, [stale.write])
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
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
