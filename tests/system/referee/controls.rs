//! Controls: systems with one injected bug each, which a whole run of the referee has to detect.
//!
//! `tests/system/simulation/injected_bugs.rs` does the same for the injected bugs of the server, in
//! much less time. This file has one control with real processes, and the controls that the
//! simulation lacks. Run them with `.ci/long controls`.

use quorate_referee::Verdict;
use test_support::temporary;

use crate::comparison::{Run, compare_in_child, shown};

/// Checks that this guarantee applies and is violated.
async fn assert_detects(run: Run, id: &str) {
    let (findings, _) = run.checked().await;
    let found = &findings[0];
    let is_violated = found
        .guarantees
        .iter()
        .any(|p| p.id == id.parse().unwrap() && p.guaranteed && p.verdict == Verdict::Violated);
    assert!(is_violated, "{}", shown(found));
    assert_eq!(found.verdict, Verdict::Violated);
}

fn run(system: &'static [&'static str], faults: &'static str, seed: u64) -> Run {
    Run { systems: system, nodes: 3, seconds: 10, faults, seed }
}

/// This control always runs, so that CI fails if the referee stops detecting violations.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cp_that_reads_locally_is_detected() {
    assert_detects(run(&["cp-local-reads"], "halves", 3), "linearizable-names").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a whole comparison"]
async fn cp_with_broken_fencing_tokens_is_detected() {
    // The run must be long enough for a former owner to write. Ten seconds is not always enough.
    let long = Run { seconds: 20, ..run(&["cp-no-fencing"], "none", 11) };
    assert_detects(long, "stale-owners-fenced").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a whole comparison"]
async fn cp_that_ignores_guards_is_detected() {
    assert_detects(run(&["cp-ignores-guards"], "none", 1), "guards-hold").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: two whole comparisons"]
async fn cp_that_shows_a_part_of_a_transaction_is_detected() {
    assert_detects(run(&["cp-torn-lists"], "none", 1), "whole-reads").await;
    assert_detects(run(&["cp-split-transactions"], "none", 1), "whole-reads").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a whole comparison"]
async fn cp_whose_guards_forget_the_epoch_is_detected() {
    let long = Run { seconds: 30, ..run(&["cp-guards-without-epochs"], "pause", 1) };
    assert_detects(long, "checkpoints-advance").await;
}

#[test]
#[ignore = "long: a whole comparison"]
fn cp_that_applies_abandoned_attempts_is_detected() {
    // A pause shows nothing if the editor's call ends as unknown, so the run has several pauses.
    let out = temporary();
    let args = "--systems cp-ignores-epochs --faults pause --seconds-per-system 30 --seed 1";
    let (code, _, printed) = compare_in_child(out.path(), &Vec::from_iter(args.split(' ')));

    assert_eq!(code, Some(1), "{printed}");
    assert!(printed.contains("A write that is done stays done"), "{printed}");
    assert!(printed.contains("The run was not linearizable."), "{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a whole comparison"]
async fn caspaxos_whose_acceptors_forget_free_names_is_detected() {
    assert_detects(run(&["caspaxos-forgets-free"], "halves", 18), "linearizable-names").await;
}

#[test]
#[ignore = "long: a default run"]
fn a_node_whose_replicas_lag_by_a_few_milliseconds_is_detected() {
    let out = temporary();
    let system = "lagging=maelstrom:PYTHONPATH=examples/maelstrom python3 -B \
        tests/system/referee/lagging_node.py";
    let (code, _, printed) = compare_in_child(out.path(), &["--systems", system]);
    assert!(code == Some(1) && printed.contains("stale read"), "{printed}");
}
