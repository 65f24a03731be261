//! The fault `skew`, which sets the nodes' wall clocks wrong.
//!
//! A system that measures leases or timeouts with the wall clock expires them too early or too
//! late when that clock moves. In the first half of the fault, some clocks are off by minutes. In
//! the second half, the same clocks swing back and forth.

use rand::rngs::Xoshiro256PlusPlus;

use super::actions::{FaultAction, Skew};
use super::spec::FaultSteps::Several;
use super::spec::{FaultSpec, FaultStep};
use super::target::Target::BySeed;
use super::target::{Candidates, Target};

/// The offset in the first half. It is the size of the jump in Jepsen's clock faults.
const JUMP_MS: i64 = 288_000;
/// The offset in the second half. Like [`JUMP_MS`], it far exceeds any TTL in the workload.
const SWING_MS: i64 = 20_000;
/// The time for which a swinging clock keeps each offset.
const SWING_DURATION_MS: u64 = 600;

pub(super) const SKEW: FaultSpec = FaultSpec::new("skew", Several(jump_and_swing));

const JUMP: Target = BySeed(|nodes| skew(nodes, JUMP_MS));
const SWING_BACK: Target = BySeed(|nodes| skew(nodes, -SWING_MS));
const SWING_FORWARD: Target = BySeed(|nodes| skew(nodes, SWING_MS));

fn jump_and_swing(from_ms: u64, until_ms: u64, _: &mut Xoshiro256PlusPlus) -> Vec<FaultStep> {
    let halfway_ms = from_ms.midpoint(until_ms);
    let mut steps = vec![FaultStep::during(from_ms..halfway_ms, JUMP)];

    let swing_count = (until_ms - halfway_ms) / SWING_DURATION_MS;
    for swing in 0..swing_count {
        let target = if swing % 2 == 0 { SWING_BACK } else { SWING_FORWARD };
        let at_ms = halfway_ms + swing * SWING_DURATION_MS;
        steps.push(FaultStep::during(at_ms..at_ms + SWING_DURATION_MS, target));
    }
    steps
}

/// Shifts the clocks of a minority by `offset_ms`, and the clock of one other node by the same
/// amount in the opposite direction.
fn skew(nodes: &Candidates, offset_ms: i64) -> FaultAction {
    let mut offsets_ms: Vec<_> =
        nodes.random_minority().iter().map(|node| (*node, offset_ms)).collect();

    let first_outside_minority = nodes.shuffled[nodes.minority];
    offsets_ms.push((first_outside_minority, -offset_ms));

    offsets_ms.sort_unstable();
    Skew { offsets_ms }.into()
}
