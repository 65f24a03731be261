//! Reads of a state that an acknowledged write had replaced before the read began.
//!
//! Some systems guarantee that no read is stale. For other systems, stale reads are only counted.

use serde::Serialize;

use super::grants::{AckedGrant, GrantEnd, GrantIndex};
use super::latency::percentiles_ms;
use super::ops::{ClientOp, OpIndex};
use super::timeline::Timeline;
use crate::shared::history::Operation;

#[derive(Clone, Debug, Default, Serialize)]
pub struct StaleReads {
    pub reads: usize,
    pub stale: usize,
    pub age_p50_ms: f64,
    pub age_p99_ms: f64,
    pub age_max_ms: f64,
    #[serde(skip)]
    pub list: Vec<StaleRead>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct StaleRead {
    pub read: OpIndex,
    /// The operation that had replaced what the read shows.
    pub write: OpIndex,
    /// Nanoseconds from the acknowledgement of the write to the read's invocation.
    pub age: u64,
}

/// When a state was replaced, and the index of the operation that replaced it.
type Replacement = (u64, OpIndex);

pub fn find(timeline: &Timeline) -> StaleReads {
    let mut found = StaleReads::default();
    let mut ages = Vec::new();
    for (at, op) in timeline.indexed_ops() {
        let Some(ended) = op.acked() else { continue };
        let superseded = match op.operation {
            Operation::Whereis { name, result: Some(read) } => match (&read.owner, &read.token) {
                (Some(_), Some(token)) => replaced_grant(timeline, name, token, op),
                (Some(_), None) => None,
                (None, _) => missed_grant(timeline, &timeline.names, name, None, op, ended),
            },
            Operation::Members { group, result: Some(read) } => {
                let stays = read
                    .members
                    .iter()
                    .filter_map(|member| removal_of(timeline, group, member, op));
                let members = timeline.groups.of(group).iter().map(|grant| grant.owner);
                let missing = members.filter(|member| !read.members.contains(*member));
                stays
                    .chain(missing.filter_map(|m| {
                        missed_grant(timeline, &timeline.groups, group, Some(m), op, ended)
                    }))
                    .min()
            }
            _ => continue,
        };
        found.reads += 1;
        let Some((since, by)) = superseded else { continue };
        let age = op.invoked - since;
        ages.push(age);
        found.list.push(StaleRead { read: at, write: by, age });
    }
    found.stale = ages.len();
    (found.age_p50_ms, found.age_p99_ms, found.age_max_ms) = percentiles_ms(ages);
    found
}

/// Returns what deleted or replaced the shown grant before the read began.
fn replaced_grant(
    timeline: &Timeline,
    name: &str,
    token: &str,
    read: &ClientOp,
) -> Option<Replacement> {
    let grant = timeline.grant(name, token)?;
    let ends = timeline.names.ended_by(grant).filter_map(|end| Some((end.acked?, end.call)));
    let bare =
        timeline.names.endings(name).iter().filter(|end| ends_any_grant(timeline, end, grant));
    let bare = bare.filter_map(|end| Some((end.acked?, end.call)));
    let successors = timeline.names.of(name).iter().filter(|next| {
        next.fresh
            && next.owner != grant.owner
            && next.invoked >= grant.acked
            && !timeline.is_recorded_loser(next)
    });
    // Without consensus, the successor may have come and gone on the other side of a partition.
    let successors = successors
        .filter(|next| timeline.names.may_end_at(next).is_none_or(|at| at > read.invoked));
    let successors = successors.map(|next| (next.acked, next.op));
    ends.chain(bare).chain(successors).filter(|(since, _)| *since < read.invoked).min()
}

fn ends_any_grant(timeline: &Timeline, end: &GrantEnd, grant: &AckedGrant) -> bool {
    // Without consensus, a deletion without a fencing token is only certain to remove grants made
    // at the same node.
    end.token().is_none()
        && grant.acked <= end.span.from
        && (timeline.one_order() || Some(end.node) == grant.node)
}

/// Returns a grant that the read should have shown: acknowledged before the read began, and not
/// ended before it was over.
fn missed_grant(
    timeline: &Timeline,
    grants: &GrantIndex,
    key: &str,
    owner: Option<&str>,
    read: &ClientOp,
    read_ended: u64,
) -> Option<Replacement> {
    grants
        .of(key)
        .iter()
        .filter(|grant| {
            owner.is_none_or(|owner| owner == grant.owner) && grant.acked < read.invoked
        })
        .filter(|grant| grants.may_end_at(grant).is_none_or(|at| at > read_ended))
        .filter(|grant| owner.is_some() || !timeline.is_recorded_loser(grant))
        .map(|grant| (grant.acked, grant.op))
        .min()
}

/// Returns what removed a member that the read still shows, unless it may have joined again.
fn removal_of(
    timeline: &Timeline,
    group: &str,
    member: &str,
    read: &ClientOp,
) -> Option<Replacement> {
    let joins = || timeline.groups.of(group).iter().filter(|grant| grant.owner == member);
    if timeline.groups.indeterminate(group).any(|indeterminate| {
        indeterminate.owner == member && indeterminate.span.from <= read.span().to
    }) {
        return None;
    }
    timeline
        .groups
        .endings(group)
        .iter()
        .filter(|end| {
            end.member == Some(member) && end.acked.is_some_and(|acked| acked < read.invoked)
        })
        .filter(|end| {
            joins().all(|grant| {
                // A removal with a stale fencing token says nothing about the member's other joins.
                let is_meant = !end.came_late || end.token() == Some(grant.token);
                is_meant
                    && grant.acked < end.span.from
                    && (timeline.one_order() || grant.node == Some(end.node))
                    || grant.invoked > read.ended.unwrap_or(u64::MAX)
            })
        })
        .filter_map(|end| Some((end.acked?, end.call)))
        .min()
}
