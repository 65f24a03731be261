//! Clock skew.

use rand::rngs::Xoshiro256PlusPlus;

use super::actions::{FaultAction, Skew};
use super::spec::FaultSteps::Several;
use super::spec::{FaultSpec, FaultStep};
use super::target::Candidates;
use super::target::Target::BySeed;

/// The size of the jump in Jepsen's clock faults. Both offsets far exceed any TTL in the workload.
const JUMP_MS: i64 = 288_000;
const SWING_MS: i64 = 20_000;
/// How long an oscillating clock keeps each offset.
const SWING_FOR_MS: u64 = 600;

/// Wall clocks jump, and then oscillate.
pub(super) const SKEW: FaultSpec = FaultSpec::new("skew", Several(jump_and_swing));

fn jump_and_swing(from: u64, until: u64, _: &mut Xoshiro256PlusPlus) -> Vec<FaultStep> {
    let half = from.midpoint(until);
    let swings = [BySeed(|nodes| skew(nodes, -SWING_MS)), BySeed(|nodes| skew(nodes, SWING_MS))]
        .into_iter()
        .cycle();
    let begins = (0..(until - half) / SWING_FOR_MS).map(|swing| half + swing * SWING_FOR_MS);
    let swings = swings.zip(begins).map(|(target, at)| (target, at, Some(at + SWING_FOR_MS)));
    [(BySeed(|nodes| skew(nodes, JUMP_MS)), from, Some(half))].into_iter().chain(swings).collect()
}

/// Shifts the clocks of a minority by `by` milliseconds, and that of one other node by `-by`.
fn skew(nodes: &Candidates, by: i64) -> FaultAction {
    let mut offsets_ms =
        nodes.shuffled[..nodes.minority].iter().map(|node| (*node, by)).collect::<Vec<_>>();
    offsets_ms.push((nodes.shuffled[nodes.minority], -by));
    offsets_ms.sort_unstable();
    Skew { offsets_ms }.into()
}
