//! The place of each server, and the distances between them. Latency is a property of the network
//! and not a fault: it lasts for the whole run, and excuses nothing.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use quorate_api::{NodeId, TTL_MS_MIN};
use serde::{Deserialize, Serialize};

use super::faults::actions::DirectedLink;

/// The TTL of the applications' leases, unless a scenario sets it. It is shorter than a fault of a
/// default run, so that leases expire during the fault.
pub const DEFAULT_TTL_MS: u64 = 3_000;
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

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Region {
    pub name: String,
    /// The servers, in ascending order.
    pub servers: Vec<NodeId>,
    /// The round-trip time to each other region, by its name.
    pub round_trip_ms: BTreeMap<String, u32>,
}

impl Deployment {
    /// Returns whether a scenario for these servers can have this deployment.
    pub fn is_valid_for(&self, nodes: &[NodeId]) -> bool {
        let mut placed: Vec<NodeId> = self.regions.servers().collect();
        placed.sort_unstable();
        (self.regions.is_empty() || placed == nodes)
            && self.leader.is_none_or(|leader| nodes.contains(&leader))
            && TTL_MS.contains(&self.ttl_ms)
            && self.regions.longest_round_trip().as_millis() <= ROUND_TRIP_MS_MAX.into()
    }
}

impl Regions {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn of(&self, node: NodeId) -> Option<&Region> {
        self.0.iter().find(|region| region.servers.contains(&node))
    }

    fn servers(&self) -> impl Iterator<Item = NodeId> {
        self.0.iter().flat_map(|region| region.servers.iter().copied())
    }

    /// Returns the round-trip time between two servers, which is zero within a region.
    pub fn round_trip_ms(&self, one: NodeId, other: NodeId) -> u32 {
        let regions = self.of(one).zip(self.of(other));
        regions.and_then(|(one, other)| one.round_trip_ms.get(&other.name).copied()).unwrap_or(0)
    }

    pub fn longest_round_trip(&self) -> Duration {
        let all = self.0.iter().flat_map(|region| region.round_trip_ms.values());
        Duration::from_millis(all.max().copied().unwrap_or(0).into())
    }

    /// Returns the one-way latency of each link that has one, in milliseconds.
    pub fn latency(&self) -> BTreeMap<DirectedLink, u32> {
        let links = self.servers().flat_map(|from| self.servers().map(move |to| (from, to)));
        // The two directions add up to the round trip, even if that is odd.
        let one_way = |(from, to)| (self.round_trip_ms(from, to) + u32::from(from < to)) / 2;
        links.map(|link| (link, one_way(link))).filter(|(_, ms)| *ms > 0).collect()
    }

    /// Returns the names of the regions that consist of exactly these servers, if there are any.
    pub fn names_of(&self, nodes: &[NodeId]) -> Option<Vec<&str>> {
        let is_inside = |region: &&Region| region.servers.iter().all(|node| nodes.contains(node));
        let inside: Vec<&Region> = self.0.iter().filter(is_inside).collect();
        let covered: usize = inside.iter().map(|region| region.servers.len()).sum();
        (covered == nodes.len()).then(|| inside.iter().map(|region| region.name.as_str()).collect())
    }
}
