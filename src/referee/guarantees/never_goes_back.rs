//! A server's local state never regresses, even across a restart (protocol C8).
//!
//! A fencing token is the revision that created its grant (C1). A server that has shown a fencing
//! token has therefore applied every grant with a lower one, regardless of the name.

use std::collections::BTreeMap;

use quorate_api::NodeId;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::Span;
use crate::analysis::knowledge::Knowledge;
use crate::analysis::observations::{CLUSTER, Observation, Observations, Shown};
use crate::analysis::ops::OpIndex;
use crate::analysis::propagation::Propagation;
use crate::analysis::timeline::Timeline;
use crate::analysis::words::seconds;
use crate::shared::history::{MembersResult, Operation};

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

/// Progress of one node until it is replaced.
struct NodeProgress {
    node: NodeId,
    until: u64,
    /// Pairs of a time and the revision that the node had shown by then. Both increase.
    reached: Vec<(u64, u64)>,
}

fn check(timeline: &Timeline) -> GuaranteeResult {
    let observations = Observations::of(timeline);
    let propagation = Propagation::of(timeline);
    let nodes = timeline
        .run
        .header
        .nodes
        .iter()
        .map(|node| NodeProgress::of(timeline, &observations, *node));
    let nodes: Vec<NodeProgress> = nodes.collect();
    let mut result = GuaranteeResult::default();
    for entry in observations.entries() {
        let knowledge = Knowledge::of(timeline, &observations, &propagation, entry);
        let mut found: BTreeMap<usize, Option<Violation>> = BTreeMap::new();
        for (grant, violation) in
            nodes.iter().flat_map(|node| node.check_entry(timeline, &knowledge))
        {
            let first = found.entry(grant).or_default();
            *first = first.take().or(violation);
        }
        found.into_values().for_each(|violation| result.add(violation));
    }
    result.violations.extend(nodes.iter().flat_map(|node| node.check_lists(timeline)));
    result
}

impl NodeProgress {
    fn of(timeline: &Timeline, observations: &Observations, node: NodeId) -> Self {
        let removals =
            timeline.faults.felt().filter(|fault| fault.removes() && fault.nodes.contains(&node));
        let until = removals.map(|fault| fault.begin.from).min().unwrap_or(u64::MAX);
        let mut progress = Self { node, until, reached: Vec::new() };
        let own = observations
            .entries()
            .flat_map(|entry| &entry.observations)
            .filter(|seen| progress.is_own(seen));
        let tokens = own.filter_map(|seen| Some((seen.first().to, revision_of(seen.shown)?)));
        let lists = progress
            .lists(timeline)
            .map(|(call, revision)| (timeline.ops[call].span().to, revision));
        let mut shown: Vec<(u64, u64)> = tokens.chain(lists).collect();
        shown.sort_unstable();
        for (at, revision) in shown {
            if progress.reached.last().is_none_or(|(_, last)| *last < revision) {
                progress.reached.push((at, revision));
            }
        }
        progress
    }

    fn is_own(&self, seen: &Observation) -> bool {
        seen.node == self.node && seen.viewpoint != Some(CLUSTER)
    }

    /// Returns the node's stale lists of members, with their revisions.
    fn lists(&self, timeline: &Timeline) -> impl Iterator<Item = (OpIndex, u64)> {
        let is_stale = !timeline.run.guarantees.linearizable;
        timeline.indexed_ops().filter_map(move |(call, op)| match op.operation {
            Operation::Members {
                result: Some(MembersResult { revision: Some(revision), .. }),
                ..
            } => (is_stale && op.node == Some(self.node) && op.span().to < self.until)
                .then_some((call, *revision)),
            _ => None,
        })
    }

    /// Returns the time and revision at which the node first showed at least this revision.
    fn reaching(&self, revision: u64) -> Option<(u64, u64)> {
        self.reached.get(self.reached.partition_point(|(_, reached)| *reached < revision)).copied()
    }

    fn check_lists(&self, timeline: &Timeline) -> Vec<Violation> {
        let behind = self.lists(timeline).filter_map(|(call, revision)| {
            let op = &timeline.ops[call];
            let (at, reached) =
                self.reaching(revision.checked_add(1)?).filter(|(at, _)| *at < op.invoked)?;
            let node = self.node;
            let at = seconds(at);
            let response = op.describe();
            let text = format!(
                "server {node} had shown revision {reached} by {at}, yet later responded \
                 “{response}”"
            );
            Some(Violation::of_call(timeline, call, text, []))
        });
        behind.collect()
    }

    /// Returns the grants after whose revision the node was observed, each with its violation if
    /// there is one.
    fn check_entry(
        &self,
        timeline: &Timeline,
        knowledge: &Knowledge,
    ) -> Vec<(usize, Option<Violation>)> {
        let entry = knowledge.entry;
        let own = || entry.indexed_observations().filter(|(_, seen)| self.is_own(seen));
        let after =
            |seen: &Observation, time: u64| seen.after(time).filter(|look| look.to < self.until);
        let violation =
            |grant: usize, since: u64, before: String, seen: &Observation, look: Span| {
                let text = format!(
                    "server {} had {before} by {}, yet {}",
                    self.node,
                    seconds(since),
                    entry.report(timeline, seen, look)
                );
                let calls = [entry.grants[grant].call].into_iter().chain(seen.call);
                Violation {
                    culprit: seen.call,
                    ..Violation::new(entry.key, text, Span { from: since, to: look.to }, calls)
                }
            };
        let mut found = Vec::new();
        let mut dropped = BTreeMap::new();
        for (grant, made) in entry.grants.iter().enumerate() {
            let Some(token) = made.token.and_then(|token| token.parse().ok()) else { continue };
            let Some((since, reached)) = self.reaching(token) else { continue };
            let excused = knowledge.excused_from(grant, self.node, None);
            for (seen, look) in own().filter_map(|(_, seen)| Some((seen, after(seen, since)?))) {
                let lacks = knowledge.lacks(grant, seen);
                let is_back = revision_of(seen.shown).is_some_and(|shown| shown < token)
                    || (lacks && look.to < excused);
                let before = || {
                    format!("shown revision {reached}, which includes {},", entry.describe(grant))
                };
                found.push((grant, is_back.then(|| violation(grant, since, before(), seen, look))));
                if lacks {
                    dropped
                        .entry(grant)
                        .and_modify(|at: &mut u64| *at = look.to.min(*at))
                        .or_insert(look.to);
                }
            }
        }
        for (at, seen) in own() {
            let asked = knowledge
                .candidates(at)
                .iter()
                .filter(|grant| entry.grants[**grant].span.from <= seen.first().to);
            let ends: Option<Vec<(u64, usize)>> =
                asked.map(|grant| Some((*dropped.get(grant)?, *grant))).collect();
            let Some((since, grant)) = ends.and_then(|ends| ends.into_iter().max()) else {
                continue;
            };
            if since < seen.first().from && seen.first().to < self.until {
                let before = format!("dropped {}", entry.describe(grant));
                found.push((grant, Some(violation(grant, since, before, seen, seen.first()))));
            }
        }
        found
    }
}

fn revision_of(shown: Shown) -> Option<u64> {
    if let Shown::Holder(_, Some(token)) = shown { token.parse().ok() } else { None }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::guarantees::entry_edits::*;
    use crate::guarantees::mutations::{Mutation, SECOND};

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("cp", "a restarted server lacks a name that it had", |real, edit| {
            let (last, first) = around_restart(real)?;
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
                let (last, first) = around_restart(real)?;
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
            let early = |grant: &crate::analysis::grants::AckedGrant| {
                grant.acked + 5 * SECOND < real.run_end()
            };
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
            let (last, first) = around_restart(real)?;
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
