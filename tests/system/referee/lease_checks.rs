//! Lease checks on small histories with exact times. These complement the mutation tests of the
//! lease guarantees.

use quorate_referee::Side::Whole;
use quorate_referee::Verdict::{Holds, Unknown, Violated};
use quorate_referee::{EndResult, EventKind, FaultState, GuaranteeId, KeepAliveResult, Operation};

use crate::analysis::{ap, cp, verdict};
use crate::history_builder::{
    Log, alive, claim, create_lease, join, keep_alive, members, register, taken, whereis,
};

/// Lets `a` hold `x` under a lease with a TTL of 1,000 ms. The last keep-alive is at 500 ms, so the
/// lease may expire at 1,500 ms.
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
fn a_name_granted_to_another_before_the_lease_was_due_expired_too_early() {
    let found = cp(followed(1_600.0));
    assert_eq!(verdict(&found, "no-early-expiry"), Holds);
    assert_eq!(verdict(&found, "linearizable-names"), Holds);
    let found = cp(followed(1_200.0));
    assert_eq!(verdict(&found, "no-early-expiry"), Violated);
    assert_eq!(
        verdict(&found, "linearizable-names"),
        Violated,
        "a lease cannot expire before it is due"
    );
    assert_eq!(verdict(&found, "one-certain-owner"), Violated);
    assert_eq!(verdict(&found, "one-owner"), Violated);
}

#[test]
fn an_entry_may_stay_for_a_second_after_the_ttl_counted_from_any_keep_alive() {
    let history = |indeterminate: bool, seen_at| {
        let mut log = held();
        if indeterminate {
            log.call(0, 1, Whole, 1_400.0, alive("a"), Some((2_400.0, EventKind::Info)));
        }
        // Other writes show that the leader can commit.
        for n in 1..80 {
            let at = f64::from(n) * 100.0;
            log.ok(2, 3, Whole, at, at + 5.0, register(&format!("other-{n}"), "c", "9"));
        }
        log.ok(1, 2, Whole, seen_at, seen_at + 5.0, taken("x", "b", "a", "1"));
        log.ok(1, 2, Whole, 9_000.0, 9_005.0, whereis("x", None));
        verdict(&cp(log), "no-late-expiry")
    };
    assert_eq!([history(false, 2_500.0), history(false, 2_900.0)], [Holds, Violated]);
    assert_eq!([history(true, 4_400.0), history(true, 4_800.0)], [Holds, Violated]);
}

#[test]
fn a_lease_has_its_whole_ttl_again_after_a_time_in_which_nothing_was_committed() {
    let mut log = held();
    log.ok(2, 3, Whole, 2_000.0, 2_005.0, register("other", "c", "9"));
    log.ok(1, 2, Whole, 3_900.0, 3_905.0, whereis("x", Some(("a", "1"))));
    log.ok(1, 2, Whole, 9_000.0, 9_005.0, whereis("x", None));
    assert_eq!(verdict(&cp(log), "no-late-expiry"), Holds);
}

#[test]
fn late_responses_to_earlier_writes_do_not_hide_an_outage() {
    let history = |has_outage: bool, seen_at| {
        let mut log = held();
        // A write is acknowledged every 100 ms, even during the outage from 1,400 to 2,200 ms.
        for n in 1..80 {
            let at = n as f64 * 100.0;
            let began = if has_outage && (14..22).contains(&n) { 1_400.0 } else { at };
            log.ok(2 + n, 3, Whole, began, at + 5.0, register(&format!("other-{n}"), "c", "9"));
        }
        log.ok(1, 2, Whole, seen_at, seen_at + 5.0, taken("x", "b", "a", "1"));
        log.ok(1, 2, Whole, 9_000.0, 9_005.0, whereis("x", None));
        verdict(&cp(log), "no-late-expiry")
    };
    assert_eq!(history(false, 3_100.0), Violated);
    assert_eq!([history(true, 3_100.0), history(true, 4_600.0)], [Holds, Violated]);
}

#[test]
fn a_lease_whose_reply_was_lost_has_no_known_deadline() {
    let mut log = Log::default();
    log.call(0, 1, Whole, 0.0, create_lease("a", 1_000), Some((1_000.0, EventKind::Info)));
    log.fault("pause", 0.0, 7_000.0, Vec::new(), vec![1], FaultState::Installed);
    for n in 1..80 {
        let at = f64::from(n) * 100.0;
        log.ok(2, 3, Whole, at, at + 5.0, register(&format!("other-{n}"), "c", "9"));
    }
    // The creation was delayed until its node resumed.
    log.ok(1, 2, Whole, 7_500.0, 7_505.0, alive("a"));
    assert_ne!(verdict(&cp(log), "no-late-expiry"), Violated);
}

#[test]
fn entries_of_a_revoked_lease_are_gone_once_the_revocation_is_acknowledged() {
    let history = |seen: Option<(&str, &str)>| {
        let mut log = held();
        let revoke = Operation::Revoke { lease: "a".to_owned(), result: Some(EndResult::Now) };
        log.ok(0, 1, Whole, 700.0, 705.0, revoke);
        log.ok(1, 2, Whole, 800.0, 805.0, whereis("x", seen));
        log.ok(1, 2, Whole, 9_000.0, 9_005.0, whereis("x", seen));
        log
    };
    let found = cp(history(None));
    assert_eq!(verdict(&found, "linearizable-names"), Holds, "{:?}", found.guarantees);
    let found = cp(history(Some(("a", "1"))));
    assert_eq!(verdict(&found, "linearizable-names"), Violated);
}

#[test]
fn members_expire_with_their_lease_and_not_before() {
    let history = |at, seen: &[&str]| {
        let mut log = Log::default();
        log.ok(0, 1, Whole, 0.0, 5.0, create_lease("a", 1_000));
        let Operation::Join { group, member, result, .. } = join("g", "a", "1") else {
            unreachable!()
        };
        log.ok(
            0,
            1,
            Whole,
            10.0,
            15.0,
            Operation::Join { group, member, lease: Some("a".to_owned()), result },
        );
        log.ok(
            1,
            2,
            Whole,
            at,
            at + 5.0,
            members("g", seen, Some(if seen.is_empty() { 2 } else { 1 })),
        );
        log
    };
    assert_eq!(verdict(&cp(history(500.0, &["a"])), "linearizable-groups"), Holds);
    assert_eq!(verdict(&cp(history(500.0, &[])), "linearizable-groups"), Violated);
    assert_eq!(verdict(&cp(history(1_500.0, &[])), "linearizable-groups"), Holds);
}

/// Like `held`, but the lease's only server is killed or partitioned from 1 s to 20 s.
fn silenced(is_killed: bool) -> Log {
    let mut log = held();
    match is_killed {
        true => log.fault("kill", 1_000.0, 20_000.0, Vec::new(), vec![1], FaultState::Installed),
        false => log.partition(1_000.0, 20_000.0),
    }
    log
}

#[test]
fn a_keep_alive_must_not_revive_a_lease_whose_server_has_been_silent_for_too_long() {
    for is_killed in [true, false] {
        let history = |at: f64, response: Operation| {
            let mut log = silenced(is_killed);
            log.ok(0, 3, Whole, at, at + 5.0, response);
            verdict(&ap(log), "no-lease-revives")
        };
        assert_eq!(history(2_900.0, alive("a")), Unknown, "the timer may still count");
        assert_eq!(history(4_500.0, alive("a")), Violated);
        assert_eq!(history(4_500.0, keep_alive("a", KeepAliveResult::Unknown)), Holds);
    }
}

#[test]
fn an_entry_expires_while_its_server_is_unreachable() {
    for is_killed in [true, false] {
        let history = |at: f64, shown: &[(&str, &str, &str)]| {
            let mut log = silenced(is_killed);
            log.view(3, at, shown);
            verdict(&ap(log), "no-late-expiry")
        };
        assert_eq!(history(2_900.0, &[("x", "a", "1")]), Unknown, "the timer may still count");
        assert_eq!(
            [history(4_500.0, &[("x", "a", "1")]), history(4_500.0, &[])],
            [Violated, Holds]
        );
    }
}

#[test]
fn a_client_is_certain_only_while_its_lease_is_known_to_be_alive() {
    let mut log = followed(1_600.0);
    // The owner cannot be certain from 1,500 ms on. At 2,000 ms it learns that the lease lives.
    log.ok(0, 1, Whole, 1_990.0, 2_000.0, alive("a"));
    let evidence = cp(log).guarantee(GuaranteeId::OneCertainOwner).unwrap().evidence();
    assert_eq!(
        evidence,
        ["x: a and b were both sure that they owned the name from 2.000 s to 2.990 s"]
    );
}

#[test]
fn keep_alives_after_a_partition_do_not_oblige_a_server_to_have_shown_the_entry_during_it() {
    // The lease begins during an earlier fault, so none of its first keep-alives counts.
    let mut log = held();
    log.fault("pause", 0.0, 100.0, Vec::new(), vec![5], FaultState::Installed);
    log.partition(2_000.0, 6_000.0);
    for at in (1_000..14_000).step_by(500).map(f64::from) {
        log.ok(0, 1, Whole, at, at + 5.0, alive("a"));
        let is_hidden = (4_000.0..6_500.0).contains(&at);
        log.view(3, at, if is_hidden { &[] } else { &[("x", "a", "1")] });
    }
    let found = ap(log);
    for id in ["nothing-lost", "nothing-resurrected"] {
        assert_ne!(verdict(&found, id), Violated, "{id}");
    }
}
