//! Lost and resurrected entries in faults and systems that the recorded histories do not have.

use quorate_referee::FaultState::Installed;
use quorate_referee::Side::{Majority, Minority, Whole};
use quorate_referee::Verdict::{Holds, Violated};
use quorate_referee::{
    Capabilities, EndResult, EventKind, Findings, FinishedRun, GuaranteeId, Guarantees, OpIndex,
    Operation, analyse,
};

use crate::analysis::{all_show, ap, cp, verdict, violations};
use crate::history_builder::{
    AP, CP, Log, alive, between, claim, create_lease, join, leave, members, register, unregister,
    whereis,
};

#[test]
fn an_acknowledged_name_that_is_gone_at_the_end_is_lost() {
    let history = |last: &[(&str, &str, &str)]| {
        let mut log = Log::default();
        log.ok(0, 1, Whole, 0.0, 5.0, register("x", "a", "1"));
        log.ok(0, 1, Whole, 6.0, 9.0, register("y", "b", "2"));
        log.call(0, 1, Whole, 10.0, unregister("y", "2"), Some((19.0, EventKind::Info)));
        all_show(&mut log, 5_000.0, last);
        log
    };
    assert_eq!(
        verdict(&cp(history(&[("x", "a", "1")])), "nothing-lost"),
        Holds,
        "y may have been ended"
    );
    for guarantees in [CP, AP] {
        let found = analyse(&history(&[]).run("either", guarantees));
        assert_eq!(verdict(&found, "nothing-lost"), Violated);
        assert_eq!(
            Vec::from_iter(found.guarantee(GuaranteeId::NothingLost).unwrap().keys()),
            ["x"]
        );
    }
}

#[test]
fn a_member_that_never_left_and_is_gone_is_lost() {
    let history = |last: &[&str]| {
        let mut log = Log::default();
        log.ok(0, 1, Whole, 0.0, 5.0, join("g", "a", "1"));
        for node in 1..=5 {
            log.full_view(node, 5_000.0 + node as f64, &[], &[("g", last)]);
        }
        log
    };
    assert_eq!(verdict(&ap(history(&["a"])), "nothing-lost"), Holds);
    assert_eq!(verdict(&ap(history(&[])), "nothing-lost"), Violated);
}

#[test]
fn a_write_that_only_a_killed_node_had_counts_as_at_risk_not_as_lost() {
    // Node 3 accepts a grant at 1,000 ms, and is killed `killed_after` ms later. The grant never
    // reappears.
    let history = |killed_after: f64| {
        let mut log = Log::default();
        log.ok(0, 3, Whole, 990.0, 1_000.0, register("x", "a", "1.3.0.1"));
        let killed = 1_000.0 + killed_after;
        log.fault("kill", killed, killed + 2_000.0, Vec::new(), vec![3], Installed);
        all_show(&mut log, 9_000.0, &[]);
        log
    };
    let lost = |found: Findings| violations(&found, "nothing-lost").len();
    assert_eq!(lost(ap(history(50.0))), 0);
    assert_eq!(lost(ap(history(1_500.0))), 1, "a peer had confirmed it by then");
    assert_eq!(lost(cp(history(50.0))), 1, "a write that cp acknowledged is durable on a majority");
}

#[test]
fn a_node_that_was_partitioned_until_it_died_replicated_nothing() {
    let mut log = Log::default();
    log.fault("isolate", 500.0, 8_000.0, between(&[3], &[1, 2, 4, 5]), Vec::new(), Installed);
    log.ok(0, 3, Minority, 990.0, 1_000.0, register("x", "a", "1.3.0.1"));
    log.fault("kill", 4_000.0, 6_000.0, Vec::new(), vec![3], Installed);
    all_show(&mut log, 15_000.0, &[]);
    assert_ne!(verdict(&ap(log), "nothing-lost"), Violated);
}

#[test]
fn a_name_that_was_deleted_but_exists_at_the_end_is_resurrected() {
    let history = |last: &[(&str, &str, &str)]| {
        let mut log = Log::default();
        log.ok(0, 1, Whole, 0.0, 5.0, register("x", "a", "1.1.0.1"));
        log.ok(0, 1, Whole, 10.0, 15.0, unregister("x", "1.1.0.1"));
        all_show(&mut log, 5_000.0, last);
        log
    };
    assert_eq!(verdict(&ap(history(&[])), "nothing-resurrected"), Holds);
    assert_eq!(
        verdict(&ap(history(&[("x", "a", "2.1.0.9")])), "nothing-resurrected"),
        Holds,
        "another grant"
    );
    assert_eq!(verdict(&ap(history(&[("x", "a", "1.1.0.1")])), "nothing-resurrected"), Violated);
}

#[test]
fn a_member_that_left_and_is_there_at_the_end_is_resurrected_unless_it_joined_again() {
    let history = |again: bool| {
        let mut log = Log::default();
        log.ok(0, 1, Whole, 0.0, 5.0, join("g", "a", "1.1.0.1"));
        log.ok(0, 1, Whole, 10.0, 15.0, leave("g", "a", "1.1.0.1"));
        if again {
            log.call(1, 2, Whole, 20.0, join("g", "a", "2.2.0.1"), None);
        }
        for node in 1..=5 {
            log.full_view(node, 5_000.0 + node as f64, &[], &[("g", &["a"])]);
        }
        log
    };
    assert_eq!(verdict(&ap(history(false)), "nothing-resurrected"), Violated);
    assert_ne!(verdict(&ap(history(true)), "nothing-resurrected"), Violated);
}

#[test]
fn a_leave_with_an_unknown_token_does_not_delete_the_members_other_grant() {
    // m joins at nodes 3 and 1, on different sides of a partition. Node 3 is then asked to delete
    // node 1's grant, which it does not know.
    let mut log = Log::default();
    log.partition(1_000.0, 5_000.0);
    log.ok(0, 3, Majority, 2_000.0, 2_001.0, join("g", "m", "1.3.0.1"));
    log.ok(1, 1, Minority, 2_100.0, 2_101.0, join("g", "m", "2.1.0.1"));
    log.ok(2, 3, Majority, 4_900.0, 4_901.0, leave("g", "m", "2.1.0.1"));
    for node in 1..=5 {
        log.full_view(node, 15_000.0 + node as f64, &[], &[("g", &["m"])]);
    }
    assert_ne!(verdict(&ap(log), "nothing-resurrected"), Violated);
}

#[test]
fn the_token_of_a_deleted_grant_does_not_delete_a_later_grant() {
    // From a real run: m leaves unconditionally, joins again, and then leaves with its first
    // fencing token.
    let history = |late: bool| {
        let mut log = Log::default();
        log.ok(0, 1, Whole, 0.0, 5.0, join("g", "m", "1.1.0.1"));
        let mut bare = leave("g", "m", "1.1.0.1");
        if let Operation::Leave { token, .. } = &mut bare {
            *token = None;
        }
        log.ok(1, 1, Whole, 2_000.0, 2_005.0, bare);
        log.ok(2, 2, Whole, 3_000.0, 3_005.0, join("g", "m", "2.2.0.1"));
        let mut last = leave("g", "m", "1.1.0.1");
        if let Operation::Leave { result, .. } = &mut last {
            *result = Some(if late { EndResult::Before } else { EndResult::Now });
        }
        log.ok(3, 3, Whole, 28_000.0, 28_005.0, last);
        for node in 1..=5 {
            log.full_view(node, 45_000.0 + node as f64, &[], &[("g", &["m"])]);
        }
        log
    };
    for check_runs in [ap, cp] {
        assert_ne!(verdict(&check_runs(history(true)), "nothing-resurrected"), Violated);
        assert_eq!(
            verdict(&check_runs(history(false)), "nothing-resurrected"),
            Violated,
            "the leave removed every existing grant"
        );
    }
}

const X: &[(&str, &str, &str)] = &[("x", "a", "1.1.0.1")];

/// Checks a system like Erlang's `global`, in which a node drops the names of unreachable nodes.
fn erlang(log: Log) -> Findings {
    let run = log.run("erlang-global", Guarantees { converges: true, ..Guarantees::NONE });
    analyse(&FinishedRun {
        capabilities: Capabilities { ephemeral: true, ..Capabilities::NAMES },
        ..run
    })
}

#[test]
fn a_name_that_its_own_server_showed_without_a_break_is_not_resurrected() {
    for result in [EndResult::Before, EndResult::Never] {
        let mut log = Log::default();
        log.partition(1_000.0, 3_000.0);
        log.ok(0, 3, Whole, 4_000.0, 4_001.0, register("x", "a", "1.1.0.1"));
        let token = Some("1.1.0.1".to_owned());
        log.ok(
            1,
            1,
            Whole,
            5_000.0,
            5_001.0,
            Operation::Unregister { name: "x".into(), token, result: Some(result) },
        );
        for at in [6_000.0, 12_000.0, 18_000.0] {
            (1..=5).for_each(|node| log.view(node, at, if node < 3 { &[] } else { X }));
        }
        let found = erlang(log);
        assert_eq!(violations(&found, "nothing-resurrected"), [""; 0]);
        assert_eq!(
            [verdict(&found, "nothing-lost"), verdict(&found, "agreement")],
            [Holds, Violated]
        );
    }
}

#[test]
fn a_name_that_a_server_deleted_in_a_partition_and_has_again_after_it_is_resurrected() {
    let mut log = Log::default();
    log.ok(0, 1, Whole, 0.0, 5.0, register("x", "a", "1.1.0.1"));
    log.partition(1_000.0, 3_000.0);
    log.ok(1, 3, Majority, 1_100.0, 1_101.0, unregister("x", "1.1.0.1"));
    all_show(&mut log, 4_000.0, X);
    let text = "x: the grant of a (token 1.1.0.1) had been deleted: server 3 responded “unregister \
        x with token 1.1.0.1: deleted” at 1.101 s, yet server 3 showed a (token 1.1.0.1) at 4.004 \
        s";
    assert_eq!(violations(&erlang(log), "nothing-resurrected"), [text]);
}

#[test]
fn a_name_without_a_lease_stays_however_long_its_server_is_away() {
    for (shown, expected) in [(&[][..], Violated), (X, Holds)] {
        let mut log = Log::default();
        log.ok(0, 1, Whole, 0.0, 5.0, register("x", "a", "1.1.0.1"));
        all_show(&mut log, 100.0, X);
        log.partition(1_000.0, 40_000.0);
        log.view(3, 39_000.0, shown);
        all_show(&mut log, 50_000.0, X);
        let found = ap(log);
        assert_eq!(verdict(&found, "nothing-lost"), expected);
        assert_eq!(verdict(&found, "nothing-resurrected") == Violated, expected == Violated);
    }
}

#[test]
fn only_the_other_side_of_a_partition_may_hide_a_name_whose_lease_is_kept_alive() {
    for (node, expected) in [(1, Violated), (3, Holds)] {
        let mut log = Log::default();
        log.ok(0, 1, Whole, 0.0, 5.0, create_lease("a", 1_000));
        log.ok(0, 1, Whole, 10.0, 15.0, claim("x", "a", "1.1.0.1"));
        all_show(&mut log, 100.0, X);
        log.partition(400.0, 5_000.0);
        (1..12)
            .map(|nth| f64::from(nth) * 500.0)
            .for_each(|at| log.ok(0, 1, Minority, at, at + 1.0, alive("a")));
        log.ok(1, node, Whole, 3_100.0, 3_101.0, whereis("x", None));
        assert_eq!(verdict(&ap(log), "nothing-lost"), expected);
    }
}

#[test]
fn a_loss_is_reported_in_one_sentence_with_its_operations() {
    let mut log = Log::default();
    log.ok(0, 1, Whole, 0.0, 5.0, register("x", "a", "1.1.0.1"));
    log.ok(1, 1, Whole, 10.0, 15.0, whereis("x", None));
    log.ok(0, 1, Whole, 20.0, 25.0, unregister("x", "1.1.0.1"));
    all_show(&mut log, 100.0, &[]);
    let found = ap(log);
    let [violation] = &found.guarantee(GuaranteeId::NothingLost).unwrap().violations[..] else {
        panic!("{:?}", found.guarantees)
    };
    let text = "server 1 responded “register x for a: granted, token 1.1.0.1” at 0.005 s, yet \
        server 1 responded “whereis x: nobody” at 0.015 s, although nothing can have deleted the \
        grant of a (token 1.1.0.1)";
    assert_eq!(
        (violation.text.as_str(), &violation.calls[..], violation.culprit),
        (text, &[OpIndex(0), OpIndex(1)][..], Some(OpIndex(1)))
    );
}

#[test]
fn a_deletion_can_cross_two_partitions_that_overlap_by_waiting_at_a_third_node() {
    for (second_partition_from, expected) in [(2_000.0, Holds), (1_200.0, Violated)] {
        let mut log = Log::default();
        log.ok(0, 2, Whole, 0.0, 5.0, register("x", "a", "1"));
        all_show(&mut log, 500.0, &[("x", "a", "1")]);
        log.fault("flap", 1_000.0, 3_000.0, between(&[2], &[1, 3, 4, 5]), Vec::new(), Installed);
        log.ok(0, 1, Majority, 1_500.0, 1_505.0, unregister("x", "1"));
        log.fault(
            "flap",
            second_partition_from,
            6_000.0,
            between(&[1], &[2, 3, 4, 5]),
            Vec::new(),
            Installed,
        );
        log.view(2, 4_000.0, &[]);
        assert_eq!(verdict(&ap(log), "nothing-lost"), expected);
    }
}

#[test]
fn a_member_that_may_have_joined_again_is_not_a_stale_read() {
    for (again, expected) in
        [(None, Violated), (Some(EventKind::Ok), Holds), (Some(EventKind::Info), Holds)]
    {
        let mut log = Log::default();
        // Without fencing tokens, two memberships are indistinguishable.
        log.ok(0, 1, Whole, 0.0, 5.0, join("g", "a", ""));
        let group = "g".to_owned();
        let member = "a".to_owned();
        log.ok(
            0,
            1,
            Whole,
            10.0,
            15.0,
            Operation::Leave { group, member, token: None, result: Some(EndResult::Now) },
        );
        log.ok(0, 1, Whole, 20.0, 40.0, members("g", &["a"], None));
        if let Some(outcome) = again {
            log.call(1, 1, Whole, 25.0, join("g", "a", ""), Some((30.0, outcome)));
        }
        assert_eq!(verdict(&cp(log), "fresh-reads"), expected, "{again:?}");
    }
}

#[test]
fn a_name_that_cannot_be_read_at_the_end_leaves_the_run_in_doubt() {
    for is_read_at_last in [true, false] {
        let mut log = Log::default();
        log.ok(0, 1, Whole, 0.0, 5.0, register("x", "a", "1"));
        for at in (1..=8).map(|tries| f64::from(tries) * 250.0) {
            log.call(0, 1, Whole, at, whereis("x", None), Some((at + 1.0, EventKind::Fail)));
        }
        if is_read_at_last {
            log.ok(0, 1, Whole, 3_000.0, 3_001.0, whereis("x", Some(("a", "1"))));
        }
        log.view(2, 4_000.0, &[("x", "a", "1")]);

        let found = cp(log);
        assert_eq!(found.lost_writes().is_some(), is_read_at_last);
        assert_eq!(
            found.doubts.contains(&"1 key could not be read at the end, such as x".to_owned()),
            !is_read_at_last
        );
    }
}
