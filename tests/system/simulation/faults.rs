//! The faults that seeds draw: what breaks, where, and on which event. [`crate::truth`] has their
//! combined effect.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::NodeId;
use rand::RngExt;
use rand::seq::{IteratorRandom, SliceRandom};
use tokio::time::sleep;

use crate::cluster::{Cluster, Node};
use crate::link_fault::{FaultyRoutes, Lost};
use crate::machines::{Dialler, NameServers, Random};
use crate::scenario::pick;

/// A fault, before its servers are chosen.
#[derive(Clone, Copy, Debug)]
pub struct Fault {
    pub disruption: Disruption,
    pub target: Target,
    /// The event for which the fault waits, for a few seconds at most.
    pub trigger: Option<Trigger>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disruption {
    Kill,
    /// Without a trigger, the power fails in the middle of a write.
    PowerFailure,
    Pause,
    HangDisk,
    /// Another program fills the disk until this many mebibytes are free.
    FillDisk(u64),
    Drop(Lost, Routes),
    /// Resets one connection of each target, as a firewall might.
    ResetConnection(Dialler),
    /// Silently drops all packets of one connection of each target.
    BlockConnection(Dialler),
    /// Affects all machines, regardless of the target.
    NameServers(NameServers),
}

/// A part of the routes between the targets and the other servers. If all servers are targets, it
/// is a part of all routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Routes {
    All,
    Inbound,
    Outbound,
    One,
    AnySubset,
}

#[derive(Clone, Copy, Debug)]
pub enum Target {
    /// If there is no leader, a random server takes its role.
    Leader,
    Follower,
    /// As many followers as can fail without losing the quorum.
    Minority,
    MinorityWithLeader,
    Followers,
    All,
    /// The server at which the trigger has fired, or else a random one.
    Any,
    Server(NodeId),
}

/// An event at any server.
#[derive(Clone, Copy, Debug)]
pub enum Trigger {
    Leadership,
    Vote,
    Membership,
    Handover,
    /// The server has synced this many different files and directories. Counting each only once
    /// gives the rare kinds of durable write the same chance as the log.
    Syncs(u64),
}

impl Fault {
    pub fn new(disruption: Disruption, target: Target) -> Self {
        Self { disruption, target, trigger: None }
    }

    pub fn draw(random: &mut Random) -> Self {
        use Target::{All, Follower, Followers, Leader, Minority, MinorityWithLeader};
        let targets = [Leader, Leader, Follower, Minority, MinorityWithLeader, Followers, All];
        Self::new(Disruption::draw(random), pick(random, &targets))
    }
}

impl Disruption {
    pub fn draw(random: &mut Random) -> Self {
        use NameServers::{AllAreSilent, Failing, FirstIsSilent};
        use Routes::{All, AnySubset, Inbound, One, Outbound};
        let dialler = pick(random, &[Dialler::Peer, Dialler::Client]);
        let routes = pick(random, &[All, Inbound, Outbound, One, AnySubset]);
        match random.random_range(0..17) {
            0 => Self::Kill,
            1..3 => Self::PowerFailure,
            3 => Self::Pause,
            4..6 => Self::HangDisk,
            6 => Self::FillDisk(pick(random, &[0, 0, 4, 20])),
            7..9 => Self::Drop(Lost::Everything, All),
            9..14 => Self::Drop(pick(random, &Lost::ALL), routes),
            14 => Self::ResetConnection(dialler),
            15 => Self::BlockConnection(dialler),
            _ => Self::NameServers(pick(random, &[FirstIsSilent, AllAreSilent, Failing])),
        }
    }

    fn ends_process(self) -> bool {
        matches!(self, Self::Kill | Self::PowerFailure)
    }
}

impl Trigger {
    /// Returns a number that grows with the events of this kind at a server.
    fn count(self, node: &Node) -> Option<u64> {
        match self {
            Self::Leadership => Some(node.insight()?.leads.unwrap_or(0)),
            Self::Vote => Some(node.insight()?.term),
            Self::Membership => node.insight()?.membership_index,
            Self::Handover => Some(node.insight()?.handovers),
            Self::Syncs(files) => Some(node.machine.synced_files() / files),
        }
    }
}

/// A fault whose servers and routes have been chosen.
struct PlacedFault {
    disruption: Disruption,
    servers: Vec<NodeId>,
    routes: BTreeSet<(NodeId, NodeId)>,
}

/// Begins and ends faults, which may overlap in any way.
pub struct ActiveFaults<'a> {
    cluster: &'a Cluster,
    servers: Vec<NodeId>,
    /// The oldest fault comes first.
    faults: Vec<PlacedFault>,
    /// The servers whose process a fault has ended. They restart when no such fault is left.
    stopped: BTreeSet<NodeId>,
    random: Random,
}

impl<'a> ActiveFaults<'a> {
    pub fn new(cluster: &'a Cluster) -> Self {
        Self::among(cluster, cluster.nodes.keys().copied().collect())
    }

    /// Restricts the faults to these servers.
    pub fn among(cluster: &'a Cluster, servers: Vec<NodeId>) -> Self {
        let random = cluster.simulation.fork();
        Self { cluster, servers, faults: Vec::new(), stopped: BTreeSet::new(), random }
    }

    pub async fn begin(&mut self, Fault { disruption, target, trigger }: Fault) {
        let fired_at = match trigger {
            Some(trigger) => self.wait_for(trigger).await,
            None => None,
        };
        let servers = self.choose_servers(target, fired_at);
        let routes = self.choose_routes(disruption, &servers);

        let machine = |id: &NodeId| &self.cluster.nodes[id].machine;
        if disruption == Disruption::PowerFailure && trigger.is_none() {
            join_all(servers.iter().map(|id| machine(id).block_at_random_write())).await;
        }
        if disruption.ends_process() {
            self.stopped.extend(servers.iter().filter(|id| machine(id).is_alive()));
        }
        let fault = PlacedFault { disruption, servers, routes };
        fault.set(self.cluster, true);
        self.faults.push(fault);
    }

    /// Ends the active fault at this index.
    pub fn end(&mut self, at: usize) {
        self.faults.remove(at).set(self.cluster, false);

        let stopping = self.faults.iter().filter(|fault| fault.disruption.ends_process());
        let down = BTreeSet::from_iter(stopping.flat_map(|fault| fault.servers.clone()));
        for id in self.stopped.difference(&down) {
            self.cluster.restart(*id);
        }
        self.stopped.retain(|id| down.contains(id));

        // The repair may have undone a part of another fault.
        for fault in self.faults.iter().filter(|fault| !fault.disruption.ends_process()) {
            fault.set(self.cluster, true);
        }
    }

    pub fn end_all(&mut self) {
        while !self.faults.is_empty() {
            self.end(0);
        }
    }

    /// Returns the server at which the event has happened, at that instant or a little later.
    async fn wait_for(&mut self, trigger: Trigger) -> Option<NodeId> {
        let nodes = &self.cluster.nodes;
        nodes.values().for_each(|node| node.machine.forget_synced_files());
        let mut first_counts = BTreeMap::new();
        let mut fired_at = None;
        let has_fired = || {
            fired_at = self.servers.iter().copied().find(|id| {
                let count = trigger.count(&nodes[id]);
                count.is_some_and(|count| count > *first_counts.entry(*id).or_insert(count))
            });
            fired_at.is_some()
        };
        self.cluster.wait_for_event(has_fired).await;
        self.cluster.simulation.note(&format!("TRIGGER {trigger:?} fires at {fired_at:?}"));
        sleep(Duration::from_millis(pick(&mut self.random, &[0, 0, 2, 10, 30, 80]))).await;
        fired_at
    }

    fn choose_servers(&mut self, target: Target, fired_at: Option<NodeId>) -> Vec<NodeId> {
        let mut servers = self.servers.clone();
        servers.shuffle(&mut self.random);
        let any = fired_at.unwrap_or(servers[0]);
        let leader = self.cluster.leader();
        servers.sort_by_key(|id| Some(*id) != leader);
        let minority = (servers.len() - 1) / 2;
        match target {
            Target::Leader => vec![servers[0]],
            Target::Follower => vec![servers[1]],
            Target::Minority => servers[1..=minority].to_vec(),
            Target::MinorityWithLeader => servers[..minority].to_vec(),
            Target::Followers => servers[1..].to_vec(),
            Target::All => servers,
            Target::Any => vec![any],
            Target::Server(id) => vec![id],
        }
    }

    fn choose_routes(
        &mut self,
        disruption: Disruption,
        targets: &[NodeId],
    ) -> BTreeSet<(NodeId, NodeId)> {
        let Disruption::Drop(_, routes) = disruption else { return BTreeSet::new() };
        let hits_all = targets.len() == self.servers.len();
        let pairs = targets.iter().flat_map(|from| self.servers.iter().map(|to| (*from, *to)));
        let outbound =
            pairs.filter(|(from, to)| if hits_all { from < to } else { !targets.contains(to) });
        let inbound = outbound.clone().map(|(from, to)| (to, from));
        let all = outbound.clone().chain(inbound.clone());
        let count = match routes {
            Routes::All => return all.collect(),
            Routes::Inbound => return inbound.collect(),
            Routes::Outbound => return outbound.collect(),
            Routes::One => 1,
            Routes::AnySubset => self.random.random_range(1..=all.clone().count()),
        };
        all.sample(&mut self.random, count).into_iter().collect()
    }
}

impl PlacedFault {
    fn set(&self, cluster: &Cluster, is_active: bool) {
        let Self { disruption, servers, routes } = self;
        let simulation = &cluster.simulation;
        let verb = if is_active { "BEGINS" } else { "ENDS" };
        simulation.note(&format!("FAULT {verb}: {disruption:?} at {servers:?}"));
        for machine in servers.iter().map(|id| &cluster.nodes[id].machine) {
            match (*disruption, is_active) {
                (Disruption::Drop(lost, _), _) => {
                    return FaultyRoutes { lost, routes: routes.clone() }.set(cluster, is_active);
                }
                (Disruption::Kill, true) => machine.kill(),
                (Disruption::PowerFailure, true) => machine.fail_power(),
                (Disruption::Kill | Disruption::PowerFailure, false) => {}
                (Disruption::Pause, _) => machine.set_paused(is_active),
                (Disruption::HangDisk, _) => machine.change_disk(|disk| disk.hangs = is_active),
                (Disruption::FillDisk(free_mib), true) => machine.fill_disk(free_mib << 20),
                (Disruption::FillDisk(_), false) => machine.change_disk(|disk| disk.taken = 0),
                (Disruption::ResetConnection(dialler), true) => machine.reset_connection(dialler),
                (Disruption::ResetConnection(_), false) => {}
                (Disruption::BlockConnection(dialler), true) => machine.block_connection(dialler),
                (Disruption::BlockConnection(_), false) => machine.unblock_connection(),
                (Disruption::NameServers(state), true) => simulation.set_name_servers(state),
                (Disruption::NameServers(_), false) => {
                    simulation.set_name_servers(NameServers::Working)
                }
            }
        }
    }
}
