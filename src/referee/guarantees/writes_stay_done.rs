//! Once a call of the client library has a definite result, none of its attempts has an effect.
//!
//! For example, this history is a violation, although every call has succeeded:
//!
//! ```text
//! 2.0 s   server 1 is paused, and an editor sends it a join with the metadata "up"
//! 3.3 s   the library has repeated the join at server 2, and the call returns
//! 3.4 s   the editor has changed the metadata to "draining"
//! 6.0 s   server 1 resumes, and applies the first attempt of the join
//! 6.1 s   the editor reads "up"
//! ```
//!
//! An *editor* is the only writer of its group, and makes one call at a time, including its
//! linearizable reads. No read overlaps a write, so it does not matter how often a call takes
//! effect before it returns. A read has to show each member as the last successful call left it.
//!
//! A correct system is not accused, because a call with an unknown outcome explains any later read,
//! and because the editors' leases outlast the run.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::Span;
use crate::analysis::timeline::Timeline;
use crate::analysis::words::seconds;
use crate::shared::finished::FinishedRun;
use crate::shared::history::Operation;
use crate::shared::noticed::{ApplicationEvent, EditOutcome, Noticed, edited_group};

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::WritesStayDone,
    title: "A write that is done stays done",
    rule: "An application joins a group, changes its metadata and leaves, through the client \
        library with its retries. Each read shows what the last successful call has written, or \
        what any call with an unknown outcome has tried to write.",
    case: ("read", "reads"),
    applies: has_editors,
    // Linearizable writes imply this, because the editors ask for linearizable reads.
    guaranteed: |guarantees| guarantees.one_order,
    check,
};

/// A member's metadata, or `None` if the member is not in the group.
type MemberState<'a> = Option<&'a str>;

/// The calls that have written one member so far.
#[derive(Default)]
struct MemberWrites<'a> {
    /// The state that the last successful call has left, and the time at which that call returned.
    done: Option<(MemberState<'a>, u64)>,
    /// The states that calls with an unknown outcome may write at any time.
    unknown: BTreeSet<MemberState<'a>>,
    /// True if the member has had a violation, which later reads would only repeat.
    is_reported: bool,
}

fn has_editors(run: &FinishedRun) -> bool {
    run.events.iter().any(|event| {
        matches!(
            event.operation,
            Operation::Noticed(Noticed { event: ApplicationEvent::ReadBack { .. }, .. })
        )
    })
}

fn check(timeline: &Timeline) -> GuaranteeResult {
    let mut result = GuaranteeResult::default();
    let mut groups = BTreeMap::<NodeId, BTreeMap<&str, MemberWrites>>::new();
    for recorded in &timeline.run.events {
        let Operation::Noticed(Noticed { home, event }) = &recorded.operation else { continue };
        let group = groups.entry(*home).or_default();

        match event {
            ApplicationEvent::Edited { member, meta, outcome } => {
                let writes = group.entry(member).or_default();
                match outcome {
                    EditOutcome::Done => writes.done = Some((meta.as_deref(), recorded.time)),
                    EditOutcome::Unknown => _ = writes.unknown.insert(meta.as_deref()),
                    EditOutcome::GuardFailed | EditOutcome::NotApplied => {}
                }
            }
            ApplicationEvent::ReadBack { members } => {
                // A member that nobody has written must be absent.
                for member in members.keys() {
                    group.entry(member).or_default();
                }
                result.cases += usize::from(!group.is_empty());

                for (member, writes) in group {
                    let shown = members.get(*member).map(String::as_str);
                    if !writes.is_reported && !writes.explain(shown) {
                        writes.is_reported = true;
                        let violation = writes.violation(*home, member, shown, recorded.time);
                        result.violations.push(violation);
                    }
                }
            }
            _ => {}
        }
    }

    // The reason is reported only if there was no case.
    result.untested_reason = Some("no editor read its group after a write".to_owned());
    result
}

impl MemberWrites<'_> {
    /// Returns whether a read may show this state.
    fn explain(&self, shown: MemberState) -> bool {
        shown == self.done.and_then(|(state, _)| state) || self.unknown.contains(&shown)
    }

    fn violation(&self, home: NodeId, member: &str, shown: MemberState, at: u64) -> Violation {
        let read = match shown {
            Some(meta) => format!("showed {member} with the metadata {meta}"),
            None => format!("did not show {member}"),
        };
        let written = match self.done {
            Some((Some(meta), done_at)) => {
                format!("its last successful call had written {meta} by {}", seconds(done_at))
            }
            Some((None, done_at)) => format!("it had left by {}", seconds(done_at)),
            None => "none of its calls had succeeded".to_owned(),
        };

        let text = format!("a read at {} {read}, although {written}", seconds(at));
        let from = self.done.map_or(at, |(_, done_at)| done_at);
        Violation::new(&edited_group(home), text, Span { from, to: at }, [])
    }
}

/// Mutations of recorded histories (see `mutations.rs`). Each adds the calls of one more editor.
#[cfg(test)]
pub mod tests {
    use quorate_api::NodeId;

    use crate::guarantees::mutations::{Edit, MS, Mutation};
    use crate::shared::history::{Operation, Process};
    use crate::shared::noticed::EditOutcome::{self, Done, NotApplied, Unknown};
    use crate::shared::noticed::{ApplicationEvent, Noticed, edited_group};

    /// A home that no recorded editor has.
    const HOME: NodeId = 99;
    const UP: Option<&str> = Some("up");
    const DRAINING: Option<&str> = Some("draining");
    const ABSENT: Option<&str> = None;

    fn write(state: Option<&str>, outcome: EditOutcome) -> ApplicationEvent {
        ApplicationEvent::Edited { member: "m".into(), meta: state.map(String::from), outcome }
    }

    fn read(state: Option<&str>) -> ApplicationEvent {
        let members = state.into_iter().map(|meta| ("m".into(), meta.into())).collect();
        ApplicationEvent::ReadBack { members }
    }

    fn add(edit: &mut Edit, events: &[ApplicationEvent]) -> Option<String> {
        for (position, event) in (1..).zip(events) {
            let noticed = Noticed { home: HOME, event: event.clone() };
            edit.add(position * MS, Process::Application, None, Operation::Noticed(noticed));
        }
        Some(edited_group(HOME))
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("cp", "older metadata returns", |_, edit| {
            add(edit, &[write(UP, Done), write(DRAINING, Done), read(DRAINING), read(UP)])
        }),
        Mutation::detected("cp", "a member that has left returns", |_, edit| {
            add(edit, &[write(UP, Done), write(ABSENT, Done), read(UP)])
        }),
        Mutation::detected("cp", "a member that has joined again is gone", |_, edit| {
            add(edit, &[write(ABSENT, Done), write(UP, Done), read(ABSENT)])
        }),
        Mutation::detected("cp", "a call that was not applied takes effect", |_, edit| {
            add(edit, &[write(UP, Done), write(DRAINING, NotApplied), read(DRAINING)])
        }),
        Mutation::detected("cp", "an unknown outcome does not explain the read", |_, edit| {
            add(edit, &[write(UP, Done), write(DRAINING, Unknown), read(ABSENT)])
        }),
        Mutation::detected("cp", "a member appears that nobody has written", |_, edit| {
            add(edit, &[read(UP)])
        }),
        Mutation::harmless("cp", "each read shows the last write", |_, edit| {
            add(edit, &[write(UP, Done), read(UP), write(ABSENT, Done), read(ABSENT)])
        }),
        Mutation::harmless("cp", "a join with an unknown outcome takes effect late", |_, edit| {
            add(edit, &[write(UP, Unknown), write(DRAINING, Done), read(DRAINING), read(UP)])
        }),
        Mutation::harmless("cp", "a leave with an unknown outcome takes effect late", |_, edit| {
            add(edit, &[write(UP, Done), write(ABSENT, Unknown), read(UP), read(ABSENT)])
        }),
        Mutation::unknown("cp", "nothing is read after a write", |_, edit| {
            edit.remove(|event| event.process == Process::Application);
            add(edit, &[read(ABSENT), write(UP, Done)])
        }),
    ];
}
