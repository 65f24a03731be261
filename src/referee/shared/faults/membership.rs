//! The faults that an operator causes on purpose: replacing a member, and transferring leadership.

use super::actions::{FaultAction, Replace, Transfer};
use super::spec::FaultSpec;
use super::spec::FaultSteps::{Alternate, One};
use super::target::Target::ByLeader;
use super::target::{Candidates, NodeRoles};

/// A node is permanently removed, and a new member with an empty disk takes its place. Successive
/// faults alternate between the leader and a follower.
pub(super) const MEMBERSHIP: FaultSpec =
    FaultSpec::new("membership", Alternate([ByLeader(replace_leader), ByLeader(replace_follower)]))
        .with_least_ms(4_000);

fn replace_leader(_: &Candidates, roles: &NodeRoles) -> FaultAction {
    Replace { nodes: vec![roles.leader] }.into()
}

pub(super) fn replace_follower(_: &Candidates, roles: &NodeRoles) -> FaultAction {
    Replace { nodes: vec![roles.followers[0]] }.into()
}

/// The leader hands its leadership to a random follower.
pub(super) const TRANSFER: FaultSpec =
    FaultSpec::new("transfer", One(ByLeader(transfer_to_follower)));

fn transfer_to_follower(_: &Candidates, roles: &NodeRoles) -> FaultAction {
    Transfer { to: roles.followers[0] }.into()
}
