//! Conflicts between two owners of one name: one owner keeps the name on all nodes, and each of the
//! others has exactly one conflict record (protocol A6).
//!
//! A grant has lost if it was acknowledged, nobody may have ended it, and another owner holds the
//! name at the end. Its owner must learn that from a keep-alive of its lease.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;
use serde::Serialize;

use super::Evidence;
use super::faults::{Span, ms, ns};
use super::grants::AckedGrant;
use super::lost::at_risk_from;
use super::timeline::{ConflictReport, Observation, Timeline, latest_records};
use crate::run::faults::actions::ActionName;
use crate::run::history::{Conflict, KeepAliveResult, Operation};
use crate::run::watched::{ChangeKind, WatcherEvent};

/// Difference in age that the clocks of nodes on one machine cannot hide.
const CLOCKS_NS: u64 = 5_000_000;

#[derive(Clone, Debug, Default, Serialize)]
pub struct ConflictFindings {
    /// Names in which one grant lost to another.
    pub contested: Vec<String>,
    /// Grants that lost. Each must have one record.
    pub losing_grants: usize,
    /// Number of different record ids on all nodes.
    pub records: usize,
    /// Losing grants without a record on any node.
    pub missing: Vec<String>,
    /// Losing grants with more than one record.
    pub duplicate: Vec<String>,
    /// Records that differ between nodes, or that name the wrong grants.
    pub wrong: Vec<String>,
    /// Losing grants without a record, whose node was killed before a peer had confirmed them.
    pub at_risk: usize,
    /// Nodes that returned their records at the end.
    pub reported_by: Vec<NodeId>,
    /// All records, for the page.
    pub list: Vec<ListedRecord>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct ListedRecord {
    pub id: String,
    pub name: String,
    pub loser: String,
    pub loser_token: String,
    pub winner: String,
    pub winner_token: String,
    pub nodes: Vec<NodeId>,
    /// When a node was first seen to have the record.
    #[serde(skip)]
    pub first_seen: u64,
}

impl ConflictFindings {
    pub fn is_clean(&self) -> bool {
        self.missing.is_empty() && self.duplicate.is_empty() && self.wrong.is_empty()
    }
}

pub fn find(timeline: &Timeline) -> ConflictFindings {
    let mut by_node = latest_records(&timeline.reports);
    by_node.retain(|node, _| timeline.in_core(*node));
    let mut found = ConflictFindings { reported_by: by_node.keys().copied().collect(), ..ConflictFindings::default() };
    let mut by_content: BTreeMap<&Conflict, Vec<NodeId>> = BTreeMap::new();
    for (node, records) in &by_node {
        for record in records {
            by_content.entry(record).or_default().push(*node);
        }
    }
    let mut by_loser: BTreeMap<(&str, &str), BTreeSet<&str>> = BTreeMap::new();
    for record in by_content.keys() {
        by_loser.entry((&record.name, &record.loser.1)).or_default().insert(&record.id);
    }
    judge_losers(timeline, &by_loser, &mut found);
    for (record, nodes) in &by_content {
        judge_record(timeline, record, nodes, &by_node, &mut found);
    }
    check_circles(timeline, by_content.keys().copied(), &mut found);
    for ((name, token), ids) in by_loser.iter().filter(|(_, ids)| ids.len() > 1) {
        found.duplicate.push(format!("{name}: the grant {token} has {} records: {}", ids.len(), join(ids)));
    }
    found.records = by_content.keys().map(|record| &record.id).collect::<BTreeSet<_>>().len();
    found.list = by_content.iter().map(|(record, nodes)| listed_record(timeline, record, nodes)).collect();
    found
}

/// Finds names that nobody holds because each grant lost to the next one in a circle.
fn check_circles<'a>(timeline: &Timeline, records: impl Iterator<Item = &'a Conflict>, found: &mut ConflictFindings) {
    let mut beaten_by: BTreeMap<(&str, &str), &str> = BTreeMap::new();
    for record in records {
        beaten_by.insert((&record.name, &record.loser.1), &record.winner.1);
    }
    let mut circles: BTreeMap<&str, (&str, &str)> = BTreeMap::new();
    for ((name, loser), winner) in beaten_by.iter().filter(|((_, loser), winner)| loser != *winner) {
        let (mut at, mut steps) = (*winner, 0);
        while let Some(next) = beaten_by.get(&(*name, at)).filter(|_| steps <= beaten_by.len()) {
            (at, steps) = (*next, steps + 1);
            if at == *loser {
                circles.insert(name, (loser, winner));
                break;
            }
        }
    }
    for (name, (loser, winner)) in circles {
        let finals = timeline.final_owners(name);
        if !finals.is_empty() && finals.iter().all(|last| last.owner.is_none()) {
            found.wrong.push(format!(
                "{name}: {loser} lost to {winner}, which lost to it, and nobody has the name at the end"
            ));
        }
    }
}

fn judge_losers(timeline: &Timeline, by_loser: &BTreeMap<(&str, &str), BTreeSet<&str>>, found: &mut ConflictFindings) {
    let mut contested = BTreeSet::new();
    for grant in timeline.names.all().filter(|grant| timeline.names.may_end_at(grant).is_none()) {
        let recorded = by_loser.contains_key(&(grant.key, grant.token));
        if !recorded && !has_lost(timeline, grant) {
            continue;
        }
        if !recorded && at_risk_from(timeline, grant).is_some() {
            found.at_risk += 1;
            continue;
        }
        contested.insert(grant.key.to_owned());
        found.losing_grants += 1;
        if !recorded {
            let at = ms(grant.acked) / 1e3;
            let line = format!(
                "{}: {} was granted it at {at:.3} s (token {}), lost it, and has no record",
                grant.key, grant.owner, grant.token
            );
            found.missing.push(line);
        }
    }
    found.contested = contested.into_iter().collect();
}

fn has_lost(timeline: &Timeline, grant: &AckedGrant) -> bool {
    let finals = timeline.final_owners(grant.key);
    let stands = finals.iter().any(|last| last.owner == Some(grant.owner) || last.token == Some(grant.token));
    !stands && finals.iter().any(|last| last.owner.is_some())
}

fn judge_record(
    timeline: &Timeline,
    record: &Conflict,
    nodes: &[NodeId],
    by_node: &BTreeMap<NodeId, BTreeSet<&Conflict>>,
    found: &mut ConflictFindings,
) {
    let mut wrong = |why: String| found.wrong.push(format!("{}: record {} {why}", record.name, record.id));
    let without: Vec<&NodeId> = by_node.keys().filter(|node| !nodes.contains(node)).collect();
    if !without.is_empty() {
        let differs = without.iter().any(|node| by_node[*node].iter().any(|other| other.id == record.id));
        let nodes = without.iter().map(|node| node.to_string()).collect::<Vec<_>>().join(", ");
        let how = if differs { "reads differently on" } else { "is missing on" };
        wrong(format!("{how} node {nodes}"));
    }
    if record.loser.1 == record.winner.1 {
        wrong("names one grant as loser and winner".to_owned());
    }
    for (role, (owner, token)) in [("loser", &record.loser), ("winner", &record.winner)] {
        match timeline.grant(&record.name, token) {
            Some(grant) if grant.owner != owner => {
                wrong(format!("says that its {role} {token} is {owner}'s, but it is {}'s", grant.owner));
            }
            Some(_) => {}
            None if timeline.names.unanswered(&record.name).iter().any(|unanswered| unanswered.owner == owner) => {}
            None => wrong(format!("names a {role} {owner} ({token}) that never registered the name")),
        }
    }
    if let Some(by) = younger_by_ms(timeline, record) {
        wrong(format!(
            "takes the name from {}, who had it {by:.0} ms before {} asked for it",
            record.loser.0, record.winner.0
        ));
    }
    let finals = timeline.final_owners(&record.name);
    if !finals.is_empty() && finals.iter().all(|last| last.token == Some(record.loser.1.as_str())) {
        wrong(format!("says that {} lost, but it holds the name at the end", record.loser.0));
    }
}

/// Returns by how many milliseconds the winner is certainly younger, if it is. The oldest grant
/// must keep a name, wherever it comes from. The workload has no takeovers.
fn younger_by_ms(timeline: &Timeline, record: &Conflict) -> Option<f64> {
    // The age of a grant is what its node's clock says.
    if timeline.faults.all.iter().any(|fault| fault.action == ActionName::Skew) {
        return None;
    }
    let loser = timeline.grant(&record.name, &record.loser.1)?;
    // Grants of one owner coexist, and the first one counts for all of them.
    let winner = record.winner.0.as_str();
    let granted =
        timeline.names.of(&record.name).iter().filter(|grant| grant.owner == winner).map(|grant| grant.invoked);
    let unanswered = timeline.names.unanswered(&record.name).iter().filter(|unanswered| unanswered.owner == winner);
    let asked = granted.chain(unanswered.map(|unanswered| unanswered.invoked)).min()?;
    asked.checked_sub(loser.acked).filter(|by| *by > CLOCKS_NS).map(ms)
}

fn listed_record(timeline: &Timeline, record: &Conflict, nodes: &[NodeId]) -> ListedRecord {
    let has = |report: &&ConflictReport| report.records.iter().any(|other| other.id == record.id);
    ListedRecord {
        id: record.id.clone(),
        name: record.name.clone(),
        loser: record.loser.0.clone(),
        loser_token: record.loser.1.clone(),
        winner: record.winner.0.clone(),
        winner_token: record.winner.1.clone(),
        nodes: nodes.to_vec(),
        first_seen: timeline.reports.iter().find(has).map_or(0, |report| report.at),
    }
}

fn join(ids: &BTreeSet<&str>) -> String {
    ids.iter().copied().collect::<Vec<_>>().join(", ")
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct LossNotices {
    /// Losing grants whose leases were kept alive for long enough after the loss was known.
    pub owed: usize,
    /// Losing grants whose owners were notified.
    pub delivered: usize,
    pub missing: Vec<Evidence>,
    /// Notices to the wrong lease, and notices that differ from the nodes' records.
    pub wrong: Vec<Evidence>,
}

pub fn find_notices(timeline: &Timeline) -> LossNotices {
    let mut found = LossNotices::default();
    let records = timeline
        .reports
        .iter()
        .flat_map(|report| report.records)
        .map(|r| (r.id.as_str(), r))
        .collect::<BTreeMap<_, _>>();
    let mut notified: BTreeSet<(&str, &str)> = BTreeSet::new();
    for (at, op) in timeline.ops.iter().enumerate() {
        let Operation::KeepAlive { lease, result: Some(KeepAliveResult::Alive { lost, .. }), .. } = op.operation else {
            continue;
        };
        for record in lost {
            notified.insert((lease, &record.id));
            check_notice(timeline, at, lease, record, &records, &mut found);
        }
    }
    let known = first_notices(timeline);
    for record in records.values() {
        let Some(grant) = timeline.grant(&record.name, &record.loser.1) else { continue };
        let Some((id, lease)) = grant.lease.and_then(|id| Some((id, timeline.leases.get(id)?))) else { continue };
        let kept_after = |since: u64, until_fault: bool| {
            let kept = lease.proofs.iter().find(|proof| proof.sent > since + ns(timeline.run.bounds.confirmation))?;
            let counts = !until_fault || timeline.faults.steady(Span { from: since, to: kept.acked });
            counts.then_some((since, kept))
        };
        let after_notice = known.get(&(grant.key, grant.token)).and_then(|since| kept_after(*since, false));
        let owed = after_notice.or_else(|| kept_after(loss_known_at(timeline, grant)?, true));
        let Some((since, first)) = owed else { continue };
        found.owed += 1;
        if notified.contains(&(id, record.id.as_str())) {
            found.delivered += 1;
            continue;
        }
        let (loser, at) = (&record.loser.0, ms(since) / 1e3);
        let text = format!("{loser} lost it before {at:.3} s, kept its lease alive after that, and was never notified");
        let kept = timeline.ops.iter().position(|op| {
            op.invoked == first.sent && matches!(op.operation, Operation::KeepAlive { lease, .. } if lease == id)
        });
        let calls = [grant.op].into_iter().chain(kept).collect::<Vec<_>>();
        found.missing.push(Evidence::new(&record.name, text, Span { from: since, to: first.acked }, calls));
    }
    found.wrong.sort_by(|a, b| a.line.cmp(&b.line));
    found.wrong.dedup_by(|a, b| a.line == b.line);
    found
}

/// Returns when a watcher first got an event for each loss.
fn first_notices<'a>(timeline: &Timeline<'a>) -> BTreeMap<(&'a str, &'a str), u64> {
    let mut since = BTreeMap::new();
    for event in &timeline.run.events {
        let Operation::Watched(WatcherEvent::Change { changes, .. }) = &event.operation else { continue };
        for change in changes.iter().filter(|change| change.kind == ChangeKind::Conflict) {
            since.entry((change.key.as_str(), change.token.as_str())).or_insert(event.time);
        }
    }
    since
}

/// Returns when all nodes had been observed after the losing grant was last shown, so that all of
/// them knew. Watchers may have no event, because a new watch reports the present state only.
fn loss_known_at(timeline: &Timeline, grant: &AckedGrant) -> Option<u64> {
    let shows = |seen: &&Observation| seen.view.names.get(grant.key).is_some_and(|(_, token)| token == grant.token);
    let last = timeline.views[timeline.showing(grant.key)].iter().filter(shows).map(|seen| seen.at).max()?;
    let mut looked_at = BTreeMap::new();
    for seen in timeline.views_from(last) {
        looked_at.entry(seen.node).or_insert(seen.at);
        if looked_at.len() == timeline.run.header.nodes.len() {
            return looked_at.into_values().max();
        }
    }
    None
}

fn check_notice(
    timeline: &Timeline,
    at: usize,
    lease: &str,
    record: &Conflict,
    records: &BTreeMap<&str, &Conflict>,
    found: &mut LossNotices,
) {
    let op = &timeline.ops[at];
    let span = Span { from: op.invoked, to: op.ended.unwrap_or(op.invoked) };
    let mine = timeline.names.of(&record.name).iter().any(|g| g.token == record.loser.1 && g.lease == Some(lease));
    let unanswered =
        timeline.names.unanswered(&record.name).iter().any(|unanswered| unanswered.owner == record.loser.0);
    if !mine && !unanswered {
        let text = format!("lease {lease} was notified of the loss of {}, which is not bound to it", record.loser.0);
        found.wrong.push(Evidence::new(&record.name, text, span, [at]));
    }
    if records.get(record.id.as_str()).is_some_and(|other| *other != record) {
        let text = format!("record {} reached its loser with other contents than the nodes have", record.id);
        found.wrong.push(Evidence::new(&record.name, text, span, [at]));
    }
}
