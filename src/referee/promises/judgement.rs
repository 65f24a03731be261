//! A promise, what it finds in a run, and the verdict that follows.
//!
//! Always true: a promise without a case that it could judge never holds, and a violation is worded
//! once, by the promise that finds it.

use std::collections::BTreeSet;
use std::fmt;

use serde::Serialize;
use serde::ser::SerializeStruct;

use crate::analysis::faults::Span;
use crate::analysis::timeline::Timeline;
use crate::analysis::words::plural;
use crate::run::finished::FinishedRun;
use crate::run::system::Promises;

/// Violations that `report.json` has in words.
const EVIDENCE_MAX: usize = 20;

/// Verdicts from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Holds,
    /// Too little was seen to decide. This is never a pass.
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
pub(super) struct Promise {
    /// Word for scripts.
    pub id: &'static str,
    /// Sentence of at most 40 characters, without a full stop.
    pub title: &'static str,
    /// Exactly what is checked, in a sentence or two.
    pub rule: &'static str,
    /// Singular and plural of what is counted: something that could have broken the promise.
    pub case: (&'static str, &'static str),
    /// Returns whether the system has what the promise is about.
    pub applies: fn(&FinishedRun) -> bool,
    /// Returns whether the system makes the promise. Otherwise it is only shown.
    pub promised: fn(Promises) -> bool,
    pub judge: fn(&Timeline) -> Judgement,
}

/// Something in a history that a promise rules out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Name, group or lease. Empty: the violation is about none.
    pub key: String,
    pub span: Span,
    /// The calls that prove it, by their places among the clients' calls.
    pub calls: Vec<usize>,
    /// The call whose answer cannot be right, if there is one.
    pub culprit: Option<usize>,
    /// Whole account of what happened, without the key in front and without a full stop.
    pub text: String,
}

impl Violation {
    pub(super) fn new(
        key: &str,
        text: impl Into<String>,
        span: Span,
        calls: impl IntoIterator<Item = usize>,
    ) -> Self {
        Self {
            key: key.to_owned(),
            span,
            calls: calls.into_iter().collect(),
            culprit: None,
            text: text.into(),
        }
    }

    /// Creates the violation of a call whose answer cannot be right. `others` show why.
    pub(crate) fn of_call(
        timeline: &Timeline,
        call: usize,
        text: impl Into<String>,
        others: impl IntoIterator<Item = usize>,
    ) -> Self {
        let op = &timeline.ops[call];
        let calls: Vec<usize> = others.into_iter().chain([call]).collect();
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

/// Findings of one promise in one run.
#[derive(Debug, Default)]
pub(super) struct Judgement {
    /// Cases in which a violation would have been seen, those with a violation included.
    pub cases: usize,
    /// All violations, not a sample.
    pub violations: Vec<Violation>,
    /// Reason why the promise does not hold although no violation was found.
    pub doubt: Option<String>,
    /// Reason why even a flawless run of this schedule may have no case, such as a run without a
    /// cut. Without a case, the promise is then unknown but does not count.
    pub no_occasion: Option<String>,
    /// Words that follow the counts, such as what was not judged.
    pub note: Option<String>,
}

impl Judgement {
    pub fn new(cases: usize, violations: Vec<Violation>) -> Self {
        Self { cases, violations, ..Self::default() }
    }

    /// Counts one case, which is a violation or none.
    pub fn add(&mut self, violation: Option<Violation>) {
        self.cases += 1;
        self.violations.extend(violation);
    }
}

/// A promise with its verdict in one run.
#[derive(Clone, Debug)]
pub struct JudgedPromise {
    /// Word for scripts.
    pub id: &'static str,
    pub title: &'static str,
    /// Exactly what is checked.
    pub rule: &'static str,
    /// False: the system does not promise this. It is shown, but does not count for the verdict.
    pub promised: bool,
    /// False: the run gave no occasion to break the promise, so it does not count either.
    pub tested: bool,
    pub verdict: Verdict,
    /// Number of cases in which a violation would have been seen.
    pub cases: usize,
    /// The counts, or the reason why the verdict is unknown, in one line.
    pub detail: String,
    /// All violations, by their ends.
    pub violations: Vec<Violation>,
}

impl Promise {
    pub fn on(&self, timeline: &Timeline) -> JudgedPromise {
        let Judgement { cases, mut violations, doubt, no_occasion, note } = (self.judge)(timeline);
        violations.sort_by(|a, b| (a.span.to, &a.key, &a.text).cmp(&(b.span.to, &b.key, &b.text)));
        violations.dedup();
        let (one, many) = self.case;
        let judged = format!("{cases} {}", if cases == 1 { one } else { many });
        let tested = cases > 0 || no_occasion.is_none() || !violations.is_empty();
        let (verdict, detail) = match (violations.len(), cases, doubt) {
            (0, 0, doubt) => {
                let why = no_occasion.or(doubt).map(|why| format!(": {why}")).unwrap_or_default();
                (Verdict::Unknown, format!("no {one} could be judged{why}"))
            }
            (0, _, Some(doubt)) => {
                (Verdict::Unknown, format!("no violation in {judged}, but {doubt}"))
            }
            (0, _, None) => (Verdict::Holds, format!("no violation in {judged}")),
            (found, _, _) => {
                (Verdict::Violated, format!("{} in {judged}", plural(found, "violation")))
            }
        };
        let detail = detail + &note.map(|note| format!("; {note}")).unwrap_or_default();
        let Self { id, title, rule, .. } = *self;
        let promised = (self.promised)(timeline.run.promises);
        JudgedPromise { id, title, rule, promised, tested, verdict, cases, detail, violations }
    }
}

impl JudgedPromise {
    /// Returns whether the run's verdict depends on this promise.
    pub fn counts(&self) -> bool {
        self.promised && self.tested
    }

    /// Returns the names, groups and leases that violations are about.
    pub fn keys(&self) -> BTreeSet<&str> {
        self.violations
            .iter()
            .map(|violation| violation.key.as_str())
            .filter(|key| !key.is_empty())
            .collect()
    }

    /// Returns the first violations in words.
    pub fn evidence(&self) -> Vec<String> {
        self.violations.iter().take(EVIDENCE_MAX).map(Violation::to_string).collect()
    }
}

impl Serialize for JudgedPromise {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut json = serializer.serialize_struct("JudgedPromise", 11)?;
        json.serialize_field("id", self.id)?;
        json.serialize_field("title", self.title)?;
        json.serialize_field("rule", self.rule)?;
        json.serialize_field("promised", &self.promised)?;
        json.serialize_field("tested", &self.tested)?;
        json.serialize_field("verdict", &self.verdict)?;
        json.serialize_field("cases", &self.cases)?;
        json.serialize_field("violations", &self.violations.len())?;
        json.serialize_field("detail", &self.detail)?;
        json.serialize_field("keys", &self.keys())?;
        json.serialize_field("evidence", &self.evidence())?;
        json.end()
    }
}
