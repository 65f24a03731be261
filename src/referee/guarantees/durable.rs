//! An acknowledged write survives every fault. Unlike `nothing_lost`, this excuses neither a loss
//! of memory nor a conflict, so its row means the same for every system.

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::Span;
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
        result.add(is_lost.then(|| {
            let text = format!(
                "{} acknowledged the entry of {} at {}, which was gone at the end",
                timeline.ops[grant.op].server(),
                grant.owner,
                seconds(grant.acked)
            );
            let span = Span { from: grant.invoked, to: timeline.run_end() };
            Violation::new(grant.key, text, span, [grant.op])
        }));
    }
    result.untested_reason = Some("no entry was meant to last, and was read at the end".to_owned());
    result
}

#[cfg(test)]
pub mod tests {
    use crate::analysis::faults::Span;
    use crate::analysis::timeline::Timeline;
    use crate::guarantees::entry_edits::{hide_name, stays};
    use crate::guarantees::mutations::{Edit, Mutation};
    use crate::shared::history::Operation;

    /// Removes a name that should stay from all views of these servers, and drops its reads.
    fn lose(real: &Timeline, edit: &mut Edit, nodes: &[u64]) -> Option<String> {
        let grant = stays(real, edit)?;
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
