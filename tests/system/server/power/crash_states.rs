//! Restarts a node from states that a power failure may leave.
//!
//! Each round records one incarnation of a node: its recovery, its writes and its stop. The node is
//! then started from many crash states of that recording. One of them begins the next round, so the
//! files go through many crashes, and crashes also hit the recovery from earlier ones.
//!
//! Crashes come just before a sync. A crash at any earlier instant leaves one of the same states.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use test_support::nodes::Nodes;

use super::disk_model::{DiskModel, Survival};
use super::recorder::{Coverage, Event, Recorder, SyncKind};
use super::workload::Workload;
use super::{
    WITHOUT_REAL_SYNCS, assert_detects_damage, enter_own_mounts, keep_evidence, run, seeds,
    unstarted_nodes,
};

/// The size of the node's disk, which is so small that the log is purged in every round.
const DISK_SIZE: &str = "200M";
const ROUNDS: usize = 10;
const BYTES_PER_ROUND: usize = 16 << 20;
const STATES_PER_ROUND: usize = 20;

/// The files of a node at some instant, and what the node has acknowledged until then.
#[derive(Clone, Default)]
struct NodeState {
    disk: DiskModel,
    acknowledged: u64,
}

impl NodeState {
    fn apply(&mut self, event: &Event) {
        match event {
            Event::Acknowledged(batch) => self.acknowledged = *batch,
            _ => self.disk.apply(event),
        }
    }

    fn after(&self, events: &[Event]) -> Self {
        let mut state = self.clone();
        events.iter().for_each(|event| state.apply(event));
        state
    }
}

/// A node with an in-memory disk, whose files are replaced before each start.
struct TestNode {
    nodes: Nodes,
    recorder: Recorder,
    workload: Workload,
    random: Xoshiro256PlusPlus,
}

impl TestNode {
    fn new(seed: u64, flags: &[&str]) -> Self {
        let nodes = unstarted_nodes(1, flags);
        let size = format!("size={DISK_SIZE}");
        run(Command::new("mount").args(["-t", "tmpfs", "-o", &size, "none"]).arg(nodes.dir.path()));
        Self {
            recorder: Recorder::new(),
            nodes,
            workload: Workload::new(seed),
            random: Xoshiro256PlusPlus::seed_from_u64(seed),
        }
    }

    /// Records one incarnation, and checks crash states of it. Returns one of those states.
    fn run_round(
        &mut self,
        mut state: NodeState,
        coverage: &mut Coverage,
    ) -> Result<NodeState, String> {
        let events = self.record(&state, BYTES_PER_ROUND)?;
        let crashes = self.choose_crashes(&events);
        let mut next = None;
        for (at, event) in events.iter().enumerate() {
            if let Event::Sync { kind, .. } = event {
                for number in (0..crashes.len()).filter(|number| crashes[*number] == at) {
                    let survival = Survival::draw(&mut self.random);
                    let seed = self.random.random();
                    self.check(&state, survival, seed)
                        .map_err(|failure| format!("before {kind:?}, {failure}"))?;
                    coverage.add(kind.clone());
                    if number == 0 {
                        next = Some(self.crash(&state, survival, seed));
                    }
                }
            }
            state.apply(event);
        }
        Ok(next.expect("there is a first crash"))
    }

    /// Starts the node on these files, writes `bytes` bytes to it, and stops it.
    fn record(&mut self, state: &NodeState, bytes: usize) -> Result<Vec<Event>, String> {
        self.replace_files(&state.disk, Survival::Everything, 0);
        self.recorder.start(&mut self.nodes, 0);
        let last = self.workload.check(&mut self.nodes, 0, state.acknowledged, || false)?.unwrap();
        // A batch that a client has read must not disappear either.
        self.recorder.note_acknowledged(last);
        let ports = [self.nodes.http_port(0)];
        let written = self
            .workload
            .write(&ports, last, bytes, |batch| self.recorder.note_acknowledged(batch));
        assert!(written > last && self.nodes.end(0).success(), "{}", self.nodes.log(0));

        let events = self.recorder.take_events();
        let modelled = state.after(&events).disk;
        let real = self.read_files();
        let differences = modelled.differences(&real);
        assert!(
            differences.is_empty(),
            "the recording does not explain the content of {differences:?}"
        );
        Ok(events)
    }

    /// Returns the positions of the syncs before which the node crashes. The kind of sync is drawn
    /// first, because most syncs are of the journal, and the rare ones matter more.
    fn choose_crashes(&mut self, events: &[Event]) -> Vec<usize> {
        let mut by_kind = BTreeMap::<&SyncKind, Vec<usize>>::new();
        for (at, event) in events.iter().enumerate() {
            if let Event::Sync { kind, .. } = event {
                by_kind.entry(kind).or_default().push(at);
            }
        }
        let kinds = Vec::from_iter(by_kind);
        let weight = |(kind, _): &(&SyncKind, _)| if kind.file.ends_with("/db") { 4 } else { 1 };
        let choose = |_| {
            let (_, syncs) = kinds.choose_weighted(&mut self.random, weight).unwrap();
            syncs[self.random.random_range(0..syncs.len())]
        };
        (0..STATES_PER_ROUND).map(choose).collect()
    }

    /// Starts the node from one crash state, and checks its data.
    fn check(&mut self, state: &NodeState, survival: Survival, seed: u64) -> Result<(), String> {
        self.replace_files(&state.disk, survival, seed);
        self.nodes.restart(0);
        let checked = self.workload.check(&mut self.nodes, 0, state.acknowledged, || false);
        self.nodes.kill(0);
        checked.map(drop).map_err(|failure| {
            let failure = format!("after a crash that kept {survival:?}: {failure}");
            keep_evidence(&failure, |kept| state.disk.write_crash_state(kept, survival, seed))
        })
    }

    /// Returns the state after a crash.
    fn crash(&self, state: &NodeState, survival: Survival, seed: u64) -> NodeState {
        if survival == Survival::Everything {
            // Only the process was killed, so the next power failure can still lose these writes.
            return state.clone();
        }
        self.replace_files(&state.disk, survival, seed);
        NodeState { disk: self.read_files(), acknowledged: state.acknowledged }
    }

    fn read_files(&self) -> DiskModel {
        DiskModel::read(self.nodes.dir.path(), &self.nodes.data(0))
    }

    fn replace_files(&self, disk: &DiskModel, survival: Survival, seed: u64) {
        if self.nodes.data(0).exists() {
            fs::remove_dir_all(self.nodes.data(0)).unwrap();
        }
        disk.write_crash_state(self.nodes.dir.path(), survival, seed);
    }

    /// Starts the node on these files, and simulates a power failure right after it has
    /// acknowledged a batch.
    fn check_first_acknowledgement(&mut self, state: &NodeState) -> Result<(), String> {
        let events = self.record(state, 1)?;
        let acknowledged =
            events.iter().rposition(|event| matches!(event, Event::Acknowledged(_))).unwrap();
        let state = state.after(&events[..=acknowledged]);
        [Survival::Nothing, Survival::Metadata]
            .into_iter()
            .try_for_each(|survival| self.check(&state, survival, 0))
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        // The unmount is lazy, because the node may still be running after a failure.
        let _ = Command::new("umount").arg("--lazy").arg(self.nodes.dir.path()).status();
    }
}

fn run_seed(seed: u64, flags: &[&str], coverage: &mut Coverage) -> Result<(), String> {
    let mut node = TestNode::new(seed, flags);
    let mut state = NodeState::default();
    for round in 1..=ROUNDS {
        state = node
            .run_round(state, coverage)
            .map_err(|failure| format!("seed {seed}, round {round}: {failure}"))?;
    }
    Ok(())
}

#[test]
fn the_first_write_of_a_new_node_survives_a_power_failure() {
    if enter_own_mounts() {
        TestNode::new(1, &[]).check_first_acknowledgement(&NodeState::default()).unwrap();
    }
}

/// A kill leaves files that look complete to the next process, although they are not durable.
#[test]
#[ignore = "long: several restarts for each sync of a start"]
fn a_power_failure_or_a_kill_before_any_sync_of_the_first_two_starts_loses_nothing() {
    if !enter_own_mounts() {
        return;
    }
    let mut node = TestNode::new(1, &[]);
    let mut state = NodeState::default();
    let mut syncs = 0;
    for _ in 0..2 {
        for event in node.record(&state, 1).unwrap() {
            if let Event::Sync { kind, .. } = &event {
                let survivals =
                    [Survival::Nothing, Survival::Metadata, Survival::draw(&mut node.random)];
                let checked = survivals
                    .into_iter()
                    .try_for_each(|survival| node.check(&state, survival, syncs));
                let checked = checked.and_then(|()| node.check_first_acknowledgement(&state));
                checked.unwrap_or_else(|failure| panic!("before {kind:?}, {failure}"));
                syncs += 1;
            }
            state.apply(&event);
        }
    }
    println!("crashed and killed before each of {syncs} syncs");
}

/// Runs either the even or the odd seeds, so that two tests share the work.
fn check_a_thousand_crash_states(remainder: u64) {
    if !enter_own_mounts() {
        return;
    }
    let mut coverage = Coverage::default();
    for seed in
        seeds().filter(|seed| seed % 2 == remainder).take(1_000 / (ROUNDS * STATES_PER_ROUND))
    {
        run_seed(seed, &[], &mut coverage).unwrap_or_else(|failure| panic!("{failure}"));
    }
    println!("crash states:\n{coverage}");
    coverage.assert_each_reached(10);
}

#[test]
#[ignore = "long: a thousand restarts"]
fn a_node_has_all_that_it_acknowledged_in_the_crash_states_of_odd_seeds() {
    check_a_thousand_crash_states(1);
}

#[test]
#[ignore = "long: a thousand restarts"]
fn a_node_has_all_that_it_acknowledged_in_the_crash_states_of_even_seeds() {
    check_a_thousand_crash_states(0);
}

#[test]
#[ignore = "long: restarts until one fails"]
fn without_real_syncs_a_crash_state_is_damaged() {
    if enter_own_mounts() {
        assert_detects_damage(|seed| run_seed(seed, WITHOUT_REAL_SYNCS, &mut Coverage::default()));
    }
}
