//! Connected servers have the same state, apart from writes that are still being replicated.
//!
//! Throughout a run, the referee takes *views*: snapshots of one server's local state. Two servers
//! may show an entry (a name, or a member of a group) differently, but only until the deadline for
//! replication. With a limit of one second, this history is a violation:
//!
//! ```text
//! 2.0 s          server 1 grants job-1 to alice
//! 2.1 to 3.5 s   every view of server 1 shows alice, and every view of server 2 shows no owner
//! ```
//!
//! A correct system is not accused, because the deadline starts again with every request that may
//! have changed the entry, and [`Propagation`] extends it for faults and for stalls of the test
//! machine. If the run ends while the servers differ but still have time, the verdict is unknown.

use std::collections::BTreeSet;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::Span;
use crate::analysis::knowledge::last_views;
use crate::analysis::observations::{EntryHistory, Observation, Observations, Shown};
use crate::analysis::propagation::Propagation;
use crate::analysis::timeline::Timeline;
use crate::analysis::words::{plural, seconds};

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::Agreement,
    title: "Servers converge after a fault",
    rule: "Two servers never disagree about an entry for longer than replication may take. The \
        limit is one second, or five seconds with consensus or after a fault, unless the system \
        declares its own convergence time. Stalls of the test machine do not count.",
    case: ("entry", "entries"),
    applies: |run| run.capabilities.views,
    guaranteed: |guarantees| guarantees.converges,
    check,
};

fn check(timeline: &Timeline) -> GuaranteeResult {
    let observations = Observations::of(timeline);
    let propagation = Propagation::of(timeline);
    let mut result = GuaranteeResult::default();
    let mut undecided = BTreeSet::new();

    for entry in observations.entries() {
        if let Some(disagreement) = first_disagreement(timeline, &propagation, entry) {
            result.add(Some(violation(timeline, entry, &disagreement)));
            continue;
        }

        // No deadline was missed, but the entry passes only if the servers were seen to agree.
        match final_state(timeline, &observations, entry) {
            FinalState::Same => result.add(None),
            FinalState::Different => {
                undecided.insert(entry.key);
            }
            FinalState::NotComparable => {}
        }
    }

    result.skipped = propagation.disturbances_from(0).to_vec();
    if timeline.run.header.nodes.len() == 1 {
        result.untested_reason = Some("there is only one server".to_owned());
    }
    if let Some(key) = undecided.first() {
        let keys = plural(undecided.len(), "key");
        result.doubt = Some(format!(
            "the run ended before the convergence deadline, while the servers still differed on \
             {keys}, such as {key}"
        ));
    } else if result.cases == 0 {
        result.doubt = Some("not all servers were observed after the last heal".to_owned());
    }
    result
}

/// Two servers that still showed an entry differently after the deadline.
struct Disagreement<'a> {
    /// The period from the start of the time limit to the end of the later view.
    span: Span,
    one: LateView<'a>,
    other: LateView<'a>,
}

/// A server's first view after a deadline.
struct LateView<'a> {
    /// The consecutive views, including this one, that show the entry in the same state.
    series: &'a Observation<'a>,
    /// The period in which the view was taken.
    taken: Span,
}

/// Finds the disagreement about an entry that was proven first.
fn first_disagreement<'a>(
    timeline: &Timeline,
    propagation: &Propagation,
    entry: &'a EntryHistory<'a>,
) -> Option<Disagreement<'a>> {
    // An observation is a series of consecutive views that show the same state. Only a series that
    // outlasts the time limit can prove anything.
    let is_long = |series: &&Observation| {
        series.viewpoint.is_some()
            && series.looks().len() > 1
            && propagation.settled(series.first().to) < series.last().from
    };
    let long_series: Vec<&Observation> = entry.observations.iter().filter(is_long).collect();
    let changes = change_times(timeline, entry);

    let mut disagreements = Vec::new();
    for (position, one) in long_series.iter().enumerate() {
        for other in &long_series[position + 1..] {
            if one.shown != other.shown {
                disagreements.extend(outlasts_deadline(propagation, &changes, one, other));
            }
        }
    }
    disagreements.into_iter().min_by_key(|disagreement| disagreement.span.to)
}

/// Returns when each request that may have created or deleted the entry ended, in ascending order.
fn change_times(timeline: &Timeline, entry: &EntryHistory) -> Vec<u64> {
    let creations = entry.grants.iter().map(|grant| &timeline.ops[grant.call]);
    let deletions = entry.ends.iter().map(|end| &timeline.ops[end.call]);
    let requests = creations.chain(deletions);

    let mut times: Vec<u64> = requests.map(|op| op.ended.unwrap_or(op.invoked)).collect();
    times.sort_unstable();
    times
}

/// Returns the first proof that two series with different states both lasted beyond a deadline.
fn outlasts_deadline<'a>(
    propagation: &Propagation,
    changes: &[u64],
    one: &'a Observation<'a>,
    other: &'a Observation<'a>,
) -> Option<Disagreement<'a>> {
    // The time limit starts when both series have begun, and again with each change.
    let overlap = Span {
        from: one.first().to.max(other.first().to),
        to: one.last().from.min(other.last().from),
    };
    let restarts = changes.iter().copied().filter(|change| overlap.touches(Span::at(*change)));

    let mut disagreements = Vec::new();
    for start in [overlap.from].into_iter().chain(restarts) {
        let deadline = propagation.settled(start);
        let Some(one_taken) = one.after(deadline) else { continue };
        let Some(other_taken) = other.after(deadline) else { continue };
        let end = one_taken.to.max(other_taken.to);

        // Between two views, one request may have changed the entry and another may have changed
        // it back, so a series proves nothing across a change.
        if changes.iter().any(|change| start < *change && *change <= end) {
            continue;
        }

        // A new fault may have begun between the deadline and the views.
        if !propagation.is_calm(Span { from: deadline + 1, to: end }, &[one.node, other.node]) {
            continue;
        }

        disagreements.push(Disagreement {
            span: Span { from: start, to: end },
            one: LateView { series: one, taken: one_taken },
            other: LateView { series: other, taken: other_taken },
        });
    }
    disagreements.into_iter().min_by_key(|disagreement| disagreement.span.to)
}

/// Describes a disagreement, and cites the last creation and the last deletion before it.
fn violation(timeline: &Timeline, entry: &EntryHistory, disagreement: &Disagreement) -> Violation {
    let Disagreement { span, one, other } = disagreement;
    let one = entry.report(timeline, one.series, one.taken);
    let other = entry.report(timeline, other.series, other.taken);
    let text = format!("{one} and {other}; they had disagreed since {}", seconds(span.from));

    let creations = entry.grants.iter().filter(|grant| grant.span.from <= span.from);
    let deletions = entry.ends.iter().filter(|end| end.span.from <= span.from);
    let last_creation = creations.map(|grant| grant.call).max();
    let last_deletion = deletions.map(|end| end.call).max();
    Violation::new(entry.key, text, *span, last_creation.into_iter().chain(last_deletion))
}

/// The result of comparing an entry in the last view of each server.
enum FinalState {
    Same,
    Different,
    /// The last views are evidence neither for nor against agreement.
    NotComparable,
}

fn final_state(
    timeline: &Timeline,
    observations: &Observations,
    entry: &EntryHistory,
) -> FinalState {
    // Agreement is trivial for an entry that never existed, and for a single server.
    let may_have_existed = !entry.grants.is_empty()
        || entry.observations.iter().any(|series| series.shown != Shown::Nobody);
    let Some(last) = last_views(timeline, observations, entry) else {
        return FinalState::NotComparable;
    };
    if !may_have_existed || last.len() < 2 {
        return FinalState::NotComparable;
    }

    if last.iter().all(|series| series.shown == last[0].shown) {
        return FinalState::Same;
    }

    // The referee does not wait for leases to expire, so an expiry may fall between the final
    // views. A server that lacks the entry then lacks it in its very last view only.
    let is_leased = entry.grants.iter().any(|grant| grant.lease.is_some());
    let mut lacking = last.iter().filter(|series| series.shown == Shown::Nobody);
    if is_leased && lacking.all(|series| series.looks().len() == 1) {
        return FinalState::NotComparable;
    }
    FinalState::Different
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::analysis::grants::AckedGrant;
    use crate::guarantees::entry_edits::*;
    use crate::guarantees::mutations::{Edit, Mutation, SECOND};
    use crate::shared::history::Operation;

    /// Removes a name from one server's final views, and extends the observation period.
    fn lacks_to_the_end(real: &Timeline, edit: &mut Edit) -> Option<String> {
        let grant = pick_lasting_grant(real, edit)?;
        let node = *edit.pick(&real.run.header.nodes)?;
        prolong_views(real, edit);
        hide_name(edit, grant.key, &[node], Span { from: real.run_end(), to: u64::MAX })
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("cp,ap", "one server lacks a name to the end", lacks_to_the_end),
        Mutation::detected(
            "cp,ap",
            "one server has another fencing token to the end",
            |real, edit| {
                let grant =
                    AckedGrant { token: "999999", ..pick_lasting_grant(real, edit)?.clone() };
                prolong_views(real, edit);
                show_name(edit, &grant, &[1], Span { from: grant.acked, to: u64::MAX })
            },
        ),
        Mutation::detected("cp,ap", "one server has one more member to the end", |real, edit| {
            let grant = AckedGrant { owner: "ghost", ..edit.pick(real.groups.all())?.clone() };
            prolong_views(real, edit);
            show_member(edit, &grant, &[1], Span { from: grant.acked, to: u64::MAX })
        }),
        Mutation::detected(
            "ap",
            "without any fault, one server lacks a name for three seconds",
            |real, edit| {
                let grant = pick_lasting_grant(real, edit)?;
                prolong_views(real, edit);
                edit.remove(|event| matches!(event.operation, Operation::Fault(_)));
                hide_name(
                    edit,
                    grant.key,
                    &[1],
                    Span { from: real.run_end() + 7 * SECOND, to: real.run_end() + 10 * SECOND },
                )
            },
        ),
        Mutation::harmless(
            "cp,ap",
            "one server lacks a name for two seconds after a heal",
            |real, edit| {
                let grant = pick_lasting_grant(real, edit)?;
                let healed = real.faults.last_heal()?;
                prolong_views(real, edit);
                hide_name(edit, grant.key, &[1], Span { from: healed, to: healed + 2 * SECOND });
                Some(grant.key.into())
            },
        ),
        Mutation::harmless(
            "cp,ap",
            "one server lacks a name while the machine stalls",
            |real, edit| {
                let grant = pick_lasting_grant(real, edit)?;
                let end = real.run_end();
                prolong_views(real, edit);
                edit.stall(Span { from: end + SECOND, to: end + 9 * SECOND });
                hide_name(edit, grant.key, &[1], Span { from: end, to: end + 9 * SECOND })
            },
        ),
        Mutation::unknown("cp,ap", "the servers differ in their last views only", |real, edit| {
            let grant = pick_lasting_grant(real, edit)?;
            let last = real.views.last()?;
            hide_name(edit, grant.key, &[last.node], Span::at(last.at))
        }),
        Mutation::unknown(
            "cp,ap",
            "one server is not observed after the last heal",
            |real, edit| {
                let healed = real.faults.last_heal()?;
                edit.remove(|event| {
                    event.time > healed
                        && matches!(&event.operation, Operation::View(view) if view.node == 1)
                });
                Some(String::new())
            },
        ),
    ];
}
