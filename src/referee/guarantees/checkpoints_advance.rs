//! The checkpoint of a holder that keeps its lock never goes back.
//!
//! For example, this history is a violation, although every guard holds:
//!
//! ```text
//! 2.0 s   server 1 is paused, and the holder sends it step 5, which times out
//! 3.1 s   the holder has saved step 6 at server 2
//! 6.0 s   server 1 resumes, and applies step 5
//! 6.1 s   a read shows step 5
//! ```
//!
//! A *saver* is the only writer of its progress, and makes one call at a time.

use std::collections::BTreeMap;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::Span;
use crate::analysis::timeline::Timeline;
use crate::analysis::words::seconds;
use crate::shared::finished::FinishedRun;
use crate::shared::history::Operation;
use crate::shared::noticed::{ApplicationEvent, EditOutcome, Noticed, progress_name};

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::CheckpointsAdvance,
    title: "A holder's checkpoint never goes back",
    rule: "The holder of a lock saves its progress with a guard, and continues after a write with \
        an unknown outcome. No read shows an earlier step than one that was acknowledged or read.",
    case: ("read", "reads"),
    applies: has_savers,
    guaranteed: |guarantees| guarantees.one_order,
    check,
};

fn has_savers(run: &FinishedRun) -> bool {
    run.events.iter().any(|event| {
        matches!(
            event.operation,
            Operation::Noticed(Noticed { event: ApplicationEvent::Saved { .. }, .. })
        )
    })
}

fn check(timeline: &Timeline) -> GuaranteeResult {
    let mut result = GuaranteeResult::default();
    // For each saver, the last step that is known to have been applied, and since when.
    let mut reached = BTreeMap::new();
    for recorded in &timeline.run.events {
        let Operation::Noticed(Noticed { home, event }) = &recorded.operation else { continue };
        let at = recorded.time;
        match *event {
            ApplicationEvent::Saved { step, outcome: EditOutcome::Done } => {
                reached.insert(home, (step, at));
            }
            ApplicationEvent::ProgressRead { step } => {
                // A wrong step counts as reached too, because later reads would only repeat it.
                let Some((earlier, since)) = reached.insert(home, (step, at)) else { continue };
                result.add((step < earlier).then(|| {
                    let text = format!(
                        "a read at {} showed step {step}, although step {earlier} had been saved \
                         by {}",
                        seconds(at),
                        seconds(since)
                    );
                    Violation::new(&progress_name(*home), text, Span { from: since, to: at }, [])
                }));
            }
            _ => {}
        }
    }

    result.untested_reason = Some("no checkpoint was read after a write".to_owned());
    result
}

/// Mutations of recorded histories (see `mutations.rs`).
#[cfg(test)]
pub mod tests {
    use crate::guarantees::mutations::{Edit, Mutation};
    use crate::shared::noticed::EditOutcome::{self, Done, Unknown};
    use crate::shared::noticed::{ApplicationEvent, progress_name};

    /// Makes two writes with these outcomes, and then reads these steps.
    fn only(edit: &mut Edit, outcomes: [EditOutcome; 2], reads: &[u64]) -> Option<String> {
        let writes =
            (1..).zip(outcomes).map(|(step, outcome)| ApplicationEvent::Saved { step, outcome });
        let reads = reads.iter().map(|&step| ApplicationEvent::ProgressRead { step });
        Some(progress_name(edit.replace_applications(writes.chain(reads))))
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("cp", "an abandoned write replaces a later one", |_, edit| {
            only(edit, [Unknown, Done], &[2, 1])
        }),
        Mutation::detected("cp", "two unknown writes change places", |_, edit| {
            only(edit, [Unknown, Unknown], &[2, 1])
        }),
        Mutation::harmless("cp", "an unknown write is applied late, but in order", |_, edit| {
            only(edit, [Done, Unknown], &[1, 2])
        }),
        Mutation::unknown("cp", "nothing is read", |_, edit| only(edit, [Done, Done], &[])),
    ];
}
