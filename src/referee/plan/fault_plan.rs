//! Decides from a seed which fault comes when, and which nodes it hits relative to the leader.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::NodeId;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use crate::shared::deployment::{Deployment, Regions};
use crate::shared::faults::actions::ActionName;
use crate::shared::faults::kinds::{FaultKind, FaultKinds};
use crate::shared::faults::schedule::{Fault, Schedule};

/// The shortest run that has room for a fault and some calm before and after it.
pub const SECONDS_MIN: u64 = 8;
/// A long run gets more faults, provided that each lasts this multiple of its minimum duration.
const SPARE_TIME: u64 = 2;

/// The faults that a run will inject.
#[derive(Clone, Debug)]
pub struct FaultPlan {
    pub seed: u64,
    pub nodes: usize,
    /// The time from the first operation of the run to the last.
    pub length_ms: u64,
    pub faults: Vec<Fault>,
    /// `None` unless the plan comes from a scenario.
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

    /// Returns the length in seconds of the shortest run in which each fault can last `fault_ms`,
    /// and long enough to have an effect.
    pub fn seconds_for(kinds: &FaultKinds, fault_ms: u64) -> u64 {
        let fault_ms = fault_ms.max(kinds.least_ms());
        let count = min_fault_count(kinds).max(1);
        (SECONDS_MIN..)
            .find(|seconds| Timing::of(*seconds, count).fault_ms >= fault_ms)
            .unwrap_or(SECONDS_MIN)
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
        let plan =
            |faults| Self { seed, nodes, length_ms: seconds * 1_000, faults, deployment: None };
        if kinds.0.is_empty() {
            return Ok(plan(Vec::new()));
        }
        if let Some(kind) = kinds.0.iter().find(|kind| nodes < kind.spec().least_nodes) {
            return Err(PlanError::TooFewNodes { kind: *kind, nodes_min: kind.spec().least_nodes });
        }
        let least = min_fault_count(kinds);
        let least_ms = kinds.least_ms();
        if Timing::of(seconds, least).fault_ms < least_ms {
            let seconds_min = Self::seconds_for(kinds, least_ms);
            return Err(PlanError::TooShortForFaults {
                kinds: kinds.clone(),
                faults: least,
                seconds,
                seconds_min,
            });
        }
        let fits = |n: &usize| {
            *n == least || Timing::of(seconds, *n).fault_ms >= fault_ms.max(least_ms * SPARE_TIME)
        };
        let count = (least..).take_while(fits).last().unwrap_or(least);
        Ok(plan(faults(kinds, Timing::of(seconds, count), count, nodes, seed)))
    }

    pub fn length(&self) -> Duration {
        Duration::from_millis(self.length_ms)
    }

    pub fn regions(&self) -> Regions {
        self.deployment.as_ref().map(|deployment| deployment.regions.clone()).unwrap_or_default()
    }

    /// Returns the server that should lead when a run begins.
    pub fn first_leader(&self) -> NodeId {
        self.deployment.as_ref().and_then(|deployment| deployment.leader).unwrap_or(1)
    }

    /// Returns the actions that a system has to support. Latency needs the same support as a delay.
    pub fn actions(&self) -> Vec<ActionName> {
        let latency = (!self.regions().latency().is_empty()).then_some(ActionName::Delay);
        latency.into_iter().chain(self.faults.iter().map(|fault| fault.action.name())).collect()
    }
}

/// Repeats the faults of another run.
impl From<Schedule> for FaultPlan {
    fn from(schedule: Schedule) -> Self {
        let Schedule { seed, nodes, length_ms, deployment, faults, .. } = schedule;
        Self { seed, nodes: nodes.len(), length_ms, faults, deployment }
    }
}

/// Returns the minimum number of faults: one of each kind, and usually at least two in total.
fn min_fault_count(kinds: &FaultKinds) -> usize {
    let one_more = match kinds.0[..] {
        // Nothing can come after this kind.
        [kind] => !kind.outlasts_run(),
        // `halves` has to occur twice, so that the leader is on each side once.
        _ => kinds.0.contains(&FaultKind::Halves),
    };
    kinds.0.len() + usize::from(one_more)
}

/// Plans `count` faults, cycling through the kinds.
fn faults(kinds: &FaultKinds, timing: Timing, count: usize, nodes: usize, seed: u64) -> Vec<Fault> {
    let nodes = (1..=nodes as NodeId).collect::<Vec<_>>();
    let (last, turning): (Vec<FaultKind>, Vec<_>) =
        kinds.0.iter().partition(|kind| kind.outlasts_run());
    // The second round begins with `halves`, which must come twice.
    let mut again = turning.clone();
    again.sort_by_key(|kind| *kind != FaultKind::Halves);
    let turns = turning
        .into_iter()
        .chain(again.into_iter().cycle().take(count))
        .take(count - last.len())
        .chain(last);
    let mut faults = Vec::new();
    let mut earlier = BTreeMap::<FaultKind, usize>::new();
    for (place, kind) in turns.enumerate() {
        let from = timing.calm_ms + place as u64 * (timing.fault_ms + timing.gap_ms);
        let turn = earlier.entry(kind).or_default();
        let group = faults.len() as u64 + 1;
        let mut rng =
            Xoshiro256PlusPlus::seed_from_u64(seed ^ group.wrapping_mul(0x2545_f491_4f6c_dd1d));
        let steps = kind.steps(*turn, from, from + timing.fault_ms, &mut rng);
        // All steps of a fault choose the same nodes.
        let choice = rng.random();
        let leader = nodes[rng.random_range(0..nodes.len())];
        for (target, at_ms, until_ms) in steps {
            let id = faults.len() as u64 + 1;
            let action = target.choose(choice, &nodes, leader);
            let kind = kind.to_string();
            faults.push(Fault { id, group, kind, at_ms, until_ms, leader: Some(leader), action });
        }
        *turn += 1;
    }
    faults
}

/// The parts of a run: calm, fault, gap, fault, …, rest.
#[derive(Clone, Copy, Debug)]
struct Timing {
    calm_ms: u64,
    fault_ms: u64,
    gap_ms: u64,
}

impl Timing {
    /// Divides a run. 20 s with two faults are 2.5 s calm, 4.5 s fault, 3 s gap, 4.5 s fault and
    /// 5.5 s rest.
    fn of(seconds: u64, faults: usize) -> Self {
        let length = seconds * 1_000;
        let beyond = (length - SECONDS_MIN * 1_000).min(12_000);
        let calm_ms = 800 + beyond * 1_700 / 12_000;
        let rest_ms = 1_800 + beyond * 3_700 / 12_000;
        let middle = length - calm_ms - rest_ms;
        // A gap is two thirds of a fault, and there is one gap fewer than faults.
        let fault_ms = 3 * middle / (5 * faults as u64 - 2);
        Self { calm_ms, fault_ms, gap_ms: fault_ms * 2 / 3 }
    }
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
