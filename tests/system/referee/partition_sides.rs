//! Sides of a partition, and runs that prove nothing.

use std::time::Duration;

use quorate_referee::FailureCause::{NoResponse, Rejected};
use quorate_referee::FaultState::{Indeterminate, Installed, Skipped};
use quorate_referee::Side::{Majority, Minority, Stopped, Whole};
use quorate_referee::Verdict::{Holds, Unknown, Violated};
use quorate_referee::{Capabilities, EventKind, FinishedRun, RunSet, analyse, check_runs};
use serde_json::json;

use crate::analysis::{ap, cp, verdict};
use crate::history_builder::{
    CP, Log, PLAIN, between, join, members, register, taken, unregister, whereis,
};
use crate::report::{comparison, data_in, page_and_json};

// --- sides of a partition

#[test]
fn an_acknowledged_write_in_the_middle_of_a_minority_is_detected() {
    let history = |kind: EventKind| {
        let mut log = Log::default();
        log.partition(1_000.0, 9_000.0);
        log.call(0, 1, Minority, 2_000.0, register("x", "a", "1"), Some((4_000.0, kind)));
        log.ok(1, 3, Majority, 5_000.0, 5_005.0, register("y", "b", "2"));
        log
    };
    assert_eq!(verdict(&cp(history(EventKind::Fail)), "minority-refuses"), Holds);
    assert_eq!(verdict(&cp(history(EventKind::Info)), "minority-refuses"), Holds);
    assert_eq!(verdict(&cp(history(EventKind::Ok)), "minority-refuses"), Violated);
}

#[test]
fn a_write_acknowledged_after_the_heal_is_not_blamed_on_the_minority() {
    let mut log = Log::default();
    log.partition(1_000.0, 3_000.0);
    log.call(0, 1, Minority, 1_500.0, register("w", "a", "3"), Some((1_600.0, EventKind::Fail)));
    log.ok(0, 1, Minority, 2_500.0, 3_400.0, register("x", "a", "1"));
    assert_eq!(verdict(&cp(log), "minority-refuses"), Holds);
}

#[test]
fn a_majority_that_stalls_after_the_election_is_detected() {
    let history = |late: EventKind| {
        let mut log = Log::default();
        log.partition(1_000.0, 9_000.0);
        log.call(
            1,
            3,
            Majority,
            1_100.0,
            register("early", "b", "1"),
            Some((2_100.0, EventKind::Fail)),
        );
        log.call(1, 3, Majority, 5_000.0, register("y", "b", "2"), Some((5_900.0, late)));
        log
    };
    assert_eq!(verdict(&cp(history(EventKind::Ok)), "majority-goes-on"), Holds);
    assert_eq!(verdict(&cp(history(EventKind::Fail)), "majority-goes-on"), Violated);
}

#[test]
fn a_majoritys_progress_is_checked_by_its_nodes_not_by_the_number_of_rejections() {
    let history = |going_on: u64| {
        let mut log = Log::default();
        log.partition(1_000.0, 9_000.0);
        for node in 3..=5 {
            let (calls, kind) =
                if node < 3 + going_on { (1, EventKind::Ok) } else { (9, EventKind::Fail) };
            for call in 0..calls {
                let at = 5_000.0 + f64::from(call) * 100.0;
                let token = format!("{node}{call}");
                log.call(
                    node,
                    node,
                    Majority,
                    at,
                    register(&token, "b", &token),
                    Some((at + 50.0, kind)),
                );
            }
        }
        log
    };
    assert_eq!(verdict(&cp(history(2)), "majority-goes-on"), Holds);
    assert_eq!(verdict(&cp(history(1)), "majority-goes-on"), Violated);
}

#[test]
fn a_node_that_is_up_and_does_not_respond_breaks_availability_a_stopped_one_does_not() {
    let history = |side, at: f64| {
        let mut log = Log::default();
        log.partition(1_000.0, 9_000.0);
        log.fault("pause", 10_000.0, 12_000.0, Vec::new(), vec![2], Installed);
        log.ok(0, 1, Minority, 2_000.0, 2_001.0, register("x", "a", "1.1.0.1"));
        log.ok(0, 1, Minority, 2_010.0, 2_011.0, taken("x", "b", "a", "1.1.0.1"));
        log.call(
            1,
            2,
            side,
            at,
            register("y", "b", "2.2.0.1"),
            Some((at + 500.0, EventKind::Info)),
        );
        log
    };
    assert_eq!(verdict(&ap(history(Stopped, 10_500.0)), "all-answer"), Holds);
    let caught = ap(history(Majority, 9_900.0));
    assert_eq!(verdict(&caught, "all-answer"), Holds, "it was paused before it could respond");
    let silent = ap(history(Minority, 4_000.0));
    assert_eq!(verdict(&silent, "all-answer"), Violated);
}

#[test]
fn an_operation_that_timed_out_is_not_rejected_and_a_read_is_never_unknown() {
    let mut log = Log::default();
    log.partition(1_000.0, 5_000.0);
    for (process, (operation, kind, cause)) in (0..).zip([
        (whereis("x", None), EventKind::Fail, Rejected),
        (whereis("x", None), EventKind::Fail, NoResponse),
        (register("x", "a", "1"), EventKind::Fail, Rejected),
        (register("x", "b", "2"), EventKind::Fail, NoResponse),
        (register("x", "c", "3"), EventKind::Info, NoResponse),
    ]) {
        log.call(process, 1, Minority, 2_000.0, operation, Some((3_000.0, kind)));
        log.set_cause(cause);
    }
    let checked = check_runs(RunSet { runs: vec![log.run("cp", CP)], ..comparison() });
    assert_eq!(
        data_in(&page_and_json(&checked).0)["systems"][0]["availability"][2]["small_side"],
        json!({ "answered": 0, "refused": 2, "no_answer": 2, "unknown": 1 })
    );
}

#[test]
fn servers_disagree_about_members_only_while_their_views_keep_differing() {
    let mut log = Log::default();
    for round in 0..10 {
        let at = f64::from(round) * 250.0;
        // Node 2 lags by one view once, which a write between the two views can explain. Later it
        // lacks a member for four views, although both lists have the same length.
        let behind: &[&str] = match round {
            1 => &["a"],
            4..8 => &["a", "c"],
            _ => &["a", "b"],
        };
        log.full_view(1, at, &[], &[("g", &["a", "b"])]);
        log.full_view(2, at, &[], &[("g", behind)]);
    }
    let found = analyse(&log.run("ap", CP)).member_disagreements.expect("it has groups");
    assert_eq!(
        found.iter().map(|period| (period.from_ms, period.to_ms)).collect::<Vec<_>>(),
        [(1_001.0, 1_750.0)]
    );
}

// --- a run that checked nothing proves nothing

fn small_clean_run() -> Log {
    let mut log = Log::default();
    log.ok(0, 3, Whole, 0.0, 4.0, register("w", "a", "1"));
    log.ok(0, 3, Whole, 10.0, 14.0, unregister("w", "1"));
    log.ok(0, 3, Whole, 20.0, 24.0, join("g", "m", "3"));
    log.partition(1_000.0, 5_000.0);
    log.call(1, 1, Minority, 2_000.0, register("x", "a", "9"), Some((3_000.0, EventKind::Fail)));
    log.ok(0, 3, Majority, 4_000.0, 4_004.0, register("y", "b", "4"));
    log.ok(0, 3, Majority, 4_010.0, 4_014.0, join("g", "n", "5"));
    log.ok(0, 3, Majority, 4_020.0, 4_024.0, register("z", "b", "6"));
    log.ok(0, 3, Majority, 4_030.0, 4_034.0, unregister("z", "6"));
    log.ok(0, 3, Majority, 4_040.0, 4_044.0, taken("y", "c", "b", "4"));
    log.ok(0, 3, Majority, 4_050.0, 4_054.0, whereis("y", Some(("b", "4"))));
    for round in [6_000.0, 7_000.0] {
        for node in 1..=5 {
            log.full_view(node, round + node as f64, &[("y", "b", "4")], &[("g", &["m", "n"])]);
        }
    }
    log
}

fn required(log: Log, kinds: &[&str]) -> FinishedRun {
    let required = kinds.iter().map(|kind| kind.to_string()).collect();
    FinishedRun {
        required,
        capabilities: Capabilities { groups: false, ..PLAIN },
        ..log.run("cp", CP)
    }
}

#[test]
fn a_small_run_that_tests_everything_holds() {
    let found = analyse(&required(small_clean_run(), &["halves"]));
    assert_eq!(found.verdict, Holds, "{:#?}", found.guarantees);
}

#[test]
fn a_required_fault_that_was_skipped_or_doubtful_makes_the_verdict_unknown() {
    for state in [Skipped, Indeterminate] {
        let mut log = small_clean_run();
        log.fault("pause", 5_200.0, 5_300.0, Vec::new(), vec![1], state);
        let found = analyse(&required(log, &["halves", "pause"]));
        assert!(
            found.doubts[0].starts_with("the fault pause was never installed"),
            "{:?}",
            found.doubts
        );
        assert_eq!(found.verdict, Unknown);
    }
    assert_eq!(analyse(&required(small_clean_run(), &["halves", "kill"])).verdict, Unknown);
}

#[test]
fn a_partition_that_the_probe_does_not_confirm_makes_the_verdict_unknown() {
    let mut log = small_clean_run();
    log.probe(1_100.0, false);
    assert_eq!(
        cp(log).doubts,
        ["the probe at 1.100 s found links whose state did not match the fault schedule"]
    );
}

#[test]
fn a_kind_of_operation_that_never_succeeds_in_a_fault_makes_the_verdict_unknown() {
    let mut log = small_clean_run();
    log.ok(0, 3, Whole, 8_000.0, 8_001.0, members("g", &["m", "n"], None));
    assert_eq!(cp(log).doubts, ["no members request was served during a fault"]);
}

#[test]
fn an_empty_run_is_unknown() {
    assert_eq!(cp(Log::default()).verdict, Unknown);
    assert_eq!(ap(Log::default()).verdict, Unknown);
}

#[test]
fn the_worst_verdict_wins() {
    assert!(Violated > Unknown && Unknown > Holds);
    let mut run = required(small_clean_run(), &["kill"]);
    run.bounds.convergence = Duration::from_secs(1);
    assert_eq!(analyse(&run).verdict, Unknown);
}

#[test]
fn a_write_behind_an_unconfirmed_partition_is_no_violation() {
    for (state, expected) in [(Installed, Violated), (Indeterminate, Unknown)] {
        let mut log = Log::default();
        log.fault("halves", 1_000.0, 5_000.0, between(&[1, 2], &[3, 4, 5]), Vec::new(), state);
        log.ok(1, 1, Minority, 2_000.0, 2_001.0, register("x", "a", "1"));
        assert_eq!(verdict(&cp(log), "minority-refuses"), expected);
    }
}
