//! The faults that kill or pause the nodes' processes. When such a fault ends, killed nodes restart
//! on their old disks, and paused nodes resume.

use super::actions::{FaultAction, Kill, Pause};
use super::spec::FaultSpec;
use super::spec::FaultSteps::One;
use super::target::Target::{ByLeader, BySeed};
use super::target::{Candidates, NodeRoles};

/// The leader is killed, together with as many followers as still leaves a majority.
pub(super) const KILL: FaultSpec = FaultSpec::new("kill", One(ByLeader(kill_minority)));

fn kill_minority(nodes: &Candidates, roles: &NodeRoles) -> FaultAction {
    Kill { nodes: nodes.minority_with_leader(roles) }.into()
}

/// All nodes are killed, so only the data on their disks survives.
pub(super) const KILL_ALL: FaultSpec = FaultSpec::new("kill-all", One(BySeed(kill_all)));

fn kill_all(nodes: &Candidates) -> FaultAction {
    Kill { nodes: nodes.all.clone() }.into()
}

/// The leader is paused for longer than the election timeout, so it resumes without knowing that
/// it has been deposed.
pub(super) const PAUSE: FaultSpec = FaultSpec::new("pause", One(ByLeader(pause_leader)));

fn pause_leader(_: &Candidates, roles: &NodeRoles) -> FaultAction {
    Pause { nodes: vec![roles.leader] }.into()
}
