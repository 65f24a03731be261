//! Finds names that had two owners at the same time.
//!
//! A *hold* is a period in which one owner had a name. There are two kinds of evidence for a hold:
//! a client was granted the name, or consecutive *views* (samples of one node's state) show the
//! owner. A *duplicate* is an overlap of two holds of the same kind with different owners:
//!
//! ```text
//! alice   granted |-----------------| begins to release
//! bob                 granted |----------------| begins to release
//! duplicate                   |-----|
//! ```
//!
//! A hold ends as soon as anybody may have begun to delete the grant. A node that merely lags
//! behind a deletion therefore causes no duplicate.

use std::collections::BTreeSet;

use quorate_api::NodeId;
use serde::Serialize;

use super::faults::{Span, ms};
use super::grants::AckedGrant;
use super::timeline::{ObservedView, Timeline};
use crate::shared::history::{Conflict, Operation};

/// Period in which a name had more than one owner.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Duplicate {
    pub name: String,
    pub from_ms: f64,
    pub to_ms: f64,
    pub owners: BTreeSet<String>,
    /// True if the owners' grants had been acknowledged.
    pub seen_by_clients: bool,
    /// True if two nodes showed the owners.
    pub seen_by_nodes: bool,
    #[serde(skip)]
    pub span: Span,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct Duplicates {
    /// Total time with two owners, summed over all names.
    pub seconds: f64,
    /// The number of names that had two owners.
    pub names: usize,
    /// The number of names that two different owners requested, or were shown to have.
    #[serde(rename = "judged")]
    pub checked: usize,
    /// By name, then by time.
    pub list: Vec<Duplicate>,
}

impl Duplicates {
    /// Returns the periods in which the grants of both owners had been acknowledged.
    pub fn acknowledged(&self) -> impl Iterator<Item = &Duplicate> + Clone {
        self.list.iter().filter(|period| period.seen_by_clients)
    }
}

/// Period in which an owner held a name, according to the owner or a node.
struct Hold<'a> {
    owner: &'a str,
    /// The node that showed the owner, or `None` if the evidence is the owner's own response.
    node: Option<NodeId>,
    span: Span,
}

/// The common period of two holds with different owners.
struct HoldOverlap<'a> {
    span: Span,
    owners: [&'a str; 2],
    /// True if the evidence is the owners' responses, and false if it is the nodes' views.
    by_clients: bool,
}

/// Consecutive views of one node that show the same grant.
struct ShownStreak<'a> {
    owner: &'a str,
    token: &'a str,
    /// The period from the end of the first view to the beginning of the last.
    span: Span,
}

pub fn find_duplicates(timeline: &Timeline) -> Duplicates {
    // A view can show a name that no client knows it was granted.
    let mut names: BTreeSet<&str> = timeline.names.keys().collect();
    for seen in &timeline.views {
        names.extend(seen.view.names.keys().map(String::as_str));
    }

    let mut list = Vec::new();
    for name in names {
        let mut found = overlaps(&held_by_clients(timeline, name));
        found.extend(overlaps(&shown_by_nodes(timeline, name)));
        list.extend(merge(name, found));
    }

    // `sum` would give -0.0 for an empty list.
    let seconds = list.iter().fold(0.0, |sum, found| sum + (found.to_ms - found.from_ms) / 1e3);
    let duplicated: BTreeSet<&str> = list.iter().map(|found| found.name.as_str()).collect();
    Duplicates {
        seconds: (seconds * 1e3).round() / 1e3,
        names: duplicated.len(),
        checked: duplicated.union(&wanted_by_two(timeline)).count(),
        list,
    }
}

/// Returns the names that somebody was granted, and somebody else requested.
fn wanted_by_two<'a>(timeline: &Timeline<'a>) -> BTreeSet<&'a str> {
    let mut names = BTreeSet::new();
    for op in &timeline.ops {
        if let Operation::Register { name, owner, .. } = op.operation
            && timeline.names.of(name).iter().any(|grant| grant.owner != owner)
        {
            names.insert(name.as_str());
        }
    }
    names
}

/// Finds the overlaps among holds of one kind, which must be sorted by their beginning.
fn overlaps<'a>(holds: &[Hold<'a>]) -> Vec<HoldOverlap<'a>> {
    debug_assert!(holds.is_sorted_by_key(|hold| hold.span), "holds are not sorted");

    let mut found = Vec::new();
    for (position, one) in holds.iter().enumerate() {
        let by_clients = one.node.is_none();
        for other in &holds[position + 1..] {
            if other.span.from >= one.span.to {
                break;
            }

            let is_same_node = !by_clients && one.node == other.node;
            if one.owner == other.owner || is_same_node {
                continue;
            }
            if let Some(span) = one.span.meet(other.span) {
                found.push(HoldOverlap { span, owners: [one.owner, other.owner], by_clients });
            }
        }
    }
    found
}

/// Merges the overlaps that touch each other into one duplicate.
fn merge(name: &str, mut overlaps: Vec<HoldOverlap>) -> Vec<Duplicate> {
    overlaps.sort_by_key(|overlap| overlap.span);

    let mut merged: Vec<Duplicate> = Vec::new();
    for overlap in overlaps {
        match merged.last_mut() {
            Some(last) if overlap.span.from <= last.span.to => last.absorb(overlap),
            _ => merged.push(Duplicate::of(name, overlap)),
        }
    }
    merged
}

impl Duplicate {
    fn of(name: &str, HoldOverlap { span, owners, by_clients }: HoldOverlap) -> Self {
        Self {
            name: name.to_owned(),
            from_ms: ms(span.from),
            to_ms: ms(span.to),
            owners: owners.map(str::to_owned).into(),
            seen_by_clients: by_clients,
            seen_by_nodes: !by_clients,
            span,
        }
    }

    fn absorb(&mut self, overlap: HoldOverlap) {
        self.span.to = self.span.to.max(overlap.span.to);
        self.to_ms = ms(self.span.to);
        self.owners.extend(overlap.owners.map(str::to_owned));
        self.seen_by_clients |= overlap.by_clients;
        self.seen_by_nodes |= !overlap.by_clients;
    }
}

/// Returns the period in which the owner held the grant, as far as the clients know. Without
/// consensus it also ends when the system had visibly taken the grant away.
pub fn hold_of(timeline: &Timeline, grant: &AckedGrant) -> Span {
    let held = timeline.names.surely_held(grant, timeline.run_end());
    if timeline.one_order() {
        return held;
    }

    // A disappearance is the system's doing if the grant lost a conflict, or if neither a request
    // nor the lease can have deleted it.
    let is_loser = timeline.is_recorded_loser(grant);
    if !is_loser && timeline.names.may_end_at(grant).is_some() {
        return held;
    }

    let mut to = held.to;
    if is_loser && let Some(recorded) = loss_recorded_at(timeline, grant) {
        to = to.min(recorded);
    }
    if let Some(withdrawn) = withdrawn_at(timeline, grant) {
        to = to.min(withdrawn);
    }
    Span { from: held.from, to: to.max(held.from) }
}

/// Returns when a node was first seen to have a conflict record of the grant's loss.
fn loss_recorded_at(timeline: &Timeline, grant: &AckedGrant) -> Option<u64> {
    let is_of_grant = |record: &Conflict| {
        let (_, token) = &record.loser;
        record.name == grant.key && token == grant.token
    };
    let reports = timeline.reports.iter().filter(|report| report.records.iter().any(is_of_grant));
    reports.map(|report| report.at).min()
}

fn held_by_clients<'a>(timeline: &'a Timeline, name: &str) -> Vec<Hold<'a>> {
    let mut holds: Vec<Hold> = timeline
        .names
        .of(name)
        .iter()
        .map(|grant| Hold { owner: grant.owner, node: None, span: hold_of(timeline, grant) })
        .filter(|hold| !hold.span.is_empty())
        .collect();
    holds.sort_by_key(|hold| hold.span);
    holds
}

/// Returns when the last node stopped showing the grant, if all nodes that showed it were observed
/// after that. For a grant that was never shown, returns when its own node was first observed
/// without it.
pub fn withdrawn_at(timeline: &Timeline, grant: &AckedGrant) -> Option<u64> {
    let shows_grant = |seen: &ObservedView| {
        seen.view.names.get(grant.key).is_some_and(|(_, token)| token == grant.token)
    };

    let range = timeline.showing(grant.key);
    let candidates = &timeline.views[range.clone()];
    let Some(last) = candidates.iter().rposition(shows_grant) else {
        let first_own = timeline.views_from(grant.acked).find(|seen| Some(seen.node) == grant.node);
        return first_own.map(|seen| seen.at);
    };

    // A node that was never sampled again may still show the grant.
    let nodes: BTreeSet<NodeId> =
        candidates.iter().filter(|seen| shows_grant(seen)).map(|seen| seen.node).collect();
    let later_views = &timeline.views[range.start + last + 1..];
    for node in nodes {
        if !later_views.iter().any(|seen| seen.node == node) {
            return None;
        }
    }
    Some(candidates[last].at)
}

/// Returns the holds that the nodes' views show, sorted by their beginning.
fn shown_by_nodes<'a>(timeline: &'a Timeline, name: &str) -> Vec<Hold<'a>> {
    let mut holds = Vec::new();
    for &node in &timeline.run.header.nodes {
        for ShownStreak { owner, token, mut span } in streaks(timeline, node, name) {
            span.to = span.to.min(given_up_at(timeline, name, owner, token));
            if !span.is_empty() {
                holds.push(Hold { owner, node: Some(node), span });
            }
        }
    }

    holds.sort_by_key(|hold| hold.span);
    holds
}

fn streaks<'a>(timeline: &'a Timeline, node: NodeId, name: &str) -> Vec<ShownStreak<'a>> {
    let mut streaks: Vec<ShownStreak> = Vec::new();
    let mut previous = None;
    for seen in timeline.views[timeline.showing(name)].iter().filter(|seen| seen.node == node) {
        let shown = seen.view.names.get(name);
        if let Some((owner, token)) = shown {
            match streaks.last_mut() {
                Some(streak) if shown == previous => streak.span.to = seen.from,
                _ => streaks.push(ShownStreak { owner, token, span: Span::at(seen.at) }),
            }
        }
        previous = shown;
    }
    streaks
}

/// Returns the earliest time at which a request or a lease may have deleted a grant that a view
/// shows, or `u64::MAX` if nothing can have.
fn given_up_at(timeline: &Timeline, name: &str, owner: &str, token: &str) -> u64 {
    let names = &timeline.names;
    if let Some(grant) = timeline.grant(name, token) {
        return names.may_end_at(grant).unwrap_or(u64::MAX);
    }

    // No client knows this fencing token, so any of the owner's requests without a response may
    // have created the grant.
    let requests: Vec<_> =
        names.indeterminate(name).filter(|request| request.owner == owner).collect();
    let requested = requests.iter().map(|request| request.span.from).min().unwrap_or(0);

    let mut earliest = u64::MAX;
    for end in names.endings(name) {
        if end.may_end(owner, Some(token), requested, requested) {
            earliest = earliest.min(end.span.from);
        }
    }
    for lease in requests.iter().filter_map(|request| timeline.leases.get(request.lease?)) {
        let may_end = lease.may_end();
        if may_end < timeline.run_end() {
            earliest = earliest.min(may_end);
        }
    }
    earliest
}
