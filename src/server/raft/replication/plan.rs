//! Decides whether a change of the cluster is allowed, and what the leader has to do for it.
//!
//! Raft accepts any change of the membership, even one that stops the cluster. For example, if node
//! 3 of the voters {1, 2, 3} is down, removing node 2 leaves {1, 3}, which has no working majority.
//! The cluster could then commit nothing, not even the entry that undoes the change.
//!
//! Each function here checks one kind of change against the committed membership and the members'
//! health, and returns a [`Plan`], which `members.rs` carries out. A node joins as a *learner*,
//! which gets the log but does not vote, and is promoted to a voter later. The rules are:
//!
//! - A plan adds or removes at most one voter, and a majority of the new voters must be working.
//! - A change that has already been made succeeds again, because the client may have lost the first
//!   response. Its outcome then has `now: false`.
//! - A leader never removes itself. It hands over, and its successor makes the change.
//! - A new node gets an id that was never used (protocol C12).

use std::collections::BTreeMap;

use openraft::ChangeMembers;
use quorate_api::{NodeId, Role};

use crate::cluster::{
    ClusterMember, MembershipOutcome, MembershipRejection, one_more_raises_quorum, promotion_waits,
};
use crate::raft::election::fitness::MemberHealth;
use crate::raft::types::Membership;

/// A plan, or the reason why the change is not allowed.
pub(super) type Planned = Result<Plan, MembershipRejection>;
pub(super) type Changes = ChangeMembers<NodeId, ClusterMember>;

/// The leader's work for a change.
pub(super) enum Plan {
    /// Nothing, because the cluster is already as requested.
    AlreadyDone(MembershipOutcome),
    /// Propose these changes, and respond with this outcome once they are committed.
    Propose(Changes, MembershipOutcome),
    TransferLead(NodeId),
    /// Plan again soon, because the result of a link probe may be about to allow the change. If the
    /// time runs out, respond with this rejection.
    Wait(MembershipRejection),
}

/// Plans the addition of a node as a learner (protocol T10).
pub(super) fn plan_addition(
    new: &ClusterMember,
    membership: &Membership,
    health: &MemberHealth,
) -> Planned {
    let ClusterMember { name, addr, .. } = new;
    let members = membership.records();
    let version = membership.version();

    // A member with the same name and disk id is this very node, which asks again after a crash or
    // a lost response. With another disk id, it is another machine.
    if let Some((&node, known)) = members.iter().find(|(_, known)| known.name == *name) {
        let peer = known.addr.clone();
        if known.disk != new.disk {
            return reject_as_unfit(format!(
                "server {node} at {peer} has the name {name}: give each server its own --name"
            ));
        }
        let role = current_role(node, membership, health);
        return Ok(Plan::AlreadyDone(MembershipOutcome::Member { node, peer, role, now: false }));
    }

    if let Some((id, known)) = members.iter().find(|(_, known)| known.addr == *addr) {
        let other = &known.name;
        return reject_as_unfit(format!(
            "{addr} is the address of the member {other}: if that server is gone, remove it with \
             `quorate cluster remove {id}`"
        ));
    }

    if new.version < version {
        return reject_as_unfit(format!(
            "the cluster has version {version}: start server {name} with a newer release"
        ));
    }

    // The record has the cluster's version even if the node supports a later one, because only an
    // upgrade may raise the version.
    let node = membership.unused_id(name);
    let record = ClusterMember { version, ..new.clone() };
    let added =
        MembershipOutcome::Member { node, peer: addr.clone(), role: Role::Learner, now: true };
    Ok(Plan::Propose(ChangeMembers::AddNodes([(node, record)].into()), added))
}

/// Plans the promotion of a learner to a voter (protocol T10 and T12).
pub(super) fn plan_promotion(
    node: NodeId,
    membership: &Membership,
    health: &MemberHealth,
) -> Planned {
    let peer = member_address(node, membership)?.to_owned();
    let voters = membership.voters();
    if voters.contains(&node) {
        let role = current_role(node, membership, health);
        return Ok(Plan::AlreadyDone(MembershipOutcome::Member { node, peer, role, now: false }));
    }

    // Any quorum that needs the new voter would have to wait until it has caught up.
    if !health.is_caught_up(node) {
        return Err(MembershipRejection::Behind { node, entries: health.missing_entries(node) });
    }
    check_quorum(voters.iter().copied().chain([node]), health)?;

    // With one of three voters down, a fourth would raise the quorum from two to three, so the
    // cluster would depend on one more node without tolerating another failure.
    if one_more_raises_quorum(voters.len())
        && let Some(down) = voters.iter().find(|voter| !health.is_working(**voter))
    {
        return reject_as_unfit(promotion_waits(node, *down, &membership.records()[down].name));
    }

    // A voter that reaches only the leader could not help to replace that leader. The links of a
    // new node may just not have been probed yet.
    if !health.may_vote(node, membership) {
        let reason = format!(
            "server {node} stays a learner until it has the log, and its links with all voters \
             work: `quorate cluster` shows the links that do not"
        );
        return Ok(Plan::Wait(MembershipRejection::Unfit { reason }));
    }

    let promoted = MembershipOutcome::Member { node, peer, role: Role::Voter, now: true };
    Ok(Plan::Propose(ChangeMembers::AddVoterIds([node].into()), promoted))
}

/// Plans the permanent removal of a learner or a voter (protocol C12).
pub(super) fn plan_removal(
    node: NodeId,
    membership: &Membership,
    health: &MemberHealth,
) -> Planned {
    if membership.removed.contains(&node) {
        return Ok(Plan::AlreadyDone(MembershipOutcome::Removed { node, now: false }));
    }
    check_is_member(node, membership)?;

    // No quorum depends on a learner.
    let voters = membership.voters();
    let removed = MembershipOutcome::Removed { node, now: true };
    if !voters.contains(&node) {
        return Ok(Plan::Propose(ChangeMembers::RemoveNodes([node].into()), removed));
    }

    // A leader leaves its own removal to its successor, including the check of the quorum. A voter
    // that rejects this node's connections (protocol T9) looks down from here, but may work for the
    // successor.
    if node == health.this_node()
        && let Some(successor) = health.choose_successor(membership)
    {
        return Ok(Plan::TransferLead(successor));
    }

    check_quorum(voters.into_iter().filter(|voter| *voter != node), health)?;

    // Enough of the other voters work, but none has caught up to succeed this leader.
    if node == health.this_node() {
        return Err(MembershipRejection::CannotLead { node: None });
    }
    Ok(Plan::Propose(ChangeMembers::RemoveVoters([node].into()), removed))
}

/// Plans a leadership transfer to this node, or else to the best successor (protocol C18).
pub(super) fn plan_transfer(
    to: Option<NodeId>,
    membership: &Membership,
    health: &MemberHealth,
) -> Planned {
    let Some(node) = to else {
        return match health.choose_successor(membership) {
            Some(successor) => Ok(Plan::TransferLead(successor)),
            None => Err(MembershipRejection::CannotLead { node: None }),
        };
    };

    check_is_member(node, membership)?;
    if node == health.this_node() {
        return Ok(Plan::AlreadyDone(MembershipOutcome::Leads { node }));
    }

    // A transfer cannot be undone, so it goes only to a node that can win its election soon.
    if !membership.voters().contains(&node) || !health.is_caught_up(node) {
        return Err(MembershipRejection::CannotLead { node: Some(node) });
    }
    Ok(Plan::TransferLead(node))
}

/// Plans raising the cluster version to the highest one that all members support. `supported` has
/// each member's highest version, or `None` if the member does not respond.
pub(super) fn plan_upgrade(
    supported: &BTreeMap<NodeId, Option<u16>>,
    membership: &Membership,
) -> Planned {
    let members = membership.records();
    let current = membership.version();
    if supported.values().all(|version| *version <= Some(current)) {
        return Ok(Plan::AlreadyDone(MembershipOutcome::Version { version: current, now: false }));
    }

    // The member with the lowest version decides. `None` sorts first, so a silent member blocks the
    // upgrade, because it may run any release.
    let versions =
        members.iter().map(|(id, member)| (supported.get(id).copied().flatten(), &member.name));
    let (lowest, name) = versions.min().expect("the leader is a member");
    let Some(version) = lowest else {
        return reject_as_unfit(format!(
            "server {name} does not respond: start it with the new release first, or remove it"
        ));
    };
    if version <= current {
        return reject_as_unfit(format!(
            "server {name} supports no version above {current}: start it with the new release \
             first"
        ));
    }

    let upgraded = MembershipOutcome::Version { version, now: true };
    Ok(Plan::Propose(set_version(membership, version), upgraded))
}

/// Returns the change that gives the cluster this version.
pub(super) fn set_version(membership: &Membership, version: u16) -> Changes {
    let mut members = membership.records();
    members.values_mut().for_each(|member| member.version = version);
    ChangeMembers::SetNodes(members)
}

fn check_is_member(node: NodeId, membership: &Membership) -> Result<(), MembershipRejection> {
    member_address(node, membership)?;
    Ok(())
}

/// Returns a member's address, and rejects any other node.
fn member_address(node: NodeId, membership: &Membership) -> Result<&str, MembershipRejection> {
    match membership.address(node) {
        Some(address) => Ok(address),
        None if membership.removed.contains(&node) => Err(MembershipRejection::Removed { node }),
        None => Err(MembershipRejection::Unknown { node }),
    }
}

/// Rejects a new set of voters if no majority of them is reachable, because they could not complete
/// the change. A dead node can always be removed while a majority of the remaining voters is up.
fn check_quorum(
    voters: impl Iterator<Item = NodeId>,
    health: &MemberHealth,
) -> Result<(), MembershipRejection> {
    let voters = voters.collect::<Vec<_>>();
    let in_reach = voters.iter().filter(|voter| health.is_working(**voter)).count();
    if in_reach * 2 <= voters.len() {
        return Err(MembershipRejection::QuorumAtRisk { voters: voters.len(), in_reach });
    }
    Ok(())
}

fn current_role(node: NodeId, membership: &Membership, health: &MemberHealth) -> Role {
    if node == health.this_node() {
        Role::Leader
    } else if membership.voters().contains(&node) {
        Role::Voter
    } else {
        Role::Learner
    }
}

fn reject_as_unfit(reason: String) -> Planned {
    Err(MembershipRejection::Unfit { reason })
}
