//! The violations listed on the page, with as many of their operations as the size limit allows.

use std::collections::HashMap;

use quorate_api::NodeId;
use serde::Serialize;
use serde_json::value::RawValue;

use super::findings::Findings;
use super::rows::TwoOwners;
use crate::analysis::faults::ms;
use crate::analysis::ops::{ClientOutcome, OpIndex};
use crate::analysis::timeline::Timeline;
use crate::guarantees::{CheckedGuarantee, GuaranteeId, Violation};
use crate::saved::HISTORY_FILE;
use crate::shared::finished::FinishedRun;
use crate::shared::history::{EventKind, HistoryEvent, Process};

/// Maximum number of violations listed per system and guarantee.
const LISTED_MAX: usize = 20;
const CALLS_MAX: usize = 12;

#[derive(Serialize)]
pub(super) struct Anomalies {
    list: Vec<Anomaly>,
    /// All operations that anomalies cite, each once.
    calls: Vec<Call>,
}

#[derive(Serialize)]
struct Anomaly {
    kind: String,
    /// The affected name or group, or an empty string if there is none.
    key: String,
    from: f64,
    to: f64,
    text: String,
    #[serde(rename = "why")]
    reason: String,
    /// True if the anomaly violates a guarantee that the system claims.
    broken: bool,
    /// The number of this period in the timeline, if the anomaly is a name with two owners.
    number: Option<usize>,
    /// Indexes of the operations that show the anomaly, by invocation.
    calls: Vec<usize>,
    /// Index of the operation whose result no order explains.
    culprit: Option<usize>,
    /// True if operations were omitted because of the size limit.
    #[serde(rename = "cut")]
    truncated: bool,
    /// The command that repeats the check when it is run in the run's directory.
    check: String,
}

#[derive(Serialize)]
struct Call {
    process: u64,
    node: Option<NodeId>,
    from: f64,
    /// `None` if the operation may take effect at any later time.
    to: Option<f64>,
    text: String,
    events: Vec<Box<RawValue>>,
}

/// Returns all anomalies of a run. Their operations take at most `bytes_max`.
pub(super) fn of(
    run: &FinishedRun,
    timeline: &Timeline,
    found: &Findings,
    two_owners: &[(TwoOwners, &str)],
    bytes_max: usize,
) -> Anomalies {
    let mut list = Lister {
        run,
        timeline,
        ends: ends(&run.events),
        cited: HashMap::new(),
        left: bytes_max,
        made: Anomalies { list: Vec::new(), calls: Vec::new() },
    };
    for guarantee in &found.guarantees {
        for violation in guarantee.violations.iter().take(LISTED_MAX) {
            let is_this = |(period, name): &&(TwoOwners, &str)| {
                *name == violation.key && period.0 == ms(violation.span.from)
            };
            let number = match guarantee.id {
                GuaranteeId::OneOwner => {
                    two_owners.iter().find(is_this).map(|(period, _)| period.2)
                }
                _ => None,
            };
            list.add(guarantee, violation, number);
        }
    }
    list.made
}

/// Returns the positions of each invocation and its completion, by the index of the invocation.
fn ends(events: &[HistoryEvent]) -> HashMap<u64, (usize, Option<usize>)> {
    let mut ends = HashMap::new();
    let mut open = HashMap::new();
    for (at, event) in events.iter().enumerate() {
        let Process::Client(process) = event.process else { continue };
        if event.kind == EventKind::Invoke {
            ends.insert(event.index, (at, None));
            open.insert(process, event.index);
        } else if let Some(end) = open.remove(&process).and_then(|index| ends.get_mut(&index)) {
            end.1 = Some(at);
        }
    }
    ends
}

struct Lister<'r> {
    run: &'r FinishedRun,
    timeline: &'r Timeline<'r>,
    ends: HashMap<u64, (usize, Option<usize>)>,
    /// Maps the run's index of each operation already cited to its index in `made.calls`.
    cited: HashMap<OpIndex, usize>,
    left: usize,
    made: Anomalies,
}

impl Lister<'_> {
    fn add(&mut self, guarantee: &CheckedGuarantee, violation: &Violation, number: Option<usize>) {
        let mut wanted = violation.calls.clone();
        wanted.sort_unstable();
        wanted.dedup();
        let calls: Vec<usize> =
            wanted.iter().take(CALLS_MAX).filter_map(|op| self.cite(*op)).collect();
        let history = format!("{}/{HISTORY_FILE}", self.run.header.system);
        let is_of_checker = guarantee.id.is_linearizability();
        self.made.list.push(Anomaly {
            kind: guarantee.title.to_owned(),
            key: violation.key.clone(),
            from: ms(violation.span.from),
            to: ms(violation.span.to),
            text: violation.text.clone(),
            reason: guarantee.rule.to_owned(),
            broken: guarantee.guaranteed,
            number,
            culprit: violation.culprit.and_then(|op| self.cited.get(&op).copied()),
            truncated: calls.len() < wanted.len(),
            calls,
            check: match is_of_checker {
                true => format!(
                    "quorate check --explain --key={} {}",
                    quote(&violation.key),
                    quote(&history)
                ),
                false => "quorate check --explain .".to_owned(),
            },
        });
    }

    /// Returns the operation's index in `made.calls`, or `None` if the page has no room for it.
    fn cite(&mut self, op: OpIndex) -> Option<usize> {
        if let Some(place) = self.cited.get(&op) {
            return Some(*place);
        }
        let of = &self.timeline.ops[op];
        let (invoked, ended) = *self.ends.get(&of.index)?;
        let raw = |at: usize| serde_json::value::to_raw_value(&self.run.events[at]).ok();
        let events: Vec<Box<RawValue>> =
            [Some(invoked), ended].into_iter().flatten().filter_map(raw).collect();
        let text = of.describe();
        let bytes = text.len() + 80 + events.iter().map(|event| event.get().len()).sum::<usize>();
        self.left = self.left.checked_sub(bytes)?;
        let place = self.made.calls.len();
        self.made.calls.push(Call {
            process: of.process,
            node: of.node,
            from: ms(of.invoked),
            to: if ClientOutcome::of(of) == ClientOutcome::Unknown {
                None
            } else {
                of.ended.map(ms)
            },
            text,
            events,
        });
        self.cited.insert(op, place);
        Some(place)
    }
}

/// Quotes a string as a single shell word.
fn quote(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./:@%+,".contains(c);
    match !word.is_empty() && !word.starts_with('-') && word.chars().all(plain) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

#[cfg(test)]
mod tests {
    use super::quote;

    #[test]
    fn a_name_is_quoted_as_one_shell_word() {
        assert_eq!(quote("service/a-1"), "service/a-1");
        assert_eq!(quote("a b"), "'a b'");
        assert_eq!(quote("it's; rm $HOME"), r"'it'\''s; rm $HOME'");
    }
}
