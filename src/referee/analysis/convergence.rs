//! Measures how far the nodes' views diverge over time, and how quickly they converge after each
//! fault.
//!
//! Views are taken one after another while clients write. So a name or group is only compared if no
//! client wrote to it shortly before the oldest of the views.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use quorate_api::NodeId;
use serde::Serialize;

use super::faults::{RecordedFault, Span, ms};
use super::timeline::{ObservedView, Timeline};
use crate::shared::history::ObjectKey;

/// Time without writes after which a name or group is compared.
const QUIET_NS: u64 = 1_000_000_000;
/// Age after which a view says nothing about its node's present state.
const FRESH_NS: u64 = 2_000_000_000;
/// Maximum number of keys listed when the nodes did not converge after a fault.
const SHOWN_MAX: usize = 10;

#[derive(Clone, Debug, Default, Serialize)]
pub struct Convergence {
    pub heals: Vec<Heal>,
    /// How the views differ after each observation.
    pub divergence: Vec<Point>,
    /// Names and groups on which the last views of all nodes differ.
    pub differing_at_end: Vec<String>,
}

#[derive(Clone, Debug, Serialize)]
pub struct Heal {
    pub fault: u64,
    pub kind: String,
    pub at_ms: f64,
    /// Time from the heal until all nodes agreed and stayed in agreement, or `None` if they never
    /// did.
    pub agreed_after_ms: Option<f64>,
    /// Time from the heal until the nodes were last seen to differ. `None` if they never were.
    pub differed_until_ms: Option<f64>,
    /// Time from the heal until the next fault or the end of the run.
    pub watched_ms: f64,
    pub comparisons: usize,
    /// Names and groups that differed in the last comparison.
    pub differing: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Point {
    pub at_ms: f64,
    pub nodes: usize,
    pub distinct_views: usize,
    pub differing_keys: usize,
}

/// Comparison of the latest views of all nodes that are up.
struct Round {
    span: Span,
    nodes: usize,
    complete: bool,
    distinct: usize,
    differing: BTreeSet<String>,
}

pub fn find(timeline: &Timeline) -> Convergence {
    let writes = writes(timeline);
    let rounds = rounds(timeline, &writes);
    let mut found =
        Convergence { differing_at_end: differing_at_end(timeline), ..Convergence::default() };
    for fault in timeline.faults.felt() {
        let Some(end) = fault.end else { continue };
        let healed = end.to;
        let still = |other: &&RecordedFault| {
            !other.lasts && other.id != fault.id && other.felt(timeline.run_end()).from <= healed
        };
        if timeline
            .faults
            .felt()
            .filter(still)
            .any(|other| other.felt(timeline.run_end()).to > healed)
        {
            continue;
        }
        let until = timeline.faults.next_begin(healed);
        let after: Vec<&Round> = rounds
            .iter()
            .filter(|round| round.complete && round.span.from >= healed && round.span.to <= until)
            .collect();
        let agreed_from = match after.iter().rposition(|round| !round.differing.is_empty()) {
            None => after.first(),
            Some(last) => after.get(last + 1),
        };
        found.heals.push(Heal {
            fault: fault.id,
            kind: fault.kind.clone(),
            at_ms: ms(healed),
            differed_until_ms: after
                .iter()
                .rfind(|r| !r.differing.is_empty())
                .map(|r| ms(r.span.to - healed)),
            agreed_after_ms: agreed_from.map(|round| ms(round.span.to - healed)),
            watched_ms: ms(until - healed),
            comparisons: after.len(),
            differing: after
                .last()
                .map(|round| round.differing.iter().take(SHOWN_MAX).cloned().collect())
                .unwrap_or_default(),
        });
    }
    found.divergence = rounds
        .iter()
        .filter(|round| round.nodes > 1)
        .map(|round| Point {
            at_ms: ms(round.span.to),
            nodes: round.nodes,
            distinct_views: round.distinct,
            differing_keys: round.differing.len(),
        })
        .collect();
    found
}

type Writes<'a> = HashMap<ObjectKey<'a>, Vec<Span>>;

fn writes<'a>(timeline: &Timeline<'a>) -> Writes<'a> {
    let mut writes: Writes = HashMap::new();
    for op in timeline.ops.iter().filter(|op| op.changes()) {
        writes
            .entry(op.key())
            .or_default()
            .push(Span { from: op.invoked, to: op.ended.unwrap_or(op.invoked) });
    }
    for (key, from, to) in timeline.expiries() {
        writes.entry(key).or_default().push(Span { from, to });
    }
    writes
}

fn rounds(timeline: &Timeline, writes: &Writes) -> Vec<Round> {
    let mut latest: BTreeMap<NodeId, &ObservedView> = BTreeMap::new();
    let mut rounds = Vec::new();
    for seen in &timeline.views {
        latest.insert(seen.node, seen);
        let now = Span { from: seen.at, to: seen.at };
        let up: Vec<NodeId> = timeline
            .core()
            .iter()
            .copied()
            .filter(|node| !timeline.faults.stopped_within(*node, now))
            .collect();
        let fresh: Vec<&ObservedView> = up
            .iter()
            .filter_map(|node| latest.get(node).copied())
            .filter(|view| view.from + FRESH_NS >= seen.at)
            .collect();
        let Some(oldest) = fresh.iter().map(|view| view.from).min() else { continue };
        let span = Span { from: oldest, to: seen.at };
        let quiet = |key: ObjectKey| {
            let recent = Span { from: span.from.saturating_sub(QUIET_NS), to: span.to };
            !writes.get(&key).is_some_and(|spans| spans.iter().any(|write| write.touches(recent)))
        };
        let (distinct, differing) = compare(&fresh, quiet);
        rounds.push(Round {
            span,
            nodes: fresh.len(),
            complete: fresh.len() == up.len(),
            distinct,
            differing,
        });
    }
    rounds
}

/// Returns the number of different views, and the keys on which they differ.
fn compare(
    views: &[&ObservedView],
    counts: impl Fn(ObjectKey) -> bool,
) -> (usize, BTreeSet<String>) {
    let names: BTreeSet<&str> =
        views.iter().flat_map(|seen| seen.view.names.keys().map(String::as_str)).collect();
    let groups: BTreeSet<&str> =
        views.iter().flat_map(|seen| seen.view.groups.keys().map(String::as_str)).collect();
    let mut prints: Vec<Vec<usize>> = vec![Vec::new(); views.len()];
    let mut differing = BTreeSet::new();
    let mut column = |key: &str, classes: Vec<usize>| {
        if classes.iter().any(|class| *class != 0) {
            differing.insert(key.to_owned());
        }
        prints.iter_mut().zip(classes).for_each(|(print, class)| print.push(class));
    };
    for name in names.into_iter().filter(|name| counts(ObjectKey::Name(name))) {
        column(name, classes(views.iter().map(|seen| seen.view.names.get(name)).collect()));
    }
    for group in groups.into_iter().filter(|group| counts(ObjectKey::Group(group))) {
        // An empty group is equivalent to a missing one.
        let members = views
            .iter()
            .map(|seen| seen.view.groups.get(group).filter(|members| !members.is_empty()));
        column(group, classes(members.collect()));
    }
    let distinct: BTreeSet<Vec<usize>> = prints.into_iter().collect();
    (distinct.len(), differing)
}

/// Returns for each value the index of the first equal one.
fn classes<T: PartialEq>(values: Vec<T>) -> Vec<usize> {
    values
        .iter()
        .map(|value| values.iter().position(|other| other == value).unwrap_or_default())
        .collect()
}

fn differing_at_end(timeline: &Timeline) -> Vec<String> {
    let mut last: BTreeMap<NodeId, &ObservedView> = BTreeMap::new();
    timeline.views.iter().filter(|seen| timeline.in_core(seen.node)).for_each(|seen| {
        last.insert(seen.node, seen);
    });
    let views: Vec<&ObservedView> = last.into_values().collect();
    let oldest = views.iter().map(|seen| seen.from).min().unwrap_or(0);
    compare(&views, |key| timeline.final_from(key).is_some_and(|from| from <= oldest))
        .1
        .into_iter()
        .collect()
}

impl Convergence {
    /// Returns the longest convergence time after any fault.
    pub fn slowest_ms(&self) -> Option<f64> {
        self.heals.iter().filter_map(|heal| heal.agreed_after_ms).max_by(f64::total_cmp)
    }
}
