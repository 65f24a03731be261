//! A deleted grant stays deleted on every server that knows of the deletion.
//!
//! For example, server 1 acknowledges at 3 s that Alice's grant of `job-1`, with fencing token 7,
//! is deleted. It is a violation if the same server shows `job-1` with fencing token 7 at 9 s.
//!
//! A *look* is the period of one response, or of one snapshot of a server's state. Each look
//! belongs to a *viewpoint*: one incarnation of a server or, for totally ordered responses, the
//! whole cluster. [`Knowledge`] says from when a grant is *gone* at each viewpoint, because the
//! viewpoint has deleted or dropped the grant, or has had time to learn of its deletion. A later
//! look that shows the grant is a *reappearance*.
//!
//! A correct system is not accused, for three reasons:
//!
//! - A server that lags or is partitioned away may keep showing a deleted grant, because the grant
//!   is not yet gone there.
//! - A grant that may merely be hidden, by its lease or by another owner's grant, is not gone.
//! - An entry may be created again, so every grant that could explain a look must be gone.
//!
//! Throughout this file, `grant` is an index into the grants of one entry.

use std::collections::BTreeMap;

use quorate_api::NodeId;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::Span;
use crate::analysis::grants::EndTarget;
use crate::analysis::knowledge::{Basis, Knowledge, KnownSince};
use crate::analysis::observations::{
    CLUSTER, ObservationIndex, Observations, Shown, ViewpointIndex,
};
use crate::analysis::propagation::Propagation;
use crate::analysis::timeline::Timeline;
use crate::analysis::words::{plural, seconds};

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::NothingResurrected,
    title: "No deleted entry reappears",
    rule: "A server that has deleted or dropped an entry, or has had time to learn of its \
        deletion, never shows the entry again in its state or its responses. A restarted server is \
        given time to catch up.",
    case: ("deleted entry", "deleted entries"),
    applies: |run| run.capabilities.names || run.capabilities.leaves,
    guaranteed: |guarantees| guarantees.one_order || guarantees.converges,
    check,
};

fn check(timeline: &Timeline) -> GuaranteeResult {
    let observations = Observations::of(timeline);
    let propagation = Propagation::of(timeline);

    let mut result = GuaranteeResult::default();
    let mut unchecked = 0;
    for entry in observations.entries() {
        let knowledge = Knowledge::of(timeline, &observations, &propagation, entry);
        let reappearances = first_reappearances(&knowledge);
        for grant in 0..entry.grants.len() {
            if let Some(reappearance) = reappearances.get(&grant) {
                result.add(Some(reappearance.violation(timeline, &knowledge, grant)));
            } else if let Some(violation) = find_second_deletion(timeline, &knowledge, grant) {
                result.add(Some(violation));
            } else if would_reappearance_be_seen(&knowledge, grant) {
                result.add(None);
            } else if !knowledge.gone(grant).is_empty() {
                unchecked += 1;
            }
        }
    }

    if unchecked > 0 {
        result.note = Some(format!(
            "not checked: {} after which the entry was never read, or may have been created again",
            plural(unchecked, "deletion")
        ));
    }
    result
}

/// Returns the first reappearance of each grant that has one.
fn first_reappearances(knowledge: &Knowledge) -> BTreeMap<usize, Reappearance> {
    let mut first = BTreeMap::<usize, Reappearance>::new();

    // An observation is a response, or a series of snapshots that show the entry in the same state.
    // Its candidates are the grants that it may refer to.
    for (observation, seen) in knowledge.entry.indexed_observations() {
        let Some(viewpoint) = seen.viewpoint else { continue };
        let candidates = knowledge.candidates(observation);

        for Gap { grant, gone, until } in gaps(knowledge, viewpoint, candidates) {
            let Some(look) = seen.after(gone.at) else { continue };
            if look.to >= until || is_mere_disagreement(knowledge, grant, gone, seen.node) {
                continue;
            }

            if first.get(&grant).is_none_or(|first| look < first.look) {
                first.insert(grant, Reappearance { viewpoint, observation, look, gone });
            }
        }
    }
    first
}

/// A period in which all grants that had been requested so far were gone. It may be empty.
#[derive(Clone, Copy)]
struct Gap {
    /// The grant that was the last to go. A reappearance in the gap is attributed to this grant.
    grant: usize,
    /// The beginning of the gap, with the reason why the grant was gone.
    gone: KnownSince,
    /// The time of the next request, or `u64::MAX` if there is none.
    until: u64,
}

/// Returns the periods in which a viewpoint must not show any of the candidates, which are in the
/// order of their requests.
///
/// There can be several candidates, because lists of members have no fencing tokens. For example, a
/// member joins at 1 s, is gone at 2 s, asks to join again at 5 s, and is gone again at 8 s. One
/// gap then lasts from 2 s to 5 s, and another begins at 8 s.
fn gaps(knowledge: &Knowledge, viewpoint: ViewpointIndex, candidates: &[usize]) -> Vec<Gap> {
    let mut gaps: Vec<Gap> = Vec::new();
    for (position, &grant) in candidates.iter().enumerate() {
        // A grant that is never gone explains every look from its request on.
        let Some(&gone) = knowledge.gone(grant).get(&viewpoint) else { break };
        let until = match candidates.get(position + 1) {
            Some(&next) => knowledge.entry.grants[next].span.from,
            None => u64::MAX,
        };

        // An earlier grant may have outlasted this one.
        let gap = match gaps.last() {
            Some(&previous) if previous.gone.at > gone.at => Gap { until, ..previous },
            _ => Gap { grant, gone, until },
        };
        gaps.push(gap);
    }
    gaps
}

/// Returns whether the grant counts as gone only because a server other than `node` lacked it,
/// when nothing can have deleted it yet. If `node` shows the grant, the two servers merely differ.
fn is_mere_disagreement(
    knowledge: &Knowledge,
    grant: usize,
    gone: KnownSince,
    node: NodeId,
) -> bool {
    let Basis::Observation(absence, look) = gone.basis else { return false };
    knowledge.entry.observations[absence].node != node
        && look.to < knowledge.excused_from(grant, node, None)
}

/// A look that shows a grant after it was gone.
struct Reappearance {
    viewpoint: ViewpointIndex,
    observation: ObservationIndex,
    look: Span,
    /// The time from which the grant was gone at the viewpoint, with the reason.
    gone: KnownSince,
}

impl Reappearance {
    fn violation(&self, timeline: &Timeline, knowledge: &Knowledge, grant: usize) -> Violation {
        let entry = knowledge.entry;
        let seen = &entry.observations[self.observation];

        // If the server knew the grant only because it was due, it may never have had the grant.
        let known = knowledge.known(grant).get(&self.viewpoint);
        let may_be_late = known.is_some_and(|known| matches!(known.basis, Basis::Due(_)));

        let subject = entry.describe(grant);
        let (why_gone, from) = knowledge.reason(self.viewpoint, self.gone);
        let shown = entry.report(timeline, seen, self.look);
        let text = match self.gone.basis {
            Basis::Observation(..) if may_be_late => format!(
                "{subject} arrived too late, or disappeared and came back: {why_gone}, and then \
                 {shown}"
            ),
            Basis::Observation(..) => {
                format!("{subject} disappeared and came back: {why_gone}, and then {shown}")
            }
            Basis::Acknowledged(_) | Basis::Due(_) => {
                format!("{subject} had been deleted: {why_gone}, yet {shown}")
            }
        };

        let mut calls = vec![entry.grants[grant].call];
        calls.extend(knowledge.call_of(self.gone));
        calls.extend(seen.call);

        let span = Span { from, to: self.look.to };
        Violation { culprit: seen.call, ..Violation::new(entry.key, text, span, calls) }
    }
}

/// Finds a successful deletion at a server where the grant was already gone. The grant must have
/// come back in between, even if no look has shown it.
fn find_second_deletion(
    timeline: &Timeline,
    knowledge: &Knowledge,
    grant: usize,
) -> Option<Violation> {
    let entry = knowledge.entry;
    let request = &entry.grants[grant];
    let token = request.token?;

    // An expired grant may stay hidden until it is garbage-collected, and can still be deleted.
    if request.lease.is_some() {
        return None;
    }

    for deletion in &entry.ends {
        if deletion.acked.is_none() || deletion.target != EndTarget::Token(token) {
            continue;
        }

        // A single server must have known the grant, and seen it go, before the deletion began.
        let Some(viewpoint) = knowledge.viewpoint_of(deletion) else { continue };
        let Some(known) = knowledge.known(grant).get(&viewpoint) else { continue };
        let Some(&gone) = knowledge.gone(grant).get(&viewpoint) else { continue };
        if viewpoint == CLUSTER || known.at.max(gone.at) >= deletion.span.from {
            continue;
        }

        let (why_gone, _) = knowledge.reason(viewpoint, gone);
        let op = &timeline.ops[deletion.call];
        let text = format!(
            "{} was deleted twice: {why_gone}, and then {} responded “{}” at {}",
            entry.describe(grant),
            op.server(),
            op.describe(),
            seconds(deletion.span.to)
        );
        let earlier_calls = [request.call].into_iter().chain(knowledge.call_of(gone));
        return Some(Violation::of_call(timeline, deletion.call, text, earlier_calls));
    }
    None
}

/// Returns whether some look would have been a violation, had it shown the grant. Only then does
/// the grant count as a case.
fn would_reappearance_be_seen(knowledge: &Knowledge, grant: usize) -> bool {
    let is_member = knowledge.entry.member.is_some();
    for (&viewpoint, gone) in knowledge.gone(grant) {
        for (_, seen) in knowledge.seen_by(viewpoint) {
            // Other observations do not reveal who holds the entry.
            if !matches!(seen.shown, Shown::Nobody | Shown::Holder(..)) {
                continue;
            }

            // Another grant may begin or end within a series of snapshots, so try both its ends.
            let first_and_last = [seen.after(gone.at), Some(seen.last())];
            for look in first_and_last.into_iter().flatten().filter(|look| gone.at < look.from) {
                // A list has no fencing tokens, so any other grant of a member would explain it.
                let is_ambiguous = is_member && may_any_grant_exist(knowledge, viewpoint, look);
                if !is_ambiguous {
                    return true;
                }
            }
        }
    }
    false
}

/// Returns whether some grant of the entry had been requested, and was not yet gone, at the look.
fn may_any_grant_exist(knowledge: &Knowledge, viewpoint: ViewpointIndex, look: Span) -> bool {
    knowledge.entry.grants.iter().enumerate().any(|(grant, request)| {
        request.span.from <= look.to && !knowledge.is_gone(grant, viewpoint, look.from)
    })
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::guarantees::entry_edits::*;
    use crate::guarantees::mutations::{MS, Mutation, SECOND, violation_text};
    use crate::shared::history::{EndResult, EventKind, Operation, RegisterResult};

    #[test]
    fn a_server_that_never_showed_a_name_may_only_have_received_it_late() {
        let text = violation_text(&GUARANTEE, "ap", |real, edit| {
            let grant = pick_lasting_grant(real, edit)?;
            let node = edit.pick(never_killed(real).filter(|node| grant.node != Some(*node)))?;
            prolong_views(real, edit);
            edit.remove(|event| {
                event.node == Some(node) && event.operation.key().as_str() == grant.key
            });
            hide_name(edit, grant.key, &[node], Span { from: 0, to: real.run_end() + 10 * SECOND })
        });
        assert!(text.contains("arrived too late"), "{text}");
    }

    #[test]
    fn the_server_that_granted_a_name_cannot_have_received_it_late() {
        let text = violation_text(&GUARANTEE, "ap", |real, edit| {
            let grant = pick_lasting_grant(real, edit)?;
            prolong_views(real, edit);
            let gap = Span { from: real.run_end(), to: real.run_end() + 10 * SECOND };
            hide_name(edit, grant.key, &[grant.node?], gap)
        });
        assert!(text.contains("disappeared and came back") && !text.contains("too late"), "{text}");
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected(
            "ap",
            "a restarted server shows a name again that had been deleted long before",
            |real, edit| {
                let (last, first) = views_around_restart(real)?;
                let DeletedGrant { grant, .. } =
                    edit.pick(deleted_grants(real).filter(|deleted| deleted.at < last.from))?;
                let healed = real.faults.last_heal()?;
                show_name(edit, grant, &[first.node], Span { from: healed, to: healed + SECOND })
            },
        ),
        Mutation::detected("cp,ap", "a deleted name comes back for five seconds", |real, edit| {
            let DeletedGrant { grant, at, .. } = pick_shown_and_deleted_grant(real, edit)?;
            show_name(
                edit,
                grant,
                &real.run.header.nodes,
                Span { from: at + 2 * SECOND, to: at + 7 * SECOND },
            )
        }),
        Mutation::detected("cp,ap", "a deleted name is back in one view", |real, edit| {
            let DeletedGrant { grant, node, at } = pick_shown_and_deleted_grant(real, edit)?;
            let seen =
                edit.pick(real.views_from(at + 2 * SECOND).filter(|seen| seen.node == node))?;
            show_name(edit, grant, &[node], Span::at(seen.at))
        }),
        Mutation::detected(
            "cp,ap",
            "a deleted name never goes away at one server",
            |real, edit| {
                let DeletedGrant { grant, at, .. } = pick_deleted_grant(real, edit)?;
                let node = edit.pick(never_killed(real))?;
                prolong_views(real, edit);
                show_name(edit, grant, &[node], Span { from: at, to: u64::MAX })
            },
        ),
        Mutation::detected(
            "cp,ap",
            "a server that has just deleted a grant responds with it",
            |real, edit| {
                let DeletedGrant { grant, node, at } = pick_deleted_grant(real, edit)?;
                let taken =
                    RegisterResult::Taken { owner: grant.owner.into(), token: grant.token.into() };
                edit.call(at + 1, node, register(grant.key, "latecomer", taken));
                Some(grant.key.into())
            },
        ),
        Mutation::detected("ap", "a server deletes a grant twice", |real, edit| {
            let DeletedGrant { grant, node, at } = pick_shown_and_deleted_grant(real, edit)?;
            edit.call(at + 1, node, unregister(grant.key, Some(grant.token), EndResult::Now));
            Some(grant.key.into())
        }),
        Mutation::detected("cp,ap", "a member that has left is back in one view", |real, edit| {
            let once = real
                .groups
                .all()
                .filter(|grant| grant.lease.is_none() && is_only_of_its_owner(&real.groups, grant));
            let (grant, seen) = edit.pick(once.flat_map(|grant| {
                never_killed(real).filter_map(move |node| {
                    let views = real.views.iter().filter(|seen| seen.node == node);
                    let shown = views.skip_while(|seen| !shows_member(seen.view, grant));
                    Some((grant, shown.filter(|seen| !shows_member(seen.view, grant)).nth(1)?))
                })
            }))?;
            show_member(edit, grant, &[seen.node], Span::at(seen.at))
        }),
        Mutation::detected(
            "cp,ap",
            "a server responds “not found” for a name that it keeps showing",
            |real, edit| {
                let grant = pick_lasting_grant(real, edit)?;
                edit.call(
                    grant.acked + MS,
                    grant.node?,
                    unregister(grant.key, None, EndResult::Absent),
                );
                edit.call(grant.acked + 2 * MS, grant.node?, whereis(grant.key, Some(grant)));
                Some(grant.key.into())
            },
        ),
        Mutation::detected(
            "cp,ap",
            "an unregister without a fencing token deletes nothing, long after a competitor",
            |real, edit| {
                let node = edit.pick(never_killed(real))?;
                let at = real.run_end() + 10 * SECOND;
                let granted = |token: &str| RegisterResult::granted(token.into());
                edit.call(at, node, register("reused", "first", granted("999998")));
                edit.call(at + MS, node, unregister("reused", Some("999998"), EndResult::Now));
                edit.call(at + 2 * MS, node, register("reused", "second", granted("999999")));
                edit.call(at + 3 * MS, node, unregister("reused", None, EndResult::Now));
                let taken =
                    RegisterResult::Taken { owner: "second".into(), token: "999999".into() };
                edit.call(at + 4 * MS, node, register("reused", "third", taken));
                Some("reused".into())
            },
        ),
        Mutation::harmless(
            "ap",
            "an unregister without a fencing token deletes a competitor whose response was lost",
            |real, edit| {
                let nodes = &real.run.header.nodes;
                let at = real.run_end() + 10 * SECOND;
                let competitor = Operation::Register {
                    name: "reused".into(),
                    owner: "first".into(),
                    lease: None,
                    result: None,
                };
                edit.call(at, nodes[0], competitor);
                edit.events.last_mut()?.kind = EventKind::Info;
                edit.call(
                    at + MS,
                    nodes[1],
                    register("reused", "second", RegisterResult::granted("9".into())),
                );
                edit.call(at + 2 * MS, nodes[1], unregister("reused", None, EndResult::Now));
                let taken = RegisterResult::Taken { owner: "second".into(), token: "9".into() };
                edit.call(at + 3 * MS, nodes[1], register("reused", "third", taken));
                Some("reused".into())
            },
        ),
        Mutation::harmless(
            "ap",
            "the other side of a partition still shows a deleted name",
            |real, edit| {
                let PartitionedGrant { grant, partition, home, peer } =
                    pick_partitioned_grant(real, edit)?;
                let later = Span { from: partition.from, to: u64::MAX };
                edit.remove(|event| {
                    event.time > partition.from && event.operation.key().as_str() == grant.key
                });
                edit.call(
                    partition.from + MS,
                    peer,
                    unregister(grant.key, Some(grant.token), EndResult::Now),
                );
                hide_name(edit, grant.key, &real.run.header.nodes, later);
                show_name(edit, grant, &[home], partition)
            },
        ),
        Mutation::harmless(
            "ap",
            "a server that never knew a name says that it had been deleted, another shows it",
            |real, edit| {
                let nodes = &real.run.header.nodes;
                let at = real.run_end() + 10 * SECOND;
                edit.call(
                    at,
                    nodes[0],
                    register("unknown", "first", RegisterResult::granted("9".into())),
                );
                edit.call(at + MS, nodes[1], unregister("unknown", Some("9"), EndResult::Before));
                let taken = RegisterResult::Taken { owner: "first".into(), token: "9".into() };
                edit.call(at + 10 * SECOND, nodes[0], register("unknown", "second", taken));
                Some("unknown".into())
            },
        ),
        Mutation::harmless("cp,ap", "an unregister has an unknown outcome", |real, edit| {
            let DeletedGrant { grant, .. } = pick_deleted_grant(real, edit)?;
            edit.remove_response(
                &real.ops[real.names.ended_by(grant).next()?.call],
                EventKind::Info,
            );
            Some(grant.key.into())
        }),
        Mutation::unknown("cp,ap", "nobody reads a name after its deletion", |real, edit| {
            let DeletedGrant { grant, .. } = pick_deleted_grant(real, edit)?;
            let kept = [grant.op, real.names.ended_by(grant).next()?.call]
                .map(|call| real.ops[call].index);
            edit.remove(|event| !kept.contains(&event.end_of.unwrap_or(event.index)));
            Some(String::new())
        }),
    ];
}
