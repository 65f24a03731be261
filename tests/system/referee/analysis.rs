//! Each analysis detects its anomaly in a history, and passes the same history without the anomaly.

use quorate_referee::FailureCause::{Locked, Rejected};
use quorate_referee::Side::{Majority, Whole};
use quorate_referee::Verdict::{self, Holds, Violated};
use quorate_referee::internals::analysis::InterruptionOutcome;
use quorate_referee::{EventKind, Findings, GuaranteeId, WatcherEvent, analyse};

use crate::history_builder::{
    AP, CP, Log, join, leave, members, record, register, unregister, whereis,
};

pub fn verdict(found: &Findings, id: &str) -> Verdict {
    let guarantee = found.guarantee(id.parse().unwrap());
    guarantee.unwrap_or_else(|| panic!("{id} is not among {:?}", found.guarantees)).verdict
}

/// Returns the descriptions of a guarantee's violations.
pub fn violations(found: &Findings, id: &str) -> Vec<String> {
    found.guarantee(id.parse().unwrap()).unwrap().evidence()
}

pub fn cp(log: Log) -> Findings {
    analyse(&log.run("cp", CP))
}

pub fn ap(log: Log) -> Findings {
    analyse(&log.run("ap", AP))
}

/// Adds two rounds of identical views of all nodes, starting at `at`.
pub fn all_show(log: &mut Log, at: f64, names: &[(&str, &str, &str)]) {
    for round in 0..2 {
        for node in 1..=5 {
            log.view(node, at + round as f64 * 100.0 + node as f64, names);
        }
    }
}

// --- linearizability

#[test]
fn a_read_that_misses_an_acknowledged_name_is_not_linearizable() {
    let history = |seen: Option<(&str, &str)>| {
        let mut log = Log::default();
        log.ok(0, 1, Whole, 0.0, 5.0, register("x", "a", "1"));
        log.ok(1, 2, Whole, 10.0, 15.0, whereis("x", seen));
        log
    };
    assert_eq!(verdict(&cp(history(Some(("a", "1")))), "linearizable-names"), Holds);
    let found = cp(history(None));
    assert_eq!(verdict(&found, "linearizable-names"), Violated);
    assert_eq!(found.verdict, Violated);
    let violation = &found.guarantee(GuaranteeId::LinearizableNames).unwrap().violations[0];
    assert_eq!(
        violation.to_string(),
        "x: the response was “whereis x: nobody”, but after the earlier requests the owner must \
         have been a (token 1)"
    );
}

#[test]
fn an_anomaly_that_ap_allows_is_shown_but_is_not_a_failure() {
    let mut log = Log::default();
    log.ok(0, 1, Whole, 0.0, 5.0, register("x", "a", "1"));
    log.ok(1, 2, Whole, 10.0, 15.0, whereis("x", None));
    all_show(&mut log, 5_000.0, &[("x", "a", "1")]);
    let found = ap(log);
    let guarantee = found
        .guarantees
        .iter()
        .find(|guarantee| guarantee.id == GuaranteeId::LinearizableNames)
        .expect("it exists");
    assert_eq!((guarantee.verdict, guarantee.guaranteed), (Violated, false));
    assert_ne!(found.verdict, Violated);
}

#[test]
fn a_list_of_members_at_a_revision_holds_what_had_joined_by_then() {
    let history = |seen: &[&str], revision| {
        let mut log = Log::default();
        log.ok(0, 1, Whole, 0.0, 5.0, join("g", "a", "1"));
        log.ok(1, 2, Whole, 1.0, 20.0, join("g", "b", "2"));
        log.ok(2, 3, Whole, 6.0, 9.0, members("g", seen, Some(revision)));
        log
    };
    assert_eq!(verdict(&cp(history(&["a"], 1)), "linearizable-groups"), Holds);
    assert_eq!(verdict(&cp(history(&["a", "b"], 2)), "linearizable-groups"), Holds);
    assert_eq!(verdict(&cp(history(&["a"], 2)), "linearizable-groups"), Violated);
    assert_eq!(verdict(&cp(history(&["b"], 2)), "linearizable-groups"), Violated);
}

#[test]
fn an_open_leave_may_have_happened_or_not() {
    for seen in [&["a"][..], &[]] {
        let mut log = Log::default();
        log.ok(0, 1, Whole, 0.0, 5.0, join("g", "a", "1"));
        log.call(1, 2, Whole, 6.0, leave("g", "a", "1"), Some((8.0, EventKind::Info)));
        log.ok(
            2,
            3,
            Whole,
            10.0,
            12.0,
            members("g", seen, Some(if seen.is_empty() { 2 } else { 1 })),
        );
        assert_eq!(verdict(&cp(log), "linearizable-groups"), Holds, "{seen:?}");
    }
}

// --- duplicate owners

#[test]
fn two_owners_are_duplicates_while_both_hold_the_name() {
    let mut log = Log::default();
    log.ok(0, 1, Whole, 0.0, 100.0, register("x", "a", "1"));
    log.ok(1, 3, Whole, 200.0, 300.0, register("x", "b", "2"));
    log.ok(0, 1, Whole, 1_300.0, 1_400.0, unregister("x", "1"));
    let found = cp(log);
    assert_eq!(verdict(&found, "one-owner"), Violated);
    assert_eq!(
        found.duplicates.seconds, 1.0,
        "from the second grant until the first owner begins to give up"
    );
    assert_eq!(
        (found.duplicates.list[0].from_ms, found.duplicates.list[0].to_ms),
        (300.0, 1_300.0)
    );
    assert!(found.duplicates.list[0].seen_by_clients && !found.duplicates.list[0].seen_by_nodes);
}

#[test]
fn an_owner_that_has_begun_to_unregister_is_not_a_duplicate() {
    let mut log = Log::default();
    log.ok(0, 1, Whole, 0.0, 100.0, register("x", "a", "1"));
    log.call(0, 1, Whole, 150.0, unregister("x", "1"), Some((190.0, EventKind::Info)));
    log.ok(1, 3, Whole, 200.0, 300.0, register("x", "b", "2"));
    // A node that lags behind still shows the first owner for a long time.
    for at in [400.0, 600.0, 800.0] {
        log.view(1, at, &[("x", "a", "1")]);
        log.view(3, at, &[("x", "b", "2")]);
    }
    let found = cp(log);
    assert_eq!(verdict(&found, "one-owner"), Holds, "{:?}", found.duplicates);
}

#[test]
fn two_nodes_that_show_different_owners_prove_a_grant_whose_reply_was_lost() {
    let mut log = Log::default();
    log.ok(0, 1, Whole, 0.0, 100.0, register("x", "a", "1"));
    log.call(1, 3, Whole, 200.0, register("x", "b", "2"), Some((300.0, EventKind::Info)));
    for at in [400.0, 900.0] {
        log.view(1, at, &[("x", "a", "1")]);
        log.view(3, at, &[("x", "b", "2")]);
    }
    let found = cp(log);
    assert_eq!(found.duplicates.list.len(), 1);
    assert!(found.duplicates.list[0].seen_by_nodes && !found.duplicates.list[0].seen_by_clients);
    assert_eq!((found.duplicates.list[0].from_ms, found.duplicates.list[0].to_ms), (401.0, 900.0));
}

#[test]
fn a_loser_that_no_view_shows_held_the_name_until_its_node_was_observed() {
    let mut log = Log::default();
    log.ok(0, 1, Whole, 0.0, 5.0, register("x", "a", "1.1.0.1"));
    log.ok(1, 2, Whole, 0.0, 6.0, register("x", "b", "1.2.0.1"));
    log.view(2, 100.0, &[("x", "a", "1.1.0.1")]);
    log.ok(2, 2, Whole, 9_000.0, 9_005.0, whereis("x", Some(("a", "1.1.0.1"))));
    log.records(2, 9_500.0, &[record("r", "x", ("b", "1.2.0.1"), ("a", "1.1.0.1"))]);
    let found = ap(log);
    assert_eq!((found.duplicates.list[0].from_ms, found.duplicates.list[0].to_ms), (6.0, 101.0));
}

// --- stale reads

#[test]
fn a_read_is_stale_by_the_age_of_what_superseded_it() {
    let mut log = Log::default();
    log.ok(0, 1, Whole, 0.0, 5.0, register("x", "a", "1"));
    log.ok(0, 1, Whole, 10.0, 20.0, unregister("x", "1"));
    log.ok(1, 2, Whole, 15.0, 40.0, whereis("x", Some(("a", "1"))));
    log.ok(1, 2, Whole, 270.0, 280.0, whereis("x", Some(("a", "1"))));
    log.ok(1, 2, Whole, 300.0, 310.0, whereis("x", None));
    let found = ap(log);
    assert_eq!((found.stale_reads.reads, found.stale_reads.stale), (3, 1));
    assert_eq!(found.stale_reads.age_max_ms, 250.0);
}

#[test]
fn a_list_without_a_member_that_had_joined_is_stale() {
    let mut log = Log::default();
    log.ok(0, 1, Whole, 0.0, 5.0, join("g", "a", "1"));
    log.ok(1, 2, Whole, 105.0, 110.0, members("g", &[], None));
    log.ok(0, 1, Whole, 200.0, 205.0, leave("g", "a", "1"));
    log.ok(1, 2, Whole, 305.0, 310.0, members("g", &["a"], None));
    log.ok(1, 2, Whole, 405.0, 410.0, members("g", &[], None));
    let found = cp(log);
    assert_eq!((found.stale_reads.reads, found.stale_reads.stale), (3, 2));
}

// --- availability

// --- interrupted registrations

/// Registers `x` for `a` at node 1 as a partition begins, and returns the outcome. `later` adds
/// further events.
fn interrupted(end: EventKind, later: impl Fn(&mut Log)) -> Vec<InterruptionOutcome> {
    let mut log = Log::default();
    log.partition(1_000.0, 5_000.0);
    log.call(0, 1, Whole, 990.0, register("x", "a", "a"), Some((1_100.0, end)));
    later(&mut log);
    cp(log).interrupted.into_iter().map(|registration| registration.outcome).collect()
}

#[test]
fn a_registration_that_only_some_nodes_applied_is_split() {
    let shown_by = |nodes: &'static [u64]| {
        move |log: &mut Log| {
            for node in 1..=5 {
                log.view(
                    node,
                    6_000.0,
                    if nodes.contains(&node) { &[("x", "a", "a")] } else { &[] },
                );
            }
        }
    };
    let split = InterruptionOutcome::Split { committed: vec![1, 2], aborted: vec![3, 4, 5] };
    assert_eq!(interrupted(EventKind::Ok, shown_by(&[1, 2])), [split]);
    assert_eq!(interrupted(EventKind::Ok, shown_by(&[1, 2, 3, 4, 5])), []);
}

#[test]
fn a_name_is_locked_if_a_node_says_so_and_serves_no_read_of_it() {
    let outcomes = |cause, responded: &str| {
        interrupted(EventKind::Fail, |log| {
            log.call(1, 3, Majority, 2_000.0, whereis("x", None), Some((2_600.0, EventKind::Fail)));
            log.set_cause(cause);
            log.ok(2, 3, Majority, 2_300.0, 2_301.0, whereis(responded, None));
        })
    };
    assert_eq!(outcomes(Locked, "y"), [InterruptionOutcome::Locked { node: 3 }]);
    assert_eq!(outcomes(Locked, "x"), []);
    assert_eq!(outcomes(Rejected, "y"), []);
}

#[test]
fn a_registration_without_a_response_is_finished_or_overwritten() {
    let finished =
        |log: &mut Log| (1..=5).for_each(|node| log.view(node, 6_000.0, &[("x", "a", "a")]));
    assert_eq!(interrupted(EventKind::Info, finished), [InterruptionOutcome::Finished]);
    let overwritten =
        |log: &mut Log| log.ok(1, 3, Majority, 2_000.0, 2_005.0, register("x", "b", "b"));
    assert_eq!(
        interrupted(EventKind::Info, overwritten),
        [InterruptionOutcome::Overwritten { by: "b".to_owned() }]
    );
    assert_eq!(interrupted(EventKind::Ok, finished), []);
}

#[test]
fn a_stream_that_is_busy_with_the_changes_of_applications_is_not_idle() {
    let judge = |event: WatcherEvent| {
        let mut log = Log::default();
        log.watched(0, 0.0, WatcherEvent::Begun { after: None, prefix: None });
        log.watched(0, 1.0, WatcherEvent::State { revision: None, entries: Vec::new() });
        log.ok(1, 1, Whole, 100.0, 101.0, register("x", "a", "1"));
        log.view(1, 200.0, &[("x", "a", "1")]);
        (1..8).for_each(|nth| log.watched(0, f64::from(nth) * 300.0, event.clone()));
        verdict(&ap(log), "watch-view")
    };
    assert_eq!(judge(WatcherEvent::Progress { revision: None }), Violated);
    assert_ne!(judge(WatcherEvent::Change { revision: None, changes: Vec::new() }), Violated);
}
