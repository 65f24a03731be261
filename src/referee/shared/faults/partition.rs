//! The faults that partition the network.
//!
//! A partition is a set of blocked links, each of which has a direction. That describes not only a
//! split into two sides, but also the shapes in which nodes disagree about who is reachable.
//!
//! Each [`FaultSpec`] defines one kind for `--faults`. The functions below it choose the links to
//! block. With `Alternate`, successive faults of a kind take turns between two choices.

use std::ops::Range;

use quorate_api::NodeId;
use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;

use super::actions::FaultAction;
use super::spec::FaultSteps::{Alternate, One, Several};
use super::spec::{FaultSpec, FaultStep};
use super::target::Target::{ByLeader, BySeed};
use super::target::{Candidates, NodeRoles};

/// The time for which a flapping link stays down, and the time for which it stays up.
pub const FLAP_MS: Range<u64> = 700..1_500;

/// A split into two sides. The leader is alternately in the minority and in the majority.
pub(super) const HALVES: FaultSpec = FaultSpec::new(
    "halves",
    Alternate([ByLeader(leader_in_minority), ByLeader(leader_in_majority)]),
);

fn leader_in_minority(nodes: &Candidates, roles: &NodeRoles) -> FaultAction {
    nodes.separate(&nodes.minority_with_leader(roles))
}

fn leader_in_majority(nodes: &Candidates, roles: &NodeRoles) -> FaultAction {
    nodes.separate(&roles.followers[..nodes.minority])
}

/// A split between the leader and all other nodes.
pub(super) const ISOLATE_LEADER: FaultSpec =
    FaultSpec::new("isolate-leader", One(ByLeader(isolate_leader)));

fn isolate_leader(nodes: &Candidates, roles: &NodeRoles) -> FaultAction {
    nodes.separate(&[roles.leader])
}

/// Every node reaches a majority, but no two nodes reach the same majority. A ring of three nodes
/// would connect every pair, so the fault needs four.
pub(super) const RING: FaultSpec = FaultSpec::new("ring", One(BySeed(ring))).with_least_nodes(4);

/// Arranges the nodes in a circle, in which each node reaches only its nearest neighbours. In the
/// circle A B C D E, for example, A reaches E and B, and B reaches A and C.
fn ring(nodes: &Candidates) -> FaultAction {
    let circle = &nodes.shuffled;

    // A node needs this many peers for a majority, and finds half of them in each direction.
    let peers_needed = circle.len() / 2;
    let reach = peers_needed.div_ceil(2);

    nodes.partition(|(from, to)| distance_in_circle(circle, from, to) > reach)
}

/// Counts the steps between two nodes of a circle, by the shorter way round.
fn distance_in_circle(circle: &[NodeId], from: NodeId, to: NodeId) -> usize {
    let position = |node| circle.iter().position(|other| *other == node).unwrap_or_default();
    let one_way = position(from).abs_diff(position(to));
    one_way.min(circle.len() - one_way)
}

/// A split into two sides, with one node that reaches both.
pub(super) const BRIDGE: FaultSpec = FaultSpec::new("bridge", One(BySeed(bridge)));

fn bridge(nodes: &Candidates) -> FaultAction {
    let bridge = nodes.shuffled[0];
    let side = &nodes.shuffled[1..=nodes.shuffled.len() / 2];

    nodes.partition(|(from, to)| {
        let touches_bridge = from == bridge || to == bridge;
        let crosses_sides = side.contains(&from) != side.contains(&to);
        crosses_sides && !touches_bridge
    })
}

/// The leader can receive but not send, or the other way round.
pub(super) const ONEWAY: FaultSpec =
    FaultSpec::new("oneway", Alternate([ByLeader(block_from_leader), ByLeader(block_to_leader)]));

fn block_from_leader(nodes: &Candidates, roles: &NodeRoles) -> FaultAction {
    nodes.partition(|(from, _)| from == roles.leader)
}

fn block_to_leader(nodes: &Candidates, roles: &NodeRoles) -> FaultAction {
    nodes.partition(|(_, to)| to == roles.leader)
}

/// A partition that begins and heals repeatedly, always between the same two sides.
pub(super) const FLAP: FaultSpec = FaultSpec::new("flap", Several(flap)).with_least_ms(4_000);

fn flap(from_ms: u64, until_ms: u64, rng: &mut Xoshiro256PlusPlus) -> Vec<FaultStep> {
    let mut steps = Vec::new();
    let mut begins_ms = from_ms;
    while begins_ms < until_ms {
        let heals_ms = (begins_ms + rng.random_range(FLAP_MS)).min(until_ms);

        // The end of the fault may shorten the last partition. If too little is left, the partition
        // would be over before the referee's probes could confirm it.
        if heals_ms - begins_ms >= FLAP_MS.start {
            steps.push(FaultStep::during(begins_ms..heals_ms, BySeed(separate_random_minority)));
        }

        begins_ms = heals_ms + rng.random_range(FLAP_MS);
    }
    steps
}

/// Splits the nodes into two sides, regardless of where the leader is.
pub(super) fn separate_random_minority(nodes: &Candidates) -> FaultAction {
    nodes.separate(nodes.random_minority())
}
