//! A server's local state never regresses, even across a restart (protocol C8).
//!
//! A *grant* is one registration or membership, and its fencing token is the revision that created
//! it (C1). A server that has shown a fencing token has therefore applied every grant with a lower
//! one, regardless of the name. For example, this history is a violation:
//!
//! ```text
//! 1.0 s   alice is granted job-1 with the fencing token 7, and never releases it
//! 2.0 s   server 3 shows job-2 with the fencing token 9
//! 5.0 s   after a restart, server 3 shows no owner for job-1
//! ```
//!
//! The check first works out by when each server had reached each revision. From then on, the
//! server must not omit an applied grant without a reason, show a grant again that it has dropped,
//! or return a list with a lower revision.
//!
//! A correct system is not accused, because each server is compared only with its own past, so it
//! may lag behind the others for any time. A missing grant is excused as soon as a request or a
//! lease may have deleted it, and a server is no longer checked once it is being replaced.

use std::collections::BTreeMap;

use quorate_api::NodeId;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::Span;
use crate::analysis::knowledge::Knowledge;
use crate::analysis::observations::{CLUSTER, Observation, ObservationIndex, Observations, Shown};
use crate::analysis::ops::OpIndex;
use crate::analysis::propagation::Propagation;
use crate::analysis::timeline::Timeline;
use crate::analysis::words::seconds;
use crate::shared::history::Operation;

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::NeverGoesBack,
    title: "Reads at one server are monotonic",
    rule: "Once a server has shown a revision, its local state and its stale reads never show an \
        earlier one, even after a restart.",
    case: ("write", "writes"),
    applies: |run| run.guarantees.monotonic_reads,
    guaranteed: |guarantees| guarantees.monotonic_reads,
    check,
};

/// The position of a grant among the grants of its entry.
type GrantPosition = usize;

/// The grants of one entry that were checked at any node, each with its first violation, if any.
type GrantCases = BTreeMap<GrantPosition, Option<Violation>>;

fn check(timeline: &Timeline) -> GuaranteeResult {
    let observations = Observations::of(timeline);
    let propagation = Propagation::of(timeline);
    let ids = timeline.run.header.nodes.iter();
    let nodes: Vec<_> = ids.map(|id| NodeProgress::of(timeline, &observations, *id)).collect();
    let mut result = GuaranteeResult::default();

    // An entry is a name, or one member of a group. Each of its grants is at most one case.
    for entry in observations.entries() {
        let knowledge = Knowledge::of(timeline, &observations, &propagation, entry);
        let mut cases = GrantCases::new();
        for progress in &nodes {
            EntryAtNode::new(timeline, &knowledge, progress).check(&mut cases);
        }
        for violation in cases.into_values() {
            result.add(violation);
        }
    }

    // A list is not a write, so it can be a violation without being a case.
    for progress in &nodes {
        result.violations.extend(progress.check_lists(timeline));
    }
    result
}

/// The revisions that one node has shown.
struct NodeProgress {
    node: NodeId,
    /// The time at which a fault began to replace the node, or `u64::MAX` if none did.
    replaced_at: u64,
    /// Each new highest revision. Sorted both by time and by revision, so that a binary search
    /// finds when a revision was first reached.
    milestones: Vec<Milestone>,
}

/// A revision that a node had shown by some time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Milestone {
    at: u64,
    revision: u64,
}

impl NodeProgress {
    fn of(timeline: &Timeline, observations: &Observations, node: NodeId) -> Self {
        let removals =
            timeline.faults.felt().filter(|fault| fault.removes() && fault.nodes.contains(&node));
        let replaced_at = removals.map(|fault| fault.begin.from).min().unwrap_or(u64::MAX);
        let mut progress = Self { node, replaced_at, milestones: Vec::new() };

        // A node reveals a revision in each fencing token that it shows, and in each stale list.
        let mut shown = Vec::new();
        for seen in observations.entries().flat_map(|entry| &entry.observations) {
            if progress.is_local(seen)
                && let Some(revision) = revision_of(seen.shown)
            {
                shown.push(Milestone { at: seen.first().to, revision });
            }
        }
        for (call, revision) in progress.stale_lists(timeline) {
            shown.push(Milestone { at: timeline.ops[call].span().to, revision });
        }

        // Keep only the revisions that exceed all earlier ones.
        shown.sort_unstable();
        for next in shown {
            if progress.milestones.last().is_none_or(|last| last.revision < next.revision) {
                progress.milestones.push(next);
            }
        }
        progress
    }

    /// Returns whether an observation shows this node's own state. A linearizable response shows
    /// the state of the cluster instead, whichever node sends it.
    fn is_local(&self, seen: &Observation) -> bool {
        seen.node == self.node && seen.viewpoint != Some(CLUSTER)
    }

    /// Returns the member lists that the node served from its own state, with their revisions.
    fn stale_lists(&self, timeline: &Timeline) -> Vec<(OpIndex, u64)> {
        if timeline.run.guarantees.linearizable {
            return Vec::new();
        }

        let mut lists = Vec::new();
        for (call, op) in timeline.indexed_ops() {
            if let Operation::Members { result: Some(list), .. } = op.operation
                && let Some(revision) = list.revision
                && op.node == Some(self.node)
                && op.span().to < self.replaced_at
            {
                lists.push((call, revision));
            }
        }
        lists
    }

    /// Returns the first milestone that has at least this revision.
    fn first_reaching(&self, revision: u64) -> Option<Milestone> {
        let position = self.milestones.partition_point(|milestone| milestone.revision < revision);
        self.milestones.get(position).copied()
    }

    /// Finds the lists that were requested after the node had shown a higher revision.
    fn check_lists(&self, timeline: &Timeline) -> Vec<Violation> {
        let mut violations = Vec::new();
        for (call, revision) in self.stale_lists(timeline) {
            let op = &timeline.ops[call];
            if let Some(next_revision) = revision.checked_add(1)
                && let Some(higher) = self.first_reaching(next_revision)
                && higher.at < op.invoked
            {
                let text = format!(
                    "server {} had shown revision {} by {}, yet later responded “{}”",
                    self.node,
                    higher.revision,
                    seconds(higher.at),
                    op.describe()
                );
                violations.push(Violation::of_call(timeline, call, text, []));
            }
        }
        violations
    }
}

/// Returns the fencing token of the grant that is shown, as a revision.
fn revision_of(shown: Shown) -> Option<u64> {
    if let Shown::Holder(_, Some(token)) = shown { token.parse().ok() } else { None }
}

/// The check of one entry at one node.
///
/// An *observation* is a response, or a series of snapshots of the node that show the entry in the
/// same state. A *look* is the period of that response, or of one of those snapshots.
struct EntryAtNode<'t> {
    timeline: &'t Timeline<'t>,
    knowledge: &'t Knowledge<'t>,
    progress: &'t NodeProgress,
    /// The time by which the node was first seen without each grant that it had applied.
    dropped_at: BTreeMap<GrantPosition, u64>,
}

/// An observation that contradicts what its node had done before.
struct Regression<'t> {
    grant: GrantPosition,
    /// A clause that says what the node had done, such as "dropped the grant of alice".
    earlier: String,
    earlier_at: u64,
    seen: &'t Observation<'t>,
    look: Span,
}

impl<'t> EntryAtNode<'t> {
    fn new(
        timeline: &'t Timeline<'t>,
        knowledge: &'t Knowledge<'t>,
        progress: &'t NodeProgress,
    ) -> Self {
        Self { timeline, knowledge, progress, dropped_at: BTreeMap::new() }
    }

    fn check(mut self, cases: &mut GrantCases) {
        // The first pass fills `dropped_at`, which the second pass needs.
        for grant in 0..self.knowledge.entry.grants.len() {
            self.check_stays_applied(grant, cases);
        }
        for (index, seen) in self.knowledge.entry.indexed_observations() {
            if self.progress.is_local(seen) {
                self.check_stays_dropped(index, seen, cases);
            }
        }
    }

    /// Checks that the node never shows the state from before a grant once it has reached the
    /// grant's revision. Also records when the node dropped the grant.
    fn check_stays_applied(&mut self, grant: GrantPosition, cases: &mut GrantCases) {
        let Self { knowledge, progress, .. } = *self;
        let entry = knowledge.entry;
        let Some(token) = entry.grants[grant].token else { return };
        let Ok(revision) = token.parse() else { return };
        let Some(applied) = progress.first_reaching(revision) else { return };
        let may_be_deleted_at = knowledge.excused_from(grant, progress.node, None);

        for seen in entry.observations.iter().filter(|seen| progress.is_local(seen)) {
            let Some(look) = seen.after(applied.at) else { continue };
            if look.to >= progress.replaced_at {
                continue;
            }

            // The node was observed after it had applied the grant, which makes the grant a case.
            let first_violation = cases.entry(grant).or_default();

            let is_missing = knowledge.lacks(grant, seen);
            if is_missing {
                let dropped_at = self.dropped_at.entry(grant).or_insert(look.to);
                *dropped_at = look.to.min(*dropped_at);
            }

            // A deletion can explain a missing grant, but nothing explains an older one.
            let is_missing_early = is_missing && look.to < may_be_deleted_at;
            let shows_older = revision_of(seen.shown).is_some_and(|shown| shown < revision);
            if (is_missing_early || shows_older) && first_violation.is_none() {
                let described = entry.describe(grant);
                let earlier =
                    format!("shown revision {}, which includes {described},", applied.revision);
                let regression = Regression { grant, earlier, earlier_at: applied.at, seen, look };
                *first_violation = Some(self.violation(regression));
            }
        }
    }

    /// Checks that an observation does not show a grant that the node had already dropped.
    fn check_stays_dropped(
        &self,
        index: ObservationIndex,
        seen: &Observation,
        cases: &mut GrantCases,
    ) {
        let entry = self.knowledge.entry;
        let look = seen.first();

        // An observation without a fencing token may refer to several grants. It is wrong only if
        // all of them had been dropped, so the one that was dropped last decides.
        let mut drops = Vec::new();
        for grant in self.knowledge.candidates(index).iter().copied() {
            let was_requested = entry.grants[grant].span.from <= look.to;
            if was_requested {
                let Some(dropped_at) = self.dropped_at.get(&grant) else { return };
                drops.push((*dropped_at, grant));
            }
        }
        let Some((dropped_at, grant)) = drops.into_iter().max() else { return };

        if dropped_at < look.from && look.to < self.progress.replaced_at {
            let earlier = format!("dropped {}", entry.describe(grant));
            let regression = Regression { grant, earlier, earlier_at: dropped_at, seen, look };
            let first_violation = cases.entry(grant).or_default();
            first_violation.get_or_insert_with(|| self.violation(regression));
        }
    }

    fn violation(&self, regression: Regression) -> Violation {
        let Regression { grant, earlier, earlier_at, seen, look } = regression;
        let entry = self.knowledge.entry;
        let text = format!(
            "server {} had {earlier} by {}, yet {}",
            self.progress.node,
            seconds(earlier_at),
            entry.report(self.timeline, seen, look)
        );

        let span = Span { from: earlier_at, to: look.to };
        let calls = [entry.grants[grant].call].into_iter().chain(seen.call);
        Violation { culprit: seen.call, ..Violation::new(entry.key, text, span, calls) }
    }
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::analysis::grants::AckedGrant;
    use crate::guarantees::entry_edits::*;
    use crate::guarantees::mutations::{Mutation, SECOND};

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("cp", "a restarted server lacks a name that it had", |real, edit| {
            let (last, first) = views_around_restart(real)?;
            let stands = real
                .names
                .all()
                .filter(|grant| real.names.may_end_at(grant).is_none_or(|end| end > first.at));
            let grant = edit.pick(stands.filter(|grant| shows_name(last.view, grant)))?;
            hide_name(edit, grant.key, &[first.node], Span::at(first.at))
        }),
        Mutation::detected(
            "cp",
            "a restarted server has a name that it had dropped",
            |real, edit| {
                let (last, first) = views_around_restart(real)?;
                let earlier = || {
                    real.views.iter().filter(|seen| seen.node == last.node && seen.at < last.from)
                };
                let had = real
                    .names
                    .all()
                    .filter(|grant| earlier().any(|seen| shows_name(seen.view, grant)));
                let grant = edit.pick(had.filter(|grant| !shows_name(last.view, grant)))?;
                show_name(edit, grant, &[first.node], Span::at(first.at))
            },
        ),
        Mutation::detected("cp", "a server skips a name, and shows later ones", |real, edit| {
            let early = |grant: &AckedGrant| grant.acked + 5 * SECOND < real.run_end();
            let grant = edit.pick(
                real.names
                    .all()
                    .filter(|grant| early(grant) && real.names.may_end_at(grant).is_none()),
            )?;
            hide_name(edit, grant.key, &[1], ALWAYS)
        }),
        Mutation::harmless("cp", "a server stands still for two seconds", |real, edit| {
            let seen = edit.pick(
                real.views.iter().filter(|seen| real.faults.before_first(seen.at + SECOND)),
            )?;
            let later = edit.views(Span { from: seen.at, to: seen.at + 2 * SECOND });
            later.filter(|view| view.node == seen.node).for_each(|view| *view = seen.view.clone());
            Some(String::new())
        }),
        Mutation::harmless("cp", "a restarted server shows what it showed last", |real, edit| {
            let (last, first) = views_around_restart(real)?;
            let since = edit.views(Span { from: last.at, to: first.at });
            since.filter(|view| view.node == last.node).for_each(|view| *view = last.view.clone());
            Some(String::new())
        }),
        Mutation::unknown("cp", "no server is observed", |_, edit| {
            edit.remove(|event| matches!(event.operation, Operation::View(_)));
            Some(String::new())
        }),
    ];
}
