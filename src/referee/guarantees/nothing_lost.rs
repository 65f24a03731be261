//! Every server that knows a grant keeps it until it is deleted. This is checked throughout the
//! run, not only at the end.
//!
//! For example, server 2 shows Alice as the owner of `job-1` at 3 s, and no owner at 4 s. That is a
//! violation if the grant has no lease, and no other request has touched the name.
//!
//! The check uses these terms of `analysis::observations` and `analysis::knowledge`:
//!
//! - A *viewpoint* is a source that must be consistent with itself: one incarnation of a server or,
//!   for totally ordered responses, the whole cluster.
//! - An *observation* is what a response, or a series of samples of one server's state, showed of
//!   one entry. A *look* is the period of one such response or sample.
//! - A viewpoint *knows* a grant once it has acknowledged or shown the grant, or has had time to
//!   learn of it.
//!
//! A loss is a look that lacks a grant that its viewpoint knew. The check cannot accuse a correct
//! system, because it skips every look that has a possible *excuse*: a deletion may have reached
//! the server, the lease may have expired there, or the grant may have lost a conflict with another
//! owner's grant. A restarted server is a new viewpoint, which at first knows nothing.

use std::collections::{BTreeMap, HashSet};

use quorate_api::NodeId;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::Span;
use crate::analysis::grants::EndTarget;
use crate::analysis::knowledge::{Knowledge, KnownSince};
use crate::analysis::observations::{ObservationIndex, Observations, Shown, ViewpointIndex};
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
    let finder = LossFinder::new(timeline, &propagation);

    let mut result = GuaranteeResult::default();
    let mut unchecked = 0;
    for entry in observations.entries() {
        let knowledge = Knowledge::of(timeline, &observations, &propagation, entry);
        for (grant, request) in entry.grants.iter().enumerate() {
            match finder.judge(&knowledge, grant) {
                Fate::Lost(loss) => result.add(Some(violation(timeline, &knowledge, grant, loss))),
                Fate::Kept => result.add(None),
                Fate::Unchecked if request.is_acked => unchecked += 1,
                Fate::Unchecked => {}
            }
        }
    }

    if unchecked > 0 {
        result.note = Some(format!(
            "not checked: {} that may have been deleted before any server had to show them again",
            plural(unchecked, "write")
        ));
    }
    result
}

/// The outcome of checking one grant.
enum Fate {
    Lost(Loss),
    /// Some server had to show the grant, and none lost it.
    Kept,
    /// No server had to show the grant at any look.
    Unchecked,
}

/// A look that lacks a grant without an excuse.
#[derive(Clone, Copy)]
struct Loss {
    viewpoint: ViewpointIndex,
    /// The time from which the viewpoint knew the grant, with the reason.
    known: KnownSince,
    observation: ObservationIndex,
    look: Span,
}

/// The facts of a run that are needed to judge any grant. In its methods, `grant` is an index into
/// the grants of the entry that `knowledge` is about.
struct LossFinder<'t> {
    timeline: &'t Timeline<'t>,
    propagation: &'t Propagation<'t>,
    /// The name and the losing owner of every conflict record.
    recorded_losers: HashSet<(&'t str, &'t str)>,
    /// True if the system keeps conflict records, and every server has reported its records.
    has_all_records: bool,
}

impl<'t> LossFinder<'t> {
    fn new(timeline: &'t Timeline<'t>, propagation: &'t Propagation<'t>) -> Self {
        let mut recorded_losers = HashSet::new();
        for record in timeline.reports.iter().flat_map(|report| report.records) {
            let (owner, _) = &record.loser;
            recorded_losers.insert((record.name.as_str(), owner.as_str()));
        }

        let reporters: HashSet<_> = timeline.reports.iter().map(|report| report.node).collect();
        let has_all_records = timeline.run.guarantees.records
            && timeline.core().iter().all(|node| reporters.contains(node));
        Self { timeline, propagation, recorded_losers, has_all_records }
    }

    /// Examines the observations of every viewpoint that knew the grant, for the earliest loss.
    fn judge(&self, knowledge: &Knowledge, grant: usize) -> Fate {
        let mut is_checked = false;
        let mut first_loss: Option<Loss> = None;
        // The time from which each server has an excuse is costly to compute, so it is cached.
        let mut excused_by_node: BTreeMap<NodeId, u64> = BTreeMap::new();

        for (&viewpoint, &known) in knowledge.known(grant) {
            for (observation, seen) in knowledge.seen_by(viewpoint) {
                let Some(look) = seen.after(known.at) else { continue };
                let lacks_grant = knowledge.lacks(grant, seen);

                // Skip the look if a deletion or the lease may excuse it.
                let excused_from = match seen.shown {
                    // This is the response to a deletion, which cannot be its own excuse.
                    Shown::Somebody => knowledge.excused_from(grant, seen.node, seen.call),
                    // The response is about another grant's fencing token.
                    Shown::Not(_) | Shown::Ended(_) if !lacks_grant => continue,
                    _ => *excused_by_node
                        .entry(seen.node)
                        .or_insert_with(|| knowledge.excused_from(grant, seen.node, None)),
                };
                if look.to >= excused_from {
                    continue;
                }

                // Once the grant counts as checked, only a loss can change the outcome.
                if is_checked && !lacks_grant {
                    continue;
                }
                let viewer = Viewer { node: seen.node, at: look.to, is_own_state: seen.is_own };
                if self.may_have_lost_conflict(knowledge, grant, viewer) {
                    continue;
                }
                is_checked = true;

                // A server that shows a competitor with a better claim may still have the grant.
                let is_loss = lacks_grant && !knowledge.may_be_shadowed(grant, observation, look);
                if is_loss && first_loss.is_none_or(|first| look < first.look) {
                    first_loss = Some(Loss { viewpoint, known, observation, look });
                }
            }
        }

        match first_loss {
            Some(loss) => Fate::Lost(loss),
            None if is_checked || self.was_kept_until_deleted(knowledge, grant) => Fate::Kept,
            None => Fate::Unchecked,
        }
    }

    /// Returns whether a viewpoint that knew the grant deleted it by its fencing token. If the
    /// grant had been lost, the response would have been "already deleted".
    fn was_kept_until_deleted(&self, knowledge: &Knowledge, grant: usize) -> bool {
        let Some(token) = knowledge.entry.grants[grant].token else { return false };
        for deletion in &knowledge.entry.ends {
            if deletion.acked.is_none() || deletion.target != EndTarget::Token(token) {
                continue;
            }
            let Some(viewpoint) = knowledge.viewpoint_of(deletion) else { continue };
            let Some(known) = knowledge.known(grant).get(&viewpoint) else { continue };

            // The response tests the server only if the server had no excuse to lack the grant.
            let viewer = Viewer { node: deletion.node, at: deletion.span.to, is_own_state: true };
            if known.at < deletion.span.from
                && viewer.at < knowledge.excused_from(grant, viewer.node, Some(deletion.call))
                && !self.may_have_lost_conflict(knowledge, grant, viewer)
            {
                return true;
            }
        }
        false
    }

    /// Returns whether the viewer may have learnt that the grant lost a conflict.
    fn may_have_lost_conflict(&self, knowledge: &Knowledge, grant: usize, viewer: Viewer) -> bool {
        let mut competitors = knowledge.competitors(grant, viewer.node, viewer.at).peekable();
        if competitors.peek().is_none() {
            return false;
        }

        // A conflict leaves a record. Without a record, a competitor is an excuse only if the
        // record may have been lost too.
        let request = &knowledge.entry.grants[grant];
        if self.recorded_losers.contains(&(knowledge.entry.key, request.owner)) {
            return true;
        }
        if self.would_record_survive(viewer) {
            return false;
        }

        // A competitor that was deleted everywhere before the grant was requested never met it.
        competitors.any(|competitor| !knowledge.is_gone_everywhere(competitor, request.span.from))
    }

    /// Returns whether a conflict record behind the viewer's state would be reported at the end.
    fn would_record_survive(&self, viewer: Viewer) -> bool {
        if !self.has_all_records {
            return false;
        }

        // The record is at the viewer's own server, unless that server may have consulted others.
        let nodes = self.timeline.run.header.nodes.iter();
        let mut sources = nodes.filter(|node| **node == viewer.node || !viewer.is_own_state);
        sources.all(|node| self.propagation.kept_until(*node, viewer.at) == u64::MAX)
    }
}

/// A server at the end of a look.
#[derive(Clone, Copy)]
struct Viewer {
    node: NodeId,
    at: u64,
    /// False if the server's response may include data from other servers.
    is_own_state: bool,
}

fn violation(timeline: &Timeline, knowledge: &Knowledge, grant: usize, loss: Loss) -> Violation {
    let entry = knowledge.entry;
    let seen = &entry.observations[loss.observation];

    let (why_known, from) = knowledge.reason(loss.viewpoint, loss.known);
    let shown = entry.report(timeline, seen, loss.look);
    let lost = entry.describe(grant);
    let text = format!("{why_known}, yet {shown}, although nothing can have deleted {lost}");

    // The viewpoint often knows the grant from the very request that created it.
    let mut calls = vec![entry.grants[grant].call];
    calls.extend(knowledge.call_of(loss.known));
    calls.extend(seen.call);
    calls.dedup();

    let span = Span { from, to: loss.look.to };
    Violation { culprit: seen.call, ..Violation::new(entry.key, text, span, calls) }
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
