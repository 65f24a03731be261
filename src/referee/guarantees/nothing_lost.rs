//! Every server that knows a grant keeps it until it is deleted. This is checked throughout the
//! run, not only at the end.

use std::collections::{BTreeMap, HashSet};

use quorate_api::NodeId;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::Span;
use crate::analysis::grants::EndTarget;
use crate::analysis::knowledge::{Knowledge, KnownSince};
use crate::analysis::observations::{ObservationIndex, Observations, Shown, ViewpointIndex};
use crate::analysis::ops::OpIndex;
use crate::analysis::propagation::Propagation;
use crate::analysis::timeline::Timeline;
use crate::analysis::words::plural;

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::NothingLost,
    title: "A server keeps the entries that it knows",
    rule: "A server that has acknowledged or shown an entry, or has had time to learn of it, keeps \
        the entry in its state and its responses. Only a request, a lease expiry or a conflict may \
        remove the entry, or in Erlang a lost connection to the server that created it. A \
        restarted server is given time to catch up.",
    case: ("write", "writes"),
    applies: |run| run.capabilities.has_entries(),
    guaranteed: |guarantees| guarantees.one_order || guarantees.converges,
    check,
};

fn check(timeline: &Timeline) -> GuaranteeResult {
    let observations = Observations::of(timeline);
    let propagation = Propagation::of(timeline);
    let records = timeline.reports.iter().flat_map(|report| report.records);
    let losers = records.map(|record| (record.name.as_str(), record.loser.0.as_str())).collect();
    let reporters = timeline.reports.iter().map(|report| report.node).collect::<HashSet<_>>();
    let has_records = timeline.run.guarantees.records
        && timeline.core().iter().all(|node| reporters.contains(node));
    let losses = LossFinder { timeline, propagation: &propagation, losers, has_records };
    let mut result = GuaranteeResult::default();
    let mut unchecked = 0;
    for entry in observations.entries() {
        let knowledge = Knowledge::of(timeline, &observations, &propagation, entry);
        for grant in 0..entry.grants.len() {
            match losses.find(&knowledge, grant) {
                None if !losses.was_there_at_its_end(&knowledge, grant) => {
                    unchecked += usize::from(entry.grants[grant].is_acked);
                }
                found => result.add(found.flatten()),
            }
        }
    }
    result.note = (unchecked > 0).then(|| {
        format!(
            "not checked: {} that may have been deleted before any server had to show them again",
            plural(unchecked, "write")
        )
    });
    result
}

struct LossFinder<'t> {
    timeline: &'t Timeline<'t>,
    propagation: &'t Propagation<'t>,
    /// The name and the losing owner of every conflict record.
    losers: HashSet<(&'t str, &'t str)>,
    /// True if the system keeps conflict records, and all of them are known.
    has_records: bool,
}

impl LossFinder<'_> {
    /// Finds the first evidence that the grant was lost. The outer `None` means that no server had
    /// to show the grant.
    fn find(&self, knowledge: &Knowledge, grant: usize) -> Option<Option<Violation>> {
        let mut is_checked = false;
        let mut first = None::<(Span, ViewpointIndex, KnownSince, ObservationIndex)>;
        let mut excused: BTreeMap<NodeId, u64> = BTreeMap::new();
        for (viewpoint, known) in knowledge.known(grant) {
            for (at, seen) in knowledge.seen_by(*viewpoint) {
                let Some(look) = seen.after(known.at) else { continue };
                let lacks = knowledge.lacks(grant, seen);
                let excused = match seen.shown {
                    Shown::Somebody => knowledge.excused_from(grant, seen.node, seen.call),
                    Shown::Not(_) | Shown::Ended(_) if !lacks => continue,
                    _ => *excused
                        .entry(seen.node)
                        .or_insert_with(|| knowledge.excused_from(grant, seen.node, None)),
                };
                if look.to >= excused || (is_checked && !lacks) {
                    continue;
                }
                if self.may_have_lost(knowledge, grant, seen.node, look.to, seen.is_own) {
                    continue;
                }
                is_checked = true;
                if lacks
                    && !knowledge.may_be_shadowed(grant, at, look)
                    && first.is_none_or(|first| look < first.0)
                {
                    first = Some((look, *viewpoint, *known, at));
                }
            }
        }
        is_checked.then(|| {
            let (look, viewpoint, known, at) = first?;
            let entry = knowledge.entry;
            let (reason, from) = knowledge.reason(viewpoint, known);
            let seen = &entry.observations[at];
            let grant_text = entry.describe(grant);
            let shown = entry.report(self.timeline, seen, look);
            let text =
                format!("{reason}, yet {shown}, although nothing can have deleted {grant_text}");
            let mut calls: Vec<OpIndex> =
                [Some(entry.grants[grant].call), knowledge.call_of(known), seen.call]
                    .into_iter()
                    .flatten()
                    .collect();
            calls.dedup();
            Some(Violation {
                culprit: seen.call,
                ..Violation::new(entry.key, text, Span { from, to: look.to }, calls)
            })
        })
    }

    /// Returns whether a viewpoint that knew the grant deleted it by its fencing token. If the
    /// grant had been lost, the response would have been "already deleted".
    fn was_there_at_its_end(&self, knowledge: &Knowledge, grant: usize) -> bool {
        let Some(token) = knowledge.entry.grants[grant].token else { return false };
        knowledge
            .entry
            .ends
            .iter()
            .filter(|end| end.acked.is_some() && end.target == EndTarget::Token(token))
            .any(|end| {
                let known = knowledge
                    .viewpoint_of(end)
                    .and_then(|viewpoint| knowledge.known(grant).get(&viewpoint));
                known.is_some_and(|known| known.at < end.span.from)
                    && end.span.to < knowledge.excused_from(grant, end.node, Some(end.call))
                    && !self.may_have_lost(knowledge, grant, end.node, end.span.to, true)
            })
    }

    /// Returns whether the node may have learnt by `at` that the grant lost a conflict. A conflict
    /// leaves a record, so a competing grant without a record is an excuse only if the record may
    /// have been lost too.
    fn may_have_lost(
        &self,
        knowledge: &Knowledge,
        grant: usize,
        node: NodeId,
        at: u64,
        is_own: bool,
    ) -> bool {
        let made = &knowledge.entry.grants[grant];
        let mut competitors = knowledge.competitors(grant, node, at).peekable();
        if competitors.peek().is_none() {
            return false;
        }
        let keeps = |other: &NodeId| {
            (is_own && *other != node) || self.propagation.kept_until(*other, at) == u64::MAX
        };
        let is_record_kept =
            || self.has_records && self.timeline.run.header.nodes.iter().all(keeps);
        self.losers.contains(&(knowledge.entry.key, made.owner))
            || (!is_record_kept()
                && competitors
                    .any(|competitor| !knowledge.is_gone_everywhere(competitor, made.span.from)))
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::analysis::grants::{AckedGrant, GrantIndex};
    use crate::analysis::timeline::ObservedView;
    use crate::guarantees::entry_edits::*;
    use crate::guarantees::mutations::{Edit, MS, Mutation};
    use crate::shared::history::{EndResult, EventKind, Operation, RegisterResult, View};

    /// Chooses a grant without a lease, and a view that has to show it because the one before did.
    fn shown_twice<'t>(
        real: &'t Timeline<'t>,
        edit: &mut Edit,
        grants: &'t GrantIndex<'t>,
        shows: fn(&View, &AckedGrant) -> bool,
    ) -> Option<(&'t AckedGrant<'t>, &'t ObservedView<'t>)> {
        let plain = grants.all().filter(|grant| {
            grant.lease.is_none()
                && !real.is_recorded_loser(grant)
                && is_only_of_its_owner(grants, grant)
        });
        edit.pick(plain.flat_map(|grant| {
            let until = grants.may_end_at(grant).unwrap_or(u64::MAX);
            let stood = real
                .views_from(grant.acked)
                .filter(move |seen| seen.at < until && shows(seen.view, grant));
            let again = never_killed(real)
                .filter_map(move |node| stood.clone().filter(|seen| seen.node == node).nth(1));
            again.map(move |seen| (grant, seen))
        }))
    }

    /// Chooses a grant, and a time just after its response at which nothing can have deleted it.
    fn just_granted<'t>(
        real: &'t Timeline<'t>,
        edit: &mut Edit,
    ) -> Option<(&'t AckedGrant<'t>, NodeId, u64)> {
        let stands = |grant: &&AckedGrant| {
            real.names.may_end_at(grant).is_some_and(|end| end > grant.acked + 20 * MS)
                && grant.lease.is_none()
                && !real.is_recorded_loser(grant)
                && never_killed(real).any(|node| grant.node == Some(node))
        };
        let grant = edit.pick(real.names.all().filter(stands))?;
        Some((grant, grant.node?, grant.acked + 10 * MS))
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected(
            "ap",
            "a restarted server never gets a name back until the next heal",
            |real, edit| {
                let (last, first) = around_restart(real)?;
                let grant = edit.pick(
                    staying(real)
                        .filter(|grant| grant.acked < last.from && is_only_grant(real, grant)),
                )?;
                hide_name(
                    edit,
                    grant.key,
                    &[first.node],
                    Span { from: first.from, to: real.faults.last_heal()? },
                )
            },
        ),
        Mutation::detected(
            "cp,ap",
            "one view lacks a name that the view before had",
            |real, edit| {
                let (grant, seen) = shown_twice(real, edit, &real.names, shows_name)?;
                hide_name(edit, grant.key, &[seen.node], Span::at(seen.at))
            },
        ),
        Mutation::detected(
            "cp,ap",
            "one view lacks a member that the view before had",
            |real, edit| {
                let (grant, seen) = shown_twice(real, edit, &real.groups, shows_member)?;
                set_member(edit, grant, false, &[seen.node], Span::at(seen.at))
            },
        ),
        Mutation::detected(
            "cp,ap",
            "a name is gone just after its grant, and is unregistered later",
            |real, edit| {
                let (grant, node, at) = just_granted(real, edit)?;
                edit.call(at, node, whereis(grant.key, None));
                Some(grant.key.into())
            },
        ),
        Mutation::detected(
            "cp,ap",
            "a server grants a name that it has just granted",
            |real, edit| {
                let (grant, node, at) = just_granted(real, edit)?;
                edit.call(
                    at,
                    node,
                    register(grant.key, "intruder", RegisterResult::granted("999999".into())),
                );
                Some(grant.key.into())
            },
        ),
        Mutation::detected(
            "cp,ap",
            "a server responds that an existing grant was already deleted",
            |real, edit| {
                let (grant, node, at) = just_granted(real, edit)?;
                edit.call(at, node, unregister(grant.key, Some(grant.token), EndResult::Before));
                Some(grant.key.into())
            },
        ),
        Mutation::detected("cp,ap", "a server never learns of a name", |real, edit| {
            let grant = stays(real, edit)?;
            let peer = edit.pick(never_killed(real).filter(|node| grant.node != Some(*node)))?;
            edit.remove(|event| {
                event.node == Some(peer) && event.operation.key().as_str() == grant.key
            });
            watch_longer(real, edit);
            hide_name(edit, grant.key, &[peer], ALWAYS)
        }),
        Mutation::detected(
            "cp,ap",
            "a name under a lease that is alive is gone at its own server",
            |real, edit| {
                let lives = |grant: &&AckedGrant| {
                    grant.lease.is_some()
                        && real.faults.before_first(grant.acked + 10 * MS)
                        && real
                            .names
                            .may_end_at(grant)
                            .is_none_or(|end| end > grant.acked + 10 * MS)
                        && !real.is_recorded_loser(grant)
                };
                let grant = edit.pick(real.names.all().filter(lives))?;
                edit.call(grant.acked + MS, grant.node?, whereis(grant.key, None));
                Some(grant.key.into())
            },
        ),
        Mutation::detected(
            "ap",
            "a name is gone, and is unregistered only on the other side of a partition",
            |real, edit| {
                let (grant, partition, (here, there)) = kept_in_partition(real, edit)?;
                edit.call(
                    partition.from + MS,
                    there,
                    unregister(grant.key, Some(grant.token), EndResult::Now),
                );
                edit.call(partition.from + 2 * MS, here, whereis(grant.key, None));
                Some(grant.key.into())
            },
        ),
        Mutation::harmless(
            "cp,ap",
            "a name is gone after an unregister with an unknown outcome",
            |real, edit| {
                let (grant, seen) = shown_twice(real, edit, &real.names, shows_name)?;
                edit.call(
                    seen.from - MS,
                    seen.node,
                    unregister(grant.key, Some(grant.token), EndResult::Now),
                );
                edit.events.last_mut()?.kind = EventKind::Info;
                let asked = edit.events.len() - 2;
                if let Operation::Unregister { result, .. } = &mut edit.events[asked].operation {
                    *result = None;
                }
                hide_name(edit, grant.key, &[seen.node], Span::at(seen.at))
            },
        ),
        Mutation::harmless(
            "ap",
            "a peer does not show a name in the moment of its grant",
            |real, edit| {
                let grant = edit.pick(
                    real.names.all().filter(|grant| grant.fresh && is_only_grant(real, grant)),
                )?;
                let peer =
                    edit.pick(never_killed(real).filter(|node| grant.node != Some(*node)))?;
                let is_other = |event: &crate::shared::history::HistoryEvent| {
                    event.node == Some(peer) && event.time < grant.acked + MS
                };
                edit.remove(|event| {
                    is_other(event) && matches!(event.operation, Operation::View(_))
                });
                edit.call(grant.acked + 1, peer, whereis(grant.key, None));
                Some(grant.key.into())
            },
        ),
        Mutation::harmless("cp,ap", "a restarted server shows nothing at first", |real, edit| {
            let kill = real.faults.felt().find(|fault| fault.kills())?;
            let node = *kill.nodes.first()?;
            let started = kill.end?.to;
            observe(
                edit,
                started + 1,
                View { node, names: Default::default(), groups: Default::default(), leader: None },
            );
            Some(String::new())
        }),
        Mutation::unknown("cp,ap", "nobody reads a name after its grant", |real, edit| {
            let asked = real.ops[edit.pick(real.names.all())?.op].index;
            edit.remove(|event| event.index != asked && event.end_of != Some(asked));
            Some(String::new())
        }),
    ];
}
