//! Chooses the violation that is quickest to understand, and lists its requests.
//!
//! A violated guarantee often has many violations, and the report shows only one of them. The
//! *culprit* of a violation is the request whose response cannot be right. A violation has no
//! culprit if no single response is wrong, for example if only a server's view shows it.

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

/// The effort of understanding a violation. Fields are compared in order, and `false` is easier.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Difficulty {
    lacks_culprit: bool,
    lacks_requests: bool,
    requests: usize,
    /// Groups lose a tie, because their member lists are long.
    is_about_group: bool,
}

impl Difficulty {
    fn of(timeline: &Timeline, violation: &Violation) -> Self {
        let calls = distinct_calls(violation);
        let mut keys = calls.iter().map(|call| timeline.ops[*call].key());
        Self {
            lacks_culprit: violation.culprit.is_none(),
            lacks_requests: calls.is_empty(),
            requests: calls.len(),
            is_about_group: keys.any(|key| matches!(key, ObjectKey::Group(_))),
        }
    }
}

impl ShortestCounterexample {
    /// Chooses the first violation with the lowest [`Difficulty`]. Returns `None` if there are no
    /// violations.
    pub(super) fn among<'v>(
        timeline: &Timeline,
        violations: impl IntoIterator<Item = &'v Violation>,
    ) -> Option<Self> {
        let easiest =
            violations.into_iter().min_by_key(|violation| Difficulty::of(timeline, violation))?;
        Some(Self::of(timeline, easiest))
    }

    fn of(timeline: &Timeline, violation: &Violation) -> Self {
        let calls = distinct_calls(violation);
        let omitted = calls.len().saturating_sub(REQUESTS_MAX);

        // If there are too many requests, omit the earliest ones, but never the culprit.
        let mut left_to_omit = omitted;
        let mut requests = Vec::new();
        for call in calls {
            let is_culprit = Some(call) == violation.culprit;
            if left_to_omit > 0 && !is_culprit {
                left_to_omit -= 1;
                continue;
            }

            let op = &timeline.ops[call];
            requests.push(CitedRequest {
                node: op.node,
                server: op.server(),
                from_ms: ms(op.invoked),
                to_ms: ms(op.ended.unwrap_or(timeline.run_end())),
                text: op.describe(),
                is_culprit,
            });
        }

        Self {
            key: violation.key.clone(),
            from_ms: ms(violation.span.from),
            to_ms: ms(violation.span.to.min(timeline.run_end())),
            requests,
            omitted,
            explanation: format!("{violation}."),
        }
    }

    pub(super) fn has_culprit(&self) -> bool {
        self.requests.iter().any(|request| request.is_culprit)
    }

    /// Replaces the explanation, which repeats the requests. If only a server's view shows the
    /// violation, the old explanation stays as well, because it says what the view showed.
    pub(super) fn explain(&mut self, sentence: &str) {
        self.explanation = if self.has_culprit() {
            sentence.to_owned()
        } else {
            format!("{sentence} {}", self.explanation)
        };
    }
}

/// Returns the operations of a violation, each once, in order of invocation.
fn distinct_calls(violation: &Violation) -> BTreeSet<OpIndex> {
    violation.calls.iter().copied().collect()
}
