//! Every server that knows a grant keeps it until it is deleted. This is checked throughout the
//! run, not only at the end.
//!
//! For example, server 2 shows Alice as the owner of `job-1` at 3 s, and no owner at 4 s. That is a
//! violation if the grant has no lease, and no other request has touched the name.
//!
//! A *look* is the period of one response, or of one snapshot of a server's state. Each look
//! belongs to a *viewpoint*: one incarnation of a server or, for totally ordered responses, the
//! whole cluster. [`Knowledge`] says from when each viewpoint *knows* a grant, because it has
//! acknowledged or shown the grant, or has had time to learn of it. A later look that lacks the
//! grant is a loss.
//!
//! A correct system is not accused, because a look is left out if it has a possible *excuse*:
//!
//! - A deletion may have reached the server, or the lease may have expired there.
//! - A *competitor*, which is another owner's grant of the name, may have won a conflict.
//!
//! A restarted server is a new viewpoint, which at first knows nothing.

use std::collections::{BTreeMap, HashSet};

use quorate_api::NodeId;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::Span;
use crate::analysis::grants::EndTarget;
use crate::analysis::knowledge::{Knowledge, KnownSince};
use crate::analysis::observations::{
    Observation, ObservationIndex, Observations, Shown, ViewpointIndex,
};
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
    let records = ConflictRecords::of(timeline);

    let mut result = GuaranteeResult::default();
    let mut unchecked = 0;
    for entry in observations.entries() {
        let knowledge = Knowledge::of(timeline, &observations, &propagation, entry);
        for (grant, request) in entry.grants.iter().enumerate() {
            let check = GrantCheck {
                timeline,
                propagation: &propagation,
                records: &records,
                knowledge: &knowledge,
                grant,
            };
            match check.judge() {
                Fate::Lost(violation) => result.add(Some(violation)),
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
    Lost(Violation),
    /// Some server had to have the grant, and none lost it.
    Kept,
    /// No server was asked while it had to have the grant.
    Unchecked,
}

/// The check of one grant.
struct GrantCheck<'t> {
    timeline: &'t Timeline<'t>,
    propagation: &'t Propagation<'t>,
    records: &'t ConflictRecords<'t>,
    knowledge: &'t Knowledge<'t>,
    /// The grant's index in `knowledge.entry.grants`.
    grant: usize,
}

/// A look at the grant's entry, from a viewpoint that already knew the grant.
struct Look<'t> {
    span: Span,
    /// The response, or the series of equal snapshots, that the look belongs to.
    seen: &'t Observation<'t>,
    seen_index: ObservationIndex,
    viewpoint: ViewpointIndex,
    known: KnownSince,
}

/// A server at the moment of a response or a snapshot.
#[derive(Clone, Copy)]
struct Responder {
    node: NodeId,
    at: u64,
    /// False if the response may include data from other servers.
    is_own_state: bool,
}

impl Look<'_> {
    fn responder(&self) -> Responder {
        Responder { node: self.seen.node, at: self.span.to, is_own_state: self.seen.is_own }
    }
}

impl<'t> GrantCheck<'t> {
    fn judge(&self) -> Fate {
        let looks = self.looks_before_deletion();

        let losses = looks.iter().filter(|look| self.is_loss(look));
        if let Some(first_loss) = losses.min_by_key(|look| look.span) {
            return Fate::Lost(self.violation(first_loss));
        }

        // The grant passes only if some server had no excuse at all.
        let was_tested = looks.iter().any(|look| !self.may_have_lost_conflict(look.responder()));
        if was_tested || self.was_kept_until_deleted() { Fate::Kept } else { Fate::Unchecked }
    }

    /// Returns the looks that neither a deletion nor the lease can excuse. Of a series of equal
    /// snapshots, the first one after the viewpoint knew the grant stands for the others.
    fn looks_before_deletion(&self) -> Vec<Look<'t>> {
        let Self { knowledge, grant, .. } = *self;

        // The time from which each server has an excuse is costly to compute, so it is cached.
        let mut excused_by_node: BTreeMap<NodeId, u64> = BTreeMap::new();

        let mut looks = Vec::new();
        for (&viewpoint, &known) in knowledge.known(grant) {
            for (seen_index, seen) in knowledge.seen_by(viewpoint) {
                let Some(span) = seen.after(known.at) else { continue };

                let excused_from = match seen.shown {
                    // The response is about the fencing token of another grant.
                    Shown::Not(_) | Shown::Ended(_) if !knowledge.lacks(grant, seen) => continue,
                    // A deletion has found the entry, and cannot be its own excuse.
                    Shown::Somebody => knowledge.excused_from(grant, seen.node, seen.call),
                    _ => *excused_by_node
                        .entry(seen.node)
                        .or_insert_with(|| knowledge.excused_from(grant, seen.node, None)),
                };
                if span.to < excused_from {
                    looks.push(Look { span, seen, seen_index, viewpoint, known });
                }
            }
        }
        looks
    }

    /// Returns whether the look lacks the grant, although no competitor can explain that. A
    /// competitor may have won a conflict, or may *shadow* the grant until the conflict is
    /// resolved.
    fn is_loss(&self, look: &Look) -> bool {
        self.knowledge.lacks(self.grant, look.seen)
            && !self.may_have_lost_conflict(look.responder())
            && !self.knowledge.may_be_shadowed(self.grant, look.seen_index, look.span)
    }

    /// Returns whether a viewpoint that knew the grant deleted it by its fencing token. If the
    /// grant had been lost, the response would have been "already deleted".
    fn was_kept_until_deleted(&self) -> bool {
        let Self { knowledge, grant, .. } = *self;
        let Some(token) = knowledge.entry.grants[grant].token else { return false };

        for deletion in &knowledge.entry.ends {
            if deletion.acked.is_none() || deletion.target != EndTarget::Token(token) {
                continue;
            }
            let Some(viewpoint) = knowledge.viewpoint_of(deletion) else { continue };
            let Some(known) = knowledge.known(grant).get(&viewpoint) else { continue };

            // The response tests the server only if the server had no excuse to lack the grant.
            let server =
                Responder { node: deletion.node, at: deletion.span.to, is_own_state: true };
            if known.at < deletion.span.from
                && server.at < knowledge.excused_from(grant, server.node, Some(deletion.call))
                && !self.may_have_lost_conflict(server)
            {
                return true;
            }
        }
        false
    }

    /// Returns whether the server may have learnt that the grant lost a conflict.
    fn may_have_lost_conflict(&self, server: Responder) -> bool {
        let Self { knowledge, grant, .. } = *self;
        let mut competitors = knowledge.competitors(grant, server.node, server.at).peekable();
        if competitors.peek().is_none() {
            return false;
        }

        // A conflict leaves a record. Without a record, a competitor is an excuse only if the
        // record may have been lost too.
        let request = &knowledge.entry.grants[grant];
        if self.records.losers.contains(&(knowledge.entry.key, request.owner)) {
            return true;
        }
        if self.would_record_survive(server) {
            return false;
        }

        // A competitor that was deleted everywhere before the grant was requested never met it.
        competitors.any(|competitor| !knowledge.is_gone_everywhere(competitor, request.span.from))
    }

    /// Returns whether the record of a conflict that the server knew of would be reported.
    fn would_record_survive(&self, server: Responder) -> bool {
        if !self.records.is_complete {
            return false;
        }

        // The record is at this server, unless the server may have consulted others.
        let nodes = self.timeline.run.header.nodes.iter();
        let mut sources = nodes.filter(|node| **node == server.node || !server.is_own_state);
        sources.all(|node| self.propagation.kept_until(*node, server.at) == u64::MAX)
    }

    fn violation(&self, loss: &Look) -> Violation {
        let Self { timeline, knowledge, grant, .. } = *self;
        let entry = knowledge.entry;

        let (why_known, from) = knowledge.reason(loss.viewpoint, loss.known);
        let shown = entry.report(timeline, loss.seen, loss.span);
        let lost = entry.describe(grant);
        let text = format!("{why_known}, yet {shown}, although nothing can have deleted {lost}");

        // The viewpoint often knows the grant from the very request that created it.
        let mut calls = vec![entry.grants[grant].call];
        calls.extend(knowledge.call_of(loss.known));
        calls.extend(loss.seen.call);
        calls.dedup();

        let span = Span { from, to: loss.span.to };
        Violation { culprit: loss.seen.call, ..Violation::new(entry.key, text, span, calls) }
    }
}

/// The conflict records that the servers have reported to the referee.
struct ConflictRecords<'t> {
    /// The name and the losing owner of each record.
    losers: HashSet<(&'t str, &'t str)>,
    /// True if the system keeps records, and all servers that must agree at the end have reported.
    is_complete: bool,
}

impl<'t> ConflictRecords<'t> {
    fn of(timeline: &'t Timeline<'t>) -> Self {
        let mut losers = HashSet::new();
        for record in timeline.reports.iter().flat_map(|report| report.records) {
            let (owner, _) = &record.loser;
            losers.insert((record.name.as_str(), owner.as_str()));
        }

        let reporters: HashSet<_> = timeline.reports.iter().map(|report| report.node).collect();
        let is_complete = timeline.run.guarantees.records
            && timeline.core().iter().all(|node| reporters.contains(node));
        Self { losers, is_complete }
    }
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::analysis::grants::{AckedGrant, GrantIndex};
    use crate::analysis::timeline::ObservedView;
    use crate::guarantees::entry_edits::*;
    use crate::guarantees::mutations::{Edit, MS, Mutation};
    use crate::shared::history::{
        EndResult, EventKind, HistoryEvent, Operation, RegisterResult, View,
    };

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
                let (last, first) = views_around_restart(real)?;
                let grant = edit.pick(
                    lasting_grants(real)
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
                hide_member(edit, grant, &[seen.node], Span::at(seen.at))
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
            let grant = pick_lasting_grant(real, edit)?;
            let peer = edit.pick(never_killed(real).filter(|node| grant.node != Some(*node)))?;
            edit.remove(|event| {
                event.node == Some(peer) && event.operation.key().as_str() == grant.key
            });
            prolong_views(real, edit);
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
                let PartitionedGrant { grant, partition, home, peer } =
                    pick_partitioned_grant(real, edit)?;
                edit.call(
                    partition.from + MS,
                    peer,
                    unregister(grant.key, Some(grant.token), EndResult::Now),
                );
                edit.call(partition.from + 2 * MS, home, whereis(grant.key, None));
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
                let is_early = |event: &HistoryEvent| {
                    event.node == Some(peer) && event.time < grant.acked + MS
                };
                edit.remove(|event| {
                    is_early(event) && matches!(event.operation, Operation::View(_))
                });
                edit.call(grant.acked + 1, peer, whereis(grant.key, None));
                Some(grant.key.into())
            },
        ),
        Mutation::harmless("cp,ap", "a restarted server shows nothing at first", |real, edit| {
            let kill = real.faults.felt().find(|fault| fault.kills())?;
            let node = *kill.nodes.first()?;
            let started = kill.end?.to;
            add_view(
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
