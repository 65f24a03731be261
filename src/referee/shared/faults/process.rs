//! Processes that are killed or paused.

use super::actions::{Kill, Pause};
use super::spec::FaultSpec;
use super::spec::FaultSteps::One;
use super::target::Target::{ByLeader, BySeed};

pub(super) const KILL: FaultSpec = FaultSpec::new(
    "kill",
    One(ByLeader(|nodes, leader, others| {
        Kill { nodes: nodes.minority_with(leader, others) }.into()
    })),
);

pub(super) const KILL_ALL: FaultSpec =
    FaultSpec::new("kill-all", One(BySeed(|nodes| Kill { nodes: nodes.all.clone() }.into())));

/// The leader is paused for longer than the election timeout.
pub(super) const PAUSE: FaultSpec =
    FaultSpec::new("pause", One(ByLeader(|_, leader, _| Pause { nodes: vec![leader] }.into())));
