//! Every response is one that the API allows for its request.
//!
//! For example, it is a violation if a lookup of job-1 returns the entry of job-2, or if a list has
//! one name twice. The history format cannot represent such a response. The client that receives it
//! therefore records a [mismatch](FailureCause::Mismatch), and this check only collects those.
//!
//! A correct system is not accused, because a mismatch depends on one request and its response
//! alone, and not on timing or faults. A timeout or a rejection is not a mismatch.

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::Span;
use crate::analysis::ops::OpIndex;
use crate::analysis::timeline::Timeline;
use crate::analysis::words::seconds;
use crate::shared::history::{FailureCause, Operation, Process};

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::AnswersFit,
    title: "Every response matches its request",
    rule: "A response is well-formed, is one that the API allows for the request, and refers to \
        the name, owner, group, member or lease in the request.",
    case: ("response", "responses"),
    // The referee does not know every response that other systems may give.
    applies: |run| run.decides,
    guaranteed: |_| true,
    check,
};

fn check(timeline: &Timeline) -> GuaranteeResult {
    let mut result = GuaranteeResult::default();

    // Every response that a client received is a case.
    for (call, op) in timeline.indexed_ops() {
        if op.cause == Some(FailureCause::Mismatch) {
            result.add(Some(wrong_response(timeline, call)));
        } else if op.acked().is_some() {
            result.add(None);
        }
    }

    // The referee's observer lists the state of each server. Its requests are not client
    // operations, so they appear only among the events.
    for event in &timeline.run.events {
        if event.process == Process::Observer && event.cause == Some(FailureCause::Mismatch) {
            let error = event.error.as_deref().unwrap_or_default();
            let text = format!("a list at {} was wrong: {error}", seconds(event.time));
            result.add(Some(Violation::new("", text, Span::at(event.time), [])));
        }
    }

    // A wrong response that arrives after its request has timed out is an event of its own.
    for event in &timeline.run.events {
        if let Operation::LateMismatch { description } = &event.operation {
            let text = format!("at {}, after the timeout, {description}", seconds(event.time));
            result.add(Some(Violation::new("", text, Span::at(event.time), [])));
        }
    }
    result
}

fn wrong_response(timeline: &Timeline, call: OpIndex) -> Violation {
    let op = &timeline.ops[call];
    let error = op.error.unwrap_or_default();
    let text = format!("{} at {} got a wrong response: {error}", op.f(), seconds(op.invoked));
    let mut violation = Violation::of_call(timeline, call, text, []);

    // A request about a lease has no name or group, so the lease serves as the key.
    if violation.key.is_empty() {
        violation.key = op.operation.lease().unwrap_or_default().to_owned();
    }
    violation
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::guarantees::mutations::{Edit, Mutation};
    use crate::shared::history::EventKind;

    /// Turns a successful lookup into a failure with this cause.
    fn fail_read(real: &Timeline, edit: &mut Edit, cause: FailureCause) -> Option<String> {
        let reads = real
            .ops
            .iter()
            .filter(|op| matches!(op.operation, Operation::Whereis { result: Some(_), .. }));
        let op = edit.pick(reads)?;
        edit.remove_response(op, EventKind::Fail);
        edit.response_mut(op).cause = Some(cause);
        Some(op.key().as_str().to_owned())
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("cp,ap", "a read gets a response for another name", |real, edit| {
            fail_read(real, edit, FailureCause::Mismatch)
        }),
        Mutation::detected("cp,ap", "a list has a name twice", |_, edit| {
            let is_view = |at: &usize| {
                edit.events[*at].kind == EventKind::Ok
                    && matches!(edit.events[*at].operation, Operation::View(_))
            };
            let views: Vec<usize> = (0..edit.events.len()).filter(is_view).collect();
            let at = edit.pick(views)?;
            edit.events[at].kind = EventKind::Fail;
            edit.events[at].cause = Some(FailureCause::Mismatch);
            Some(String::new())
        }),
        Mutation::harmless("cp,ap", "a read times out", |real, edit| {
            fail_read(real, edit, FailureCause::NoResponse)
        }),
    ];
}
