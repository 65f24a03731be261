//! Finds *stale* reads: those that show a state that an acknowledged write had replaced before the
//! read began.
//!
//! For example, the deletion of alice's *grant* (her registration of a name) is acknowledged
//! at 5 s, and a read that begins at 7 s still shows her. That read is stale, and its *age* is 2 s.
//! A read that overlaps the deletion may show either state.
//!
//! Some systems guarantee that no read is stale. For other systems, stale reads are only counted.

use serde::Serialize;

use super::grants::{AckedGrant, GrantEnd, GrantIndex};
use super::latency::Quantiles;
use super::ops::{ClientOp, OpIndex};
use super::timeline::Timeline;
use crate::shared::history::{MembersResult, Operation};

#[derive(Clone, Debug, Default, Serialize)]
pub struct StaleReads {
    /// The number of acknowledged reads of names and groups.
    pub reads: usize,
    /// The number of those reads that were stale. The ages are 0 if there were none.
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

/// A write that replaced a state. Replacements are ordered by time, and the first one gives the
/// age.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Replacement {
    acked: u64,
    write: OpIndex,
}

impl Replacement {
    fn by_grant(grant: &AckedGrant) -> Self {
        Self { acked: grant.acked, write: grant.op }
    }

    /// Returns `None` if the deletion was not acknowledged.
    fn by_deletion(end: &GrantEnd) -> Option<Self> {
        Some(Self { acked: end.acked?, write: end.call })
    }
}

pub fn find(timeline: &Timeline) -> StaleReads {
    let mut found = StaleReads::default();
    for (read, op) in timeline.indexed_ops().filter(|(_, op)| op.acked().is_some()) {
        let replacement = match op.operation {
            Operation::Whereis { name, result: Some(shown) } => {
                match (&shown.owner, &shown.token) {
                    (Some(_), Some(token)) => replaced_grant(timeline, name, token, op),
                    // Without a fencing token, it is unknown which grant the read shows.
                    (Some(_), None) => None,
                    (None, _) => missed_owner(timeline, name, op),
                }
            }
            Operation::Members { group, result: Some(list) } => {
                replaced_list(timeline, group, list, op)
            }
            _ => continue,
        };

        found.reads += 1;
        if let Some(Replacement { acked, write }) = replacement {
            found.list.push(StaleRead { read, write, age: op.invoked - acked });
        }
    }

    found.stale = found.list.len();
    if let Some(ages) = Quantiles::of(found.list.iter().map(|stale| stale.age).collect()) {
        found.age_p50_ms = ages.p50_ms;
        found.age_p99_ms = ages.p99_ms;
        found.age_max_ms = ages.max_ms;
    }
    found
}

/// Returns the first write that deleted or replaced the shown grant before the read began.
fn replaced_grant(
    timeline: &Timeline,
    name: &str,
    token: &str,
    read: &ClientOp,
) -> Option<Replacement> {
    let names = &timeline.names;
    let grant = timeline.grant(name, token)?;

    let with_token = names.ended_by(grant);
    let without_token = names
        .endings(name)
        .iter()
        .filter(|end| end.token().is_none() && must_have_known(timeline, end, grant));
    let deletions = with_token.chain(without_token).filter_map(Replacement::by_deletion);

    let successors = names.of(name).iter().filter(|next| succeeds(timeline, next, grant, read));
    let replacements = deletions.chain(successors.map(Replacement::by_grant));
    replacements.filter(|replacement| replacement.acked < read.invoked).min()
}

/// Returns whether the deleting node must have had the grant. Without consensus, that is only
/// certain for grants made at the same node.
fn must_have_known(timeline: &Timeline, end: &GrantEnd, grant: &AckedGrant) -> bool {
    grant.acked <= end.span.from && (timeline.one_order() || Some(end.node) == grant.node)
}

/// Returns whether `next` is a later grant to another owner that the read should prefer to `grant`.
fn succeeds(timeline: &Timeline, next: &AckedGrant, grant: &AckedGrant, read: &ClientOp) -> bool {
    let is_later = next.fresh && next.owner != grant.owner && next.invoked >= grant.acked;
    if !is_later || timeline.is_recorded_loser(next) {
        return false;
    }

    // Without consensus, the successor may have come and gone on the other side of a partition.
    timeline.names.may_end_at(next).is_none_or(|at| at > read.invoked)
}

/// Returns the first grant that a read of the name should have shown instead of no owner.
fn missed_owner(timeline: &Timeline, name: &str, read: &ClientOp) -> Option<Replacement> {
    let names = &timeline.names;
    let held = names.of(name).iter().filter(|grant| is_held_throughout(names, grant, read));
    held.filter(|grant| !timeline.is_recorded_loser(grant)).map(Replacement::by_grant).min()
}

/// Returns the first join or removal that a member list should have reflected, but does not.
fn replaced_list(
    timeline: &Timeline,
    group: &str,
    list: &MembersResult,
    read: &ClientOp,
) -> Option<Replacement> {
    let removals =
        list.members.iter().filter_map(|member| removal_of(timeline, group, member, read));

    let groups = &timeline.groups;
    let unlisted = groups.of(group).iter().filter(|join| !list.members.contains(join.owner));
    let missed = unlisted.filter(|join| is_held_throughout(groups, join, read));

    removals.chain(missed.map(Replacement::by_grant)).min()
}

/// Returns whether the grant was acknowledged before the read began, and cannot have been deleted
/// before the read was over.
fn is_held_throughout(grants: &GrantIndex, grant: &AckedGrant, read: &ClientOp) -> bool {
    grant.acked < read.invoked && grants.may_end_at(grant).is_none_or(|at| at > read.span().to)
}

/// Returns the first write that removed a listed member before the read began, unless the member
/// may have joined again.
fn removal_of(
    timeline: &Timeline,
    group: &str,
    member: &str,
    read: &ClientOp,
) -> Option<Replacement> {
    let groups = &timeline.groups;
    let read_ended = read.span().to;

    // A join without a response may take effect at any later time.
    let mut indeterminate = groups.indeterminate(group);
    if indeterminate.any(|join| join.owner == member && join.span.from <= read_ended) {
        return None;
    }

    // A removal must cover every join of the member that the read can have seen.
    let covers_all_joins = |end: &GrantEnd| {
        let joins = groups.of(group).iter();
        let mut visible = joins.filter(|join| join.owner == member && join.invoked <= read_ended);
        visible.all(|join| removes(timeline, end, join))
    };

    let earlier_removals = groups.endings(group).iter().filter(|end| {
        end.member == Some(member) && end.acked.is_some_and(|acked| acked < read.invoked)
    });
    earlier_removals.filter(|end| covers_all_joins(end)).filter_map(Replacement::by_deletion).min()
}

/// Returns whether the membership is certainly over once the removal is acknowledged.
fn removes(timeline: &Timeline, end: &GrantEnd, join: &AckedGrant) -> bool {
    // A removal with a stale fencing token says nothing about the member's other joins.
    if end.came_late && end.token() != Some(join.token) {
        return false;
    }
    join.acked < end.span.from && must_have_known(timeline, end, join)
}
