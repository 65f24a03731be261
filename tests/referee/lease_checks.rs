//! Leases, tokens and certainty: every analysis convicts a history with its fault, and
//! accepts the same history without it.

use quorate_referee::Side::Whole;
use quorate_referee::Verdict::{Holds, Unknown, Violated};
use quorate_referee::{
    ChangeKind, ChangeRevision, EndResult, EventKind, FaultState, KeepAliveResult, Operation, WatchedChange,
    WatcherEvent,
};

use crate::analysis::{ap, cp, verdict};
use crate::history_builder::{
    Log, alive, claim, create_lease, join, keep_alive, members, register, taken, unregister, whereis,
};

/// Lets `a` hold `x` under a lease of 1,000 ms. Its last keep-alive is at 500 ms, so it can run out
/// at 1,500 ms.
fn held() -> Log {
    let mut log = Log::default();
    log.ok(0, 1, Whole, 0.0, 5.0, create_lease("a", 1_000));
    log.ok(0, 1, Whole, 10.0, 15.0, claim("x", "a", "1"));
    log.ok(0, 1, Whole, 500.0, 505.0, alive("a"));
    log
}

/// Like `held`, and another owner is granted the name at `at`.
fn followed(at: f64) -> Log {
    let mut log = held();
    log.ok(1, 2, Whole, at, at + 5.0, register("x", "b", "2"));
    log.ok(1, 2, Whole, 9_000.0, 9_005.0, whereis("x", Some(("b", "2"))));
    log
}

#[test]
fn a_name_granted_to_another_before_the_lease_was_due_ended_too_early() {
    let found = cp(followed(1_600.0));
    assert_eq!(verdict(&found, "no-early-expiry"), Holds, "{:?}", found.expiry);
    assert_eq!(verdict(&found, "linearizable-names"), Holds);
    let found = cp(followed(1_200.0));
    assert_eq!(verdict(&found, "no-early-expiry"), Violated);
    assert_eq!(verdict(&found, "linearizable-names"), Violated, "no machine ends a lease before its time");
    assert_eq!(verdict(&found, "one-certain-owner"), Violated);
    assert_eq!(verdict(&found, "one-owner"), Violated);
}

#[test]
fn a_fault_without_an_answered_keep_alive_proves_nothing_unless_all_nodes_were_down() {
    let history = |killed: &[u64]| {
        let mut log = followed(1_600.0);
        log.fault("kill", 3_000.0, 6_000.0, Vec::new(), killed.to_vec(), FaultState::Installed);
        cp(log)
    };
    assert_eq!(verdict(&history(&[1, 2]), "no-early-expiry"), Unknown);
    assert_eq!(verdict(&history(&[1, 2, 3, 4, 5]), "no-early-expiry"), Holds);
}

#[test]
fn an_end_that_is_reported_before_its_time_is_too_early_in_either_mode() {
    let history = |at| {
        let mut log = held();
        log.ok(0, 1, Whole, at, at + 5.0, keep_alive("a", KeepAliveResult::Ended));
        log.ok(1, 2, Whole, 9_000.0, 9_005.0, whereis("x", None));
        log
    };
    for judge in [cp, ap] {
        assert_eq!(judge(history(1_300.0)).expiry.early.len(), 1);
        assert_eq!(judge(history(1_600.0)).expiry.early.len(), 0);
    }
}

/// Notifies one watcher that the lease expired, and then a second one.
fn expiry_reported(at: f64) -> Log {
    expiry_reported_after(held(), at)
}

fn expiry_reported_after(mut log: Log, at: f64) -> Log {
    let change = WatchedChange {
        kind: ChangeKind::Expired,
        key: "x".to_owned(),
        owner: "a".to_owned(),
        token: "1".to_owned(),
        lease: Some("a".to_owned()),
        current: None,
    };
    for (watcher, at) in [(0, at), (1, at + 3_000.0)] {
        let changes = vec![change.clone()];
        log.watched(watcher, at, WatcherEvent::Change { revision: ChangeRevision::Number(2), changes });
    }
    log.ok(1, 2, Whole, 9_000.0, 9_005.0, whereis("x", None));
    log
}

#[test]
fn a_watcher_that_was_notified_of_an_expiry_too_early_convicts() {
    assert_eq!(verdict(&ap(expiry_reported(1_300.0)), "no-early-expiry"), Violated);
    assert_eq!(verdict(&ap(expiry_reported(1_600.0)), "no-early-expiry"), Holds);
}

#[test]
fn a_late_expiry_at_all_watchers_convicts_unless_the_leader_changed() {
    assert_eq!(verdict(&cp(expiry_reported(2_600.0)), "no-late-expiry"), Holds, "one of them was notified in time");
    assert_eq!(verdict(&cp(expiry_reported(3_500.0)), "no-late-expiry"), Violated);
    let mut elected = expiry_reported(3_500.0);
    elected.cut(900.0, 1_000.0);
    assert_eq!(verdict(&cp(elected), "no-late-expiry"), Holds);
}

#[test]
fn a_lease_whose_reply_was_lost_has_no_known_deadline() {
    let mut log = Log::default();
    log.call(0, 1, Whole, 0.0, create_lease("a", 1_000), Some((1_000.0, EventKind::Info)));
    let found = cp(expiry_reported_after(log, 8_000.0)).expiry;
    assert_eq!((found.late.len(), found.shown_after_max_ms), (0, 0.0), "{found:?}");
}

#[test]
fn a_keep_alive_without_an_answer_proves_nothing_and_excuses_a_late_end() {
    let history = |unanswered: bool, seen_at| {
        let mut log = held();
        if unanswered {
            log.call(0, 1, Whole, 1_400.0, alive("a"), Some((2_400.0, EventKind::Info)));
        }
        log.ok(1, 2, Whole, seen_at, seen_at + 5.0, taken("x", "b", "a", "1"));
        log.ok(1, 2, Whole, 9_000.0, 9_005.0, whereis("x", None));
        log
    };
    assert_eq!(verdict(&cp(history(false, 2_600.0)), "no-late-expiry"), Holds, "ttl and a second");
    assert_eq!(verdict(&cp(history(false, 3_500.0)), "no-late-expiry"), Violated);
    assert_eq!(verdict(&cp(history(true, 3_500.0)), "no-late-expiry"), Holds);
    assert_eq!(verdict(&cp(history(true, 5_500.0)), "no-late-expiry"), Violated);
}

#[test]
fn a_new_leader_may_give_a_lease_its_full_time_again() {
    let history = |cut: bool| {
        let mut log = held();
        if cut {
            log.cut(900.0, 1_000.0);
        }
        log.ok(1, 2, Whole, 3_500.0, 3_505.0, taken("x", "b", "a", "1"));
        log.ok(1, 2, Whole, 19_000.0, 19_005.0, whereis("x", None));
        log
    };
    assert_eq!(cp(history(false)).expiry.late.len(), 1);
    assert_eq!(cp(history(true)).expiry.late.len(), 0);
}

#[test]
fn entries_of_a_revoked_lease_are_gone_once_the_revoke_is_answered() {
    let history = |seen: Option<(&str, &str)>| {
        let mut log = held();
        let revoke = Operation::Revoke { lease: "a".to_owned(), result: Some(EndResult::Now) };
        log.ok(0, 1, Whole, 700.0, 705.0, revoke);
        log.ok(1, 2, Whole, 800.0, 805.0, whereis("x", seen));
        log.ok(1, 2, Whole, 9_000.0, 9_005.0, whereis("x", seen));
        log
    };
    let found = cp(history(None));
    assert_eq!(verdict(&found, "linearizable-names"), Holds, "{:?}", found.promises);
    assert_eq!(verdict(&found, "nothing-lost"), Unknown, "it was ended");
    let found = cp(history(Some(("a", "1"))));
    assert_eq!(verdict(&found, "linearizable-names"), Violated);
    assert_eq!(verdict(&found, "nothing-resurrected"), Violated);
}

#[test]
fn members_end_with_their_lease_and_not_before() {
    let history = |at, seen: &[&str]| {
        let mut log = Log::default();
        log.ok(0, 1, Whole, 0.0, 5.0, create_lease("a", 1_000));
        let Operation::Join { group, member, result, .. } = join("g", "a", "1") else { unreachable!() };
        log.ok(0, 1, Whole, 10.0, 15.0, Operation::Join { group, member, lease: Some("a".to_owned()), result });
        log.ok(1, 2, Whole, at, at + 5.0, members("g", seen, Some(if seen.is_empty() { 2 } else { 1 })));
        log
    };
    assert_eq!(verdict(&cp(history(500.0, &["a"])), "linearizable-groups"), Holds);
    assert_eq!(verdict(&cp(history(500.0, &[])), "linearizable-groups"), Violated);
    assert_eq!(verdict(&cp(history(1_500.0, &[])), "linearizable-groups"), Holds);
}

#[test]
fn a_client_is_certain_only_while_its_lease_surely_lives() {
    let mut log = held();
    // The owner cannot be certain from 1,500 ms on. At 2,000 ms it learns that the lease lives.
    log.ok(0, 1, Whole, 1_990.0, 2_000.0, alive("a"));
    log.ok(1, 2, Whole, 1_600.0, 1_605.0, register("x", "b", "2"));
    log.ok(1, 2, Whole, 9_000.0, 9_005.0, whereis("x", Some(("b", "2"))));
    let found = cp(log);
    let overlaps = found.certainties.overlaps.iter().map(|o| (o.from_ms, o.to_ms)).collect::<Vec<_>>();
    assert_eq!(overlaps, [(2_000.0, 2_990.0)]);
}

#[test]
fn tokens_must_rise_and_belong_to_one_owner() {
    let history = |second: &str| {
        let mut log = Log::default();
        log.ok(0, 1, Whole, 0.0, 5.0, register("x", "a", "5"));
        log.ok(0, 1, Whole, 10.0, 15.0, unregister("x", "5"));
        log.ok(1, 2, Whole, 20.0, 25.0, register("x", "b", second));
        log
    };
    assert_eq!(verdict(&cp(history("6")), "tokens-rise"), Holds);
    assert_eq!(verdict(&cp(history("4")), "tokens-rise"), Violated);
    assert_eq!(verdict(&cp(history("5")), "tokens-rise"), Violated);
}

#[test]
fn fencing_must_stop_a_stale_owners_write_but_not_the_current_owners() {
    let history = |writes: &[(f64, &str, &str, bool)]| {
        let mut log = followed(1_600.0);
        for (at, owner, token, accepted) in writes {
            log.wrote(*at, "x", owner, token, *accepted);
        }
        log
    };
    let stopped = cp(history(&[(100.0, "a", "1", true), (2_000.0, "b", "2", true), (2_500.0, "a", "1", false)]));
    assert_eq!(verdict(&stopped, "stale-owners-fenced"), Holds);
    assert_eq!(stopped.fencing.saves, 1);
    let let_through = cp(history(&[(2_000.0, "b", "2", true), (2_500.0, "a", "1", true)]));
    assert_eq!(verdict(&let_through, "stale-owners-fenced"), Violated);
    let wrongly_stopped = cp(history(&[(100.0, "a", "1", false)]));
    assert_eq!(verdict(&wrongly_stopped, "stale-owners-fenced"), Violated);
    let untried = cp(history(&[(100.0, "a", "1", true)]));
    assert_eq!(verdict(&untried, "stale-owners-fenced"), Unknown);
    // The promise still applies, but this run did not test it. That is not a failure.
    let promise = untried.promises.iter().find(|promise| promise.id == "stale-owners-fenced").unwrap();
    assert!(promise.promised && !promise.tested && !promise.counts());
}
