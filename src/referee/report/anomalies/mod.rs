//! Anomalies, which no single machine would cause, with the calls that show them.
//!
//! `cases` finds them kind by kind. This file writes out their calls, as far as there is room.

mod cases;

use std::collections::HashMap;

use quorate_api::NodeId;
use serde::Serialize;
use serde_json::value::RawValue;

use super::rows::Double;
use crate::analysis::Findings;
use crate::analysis::faults::ms;
use crate::analysis::timeline::Timeline;
use crate::run::finished::FinishedRun;
use crate::run::history::{EventKind, HistoryEvent, Process};

const CALLS_MAX: usize = 12;

#[derive(Serialize)]
pub(super) struct Anomalies {
    list: Vec<Anomaly>,
    /// All calls that anomalies cite, each once.
    calls: Vec<Call>,
}

#[derive(Serialize)]
struct Anomaly {
    kind: String,
    /// Name or group. Empty: the anomaly is about none.
    key: String,
    from: f64,
    to: f64,
    text: String,
    why: String,
    /// Whether the anomaly breaks a promise of the system.
    broken: bool,
    /// For two owners: their number in the timeline.
    number: Option<usize>,
    /// Indexes of the calls that show the anomaly, by invocation.
    calls: Vec<usize>,
    /// Index of the call whose result no order explains.
    culprit: Option<usize>,
    /// Whether the page had no room for more calls.
    cut: bool,
    /// Command that finds the anomaly again, if the calls alone prove it.
    check: Option<String>,
}

#[derive(Serialize)]
struct Call {
    process: u64,
    node: Option<NodeId>,
    from: f64,
    to: Option<f64>,
    text: String,
    events: Vec<Box<RawValue>>,
}

/// Returns all anomalies of a run. Their calls take at most `bytes_max`.
pub(super) fn of(
    run: &FinishedRun,
    timeline: &Timeline,
    found: &Findings,
    doubles: &[(Double, &str)],
    bytes_max: usize,
) -> Anomalies {
    let mut list = Lister {
        run,
        timeline,
        found,
        ends: ends(&run.events),
        cited: HashMap::new(),
        left: bytes_max,
        made: Anomalies { list: Vec::new(), calls: Vec::new() },
    };
    list.find_all(doubles);
    list.made
}

/// Returns the positions of each invocation and its completion, by the index of the invocation.
fn ends(events: &[HistoryEvent]) -> HashMap<u64, (usize, Option<usize>)> {
    let (mut ends, mut open) = (HashMap::new(), HashMap::new());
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
    found: &'r Findings,
    ends: HashMap<u64, (usize, Option<usize>)>,
    /// Indexes in `made.calls` of the calls that are there already, by their indexes in the run.
    cited: HashMap<usize, usize>,
    left: usize,
    made: Anomalies,
}

/// Anomaly before its calls are written out.
#[derive(Default)]
struct NewAnomaly<'r> {
    kind: String,
    key: &'r str,
    /// Milliseconds. Both are zero if the time is unknown.
    from: f64,
    to: f64,
    text: String,
    why: String,
    broken: bool,
    number: Option<usize>,
    calls: Vec<usize>,
    culprit: Option<usize>,
}

impl Lister<'_> {
    fn add(&mut self, mut found: NewAnomaly) {
        found.calls.sort_unstable();
        found.calls.dedup();
        let wanted = found.calls.len();
        let calls: Vec<usize> = found.calls.into_iter().take(CALLS_MAX).filter_map(|op| self.cite(op)).collect();
        let check = self.check(found.key);
        let culprit = found.culprit.and_then(|op| self.cited.get(&op).copied());
        let cut = calls.len() < wanted;
        let NewAnomaly { kind, key, from, to, text, why, broken, number, .. } = found;
        let key = key.to_owned();
        self.made.list.push(Anomaly { kind, key, from, to, text, why, broken, number, calls, culprit, cut, check });
    }

    /// Returns the call's index in `made.calls`, or none if the page has no room for it.
    fn cite(&mut self, op: usize) -> Option<usize> {
        if let Some(place) = self.cited.get(&op) {
            return Some(*place);
        }
        let of = &self.timeline.ops[op];
        let (invoked, ended) = *self.ends.get(&of.index)?;
        let raw = |at: usize| serde_json::value::to_raw_value(&self.run.events[at]).ok();
        let events: Vec<Box<RawValue>> = [Some(invoked), ended].into_iter().flatten().filter_map(raw).collect();
        let text = of.describe();
        let bytes = text.len() + 80 + events.iter().map(|event| event.get().len()).sum::<usize>();
        self.left = self.left.checked_sub(bytes)?;
        let place = self.made.calls.len();
        self.made.calls.push(Call {
            process: of.process,
            node: of.node,
            from: ms(of.invoked),
            to: of.acked().map(ms),
            text,
            events,
        });
        self.cited.insert(op, place);
        Some(place)
    }

    /// Returns the command only if it comes to the same finding.
    fn check(&self, key: &str) -> Option<String> {
        let not = |found: &[String]| found.iter().any(|other| other == key);
        let convicts = not(&self.found.names.not_linearizable) || not(&self.found.groups.not_linearizable);
        let system = &self.run.header.system;
        convicts.then(|| format!("quorate check --explain --key={} {system}/history.ndjson", quote(key)))
    }
}

/// Quotes a text as one word of a shell.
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
    fn a_name_is_one_word_of_the_shell() {
        assert_eq!(quote("service/a-1"), "service/a-1");
        assert_eq!(quote("a b"), "'a b'");
        assert_eq!(quote("it's; rm $HOME"), r"'it'\''s; rm $HOME'");
    }
}
