//! A write that is guarded by a fencing token is never applied after that grant has ended.
//!
//! For example, this history is a violation, although the late write has returned no result:
//!
//! ```text
//! 2.0 s   server 1 is paused, and a leader sends it the checkpoint 1 under fencing token 7
//! 4.3 s   a successor has taken the lock over at server 2, and has fencing token 9
//! 4.4 s   the successor has written the checkpoint 2
//! 6.0 s   server 1 resumes, and applies the first write
//! 6.1 s   a read shows the checkpoint 1
//! ```
//!
//! A *checkpointer* plays all leaders of one lock, and is the only writer of its checkpoint. It
//! makes one call at a time, so each call began after the previous event of that checkpointer.
//!
//! A correct system is not accused, because a grant counts as ended only once a response has shown
//! that. A write with an unknown outcome may have been applied just before that end, so it explains
//! any read until a write that began after that end has replaced it.

use std::collections::BTreeMap;

use quorate_api::NodeId;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::Span;
use crate::analysis::timeline::Timeline;
use crate::analysis::words::seconds;
use crate::shared::finished::FinishedRun;
use crate::shared::history::Operation;
use crate::shared::noticed::{ApplicationEvent, EditOutcome, Noticed, checkpoint_name};

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::GuardsHold,
    title: "Deposed leaders cannot write",
    rule: "An application guards each write with the fencing token of a lock. No write succeeds \
        if it began after that grant had ended. No read shows such a write or a rejected one, and \
        a write with an unknown outcome never replaces the write of a successor.",
    case: ("late write", "late writes"),
    applies: has_checkpointers,
    // Linearizable writes imply this, because the checkpointers ask for linearizable reads.
    guaranteed: |guarantees| guarantees.one_order,
    check,
};

/// The calls of one checkpointer so far. A write is identified by its metadata.
#[derive(Default)]
struct CheckpointWrites<'a> {
    /// The fencing tokens whose grants have ended, each with the time at which that was certain.
    deposed: BTreeMap<&'a str, u64>,
    /// The writes with an unknown outcome that a read may still show, with their fencing tokens.
    unknown: BTreeMap<&'a str, &'a str>,
    /// The writes that no read may show, each with the reason, and the time from which it applies.
    ruled_out: BTreeMap<&'a str, (&'static str, u64)>,
    /// True once a write has succeeded. Until then, the system may be rejecting every guard.
    has_written: bool,
    /// The late writes whose guards have failed. They become cases when a read has followed them.
    unread_rejections: usize,
}

fn has_checkpointers(run: &FinishedRun) -> bool {
    run.events.iter().any(|event| {
        matches!(
            event.operation,
            Operation::Noticed(Noticed { event: ApplicationEvent::Checkpointed { .. }, .. })
        )
    })
}

fn check(timeline: &Timeline) -> GuaranteeResult {
    let mut result = GuaranteeResult::default();
    let mut checkpoints = BTreeMap::<NodeId, CheckpointWrites>::new();
    for recorded in &timeline.run.events {
        let Operation::Noticed(Noticed { home, event }) = &recorded.operation else { continue };
        let writes = checkpoints.entry(*home).or_default();
        let at = recorded.time;
        let violation = |text: String, from: u64| {
            Violation::new(&checkpoint_name(*home), text, Span { from, to: at }, [])
        };

        match event {
            ApplicationEvent::Deposed { token } => {
                writes.deposed.entry(token.as_str()).or_insert(at);
            }
            ApplicationEvent::Checkpointed { meta, token, outcome } => {
                if *outcome == EditOutcome::Done
                    && let Some(&ended) = writes.deposed.get(token.as_str())
                {
                    let text = format!(
                        "a write under fencing token {token} succeeded at {}, although it began \
                         after that grant had ended by {}",
                        seconds(at),
                        seconds(ended)
                    );
                    result.add(Some(violation(text, ended)));
                } else {
                    writes.add(meta, token, *outcome, at);
                }
            }
            ApplicationEvent::CheckpointRead { meta } => {
                result.cases += std::mem::take(&mut writes.unread_rejections);

                // The write is removed, because later reads would only repeat its violation.
                if let Some((reason, since)) = writes.ruled_out.remove(meta.as_str()) {
                    let text = format!(
                        "a read at {} showed the guarded write {meta}, which {reason} by {}",
                        seconds(at),
                        seconds(since)
                    );
                    result.violations.push(violation(text, since));
                }
            }
            _ => {}
        }
    }

    // The reason is reported only if there was no case.
    let reason = "no checkpoint was read after both a leader and a deposed one had written";
    result.untested_reason = Some(reason.to_owned());
    result
}

impl<'a> CheckpointWrites<'a> {
    /// Adds a write that has returned at `at`, and whose outcome is no violation in itself.
    fn add(&mut self, meta: &'a str, token: &'a str, outcome: EditOutcome, at: u64) {
        let deposed_at = self.deposed.get(token).copied();
        match (outcome, deposed_at) {
            (EditOutcome::Done, _) => {
                self.has_written = true;
                for (earlier, its_token) in std::mem::take(&mut self.unknown) {
                    if self.deposed.contains_key(its_token) {
                        self.ruled_out.insert(earlier, ("a successor had superseded", at));
                    } else {
                        self.unknown.insert(earlier, its_token);
                    }
                }
            }
            (EditOutcome::GuardFailed | EditOutcome::NotApplied, _) => {
                let is_case = outcome == EditOutcome::GuardFailed && deposed_at.is_some();
                self.unread_rejections += usize::from(is_case && self.has_written);
                self.ruled_out.insert(meta, ("had been rejected", at));
            }
            (EditOutcome::Unknown, Some(ended)) => {
                self.ruled_out.insert(meta, ("began after its grant had ended", ended));
            }
            (EditOutcome::Unknown, None) => {
                self.unknown.insert(meta, token);
            }
        }
    }
}

/// Mutations of recorded histories (see `mutations.rs`). Each adds the calls of one more
/// checkpointer.
#[cfg(test)]
pub mod tests {
    use crate::guarantees::mutations::{Edit, Mutation};
    use crate::shared::noticed::EditOutcome::{self, Done, GuardFailed, NotApplied, Unknown};
    use crate::shared::noticed::{ApplicationEvent, checkpoint_name};

    fn depose(token: u64) -> ApplicationEvent {
        ApplicationEvent::Deposed { token: token.to_string() }
    }

    fn write(meta: &str, token: u64, outcome: EditOutcome) -> ApplicationEvent {
        ApplicationEvent::Checkpointed { meta: meta.into(), token: token.to_string(), outcome }
    }

    fn read(meta: &str) -> ApplicationEvent {
        ApplicationEvent::CheckpointRead { meta: meta.into() }
    }

    /// Replaces the events of all applications.
    fn only(edit: &mut Edit, events: &[ApplicationEvent]) -> Option<String> {
        Some(checkpoint_name(edit.replace_applications(events.iter().cloned())))
    }

    /// Adds the events after one correct round, which leaves the lock with the fencing token 2.
    fn add(edit: &mut Edit, events: &[ApplicationEvent]) -> Option<String> {
        let round = [depose(1), write("new", 2, Done), write("old", 1, GuardFailed), read("new")];
        only(edit, &[round.as_slice(), events].concat())
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("cp", "a deposed leader's write succeeds", |_, edit| {
            add(edit, &[depose(2), write("a", 2, Done)])
        }),
        Mutation::detected("cp", "a write whose guard failed is read", |_, edit| {
            add(edit, &[read("old")])
        }),
        Mutation::detected("cp", "a write that was not applied is read", |_, edit| {
            add(edit, &[write("a", 2, NotApplied), read("a")])
        }),
        Mutation::detected("cp", "a deposed leader's unknown write is read", |_, edit| {
            add(edit, &[depose(2), write("a", 2, Unknown), read("a")])
        }),
        Mutation::detected("cp", "a delayed write replaces that of a successor", |_, edit| {
            add(edit, &[write("a", 2, Unknown), depose(2), write("b", 3, Done), read("a")])
        }),
        Mutation::harmless("cp", "a deposed leader's unknown write is not read", |_, edit| {
            add(edit, &[depose(2), write("a", 2, Unknown), read("new")])
        }),
        Mutation::harmless("cp", "an unknown write was applied before the takeover", |_, edit| {
            add(edit, &[write("a", 2, Unknown), depose(2), write("b", 3, Unknown), read("a")])
        }),
        Mutation::harmless("cp", "a delayed write replaces one of the same leader", |_, edit| {
            add(edit, &[write("a", 2, Unknown), write("b", 2, Done), depose(2), read("a")])
        }),
        Mutation::unknown("cp", "every guard fails", |_, edit| {
            only(edit, &[depose(1), write("a", 1, GuardFailed), read("")])
        }),
        Mutation::unknown("cp", "no late write reaches its guard", |_, edit| {
            only(edit, &[write("a", 1, Done), depose(1), write("b", 1, NotApplied), read("a")])
        }),
        Mutation::unknown("cp", "nothing is read after a late write", |_, edit| {
            only(edit, &[write("a", 1, Done), read("a"), depose(1), write("b", 1, GuardFailed)])
        }),
    ];
}
