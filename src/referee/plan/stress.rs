//! The schedule `--faults stress`, which looks for bugs in a consensus protocol.
//!
//! Most of those bugs need a change of leader while requests are in flight, so the schedule causes
//! as many changes as it can. One long partition comes first, to test liveness before any follower
//! has a backlog. Rounds of short faults follow, with delayed messages throughout.
//!
//! Each short partition is aimed at the latest leader, and begins when the previous one ends. A
//! leader therefore stays in the minority until it has been replaced, and its successor is
//! partitioned within about a second. That works for short and long election timeouts alike.
//!
//! A *round* has these parts, of which the last two consist of faults of about a second:
//!
//! 1. A calm period. If the system supports it, a kill of all nodes and a second calm follow.
//! 2. Five faults that each take the leader away from the majority.
//! 3. Three partitions whose sides overlap, so that several candidates compete.

use std::ops::Range;

use quorate_api::NodeId;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use super::fault_plan::{FaultPlan, PlanError};
use crate::shared::faults::actions::{Delay, FaultAction};
use crate::shared::faults::kinds::FaultKind;
use crate::shared::faults::schedule::Fault;
use crate::shared::faults::target::Candidates;

const NODES_MIN: usize = 3;
const DEFAULT_SECONDS: u64 = 90;
/// The time in which the cluster can elect a leader between two series of faults.
const CALM_MS: u64 = 2_000;
/// The minimum length of the first partition.
const LONG_PARTITION_MS_MIN: u64 = 5_000;
/// The time without faults at the end, in which the cluster recovers.
const REST_MS: u64 = 5_000;
/// The length of a short fault.
const SHORT_FAULT_MS: Range<u64> = 600..1_600;
/// The time from killing all nodes to restarting them.
const KILLED_MS: u64 = 200;
/// Leader partitions in a row. Together they outlast an election timeout of 2 to 4 s.
const LEADER_PARTITIONS: usize = 5;
/// Partitions in a row in which several nodes reach a majority, so that candidates compete.
const OVERLAPPING_PARTITIONS: usize = 3;
/// The longest time that a round takes.
const ROUND_MS_MAX: u64 = (LEADER_PARTITIONS + OVERLAPPING_PARTITIONS) as u64 * SHORT_FAULT_MS.end
    + 2 * CALM_MS
    + KILLED_MS;
/// The message delay of each round. Short delays let more requests through, and long ones widen
/// the races.
const DELAYS_MS: [u32; 3] = [20, 100, 50];
/// The node that stands for the leader until a fault is aimed at the real one.
const LEADER: NodeId = 1;

impl FaultPlan {
    /// Plans one partition of at least `long_ms`, and then short faults for the rest of the run,
    /// which lasts 90 s by default. Kinds for which `is_supported` returns false are left out.
    ///
    /// # Errors
    ///
    /// Returns an error if there are too few nodes, or too few seconds for one round of faults.
    pub fn stress(
        seconds: Option<u64>,
        nodes: usize,
        seed: u64,
        long_ms: u64,
        is_supported: &dyn Fn(FaultKind) -> bool,
    ) -> Result<Self, PlanError> {
        if nodes < NODES_MIN {
            return Err(PlanError::TooFewNodesForStress { nodes_min: NODES_MIN });
        }

        let long_ms = long_ms.max(LONG_PARTITION_MS_MIN);
        let seconds_min = (2 * CALM_MS + long_ms + ROUND_MS_MAX + REST_MS).div_ceil(1_000);
        let seconds = seconds.unwrap_or(DEFAULT_SECONDS.max(seconds_min));
        if seconds < seconds_min {
            return Err(PlanError::TooShortForStress { seconds_min });
        }

        let length_ms = seconds * 1_000;
        let all: Vec<NodeId> = (1..=nodes as NodeId).collect();
        let mut planner = StressPlanner {
            nodes: Candidates { shuffled: all.clone(), all, minority: (nodes - 1) / 2, seed },
            is_supported,
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
            now_ms: CALM_MS,
            end_ms: length_ms - REST_MS,
            faults: Vec::new(),
        };

        planner.append_fault(FaultKind::Halves, long_ms);
        planner.now_ms += CALM_MS;

        // The last round may be incomplete, because `add_fault` drops the faults that end too late.
        let mut round = 0;
        while planner.now_ms + SHORT_FAULT_MS.end < planner.end_ms {
            planner.add_round(round);
            round += 1;
        }
        Ok(Self { seed, nodes, length_ms, faults: planner.faults, deployment: None })
    }
}

/// A plan under construction, which grows from the start of the run to its end.
struct StressPlanner<'a> {
    nodes: Candidates,
    is_supported: &'a dyn Fn(FaultKind) -> bool,
    rng: Xoshiro256PlusPlus,
    /// The time at which the next fault begins.
    now_ms: u64,
    /// No fault lasts beyond this time.
    end_ms: u64,
    faults: Vec<Fault>,
}

impl StressPlanner<'_> {
    /// Adds one round, whose parts the module documentation lists. Rounds are numbered from 0.
    fn add_round(&mut self, round: usize) {
        let began_ms = self.now_ms;

        // A kill or a partition should find a working leader, with delayed messages in flight.
        self.now_ms += CALM_MS;
        if (self.is_supported)(FaultKind::KillAll) {
            self.append_fault(FaultKind::KillAll, KILLED_MS);
            self.now_ms += CALM_MS;
        }

        // The leader keeps a minority of followers in even rounds, and is alone in odd rounds.
        if round.is_multiple_of(2) {
            self.append_short_faults(FaultKind::Halves, LEADER_PARTITIONS);
        } else {
            self.append_short_faults(FaultKind::Pause, 1);
            self.append_short_faults(FaultKind::IsolateLeader, LEADER_PARTITIONS - 1);
        }

        let has_ring = self.nodes.all.len() >= FaultKind::Ring.spec().least_nodes;
        let overlapping = if has_ring { FaultKind::Ring } else { FaultKind::Bridge };
        self.append_short_faults(overlapping, OVERLAPPING_PARTITIONS);

        // The delay covers the whole round, whose end is known only now.
        let delay = Delay { links: self.nodes.all_links(), ms: DELAYS_MS[round % DELAYS_MS.len()] };
        self.add_fault(FaultKind::Delay, delay.into(), began_ms..self.now_ms.min(self.end_ms));
    }

    fn append_short_faults(&mut self, kind: FaultKind, count: usize) {
        for _ in 0..count {
            let length_ms = self.rng.random_range(SHORT_FAULT_MS);
            self.append_fault(kind, length_ms);
        }
    }

    /// Adds a fault that begins at `now_ms`, and advances `now_ms` to its end.
    fn append_fault(&mut self, kind: FaultKind, length_ms: u64) {
        let times = self.now_ms..self.now_ms + length_ms;
        let action = if kind == FaultKind::Halves {
            // A leader always keeps the same followers. Otherwise its heartbeats would reset the
            // election timers of one node after another.
            self.nodes.separate(&self.nodes.all[..self.nodes.minority])
        } else {
            // The kinds that this schedule uses have a single step.
            let steps = kind.steps(0, times.start, times.end, &mut self.rng);
            steps[0].target.choose(self.rng.random(), &self.nodes.all, LEADER)
        };

        self.now_ms = times.end;
        self.add_fault(kind, action, times);
    }

    /// Adds a fault, unless it would end too late or the system does not support it.
    fn add_fault(&mut self, kind: FaultKind, action: FaultAction, times: Range<u64>) {
        if times.end > self.end_ms || !(self.is_supported)(kind) {
            return;
        }

        // Each fault is a group of its own, so that the leader is looked up again for it.
        let id = self.faults.len() as u64 + 1;
        self.faults.push(Fault {
            id,
            group: id,
            kind: kind.to_string(),
            at_ms: times.start,
            until_ms: Some(times.end),
            leader: Some(LEADER),
            action,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_long_partition_is_followed_by_many_short_partitions_of_the_leader() {
        for nodes in 3..=7 {
            let plan = FaultPlan::stress(None, nodes, nodes as u64, 12_000, &|_| true).unwrap();
            let deposes = |fault: &&Fault| {
                let lost_peers = fault
                    .action
                    .partition()
                    .iter()
                    .filter(|(from, _)| Some(*from) == fault.leader)
                    .count();
                (nodes - lost_peers) * 2 <= nodes
            };
            let lengths = plan
                .faults
                .iter()
                .filter(deposes)
                .map(|fault| fault.until_ms.unwrap() - fault.at_ms);
            let lengths: Vec<u64> = lengths.collect();
            assert_eq!(lengths[0], 12_000);
            assert!(
                lengths.len() > 20 && lengths[1..].iter().all(|ms| SHORT_FAULT_MS.contains(ms)),
                "{lengths:?}"
            );
            assert!(
                plan.faults[1..].iter().all(|fault| fault.at_ms > plan.faults[0].until_ms.unwrap())
            );
            assert!(
                plan.faults.iter().all(|fault| fault.until_ms.unwrap() + REST_MS <= plan.length_ms)
            );
        }
    }

    #[test]
    fn only_nodes_that_can_restart_are_killed() {
        for can_restart in [true, false] {
            let plan =
                FaultPlan::stress(None, 5, 1, 0, &|kind| can_restart || kind != FaultKind::KillAll)
                    .unwrap();
            assert_eq!(plan.faults.iter().any(|fault| fault.kind == "kill-all"), can_restart);
        }
    }

    #[test]
    fn the_error_for_a_short_run_names_a_length_that_works() {
        let plan = |seconds| FaultPlan::stress(Some(seconds), 5, 1, 12_000, &|_| true);
        assert!(plan(20).unwrap_err().to_string().contains("at least 38 s"));
        assert!(plan(38).is_ok());
    }
}
