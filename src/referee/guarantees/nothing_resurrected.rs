//! A deleted grant stays deleted on every server that knows of the deletion.

use std::collections::BTreeMap;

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

/// An observation that can only be explained by grants that its viewpoint has already deleted.
struct Reappearance {
    viewpoint: ViewpointIndex,
    observation: ObservationIndex,
    look: Span,
    gone: KnownSince,
}

fn check(timeline: &Timeline) -> GuaranteeResult {
    let observations = Observations::of(timeline);
    let propagation = Propagation::of(timeline);
    let mut result = GuaranteeResult::default();
    let mut unchecked = 0;
    for entry in observations.entries() {
        let knowledge = Knowledge::of(timeline, &observations, &propagation, entry);
        let reappearances = reappearances(&knowledge);
        for grant in 0..entry.grants.len() {
            let reappearance = reappearances
                .get(&grant)
                .map(|reappearance| violation(timeline, &knowledge, grant, reappearance));
            match reappearance.or_else(|| ended_again(timeline, &knowledge, grant)) {
                found @ Some(_) => result.add(found),
                None if would_be_seen(&knowledge, grant) => result.add(None),
                None => unchecked += usize::from(!knowledge.gone(grant).is_empty()),
            }
        }
    }
    result.note = (unchecked > 0).then(|| {
        format!(
            "not checked: {} after which the entry was never read, or may have been created again",
            plural(unchecked, "deletion")
        )
    });
    result
}

/// Returns the first reappearance of each grant. Member lists have no fencing tokens, so a member's
/// reappearance is attributed to its most recently deleted grant.
fn reappearances(knowledge: &Knowledge) -> BTreeMap<usize, Reappearance> {
    let entry = knowledge.entry;
    let mut first = BTreeMap::<usize, Reappearance>::new();
    for (observation, seen) in entry.indexed_observations() {
        let Some(viewpoint) = seen.viewpoint else { continue };
        let candidates = knowledge.candidates(observation);
        let mut last: Option<(usize, KnownSince)> = None;
        for (nth, grant) in candidates.iter().enumerate() {
            let Some(gone) = knowledge.gone(*grant).get(&viewpoint) else { break };
            let (grant, gone) =
                last.filter(|(_, last)| last.at > gone.at).unwrap_or((*grant, *gone));
            last = Some((grant, gone));
            let next =
                candidates.get(nth + 1).map_or(u64::MAX, |next| entry.grants[*next].span.from);
            let Some(look) = seen.after(gone.at).filter(|look| look.to < next) else { continue };
            // If nothing can have deleted the grant, two servers merely differ about it.
            if let Basis::Observation(without, at) = gone.basis
                && entry.observations[without].node != seen.node
                && at.to < knowledge.excused_from(grant, seen.node, None)
            {
                continue;
            }
            if first.get(&grant).is_none_or(|first| look < first.look) {
                first.insert(grant, Reappearance { viewpoint, observation, look, gone });
            }
        }
    }
    first
}

/// Finds a successful deletion of the grant at a node that had already seen it deleted. Leased
/// grants are exempt, because an expired grant may stay hidden until it is garbage-collected.
fn ended_again(timeline: &Timeline, knowledge: &Knowledge, grant: usize) -> Option<Violation> {
    let entry = knowledge.entry;
    let made = &knowledge.entry.grants[grant];
    if made.lease.is_some() {
        return None;
    }
    let target = EndTarget::Token(made.token?);
    entry.ends.iter().filter(|end| end.acked.is_some() && end.target == target).find_map(|end| {
        let viewpoint = knowledge.viewpoint_of(end).filter(|viewpoint| *viewpoint != CLUSTER)?;
        let known = knowledge.known(grant).get(&viewpoint)?;
        let gone = knowledge.gone(grant).get(&viewpoint)?;
        (known.at.max(gone.at) < end.span.from).then(|| {
            let (reason, _) = knowledge.reason(viewpoint, *gone);
            let op = &timeline.ops[end.call];
            let again = format!(
                "{} responded “{}” at {}",
                op.server(),
                op.describe(),
                seconds(end.span.to)
            );
            let text =
                format!("{} was deleted twice: {reason}, and then {again}", entry.describe(grant));
            Violation::of_call(
                timeline,
                end.call,
                text,
                [made.call].into_iter().chain(knowledge.call_of(*gone)),
            )
        })
    })
}

/// Returns whether some observation would have been a violation, had it shown the grant.
fn would_be_seen(knowledge: &Knowledge, grant: usize) -> bool {
    let entry = knowledge.entry;
    knowledge.gone(grant).iter().any(|(viewpoint, gone)| {
        let looks = knowledge
            .seen_by(*viewpoint)
            .filter(|(_, seen)| matches!(seen.shown, Shown::Nobody | Shown::Holder(..)));
        looks.flat_map(|(_, seen)| [seen.after(gone.at), Some(seen.last())]).flatten().any(|look| {
            let explains = |other: usize| {
                entry.grants[other].span.from <= look.to
                    && !knowledge.is_gone(other, *viewpoint, look.from)
            };
            gone.at < look.from
                && (entry.member.is_none() || !(0..entry.grants.len()).any(explains))
        })
    })
}

fn violation(
    timeline: &Timeline,
    knowledge: &Knowledge,
    grant: usize,
    reappearance: &Reappearance,
) -> Violation {
    let entry = knowledge.entry;
    let (reason, from) = knowledge.reason(reappearance.viewpoint, reappearance.gone);
    let seen = &entry.observations[reappearance.observation];
    let shown = entry.report(timeline, seen, reappearance.look);
    let known = knowledge.known(grant).get(&reappearance.viewpoint);
    // A server that knew the grant only by a deadline may never have had it before.
    let may_be_late = known.is_some_and(|known| matches!(known.basis, Basis::Due(_)));
    let text = match reappearance.gone.basis {
        Basis::Observation(..) if may_be_late => format!(
            "{} arrived too late, or disappeared and came back: {reason}, and then {shown}",
            entry.describe(grant)
        ),
        Basis::Observation(..) => {
            format!(
                "{} disappeared and came back: {reason}, and then {shown}",
                entry.describe(grant)
            )
        }
        Basis::Acknowledged(_) | Basis::Due(_) => {
            format!("{} had been deleted: {reason}, yet {shown}", entry.describe(grant))
        }
    };
    let calls = [Some(entry.grants[grant].call), knowledge.call_of(reappearance.gone), seen.call]
        .into_iter()
        .flatten();
    Violation {
        culprit: seen.call,
        ..Violation::new(entry.key, text, Span { from, to: reappearance.look.to }, calls)
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::analysis::grants::AckedGrant;
    use crate::guarantees::entry_edits::*;
    use crate::guarantees::mutations::{MS, Mutation, SECOND, violation_text};
    use crate::shared::history::{EndResult, EventKind, Operation, RegisterResult};

    #[test]
    fn a_server_that_never_showed_a_name_may_only_have_received_it_late() {
        let text = violation_text(&GUARANTEE, "ap", |real, edit| {
            let grant = stays(real, edit)?;
            let node = edit.pick(never_killed(real).filter(|node| grant.node != Some(*node)))?;
            watch_longer(real, edit);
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
            let grant = stays(real, edit)?;
            watch_longer(real, edit);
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
                let (last, first) = around_restart(real)?;
                let (grant, ..) = edit.pick(endings(real).filter(|(_, _, at)| *at < last.from))?;
                let healed = real.faults.last_heal()?;
                show_name(edit, grant, &[first.node], Span { from: healed, to: healed + SECOND })
            },
        ),
        Mutation::detected("cp,ap", "a deleted name comes back for five seconds", |real, edit| {
            let (grant, _, at) = ended_after_it_was_shown(real, edit)?;
            show_name(
                edit,
                grant,
                &real.run.header.nodes,
                Span { from: at + 2 * SECOND, to: at + 7 * SECOND },
            )
        }),
        Mutation::detected("cp,ap", "a deleted name is back in one view", |real, edit| {
            let (grant, node, at) = ended_after_it_was_shown(real, edit)?;
            let seen =
                edit.pick(real.views_from(at + 2 * SECOND).filter(|seen| seen.node == node))?;
            show_name(edit, grant, &[node], Span::at(seen.at))
        }),
        Mutation::detected(
            "cp,ap",
            "a deleted name never goes away at one server",
            |real, edit| {
                let (grant, _, at) = ended(real, edit)?;
                let node = edit.pick(never_killed(real))?;
                watch_longer(real, edit);
                show_name(edit, grant, &[node], Span { from: at, to: u64::MAX })
            },
        ),
        Mutation::detected(
            "cp,ap",
            "a server that has just deleted a grant responds with it",
            |real, edit| {
                let (grant, node, at) = ended(real, edit)?;
                let taken =
                    RegisterResult::Taken { owner: grant.owner.into(), token: grant.token.into() };
                edit.call(at + 1, node, register(grant.key, "latecomer", taken));
                Some(grant.key.into())
            },
        ),
        Mutation::detected("ap", "a server deletes a grant twice", |real, edit| {
            let (grant, node, at) = ended_after_it_was_shown(real, edit)?;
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
            set_member(edit, grant, true, &[seen.node], Span::at(seen.at))
        }),
        Mutation::detected(
            "cp,ap",
            "a server responds “not found” for a name that it keeps showing",
            |real, edit| {
                let grant = stays(real, edit)?;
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
                let (grant, partition, (here, there)) = kept_in_partition(real, edit)?;
                let later = Span { from: partition.from, to: u64::MAX };
                edit.remove(|event| {
                    event.time > partition.from && event.operation.key().as_str() == grant.key
                });
                edit.call(
                    partition.from + MS,
                    there,
                    unregister(grant.key, Some(grant.token), EndResult::Now),
                );
                hide_name(edit, grant.key, &real.run.header.nodes, later);
                show_name(edit, grant, &[here], partition)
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
            let (grant, ..): (&AckedGrant, _, _) = ended(real, edit)?;
            edit.remove_response(
                &real.ops[real.names.ended_by(grant).next()?.call],
                EventKind::Info,
            );
            Some(grant.key.into())
        }),
        Mutation::unknown("cp,ap", "nobody reads a name after its deletion", |real, edit| {
            let (grant, ..) = ended(real, edit)?;
            let kept = [grant.op, real.names.ended_by(grant).next()?.call]
                .map(|call| real.ops[call].index);
            edit.remove(|event| !kept.contains(&event.end_of.unwrap_or(event.index)));
            Some(String::new())
        }),
    ];
}
