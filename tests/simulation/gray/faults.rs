//! The settings of a run, and the faults that heartbeats do not notice.

use quorate_api::NodeId;
use rand::RngExt;

use crate::machines::{NameServers, Random, Route};
use crate::scenario::pick;
use crate::scenarios::nodes::Nodes;

pub const MIB: usize = 1 << 20;

/// The properties of a cluster that stay the same during a run.
#[derive(Clone, Debug)]
pub struct Deployment {
    /// The memory budget of each voter, in bytes.
    pub budgets: Vec<usize>,
    pub round_trip_ms: u64,
    pub bytes_per_ms: Option<u64>,
    pub uses_host_names: bool,
    /// The number of `ap` names that are written at the beginning.
    pub ap_names: usize,
    /// True if clients write large values all the time, which exposes a wrong MTU early.
    pub has_large_values: bool,
    /// True if `cp` gets more data than the smallest possible budget holds.
    pub has_much_data: bool,
}

impl Deployment {
    pub fn draw(random: &mut Random) -> Self {
        let voters = pick(random, &[3, 3, 3, 5]);
        let round_trip_ms = pick(random, &[2, 20, 150, 250, 400]);
        Self {
            budgets: (0..voters).map(|_| pick(random, &[256 * MIB, 1_024 * MIB])).collect(),
            round_trip_ms,
            bytes_per_ms: pick(random, &[None, Some(1_000), Some(10_000)]),
            uses_host_names: random.random_ratio(2, 3),
            ap_names: pick(random, &[0, 200, 900]),
            has_large_values: random.random_ratio(1, 3),
            has_much_data: round_trip_ms <= 20 && random.random(),
        }
    }

    pub fn voters(&self) -> impl Iterator<Item = NodeId> + Clone + use<> {
        1..=self.budgets.len() as NodeId
    }

    /// Sets the distance between each two servers, which is at least half of the longest.
    pub fn connect(&self, nodes: &Nodes, random: &mut Random) {
        for one in nodes.nodes.keys() {
            for other in nodes.nodes.keys().filter(|other| *other > one) {
                let delay_ms = self.round_trip_ms / pick(random, &[2, 2, 4]);
                for (from, to) in [(*one, *other), (*other, *one)] {
                    change_route(nodes, from, to, |route| {
                        // The network adds a millisecond of its own.
                        route.delay_ms = delay_ms.saturating_sub(1);
                        route.bytes_per_ms = self.bytes_per_ms;
                    });
                }
            }
        }
    }
}

/// A fault that leaves the heartbeats intact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GrayFault {
    LargePackets(Routes),
    NewConnections(Routes),
    NameServers(NameServers),
    /// A disk hangs, which an idle server does not notice.
    Disk(NodeId),
}

/// The routes that a fault affects. Without one of its servers, the others are healthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Routes {
    From(NodeId),
    FromAndTo(NodeId),
    Between(NodeId, NodeId),
}

impl GrayFault {
    /// Draws a fault. The first server is the leader, and the others are in random order.
    pub fn draw(servers: &[NodeId], random: &mut Random) -> Self {
        let server = pick(random, &servers[..2]);
        let routes = [
            Routes::From(server),
            Routes::FromAndTo(server),
            Routes::Between(servers[2], server),
            Routes::Between(servers[2], servers[1]),
        ];
        let routes = pick(random, &routes);
        let name_servers =
            [NameServers::FirstIsSilent, NameServers::AllAreSilent, NameServers::Failing];
        match random.random_range(0..7) {
            0..2 => Self::LargePackets(routes),
            2..4 => Self::NewConnections(routes),
            4..6 => Self::NameServers(pick(random, &name_servers)),
            _ => Self::Disk(servers[1]),
        }
    }

    pub fn set(self, nodes: &Nodes, is_active: bool) {
        let verb = if is_active { "BEGINS" } else { "ENDS" };
        nodes.simulation.note(&format!("FAULT {verb}: {self:?}"));
        match self {
            Self::LargePackets(routes) => {
                routes.change(nodes, |route| route.drops_large_packets = is_active)
            }
            Self::NewConnections(routes) => {
                routes.change(nodes, |route| route.drops_new_connections = is_active)
            }
            Self::NameServers(state) => {
                let state = if is_active { state } else { NameServers::Working };
                nodes.simulation.set_name_servers(state);
            }
            Self::Disk(id) => nodes.machine(id).change_disk(|disk| disk.hangs = is_active),
        }
    }
}

impl Routes {
    fn change(self, nodes: &Nodes, change: impl Fn(&mut Route)) {
        for from in nodes.nodes.keys().copied() {
            for to in nodes.nodes.keys().copied().filter(|to| self.includes(from, *to)) {
                change_route(nodes, from, to, &change);
            }
        }
    }

    fn includes(self, from: NodeId, to: NodeId) -> bool {
        match self {
            Self::From(id) => from == id,
            Self::FromAndTo(id) => from == id || to == id,
            Self::Between(one, other) => [(one, other), (other, one)].contains(&(from, to)),
        }
    }
}

fn change_route(nodes: &Nodes, from: NodeId, to: NodeId, change: impl FnOnce(&mut Route)) {
    nodes.simulation.change_route(nodes.machine(from), nodes.machine(to), change);
}
