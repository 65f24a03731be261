//! The faults that combine several actions at the same time.
//!
//! Each kind is a list of *steps*, and each step applies one action for a part of the fault's time.
//! All steps of a fault see the nodes in the same random order, so "the first node" is the same
//! node in every step.

use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;

use super::actions::{FaultAction, Kill, Pause};
use super::links::lose_messages;
use super::membership::replace_follower;
use super::partition::separate_random_minority;
use super::spec::FaultSteps::Several;
use super::spec::{FaultSpec, FaultStep};
use super::target::Candidates;
use super::target::Target::{ByLeader, BySeed};

/// The range of the random delay of each time in [`CHAOS`], in percent of the fault's duration.
const JITTER_PERCENT: u64 = 10;
/// The time by which the permanent steps of [`CORE_ONLY`] overlap its first step.
const OVERLAP_MS: u64 = 300;

/// Loss, a kill, a partition, a pause and a replaced member, which overlap each other.
pub(super) const CHAOS: FaultSpec = FaultSpec::new("chaos", Several(chaos)).with_least_ms(6_000);

fn chaos(from_ms: u64, until_ms: u64, rng: &mut Xoshiro256PlusPlus) -> Vec<FaultStep> {
    // Each call draws a random number, so reordering the calls changes the faults of every seed.
    let mut near_percent = |percent: u64| {
        let jittered = percent + rng.random_range(0..JITTER_PERCENT);
        from_ms + (until_ms - from_ms) * jittered / 100
    };

    vec![
        FaultStep::during(near_percent(0)..near_percent(40), BySeed(lose_messages)),
        FaultStep::during(near_percent(5)..near_percent(40), BySeed(kill_first_node)),
        FaultStep::during(near_percent(15)..near_percent(65), BySeed(separate_random_minority)),
        FaultStep::during(near_percent(25)..near_percent(45), BySeed(pause_second_node)),
        FaultStep::during(near_percent(60)..until_ms, ByLeader(replace_follower)),
    ]
}

/// All links fail, and only a majority, the *core*, is reconnected. The other nodes stay isolated
/// for the rest of the run, and one of them is killed. The core has to recover without them.
pub(super) const CORE_ONLY: FaultSpec =
    FaultSpec::new("core-only", Several(core_only)).with_least_ms(4_000);

fn core_only(from_ms: u64, until_ms: u64, _: &mut Xoshiro256PlusPlus) -> Vec<FaultStep> {
    let reconnected_ms = from_ms.midpoint(until_ms);

    // The permanent steps begin before the first step ends, so that the cluster is never fully
    // connected in between.
    let permanent_from_ms = reconnected_ms - OVERLAP_MS;

    vec![
        FaultStep::during(from_ms..reconnected_ms, BySeed(isolate_all)),
        FaultStep::permanent_from(permanent_from_ms, BySeed(isolate_nodes_outside_core)),
        FaultStep::permanent_from(permanent_from_ms, BySeed(kill_first_node)),
    ]
}

fn kill_first_node(nodes: &Candidates) -> FaultAction {
    Kill { nodes: vec![nodes.shuffled[0]] }.into()
}

fn pause_second_node(nodes: &Candidates) -> FaultAction {
    Pause { nodes: vec![nodes.shuffled[1]] }.into()
}

fn isolate_all(nodes: &Candidates) -> FaultAction {
    nodes.partition(|_| true)
}

/// Blocks all links of a minority, including those within the minority. The first node is in it.
fn isolate_nodes_outside_core(nodes: &Candidates) -> FaultAction {
    let outside = nodes.random_minority();
    nodes.partition(|(from, to)| outside.contains(&from) || outside.contains(&to))
}
