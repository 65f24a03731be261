//! Disks that lose unsynced data, are full, are damaged, hang, or are slow.

use quorate_api::DiskFault;

use super::family::*;
use super::membership::REPLACE_TIMEOUT;
use super::process::{RESTART_TIMEOUT, kill, restart};
use crate::run::history::NOT_REPAIRED;
use crate::run::system::{CorruptionOutcome, StartFailure};

/// The power fails under heavy writes and just before a sync, which can damage files. Every second
/// time it fails at an arbitrary instant, so that a loss of writes is not hidden by such damage.
pub(super) const POWER_CUT: FaultSpec = FaultSpec::new(
    "power-cut",
    "all without power",
    Alternate([
        BySeed(|nodes| CutPower { nodes: nodes.all.clone(), before_sync: true }.into()),
        BySeed(|nodes| CutPower { nodes: nodes.all.clone(), before_sync: false }.into()),
    ]),
);

pub(super) const DISK_FULL: FaultSpec = FaultSpec {
    least_ms: 4_000,
    ..FaultSpec::new(
        "disk-full",
        "one with a full disk",
        One(ByLeader(|_, _, others| FillDisk { nodes: vec![others[0]] }.into())),
    )
};

pub(super) const CORRUPT: FaultSpec = FaultSpec::new(
    "corrupt",
    "one with a damaged disk",
    One(ByLeader(|nodes, _, others| Corrupt { nodes: vec![others[0]], seed: nodes.seed }.into())),
);

/// The leader's disk hangs, and every second time the disks of a whole minority with the leader.
pub(super) const DISK_HANG: FaultSpec = FaultSpec {
    least_ms: 4_000,
    ..FaultSpec::new(
        "disk-hang",
        "the leader's disk hanging",
        Alternate([
            ByLeader(|_, leader, _| HangDisk { nodes: vec![leader] }.into()),
            ByLeader(|nodes, leader, others| HangDisk { nodes: nodes.minority_with(leader, others) }.into()),
        ]),
    )
};

/// The leader's disk is so slow that it has to resign. Every second time all disks are slow, and
/// still fast enough for the clients' deadlines.
pub(super) const DISK_SLOW: FaultSpec = FaultSpec {
    least_ms: 4_000,
    ..FaultSpec::new(
        "disk-slow",
        "with slow disks",
        Alternate([
            ByLeader(|_, leader, _| SlowDisk { nodes: vec![leader], ms: 1_500 }.into()),
            BySeed(|nodes| SlowDisk { nodes: nodes.all.clone(), ms: 200 }.into()),
        ]),
    )
};

/// SIGKILL and the loss of all unsynced data, and later a start on what is left.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutPower {
    pub nodes: Vec<NodeId>,
    /// True if the nodes are first brought to the instant just before a sync.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub before_sync: bool,
}

impl Action for CutPower {
    const EFFECT: NodeEffect = NodeEffect::Ends;

    fn nodes(&self) -> Vec<NodeId> {
        self.nodes.clone()
    }

    async fn begin(&self, run: &RunContext) -> ActionResult {
        let blocked = match self.before_sync {
            true => within(RESTART_TIMEOUT, run.running.block_syncs(&self.nodes)).await,
            false => Ok(0),
        };
        let blocked = blocked.map_err(|error| NemesisError::new("blocking syncs", error))?;
        kill(run, &self.nodes).await?;
        on_all(&self.nodes, "cutting the power of", TIMEOUT, |node| run.running.cut_power(node)).await?;
        match blocked {
            0 => installed(""),
            _ => installed(format!("{blocked} of {} servers were just about to sync", self.nodes.len())),
        }
    }

    async fn end(&self, run: &RunContext, _: &Fault) -> ActionResult {
        restart(run, &self.nodes).await
    }
}

/// A disk without room, and later a start on the same disk with room again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FillDisk {
    pub nodes: Vec<NodeId>,
}

impl Action for FillDisk {
    // A node that cannot write may stop serving or exit, and is killed at the end of the fault.
    const EFFECT: NodeEffect = NodeEffect::Ends;

    fn nodes(&self) -> Vec<NodeId> {
        self.nodes.clone()
    }

    async fn begin(&self, run: &RunContext) -> ActionResult {
        on_all(&self.nodes, "filling the disk of", TIMEOUT, |node| run.running.fill_disk(node)).await
    }

    async fn end(&self, run: &RunContext, _: &Fault) -> ActionResult {
        let empty = |node| run.running.empty_disk(node);
        let last_messages = on_each(&self.nodes, "emptying the disk of", TIMEOUT, empty).await?;
        let (state, failures) = restart(run, &self.nodes).await?;
        Ok((state, if failures.is_empty() { last_messages.join("; ") } else { failures }))
    }
}

/// SIGKILL, changed files and a start. Nodes that do not run on such files are repaired later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Corrupt {
    pub nodes: Vec<NodeId>,
    pub seed: u64,
}

impl Action for Corrupt {
    const EFFECT: NodeEffect = NodeEffect::Removes;

    fn nodes(&self) -> Vec<NodeId> {
        self.nodes.clone()
    }

    async fn begin(&self, run: &RunContext) -> ActionResult {
        kill(run, &self.nodes).await?;
        let corrupt = |node| run.running.corrupt(node, self.seed);
        let results = on_each(&self.nodes, "corrupting", RESTART_TIMEOUT, corrupt).await?;
        let details = self.nodes.iter().zip(results).map(|(node, result)| match result {
            CorruptionOutcome::Refused(detail) => detail,
            CorruptionOutcome::Runs(detail) => {
                run.active_faults().set_running(*node);
                detail
            }
        });
        installed(details.collect::<Vec<_>>().join("; "))
    }

    async fn end(&self, run: &RunContext, _: &Fault) -> ActionResult {
        // A node that started may have ended later, when it read a changed part.
        let has_ended = |node: &NodeId| !run.active_faults().is_up(*node) || !run.running.runs(*node);
        let ended = self.nodes.iter().copied().filter(has_ended).collect::<Vec<_>>();
        let mut failures = Vec::new();
        for node in ended {
            let Err(error) = within(REPLACE_TIMEOUT, run.running.repair(node)).await else { continue };
            let StartFailure(last_message) =
                error.downcast().map_err(|error| NemesisError::new(format!("repairing node {node}"), error))?;
            run.active_faults().set_failed(node);
            failures.push(format!("server {node} {NOT_REPAIRED}: {last_message}"));
        }
        installed(failures.join("; "))
    }
}

/// Syncs that wait until the fault ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HangDisk {
    pub nodes: Vec<NodeId>,
}

impl Action for HangDisk {
    const EFFECT: NodeEffect = NodeEffect::Runs;

    fn nodes(&self) -> Vec<NodeId> {
        self.nodes.clone()
    }

    async fn begin(&self, run: &RunContext) -> ActionResult {
        set_disks(run, &self.nodes, DiskFault { hang: true, ..DiskFault::default() }).await
    }

    async fn end(&self, run: &RunContext, _: &Fault) -> ActionResult {
        set_disks(run, &self.nodes, DiskFault::default()).await
    }
}

/// Syncs that take so many milliseconds longer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowDisk {
    pub nodes: Vec<NodeId>,
    pub ms: u32,
}

impl Action for SlowDisk {
    const EFFECT: NodeEffect = NodeEffect::Runs;

    fn nodes(&self) -> Vec<NodeId> {
        self.nodes.clone()
    }

    async fn begin(&self, run: &RunContext) -> ActionResult {
        set_disks(run, &self.nodes, DiskFault { sync_delay_ms: self.ms.into(), ..DiskFault::default() }).await
    }

    async fn end(&self, run: &RunContext, _: &Fault) -> ActionResult {
        set_disks(run, &self.nodes, DiskFault::default()).await
    }
}

async fn set_disks(run: &RunContext, nodes: &[NodeId], fault: DiskFault) -> ActionResult {
    // A node may take the faults of its links and its disk in one call.
    let _turn = run.turn.lock().await;
    on_all(nodes, "setting the disk of", TIMEOUT, |node| run.running.set_disk(node, fault)).await
}
