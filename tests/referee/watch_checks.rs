//! Watch events, loss notices and lists: every analysis convicts a history with its fault, and
//! accepts the same history without it.

use quorate_referee::FaultState::Installed;
use quorate_referee::Side::{Majority, Minority, Whole};
use quorate_referee::Verdict::{Holds, Unknown, Violated};
use quorate_referee::internals::analysis::lines;
use quorate_referee::{ChangeKind, ChangeRevision, KeepAliveResult, WatchedChange, WatcherEvent};

use crate::analysis::{ap, cp, verdict};
use crate::history_builder::{Log, alive, claim, create_lease, join, keep_alive, record, register, unregister};

fn change(kind: ChangeKind, key: &str, owner: &str, token: &str) -> WatchedChange {
    let (key, owner, token) = (key.to_owned(), owner.to_owned(), token.to_owned());
    WatchedChange { kind, key, owner, token, lease: None, current: None }
}

fn numbered(number: u64, change: WatchedChange) -> WatcherEvent {
    WatcherEvent::Change { revision: ChangeRevision::Number(number), changes: vec![change] }
}

fn ap_change(origin: &str, number: u64, change: WatchedChange) -> WatcherEvent {
    let revision = ChangeRevision::Operation { origin: origin.to_owned(), number };
    WatcherEvent::Change { revision, changes: vec![change] }
}

fn begun(after: Option<&str>) -> WatcherEvent {
    WatcherEvent::Begun { after: after.map(str::to_owned), prefix: None }
}

/// Registers three names and ends one: revisions 1 to 4. One watcher receives everything. The other
/// one gets the given events, and resumes once.
fn watched(second: &[(f64, WatcherEvent)]) -> Log {
    let mut log = Log::default();
    log.watched(0, 0.0, begun(None));
    log.watched(1, 0.0, begun(None));
    for (number, name) in [(1, "x"), (2, "y"), (3, "z")] {
        let at = number as f64 * 100.0;
        let token = number.to_string();
        log.ok(0, 1, Whole, at, at + 5.0, register(name, "a", &token));
        log.watched(0, at + 6.0, numbered(number, change(ChangeKind::Registered, name, "a", &token)));
    }
    log.ok(0, 1, Whole, 400.0, 405.0, unregister("y", "2"));
    log.watched(0, 406.0, numbered(4, change(ChangeKind::Ended, "y", "a", "2")));
    log.watched(0, 410.0, begun(Some("4")));
    for (at, received) in second {
        log.watched(1, *at, received.clone());
    }
    for watcher in [0, 1] {
        log.watched(watcher, 3_000.0, WatcherEvent::CaughtUp);
    }
    log
}

fn whole() -> Vec<(f64, WatcherEvent)> {
    let x = numbered(1, change(ChangeKind::Registered, "x", "a", "1"));
    let y = numbered(2, change(ChangeKind::Registered, "y", "a", "2"));
    let z = numbered(3, change(ChangeKind::Registered, "z", "a", "3"));
    let gone = numbered(4, change(ChangeKind::Ended, "y", "a", "2"));
    let bookmark = WatcherEvent::Progress { revision: Some(2) };
    vec![(110.0, x), (210.0, y), (220.0, bookmark), (310.0, z), (410.0, gone)]
}

#[test]
fn a_watch_with_all_events_in_order_holds() {
    let found = cp(watched(&whole()));
    assert_eq!(verdict(&found, "watch-exact"), Holds, "{:?}", found.watches);
    assert_eq!(found.watches.reported, 8);
}

#[test]
fn a_gap_a_repetition_a_wrong_order_and_a_split_bookmark_are_found() {
    let without = |left_out: usize| {
        let mut received = whole();
        received.remove(left_out);
        cp(watched(&received)).watches
    };
    assert_eq!(lines(&without(3).missed), ["z: watcher 1 never received revision 3"]);
    assert_eq!(lines(&without(4).missed), ["y: watcher 1 never received revision 4"], "it says that it has caught up");
    // The calls that prove it: the one that granted z, and the ones that granted and ended y.
    assert_eq!([without(3).missed[0].calls.len(), without(4).missed[0].calls.len()], [1, 2]);
    let mut twice = whole();
    twice.push((500.0, twice[3].1.clone()));
    assert_eq!(cp(watched(&twice)).watches.repeated.len(), 1);
    let mut swapped = whole();
    swapped[3].0 = 420.0;
    assert_eq!(cp(watched(&swapped)).watches.disordered.len(), 1);
    let mut early = whole();
    early[2].1 = WatcherEvent::Progress { revision: Some(3) };
    assert_eq!(cp(watched(&early)).watches.disordered.len(), 1, "the bookmark was not true");
    assert_eq!(verdict(&cp(watched(&early)), "watch-exact"), Violated);
}

#[test]
fn an_event_that_differs_or_never_happened_is_untrue() {
    let mut other = whole();
    other[3].1 = numbered(3, change(ChangeKind::Registered, "z", "b", "3"));
    let found = cp(watched(&other)).watches;
    assert!(lines(&found.untrue).iter().any(|line| line.contains("differently")), "{found:?}");
    assert!(lines(&found.untrue).iter().any(|line| line.contains("nobody ever asked for")), "{found:?}");
}

#[test]
fn events_before_a_resync_may_be_missing() {
    let mut received = whole();
    received[1].1 = WatcherEvent::Resync;
    assert_eq!(cp(watched(&received)).watches.missed, []);
    assert_eq!(cp(watched(&received)).watches.resyncs, 1);
}

#[test]
fn a_watcher_with_a_filter_gets_what_matches_and_nothing_else() {
    let history = |keys: &[(&str, u64)]| {
        let mut log = watched(&whole());
        log.watched(2, 0.0, WatcherEvent::Begun { after: None, prefix: Some("z".to_owned()) });
        log.watched(2, 1.0, WatcherEvent::Progress { revision: Some(0) });
        for (key, number) in keys {
            let token = number.to_string();
            log.watched(2, 350.0, numbered(*number, change(ChangeKind::Registered, key, "a", &token)));
        }
        log.watched(2, 3_000.0, WatcherEvent::CaughtUp);
        cp(log).watches
    };
    let right = history(&[("z", 3)]);
    assert_eq!((right.missed.len(), right.untrue.len()), (0, 0), "{right:?}");
    assert_eq!(history(&[]).missed.len(), 1);
    assert_eq!(history(&[("x", 1), ("z", 3)]).untrue.len(), 1);
}

/// Without a global order: operations 1 and 2 of two origins.
fn gossiped(second: &[(f64, WatcherEvent)]) -> Log {
    let mut log = Log::default();
    for watcher in [0, 1] {
        log.watched(watcher, 0.0, begun(None));
    }
    let all = every_operation();
    for (at, received) in &all {
        log.watched(0, *at, received.clone());
    }
    log.ok(0, 1, Whole, 1_500.0, 1_505.0, register("x", "a", "1.1.a.1"));
    log.ok(1, 2, Whole, 1_500.0, 1_505.0, register("y", "b", "1.2.b.1"));
    log.ok(0, 1, Whole, 1_600.0, 1_605.0, unregister("x", "1.1.a.1"));
    log.ok(1, 2, Whole, 1_600.0, 1_605.0, register("z", "c", "2.2.b.2"));
    for (at, received) in second {
        log.watched(1, *at, received.clone());
    }
    for watcher in [0, 1] {
        log.watched(watcher, 2_500.0, begun(Some("there")));
        log.watched(watcher, 5_000.0, WatcherEvent::CaughtUp);
    }
    for node in 1..=5 {
        log.view(node, 6_000.0 + node as f64, &[("y", "b", "1.2.b.1"), ("z", "c", "2.2.b.2")]);
    }
    log
}

fn every_operation() -> Vec<(f64, WatcherEvent)> {
    let x = ap_change("1.a", 1, change(ChangeKind::Registered, "x", "a", "1.1.a.1"));
    let gone = ap_change("1.a", 2, change(ChangeKind::Ended, "x", "a", "1.1.a.1"));
    let y = ap_change("2.b", 1, change(ChangeKind::Registered, "y", "b", "1.2.b.1"));
    let z = ap_change("2.b", 2, change(ChangeKind::Registered, "z", "c", "2.2.b.2"));
    vec![(1_510.0, x), (1_512.0, y), (1_610.0, gone), (1_612.0, z)]
}

#[test]
fn ap_events_are_ordered_per_origin_and_may_repeat() {
    let mut received = every_operation();
    // The other origin comes first, and one operation is repeated.
    received.swap(0, 1);
    (received[0].0, received[1].0) = (received[1].0, received[0].0);
    received.push((1_700.0, received[3].1.clone()));
    let found = ap(gossiped(&received));
    assert_eq!(verdict(&found, "watch-at-least-once"), Holds, "{:?}", found.watches);
    assert!(found.watches.compared_at_end > 3);
}

#[test]
fn a_watcher_may_learn_of_an_owner_from_the_end_of_the_one_before() {
    for (current, expected) in [(Some(("c".to_owned(), "2.2.b.2".to_owned())), Holds), (None, Violated)] {
        let mut received = every_operation();
        received[3].1 =
            ap_change("1.a", 3, WatchedChange { current, ..change(ChangeKind::Ended, "z", "d", "1.3.c.1") });
        assert_eq!(verdict(&ap(gossiped(&received)), "watch-at-least-once"), expected);
    }
}

#[test]
fn an_ap_event_that_is_missing_or_out_of_order_convicts() {
    let mut missed = every_operation();
    missed.remove(2);
    let found = ap(gossiped(&missed));
    assert_eq!(verdict(&found, "watch-at-least-once"), Violated);
    assert_eq!(found.watches.wrong_at_end.len(), 1, "{:?}", found.watches);
    let mut turned = every_operation();
    turned[0].0 = 1_650.0;
    assert_eq!(ap(gossiped(&turned)).watches.disordered.len(), 1);
}

/// Lets `a` and `b` join `g`. The watcher's position is lost, and `c` joins.
fn after_a_resync(received: &[WatcherEvent], shown: &[&str]) -> Vec<String> {
    let mut log = Log::default();
    log.ok(0, 1, Whole, 1_500.0, 1_505.0, join("g", "a", "1.1.a.1"));
    log.ok(1, 2, Whole, 1_500.0, 1_505.0, join("g", "b", "1.2.b.1"));
    log.ok(1, 2, Whole, 1_700.0, 1_705.0, join("g", "c", "2.2.b.2"));
    log.watched(0, 0.0, begun(None));
    for (at, received) in received.iter().enumerate() {
        log.watched(0, 1_800.0 + at as f64, received.clone());
    }
    log.watched(0, 5_000.0, WatcherEvent::CaughtUp);
    for node in 1..=5 {
        log.full_view(node, 6_000.0 + node as f64, &[], &[("g", shown)]);
    }
    lines(&ap(log).watches.wrong_at_end)
}

#[test]
fn after_an_ap_resync_only_what_the_watcher_received_since_must_match_the_nodes() {
    let here = |member: &str| change(ChangeKind::Joined, "g", member, "t");
    let joined = ap_change("2.b", 2, here("c"));
    let left = ap_change("2.b", 3, change(ChangeKind::Left, "g", "b", "t"));
    let none = Vec::<String>::new();
    let unfinished = [WatcherEvent::Resync, joined.clone()];
    assert_eq!(after_a_resync(&unfinished, &["a", "b", "c"]), none);
    assert_eq!(after_a_resync(&unfinished, &["a", "b"]).len(), 1, "it received c");
    assert_eq!(after_a_resync(&[WatcherEvent::Resync, joined.clone(), left], &["a", "b", "c"]).len(), 1, "b had left");
    let state = WatcherEvent::Change { revision: ChangeRevision::Local, changes: vec![here("a"), here("b")] };
    let whole = [WatcherEvent::Resync, state, WatcherEvent::Progress { revision: None }, joined];
    assert_eq!(after_a_resync(&whole, &["a", "b", "c"]), none);
    assert_eq!(after_a_resync(&whole, &["a", "b", "c", "d"]).len(), 1, "all that there was, and no d");
}

#[test]
fn watches_that_nobody_resumed_prove_nothing() {
    let mut log = Log::default();
    log.ok(0, 1, Whole, 100.0, 105.0, register("x", "a", "1"));
    log.watched(0, 0.0, begun(None));
    log.watched(0, 106.0, numbered(1, change(ChangeKind::Registered, "x", "a", "1")));
    assert_eq!(verdict(&cp(log), "watch-exact"), Unknown);
}
