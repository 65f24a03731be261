//! An acknowledged write survives every fault.
//!
//! For example, this history is a violation:
//!
//! ```text
//! 1.0 s   server 1 grants job-1 to alice, without a lease
//! 2.0 s   all servers are killed and restarted
//! 9.0 s   the run ends, and no server shows alice as the owner of job-1
//! ```
//!
//! Unlike `nothing_lost`, this check excuses neither a loss of memory nor a conflict, so its row in
//! the report means the same for every system. The result counts only against systems with
//! linearizable writes, which have neither excuse.
//!
//! A correct system is not accused, because an entry is left out if a lease or any request, even
//! one without a response, may have deleted it. An entry that one server still has is not lost.

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::Span;
use crate::analysis::grants::AckedGrant;
use crate::analysis::losses;
use crate::analysis::timeline::Timeline;
use crate::analysis::words::seconds;

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::Durable,
    title: "No acknowledged write is lost",
    rule: "A name or a membership that has no lease, and that no request can have deleted, is \
        still there at the end of the run. Neither a restart nor a conflict may remove it.",
    case: ("write", "writes"),
    applies: |run| run.capabilities.has_entries(),
    guaranteed: |guarantees| guarantees.one_order,
    check,
};

fn check(timeline: &Timeline) -> GuaranteeResult {
    let mut result = GuaranteeResult::default();
    for (grant, is_lost) in losses::lasting_grants(timeline) {
        if is_lost {
            result.add(Some(violation(timeline, grant)));
        } else {
            result.add(None);
        }
    }

    // The reason is reported only if there was no case.
    result.untested_reason = Some("no entry was meant to last, and was read at the end".to_owned());
    result
}

fn violation(timeline: &Timeline, lost: &AckedGrant) -> Violation {
    let text = format!(
        "{} acknowledged the entry of {} at {}, which was gone at the end",
        timeline.ops[lost.op].server(),
        lost.owner,
        seconds(lost.acked)
    );
    let span = Span { from: lost.invoked, to: timeline.run_end() };
    Violation::new(lost.key, text, span, [lost.op])
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
#[cfg(test)]
pub mod tests {
    use crate::analysis::faults::Span;
    use crate::analysis::timeline::Timeline;
    use crate::guarantees::entry_edits::{hide_name, pick_lasting_grant};
    use crate::guarantees::mutations::{Edit, Mutation};
    use crate::shared::history::Operation;

    /// Removes a name that should stay from all views of these servers, and drops its reads.
    fn lose(real: &Timeline, edit: &mut Edit, nodes: &[u64]) -> Option<String> {
        let grant = pick_lasting_grant(real, edit)?;
        edit.remove(|event| {
            event.operation.is_read() && event.operation.key().as_str() == grant.key
        });
        hide_name(edit, grant.key, nodes, Span { from: grant.acked, to: u64::MAX })
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("cp", "all servers lose a name", |real, edit| {
            lose(real, edit, &real.run.header.nodes)
        }),
        Mutation::harmless("cp", "only one server loses a name", |real, edit| {
            lose(real, edit, &[1])
        }),
        Mutation::unknown("cp", "the history stops before the final state", |real, edit| {
            edit.remove(|event| event.operation == Operation::End);
            lose(real, edit, &real.run.header.nodes)
        }),
        Mutation::unknown("cp", "nothing is read at the end", |_, edit| {
            edit.remove(|event| event.operation.is_read());
            Some(String::new())
        }),
    ];
}
