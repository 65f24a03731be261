//! The faults of disks, which lose unsynced data, fill up, corrupt files, hang, or slow down.
//!
//! Each [`FaultSpec`] defines one kind for `--faults`. The functions below it choose the nodes that
//! the kind hits. With `Alternate`, successive faults of a kind take turns between two choices.

use super::actions::{Corrupt, FaultAction, FillDisk, HangDisk, PowerFailure, SlowDisk};
use super::spec::FaultSpec;
use super::spec::FaultSteps::{Alternate, One};
use super::target::Target::{ByLeader, BySeed};
use super::target::{Candidates, NodeRoles};

/// All nodes lose power together, and with it all data that they have not synced.
pub(super) const POWER_FAILURE: FaultSpec =
    FaultSpec::new("power-cut", Alternate([BySeed(fail_before_sync), BySeed(fail_at_any_instant)]));

/// Fails the power under heavy writes and just before a sync, which can damage files.
fn fail_before_sync(nodes: &Candidates) -> FaultAction {
    PowerFailure { nodes: nodes.all.clone(), before_sync: true }.into()
}

/// Fails the power without that preparation, so that damaged files do not hide a loss of writes.
fn fail_at_any_instant(nodes: &Candidates) -> FaultAction {
    PowerFailure { nodes: nodes.all.clone(), before_sync: false }.into()
}

/// The disk of one follower has no space left.
pub(super) const DISK_FULL: FaultSpec =
    FaultSpec::new("disk-full", One(ByLeader(fill_follower))).with_least_ms(4_000);

fn fill_follower(_: &Candidates, roles: &NodeRoles) -> FaultAction {
    FillDisk { nodes: vec![roles.followers[0]] }.into()
}

/// One follower restarts with a damaged file.
pub(super) const CORRUPT: FaultSpec = FaultSpec::new("corrupt", One(ByLeader(corrupt_follower)));

fn corrupt_follower(nodes: &Candidates, roles: &NodeRoles) -> FaultAction {
    Corrupt { nodes: vec![roles.followers[0]], seed: nodes.seed }.into()
}

/// The leader's syncs do not return, although its process and its network still work.
pub(super) const DISK_HANG: FaultSpec =
    FaultSpec::new("disk-hang", Alternate([ByLeader(hang_leader), ByLeader(hang_minority)]))
        .with_least_ms(4_000);

fn hang_leader(_: &Candidates, roles: &NodeRoles) -> FaultAction {
    HangDisk { nodes: vec![roles.leader] }.into()
}

fn hang_minority(nodes: &Candidates, roles: &NodeRoles) -> FaultAction {
    HangDisk { nodes: nodes.minority_with_leader(roles) }.into()
}

/// Every sync on the affected disks is delayed.
pub(super) const DISK_SLOW: FaultSpec =
    FaultSpec::new("disk-slow", Alternate([ByLeader(slow_leader), BySeed(slow_all)]))
        .with_least_ms(4_000);

/// Makes the leader's disk so slow that the leader has to step down.
fn slow_leader(_: &Candidates, roles: &NodeRoles) -> FaultAction {
    SlowDisk { nodes: vec![roles.leader], ms: 1_500 }.into()
}

/// Makes all disks slow, but still fast enough for the clients' deadlines.
fn slow_all(nodes: &Candidates) -> FaultAction {
    SlowDisk { nodes: nodes.all.clone(), ms: 200 }.into()
}
