//! The page's list of violations, each with the operations that prove it.
//!
//! An *anomaly* is a violation of any guarantee, whether or not the system claims that guarantee.
//! Many anomalies cite the same operations, and an operation with its raw events is large. Each
//! cited operation is therefore stored once, as a [`Call`], and anomalies refer to it by index.
//! Once the size limit is reached, further anomalies are listed without the operations that do not
//! fit.

use std::collections::HashMap;

use quorate_api::NodeId;
use quorate_process::shell_word;
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

use super::findings::Findings;
use super::name_rows::TwoOwners;
use crate::analysis::faults::ms;
use crate::analysis::ops::{ClientOutcome, OpIndex};
use crate::analysis::timeline::Timeline;
use crate::guarantees::{CheckedGuarantee, GuaranteeId, Violation};
use crate::saved::HISTORY_FILE;
use crate::shared::history::{EventKind, HistoryEvent, Process};

/// Maximum number of violations listed per system and guarantee.
const LISTED_MAX: usize = 20;
/// Maximum number of operations that one anomaly cites.
const CALLS_MAX: usize = 12;
/// Estimated size of a [`Call`] as JSON, without its text and its events.
const CALL_OVERHEAD_BYTES: usize = 80;

#[derive(Serialize)]
pub(super) struct Anomalies {
    list: Vec<Anomaly>,
    /// All operations that anomalies cite, each once.
    calls: Vec<Call>,
}

/// A violation of a guarantee. Times are in milliseconds of the run.
#[derive(Serialize)]
struct Anomaly {
    /// The title of the guarantee.
    kind: String,
    /// The affected name or group, or an empty string if there is none.
    key: String,
    from: f64,
    to: f64,
    text: String,
    /// The rule of the guarantee.
    #[serde(rename = "why")]
    rule: String,
    /// True if the anomaly violates a guarantee that the system claims.
    broken: bool,
    /// The number of this period in the timeline, if the anomaly is a name with two owners.
    number: Option<usize>,
    /// The operations that prove the anomaly, in order of invocation, as indexes in
    /// [`Anomalies::calls`].
    calls: Vec<usize>,
    /// The operation whose response cannot be right, as an index in the same list.
    culprit: Option<usize>,
    /// True if `calls` omits operations, because of [`CALLS_MAX`] or of the page's size limit.
    #[serde(rename = "cut")]
    truncated: bool,
    /// The command that repeats the check when it is run in the run's directory.
    check: String,
}

/// A cited operation. Times are in milliseconds of the run.
#[derive(Serialize)]
struct Call {
    process: u64,
    node: Option<NodeId>,
    from: f64,
    /// `None` if the operation may take effect at any later time.
    to: Option<f64>,
    text: String,
    /// The invocation and its completion, if there is one, as they appear in the history.
    events: Vec<Box<RawValue>>,
}

/// Lists the first anomalies of each guarantee. Their operations take at most `bytes_max`.
pub(super) fn list(
    timeline: &Timeline,
    found: &Findings,
    two_owners: &[TwoOwners],
    bytes_max: usize,
) -> Anomalies {
    let mut citations = Citations::new(timeline, bytes_max);
    let mut list = Vec::new();
    for guarantee in &found.guarantees {
        for violation in guarantee.violations.iter().take(LISTED_MAX) {
            let mut proof = violation.calls.clone();
            proof.sort_unstable();
            proof.dedup();
            let calls: Vec<usize> =
                proof.iter().take(CALLS_MAX).filter_map(|op| citations.cite(*op)).collect();

            list.push(Anomaly {
                kind: guarantee.title.to_owned(),
                key: violation.key.clone(),
                from: ms(violation.span.from),
                to: ms(violation.span.to),
                text: violation.text.clone(),
                rule: guarantee.rule.to_owned(),
                broken: guarantee.guaranteed,
                number: two_owners_number(guarantee, violation, two_owners),
                culprit: violation.culprit.and_then(|op| citations.index_of(op)),
                truncated: calls.len() < proof.len(),
                calls,
                check: check_command(&timeline.run.header.system, guarantee, violation),
            });
        }
    }
    Anomalies { list, calls: citations.calls }
}

fn two_owners_number(
    guarantee: &CheckedGuarantee,
    violation: &Violation,
    two_owners: &[TwoOwners],
) -> Option<usize> {
    if guarantee.id != GuaranteeId::OneOwner {
        return None;
    }
    let from = ms(violation.span.from);
    let period =
        two_owners.iter().find(|period| period.name == violation.key && period.from == from)?;
    Some(period.number)
}

fn check_command(system: &str, guarantee: &CheckedGuarantee, violation: &Violation) -> String {
    if !guarantee.id.is_linearizability() {
        return "quorate check --explain .".to_owned();
    }
    let key = shell_word(&violation.key);
    let history = shell_word(&format!("{system}/{HISTORY_FILE}"));
    format!("quorate check --explain --key={key} {history}")
}

/// The operations that have been cited so far. `calls` only grows, so an index stays valid.
struct Citations<'a> {
    timeline: &'a Timeline<'a>,
    /// The events of every operation, by the index of its invocation.
    events: HashMap<u64, OpEvents<'a>>,
    calls: Vec<Call>,
    /// The index in `calls` of each cited operation.
    indexes: HashMap<OpIndex, usize>,
    bytes_left: usize,
}

impl<'a> Citations<'a> {
    fn new(timeline: &'a Timeline<'a>, bytes_max: usize) -> Self {
        Self {
            timeline,
            events: events_by_invocation(&timeline.run.events),
            calls: Vec::new(),
            indexes: HashMap::new(),
            bytes_left: bytes_max,
        }
    }

    fn index_of(&self, op: OpIndex) -> Option<usize> {
        self.indexes.get(&op).copied()
    }

    /// Adds an operation unless it has been cited before, and returns its index in `calls`. Returns
    /// `None` if the page has no room for it.
    fn cite(&mut self, op_index: OpIndex) -> Option<usize> {
        if let Some(index) = self.index_of(op_index) {
            return Some(index);
        }

        let op = &self.timeline.ops[op_index];
        let OpEvents { invocation, completion } = *self.events.get(&op.index)?;
        let events = [invocation].into_iter().chain(completion);
        let has_unknown_outcome = ClientOutcome::of(op) == ClientOutcome::Unknown;
        let call = Call {
            process: op.process,
            node: op.node,
            from: ms(op.invoked),
            to: if has_unknown_outcome { None } else { op.ended.map(ms) },
            text: op.describe(),
            events: events.filter_map(|event| to_raw_value(event).ok()).collect(),
        };

        let event_bytes: usize = call.events.iter().map(|event| event.get().len()).sum();
        let bytes = CALL_OVERHEAD_BYTES + call.text.len() + event_bytes;
        if bytes > self.bytes_left {
            return None;
        }
        self.bytes_left -= bytes;

        let index = self.calls.len();
        self.calls.push(call);
        self.indexes.insert(op_index, index);
        Some(index)
    }
}

/// The events of one operation.
struct OpEvents<'a> {
    invocation: &'a HistoryEvent,
    completion: Option<&'a HistoryEvent>,
}

/// Pairs each invocation with its completion, which is the next event of the same client.
fn events_by_invocation(events: &[HistoryEvent]) -> HashMap<u64, OpEvents<'_>> {
    let mut pairs = HashMap::new();
    let mut pending_invocations = HashMap::new();
    for event in events {
        let Process::Client(client) = event.process else { continue };
        if event.kind == EventKind::Invoke {
            pairs.insert(event.index, OpEvents { invocation: event, completion: None });
            pending_invocations.insert(client, event.index);
        } else if let Some(invocation) = pending_invocations.remove(&client)
            && let Some(pair) = pairs.get_mut(&invocation)
        {
            pair.completion = Some(event);
        }
    }
    pairs
}
