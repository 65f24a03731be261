//! The active faults, and the resulting health of each node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::join_all;
use quorate_api::NodeId;
use quorate_referee::BrokenLinks;
use rand::seq::SliceRandom;
use tokio::sync::watch;

use crate::cluster::Cluster;
use crate::machines::Random;
use crate::scenario::pick;

/// A fault, before its nodes are chosen.
#[derive(Clone, Copy, Debug)]
pub struct Outage {
    pub disruption: Disruption,
    pub target: Target,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disruption {
    Kill,
    /// A power failure in the middle of a write.
    PowerFailure,
    Pause,
    /// Partitions the target nodes from the others. If all nodes are targeted, each is isolated.
    Partition,
    HangDisk,
    /// Another program fills the disk until this many mebibytes are free.
    FillDisk(u64),
}

#[derive(Clone, Copy, Debug)]
pub enum Target {
    Leader,
    /// As many followers as can fail without losing the quorum.
    Minority,
    Followers,
    All,
}

impl Disruption {
    pub fn draw(random: &mut Random) -> Self {
        use Disruption::{FillDisk, HangDisk, Kill, Partition, Pause, PowerFailure};
        let fill = FillDisk(pick(random, &[0, 0, 4, 20]));
        pick(random, &[Kill, PowerFailure, Pause, Partition, Partition, HangDisk, HangDisk, fill])
    }

    fn ends_process(self) -> bool {
        matches!(self, Self::Kill | Self::PowerFailure)
    }
}

/// The true state of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    pub is_down: bool,
    pub is_paused: bool,
    pub disk_hangs: bool,
    pub disk_is_filled: bool,
    /// The number of processes that the node has had since the outages began.
    pub incarnation: u32,
    /// The running nodes on this node's side of all partitions, including itself if it is running.
    pub reaches: BTreeSet<NodeId>,
}

impl Health {
    pub fn runs(&self) -> bool {
        !self.is_down && !self.is_paused
    }
}

pub type ClusterHealth = watch::Receiver<BTreeMap<NodeId, Health>>;

/// The active faults, oldest first.
pub struct ActiveFaults {
    cluster: Arc<Cluster>,
    faults: Vec<(Disruption, BTreeSet<NodeId>)>,
    health: watch::Sender<BTreeMap<NodeId, Health>>,
    random: Random,
}

impl ActiveFaults {
    pub fn new(cluster: &Arc<Cluster>) -> Self {
        let health =
            watch::Sender::new(cluster.nodes.keys().map(|id| (*id, Health::default())).collect());
        let faults = Self {
            cluster: cluster.clone(),
            faults: Vec::new(),
            health,
            random: cluster.simulation.fork(),
        };
        faults.apply();
        faults
    }

    pub fn subscribe(&self) -> ClusterHealth {
        self.health.subscribe()
    }

    /// Returns the nodes that are healthy and connected, if they are a quorum.
    pub fn healthy_quorum(&self) -> Vec<NodeId> {
        let health = self.health.borrow();
        let has_good_disk = |id: &NodeId| !health[id].disk_hangs && !health[id].disk_is_filled;
        let mut sides = health
            .values()
            .map(|node| node.reaches.iter().copied().filter(has_good_disk).collect());
        sides.find(|side: &Vec<_>| side.len() * 2 > health.len()).unwrap_or_default()
    }

    pub async fn begin(&mut self, Outage { disruption, target }: Outage) {
        let nodes = self.choose(target);
        self.cluster.simulation.note(&format!("FAULT BEGINS: {disruption:?} of {nodes:?}"));
        let machines = nodes.iter().map(|id| &self.cluster.nodes[id].machine);
        match disruption {
            Disruption::PowerFailure => {
                join_all(machines.clone().map(|machine| machine.block_at_random_write())).await;
                machines.for_each(|machine| machine.fail_power());
            }
            Disruption::FillDisk(leaves_mib) => {
                machines.for_each(|machine| machine.fill_disk(leaves_mib << 20))
            }
            Disruption::Kill | Disruption::Pause | Disruption::Partition | Disruption::HangDisk => {
            }
        }
        self.faults.push((disruption, nodes));
        self.apply();
    }

    /// Ends the active fault at this index.
    pub fn end(&mut self, at: usize) {
        let (disruption, nodes) = self.faults.remove(at);
        self.cluster.simulation.note(&format!("FAULT ENDS: {disruption:?} of {nodes:?}"));
        self.apply();
    }

    fn choose(&mut self, target: Target) -> BTreeSet<NodeId> {
        let mut nodes = Vec::from_iter(self.cluster.nodes.keys().copied());
        nodes.shuffle(&mut self.random);
        // If there is no leader, a random node takes its role.
        let leader = self.cluster.leader();
        nodes.sort_by_key(|id| Some(*id) != leader);
        let chosen = match target {
            Target::Leader => &nodes[..1],
            Target::Minority => &nodes[1..=(nodes.len() - 1) / 2],
            Target::Followers => &nodes[1..],
            Target::All => &nodes[..],
        };
        chosen.iter().copied().collect()
    }

    fn hits(&self, id: NodeId, is_kind: impl Fn(Disruption) -> bool) -> bool {
        self.faults.iter().any(|(disruption, nodes)| is_kind(*disruption) && nodes.contains(&id))
    }

    fn are_partitioned(&self, one: NodeId, other: NodeId) -> bool {
        let mut partitions =
            self.faults.iter().filter(|(disruption, _)| *disruption == Disruption::Partition);
        let separates = |nodes: &BTreeSet<NodeId>| {
            nodes.contains(&one) != nodes.contains(&other)
                || nodes.len() == self.cluster.nodes.len()
        };
        one != other && partitions.any(|(_, nodes)| separates(nodes))
    }

    /// Updates the machines and their links to match the active faults.
    fn apply(&self) {
        let ids = || self.cluster.nodes.keys().copied();
        let pairs = ids().flat_map(|from| ids().map(move |to| (from, to)));
        let partition = pairs.filter(|(from, to)| self.are_partitioned(*from, *to)).collect();
        self.cluster.set_links(&BrokenLinks { partition, ..BrokenLinks::default() });

        let runs = |id| !self.hits(id, |it| it.ends_process() || it == Disruption::Pause);
        for (id, node) in &self.cluster.nodes {
            let before = self.health.borrow()[id].clone();
            let is_down = self.hits(*id, Disruption::ends_process);
            let starts = before.is_down && !is_down;
            let now = Health {
                is_down,
                is_paused: self.hits(*id, |it| it == Disruption::Pause),
                disk_hangs: self.hits(*id, |it| it == Disruption::HangDisk),
                disk_is_filled: self.hits(*id, |it| matches!(it, Disruption::FillDisk(_))),
                incarnation: before.incarnation + u32::from(starts),
                reaches: ids()
                    .filter(|peer| runs(*peer) && !self.are_partitioned(*id, *peer))
                    .collect(),
            };
            if (now.disk_hangs, now.disk_is_filled) != (before.disk_hangs, before.disk_is_filled) {
                node.machine.change_disk(|disk| {
                    disk.hangs = now.disk_hangs;
                    disk.taken = if now.disk_is_filled { disk.taken } else { 0 };
                });
            }
            if is_down {
                node.machine.kill();
            }
            if starts {
                self.cluster.start(*id);
            }
            if now.is_paused || before.is_paused {
                node.machine.set_paused(now.is_paused);
            }
            self.health.send_modify(|health| drop(health.insert(*id, now)));
        }
    }
}
