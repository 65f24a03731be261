//! Disks that lose unsynced data, are full, are damaged, hang, or are slow.

use super::actions::{Corrupt, FillDisk, HangDisk, PowerFailure, SlowDisk};
use super::spec::FaultSpec;
use super::spec::FaultSteps::{Alternate, One};
use super::target::Target::{ByLeader, BySeed};

/// The power fails under heavy writes and just before a sync, which can damage files. Every second
/// time it fails at an arbitrary instant, so that a loss of writes is not hidden by such damage.
pub(super) const POWER_FAILURE: FaultSpec = FaultSpec::new(
    "power-cut",
    Alternate([
        BySeed(|nodes| PowerFailure { nodes: nodes.all.clone(), before_sync: true }.into()),
        BySeed(|nodes| PowerFailure { nodes: nodes.all.clone(), before_sync: false }.into()),
    ]),
);

pub(super) const DISK_FULL: FaultSpec = FaultSpec {
    least_ms: 4_000,
    ..FaultSpec::new(
        "disk-full",
        One(ByLeader(|_, _, others| FillDisk { nodes: vec![others[0]] }.into())),
    )
};

pub(super) const CORRUPT: FaultSpec = FaultSpec::new(
    "corrupt",
    One(ByLeader(|nodes, _, others| Corrupt { nodes: vec![others[0]], seed: nodes.seed }.into())),
);

/// Alternates between hanging the leader's disk and the disks of a minority that includes the
/// leader.
pub(super) const DISK_HANG: FaultSpec = FaultSpec {
    least_ms: 4_000,
    ..FaultSpec::new(
        "disk-hang",
        Alternate([
            ByLeader(|_, leader, _| HangDisk { nodes: vec![leader] }.into()),
            ByLeader(|nodes, leader, others| {
                HangDisk { nodes: nodes.minority_with(leader, others) }.into()
            }),
        ]),
    )
};

/// Alternates between two cases: the leader's disk is so slow that the leader has to step down, or
/// all disks are slow but still fast enough for the clients' deadlines.
pub(super) const DISK_SLOW: FaultSpec = FaultSpec {
    least_ms: 4_000,
    ..FaultSpec::new(
        "disk-slow",
        Alternate([
            ByLeader(|_, leader, _| SlowDisk { nodes: vec![leader], ms: 1_500 }.into()),
            BySeed(|nodes| SlowDisk { nodes: nodes.all.clone(), ms: 200 }.into()),
        ]),
    )
};
