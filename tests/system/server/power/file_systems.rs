//! Shuts down real file systems under running nodes, just before each kind of sync.
//!
//! The kernel decides what survives, so this test does not depend on our model of a disk. A cluster
//! of one node shows what that node has kept. In a cluster of three, all nodes lose their power
//! together. Followers may then truncate their logs or receive snapshots, which is not counted.

use std::process::Command;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use quorate_referee::internals::systems::{FileSystem, NodeDisk, missing_program};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use test_support::nodes::Nodes;
use test_support::skipped;

use super::recorder::{Coverage, Recorder, SyncKind, Trigger};
use super::workload::Workload;
use super::{
    WITHOUT_REAL_SYNCS, assert_detects_damage, enter_own_mounts, keep_evidence, run, seeds,
    unstarted_nodes,
};

/// Maximum bytes written in one round. The power then fails even if no matching sync was reached.
const ROUND_BYTES_MAX: usize = 64 << 20;
/// The time that the other nodes get to reach their syncs once one node is blocked.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(1);

/// The power failures of one cluster, in order. Each comes after a random number of matching syncs.
const ROUNDS: [Round; 14] = [
    Round::before(|kind| !kind.is_recovery || kind.file.ends_with("db"), 12),
    Round::before(SyncKind::is_checkpoint, 12),
    Round::before(|kind| kind.is_recovery, 12),
    Round::before(|kind| kind.is_checkpoint() && kind.reuses_segment, 8),
    Round::before(SyncKind::is_snapshot, 8),
    Round::before(|kind| kind.is_recovery && kind.file.contains('/'), 10),
    Round::before(|kind| !kind.is_recovery && kind.file == "raft/journal", 20),
    Round::before(|kind| kind.is_snapshot() && kind.reuses_segment, 3),
    Round { leaves_one_out: true, ..Round::before(|kind| kind.purges, 1) },
    Round::before(|kind| kind.is_recovery && kind.file.ends_with("db"), 5),
    Round { leaves_one_out: true, ..Round::before(|kind| kind.purges, 1) },
    // The node that was left out may now need a snapshot.
    Round::before(SyncKind::is_snapshot, 4),
    Round::before(|kind| kind.is_checkpoint() && kind.reuses_segment, 8),
    Round::before(|kind| !kind.file.ends_with("db") && kind.file != "raft/journal", 12),
];

struct Round {
    matches: fn(&SyncKind) -> bool,
    /// The power fails before one of the first `among` matching syncs.
    among: usize,
    /// True if the last node of three is not started, so that it falls behind.
    leaves_one_out: bool,
}

impl Round {
    const fn before(matches: fn(&SyncKind) -> bool, among: usize) -> Self {
        Self { matches, among, leaves_one_out: false }
    }
}

/// Nodes with a disk each. The fields are dropped in this order, so no node outlives its disk.
struct Cluster {
    recorders: Vec<Recorder>,
    disks: Vec<NodeDisk>,
    nodes: Nodes,
    workload: Workload,
    acknowledged: u64,
}

impl Cluster {
    fn new(seed: u64, file_system: FileSystem, flags: &[&str]) -> Self {
        let count = if seed.is_multiple_of(3) { 3 } else { 1 };
        let nodes = unstarted_nodes(count, flags);
        Self {
            recorders: (0..count).map(|_| Recorder::new()).collect(),
            disks: (0..count)
                .map(|at| NodeDisk::with_file_system(&nodes.data(at), file_system).unwrap())
                .collect(),
            nodes,
            workload: Workload::new(seed),
            acknowledged: 0,
        }
    }

    /// Starts the first `count` nodes, checks their data, and writes until the power fails.
    fn run_round(
        &mut self,
        count: usize,
        trigger: Trigger,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        self.start(count, Some(trigger))?;
        let Self { recorders, nodes, workload, acknowledged, .. } = self;
        let recorders = &recorders[..count];
        let blocked = || recorders.iter().filter_map(Recorder::blocked);
        let ports = (0..count).map(|at| nodes.http_port(at)).collect::<Vec<_>>();
        // Batch numbers must be consecutive, so write only if the last stored batch is known.
        let bytes_max = if blocked().count() == 0 { ROUND_BYTES_MAX } else { 0 };
        *acknowledged = thread::scope(|scope| {
            let writer = scope.spawn(|| workload.write(&ports, *acknowledged, bytes_max, |_| {}));
            wait_until(Duration::MAX, || blocked().count() > 0 || writer.is_finished());
            wait_until(STRAGGLER_TIMEOUT, || blocked().count() == count);
            let ended = (0..count).find(|at| nodes.has_ended(*at));
            nodes.kill_all();
            match ended {
                Some(at) => {
                    Err(format!("server {} has exited: {}", at + 1, nodes.last_log_line(at)))
                }
                None => Ok(writer.join().unwrap()),
            }
        })?;

        blocked().for_each(|kind| coverage.add(kind));
        self.disks.iter().for_each(|disk| disk.fail_power().unwrap());
        Ok(())
    }

    /// Starts the first `count` nodes, and checks the data of each, unless one is blocked first.
    fn start(&mut self, count: usize, trigger: Option<Trigger>) -> Result<(), String> {
        let recorders = &self.recorders[..count];
        for (at, recorder) in recorders.iter().enumerate() {
            recorder.start_until(&mut self.nodes, at, trigger);
        }
        let is_blocked = || recorders.iter().any(|recorder| recorder.blocked().is_some());
        for at in 0..count {
            let last = self.workload.check(&mut self.nodes, at, self.acknowledged, is_blocked)?;
            self.acknowledged = last.unwrap_or(self.acknowledged);
        }
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.nodes.kill_all();
    }
}

fn wait_until(timeout: Duration, is_done: impl Fn() -> bool) {
    let began = Instant::now();
    while !is_done() && began.elapsed() < timeout {
        sleep(Duration::from_millis(2));
    }
}

fn run_seed(
    seed: u64,
    file_system: FileSystem,
    flags: &[&str],
    coverage: &mut Coverage,
) -> Result<(), String> {
    let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut cluster = Cluster::new(seed, file_system, flags);
    let size = cluster.disks.len();
    let mut run_rounds = || {
        for (number, round) in (1..).zip(ROUNDS) {
            let count = if round.leaves_one_out { size / 2 + 1 } else { size };
            let trigger =
                Trigger { matches: round.matches, skips: random.random_range(0..round.among) };
            cluster
                .run_round(count, trigger, coverage)
                .map_err(|failure| format!("round {number}: {failure}"))?;
        }
        cluster.start(size, None)
    };
    run_rounds().map_err(|failure| {
        cluster.nodes.kill_all();
        let directory = cluster.nodes.dir.path().join(".");
        keep_evidence(&format!("seed {seed}, {failure}"), |kept| {
            run(Command::new("cp").arg("--recursive").arg(directory).arg(kept));
        })
    })
}

fn check_a_hundred_power_failures(file_system: FileSystem) {
    if !enter_own_mounts() {
        return;
    }
    let mut coverage = Coverage::default();
    let clusters = 100_usize.div_ceil(ROUNDS.len());
    for seed in seeds().take(clusters) {
        run_seed(seed, file_system, &[], &mut coverage)
            .unwrap_or_else(|failure| panic!("{failure}"));
    }
    println!(
        "{} power failures of whole clusters on {file_system:?}; by node:\n{coverage}",
        clusters * ROUNDS.len()
    );
    coverage.assert_each_reached(5);
}

#[test]
#[ignore = "long: a hundred power failures"]
fn nodes_have_all_that_they_acknowledged_after_power_failures_on_ext4() {
    check_a_hundred_power_failures(FileSystem::Ext4);
}

#[test]
#[ignore = "long: a hundred power failures"]
fn nodes_have_all_that_they_acknowledged_after_power_failures_on_xfs() {
    match missing_program(&[("mkfs.xfs", "xfsprogs")]) {
        Some(reason) => skipped(&reason),
        None => check_a_hundred_power_failures(FileSystem::Xfs),
    }
}

#[test]
#[ignore = "long: power failures until one does damage"]
fn without_real_syncs_a_power_failure_on_ext4_does_damage() {
    if enter_own_mounts() {
        assert_detects_damage(|seed| {
            run_seed(seed, FileSystem::Ext4, WITHOUT_REAL_SYNCS, &mut Coverage::default())
        });
    }
}
