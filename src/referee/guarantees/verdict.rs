//! The definition of a guarantee, its findings in a run, and the resulting verdict.
//!
//! Invariants: a guarantee never holds unless at least one case was checked, and each violation is
//! described only by the check that finds it.

use std::collections::BTreeSet;
use std::fmt;

use serde::Serialize;
use serde::ser::SerializeStruct;

use super::id::GuaranteeId;
use crate::analysis::faults::Span;
use crate::analysis::ops::OpIndex;
use crate::analysis::spans;
use crate::analysis::timeline::Timeline;
use crate::analysis::words::plural;
use crate::shared::finished::FinishedRun;
use crate::shared::system::Guarantees;

/// Maximum number of violations per guarantee that `report.json` describes.
const EVIDENCE_MAX: usize = 20;

/// A check that covered a smaller percentage of the run has to say so.
const MOST_PERCENT: u64 = 50;

/// Verdicts from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Holds,
    /// There is too little evidence to decide. This is never a pass.
    Unknown,
    Violated,
}

impl Verdict {
    pub fn as_str(self) -> &'static str {
        match self {
            Verdict::Holds => "holds",
            Verdict::Unknown => "unknown",
            Verdict::Violated => "violated",
        }
    }
}

/// A property that a history can contradict.
#[derive(Clone, Copy)]
pub(super) struct Guarantee {
    pub id: GuaranteeId,
    /// Sentence of at most 40 characters, without a full stop.
    pub title: &'static str,
    /// Exactly what is checked, in a sentence or two.
    pub rule: &'static str,
    /// Singular and plural noun for a case: something that could have violated the guarantee.
    pub case: (&'static str, &'static str),
    /// Returns whether the system has the feature that the guarantee covers.
    pub applies: fn(&FinishedRun) -> bool,
    /// Returns whether the system claims the guarantee. If not, the result is only informational.
    pub guaranteed: fn(Guarantees) -> bool,
    pub check: fn(&Timeline) -> GuaranteeResult,
}

/// Something in a history that a guarantee rules out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The affected name, group or lease, or an empty string if there is none.
    pub key: String,
    pub span: Span,
    /// Indexes of the client operations that prove the violation.
    pub calls: Vec<OpIndex>,
    /// The operation whose response cannot be right, if there is one.
    pub culprit: Option<OpIndex>,
    /// A complete description, without a leading key or a final full stop.
    pub text: String,
}

impl Violation {
    pub(super) fn new(
        key: &str,
        text: impl Into<String>,
        span: Span,
        calls: impl IntoIterator<Item = OpIndex>,
    ) -> Self {
        Self {
            key: key.to_owned(),
            span,
            calls: calls.into_iter().collect(),
            culprit: None,
            text: text.into(),
        }
    }

    /// Creates a violation for an operation whose response cannot be correct. `others` are the
    /// operations that contradict it.
    pub(crate) fn of_call(
        timeline: &Timeline,
        call: OpIndex,
        text: impl Into<String>,
        others: impl IntoIterator<Item = OpIndex>,
    ) -> Self {
        let op = &timeline.ops[call];
        let calls: Vec<OpIndex> = others.into_iter().chain([call]).collect();
        let from = calls.iter().map(|call| timeline.ops[*call].invoked).fold(op.invoked, u64::min);
        let span = Span { from, to: op.ended.unwrap_or(op.invoked) };
        Self { culprit: Some(call), ..Self::new(op.key().as_str(), text, span, calls) }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.key.as_str() {
            "" => f.write_str(&self.text),
            key => write!(f, "{key}: {}", self.text),
        }
    }
}

/// Findings of one guarantee in one run.
#[derive(Debug, Default)]
pub(super) struct GuaranteeResult {
    /// Number of cases that were checked, including those with a violation.
    pub cases: usize,
    /// All violations, not a sample.
    pub violations: Vec<Violation>,
    /// The reason why the verdict is unknown even if no violation was found.
    pub doubt: Option<String>,
    /// The reason why even a correct system may produce no case under this schedule, such as a run
    /// without a partition. If there is no case, the guarantee is then unknown but does not affect
    /// the run's verdict.
    pub untested_reason: Option<String>,
    /// A remark that follows the counts, for example about what was not checked.
    pub note: Option<String>,
    /// The periods in which the check would not have seen a violation. They may overlap.
    pub skipped: Vec<Span>,
}

impl GuaranteeResult {
    pub fn new(cases: usize, violations: Vec<Violation>) -> Self {
        Self { cases, violations, ..Self::default() }
    }

    /// Counts one case, and records its violation if it has one.
    pub fn add(&mut self, violation: Option<Violation>) {
        self.cases += 1;
        self.violations.extend(violation);
    }
}

/// A guarantee with its verdict in one run.
#[derive(Clone, Debug)]
pub struct CheckedGuarantee {
    pub id: GuaranteeId,
    pub title: &'static str,
    /// Exactly what is checked.
    pub rule: &'static str,
    /// True if the system claims this guarantee. If not, the result is shown but does not affect
    /// the run's verdict.
    pub guaranteed: bool,
    /// True if the run could have violated the guarantee. If not, the result does not affect the
    /// run's verdict.
    pub tested: bool,
    pub verdict: Verdict,
    /// Number of cases in which a violation would have been seen.
    pub cases: usize,
    /// The part of the run's time that the check did not skip.
    pub covered_percent: u64,
    /// The counts, or the reason why the verdict is unknown, in one line.
    pub detail: String,
    /// All violations, sorted by end time.
    pub violations: Vec<Violation>,
}

impl Guarantee {
    pub fn on(&self, timeline: &Timeline) -> CheckedGuarantee {
        let GuaranteeResult { cases, mut violations, doubt, untested_reason, note, skipped } =
            (self.check)(timeline);
        violations.sort_by(|a, b| (a.span.to, &a.key, &a.text).cmp(&(b.span.to, &b.key, &b.text)));
        violations.dedup();
        let (one, many) = self.case;
        let checked = format!("{cases} {}", if cases == 1 { one } else { many });
        let tested = cases > 0 || untested_reason.is_none() || !violations.is_empty();
        let (verdict, detail) = match (violations.len(), cases, doubt) {
            (0, 0, doubt) => {
                let reason = untested_reason
                    .or(doubt)
                    .map(|reason| format!(": {reason}"))
                    .unwrap_or_default();
                (Verdict::Unknown, format!("no {one} could be checked{reason}"))
            }
            (0, _, Some(doubt)) => {
                (Verdict::Unknown, format!("no violation in {checked}, but {doubt}"))
            }
            (0, _, None) => (Verdict::Holds, format!("no violation in {checked}")),
            (found, _, _) => {
                (Verdict::Violated, format!("{} in {checked}", plural(found, "violation")))
            }
        };
        let detail = detail + &note.map(|note| format!("; {note}")).unwrap_or_default();
        let Self { id, title, rule, .. } = *self;
        let guaranteed = (self.guaranteed)(timeline.run.guarantees);
        let covered_percent = covered_percent(timeline, &skipped);
        let mut checked = CheckedGuarantee {
            id,
            title,
            rule,
            guaranteed,
            tested,
            verdict,
            cases,
            covered_percent,
            detail,
            violations,
        };
        if checked.is_partial() {
            checked.detail += &format!("; the check covered {covered_percent} % of the run");
        }
        checked
    }
}

fn covered_percent(timeline: &Timeline, skipped: &[Span]) -> u64 {
    let run = Span { from: 0, to: timeline.run_end().max(1) };
    let covered = spans::total(&spans::difference(&[run], skipped));
    (covered as f64 / run.len() as f64 * 100.0) as u64
}

impl CheckedGuarantee {
    /// Returns whether the run's verdict depends on this guarantee.
    pub fn counts(&self) -> bool {
        self.guaranteed && self.tested
    }

    /// Returns whether the guarantee held, but was not checked during most of the run.
    pub fn is_partial(&self) -> bool {
        self.verdict == Verdict::Holds && self.covered_percent < MOST_PERCENT
    }

    /// Returns the names, groups and leases that violations are about.
    pub fn keys(&self) -> BTreeSet<&str> {
        self.violations
            .iter()
            .map(|violation| violation.key.as_str())
            .filter(|key| !key.is_empty())
            .collect()
    }

    /// Describes the first few violations.
    pub fn evidence(&self) -> Vec<String> {
        self.violations.iter().take(EVIDENCE_MAX).map(Violation::to_string).collect()
    }
}

impl Serialize for CheckedGuarantee {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut json = serializer.serialize_struct("CheckedGuarantee", 12)?;
        json.serialize_field("id", &self.id)?;
        json.serialize_field("title", self.title)?;
        json.serialize_field("rule", self.rule)?;
        json.serialize_field("promised", &self.guaranteed)?;
        json.serialize_field("tested", &self.tested)?;
        json.serialize_field("verdict", &self.verdict)?;
        json.serialize_field("cases", &self.cases)?;
        json.serialize_field("covered_percent", &self.covered_percent)?;
        json.serialize_field("violations", &self.violations.len())?;
        json.serialize_field("detail", &self.detail)?;
        json.serialize_field("keys", &self.keys())?;
        json.serialize_field("evidence", &self.evidence())?;
        json.end()
    }
}
