//! Decides whether a change of the cluster is allowed, and what the leader has to do for it.
//!
//! The planning functions get a membership from a linearizable read.

use std::collections::BTreeMap;

use openraft::ChangeMembers;
use quorate_api::{NodeId, Role};

use crate::cluster::{
    MembershipOutcome, MembershipRejection, one_more_raises_quorum, promotion_waits,
};
use crate::raft::registry::RaftRegistry;
use crate::raft::types::{ClusterMember, Membership};

pub(super) type Decision = Result<MembershipOutcome, MembershipRejection>;
pub(super) type Changes = ChangeMembers<NodeId, ClusterMember>;

/// The plan for a membership change.
pub(super) enum Plan {
    Respond(Decision),
    Propose(Changes, MembershipOutcome),
    TransferLead(NodeId),
    /// Plan again soon, because a measurement may be about to arrive. Reject if none does.
    Wait(MembershipRejection),
}

fn reject(rejection: MembershipRejection) -> Plan {
    Plan::Respond(Err(rejection))
}

/// Returns a rejection if the node is not a member.
fn check_member(node: NodeId, membership: &Membership) -> Option<Plan> {
    match membership.address(node) {
        Some(_) => None,
        None if membership.removed.contains(&node) => {
            Some(reject(MembershipRejection::Removed { node }))
        }
        None => Some(reject(MembershipRejection::Unknown { node })),
    }
}

pub(super) fn plan_addition(
    new: &ClusterMember,
    membership: &Membership,
    leader: &RaftRegistry,
) -> Plan {
    let ClusterMember { name, addr, .. } = new;
    let unfit = |reason| reject(MembershipRejection::Unfit { reason });
    let members = membership.records();
    let version = membership.version();
    if let Some((node, known)) = members.iter().find(|(_, known)| known.name == *name) {
        let node = *node;
        let peer = known.addr.clone();
        if known.disk != new.disk {
            return unfit(format!(
                "server {node} at {peer} has the name {name}: give each server its own --name"
            ));
        }
        return Plan::Respond(Ok(MembershipOutcome::Member {
            node,
            peer,
            role: role(node, membership, leader),
            now: false,
        }));
    }
    if let Some((id, known)) = members.iter().find(|(_, known)| known.addr == *addr) {
        let other = &known.name;
        return unfit(format!(
            "{addr} is the address of the member {other}: if that server is gone, remove it with \
             `quorate cluster remove {id}`"
        ));
    }
    if new.version < version {
        return unfit(format!(
            "the cluster has version {version}: start server {name} with a newer release"
        ));
    }
    let node = membership.unused_id(name);
    let added =
        MembershipOutcome::Member { node, peer: addr.clone(), role: Role::Learner, now: true };
    Plan::Propose(
        ChangeMembers::AddNodes([(node, ClusterMember { version, ..new.clone() })].into()),
        added,
    )
}

pub(super) fn plan_promotion(node: NodeId, membership: &Membership, leader: &RaftRegistry) -> Plan {
    if let Some(rejection) = check_member(node, membership) {
        return rejection;
    }
    let voters = membership.voters();
    let peer = membership.address(node).unwrap_or_default().to_owned();
    if voters.contains(&node) {
        return Plan::Respond(Ok(MembershipOutcome::Member {
            node,
            peer,
            role: role(node, membership, leader),
            now: false,
        }));
    }
    if !leader.is_caught_up(node) {
        return reject(MembershipRejection::Behind { node, entries: leader.lag(node) });
    }
    if let Some(rejection) = quorum_risk(voters.iter().copied().chain([node]), leader) {
        return reject(rejection);
    }
    if one_more_raises_quorum(voters.len())
        && let Some(down) = voters.iter().find(|voter| !leader.is_working(**voter))
    {
        return reject(MembershipRejection::Unfit {
            reason: promotion_waits(node, *down, &membership.records()[down].name),
        });
    }
    if !leader.may_vote(node, membership) {
        let reason = format!(
            "server {node} stays a learner until it has the log, and its links with all voters \
             work: `quorate cluster` shows the links that do not"
        );
        return Plan::Wait(MembershipRejection::Unfit { reason });
    }
    let promoted = MembershipOutcome::Member { node, peer, role: Role::Voter, now: true };
    Plan::Propose(ChangeMembers::AddVoterIds([node].into()), promoted)
}

pub(super) fn plan_removal(node: NodeId, membership: &Membership, leader: &RaftRegistry) -> Plan {
    if membership.removed.contains(&node) {
        return Plan::Respond(Ok(MembershipOutcome::Removed { node, now: false }));
    }
    if let Some(rejection) = check_member(node, membership) {
        return rejection;
    }
    let voters = membership.voters();
    let removed = MembershipOutcome::Removed { node, now: true };
    if !voters.contains(&node) {
        return Plan::Propose(ChangeMembers::RemoveNodes([node].into()), removed);
    }
    // Let the next leader assess the quorum risk. It may reach a voter that rejects this node (T9).
    if node == leader.node
        && let Some(successor) = leader.choose_successor(membership)
    {
        return Plan::TransferLead(successor);
    }
    match quorum_risk(voters.into_iter().filter(|voter| *voter != node), leader) {
        Some(rejection) => reject(rejection),
        None if node == leader.node => reject(MembershipRejection::CannotLead { node: None }),
        None => Plan::Propose(ChangeMembers::RemoveVoters([node].into()), removed),
    }
}

pub(super) fn plan_transfer(
    to: Option<NodeId>,
    membership: &Membership,
    leader: &RaftRegistry,
) -> Plan {
    if let Some(rejection) = to.and_then(|node| check_member(node, membership)) {
        return rejection;
    }
    let successor = match to {
        Some(node) if node == leader.node => {
            return Plan::Respond(Ok(MembershipOutcome::Leads { node }));
        }
        Some(node) => {
            (membership.voters().contains(&node) && leader.is_caught_up(node)).then_some(node)
        }
        None => leader.choose_successor(membership),
    };
    successor
        .map_or_else(|| reject(MembershipRejection::CannotLead { node: to }), Plan::TransferLead)
}

/// Plans a cluster upgrade. `speaks` has the highest version of each member that responds.
pub(super) fn plan_upgrade(
    speaks: &BTreeMap<NodeId, Option<u16>>,
    membership: &Membership,
) -> Plan {
    let members = membership.records();
    let present = membership.version();
    if speaks.values().all(|version| *version <= Some(present)) {
        return Plan::Respond(Ok(MembershipOutcome::Version { version: present, now: false }));
    }
    let versions =
        members.iter().map(|(id, member)| (speaks.get(id).copied().flatten(), &member.name));
    match versions.min().expect("the leader is a member") {
        (Some(version), _) if version > present => {
            let raised = members
                .iter()
                .map(|(id, member)| (*id, ClusterMember { version, ..member.clone() }));
            Plan::Propose(
                ChangeMembers::SetNodes(raised.collect()),
                MembershipOutcome::Version { version, now: true },
            )
        }
        (Some(_), name) => reject(MembershipRejection::Unfit {
            reason: format!(
                "server {name} supports no version above {present}: start it with the new release \
                 first"
            ),
        }),
        (None, name) => reject(MembershipRejection::Unfit {
            reason: format!(
                "server {name} does not respond: start it with the new release first, or remove it"
            ),
        }),
    }
}

fn role(node: NodeId, membership: &Membership, leader: &RaftRegistry) -> Role {
    match () {
        () if node == leader.node => Role::Leader,
        () if membership.voters().contains(&node) => Role::Voter,
        () => Role::Learner,
    }
}

/// Rejects a new set of voters if no majority of them is reachable, because they could not complete
/// the change. A dead node can always be removed while a majority of the remaining voters is up.
fn quorum_risk(
    voters: impl Iterator<Item = NodeId>,
    leader: &RaftRegistry,
) -> Option<MembershipRejection> {
    let voters = voters.collect::<Vec<_>>();
    let in_reach = voters.iter().filter(|voter| leader.is_working(**voter)).count();
    (in_reach * 2 <= voters.len())
        .then_some(MembershipRejection::QuorumAtRisk { voters: voters.len(), in_reach })
}
