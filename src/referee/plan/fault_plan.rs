//! Plans the faults of a run: which fault comes when, and which nodes it hits. The plan depends
//! only on its arguments and a seed, so that every system in a comparison meets the same faults.
//!
//! The faults are equally long, and the kinds in `--faults` take turns. For example, a run of 20 s
//! with two faults is divided like this:
//!
//! ```text
//! | calm 2.5 s | fault 4.5 s | gap 3 s | fault 4.5 s | rest 5.5 s |
//! ```
//!
//! A fault consists of one or more *steps*. For example, `flap` partitions the network several
//! times. Each step is a [`Fault`], and the steps of one fault have the same `group`.
//!
//! The leader is not known before the run, so the plan assumes a leader for each fault. The run
//! later renumbers the nodes to match the real leader, with [`Fault::aimed_at`].

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use quorate_api::NodeId;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use crate::shared::deployment::{Deployment, Regions};
use crate::shared::faults::actions::ActionName;
use crate::shared::faults::kinds::{FaultKind, FaultKinds};
use crate::shared::faults::schedule::{Fault, Schedule};
use crate::shared::faults::spec::FaultStep;

/// The shortest run that has room for a fault and some calm before and after it.
pub const SECONDS_MIN: u64 = 8;
/// A long run gets more faults, provided that each lasts this multiple of its minimum duration.
const SPARE_TIME: u64 = 2;
/// The calm before the first fault, in the shortest run and at its longest.
const CALM_MS: RangeInclusive<u64> = 800..=2_500;
/// The rest after the last fault, in the shortest run and at its longest.
const REST_MS: RangeInclusive<u64> = 1_800..=5_500;
/// The calm and the rest grow with the run, until the run is this much longer than the shortest.
const GROWTH_MS: u64 = 12_000;
/// An arbitrary odd number that turns consecutive groups into unrelated seeds.
const SEED_MULTIPLIER: u64 = 0x2545_f491_4f6c_dd1d;

/// The faults that a run will inject.
#[derive(Clone, Debug)]
pub struct FaultPlan {
    /// The seed of the run's random choices, including those of the workload.
    pub seed: u64,
    /// The number of nodes, which have the ids 1, 2, and so on.
    pub nodes: usize,
    /// The time from the first operation of the run to the last.
    pub length_ms: u64,
    /// The steps of all faults.
    pub faults: Vec<Fault>,
    /// The regions, the TTL and the first leader. `None` unless the plan comes from a scenario.
    pub deployment: Option<Deployment>,
}

/// A run that is too short or has too few nodes for its faults, with the required minimum.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    #[error("a run lasts at least {seconds_min} s")]
    TooShort { seconds_min: u64 },
    #[error(
        "{faults} faults ({kinds}) take at least {seconds_min} s per system; {seconds} s is not \
         enough. Raise --seconds-per-system, or leave it out"
    )]
    TooShortForFaults { kinds: FaultKinds, faults: usize, seconds: u64, seconds_min: u64 },
    #[error(
        "--faults stress takes at least {seconds_min} s per system. Allow more time, or use \
         --faults halves"
    )]
    TooShortForStress { seconds_min: u64 },
    #[error("faults need at least {nodes_min} nodes ({kind}), so that a majority remains")]
    TooFewNodes { kind: FaultKind, nodes_min: usize },
    #[error("faults need at least {nodes_min} nodes. Raise --nodes, or use --faults none")]
    TooFewNodesForStress { nodes_min: usize },
}

impl FaultPlan {
    /// Distributes the faults over a run. The same arguments give the same plan.
    pub fn new(
        kinds: &FaultKinds,
        seconds: u64,
        nodes: usize,
        seed: u64,
    ) -> Result<Self, PlanError> {
        Self::with_long_faults(kinds, seconds, nodes, seed, 0)
    }

    /// Like [`new`](Self::new), but adds extra faults only if each still lasts at least `fault_ms`.
    pub fn with_long_faults(
        kinds: &FaultKinds,
        seconds: u64,
        nodes: usize,
        seed: u64,
        fault_ms: u64,
    ) -> Result<Self, PlanError> {
        if seconds < SECONDS_MIN {
            return Err(PlanError::TooShort { seconds_min: SECONDS_MIN });
        }

        let length_ms = seconds * 1_000;
        let mut plan = Self { seed, nodes, length_ms, faults: Vec::new(), deployment: None };
        if kinds.0.is_empty() {
            return Ok(plan);
        }

        if let Some(kind) = kinds.0.iter().find(|kind| nodes < kind.spec().least_nodes) {
            return Err(PlanError::TooFewNodes { kind: *kind, nodes_min: kind.spec().least_nodes });
        }
        let count = choose_fault_count(kinds, seconds, fault_ms)?;
        plan.add_faults(&order_kinds(kinds, count), Timing::of(seconds, count));
        Ok(plan)
    }

    /// Adds one fault for each kind in `sequence`, one after the other.
    fn add_faults(&mut self, sequence: &[FaultKind], timing: Timing) {
        let nodes: Vec<NodeId> = (1..=self.nodes as NodeId).collect();
        let mut turns_taken = BTreeMap::<FaultKind, usize>::new();
        let mut from_ms = timing.calm_ms;
        for &kind in sequence {
            // A group is named after the id of its first step.
            let group = self.faults.len() as u64 + 1;
            let mut rng =
                Xoshiro256PlusPlus::seed_from_u64(self.seed ^ group.wrapping_mul(SEED_MULTIPLIER));

            // Some kinds alternate between two targets, so the steps depend on the turn.
            let turn = turns_taken.entry(kind).or_default();
            let steps = kind.steps(*turn, from_ms, from_ms + timing.fault_ms, &mut rng);
            *turn += 1;

            // All steps of a fault share a seed and a leader, so that they choose the same nodes.
            let target_seed = rng.random();
            let leader = nodes[rng.random_range(0..nodes.len())];
            for FaultStep { target, at_ms, until_ms } in steps {
                self.faults.push(Fault {
                    id: self.faults.len() as u64 + 1,
                    group,
                    kind: kind.to_string(),
                    at_ms,
                    until_ms,
                    leader: Some(leader),
                    action: target.choose(target_seed, &nodes, leader),
                });
            }

            from_ms += timing.fault_ms + timing.gap_ms;
        }
    }

    /// Returns the length in seconds of the shortest run in which each fault can last `fault_ms`,
    /// and long enough to have an effect.
    pub fn seconds_for(kinds: &FaultKinds, fault_ms: u64) -> u64 {
        let fault_ms = fault_ms.max(kinds.least_ms());
        let count = min_fault_count(kinds).max(1);

        let mut seconds = SECONDS_MIN;
        while Timing::of(seconds, count).fault_ms < fault_ms {
            seconds += 1;
        }
        seconds
    }

    pub fn length(&self) -> Duration {
        Duration::from_millis(self.length_ms)
    }

    pub fn regions(&self) -> Regions {
        match &self.deployment {
            Some(deployment) => deployment.regions.clone(),
            None => Regions::default(),
        }
    }

    /// Returns the server that should lead when a run begins.
    pub fn first_leader(&self) -> NodeId {
        self.deployment.as_ref().and_then(|deployment| deployment.leader).unwrap_or(1)
    }

    /// Returns the actions that a system has to support. Latency needs the same support as a delay.
    pub fn actions(&self) -> Vec<ActionName> {
        let mut actions = Vec::new();
        if !self.regions().latency().is_empty() {
            actions.push(ActionName::Delay);
        }
        actions.extend(self.faults.iter().map(|fault| fault.action.name()));
        actions
    }
}

/// Repeats the faults of another run.
impl From<Schedule> for FaultPlan {
    fn from(schedule: Schedule) -> Self {
        let Schedule { seed, nodes, length_ms, deployment, faults, .. } = schedule;
        Self { seed, nodes: nodes.len(), length_ms, faults, deployment }
    }
}

/// Returns the number of faults in a run. Beyond the minimum, faults are added as long as each
/// fault still lasts `fault_ms` and has time to spare.
fn choose_fault_count(kinds: &FaultKinds, seconds: u64, fault_ms: u64) -> Result<usize, PlanError> {
    let mut count = min_fault_count(kinds);
    let least_ms = kinds.least_ms();
    if Timing::of(seconds, count).fault_ms < least_ms {
        return Err(PlanError::TooShortForFaults {
            kinds: kinds.clone(),
            faults: count,
            seconds,
            seconds_min: FaultPlan::seconds_for(kinds, least_ms),
        });
    }

    let wanted_ms = fault_ms.max(least_ms * SPARE_TIME);
    while Timing::of(seconds, count + 1).fault_ms >= wanted_ms {
        count += 1;
    }
    Ok(count)
}

/// Returns the minimum number of faults: one of each kind, and usually at least two in total.
fn min_fault_count(kinds: &FaultKinds) -> usize {
    let needs_one_more = match kinds.0[..] {
        // A single kind occurs twice, unless its first fault never ends.
        [kind] => !kind.outlasts_run(),
        // `halves` has to occur twice, so that the leader is on each side once.
        _ => kinds.0.contains(&FaultKind::Halves),
    };
    kinds.0.len() + usize::from(needs_one_more)
}

/// Returns the kinds of `count` faults in the order of the run. For example, five faults of
/// `core-only,kill,halves` are `kill`, `halves`, `halves`, `kill` and `core-only`.
fn order_kinds(kinds: &FaultKinds, count: usize) -> Vec<FaultKind> {
    let (permanent, temporary): (Vec<FaultKind>, Vec<FaultKind>) =
        kinds.0.iter().partition(|kind| kind.outlasts_run());

    // Later rounds begin with `halves`, which must occur twice even if only one more fault fits.
    let mut later_round = temporary.clone();
    later_round.sort_by_key(|kind| *kind != FaultKind::Halves);
    let repetitions = count - kinds.0.len();

    // The first round has the user's order. Nothing can follow a fault that never ends.
    let mut sequence = temporary;
    sequence.extend(later_round.into_iter().cycle().take(repetitions));
    sequence.extend(permanent);
    sequence
}

/// The lengths of the parts of a run: calm, fault, gap, fault, …, rest.
#[derive(Clone, Copy, Debug)]
struct Timing {
    calm_ms: u64,
    fault_ms: u64,
    gap_ms: u64,
}

impl Timing {
    /// Divides a run of at least [`SECONDS_MIN`] among one or more faults.
    fn of(seconds: u64, faults: usize) -> Self {
        let length_ms = seconds * 1_000;
        let extra_ms = (length_ms - SECONDS_MIN * 1_000).min(GROWTH_MS);
        let calm_ms = interpolate(CALM_MS, extra_ms);
        let rest_ms = interpolate(REST_MS, extra_ms);

        // A gap is two thirds of a fault, and there is one gap fewer than faults.
        let faults = faults as u64;
        let thirds = 3 * faults + 2 * (faults - 1);
        let fault_ms = 3 * (length_ms - calm_ms - rest_ms) / thirds;
        Self { calm_ms, fault_ms, gap_ms: fault_ms * 2 / 3 }
    }
}

/// Moves linearly from the start of `range` to its end, as `extra_ms` goes from 0 to [`GROWTH_MS`].
fn interpolate(range: RangeInclusive<u64>, extra_ms: u64) -> u64 {
    range.start() + extra_ms * (range.end() - range.start()) / GROWTH_MS
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::faults::partition::FLAP_MS;

    fn plan(kinds: &str, seconds: u64, nodes: usize, seed: u64) -> Result<FaultPlan, PlanError> {
        FaultPlan::new(&kinds.parse().unwrap(), seconds, nodes, seed)
    }

    #[test]
    fn the_default_run_has_two_partitions_between_quiet_periods() {
        let plan = plan("halves", 20, 5, 7).unwrap();
        let times =
            plan.faults.iter().map(|fault| (fault.at_ms, fault.until_ms)).collect::<Vec<_>>();
        assert_eq!(times, [(2_500, Some(7_000)), (10_000, Some(14_500))]);
    }

    #[test]
    fn several_kinds_take_turns_and_do_not_overlap() {
        let plan = plan("pause,halves,kill,isolate-leader", 30, 5, 1).unwrap();
        let kinds = plan.faults.iter().map(|fault| fault.kind.as_str()).collect::<Vec<_>>();
        assert_eq!(kinds[..5], ["pause", "halves", "kill", "isolate-leader", "halves"]);
        assert!(plan.faults.windows(2).all(|pair| pair[0].until_ms.unwrap() < pair[1].at_ms));
        assert!(plan.faults.iter().all(|fault| fault.until_ms.unwrap() - fault.at_ms >= 2_000));
    }

    #[test]
    fn a_run_of_any_length_ends_after_its_last_fault() {
        for seconds in SECONDS_MIN..200 {
            let plan = plan("halves", seconds, 5, 1).unwrap();
            assert!(plan.faults.len() >= 2);
            assert!(
                plan.faults.last().unwrap().until_ms.unwrap() + 1_500 < plan.length_ms,
                "{seconds}: {plan:?}"
            );
        }
    }

    #[test]
    fn every_kind_fits_into_a_run_of_less_than_a_minute() {
        for kind in FaultKind::ALL {
            let plan = (SECONDS_MIN..60)
                .find_map(|seconds| plan(kind.as_str(), seconds, 5, 3).ok())
                .unwrap();
            for (place, fault) in plan.faults.iter().enumerate() {
                assert_eq!((fault.id, fault.kind.as_str()), (place as u64 + 1, kind.as_str()));
                assert!(
                    fault
                        .until_ms
                        .is_none_or(|until| fault.at_ms < until && until < plan.length_ms),
                    "{plan:?}"
                );
            }
        }
    }

    #[test]
    fn any_list_of_faults_fits_into_its_default_length() {
        let all = FaultKinds(FaultKind::ALL.to_vec()).to_string();
        for kinds in ["bridge,oneway,flap,delay", "chaos", "halves,flap", &all] {
            let seconds = FaultPlan::seconds_for(&kinds.parse().unwrap(), 0);
            assert!(plan(kinds, seconds, 5, 1).is_ok(), "{kinds}");
        }
    }

    #[test]
    fn flapping_links_are_blocked_more_than_once_and_long_enough_to_be_probed() {
        let plan = plan("flap", 20, 5, 1).unwrap();
        let partitions = plan.faults.iter().filter(|fault| fault.group == 1).collect::<Vec<_>>();
        assert!(partitions.len() >= 2, "{partitions:?}");
        assert!(
            partitions
                .iter()
                .all(|partition| partition.until_ms.unwrap() - partition.at_ms >= FLAP_MS.start)
        );
        assert!(
            partitions
                .windows(2)
                .all(|pair| pair[0].until_ms.unwrap() + FLAP_MS.start <= pair[1].at_ms)
        );
    }

    #[test]
    fn chaos_has_several_faults_active_at_the_same_time() {
        for seed in 0..50 {
            let plan = plan("chaos", 30, 5, seed).unwrap();
            let during = |at: u64| {
                plan.faults.iter().filter(|f| f.at_ms <= at && at < f.until_ms.unwrap()).count()
            };
            assert!((0..30_000).step_by(50).map(during).max() >= Some(3), "{plan:?}");
            assert!(
                plan.faults.iter().all(|fault| fault.at_ms < fault.until_ms.unwrap()),
                "{plan:?}"
            );
        }
    }

    #[test]
    fn core_only_comes_last_and_leaves_faults_that_never_end() {
        let plan = plan("core-only,halves", 40, 5, 1).unwrap();
        let lasting =
            plan.faults.iter().filter(|fault| fault.until_ms.is_none()).collect::<Vec<_>>();
        assert_eq!(lasting.len(), 2);
        let last_end = plan.faults.iter().filter_map(|fault| fault.until_ms).max().unwrap();
        assert!(lasting.iter().all(|fault| fault.kind == "core-only" && fault.at_ms < last_end));
        assert!(plan.faults.iter().all(|fault| fault.at_ms <= lasting[0].at_ms));
    }

    #[test]
    fn an_error_says_how_much_time_or_how_many_nodes_are_needed() {
        let error = plan("halves,kill,pause,isolate-leader", 12, 5, 1).unwrap_err().to_string();
        assert!(error.contains("take at least 24 s per system; 12 s is not enough"), "{error}");
        assert!(plan("halves", 7, 5, 1).unwrap_err().to_string().contains("at least 8 s"));
        assert!(plan("halves", 20, 2, 1).unwrap_err().to_string().contains("at least 3 nodes"));
        assert!(
            plan("kill,ring", 40, 3, 1)
                .unwrap_err()
                .to_string()
                .contains("at least 4 nodes (ring)")
        );
        assert!(plan("none", 20, 1, 1).unwrap().faults.is_empty());
    }
}
