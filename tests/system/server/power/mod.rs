//! Tests power failures with real nodes and real sled, at production data sizes. After each
//! failure, the node must restart with every write that it acknowledged.
//!
//! - [`workload`]: writes at full speed, and checks which writes survived
//! - [`recorder`]: records a node's writes and syncs, and blocks it just before a sync
//! - [`disk_model`]: the states in which a power failure may leave the recorded files
//! - [`crash_states`]: restarts nodes from such states
//! - [`file_systems`]: shuts down real ext4 and XFS under running nodes
//! - [`sled_order`]: sled alone keeps a prefix of its changes, as the simulation assumes
//! - [`sled_threads`]: slow syncs never occupy all of sled's threads
//!
//! `QUORATE_PROGRAM` names another build to test, such as the static one of a release.
//! `QUORATE_FIRST_SEED` chooses the workloads and crashes. The threads of sled follow no seed, so a
//! failure may not repeat. A failing test therefore keeps a copy of the node's files.

mod crash_states;
mod disk_model;
mod file_systems;
mod recorder;
mod sled_order;
mod sled_threads;
mod workload;

use std::path::{Path, PathBuf};
use std::time::Instant;

use test_support::nodes::{Nodes, free_port, quorate_path};
use test_support::temporary;

use self::recorder::{Event, Recorder};
use self::workload::Workload;
use super::mounts::{enter_own_mounts, run};

/// The flags of a node in which sled's `sync_file_range` is not replaced, as in release 0.2.0.
const WITHOUT_REAL_SYNCS: &[&str] = &["--inject-bug", "range-syncs"];
/// The number of seeds within which each test must detect that injected bug. The tests of correct
/// nodes run at least twice as many.
const DETECTION_SEEDS: usize = 4;
const EVIDENCE_IS_IN: &str = "the files are in ";

/// Returns the program under test.
fn program() -> PathBuf {
    std::env::var_os("QUORATE_PROGRAM").unwrap_or(quorate_path().into()).into()
}

/// Returns nodes of the program under test that are not started yet.
fn unstarted_nodes(count: usize, flags: &[&str]) -> Nodes {
    let ports = (0..count).map(|_| (free_port(), free_port())).collect();
    let mut nodes = Nodes::unstarted("127.0.0.1", ports, flags);
    nodes.program = program();
    if count == 1 {
        // A node without peers need not wait for them.
        nodes.extra.extend(["--election-timeout-ms", "100"].map(str::to_owned));
    }
    nodes
}

/// Returns the seeds from `QUORATE_FIRST_SEED` on, or from 1.
fn seeds() -> impl Iterator<Item = u64> {
    std::env::var("QUORATE_FIRST_SEED")
        .map_or(1, |seed| seed.parse().expect("QUORATE_FIRST_SEED is a number"))..
}

/// Copies the files of a failure to a permanent directory, and appends its path to the message.
fn keep_evidence(failure: &str, copy_to: impl FnOnce(&Path)) -> String {
    let kept = temporary().keep();
    copy_to(&kept);
    format!("{failure}\n{EVIDENCE_IS_IN}{}", kept.display())
}

/// Checks that one of the first seeds fails because a node detects damaged data. Other
/// failures do not count: sled may panic on damaged data, but a panic could also have another
/// cause.
fn assert_detects_damage(mut run_seed: impl FnMut(u64) -> Result<(), String>) {
    let began = Instant::now();
    for seed in seeds().take(DETECTION_SEEDS) {
        let Err(failure) = run_seed(seed) else { continue };
        println!("detected after {:.1} s: {failure}", began.elapsed().as_secs_f64());
        if let Some((_, kept)) = failure.rsplit_once(EVIDENCE_IS_IN) {
            std::fs::remove_dir_all(kept).unwrap();
        }
        if failure.contains("is damaged") {
            return;
        }
    }
    panic!("no node has found its data damaged");
}

/// Checks that the program's replacements for `sync_file_range` and `rename` take effect, which
/// depends on how the program is linked.
pub fn assert_syncs_are_real(program: &Path) {
    check_syncs(program, &[]).unwrap();
}

/// Records a node that writes a megabyte and a snapshot, and then recovers from them.
fn check_syncs(program: &Path, flags: &[&str]) -> Result<(), String> {
    let mut nodes = unstarted_nodes(1, flags);
    nodes.program = program.to_owned();
    let recorder = Recorder::new();
    let mut record = |bytes| {
        recorder.start(&mut nodes, 0);
        nodes.wait_ready(0);
        Workload::new(1).write(&[nodes.http_port(0)], 0, bytes, |_| {});
        assert!(nodes.end(0).success());
        recorder.take_events()
    };

    let events = record(1 << 20);
    let syncs =
        events.iter().filter(|event| matches!(event, Event::Sync { is_by_sled: true, .. })).count();
    let writes = events
        .iter()
        .filter(|event| matches!(event, Event::Write { is_by_sled: true, .. }))
        .count();
    assert!(writes > 5, "sled's threads made only {writes} writes");
    if syncs < writes {
        return Err(format!("sled's threads made {writes} writes, but only {syncs} syncs"));
    }

    let events = record(0);
    for database in [Path::new("1/raft"), Path::new("1/snap")] {
        let mut changes = events
            .iter()
            .filter(|event| event.path().is_some_and(|path| path.starts_with(database)));
        changes.find(|event| {
            matches!(
                event,
                Event::Rename { from, .. } if from.extension().unwrap() == "generating"
            )
        });
        if !matches!(changes.next(), Some(Event::Sync { path, .. }) if path == database) {
            return Err(format!(
                "sled went on before the name of its index in {} was durable",
                database.display()
            ));
        }
    }
    Ok(())
}

#[test]
fn sled_makes_its_writes_and_its_index_durable_before_it_continues() {
    assert_syncs_are_real(&program());
    let failure = check_syncs(Path::new(quorate_path()), WITHOUT_REAL_SYNCS).unwrap_err();
    assert!(failure.contains("but only"), "{failure}");
}
