//! Each grant that loses a conflict has exactly one record, which is accurate and identical on
//! every server (protocol A6).

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;

use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::{RecordedFault, Span, TRIED_NS, ms};
use crate::analysis::horizons::was_killed;
use crate::analysis::knowledge::{Basis, Knowledge, last_views};
use crate::analysis::observations::{EntryHistory, Observations, Shown};
use crate::analysis::ops::OpIndex;
use crate::analysis::propagation::Propagation;
use crate::analysis::timeline::{Timeline, latest_records};
use crate::analysis::words::{plural, seconds};
use crate::shared::history::{Conflict, KeepAliveResult, Operation};
use crate::shared::watched::{ChangeKind, WatcherEvent};

pub const GUARANTEE: Guarantee = Guarantee {
    id: GuaranteeId::OneRecordPerLoser,
    title: "One conflict record for each loser",
    rule: "A grant that loses to another owner's grant has exactly one conflict record, which is \
        the same on every server. The record names two grants that may have existed at the same \
        time, and the older one is the winner.",
    case: ("losing grant", "losing grants"),
    applies: |run| run.guarantees.records,
    guaranteed: |guarantees| guarantees.records,
    check,
};

/// The records of one name, keyed by the loser's fencing token, with the core nodes that hold each
/// record at the end.
type NameRecords<'t> = BTreeMap<&'t str, BTreeMap<&'t Conflict, Vec<NodeId>>>;

fn check(timeline: &Timeline) -> GuaranteeResult {
    let observations = Observations::of(timeline);
    let propagation = Propagation::of(timeline);
    let mut by_node = latest_records(&timeline.reports);
    by_node.retain(|node, _| timeline.in_core(*node));
    let reported_at = timeline.reports.iter().map(|report| report.at).min().unwrap_or(0);
    let mut records = BTreeMap::<&str, NameRecords>::new();
    let notices = loss_notices(timeline);
    for (node, record) in by_node
        .iter()
        .flat_map(|(node, records)| records.iter().map(move |record| (*node, *record)))
    {
        records
            .entry(&record.name)
            .or_default()
            .entry(&record.loser.1)
            .or_default()
            .entry(record)
            .or_default()
            .push(node);
    }
    let reporters: Vec<NodeId> = by_node.keys().copied().collect();
    let is_complete = !reporters.is_empty() && reporters.len() == timeline.core().len();
    // A record may still be replicating, unless the referee has waited long enough.
    let last_change = timeline
        .ops
        .iter()
        .filter(|op| op.changes())
        .map(|op| op.ended.unwrap_or(op.invoked))
        .max();
    let has_waited = propagation.settled(last_change.unwrap_or(0)) < reported_at;
    let mut result = GuaranteeResult::default();
    let mut spreading = 0;
    let mut ids = BTreeMap::new();
    let no_records = NameRecords::new();
    let no_entry = EntryHistory::default();
    let entries =
        observations.entries().filter(|entry| entry.member.is_none() && entry.grants.len() > 1);
    for name in
        entries.map(|entry| entry.key).chain(records.keys().copied()).collect::<BTreeSet<_>>()
    {
        let entry = observations.name(name).unwrap_or(&no_entry);
        let knowledge = Knowledge::of(timeline, &observations, &propagation, entry);
        let last = last_views(timeline, &observations, entry).unwrap_or_default();
        let at_end = last
            .first()
            .map(|first| first.shown)
            .filter(|shown| last.iter().all(|seen| seen.shown == *shown));
        let records = records.get(name).unwrap_or(&no_records);
        let contest =
            NameContest { timeline, propagation: &propagation, knowledge, records, at_end };
        for versions in records.values() {
            let Some(record) = versions.keys().next() else { continue };
            let unequal = difference(versions, &reporters);
            spreading += usize::from(unequal.is_some() && !has_waited);
            let shares_id = ids
                .insert(&record.id, record)
                .map(|other| format!("has the same id as a record for {}", other.name));
            let reason = versions
                .keys()
                .find_map(|record| contest.find_error(record))
                .or(shares_id)
                .or(if has_waited { unequal } else { None });
            result.add(reason.map(|reason| {
                let calls = [&record.winner, &record.loser]
                    .map(|party| contest.grant(party).map(|at| entry.grants[at].call));
                let from = calls
                    .iter()
                    .flatten()
                    .map(|call| timeline.ops[*call].invoked)
                    .min()
                    .unwrap_or(reported_at);
                let text = format!(
                    "the record that {} lost to {} {reason}",
                    record.loser.0, record.winner.0
                );
                Violation::new(
                    name,
                    text,
                    Span { from, to: reported_at },
                    calls.into_iter().flatten(),
                )
            }));
        }
        let notices = notices.get(name).map_or(&[][..], Vec::as_slice);
        if is_complete {
            for grant in 0..entry.grants.len() {
                if let Some(violation) = contest.loss_without_record(grant, notices) {
                    result.add(Some(violation));
                }
            }
        }
    }
    result.doubt = match (is_complete, spreading) {
        (false, _) => Some("not every server reported its conflict records".to_owned()),
        (true, 0) => (result.cases == 0)
            .then(|| "no name was granted on both sides of a partition".to_owned()),
        (true, _) => Some(format!(
            "the run ended before the convergence deadline, while {} still differed",
            plural(spreading, "record")
        )),
    };
    result.untested_reason = untested_reason(timeline);
    result.note = (result.cases > 0).then(|| {
        "a grant that was deleted before the conflict was detected does not count as a loser"
            .to_owned()
    });
    result
}

/// A response or event in which a node says that a grant has lost a conflict.
struct LossNotice<'t> {
    token: &'t str,
    node: NodeId,
    at: u64,
    /// The index of the keep-alive, or `None` if a watcher received the notification.
    call: Option<OpIndex>,
}

/// Returns the notices of each name.
fn loss_notices<'t>(timeline: &'t Timeline) -> BTreeMap<&'t str, Vec<LossNotice<'t>>> {
    let mut notices = BTreeMap::<&str, Vec<_>>::new();
    for (call, op) in timeline.indexed_ops() {
        let Operation::KeepAlive { result: Some(KeepAliveResult::Alive { lost, .. }), .. } =
            op.operation
        else {
            continue;
        };
        for Conflict { name, loser: (_, token), .. } in lost {
            let notice = LossNotice {
                token,
                node: op.node.unwrap_or_default(),
                at: op.span().to,
                call: Some(call),
            };
            notices.entry(name).or_default().push(notice);
        }
    }
    for event in &timeline.run.events {
        let Operation::Watched(WatcherEvent::Change { changes, .. }) = &event.operation else {
            continue;
        };
        // A deletion with the reason `conflict` does not prove a loss. The winning grant may
        // already have been deleted, in which case the entry comes back (protocol A5).
        for change in changes.iter().filter(|change| change.kind == ChangeKind::Conflict) {
            let notice = LossNotice {
                token: &change.token,
                node: event.node.unwrap_or_default(),
                at: event.time,
                call: None,
            };
            notices.entry(&change.key).or_default().push(notice);
        }
    }
    notices
}

/// Returns why a correct system may finish this schedule without any conflict record.
fn untested_reason(timeline: &Timeline) -> Option<String> {
    let faults = &timeline.faults;
    let nodes = &timeline.run.header.nodes;
    // In a ring or over a bridge, each node soon learns what every other one does.
    let parts =
        |fault: &&RecordedFault| fault.separates(nodes) && faults.is_steady_for(fault, TRIED_NS);
    let parted = faults.all.iter().filter(parts).map(|partition| partition.begin.from).max();
    // Several overlapping faults can kill all servers between them.
    let are_all_dead =
        |at: &u64| nodes.iter().all(|node| was_killed(timeline, *node, Span::at(*at)));
    match (parted, faults.felt().map(|fault| fault.begin.from).filter(are_all_dead).max()) {
        (None, _) => {
            Some("no partition kept two servers from learning of each other's names".to_owned())
        }
        (parted, emptied) if parted < emptied => Some(
            "all servers were restarted after the last partition, and lost their records"
                .to_owned(),
        ),
        _ => None,
    }
}

/// Returns how the servers differ about one loser's record, if they do.
fn difference(versions: &BTreeMap<&Conflict, Vec<NodeId>>, reporters: &[NodeId]) -> Option<String> {
    let list = |items: Vec<String>| items.join(", ");
    let without =
        reporters.iter().filter(|node| !versions.values().any(|nodes| nodes.contains(node)));
    let without: Vec<String> = without.map(|node| format!("server {node}")).collect();
    let ids: BTreeSet<String> = versions.keys().map(|record| record.id.clone()).collect();
    match (ids.len(), versions.len()) {
        (2.., _) => Some(format!(
            "is one of several records for that grant: {}",
            list(ids.into_iter().collect())
        )),
        (_, 2..) => Some("differs between servers".to_owned()),
        _ => (!without.is_empty()).then(|| format!("is missing on {}", list(without))),
    }
}

/// The grants and records of one name.
struct NameContest<'t> {
    timeline: &'t Timeline<'t>,
    propagation: &'t Propagation<'t>,
    knowledge: Knowledge<'t>,
    records: &'t NameRecords<'t>,
    /// State that all servers show at the end, if they agree.
    at_end: Option<Shown<'t>>,
}

impl NameContest<'_> {
    /// Returns the grant that a record refers to. If several unacknowledged grants match, returns
    /// the first.
    fn grant(&self, (owner, token): &(String, String)) -> Option<usize> {
        self.knowledge.entry.candidates(Shown::Holder(owner, Some(token))).first().copied()
    }

    /// Describes the error in the record, if there is one.
    fn find_error(&self, record: &Conflict) -> Option<String> {
        let knowledge = &self.knowledge;
        let grants = &self.knowledge.entry.grants;
        let (Some(loser), Some(winner)) = (self.grant(&record.loser), self.grant(&record.winner))
        else {
            let (owner, token) =
                if self.grant(&record.loser).is_none() { &record.loser } else { &record.winner };
            return Some(format!(
                "names a grant that no request can have created: {owner} (token {token})"
            ));
        };
        let never_met = |one: usize, other: usize| {
            grants[other].token.is_some()
                && knowledge.is_gone_everywhere(one, grants[other].span.from)
        };
        if record.loser.0 == record.winner.0 {
            Some("names the same owner as loser and winner".to_owned())
        } else if grants[loser].token.is_some() && !knowledge.may_outrank(winner, loser) {
            let by = ms(grants[winner].span.from.saturating_sub(grants[loser].span.to));
            Some(format!(
                "takes the name from an owner who had it {by:.0} ms before {} asked for it",
                record.winner.0
            ))
        } else if grants[winner].token.is_some()
            && (never_met(winner, loser) || never_met(loser, winner))
        {
            Some(
                "names two grants, one of which had been deleted on all servers before the other \
                 was requested"
                    .to_owned(),
            )
        } else if self.at_end == Some(Shown::Holder(&record.loser.0, Some(&record.loser.1))) {
            Some("names a loser that holds the name at the end".to_owned())
        } else if self.is_in_cycle(record) {
            Some("is part of a cycle in which each grant lost to the next".to_owned())
        } else {
            None
        }
    }

    fn is_in_cycle(&self, record: &Conflict) -> bool {
        let beaten_by =
            |token: &&str| Some(self.records.get(*token)?.keys().next()?.winner.1.as_str());
        let winners = std::iter::successors(Some(record.winner.1.as_str()), beaten_by);
        winners.take(self.records.len() + 1).any(|token| token == record.loser.1)
    }

    /// Returns the violation of a grant that has definitely lost, and has no record at the end.
    fn loss_without_record(&self, grant: usize, notices: &[LossNotice]) -> Option<Violation> {
        let entry = self.knowledge.entry;
        let made = &self.knowledge.entry.grants[grant];
        let token = made.token.filter(|token| !self.records.contains_key(token))?;
        let notice = notices
            .iter()
            .find(|notice| notice.token == token && self.is_kept(notice.node, notice.at));
        let notified = notice.map(|&LossNotice { node, at, call, .. }| {
            let whom = if call.is_some() { made.owner } else { "a watcher" };
            (format!("server {node} told {whom} at {} that it had lost", seconds(at)), at, call)
        });
        let (proof, to, call) = notified.or_else(|| self.gave_way(grant))?;
        let text = format!("{} has no conflict record, although {proof}", entry.describe(grant));
        Some(Violation::new(
            entry.key,
            text,
            Span { from: made.span.from, to },
            [made.call].into_iter().chain(call),
        ))
    }

    /// Finds an observation of a competing grant that proves that this grant was withdrawn. Returns
    /// the observation's description, time and operation.
    fn gave_way(&self, grant: usize) -> Option<(String, u64, Option<OpIndex>)> {
        let knowledge = &self.knowledge;
        let entry = self.knowledge.entry;
        let made = &entry.grants[grant];
        let observations = knowledge.known(grant).iter().flat_map(|(viewpoint, known)| {
            knowledge
                .seen_by(*viewpoint)
                .filter_map(move |(at, seen)| Some((*viewpoint, at, seen, seen.after(known.at)?)))
        });
        let mut behind = observations.filter(|(_, at, seen, look)| {
            seen.is_own
                && matches!(seen.shown, Shown::Holder(..))
                && knowledge.may_be_shadowed(grant, *at, *look)
        });
        let (_, _, seen, look) = behind.find(|(viewpoint, _, seen, look)| {
            let excused = knowledge.excused_from(grant, seen.node, None);
            let gone = knowledge.gone(grant).get(viewpoint);
            let was_withdrawn = gone.is_some_and(|gone| {
                matches!(gone.basis, Basis::Observation(..)) && gone.at < excused
            });
            let is_final =
                seen.is_last_view() && self.at_end == Some(seen.shown) && seen.last().to < excused;
            let due = self.propagation.settled(self.propagation.settled(look.to));
            let has_lasted = seen.after(due).is_some_and(|late| late.to < excused);
            // The grant's home node writes the record, so the record may be lost if that node is
            // killed.
            let is_kept = self.is_kept(seen.node, look.to)
                && self.is_kept(made.home, made.span.to.min(look.to));
            look.to < excused && is_kept && (was_withdrawn || is_final || has_lasted)
        })?;
        Some((
            format!("{} in its place", entry.report(self.timeline, seen, look)),
            look.to,
            seen.call,
        ))
    }

    fn is_kept(&self, node: NodeId, at: u64) -> bool {
        self.propagation.kept_until(node, at) == u64::MAX
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::analysis::grants::AckedGrant;
    use crate::guarantees::entry_edits::*;
    use crate::guarantees::mutations::{Edit, MS, Mutation, SECOND};
    use crate::shared::history::RegisterResult;

    /// Changes the records of each server, which reports them after the referee has waited.
    fn change(
        edit: &mut Edit,
        about: &Conflict,
        change: impl Fn(NodeId, &mut Vec<Conflict>),
    ) -> Option<String> {
        for event in &mut edit.events {
            if let (Operation::Conflicts { records }, Some(node)) =
                (&mut event.operation, event.node)
            {
                event.time += 10 * SECOND;
                change(node, records);
            }
        }
        Some(about.name.clone())
    }

    fn replace(edit: &mut Edit, old: &Conflict, new: Conflict) -> Option<String> {
        change(edit, old, |_, records| {
            records.iter_mut().filter(|record| *record == old).for_each(|old| *old = new.clone())
        })
    }

    fn any<'t>(real: &'t Timeline<'t>, edit: &mut Edit) -> Option<&'t Conflict> {
        edit.pick(real.reports.first()?.records)
    }

    /// Chooses the record of a loser that was granted long after its winner, and that nobody ended.
    fn contested<'t>(real: &'t Timeline<'t>, edit: &mut Edit) -> Option<&'t Conflict> {
        edit.pick(real.reports.first()?.records.iter().filter(|record| {
            let [loser, winner] =
                [&record.loser, &record.winner].map(|party| real.grant(&record.name, &party.1));
            loser.zip(winner).is_some_and(|(loser, winner)| {
                let stay =
                    [loser, winner].iter().all(|grant| real.names.may_end_at(grant).is_none());
                stay && winner.acked + 10 * MS < loser.invoked
                    && never_killed(real).any(|node| loser.node == Some(node))
            })
        }))
    }

    pub const MUTATIONS: &[Mutation] = &[
        Mutation::detected("ap", "a loser has no record", |real, edit| {
            let record = contested(real, edit)?;
            change(edit, record, |_, records| records.retain(|other| other != record))
        }),
        Mutation::detected("ap", "a loser was notified, and its record is gone", |real, edit| {
            let (_, record) = edit.pick(
                notices(real)
                    .filter(|(op, _)| never_killed(real).any(|node| op.node == Some(node))),
            )?;
            change(edit, record, |_, records| records.retain(|other| other != record))
        }),
        Mutation::detected(
            "ap",
            "a loser with a lease has no record, and is never notified",
            |real, edit| {
                let (_, record) = edit.pick(
                    notices(real)
                        .filter(|(op, _)| never_killed(real).any(|node| op.node == Some(node))),
                )?;
                for event in &mut edit.events {
                    if let Operation::KeepAlive {
                        result: Some(KeepAliveResult::Alive { lost, .. }),
                        ..
                    } = &mut event.operation
                    {
                        lost.retain(|other| other != record);
                    }
                }
                change(edit, record, |_, records| records.retain(|other| other != record))
            },
        ),
        Mutation::detected("ap", "all records have one id", |real, edit| {
            let last = real.reports.first()?.records.iter().max_by_key(|record| &record.name)?;
            change(edit, last, |_, records| {
                records.iter_mut().for_each(|record| record.id = "same".into())
            })
        }),
        Mutation::detected(
            "ap",
            "two servers grant a name without a partition, and keep no record",
            |real, edit| {
                let nodes = &real.run.header.nodes;
                let at = real.run_end() + SECOND / 2;
                let granted = |token: &str| RegisterResult::granted(token.into());
                edit.call(at, nodes[0], register("raced", "first", granted("8")));
                edit.call(at, nodes[1], register("raced", "second", granted("9")));
                watch_longer(real, edit);
                let winner = AckedGrant {
                    key: "raced",
                    owner: "first",
                    token: "8",
                    ..real.names.all().next()?.clone()
                };
                show_name(edit, &winner, nodes, Span { from: at, to: u64::MAX })
            },
        ),
        Mutation::detected("ap", "one server lacks a record", |real, edit| {
            let record = any(real, edit)?;
            change(edit, record, |node, records| {
                records.retain(|other| node != 1 || other != record)
            })
        }),
        Mutation::detected("ap", "a loser has two records", |real, edit| {
            let record = any(real, edit)?;
            change(edit, record, |_, records| {
                records.push(Conflict { id: "second".into(), ..record.clone() })
            })
        }),
        Mutation::detected(
            "ap",
            "a record has loser and winner the wrong way round",
            |real, edit| {
                let old = contested(real, edit)?;
                replace(
                    edit,
                    old,
                    Conflict {
                        loser: old.winner.clone(),
                        winner: old.loser.clone(),
                        ..old.clone()
                    },
                )
            },
        ),
        Mutation::detected("ap", "a record names a winner that never registered", |real, edit| {
            let old = any(real, edit)?;
            replace(
                edit,
                old,
                Conflict { winner: ("intruder".into(), old.winner.1.clone()), ..old.clone() },
            )
        }),
        Mutation::detected(
            "ap",
            "a record is about a name that nobody registered",
            |real, edit| {
                let ghost = Conflict {
                    id: "ghost".into(),
                    name: "ghost".into(),
                    ..any(real, edit)?.clone()
                };
                change(edit, &ghost, |_, records| records.push(ghost.clone()))
            },
        ),
        Mutation::harmless("ap", "the response to a loser's registration is lost", |real, edit| {
            let record = contested(real, edit)?;
            edit.remove_response(
                &real.ops[real.grant(&record.name, &record.loser.1)?.op],
                crate::shared::history::EventKind::Info,
            );
            Some(record.name.clone())
        }),
        Mutation::harmless(
            "ap",
            "a loser without a record was unregistered before it met its competitor",
            |real, edit| {
                let record = contested(real, edit)?;
                let loser = real.grant(&record.name, &record.loser.1)?;
                edit.remove(|event| matches!(event.operation, Operation::Watched(_)));
                edit.call(
                    loser.acked + 1,
                    loser.node?,
                    unregister(
                        loser.key,
                        Some(loser.token),
                        crate::shared::history::EndResult::Now,
                    ),
                );
                change(edit, record, |_, records| records.retain(|other| other != record))
            },
        ),
        Mutation::unknown("ap", "one server does not report its records", |_, edit| {
            edit.remove(|event| {
                event.node == Some(1) && matches!(event.operation, Operation::Conflicts { .. })
            });
            Some(String::new())
        }),
    ];
}
