//! Finds out what became of the registrations that were in flight when a partition began.
//!
//! The teaching models use this to show how commit protocols fail. For example, a partition in the
//! middle of a two-phase commit can leave a node that has locked the name, and cannot learn the
//! decision until the partition heals.

use std::collections::BTreeMap;

use quorate_api::NodeId;
use serde::Serialize;

use super::faults::RecordedFault;
use super::ops::{ClientOp, OpOutcome};
use super::timeline::{ObservedView, Timeline};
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
    let nodes = &timeline.run.header.nodes;
    let mut found = Vec::new();
    for fault in timeline.faults.felt().filter(|fault| fault.separates(nodes)) {
        // A request was in flight if it overlaps the injection of the partition.
        let sent = timeline.ops.partition_point(|op| op.invoked <= fault.begin.to);
        for op in timeline.ops[..sent].iter().filter(|op| op.span().to >= fault.begin.from) {
            if let Operation::Register { name, owner, .. } = op.operation
                && let Some(outcome) = outcome_of(timeline, fault, op, name, owner)
            {
                found.push(InterruptedRegistration {
                    name: name.clone(),
                    owner: owner.clone(),
                    outcome,
                });
            }
        }
    }
    found
}

/// Returns `None` if the partition had no visible effect on the registration.
fn outcome_of(
    timeline: &Timeline,
    fault: &RecordedFault,
    op: &ClientOp,
    name: &str,
    owner: &str,
) -> Option<InterruptionOutcome> {
    if let Some(split) = split_at_end(timeline, name, owner) {
        return Some(split);
    }
    if let Some(node) = locked_at(timeline, fault, name) {
        return Some(InterruptionOutcome::Locked { node });
    }

    // The other outcomes explain what happened to a client that does not know the result.
    if op.outcome != OpOutcome::Info {
        return None;
    }

    let views = &timeline.views[timeline.showing(name)];
    if views.iter().any(|seen| shows_owner(seen, name, owner)) {
        return Some(InterruptionOutcome::Finished);
    }

    let next = timeline.names.of(name).iter().find(|grant| grant.acked > op.invoked)?;
    if next.owner == owner {
        return None;
    }
    Some(InterruptionOutcome::Overwritten { by: next.owner.to_owned() })
}

/// Returns a split if some nodes show this owner in their last view, and others do not.
fn split_at_end(timeline: &Timeline, name: &str, owner: &str) -> Option<InterruptionOutcome> {
    let from = timeline.final_from(ObjectKey::Name(name))?;
    let mut has_owner = BTreeMap::new();
    for seen in timeline.views_from(from).filter(|seen| timeline.in_core(seen.node)) {
        has_owner.insert(seen.node, shows_owner(seen, name, owner));
    }

    let (committed, aborted): (Vec<NodeId>, Vec<NodeId>) =
        has_owner.keys().partition(|node| has_owner[*node]);
    if committed.is_empty() || aborted.is_empty() {
        return None;
    }
    Some(InterruptionOutcome::Split { committed, aborted })
}

fn shows_owner(seen: &ObservedView, name: &str, owner: &str) -> bool {
    seen.view.names.get(name).is_some_and(|(shown, _)| shown == owner)
}

/// Returns a node that rejected a read of the name as locked, and served no such read during the
/// partition. Only the error proves a lock, because contention can delay a read just as long.
fn locked_at(timeline: &Timeline, fault: &RecordedFault, name: &str) -> Option<NodeId> {
    let partition = fault.in_force(timeline.run_end())?;
    let first = timeline.ops.partition_point(|op| op.invoked < partition.from);
    let sent_during = timeline.ops[first..].iter().take_while(|op| op.invoked < partition.to);

    let mut served = Vec::new();
    let mut locked = Vec::new();
    for op in sent_during.filter(|op| op.span().to < partition.to) {
        let Operation::Whereis { name: read_name, .. } = op.operation else { continue };
        if read_name != name {
            continue;
        }

        if op.outcome == OpOutcome::Ok {
            served.extend(op.node);
        } else if op.cause == Some(FailureCause::Locked) {
            locked.extend(op.node);
        }
    }

    locked.into_iter().find(|node| !served.contains(node))
}
