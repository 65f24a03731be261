//! The regions that the servers are in, and the distances between those regions.
//!
//! A *scenario* is a file that describes a cluster and its faults. It can spread the servers over
//! regions, and the referee then delays the messages between them. That latency is a property of
//! the network and not a fault: it lasts for the whole run, and excuses no violation.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use quorate_api::{NodeId, TTL_MS_MIN};
use serde::{Deserialize, Serialize};

use super::faults::actions::DirectedLink;

/// The TTL of the applications' leases, unless a scenario sets it. It is shorter than a fault of a
/// default run, so that leases expire during the fault.
pub const DEFAULT_TTL_MS: u64 = 3_000;
/// The TTLs that a scenario may set.
pub const TTL_MS: RangeInclusive<u64> = TTL_MS_MIN..=60_000;
/// The longest round trip that a scenario may give between two regions.
pub const ROUND_TRIP_MS_MAX: u32 = 400;

/// The part of a scenario that is not a fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deployment {
    pub regions: Regions,
    /// The TTL of the applications' leases, within [`TTL_MS`].
    pub ttl_ms: u64,
    /// The server that leads first. The default is 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<NodeId>,
}

/// The regions of a cluster. Either there are none, or each server is in exactly one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Regions(pub Vec<Region>);

/// A place whose servers reach each other without added latency.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Region {
    pub name: String,
    /// The servers, in ascending order.
    pub servers: Vec<NodeId>,
    /// The round-trip time to each other region, by its name.
    pub round_trip_ms: BTreeMap<String, u32>,
}

impl Deployment {
    /// Returns whether a scenario can have this deployment. `nodes` must be in ascending order.
    pub fn is_valid_for(&self, nodes: &[NodeId]) -> bool {
        let mut placed: Vec<NodeId> = self.regions.servers().collect();
        placed.sort_unstable();
        let places_each_server_once = self.regions.is_empty() || placed == nodes;

        let leader_exists = self.leader.is_none_or(|leader| nodes.contains(&leader));
        let longest_round_trip_ms = self.regions.longest_round_trip().as_millis();

        places_each_server_once
            && leader_exists
            && TTL_MS.contains(&self.ttl_ms)
            && longest_round_trip_ms <= ROUND_TRIP_MS_MAX.into()
    }
}

impl Regions {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the region that a server is in.
    pub fn of(&self, node: NodeId) -> Option<&Region> {
        self.0.iter().find(|region| region.servers.contains(&node))
    }

    fn servers(&self) -> impl Iterator<Item = NodeId> {
        self.0.iter().flat_map(|region| region.servers.iter().copied())
    }

    /// Returns the round-trip time between two servers, which is zero within a region.
    pub fn round_trip_ms(&self, from: NodeId, to: NodeId) -> u32 {
        let Some(from_region) = self.of(from) else { return 0 };
        let Some(to_region) = self.of(to) else { return 0 };
        from_region.round_trip_ms.get(&to_region.name).copied().unwrap_or(0)
    }

    /// Returns the round-trip time between the two most distant regions, or zero without regions.
    pub fn longest_round_trip(&self) -> Duration {
        let round_trips_ms = self.0.iter().flat_map(|region| region.round_trip_ms.values());
        let longest_ms = round_trips_ms.max().copied().unwrap_or(0);
        Duration::from_millis(longest_ms.into())
    }

    /// Returns the one-way latency of each link that has one, in milliseconds.
    pub fn latency(&self) -> BTreeMap<DirectedLink, u32> {
        let mut latency = BTreeMap::new();
        for from in self.servers() {
            for to in self.servers() {
                // One direction rounds up and the other rounds down, so that the two add up to the
                // round trip even if that is odd.
                let round_trip_ms = self.round_trip_ms(from, to);
                let one_way_ms =
                    if from < to { round_trip_ms.div_ceil(2) } else { round_trip_ms / 2 };
                if one_way_ms > 0 {
                    latency.insert((from, to), one_way_ms);
                }
            }
        }
        latency
    }

    /// Returns the names of the regions that together consist of exactly these servers. Returns
    /// `None` if the servers include only a part of some region.
    pub fn names_of(&self, nodes: &[NodeId]) -> Option<Vec<&str>> {
        let mut names = Vec::new();
        let mut servers_covered = 0;
        for region in &self.0 {
            if region.servers.iter().all(|server| nodes.contains(server)) {
                names.push(region.name.as_str());
                servers_covered += region.servers.len();
            }
        }

        if servers_covered == nodes.len() { Some(names) } else { None }
    }
}
