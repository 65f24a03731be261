//! Checks of conflict records, loss notifications and convergence, on handwritten histories.

use quorate_referee::FaultState::Installed;
use quorate_referee::Side::{Majority, Minority, Whole};
use quorate_referee::Verdict::{Holds, Unknown, Violated};
use quorate_referee::{
    ActionName, ChangeKind, FaultEvent, GuaranteeId, KeepAliveResult, Operation, WatchedChange,
    WatcherEvent,
};

use crate::analysis::{all_show, ap, verdict, violations};
use crate::history_builder::{
    LEFT, Log, RIGHT, alive, claim, create_lease, keep_alive, record, register,
};

const RECORDS: &str = "one-record-per-loser";

/// Registers a name on both sides of a partition that lasts from 1 to 5 s. Afterwards all nodes
/// show `after` and have `records`.
fn contested(
    after: &[(&str, &str, &str)],
    records: impl Fn(u64) -> Vec<quorate_referee::Conflict>,
) -> Log {
    let mut log = Log::default();
    log.partition(1_000.0, 5_000.0);
    log.ok(0, 1, Minority, 2_000.0, 2_002.0, register("x", "a", "2.1.0.1"));
    log.ok(1, 3, Majority, 2_100.0, 2_102.0, register("x", "b", "3.3.0.1"));
    for at in [3_100.0, 3_600.0, 4_100.0, 4_600.0] {
        for node in LEFT {
            log.view(node, at + node as f64, &[("x", "a", "2.1.0.1")]);
        }
        for node in RIGHT {
            log.view(node, at + node as f64, &[("x", "b", "3.3.0.1")]);
        }
    }
    all_show(&mut log, 5_400.0, after);
    all_show(&mut log, 12_000.0, after);
    for node in 1..=5 {
        log.records(node, 12_500.0, &records(node));
    }
    log
}

const A_WINS: &[(&str, &str, &str)] = &[("x", "a", "2.1.0.1")];

fn b_lost(id: &str) -> quorate_referee::Conflict {
    record(id, "x", ("b", "3.3.0.1"), ("a", "2.1.0.1"))
}

#[test]
fn a_resolved_conflict_is_clean_and_its_duplicate_owners_end_with_it() {
    let found = ap(contested(A_WINS, |_| vec![b_lost("r1")]));
    assert_eq!(verdict(&found, "one-record-per-loser"), Holds, "{:?}", found.conflicts);
    assert_eq!(verdict(&found, "agreement"), Holds);
    assert_eq!(
        found.convergence.heals[0].agreed_after_ms,
        Some(405.0),
        "{:?}",
        found.convergence.heals
    );
    assert_eq!(found.guarantee(GuaranteeId::OneRecordPerLoser).unwrap().cases, 1);
    assert_eq!(verdict(&found, "nothing-lost"), Holds, "a grant that lost a conflict is not lost");
    let duplicate = &found.duplicates.list[0];
    assert_eq!(duplicate.from_ms, 2_102.0);
    assert!((4_600.0..=5_410.0).contains(&duplicate.to_ms), "{duplicate:?}");
    let most = found.convergence.divergence.iter().map(|point| point.distinct_views).max();
    assert_eq!(most, Some(2));
}

#[test]
fn a_loser_without_a_record_with_two_or_with_one_that_differs_between_nodes_is_detected() {
    let wrong = |log: Log| violations(&ap(log), RECORDS).join("\n");
    assert!(
        wrong(contested(A_WINS, |_| vec![]))
            .starts_with("x: the grant of b (token 3.3.0.1) has no conflict record")
    );
    let twice = "x: the record that b lost to a is one of several records for that grant: r1, r2";
    assert_eq!(wrong(contested(A_WINS, |_| vec![b_lost("r1"), b_lost("r2")])), twice);
    assert_eq!(
        wrong(contested(A_WINS, |node| vec![b_lost(if node < 3 { "r1" } else { "r2" })])),
        twice
    );
    let not_here = contested(A_WINS, |node| if node == 4 { vec![] } else { vec![b_lost("r1")] });
    assert_eq!(wrong(not_here), "x: the record that b lost to a is missing on server 4");
}

#[test]
fn a_newer_grant_may_win_only_if_some_fault_has_skewed_a_clock() {
    for (action, is_detected) in [(ActionName::Delay, true), (ActionName::Skew, false)] {
        let a_lost = record("r1", "x", ("a", "2.1.0.1"), ("b", "3.3.0.1"));
        let mut log = contested(&[("x", "b", "3.3.0.1")], |_| vec![a_lost.clone()]);
        let fault = FaultEvent {
            leader: None,
            id: 9,
            kind: "a-new-kind".to_owned(),
            action,
            begins: true,
            lasts: true,
            partition: Vec::new(),
            nodes: vec![3],
            state: Installed,
            detail: String::new(),
            failed_starts: Vec::new(),
        };
        log.nemesis(500.0, Operation::Fault(fault));
        let wrong = violations(&ap(log), RECORDS);
        assert_eq!(
            wrong.iter().any(|line| line.contains("before b asked for it")),
            is_detected,
            "{wrong:?}"
        );
    }
}

#[test]
fn a_loser_has_a_record_even_if_the_server_of_the_winner_was_removed() {
    for removed in [1, 2] {
        let mut log = contested(A_WINS, |_| vec![]);
        for (at, begins) in [(4_700.0, true), (5_100.0, false)] {
            let kind = "membership".to_owned();
            let action = ActionName::Replace;
            let nodes = vec![removed];
            let fault = FaultEvent {
                failed_starts: Vec::new(),
                leader: Default::default(),
                id: 9,
                kind,
                action,
                begins,
                lasts: false,
                partition: Default::default(),
                nodes,
                state: Installed,
                detail: Default::default(),
            };
            log.nemesis(at, Operation::Fault(fault));
        }
        assert_eq!(verdict(&ap(log), RECORDS), Violated);
    }
}

#[test]
fn records_are_not_tested_if_all_nodes_were_restarted_after_the_partition() {
    let detail = |killed: Vec<u64>| {
        let mut log = contested(&[], |_| vec![]);
        log.fault(
            "kill",
            7_000.0,
            8_000.0,
            Vec::new(),
            killed,
            quorate_referee::FaultState::Installed,
        );
        ap(log)
            .guarantees
            .into_iter()
            .find(|guarantee| guarantee.id == GuaranteeId::OneRecordPerLoser)
            .unwrap()
            .detail
    };
    assert!(detail(vec![1, 2, 3, 4, 5]).contains("all servers were restarted"));
    assert!(detail(vec![1]).contains("no name was granted"));
}

#[test]
fn an_unconditional_delete_may_have_removed_the_other_of_two_owners() {
    use quorate_referee::{EndResult, Operation};
    for has_competitor in [true, false] {
        let mut log = Log::default();
        if has_competitor {
            log.ok(0, 1, Whole, 2_000.0, 2_002.0, register("x", "a", "2.1.0.1"));
        }
        log.ok(1, 3, Whole, 2_001.0, 2_003.0, register("x", "b", "3.3.0.1"));
        let end = Operation::Unregister {
            name: "x".to_owned(),
            token: None,
            result: Some(EndResult::Now),
        };
        log.ok(1, 3, Whole, 2_010.0, 2_012.0, end);
        all_show(&mut log, 12_000.0, &[("x", "b", "3.3.0.1")]);
        assert_eq!(violations(&ap(log), "nothing-resurrected").is_empty(), has_competitor);
    }
}

#[test]
fn a_record_that_names_the_wrong_loser_or_winner_is_reported() {
    let blames_winner = record("r2", "x", ("a", "2.1.0.1"), ("b", "3.3.0.1"));
    let found = ap(contested(A_WINS, |_| vec![b_lost("r1"), blames_winner.clone()]));
    // b registered later, so it must not win.
    let younger = "x: the record that a lost to b takes the name from an owner who had it 98 ms \
        before b asked for it";
    assert!(
        violations(&found, RECORDS).contains(&younger.to_owned()),
        "{:?}",
        violations(&found, RECORDS)
    );
    let outsider = record("r1", "x", ("b", "3.3.0.1"), ("z", "9.9.0.9"));
    assert_eq!(violations(&ap(contested(A_WINS, |_| vec![outsider.clone()])), RECORDS).len(), 1);
    let holder_lost = ap(contested(&[("x", "b", "3.3.0.1")], |_| vec![b_lost("r1")]));
    assert!(
        violations(&holder_lost, RECORDS)[0]
            .ends_with("names a loser that holds the name at the end")
    );
}

#[test]
fn nodes_that_never_agree_after_a_heal_are_detected() {
    let mut log = contested(A_WINS, |_| vec![b_lost("r1")]);
    for at in [12_900.0, 14_000.0] {
        for node in 1..=5 {
            let shows = if node == 5 { &[("x", "b", "3.3.0.1")] } else { A_WINS };
            log.view(node, at + node as f64, shows);
        }
    }
    let found = ap(log);
    assert_eq!(verdict(&found, "agreement"), Violated);
    assert_eq!(found.convergence.differing_at_end, ["x"]);
}

#[test]
fn a_write_that_is_still_spreading_is_not_a_disagreement() {
    let mut log = Log::default();
    log.partition(1_000.0, 2_000.0);
    log.ok(0, 1, Whole, 7_990.0, 8_000.0, register("x", "a", "1.1.0.1"));
    for node in 1..=5 {
        log.view(
            node,
            8_000.0 + node as f64,
            if node < 3 { &[("x", "a", "1.1.0.1")] } else { &[] },
        );
    }
    all_show(&mut log, 9_500.0, &[("x", "a", "1.1.0.1")]);
    let found = ap(log);
    assert!(found.convergence.divergence.iter().all(|point| point.differing_keys == 0));
    assert_eq!(verdict(&found, "agreement"), Holds);
}

/// Registers `x` on both sides of a partition, under leases that stay alive. `a` loses, and a
/// watcher is notified.
fn watched(notified: Option<&str>) -> Log {
    let mut log = unwatched(notified);
    let key = "x".into();
    let owner = "a".into();
    let token = "1.1.a.1".into();
    let change =
        WatchedChange { key, owner, token, ..WatchedChange::of_kind(ChangeKind::Conflict) };
    log.watched(0, 2_100.0, WatcherEvent::Change { revision: None, changes: vec![change] });
    log
}

/// Like `watched`, without a watcher.
fn unwatched(notified: Option<&str>) -> Log {
    let lost = record("r", "x", ("a", "1.1.a.1"), ("b", "1.2.b.1"));
    let mut log = Log::default();
    log.ok(0, 1, Whole, 0.0, 5.0, create_lease("a", 3_000));
    log.ok(1, 3, Whole, 0.0, 5.0, create_lease("b", 3_000));
    log.partition(100.0, 2_000.0);
    log.ok(0, 1, Minority, 200.0, 205.0, claim("x", "a", "1.1.a.1"));
    log.ok(1, 3, Majority, 300.0, 305.0, claim("x", "b", "1.2.b.1"));
    log.view(1, 1_900.0, &[("x", "a", "1.1.a.1")]);
    for node in 1..=5 {
        log.view(node, 2_200.0 + node as f64, &[("x", "b", "1.2.b.1")]);
    }
    for at in [1_000.0, 2_500.0, 4_000.0, 6_000.0] {
        for (process, node, lease) in [(0, 1, "a"), (1, 3, "b")] {
            let notice = keep_alive(
                lease,
                KeepAliveResult::Alive { lost: vec![lost.clone()], digest: None },
            );
            let is_notified = at > 2_000.0 && notified == Some(lease);
            log.ok(
                process,
                node,
                Whole,
                at,
                at + 5.0,
                if is_notified { notice } else { alive(lease) },
            );
        }
    }
    for node in 1..=5 {
        log.view(node, 6_000.0 + node as f64, &[("x", "b", "1.2.b.1")]);
        log.records(node, 7_000.0 + node as f64, std::slice::from_ref(&lost));
    }
    log
}

#[test]
fn a_missing_or_misdirected_loss_notice_is_a_violation() {
    let found = ap(watched(Some("a")));
    assert_eq!(verdict(&found, "losers-notified"), Holds, "{:?}", found.guarantees);
    assert_eq!(verdict(&ap(watched(None)), "losers-notified"), Violated);
    assert_eq!(
        verdict(&ap(unwatched(None)), "losers-notified"),
        Violated,
        "all nodes showed that they knew"
    );
    let mut partition_again = unwatched(None);
    partition_again.partition(2_300.0, 8_000.0);
    assert_eq!(
        verdict(&ap(partition_again), "losers-notified"),
        Unknown,
        "the responding node may not have known"
    );
    let found = ap(watched(Some("b")));
    assert_eq!(violations(&found, "losers-notified").len(), 2, "a was not notified, and b was");
}

#[test]
fn a_contested_name_that_everybody_lost_is_detected() {
    let history = |last: &[(&str, &str, &str)]| {
        let mut log = Log::default();
        log.partition(100.0, 2_000.0);
        log.ok(0, 1, Minority, 200.0, 205.0, register("x", "a", "1.1.a.1"));
        log.ok(1, 3, Majority, 300.0, 305.0, register("x", "b", "1.2.b.1"));
        let a_lost = record("r", "x", ("a", "1.1.a.1"), ("b", "1.2.b.1"));
        let b_lost = record("s", "x", ("b", "1.2.b.1"), ("a", "1.1.a.1"));
        let records = if last.is_empty() { vec![a_lost, b_lost] } else { vec![b_lost] };
        for node in 1..=5 {
            log.view(node, 6_000.0 + node as f64, last);
            log.records(node, 7_000.0 + node as f64, &records);
        }
        log
    };
    assert_eq!(verdict(&ap(history(&[("x", "a", "1.1.a.1")])), "one-record-per-loser"), Holds);
    assert_eq!(verdict(&ap(history(&[])), "one-record-per-loser"), Violated);
}

#[test]
fn a_conflict_is_expected_in_a_partition_unless_gossip_can_route_around_it() {
    let history = |links: &[(u64, u64)]| {
        let mut log = Log::default();
        let both_ways = links.iter().flat_map(|(a, b)| [(*a, *b), (*b, *a)]).collect();
        log.fault("ring", 100.0, 3_000.0, both_ways, Vec::new(), Installed);
        log.ok(0, 1, Majority, 200.0, 205.0, register("x", "a", "1.1.a.1"));
        (1..=5).for_each(|node| log.records(node, 7_000.0 + node as f64, &[]));
        let found = ap(log);
        let guarantee = found
            .guarantees
            .into_iter()
            .find(|guarantee| guarantee.id == GuaranteeId::OneRecordPerLoser)
            .unwrap();
        (guarantee.verdict, guarantee.tested)
    };
    // In a ring, each node reaches its neighbours.
    assert_eq!(history(&[(1, 3), (2, 4), (3, 5), (4, 1), (5, 2)]), (Unknown, false));
    assert_eq!(history(&[(1, 2), (1, 3), (1, 4), (1, 5)]), (Unknown, true));
}

#[test]
fn a_digest_may_lack_a_name_briefly_only_if_an_older_competing_grant_can_have_arrived() {
    for has_competitor in [true, false] {
        let mut log = Log::default();
        log.partition(1_000.0, 5_000.0);
        if has_competitor {
            log.ok(0, 1, Minority, 2_000.0, 2_002.0, register("x", "a", "2.1.0.1"));
        }
        log.ok(1, 3, Majority, 3_000.0, 3_002.0, create_lease("b", 60_000));
        log.ok(1, 3, Majority, 3_100.0, 3_102.0, claim("x", "b", "3.3.0.1"));
        let digest = Some(quorate_api::TokenDigest::default().to_string());
        log.ok(
            1,
            3,
            Whole,
            5_200.0,
            5_202.0,
            keep_alive("b", KeepAliveResult::Alive { lost: Vec::new(), digest }),
        );
        [4_900.0, 5_400.0].into_iter().for_each(|at| log.view(3, at, &[("x", "b", "3.3.0.1")]));
        assert_eq!(verdict(&ap(log), "digests-match") == Violated, !has_competitor);
    }
}
