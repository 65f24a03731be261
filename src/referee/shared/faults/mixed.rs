//! Several faults at the same time.

use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;

use super::actions::{Kill, Pause};
use super::links::LOSE;
use super::membership::REPLACE_FOLLOWER;
use super::partition::TWO_SIDES;
use super::spec::FaultSteps::Several;
use super::spec::{FaultSpec, FaultStep};
use super::target::Target;
use super::target::Target::BySeed;

/// Loss, a kill, a partition, a pause and a replaced member, each overlapping others.
pub(super) const CHAOS: FaultSpec =
    FaultSpec { least_ms: 6_000, ..FaultSpec::new("chaos", Several(chaos)) };

/// All links fail, and only a majority is reconnected.
pub(super) const CORE_ONLY: FaultSpec =
    FaultSpec { least_ms: 4_000, ..FaultSpec::new("core-only", Several(core_only)) };

const KILL_ONE: Target = BySeed(|nodes| Kill { nodes: vec![nodes.shuffled[0]] }.into());
const PAUSE_ANOTHER: Target = BySeed(|nodes| Pause { nodes: vec![nodes.shuffled[1]] }.into());

fn chaos(from: u64, until: u64, rng: &mut Xoshiro256PlusPlus) -> Vec<FaultStep> {
    // Each time has a random jitter of up to a tenth of the fault's duration.
    let mut after =
        |percent: u64| from + (until - from) * (percent + rng.random_range(0..10)) / 100;
    vec![
        (LOSE, after(0), Some(after(40))),
        (KILL_ONE, after(5), Some(after(40))),
        (TWO_SIDES, after(15), Some(after(65))),
        (PAUSE_ANOTHER, after(25), Some(after(45))),
        (REPLACE_FOLLOWER, after(60), Some(until)),
    ]
}

fn core_only(from: u64, until: u64, _: &mut Xoshiro256PlusPlus) -> Vec<FaultStep> {
    let repaired = from.midpoint(until);
    // The permanent faults begin slightly earlier, so that the cluster is never fully connected in
    // between.
    let lasting = repaired - 300;
    let partition_minority = BySeed(|nodes| {
        let outside = &nodes.shuffled[..nodes.minority];
        nodes.partition(|(from, to)| outside.contains(&from) || outside.contains(&to))
    });
    vec![
        (BySeed(|nodes| nodes.partition(|_| true)), from, Some(repaired)),
        (partition_minority, lasting, None),
        (KILL_ONE, lasting, None),
    ]
}
