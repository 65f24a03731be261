//! Partitions: links that carry nothing.

use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;

use super::actions::FaultAction;
use super::spec::FaultSteps::{Alternate, One, Several};
use super::spec::{FaultSpec, FaultStep};
use super::target::Target::{ByLeader, BySeed};
use super::target::{Candidates, Target};

/// How long flapping links are cut, and how long they are whole.
pub(super) const FLAP_MS: std::ops::Range<u64> = 700..1_500;

/// Two sides: the leader is once on the smaller one and once on the larger one.
pub(super) const HALVES: FaultSpec = FaultSpec::new(
    "halves",
    "cut in two",
    Alternate([
        ByLeader(|nodes, leader, others| nodes.separate(&nodes.minority_with(leader, others))),
        ByLeader(|nodes, _, others| nodes.separate(&others[..nodes.minority])),
    ]),
);

pub(super) const ISOLATE_LEADER: FaultSpec = FaultSpec::new(
    "isolate-leader",
    "the leader cut off",
    One(ByLeader(|nodes, leader, _| nodes.separate(&[leader]))),
);

/// Every node reaches a majority, and no two nodes reach the same one.
pub(super) const RING: FaultSpec = FaultSpec {
    // Of three nodes, each would reach all nodes or no majority.
    least_nodes: 4,
    ..FaultSpec::new("ring", "linked in a ring alone", One(BySeed(ring)))
};

fn ring(nodes: &Candidates) -> FaultAction {
    let count = nodes.shuffled.len();
    let neighbours = (count / 2).div_ceil(2);
    let place = |node| nodes.shuffled.iter().position(|other| *other == node).unwrap_or_default();
    nodes.cut(|(from, to)| {
        let distance = place(from).abs_diff(place(to));
        distance.min(count - distance) > neighbours
    })
}

/// Two sides that only one node sees both of.
pub(super) const BRIDGE: FaultSpec =
    FaultSpec::new("bridge", "cut in two (one server reaches both sides)", One(BySeed(bridge)));

fn bridge(nodes: &Candidates) -> FaultAction {
    let bridge = nodes.shuffled[0];
    let side = &nodes.shuffled[1..=nodes.shuffled.len() / 2];
    nodes.cut(|(from, to)| {
        from != bridge && to != bridge && side.contains(&from) != side.contains(&to)
    })
}

/// The leader hears the others and they do not hear the leader, or the other way round.
pub(super) const ONEWAY: FaultSpec = FaultSpec::new(
    "oneway",
    "the leader cut off in one direction",
    Alternate([
        ByLeader(|nodes, leader, _| nodes.cut(|(from, _)| from == leader)),
        ByLeader(|nodes, leader, _| nodes.cut(|(_, to)| to == leader)),
    ]),
);

/// Two sides, regardless of where the leader is.
pub(super) const TWO_SIDES: Target =
    BySeed(|nodes| nodes.separate(&nodes.shuffled[..nodes.minority]));

/// Two sides, cut and healed again and again.
pub(super) const FLAP: FaultSpec = FaultSpec {
    least_ms: 4_000,
    ..FaultSpec::new("flap", "with a cut that comes and goes", Several(flap))
};

fn flap(from: u64, until: u64, rng: &mut Xoshiro256PlusPlus) -> Vec<FaultStep> {
    let mut steps = Vec::new();
    let mut now = from;
    while now < until {
        let cut_until = (now + rng.random_range(FLAP_MS)).min(until);
        // A shorter cut would be over before the probes could confirm it.
        if cut_until - now >= FLAP_MS.start {
            steps.push((TWO_SIDES, now, Some(cut_until)));
        }
        now = cut_until + rng.random_range(FLAP_MS);
    }
    steps
}
