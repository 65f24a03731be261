//! Chooses the violation that is quickest to understand, and lists its requests.

use std::collections::BTreeSet;

use quorate_api::NodeId;
use serde::Serialize;

use crate::analysis::faults::ms;
use crate::analysis::ops::OpIndex;
use crate::analysis::timeline::Timeline;
use crate::guarantees::Violation;
use crate::shared::history::ObjectKey;

/// Maximum number of requests that are listed.
const REQUESTS_MAX: usize = 8;

#[derive(Clone, Debug, Serialize)]
pub struct ShortestCounterexample {
    /// The affected name, group, lease or register, or an empty string if there is none.
    pub key: String,
    pub from_ms: f64,
    pub to_ms: f64,
    /// Requests in the order in which they were sent. Empty if only views show the violation.
    pub requests: Vec<CitedRequest>,
    /// Number of further requests that belong to the counterexample, but are not listed.
    pub omitted: usize,
    /// Reason why the requests violate the guarantee, with a full stop.
    pub explanation: String,
}

#[derive(Clone, Debug, Serialize)]
pub struct CitedRequest {
    pub node: Option<NodeId>,
    /// Name of `node`.
    pub server: String,
    pub from_ms: f64,
    /// Time at which the client stopped waiting, or else the end of the run.
    pub to_ms: f64,
    /// The request with its response.
    pub text: String,
    /// True if this is the response that cannot be right.
    pub is_culprit: bool,
}

impl ShortestCounterexample {
    /// Chooses the violation with the fewest requests, among those that a client saw if there are
    /// any. Groups lose a tie, because their member lists are long. Then the earliest one wins.
    pub(super) fn among<'v>(
        timeline: &Timeline,
        violations: impl IntoIterator<Item = &'v Violation>,
    ) -> Option<Self> {
        let shortest = violations.into_iter().min_by_key(|violation| {
            let calls = distinct_calls(violation);
            let is_of_group =
                calls.iter().any(|call| matches!(timeline.ops[*call].key(), ObjectKey::Group(_)));
            (violation.culprit.is_none(), calls.is_empty(), calls.len(), is_of_group)
        })?;
        Some(Self::of(timeline, shortest))
    }

    pub(super) fn has_culprit(&self) -> bool {
        self.requests.iter().any(|request| request.is_culprit)
    }

    /// Replaces the explanation, which repeats the requests. If only a server's view shows the
    /// violation, the old explanation stays as well, because it says what the view showed.
    pub(super) fn explain(&mut self, sentence: &str) {
        self.explanation = match self.has_culprit() {
            true => sentence.to_owned(),
            false => format!("{sentence} {}", self.explanation),
        };
    }

    fn of(timeline: &Timeline, violation: &Violation) -> Self {
        let mut calls = distinct_calls(violation);
        let omitted = calls.len().saturating_sub(REQUESTS_MAX);
        let others = calls.iter().copied().filter(|call| Some(*call) != violation.culprit);
        let earliest: BTreeSet<OpIndex> = others.take(omitted).collect();
        calls.retain(|call| !earliest.contains(call));

        let cite = |call: OpIndex| {
            let op = &timeline.ops[call];
            CitedRequest {
                node: op.node,
                server: op.server(),
                from_ms: ms(op.invoked),
                to_ms: ms(op.ended.unwrap_or(timeline.run_end())),
                text: op.describe(),
                is_culprit: Some(call) == violation.culprit,
            }
        };
        Self {
            key: violation.key.clone(),
            from_ms: ms(violation.span.from),
            to_ms: ms(violation.span.to.min(timeline.run_end())),
            requests: calls.into_iter().map(cite).collect(),
            omitted,
            explanation: format!("{violation}."),
        }
    }
}

fn distinct_calls(violation: &Violation) -> BTreeSet<OpIndex> {
    violation.calls.iter().copied().collect()
}
