//! Rows of the page's timeline: who owned each name, and how many members each group had.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;
use serde::Serialize;

use super::findings::Findings;
use crate::analysis::faults::ms;
use crate::analysis::grants::{AckedGrant, GrantRequest};
use crate::analysis::member_lists::GAP_NS;
use crate::analysis::ops::{ClientOp, ClientOutcome};
use crate::analysis::owners::{Duplicate, hold_of, withdrawn_at};
use crate::analysis::timeline::Timeline;
use crate::guarantees::GuaranteeId;
use crate::shared::conventions::{CONTESTED, FIRST_KEPT};
use crate::shared::history::{ObjectKey, Operation, Side};

/// Maximum number of names on the page. The most interesting ones come first.
const NAMES_MAX: usize = 30;
/// Maximum number of marks across all names and systems, at about 30 bytes each.
pub(super) const MARKS_MAX: usize = 60_000;
const OWNERS_MAX: usize = 12;
/// Maximum number of operations shown for one name. Beyond this, they are sampled evenly.
const CALLS_MAX: usize = 600;

#[derive(Serialize)]
pub(super) struct NameRows<'a> {
    pub name: &'a str,
    /// Owner and fencing token of each grant that a node showed.
    shown: Vec<(&'a str, &'a str)>,
    /// Row for each node, in the order of the run's nodes: from, to, index in `shown`.
    nodes: Vec<Vec<(f64, f64, usize)>>,
    /// Operations about the name: time, index of the node, outcome, and whether the operation is a
    /// read.
    calls: Vec<(f64, usize, ClientOutcome, bool)>,
    /// Number of all operations on the name.
    calls_made: usize,
    /// Stale reads in a system that allows reads to lag: the node, the acknowledgement of the write
    /// that they missed, and the beginning of the last such read.
    stale: Vec<(NodeId, f64, f64)>,
    /// Row for each owner, by first grant.
    owners: Vec<OwnerRow<'a>>,
    more_owners: usize,
    two_owners: Vec<TwoOwners>,
    resolutions: Vec<Resolution<'a>>,
}

#[derive(Serialize)]
struct OwnerRow<'a> {
    owner: &'a str,
    grants: Vec<GrantBar<'a>>,
}

/// A grant from its owner's point of view. The owner definitely held it from `acked` to `until`,
/// and possibly from `asked` to `maybe`.
#[derive(Serialize)]
struct GrantBar<'a> {
    asked: f64,
    /// `None` if the operation was never acknowledged, so nothing is certain.
    acked: Option<f64>,
    until: f64,
    /// Until when the owner may still have held the grant, if that is later than `until`. The end
    /// takes effect at some time after it was requested.
    maybe: Option<f64>,
    token: &'a str,
    node: Option<NodeId>,
    /// When the lease expires according to its last successful keep-alive, or `None` if there is no
    /// lease.
    due: Option<f64>,
    /// Reason for the end: `given up`, `lost` to another owner, `gone` from all nodes, or empty if
    /// the run ended first.
    end: &'static str,
}

#[derive(Serialize)]
struct Resolution<'a> {
    at: f64,
    id: &'a str,
    winner: &'a str,
    loser: &'a str,
}

impl NameRows<'_> {
    fn marks(&self) -> usize {
        self.nodes.iter().map(Vec::len).sum::<usize>()
            + self.owners.iter().map(|row| row.grants.len()).sum::<usize>()
            + self.calls.len()
            + self.stale.len()
    }
}

/// Returns the chosen names with any marks in this run, as many as `marks_max` allows.
pub(super) fn name_rows<'a>(
    timeline: &Timeline<'a>,
    found: &'a Findings,
    wanted: &[&'a str],
    two_owners: &[(TwoOwners, &'a str)],
    marks_max: usize,
) -> Vec<NameRows<'a>> {
    let mut left = marks_max;
    let mut rows = Vec::new();
    for name in wanted {
        let of_name = rows_of(timeline, found, name, two_owners);
        let marks = of_name.marks();
        if marks == 0 || marks > left {
            continue;
        }
        left -= marks;
        rows.push(of_name);
    }
    rows
}

/// Order of names, the most interesting first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    class: Class,
    /// The highest number of grants in any system. Fewer grants make a more readable timeline.
    grants: usize,
    first_requested: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    /// The first name that `alice` and `bob` compete for, or else one that should outlast the run.
    Demonstration,
    TwoOwnersInPartition,
    TwoOwners,
    DiffersAtEnd,
    /// The name is involved in the violation of a claimed guarantee.
    Broken,
    /// The name was requested on both sides of a partition.
    Wanted,
    /// The name violates only a guarantee that the system does not claim. Any rejected request is
    /// enough for that.
    NotGuaranteed,
    Other,
}

/// Chooses the names that a page shows, over all systems.
pub(super) fn choose_names<'a>(timelines: &[(Timeline<'a>, &'a Findings)]) -> Vec<&'a str> {
    let mut ranks: BTreeMap<&str, Rank> = BTreeMap::new();
    for (timeline, _) in timelines {
        for op in &timeline.ops {
            let Operation::Register { name, .. } = op.operation else { continue };
            let new = Rank { class: Class::Other, grants: 0, first_requested: u64::MAX };
            let rank = ranks.entry(name).or_insert(new);
            rank.grants = rank.grants.max(timeline.names.of(name).len());
            rank.first_requested = rank.first_requested.min(op.invoked);
        }
    }
    // Without a partition, `alice` and `bob` compete for nothing.
    let demonstration = if ranks.contains_key(CONTESTED[0]) { CONTESTED[0] } else { FIRST_KEPT };
    let mut put = |name: &str, class: Class| {
        if let Some(rank) = ranks.get_mut(name) {
            rank.class = rank.class.min(class);
        }
    };
    // Violations have their own timeline. The page therefore opens on the demonstration name,
    // unless only other names show that a system allows two owners.
    let permissive = timelines.iter().filter(|(_, found)| !found.claims(GuaranteeId::OneOwner));
    let duplicates: Vec<&Duplicate> =
        permissive.flat_map(|(_, found)| &found.duplicates.list).collect();
    let has_two_owners = duplicates.iter().any(|duplicate| duplicate.name == demonstration);
    if demonstration == FIRST_KEPT || duplicates.is_empty() || has_two_owners {
        put(demonstration, Class::Demonstration);
    }
    for (timeline, found) in timelines {
        for duplicate in &found.duplicates.list {
            let mut partitions = timeline.faults.felt().filter(|fault| !fault.partition.is_empty());
            let in_partition =
                partitions.any(|fault| fault.felt(timeline.run_end()).touches(duplicate.span));
            put(
                &duplicate.name,
                if in_partition { Class::TwoOwnersInPartition } else { Class::TwoOwners },
            );
        }
        found.conflicts.list.iter().for_each(|record| put(&record.name, Class::TwoOwners));
        found.convergence.differing_at_end.iter().for_each(|name| put(name, Class::DiffersAtEnd));
        for guarantee in &found.guarantees {
            let class = if guarantee.guaranteed { Class::Broken } else { Class::NotGuaranteed };
            guarantee.keys().into_iter().for_each(|name| put(name, class));
        }
        let mut wanted: BTreeSet<(Option<Side>, &str)> = BTreeSet::new();
        for op in &timeline.ops {
            if let Operation::Register { name, .. } = op.operation {
                wanted.insert((op.side, name));
                if [Side::Minority, Side::Majority]
                    .iter()
                    .all(|side| wanted.contains(&(Some(*side), name)))
                {
                    put(name, Class::Wanted);
                }
            }
        }
    }
    // A name that nobody got is interesting only if two sides wanted it.
    let shown = ranks.into_iter().filter(|(_, rank)| rank.grants > 0 || rank.class != Class::Other);
    let mut names = shown.map(|(name, rank)| (rank, name)).collect::<Vec<_>>();
    names.sort_unstable();
    names.into_iter().take(NAMES_MAX).map(|(_, name)| name).collect()
}

pub(super) fn rows_of<'a>(
    timeline: &Timeline<'a>,
    found: &'a Findings,
    name: &'a str,
    two_owners: &[(TwoOwners, &'a str)],
) -> NameRows<'a> {
    let mut shown = Vec::new();
    let nodes = timeline
        .run
        .header
        .nodes
        .iter()
        .map(|node| node_row(timeline, *node, name, &mut shown))
        .collect();
    let owners = owner_rows(timeline, name);
    let records = found.conflicts.list.iter().filter(|record| record.name == name);
    NameRows {
        name,
        nodes,
        shown,
        calls: calls(timeline, name),
        calls_made: timeline.ops.iter().filter(|op| op.key() == ObjectKey::Name(name)).count(),
        stale: if found.allows_lagging_reads() {
            stale_periods(timeline, found, name)
        } else {
            Vec::new()
        },
        more_owners: owners.len().saturating_sub(OWNERS_MAX),
        owners: owners.into_iter().take(OWNERS_MAX).collect(),
        two_owners: two_owners
            .iter()
            .filter(|(_, of)| *of == name)
            .map(|(period, _)| *period)
            .collect(),
        resolutions: records
            .map(|record| Resolution {
                at: resolved_at(timeline, name, &record.loser_token)
                    .unwrap_or(ms(record.first_seen)),
                id: &record.id,
                winner: &record.winner,
                loser: &record.loser,
            })
            .collect(),
    }
}

fn stale_periods(timeline: &Timeline, found: &Findings, name: &str) -> Vec<(NodeId, f64, f64)> {
    let mut last_reads = BTreeMap::new();
    for stale in &found.stale_reads.list {
        let read = &timeline.ops[stale.read];
        if let Some(node) = read.node
            && read.key() == ObjectKey::Name(name)
        {
            last_reads.insert((node, read.invoked - stale.age), read.invoked);
        }
    }
    last_reads.into_iter().map(|((node, acked), read)| (node, ms(acked), ms(read))).collect()
}

/// Returns when the loser's grant was visibly taken away.
fn resolved_at(timeline: &Timeline, name: &str, loser_token: &str) -> Option<f64> {
    timeline.grant(name, loser_token).map(|grant| ms(hold_of(timeline, grant).to))
}

fn node_row<'a>(
    timeline: &Timeline<'a>,
    node: NodeId,
    name: &str,
    shown: &mut Vec<(&'a str, &'a str)>,
) -> Vec<(f64, f64, usize)> {
    let looks = timeline.views.iter().filter(|seen| seen.node == node);
    stretches(looks.map(|seen| {
        let held = seen.view.names.get(name);
        (seen.at, held.map(|(owner, token)| index_of(shown, (owner, token))))
    }))
}

/// Merges consecutive equal observations into intervals: start, end, observed value.
pub(super) fn stretches(
    looks: impl Iterator<Item = (u64, Option<usize>)>,
) -> Vec<(f64, f64, usize)> {
    let mut row = Vec::new();
    let mut open: Option<(u64, u64, usize)> = None;
    for (at, now) in looks {
        if let Some((from, last, before)) = open {
            let hole = at > last + GAP_NS;
            if !hole && now == Some(before) {
                open = Some((from, at, before));
                continue;
            }
            row.push((ms(from), ms(if hole { last } else { at }), before));
        }
        open = now.map(|now| (at, at, now));
    }
    row.extend(open.map(|(from, last, which)| (ms(from), ms(last), which)));
    row
}

fn index_of<'a>(shown: &mut Vec<(&'a str, &'a str)>, grant: (&'a str, &'a str)) -> usize {
    shown.iter().position(|known| *known == grant).unwrap_or_else(|| {
        shown.push(grant);
        shown.len() - 1
    })
}

fn calls(timeline: &Timeline, name: &str) -> Vec<(f64, usize, ClientOutcome, bool)> {
    let nodes = &timeline.run.header.nodes;
    let row = |op: &ClientOp| nodes.iter().position(|node| Some(*node) == op.node);
    let about: Vec<(&ClientOp, usize)> = timeline
        .ops
        .iter()
        .filter(|op| op.key() == ObjectKey::Name(name))
        .filter_map(|op| Some((op, row(op)?)))
        .collect();
    let step = about.len().div_ceil(CALLS_MAX).max(1);
    about
        .iter()
        .step_by(step)
        .map(|(op, row)| (ms(op.invoked), *row, ClientOutcome::of(op), op.operation.is_read()))
        .collect()
}

fn owner_rows<'a>(timeline: &Timeline<'a>, name: &str) -> Vec<OwnerRow<'a>> {
    let mut rows: Vec<OwnerRow> = Vec::new();
    let mut add = |owner, bar| match rows.iter_mut().find(|row| row.owner == owner) {
        Some(row) => row.grants.push(bar),
        None => rows.push(OwnerRow { owner, grants: vec![bar] }),
    };
    for grant in timeline.names.of(name) {
        add(grant.owner, acked_bar(timeline, grant));
    }
    // Owners without any response come last.
    for indeterminate in timeline.names.indeterminate(name) {
        add(indeterminate.owner, no_response_bar(timeline, indeterminate));
    }
    rows
}

fn acked_bar<'a>(timeline: &Timeline, grant: &AckedGrant<'a>) -> GrantBar<'a> {
    let hold = hold_of(timeline, grant);
    let ending = timeline.names.endings_of(grant).min_by_key(|end| end.span.from);
    let taken_away = hold.to < timeline.run_end();
    let (end, maybe) = match ending {
        _ if taken_away && timeline.is_recorded_loser(grant) => ("lost", None),
        Some(ending) => {
            let at_last = || withdrawn_at(timeline, grant).unwrap_or_else(|| timeline.run_end());
            ("given up", Some(ending.acked.unwrap_or_else(at_last)))
        }
        None if taken_away => ("gone", None),
        None => ("", None),
    };
    let until = hold.to.max(grant.acked);
    GrantBar {
        asked: ms(grant.invoked),
        acked: Some(ms(grant.acked)),
        until: ms(until),
        maybe: maybe.filter(|maybe| *maybe > until).map(ms),
        token: grant.token,
        node: grant.node,
        due: due(timeline, grant),
        end,
    }
}

/// Returns the bar for a registration without a response, which lasts until its owner is next
/// granted the name.
fn no_response_bar<'a>(timeline: &Timeline, indeterminate: &GrantRequest<'a>) -> GrantBar<'a> {
    let again = timeline
        .names
        .of(indeterminate.key)
        .iter()
        .filter(|grant| grant.owner == indeterminate.owner);
    let again =
        again.map(|grant| grant.acked).filter(|acked| *acked > indeterminate.span.from).min();
    GrantBar {
        asked: ms(indeterminate.span.from),
        acked: None,
        until: ms(indeterminate.span.from),
        maybe: Some(ms(again.unwrap_or_else(|| timeline.run_end()))),
        token: "",
        node: None,
        due: None,
        end: "",
    }
}

/// Returns when the grant's lease runs out, if it does within the run.
fn due(timeline: &Timeline, grant: &AckedGrant) -> Option<f64> {
    let lease = timeline
        .leases
        .get(grant.lease?)
        .filter(|lease| !lease.proofs.is_empty() && lease.revoked.is_none())?;
    Some(lease.due()).filter(|due| *due < timeline.run_end()).map(ms)
}

/// Maximum number of groups on the page. The groups with the most joins come first.
const GROUPS_MAX: usize = 12;
/// Maximum number of intervals across all groups and systems, at about 20 bytes each.
pub(super) const STRETCHES_MAX: usize = 15_000;

#[derive(Serialize)]
pub(super) struct GroupRows<'a> {
    name: &'a str,
    /// Row for each node, in the order of the run's nodes: from, to, number of members.
    nodes: Vec<Vec<(f64, f64, usize)>>,
}

/// Chooses the groups that a page shows, over all systems.
pub(super) fn choose_groups<'s, 'a: 's>(
    timelines: impl Iterator<Item = &'s Timeline<'a>>,
) -> Vec<&'a str> {
    let mut joins: BTreeMap<&str, usize> = BTreeMap::new();
    for timeline in timelines {
        timeline.groups.all().for_each(|grant| *joins.entry(grant.key).or_default() += 1);
    }
    let mut groups: Vec<(&str, usize)> = joins.into_iter().collect();
    groups.sort_by_key(|(name, joins)| (std::cmp::Reverse(*joins), *name));
    groups.into_iter().take(GROUPS_MAX).map(|(name, _)| name).collect()
}

/// Returns the chosen groups that any node showed in this run, as many as `stretches_max` allows.
pub(super) fn group_rows<'a>(
    timeline: &Timeline,
    wanted: &[&'a str],
    stretches_max: usize,
) -> Vec<GroupRows<'a>> {
    let mut left = stretches_max;
    let mut rows = Vec::new();
    for name in wanted {
        let row = |node: &u64| {
            let looks = timeline.views.iter().filter(|seen| seen.node == *node);
            // An empty group is equivalent to a missing one.
            stretches(looks.map(|seen| {
                (seen.at, Some(seen.view.groups.get(*name).map_or(0, |members| members.len())))
            }))
        };
        let nodes: Vec<Vec<(f64, f64, usize)>> =
            timeline.run.header.nodes.iter().map(row).collect();
        let marks: usize = nodes.iter().map(Vec::len).sum();
        if marks > left || nodes.iter().flatten().all(|(_, _, members)| *members == 0) {
            continue;
        }
        left -= marks;
        rows.push(GroupRows { name, nodes });
    }
    rows
}

/// A period in which a name had two owners: from, to (milliseconds), its number in the run, and
/// whether both grants were acknowledged. The timeline and the anomaly list share the numbers.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(super) struct TwoOwners(pub f64, pub f64, pub usize, pub bool);

/// Numbers a run's periods with two owners from 1, in order of their start, and returns each with
/// its name.
pub(super) fn number_two_owners<'f>(found: &'f Findings) -> Vec<(TwoOwners, &'f str)> {
    let mut list: Vec<&'f Duplicate> = found.duplicates.list.iter().collect();
    list.sort_by(|a, b| a.from_ms.total_cmp(&b.from_ms).then_with(|| a.name.cmp(&b.name)));
    let numbered = |(at, dup): (usize, &'f Duplicate)| {
        (TwoOwners(dup.from_ms, dup.to_ms, at + 1, dup.seen_by_clients), dup.name.as_str())
    };
    list.into_iter().enumerate().map(numbered).collect()
}
