//! Every response is one that the API allows for its request. The client performs this check,
//! because the history format cannot represent a response about a different key.

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::Span;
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
    for (call, op) in timeline.indexed_ops() {
        if op.cause == Some(FailureCause::Mismatch) {
            let error = op.error.unwrap_or_default();
            let text =
                format!("{} at {} got a wrong response: {error}", op.f(), seconds(op.invoked));
            let mut violation = Violation::of_call(timeline, call, text, []);
            if violation.key.is_empty() {
                violation.key = op.operation.lease().unwrap_or_default().to_owned();
            }
            result.add(Some(violation));
        } else if op.acked().is_some() {
            result.add(None);
        }
    }
    for event in timeline.run.events.iter().filter(|event| event.process == Process::Observer) {
        if event.cause == Some(FailureCause::Mismatch) {
            let error = event.error.as_deref().unwrap_or_default();
            let text = format!("a list at {} was wrong: {error}", seconds(event.time));
            result.add(Some(Violation::new("", text, Span::at(event.time), [])));
        }
    }
    for event in &timeline.run.events {
        if let Operation::LateMismatch { description } = &event.operation {
            let text = format!("at {}, after the timeout, {description}", seconds(event.time));
            result.add(Some(Violation::new("", text, Span::at(event.time), [])));
        }
    }
    result
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::guarantees::mutations::{Edit, Mutation};
    use crate::shared::history::EventKind;

    fn fail_read(timeline: &Timeline, edit: &mut Edit, cause: FailureCause) -> Option<String> {
        let reads = timeline
            .ops
            .iter()
            .filter(|op| matches!(op.operation, Operation::Whereis { result: Some(_), .. }));
        let op = edit.pick(reads)?;
        edit.remove_response(op, EventKind::Fail);
        edit.response_mut(op).cause = Some(cause);
        Some(op.key().as_str().to_owned())
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("cp,ap", "a read gets a response for another name", |timeline, edit| {
            fail_read(timeline, edit, FailureCause::Mismatch)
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
        Mutation::harmless("cp,ap", "a read times out", |timeline, edit| {
            fail_read(timeline, edit, FailureCause::NoResponse)
        }),
    ];
}
