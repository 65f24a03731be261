//! The outcomes of registrations that were in flight when a partition began.

use std::collections::BTreeMap;

use quorate_api::NodeId;
use serde::Serialize;

use super::faults::RecordedFault;
use super::ops::{ClientOp, OpOutcome};
use super::timeline::Timeline;
use crate::shared::history::{FailureCause, ObjectKey, Operation};

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct InterruptedRegistration {
    pub name: String,
    pub owner: String,
    #[serde(flatten)]
    pub outcome: InterruptionOutcome,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "outcome", rename_all = "kebab-case")]
pub enum InterruptionOutcome {
    /// Some nodes show the owner at the end, and others do not.
    Split { committed: Vec<NodeId>, aborted: Vec<NodeId> },
    /// Until the partition healed, a node rejected reads of the name because it was locked.
    Locked { node: NodeId },
    /// The client got no response, but its registration took effect.
    Finished,
    /// The client got no response, and somebody else got the name.
    Overwritten { by: String },
}

pub fn find(timeline: &Timeline) -> Vec<InterruptedRegistration> {
    let partitions =
        timeline.faults.felt().filter(|fault| fault.separates(&timeline.run.header.nodes));
    let mut found = Vec::new();
    for fault in partitions {
        let begun = timeline.ops.partition_point(|op| op.invoked <= fault.begin.to);
        let pending = timeline.ops[..begun]
            .iter()
            .filter(|op| op.ended.is_none_or(|at| at >= fault.begin.from));
        found.extend(pending.filter_map(|op| {
            let Operation::Register { name, owner, .. } = op.operation else { return None };
            let outcome = outcome_of(timeline, fault, op, name, owner)?;
            Some(InterruptedRegistration { name: name.clone(), owner: owner.clone(), outcome })
        }));
    }
    found
}

fn outcome_of(
    timeline: &Timeline,
    fault: &RecordedFault,
    op: &ClientOp,
    name: &str,
    owner: &str,
) -> Option<InterruptionOutcome> {
    let (committed, aborted) = at_end(timeline, name, owner);
    if !committed.is_empty() && !aborted.is_empty() {
        return Some(InterruptionOutcome::Split { committed, aborted });
    }
    if let Some(node) = locked_at(timeline, fault, name) {
        return Some(InterruptionOutcome::Locked { node });
    }
    if op.outcome != OpOutcome::Info {
        return None;
    }
    let mut views = timeline.views[timeline.showing(name)].iter();
    if views.any(|seen| seen.view.names.get(name).is_some_and(|held| held.0 == owner)) {
        return Some(InterruptionOutcome::Finished);
    }
    let next = timeline.names.of(name).iter().find(|grant| grant.acked > op.invoked)?;
    (next.owner != owner).then(|| InterruptionOutcome::Overwritten { by: next.owner.to_owned() })
}

/// Returns the nodes that show this owner at the end, and those that do not.
fn at_end(timeline: &Timeline, name: &str, owner: &str) -> (Vec<NodeId>, Vec<NodeId>) {
    let Some(from) = timeline.final_from(ObjectKey::Name(name)) else { return Default::default() };
    let mut last = BTreeMap::new();
    for seen in timeline.views_from(from).filter(|seen| timeline.in_core(seen.node)) {
        last.insert(seen.node, seen.view.names.get(name).is_some_and(|held| held.0 == owner));
    }
    last.keys().copied().partition(|node| last[node])
}

/// Returns a node that rejected a read of the name as locked, and served no such read during the
/// partition. Only the error proves a lock, because contention can delay a read just as long.
fn locked_at(timeline: &Timeline, fault: &RecordedFault, name: &str) -> Option<NodeId> {
    let span = fault.in_force(timeline.run_end())?;
    let begin = timeline.ops.partition_point(|op| op.invoked < span.from);
    let during = timeline.ops[begin..].iter().take_while(|op| op.invoked < span.to);
    let reads = during.filter(|op| {
        matches!(op.operation, Operation::Whereis { .. }) && op.ended.is_some_and(|at| at < span.to)
    });
    let of_name = reads.filter(|op| op.key() == ObjectKey::Name(name));
    let (responded, rejected): (Vec<&ClientOp>, Vec<&ClientOp>) =
        of_name.partition(|op| op.outcome == OpOutcome::Ok);
    let locked = rejected.iter().filter(|op| op.cause == Some(FailureCause::Locked));
    locked.filter_map(|op| op.node).find(|node| responded.iter().all(|op| op.node != Some(*node)))
}
