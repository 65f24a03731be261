//! Network partitions.

use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;

use super::actions::FaultAction;
use super::spec::FaultSteps::{Alternate, One, Several};
use super::spec::{FaultSpec, FaultStep};
use super::target::Target::{ByLeader, BySeed};
use super::target::{Candidates, Target};

/// How long a flapping link stays down, and how long it stays up.
pub const FLAP_MS: std::ops::Range<u64> = 700..1_500;

/// A split into two sides. The leader is alternately in the minority and in the majority.
pub(super) const HALVES: FaultSpec = FaultSpec::new(
    "halves",
    Alternate([
        ByLeader(|nodes, leader, others| nodes.separate(&nodes.minority_with(leader, others))),
        ByLeader(|nodes, _, others| nodes.separate(&others[..nodes.minority])),
    ]),
);

pub(super) const ISOLATE_LEADER: FaultSpec =
    FaultSpec::new("isolate-leader", One(ByLeader(|nodes, leader, _| nodes.separate(&[leader]))));

/// Every node reaches a majority, but no two nodes reach the same majority.
pub(super) const RING: FaultSpec = FaultSpec {
    // With three nodes, the ring would connect every pair of nodes.
    least_nodes: 4,
    ..FaultSpec::new("ring", One(BySeed(ring)))
};

fn ring(nodes: &Candidates) -> FaultAction {
    let count = nodes.shuffled.len();
    let neighbours = (count / 2).div_ceil(2);
    let place = |node| nodes.shuffled.iter().position(|other| *other == node).unwrap_or_default();
    nodes.partition(|(from, to)| {
        let distance = place(from).abs_diff(place(to));
        distance.min(count - distance) > neighbours
    })
}

/// A split into two sides, with one node that reaches both.
pub(super) const BRIDGE: FaultSpec = FaultSpec::new("bridge", One(BySeed(bridge)));

fn bridge(nodes: &Candidates) -> FaultAction {
    let bridge = nodes.shuffled[0];
    let side = &nodes.shuffled[1..=nodes.shuffled.len() / 2];
    nodes.partition(|(from, to)| {
        from != bridge && to != bridge && side.contains(&from) != side.contains(&to)
    })
}

/// The leader can receive but not send, or the other way round.
pub(super) const ONEWAY: FaultSpec = FaultSpec::new(
    "oneway",
    Alternate([
        ByLeader(|nodes, leader, _| nodes.partition(|(from, _)| from == leader)),
        ByLeader(|nodes, leader, _| nodes.partition(|(_, to)| to == leader)),
    ]),
);

/// Two sides, regardless of where the leader is.
pub(super) const TWO_SIDES: Target =
    BySeed(|nodes| nodes.separate(&nodes.shuffled[..nodes.minority]));

/// A partition that begins and heals repeatedly.
pub(super) const FLAP: FaultSpec =
    FaultSpec { least_ms: 4_000, ..FaultSpec::new("flap", Several(flap)) };

fn flap(from: u64, until: u64, rng: &mut Xoshiro256PlusPlus) -> Vec<FaultStep> {
    let mut steps = Vec::new();
    let mut now = from;
    while now < until {
        let partition_until = (now + rng.random_range(FLAP_MS)).min(until);
        // A shorter partition would be over before the probes could confirm it.
        if partition_until - now >= FLAP_MS.start {
            steps.push((TWO_SIDES, now, Some(partition_until)));
        }
        now = partition_until + rng.random_range(FLAP_MS);
    }
    steps
}
