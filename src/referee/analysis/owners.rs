//! Finds names that had two owners at the same time.
//!
//! There are two kinds of evidence: two clients were granted the name, or two nodes show different
//! owners. In both cases, neither owner may have begun to release the name, so that a lagging node
//! does not count.

use std::collections::BTreeSet;

use serde::Serialize;

use super::faults::{Span, ms};
use super::grants::AckedGrant;
use super::timeline::{ConflictReport, ObservedView, Timeline};
use crate::shared::history::Operation;

/// Period in which a name had more than one owner.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Duplicate {
    pub name: String,
    pub from_ms: f64,
    pub to_ms: f64,
    pub owners: BTreeSet<String>,
    /// Whether the owners' grants had been acknowledged.
    pub seen_by_clients: bool,
    /// Whether two nodes showed the owners.
    pub seen_by_nodes: bool,
    #[serde(skip)]
    pub span: Span,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct Duplicates {
    /// Total time with two owners, summed over all names.
    pub seconds: f64,
    pub names: usize,
    /// Names that two different owners requested, or were shown to have.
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
    node: Option<u64>,
    span: Span,
}

pub fn find_duplicates(timeline: &Timeline) -> Duplicates {
    let mut names: BTreeSet<&str> = timeline.names.keys().collect();
    names.extend(timeline.views.iter().flat_map(|seen| seen.view.names.keys().map(String::as_str)));
    let list: Vec<Duplicate> =
        names.into_iter().flat_map(|name| duplicates_of(timeline, name)).collect();
    let seconds = list.iter().fold(0.0, |sum, found| sum + (found.to_ms - found.from_ms) / 1e3);
    let mut names: BTreeSet<&str> = list.iter().map(|found| found.name.as_str()).collect();
    let with_two = names.len();
    names.extend(wanted_by_two(timeline));
    Duplicates {
        seconds: (seconds * 1e3).round() / 1e3,
        names: with_two,
        checked: names.len(),
        list,
    }
}

/// Returns the names that somebody was granted, and somebody else requested.
fn wanted_by_two<'a>(timeline: &Timeline<'a>) -> impl Iterator<Item = &'a str> {
    timeline.ops.iter().filter_map(|op| match op.operation {
        Operation::Register { name, owner, .. } => timeline
            .names
            .of(name)
            .iter()
            .any(|grant| grant.owner != owner)
            .then_some(name.as_str()),
        _ => None,
    })
}

fn duplicates_of(timeline: &Timeline, name: &str) -> Vec<Duplicate> {
    let held = held_by_clients(timeline, name);
    let shown = shown_by_nodes(timeline, name);
    let mut found: Vec<(Span, BTreeSet<String>, bool)> = Vec::new();
    for (holds, by_clients) in [(held, true), (shown, false)] {
        for (at, one) in holds.iter().enumerate() {
            // Holds are sorted by their beginning, so no later one can overlap.
            for other in holds[at + 1..].iter().take_while(|other| other.span.from < one.span.to) {
                if one.owner != other.owner && (by_clients || one.node != other.node) {
                    let owners = [one.owner, other.owner].map(str::to_owned).into();
                    found.extend(one.span.meet(other.span).map(|span| (span, owners, by_clients)));
                }
            }
        }
    }
    merge(name, found)
}

fn merge(name: &str, mut found: Vec<(Span, BTreeSet<String>, bool)>) -> Vec<Duplicate> {
    found.sort_by_key(|(span, _, _)| *span);
    let mut merged: Vec<(Span, BTreeSet<String>, bool, bool)> = Vec::new();
    for (span, owners, by_clients) in found {
        match merged.last_mut() {
            Some((last, all, clients, nodes)) if span.from <= last.to => {
                last.to = last.to.max(span.to);
                all.extend(owners);
                *clients |= by_clients;
                *nodes |= !by_clients;
            }
            _ => merged.push((span, owners, by_clients, !by_clients)),
        }
    }
    merged
        .into_iter()
        .map(|(span, owners, seen_by_clients, seen_by_nodes)| Duplicate {
            name: name.to_owned(),
            from_ms: ms(span.from),
            to_ms: ms(span.to),
            owners,
            seen_by_clients,
            seen_by_nodes,
            span,
        })
        .collect()
}

/// Returns the period in which the owner held the grant, as far as the clients know. Without
/// consensus it also ends when the system had visibly taken the grant away.
pub fn hold_of(timeline: &Timeline, grant: &AckedGrant) -> Span {
    let mut span = timeline.names.surely_held(grant, timeline.run_end());
    let recorded = timeline.is_recorded_loser(grant);
    let taken_away = recorded || timeline.names.may_end_at(grant).is_none();
    if !timeline.one_order() && taken_away {
        let records = |report: &&ConflictReport| {
            report.records.iter().any(|r| r.name == grant.key && r.loser.1 == grant.token)
        };
        let reports = timeline.reports.iter().filter(records);
        let reported = if recorded { reports.map(|report| report.at).min() } else { None };
        let known = reported.into_iter().chain(withdrawn_at(timeline, grant)).min();
        span.to = span.to.min(known.unwrap_or(u64::MAX)).max(span.from);
    }
    span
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
    let shows = |seen: &ObservedView| {
        seen.view.names.get(grant.key).is_some_and(|(_, token)| token == grant.token)
    };
    let range = timeline.showing(grant.key);
    let first = range.start;
    let showing = &timeline.views[range];
    let Some(last) = showing.iter().rposition(shows) else {
        return timeline
            .views_from(grant.acked)
            .find(|seen| Some(seen.node) == grant.node)
            .map(|seen| seen.at);
    };
    let nodes: BTreeSet<u64> =
        showing.iter().filter(|seen| shows(seen)).map(|seen| seen.node).collect();
    let since = &timeline.views[first + last + 1..];
    let looked_at = nodes.iter().all(|node| since.iter().any(|seen| seen.node == *node));
    looked_at.then_some(showing[last].at)
}

/// Returns how long each node showed each grant: from the first to the last observation in a row,
/// or until somebody may have deleted the grant.
fn shown_by_nodes<'a>(timeline: &'a Timeline, name: &str) -> Vec<Hold<'a>> {
    let mut holds = Vec::new();
    for node in &timeline.run.header.nodes {
        let mut row: Option<(&str, &str, Span)> = None;
        let mut end = |row: Option<(&'a str, &'a str, Span)>| {
            let Some((owner, token, mut span)) = row else { return };
            span.to = span.to.min(given_up_at(timeline, name, owner, token));
            if !span.is_empty() {
                holds.push(Hold { owner, node: Some(*node), span });
            }
        };
        for seen in timeline.views[timeline.showing(name)].iter().filter(|seen| seen.node == *node)
        {
            let now =
                seen.view.names.get(name).map(|(owner, token)| (owner.as_str(), token.as_str()));
            match (&mut row, now) {
                (Some((owner, token, span)), Some(now)) if now == (*owner, *token) => {
                    span.to = seen.from
                }
                _ => {
                    end(row.take());
                    row = now
                        .map(|(owner, token)| (owner, token, Span { from: seen.at, to: seen.at }));
                }
            }
        }
        end(row);
    }
    holds.sort_by_key(|hold| hold.span);
    holds
}

fn given_up_at(timeline: &Timeline, name: &str, owner: &str, token: &str) -> u64 {
    match timeline.grant(name, token) {
        Some(grant) => timeline.names.may_end_at(grant).unwrap_or(u64::MAX),
        // No client knows this grant's fencing token, so consider every operation that could have
        // deleted it.
        None => {
            let requests =
                || timeline.names.indeterminate(name).filter(|request| request.owner == owner);
            let requested = requests().map(|request| request.span.from).min().unwrap_or(0);
            let ends = timeline.names.endings(name).iter();
            let given_up = ends.filter(|end| end.may_end(owner, Some(token), requested, requested));
            let leases = requests().filter_map(|request| timeline.leases.get(request.lease?));
            let expired =
                leases.map(|lease| lease.may_end()).filter(|end| *end < timeline.run_end());
            given_up.map(|end| end.span.from).chain(expired).min().unwrap_or(u64::MAX)
        }
    }
}
