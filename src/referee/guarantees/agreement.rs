//! Connected servers have the same state, apart from writes that are still being replicated.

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
        if let Some(violation) = first_difference(timeline, &propagation, entry) {
            result.add(Some(violation));
            continue;
        }
        let is_used = !entry.grants.is_empty()
            || entry.observations.iter().any(|seen| seen.shown != Shown::Nobody);
        let Some(last) =
            last_views(timeline, &observations, entry).filter(|last| last.len() > 1 && is_used)
        else {
            continue;
        };
        match last.iter().all(|seen| seen.shown == last[0].shown) {
            true => result.add(None),
            // The referee does not wait for leases to expire, so an expiry may fall between the
            // final views.
            false
                if entry.grants.iter().any(|grant| grant.lease.is_some())
                    && agreed_before(&last) => {}
            false => drop(undecided.insert(entry.key)),
        }
    }
    result.skipped = propagation.disturbances_from(0).to_vec();
    result.untested_reason =
        (timeline.run.header.nodes.len() == 1).then(|| "there is only one server".to_owned());
    result.doubt = match undecided.first() {
        Some(key) => {
            let keys = plural(undecided.len(), "key");
            Some(format!(
                "the run ended before the convergence deadline, while the servers still differed \
                 on {keys}, such as {key}"
            ))
        }
        None => (result.cases == 0)
            .then(|| "not all servers were observed after the last heal".to_owned()),
    };
    result
}

/// Returns whether the servers differ only because some have dropped the entry in their last view.
fn agreed_before(last: &[&Observation]) -> bool {
    last.iter().all(|seen| seen.shown != Shown::Nobody || seen.looks().len() == 1)
}

/// Finds two series of views that differ for too long.
fn first_difference(
    timeline: &Timeline,
    propagation: &Propagation,
    entry: &EntryHistory,
) -> Option<Violation> {
    let steady =
        entry.observations.iter().filter(|seen| seen.viewpoint.is_some() && seen.looks().len() > 1);
    let steady: Vec<&Observation> =
        steady.filter(|seen| propagation.settled(seen.first().to) < seen.last().from).collect();
    // Between two views, one operation may have changed the entry and another may have changed it
    // back.
    let calls =
        entry.grants.iter().map(|grant| grant.call).chain(entry.ends.iter().map(|end| end.call));
    let mut changes: Vec<u64> =
        calls.map(|call| timeline.ops[call].ended.unwrap_or(timeline.ops[call].invoked)).collect();
    changes.sort_unstable();
    let pairs = steady
        .iter()
        .enumerate()
        .flat_map(|(at, one)| steady[at + 1..].iter().map(move |other| (*one, *other)));
    let differences =
        pairs.filter(|(one, other)| one.shown != other.shown).filter_map(|(one, other)| {
            let both = Span {
                from: one.first().to.max(other.first().to),
                to: one.last().from.min(other.last().from),
            };
            let starts = [both.from]
                .into_iter()
                .chain(changes.iter().copied().filter(|at| both.touches(Span::at(*at))));
            let late = starts.filter_map(|from| {
                let due = propagation.settled(from);
                let looks = [one.after(due)?, other.after(due)?];
                let span = Span { from, to: looks[0].to.max(looks[1].to) };
                let is_changed = changes.iter().any(|at| from < *at && *at <= span.to);
                (!is_changed
                    && propagation
                        .is_calm(Span { from: due + 1, to: span.to }, &[one.node, other.node]))
                .then_some((span, one, other, looks))
            });
            late.min_by_key(|(span, ..)| span.to)
        });
    let (span, one, other, looks) = differences.min_by_key(|(span, ..)| span.to)?;
    let one = entry.report(timeline, one, looks[0]);
    let other = entry.report(timeline, other, looks[1]);
    let text = format!("{one} and {other}; they had disagreed since {}", seconds(span.from));
    let grants =
        entry.grants.iter().filter(|grant| grant.span.from <= span.from).map(|grant| grant.call);
    let ends = entry.ends.iter().filter(|end| end.span.from <= span.from).map(|end| end.call);
    Some(Violation::new(entry.key, text, span, grants.max().into_iter().chain(ends.max())))
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::analysis::grants::AckedGrant;
    use crate::guarantees::entry_edits::*;
    use crate::guarantees::mutations::{Edit, Mutation, SECOND};
    use crate::shared::history::Operation;

    /// Removes a name from one server's final views, and extends the observation period.
    fn lacks_to_the_end(real: &Timeline, edit: &mut Edit) -> Option<String> {
        let grant = stays(real, edit)?;
        let node = *edit.pick(&real.run.header.nodes)?;
        watch_longer(real, edit);
        hide_name(edit, grant.key, &[node], Span { from: real.run_end(), to: u64::MAX })
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("cp,ap", "one server lacks a name to the end", lacks_to_the_end),
        Mutation::detected(
            "cp,ap",
            "one server has another fencing token to the end",
            |real, edit| {
                let grant = AckedGrant { token: "999999", ..stays(real, edit)?.clone() };
                watch_longer(real, edit);
                show_name(edit, &grant, &[1], Span { from: grant.acked, to: u64::MAX })
            },
        ),
        Mutation::detected("cp,ap", "one server has one more member to the end", |real, edit| {
            let grant = AckedGrant { owner: "ghost", ..edit.pick(real.groups.all())?.clone() };
            watch_longer(real, edit);
            set_member(edit, &grant, true, &[1], Span { from: grant.acked, to: u64::MAX })
        }),
        Mutation::detected(
            "ap",
            "without any fault, one server lacks a name for three seconds",
            |real, edit| {
                let grant = stays(real, edit)?;
                watch_longer(real, edit);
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
                let grant = stays(real, edit)?;
                let healed = real.faults.last_heal()?;
                watch_longer(real, edit);
                hide_name(edit, grant.key, &[1], Span { from: healed, to: healed + 2 * SECOND });
                Some(grant.key.into())
            },
        ),
        Mutation::harmless(
            "cp,ap",
            "one server lacks a name while the machine stalls",
            |real, edit| {
                let grant = stays(real, edit)?;
                let end = real.run_end();
                watch_longer(real, edit);
                edit.stall(Span { from: end + SECOND, to: end + 9 * SECOND });
                hide_name(edit, grant.key, &[1], Span { from: end, to: end + 9 * SECOND })
            },
        ),
        Mutation::unknown("cp,ap", "the servers differ in their last views only", |real, edit| {
            let grant = stays(real, edit)?;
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
