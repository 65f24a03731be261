//! Acknowledged grants that are gone, and ended grants that are back.
//!
//! Without consensus, a node accepts a grant alone, and the grant survives the node's death once a
//! live peer has confirmed it (protocol A8). So `follow` finds out which nodes certainly knew of
//! it.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::NodeId;
use serde::Serialize;

use super::faults::{RecordedFaults, ms, ns};
use super::grants::{AckedGrant, GrantEnd, GrantIndex};
use super::timeline::Timeline;
use crate::run::history::ObjectKey;

/// Grant, and what is wrong with it.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct GrantCase {
    /// `name` or `group`.
    pub of: &'static str,
    pub key: String,
    pub owner: String,
    pub token: String,
    pub acked_ms: f64,
    pub why: String,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct Losses {
    /// Acknowledged grants that nobody may have ended, and whose final state is known.
    pub judged: usize,
    /// Grants without any read or view after the last write and the last heal.
    pub unseen: usize,
    pub lost: Vec<GrantCase>,
    /// Grants that were lost with the only node that certainly had them. No promise covers them.
    pub at_risk: Vec<GrantCase>,
    /// Ended grants whose final state is known.
    pub ended_judged: usize,
    pub resurrected: Vec<GrantCase>,
}

pub fn find(timeline: &Timeline) -> Losses {
    let mut losses = Losses::default();
    for grant in timeline.names.all() {
        check_name(timeline, grant, &mut losses);
        check_end(timeline, &timeline.names, grant, &mut losses, |timeline, grant| {
            timeline.final_owners(grant.key).iter().map(|last| last.token == Some(grant.token)).collect()
        });
    }
    for grant in timeline.groups.all() {
        check_member(timeline, grant, &mut losses);
        check_end(timeline, &timeline.groups, grant, &mut losses, member_is_back);
    }
    losses
}

fn check_name(timeline: &Timeline, grant: &AckedGrant, losses: &mut Losses) {
    // `conflicts` judges the grants that lost a conflict.
    if timeline.names.may_end_at(grant).is_some() || (!timeline.one_order() && timeline.is_recorded_loser(grant)) {
        return;
    }
    let finals = timeline.final_owners(grant.key);
    if finals.is_empty() && timeline.ends_with_lease(ObjectKey::Name(grant.key)) {
        return;
    }
    if finals.is_empty() {
        losses.unseen += 1;
        return;
    }
    losses.judged += 1;
    // Without consensus, grants of one owner coexist and are listed once (protocol A7).
    let stands = finals.iter().any(|last| {
        last.token == Some(grant.token)
            || (last.owner == Some(grant.owner) && (!timeline.one_order() || last.token.is_none()))
    });
    if stands {
        return;
    }
    let successor = finals.iter().find_map(|last| last.owner);
    // Without consensus, a name that somebody else holds was lost to a conflict. `conflicts` looks
    // for the record.
    if !timeline.one_order() && successor.is_some() {
        losses.judged -= 1;
        return;
    }
    let now = successor.map_or("nobody holds the name".to_owned(), |owner| format!("{owner} holds the name"));
    record_loss(timeline, "name", grant, format!("nobody ended it, yet at the end {now}"), losses);
}

fn check_member(timeline: &Timeline, grant: &AckedGrant, losses: &mut Losses) {
    if timeline.groups.may_end_at(grant).is_some() {
        return;
    }
    let last = timeline.last_members(grant.key, grant.owner);
    if last.is_empty() && timeline.ends_with_lease(ObjectKey::Group(grant.key)) {
        return;
    }
    if last.is_empty() {
        losses.unseen += 1;
        return;
    }
    losses.judged += 1;
    if !last.contains(&true) {
        let why = "it never left, yet at the end no node and no read has it".to_owned();
        record_loss(timeline, "group", grant, why, losses);
    }
}

fn record_loss(timeline: &Timeline, of: &'static str, grant: &AckedGrant, why: String, losses: &mut Losses) {
    let risk = at_risk_from(timeline, grant);
    if timeline.one_order() || risk.is_none() {
        losses.lost.push(case(of, grant, why));
    } else {
        let node = grant.node.unwrap_or(0);
        let why =
            format!("{why}; node {node} was killed, cut off or removed for good before a peer had surely confirmed it");
        losses.at_risk.push(case(of, grant, why));
    }
}

/// Returns the time from which an acknowledged grant can be lost without a broken promise. None: no
/// fault excuses its loss.
pub fn at_risk_from(timeline: &Timeline, grant: &AckedGrant) -> Option<u64> {
    let node = grant.node.filter(|_| !timeline.one_order())?;
    let removed = timeline.faults.felt().filter(|fault| fault.removes() && fault.nodes.contains(&node));
    // A grant without a lease counts while its node is a member (protocol A1). Removing the node
    // for good ends the grant.
    let removed = removed.map(|fault| fault.begin.from).find(|from| *from > grant.acked);
    removed.or_else(|| risk(timeline, node, grant.acked))
}

/// Returns the time from which the nodes that remain may not know what `node` accepted.
fn risk(timeline: &Timeline, node: u64, accepted: u64) -> Option<u64> {
    let spread = spread_of(timeline, node, accepted, timeline.run_end(), ns(timeline.run.bounds.confirmation));
    let out_of_reach = || (!spread.known.keys().any(|node| timeline.in_core(*node))).then_some(accepted);
    spread.at_risk_from.or_else(out_of_reach)
}

fn spread_of(timeline: &Timeline, node: u64, from: u64, until: u64, within: u64) -> Spread {
    follow(&timeline.faults, &timeline.run.header.nodes, node, from, until, within)
}

/// Checks that a grant stays ended after an acknowledged call ended it. `present` returns for each
/// final state whether the grant is there.
fn check_end<'a>(
    timeline: &Timeline<'a>,
    grants: &GrantIndex<'a>,
    grant: &AckedGrant<'a>,
    losses: &mut Losses,
    present: impl Fn(&Timeline, &AckedGrant) -> Vec<bool>,
) {
    let Some(end) = sure_end(timeline, grants, grant) else { return };
    let last = present(timeline, grant);
    if last.is_empty() {
        return;
    }
    losses.ended_judged += 1;
    if last.contains(&true) {
        let of = if std::ptr::eq(grants, &timeline.names) { "name" } else { "group" };
        let why = format!(
            "ended by process {} at {:.3} s, yet it is there at the end",
            timeline.ops[end.op].process,
            end.acked.unwrap_or(end.invoked) as f64 / 1e9
        );
        losses.resurrected.push(case(of, grant, why));
    }
}

/// Returns an acknowledged call that certainly ended the grant, and that no kill can have undone.
fn sure_end<'s, 'a>(
    timeline: &Timeline<'a>,
    grants: &'s GrantIndex<'a>,
    grant: &'s AckedGrant<'a>,
) -> Option<&'s GrantEnd<'a>> {
    // Without a token a call ends the owner that its node shows, and that may be a rival.
    let has_rival = |end: &GrantEnd| {
        let is_rival = |other: &AckedGrant| other.owner != grant.owner && Some(other.invoked) < end.acked;
        !timeline.one_order() && grants.of(grant.key).iter().any(is_rival)
    };
    let bare = grants.endings(grant.key).iter().filter(|end| {
        end.token.is_none()
            && end.acked.is_some()
            && end.owner.map_or_else(|| !has_rival(end), |owner| owner == grant.owner)
            && surely_known(timeline, grant, end)
    });
    grants.ended_by(grant).chain(bare).find(|end| survives(timeline, end))
}

/// Returns whether the node that took the call certainly knew the grant.
fn surely_known(timeline: &Timeline, grant: &AckedGrant, end: &GrantEnd) -> bool {
    if grant.acked > end.invoked {
        return false;
    }
    if timeline.one_order() {
        return true;
    }
    let within = ns(timeline.run.bounds.convergence);
    grant
        .node
        .zip(end.node)
        .is_some_and(|(from, to)| spread_of(timeline, from, grant.acked, end.invoked, within).known.contains_key(&to))
}

/// Returns whether no killed node can have forgotten the call.
fn survives(timeline: &Timeline, end: &GrantEnd) -> bool {
    let (Some(node), Some(acked)) = (end.node, end.acked) else { return timeline.one_order() };
    timeline.one_order() || risk(timeline, node, acked).is_none()
}

/// Returns for each final state whether the member is there, or nothing if another join can explain
/// it. Views have no tokens of members.
fn member_is_back(timeline: &Timeline, grant: &AckedGrant) -> Vec<bool> {
    let Some(end) = sure_end(timeline, &timeline.groups, grant) else { return Vec::new() };
    let of_member = |owner: &str| owner == grant.owner;
    let unanswered = timeline.groups.unanswered(grant.key).iter().any(|unanswered| of_member(unanswered.owner));
    let others =
        timeline.groups.of(grant.key).iter().filter(|other| of_member(other.owner) && other.token != grant.token);
    // A node that knows the token's grant also ends all other grants of that member that it knows.
    let ends_the_rest = !end.came_late && surely_known(timeline, grant, end);
    let excuses = |other: &AckedGrant| {
        let ended_with_it = ends_the_rest && surely_known(timeline, other, end);
        !ended_with_it && sure_end(timeline, &timeline.groups, other).is_none()
    };
    let excused = unanswered || others.into_iter().any(excuses);
    if excused { Vec::new() } else { timeline.last_members(grant.key, grant.owner) }
}

fn case(of: &'static str, grant: &AckedGrant, why: String) -> GrantCase {
    GrantCase {
        of,
        key: grant.key.to_owned(),
        owner: grant.owner.to_owned(),
        token: grant.token.to_owned(),
        acked_ms: ms(grant.acked),
        why,
    }
}

/// Nodes that certainly know of an operation.
#[derive(Clone, Debug, Default)]
struct Spread {
    /// Nodes, with the time since when they know of it.
    known: BTreeMap<NodeId, u64>,
    /// When the last node that certainly knew of the operation was killed.
    at_risk_from: Option<u64>,
}

/// Follows an operation from its acceptance. It passes an open link within `spread` nanoseconds.
fn follow(faults: &RecordedFaults, nodes: &[NodeId], node: NodeId, accepted: u64, until: u64, spread: u64) -> Spread {
    let mut times: BTreeSet<u64> = BTreeSet::from([accepted, until]);
    for fault in faults.felt() {
        let edges = [Some(fault.begin), fault.end].into_iter().flatten().flat_map(|span| [span.from, span.to + 1]);
        times.extend(edges.filter(|edge| (accepted..until).contains(edge)));
    }
    let mut known = BTreeMap::from([(node, accepted)]);
    let mut at_risk_from = None;
    // Since when each node has been in reach of one that knows, without a break.
    let mut reached: BTreeMap<NodeId, u64> = BTreeMap::new();
    let times: Vec<u64> = times.into_iter().collect();
    let kills = faults.felt().filter(|fault| fault.kills());
    let kills = kills.map(|fault| (fault.felt(faults.run_end()), fault.nodes.as_slice())).collect::<Vec<_>>();
    for pair in times.windows(2) {
        let (from, to) = (pair[0], pair[1]);
        for (felt, nodes) in &kills {
            if felt.from <= from && from <= felt.to {
                known.retain(|node, _| !nodes.contains(node));
            }
        }
        if known.is_empty() {
            at_risk_from.get_or_insert(from);
            break;
        }
        let mut now = from;
        while let Some(next) = step(faults, nodes, &mut known, &mut reached, now, spread, from) {
            if next >= to {
                break;
            }
            now = next;
        }
    }
    Spread { known, at_risk_from }
}

/// Adds the nodes that were in reach for long enough, and returns when the next one will have been.
fn step(
    faults: &RecordedFaults,
    nodes: &[NodeId],
    known: &mut BTreeMap<NodeId, u64>,
    reached: &mut BTreeMap<NodeId, u64>,
    now: u64,
    spread: u64,
    topology_at: u64,
) -> Option<u64> {
    for peer in nodes.iter().filter(|peer| !known.contains_key(peer)) {
        if known.keys().any(|holder| faults.passes(*holder, *peer, topology_at)) {
            reached.entry(*peer).or_insert(now);
        } else {
            reached.remove(peer);
        }
    }
    let ripe: Vec<NodeId> =
        reached.iter().filter(|(_, since)| **since + spread <= now).map(|(node, _)| *node).collect();
    let grew = !ripe.is_empty();
    for node in ripe {
        reached.remove(&node);
        known.insert(node, now);
    }
    if grew {
        return Some(now);
    }
    reached.values().map(|since| since + spread).min()
}
