//! Each grant that loses a conflict has exactly one record, which is accurate and identical on
//! every server (protocol A6).
//!
//! Without consensus, both sides of a partition may grant the same name. When the sides meet again,
//! the older grant wins, and the system keeps a *conflict record* that names the winner and the
//! loser. At the end of a run, the referee asks every server to *report* its records.
//!
//! For example, Alice and Bob are granted `job-1` on different sides of a partition, Alice first.
//! After the heal, Bob's server shows Alice. It is a violation if no record says that Bob lost, if
//! the record says that Alice lost, or if one server lacks the record.
//!
//! The check cannot accuse a correct system. Servers may differ until the records have had time to
//! replicate. A record is wrong only if no possible order of events explains it. And a record is
//! required only of a grant that has provably lost, at a server that cannot have forgotten it.
//!
//! This file compares the reports of the servers, and leaves the rest to:
//!
//! - `contest`: the grants and records of one name, and whether a record is accurate
//! - `missing`: the grants that have lost, but have no record

mod contest;
mod missing;

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;

use self::contest::{NameContest, NameRecords, RecordVersions};
use super::{Guarantee, GuaranteeId, GuaranteeResult, Violation};
use crate::analysis::faults::{Span, TRIED_NS};
use crate::analysis::horizons::was_killed;
use crate::analysis::observations::{EntryHistory, Observations};
use crate::analysis::propagation::Propagation;
use crate::analysis::timeline::{Timeline, latest_records};
use crate::analysis::words::plural;
use crate::shared::history::Conflict;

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

fn check(timeline: &Timeline) -> GuaranteeResult {
    let observations = Observations::of(timeline);
    let propagation = Propagation::of(timeline);
    let reports = FinalReports::of(timeline, &propagation);
    let notices_by_name = missing::loss_notices(timeline);

    // A record may name anything, and a name with several grants may lack a record.
    let mut names: BTreeSet<&str> = reports.records.keys().copied().collect();
    for entry in observations.entries() {
        if entry.member.is_none() && entry.grants.len() > 1 {
            names.insert(entry.key);
        }
    }

    let mut result = GuaranteeResult::default();
    let mut record_check = RecordCheck { reports: &reports, by_id: BTreeMap::new(), spreading: 0 };
    let no_records = NameRecords::new();
    let no_entry = EntryHistory::default();
    for name in names {
        let entry = observations.name(name).unwrap_or(&no_entry);
        let records = reports.records.get(name).unwrap_or(&no_records);
        let contest = NameContest::new(timeline, &observations, &propagation, entry, records);
        for versions in records.values() {
            result.add(record_check.check(&contest, versions));
        }

        // A server that did not report may have any record that the other servers lack.
        if reports.is_complete {
            let notices = notices_by_name.get(name).map(Vec::as_slice).unwrap_or_default();
            for violation in missing::losers_without_record(&contest, notices) {
                result.add(Some(violation));
            }
        }
    }

    result.doubt = doubt(&reports, record_check.spreading, result.cases);
    result.untested_reason = untested_reason(timeline);
    if result.cases > 0 {
        let note = "a grant that was deleted before the conflict was detected does not count as a \
                    loser";
        result.note = Some(note.to_owned());
    }
    result
}

/// The last report of each core server, which is a server that must agree at the end of the run.
struct FinalReports<'t> {
    /// The records of each name.
    records: BTreeMap<&'t str, NameRecords<'t>>,
    reporters: Vec<NodeId>,
    /// The time of the earliest report.
    at: u64,
    /// True if every core server has reported.
    is_complete: bool,
    /// True if all records had had time to replicate before the reports.
    is_converged: bool,
}

impl<'t> FinalReports<'t> {
    fn of(timeline: &Timeline<'t>, propagation: &Propagation) -> Self {
        let mut by_node = latest_records(&timeline.reports);
        by_node.retain(|node, _| timeline.in_core(*node));

        let mut records = BTreeMap::<&str, NameRecords>::new();
        for (node, reported) in &by_node {
            for &record in reported {
                let (_, loser_token) = &record.loser;
                let of_name = records.entry(&record.name).or_default();
                let versions = of_name.entry(loser_token).or_default();
                versions.entry(record).or_default().push(*node);
            }
        }

        let reporters: Vec<NodeId> = by_node.into_keys().collect();
        let is_complete = !reporters.is_empty() && reporters.len() == timeline.core().len();

        let at = timeline.reports.iter().map(|report| report.at).min().unwrap_or(0);
        let changes = timeline.ops.iter().filter(|op| op.changes());
        let last_change = changes.map(|op| op.ended.unwrap_or(op.invoked)).max().unwrap_or(0);
        let is_converged = propagation.settled(last_change) < at;

        Self { records, reporters, at, is_complete, is_converged }
    }

    /// Returns how the servers differ about one loser's record, if they do.
    fn difference(&self, versions: &RecordVersions) -> Option<String> {
        let ids: BTreeSet<&str> = versions.keys().map(|record| record.id.as_str()).collect();
        if ids.len() > 1 {
            let ids = Vec::from_iter(ids).join(", ");
            return Some(format!("is one of several records for that grant: {ids}"));
        }
        if versions.len() > 1 {
            return Some("differs between servers".to_owned());
        }

        let mut lacking = Vec::new();
        for node in &self.reporters {
            if !versions.values().any(|holders| holders.contains(node)) {
                lacking.push(format!("server {node}"));
            }
        }
        if lacking.is_empty() {
            return None;
        }
        Some(format!("is missing on {}", lacking.join(", ")))
    }
}

/// The check of the reported records, one loser at a time.
struct RecordCheck<'t> {
    reports: &'t FinalReports<'t>,
    /// The records that were checked so far.
    by_id: BTreeMap<&'t str, &'t Conflict>,
    /// The number of records about which the servers differed, but were still allowed to.
    spreading: usize,
}

impl<'t> RecordCheck<'t> {
    /// Checks that one loser's record is accurate, has its own id, and is the same on all servers.
    fn check(&mut self, contest: &NameContest, versions: &RecordVersions<'t>) -> Option<Violation> {
        let record = *versions.keys().next()?;
        let same_id = self.by_id.insert(&record.id, record);

        let mut difference = self.reports.difference(versions);
        if difference.is_some() && !self.reports.is_converged {
            self.spreading += 1;
            difference = None;
        }

        if let Some(error) = versions.keys().find_map(|version| contest.find_error(version)) {
            return Some(self.violation(contest, record, &error));
        }
        if let Some(other) = same_id {
            let error = format!("has the same id as a record for {}", other.name);
            return Some(self.violation(contest, record, &error));
        }
        difference.map(|error| self.violation(contest, record, &error))
    }

    /// Describes a faulty record. `error` completes a sentence whose subject is the record.
    fn violation(&self, contest: &NameContest, record: &Conflict, error: &str) -> Violation {
        let (loser, _) = &record.loser;
        let (winner, _) = &record.winner;
        let text = format!("the record that {loser} lost to {winner} {error}");

        let mut calls = Vec::new();
        for party in [&record.winner, &record.loser] {
            if let Some(grant) = contest.grant_of(party) {
                calls.push(contest.knowledge.entry.grants[grant].call);
            }
        }

        let first_request = calls.iter().map(|call| contest.timeline.ops[*call].invoked).min();
        let span = Span { from: first_request.unwrap_or(self.reports.at), to: self.reports.at };
        Violation::new(&record.name, text, span, calls)
    }
}

/// Returns why the verdict is unknown even without a violation.
fn doubt(reports: &FinalReports, spreading: usize, cases: usize) -> Option<String> {
    if !reports.is_complete {
        Some("not every server reported its conflict records".to_owned())
    } else if spreading > 0 {
        Some(format!(
            "the run ended before the convergence deadline, while {} still differed",
            plural(spreading, "record")
        ))
    } else if cases == 0 {
        Some("no name was granted on both sides of a partition".to_owned())
    } else {
        None
    }
}

/// Returns why a correct system may finish this schedule without any conflict record.
fn untested_reason(timeline: &Timeline) -> Option<String> {
    let faults = &timeline.faults;
    let nodes = &timeline.run.header.nodes;

    // Conflicts need a partition that really separates two servers. In a ring or over a bridge,
    // each server soon learns what every other one does.
    let partitions = faults
        .all
        .iter()
        .filter(|fault| fault.separates(nodes) && faults.is_steady_for(fault, TRIED_NS));
    let Some(last_partition) = partitions.map(|partition| partition.begin.from).max() else {
        return Some(
            "no partition kept two servers from learning of each other's names".to_owned(),
        );
    };

    // Ask which servers are dead as each fault begins, because several overlapping faults can kill
    // all servers between them.
    for at in faults.felt().map(|fault| fault.begin.from) {
        if at > last_partition && nodes.iter().all(|node| was_killed(timeline, *node, Span::at(at)))
        {
            let reason =
                "all servers were restarted after the last partition, and lost their records";
            return Some(reason.to_owned());
        }
    }
    None
}

/// Mutations of recorded histories (see `mutations.rs`). Each reads the original timeline `real`,
/// changes the copy in `edit`, and returns the key that it affected.
#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::analysis::grants::AckedGrant;
    use crate::guarantees::entry_edits::*;
    use crate::guarantees::mutations::{Edit, MS, Mutation, SECOND};
    use crate::shared::history::{KeepAliveResult, Operation, RegisterResult};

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
                prolong_views(real, edit);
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
