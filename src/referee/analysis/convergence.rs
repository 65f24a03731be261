//! Measures how far the nodes' states diverge over time, and how quickly they converge after each
//! fault.
//!
//! A *view* is a sample of one node's state. After each view, a *round* compares the latest views
//! of all running nodes. The views are taken one after another while clients write, so a round
//! compares only the *quiet* names and groups: those without a write since shortly before its
//! oldest view.
//!
//! The nodes have converged with the first round after which no round differs. For example, if the
//! rounds after a heal differ, agree, differ, agree and agree, the nodes converged with the fourth.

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
    /// The result of each round with at least two nodes.
    pub divergence: Vec<Point>,
    /// Names and groups on which the last views of all nodes differ.
    pub differing_at_end: Vec<String>,
}

/// The convergence after one fault was healed.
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
    /// The number of rounds in that time that included all running nodes.
    pub comparisons: usize,
    /// Names and groups that differed in the last comparison.
    pub differing: Vec<String>,
}

/// The result of one round, for the chart.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Point {
    pub at_ms: f64,
    pub nodes: usize,
    pub distinct_views: usize,
    pub differing_keys: usize,
}

/// A comparison of the latest views of all nodes that are up.
struct Round {
    /// The period from the beginning of the oldest view to the end of the newest.
    span: Span,
    /// The number of nodes that had a recent view.
    nodes: usize,
    /// True if every running node had one.
    complete: bool,
    distinct_views: usize,
    differing: BTreeSet<String>,
}

pub fn find(timeline: &Timeline) -> Convergence {
    let rounds = rounds(timeline);

    let mut heals = Vec::new();
    for fault in timeline.faults.felt() {
        if let Some(end) = fault.end
            && !is_other_fault_active(timeline, fault, end.to)
        {
            let watched = Span { from: end.to, to: timeline.faults.next_begin(end.to) };
            heals.push(measure_heal(fault, watched, &rounds));
        }
    }

    let mut divergence = Vec::new();
    for round in rounds.iter().filter(|round| round.nodes > 1) {
        divergence.push(Point {
            at_ms: ms(round.span.to),
            nodes: round.nodes,
            distinct_views: round.distinct_views,
            differing_keys: round.differing.len(),
        });
    }

    Convergence { heals, divergence, differing_at_end: differing_at_end(timeline) }
}

/// Returns whether another temporary fault was active at that time, so that the nodes could not be
/// expected to converge yet.
fn is_other_fault_active(timeline: &Timeline, healed: &RecordedFault, at: u64) -> bool {
    timeline.faults.felt().any(|other| {
        let felt = other.felt(timeline.run_end());
        other.id != healed.id && !other.lasts && felt.from <= at && at < felt.to
    })
}

/// Evaluates the complete rounds within `watched`, which lasts from the heal to the next fault.
fn measure_heal(fault: &RecordedFault, watched: Span, rounds: &[Round]) -> Heal {
    let rounds: Vec<&Round> = rounds
        .iter()
        .filter(|round| {
            round.complete && round.span.from >= watched.from && round.span.to <= watched.to
        })
        .collect();

    // Agreement counts only if it lasts, so split the rounds after the last one that differs.
    let last_differing = rounds.iter().rposition(|round| !round.differing.is_empty());
    let (diverged, agreed) = rounds.split_at(last_differing.map_or(0, |position| position + 1));

    let differing = match rounds.last() {
        Some(last) => last.differing.iter().take(SHOWN_MAX).cloned().collect(),
        None => Vec::new(),
    };
    Heal {
        fault: fault.id,
        kind: fault.kind.clone(),
        at_ms: ms(watched.from),
        agreed_after_ms: agreed.first().map(|round| ms(round.span.to - watched.from)),
        differed_until_ms: diverged.last().map(|round| ms(round.span.to - watched.from)),
        watched_ms: ms(watched.to - watched.from),
        comparisons: rounds.len(),
        differing,
    }
}

fn rounds(timeline: &Timeline) -> Vec<Round> {
    let writes = writes_by_key(timeline);
    let mut latest: BTreeMap<NodeId, &ObservedView> = BTreeMap::new();
    let mut rounds = Vec::new();
    for seen in &timeline.views {
        latest.insert(seen.node, seen);

        // Take the latest view of each running node, unless that view is too old.
        let mut running = timeline.core().to_vec();
        running.retain(|node| !timeline.faults.stopped_within(*node, Span::at(seen.at)));
        let views: Vec<&ObservedView> = running
            .iter()
            .filter_map(|node| latest.get(node).copied())
            .filter(|view| view.from + FRESH_NS >= seen.at)
            .collect();
        let Some(oldest) = views.iter().map(|view| view.from).min() else { continue };

        // A recent write may be in some views and not in others, so its key is left out.
        let recent = Span { from: oldest.saturating_sub(QUIET_NS), to: seen.at };
        let is_quiet = |key: ObjectKey| match writes.get(&key) {
            Some(writes) => !writes.iter().any(|write| write.touches(recent)),
            None => true,
        };
        let comparison = ViewComparison::of(&views, is_quiet);

        rounds.push(Round {
            span: Span { from: oldest, to: seen.at },
            nodes: views.len(),
            complete: views.len() == running.len(),
            distinct_views: comparison.distinct_views(),
            differing: comparison.differing,
        });
    }
    rounds
}

/// Returns the periods in which an operation or an expiry may have changed each key.
fn writes_by_key<'a>(timeline: &Timeline<'a>) -> HashMap<ObjectKey<'a>, Vec<Span>> {
    let mut writes: HashMap<ObjectKey, Vec<Span>> = HashMap::new();
    for op in timeline.ops.iter().filter(|op| op.changes()) {
        let span = Span { from: op.invoked, to: op.ended.unwrap_or(op.invoked) };
        writes.entry(op.key()).or_default().push(span);
    }
    for expiry in timeline.expiries() {
        writes.entry(expiry.key).or_default().push(expiry.span);
    }
    writes
}

/// Compares the last view of each node, on the keys whose state was final by then.
fn differing_at_end(timeline: &Timeline) -> Vec<String> {
    let mut last: BTreeMap<NodeId, &ObservedView> = BTreeMap::new();
    for seen in timeline.views.iter().filter(|seen| timeline.in_core(seen.node)) {
        last.insert(seen.node, seen);
    }
    let views: Vec<&ObservedView> = last.into_values().collect();

    let oldest = views.iter().map(|seen| seen.from).min().unwrap_or(0);
    let is_final = |key: ObjectKey| timeline.final_from(key).is_some_and(|from| from <= oldest);
    ViewComparison::of(&views, is_final).differing.into_iter().collect()
}

/// The differences between some views.
struct ViewComparison {
    /// The keys on which the views differ.
    differing: BTreeSet<String>,
    /// For each view and each differing key, the position of the first view with the same value.
    /// Two views are equal if and only if their fingerprints are.
    fingerprints: Vec<Vec<usize>>,
}

impl ViewComparison {
    fn of(views: &[&ObservedView], is_compared: impl Fn(ObjectKey) -> bool) -> Self {
        let mut comparison =
            Self { differing: BTreeSet::new(), fingerprints: vec![Vec::new(); views.len()] };

        let names: BTreeSet<&String> =
            views.iter().flat_map(|seen| seen.view.names.keys()).collect();
        for name in names.into_iter().filter(|name| is_compared(ObjectKey::Name(name))) {
            let holders: Vec<_> = views.iter().map(|seen| seen.view.names.get(name)).collect();
            comparison.add(name, &holders);
        }

        // An empty group is equivalent to a missing one.
        let empty = BTreeSet::new();
        let groups: BTreeSet<&String> =
            views.iter().flat_map(|seen| seen.view.groups.keys()).collect();
        for group in groups.into_iter().filter(|group| is_compared(ObjectKey::Group(group))) {
            let lists: Vec<_> =
                views.iter().map(|seen| seen.view.groups.get(group).unwrap_or(&empty)).collect();
            comparison.add(group, &lists);
        }
        comparison
    }

    /// Compares the values that the views have for one key.
    fn add<T: PartialEq>(&mut self, key: &str, values: &[T]) {
        if values.iter().all(|value| *value == values[0]) {
            return;
        }

        self.differing.insert(key.to_owned());
        for (fingerprint, value) in self.fingerprints.iter_mut().zip(values) {
            let first_equal = values.iter().position(|other| other == value);
            fingerprint.push(first_equal.unwrap_or_default());
        }
    }

    fn distinct_views(&self) -> usize {
        self.fingerprints.iter().collect::<BTreeSet<_>>().len()
    }
}

impl Convergence {
    /// Returns the longest convergence time after any fault.
    pub fn slowest_ms(&self) -> Option<f64> {
        self.heals.iter().filter_map(|heal| heal.agreed_after_ms).max_by(f64::total_cmp)
    }
}
