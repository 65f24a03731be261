//! The table of what an application would have noticed, on histories that are written by hand.

use std::collections::BTreeMap;

use quorate_referee::ApplicationEvent::{
    self, Blocked, InstanceCrashed, InstanceStarted, Listed, LockAcquired, LockLost, Started,
    TermEnded, Unblocked,
};
use quorate_referee::FaultState::Installed;
use quorate_referee::Side::{Majority, Minority, Stopped, Whole};
use quorate_referee::Verdict::{Holds, Violated};
use quorate_referee::{
    CheckedRuns, Downtime, EventKind, Fact, FactKind, FinishedRun, GuaranteeId, Noticed, Operation,
    PlaceImpact, Region, Regions, RequestKind, RunSet, Side, analyse, check_runs,
};

use crate::history_builder::{AP, CP, Log, between, join, register, whereis};
use crate::report::{comparison, terminal_words};

/// Adds a write at each server every 100 ms for ten seconds. `side` returns the side of a server at
/// a time, and whether it acknowledges the write.
pub fn add_writes(log: &mut Log, side: impl Fn(u64, u32) -> (Side, bool)) {
    for at in (50..10_000).step_by(100) {
        for node in 1..=5 {
            let (side, is_served) = side(node, at);
            let name = format!("{node}-{at}");
            let end = (f64::from(at + 10), if is_served { EventKind::Ok } else { EventKind::Fail });
            log.call(node, node, side, at.into(), register(&name, "a", &name), Some(end));
        }
    }
}

pub fn region(name: &str, servers: Vec<u64>) -> Region {
    Region { name: name.to_owned(), servers, round_trip_ms: BTreeMap::new() }
}

pub fn checked(run: FinishedRun) -> CheckedRuns {
    check_runs(RunSet { runs: vec![run], skipped: Vec::new(), ..comparison() })
}

fn by_place<T>(run: &FinishedRun, figure: fn(PlaceImpact) -> Option<T>) -> Vec<(String, T)> {
    let places = analyse(run).impact.into_iter();
    places.map(|place| (place.place.clone(), figure(place).expect("it is measured"))).collect()
}

fn totals(run: &FinishedRun, figure: fn(PlaceImpact) -> Option<Downtime>) -> Vec<(String, f64)> {
    by_place(run, figure).into_iter().map(|(place, time)| (place, time.total_ms)).collect()
}

fn sides(majority: f64, minority: f64) -> Vec<(String, f64)> {
    vec![("majority".to_owned(), majority), ("minority".to_owned(), minority)]
}

#[test]
fn a_server_that_serves_nothing_is_named_but_its_clients_fail_over() {
    let mut log = Log::default();
    log.fault("bridge", 2_000.0, 6_000.0, between(&[1, 2], &[4, 5]), Vec::new(), Installed);
    add_writes(&mut log, |node, at| match at {
        2_000..6_000 => (Majority, node != 2),
        _ => (Whole, true),
    });
    let run = log.run("db", CP);
    let outages =
        by_place(&run, |place| place.no_writes.map(|it| (it.total_ms, it.longest_ms, it.only_at)));
    assert_eq!(outages, [("all servers".to_owned(), (3_910.0, 3_910.0, vec![2]))]);
    let text = terminal_words(&checked(run));
    let summary = "with a partial partition. It lasted 4.0 s. db kept accepting writes.";
    assert!(text.contains(summary), "{text}");
}

#[test]
fn a_stopped_server_is_an_outage_only_if_its_whole_region_is_stopped() {
    let mut log = Log::default();
    log.fault("kill", 2_000.0, 6_000.0, Vec::new(), vec![3, 5], Installed);
    add_writes(&mut log, |node, at| match (node, at) {
        (3 | 5, 2_000..6_000) => (Stopped, false),
        (_, 2_000..6_000) => (Majority, true),
        _ => (Whole, true),
    });
    let mut run = log.run("db", CP);
    run.header.regions = Regions(vec![region("east", vec![1, 2, 3, 4]), region("west", vec![5])]);
    let expected = [("east".to_owned(), 0.0), ("west".to_owned(), 3_999.0)];
    assert_eq!(totals(&run, |it| it.no_writes), expected);
}

#[test]
fn the_headline_and_the_liveness_rule_follow_the_servers_that_were_really_down() {
    for (links, killed, headline) in [
        (Vec::new(), vec![1, 2, 3], "Five servers, with a kill of 3 servers."),
        (
            [between(&[1, 2], &[3, 4, 5]), between(&[3, 4], &[5])].concat(),
            Vec::new(),
            "Five servers, with a partition into groups of 2, 2 and 1.",
        ),
    ] {
        let mut log = Log::default();
        log.fault("halves", 2_000.0, 6_000.0, links, killed.clone(), Installed);
        add_writes(&mut log, |node, at| match at {
            2_000..6_000 if killed.contains(&node) => (Stopped, false),
            2_000..6_000 => (Minority, false),
            _ => (Whole, true),
        });
        let checked = checked(log.run("db", CP));
        let found = &checked.findings[0];
        let liveness = found.guarantee(GuaranteeId::MajorityGoesOn).expect("it applies");
        assert!(!liveness.tested && found.doubts.is_empty(), "{liveness:?} {:?}", found.doubts);
        let text = terminal_words(&checked);
        assert!(text.contains(headline) && !text.contains("minority"), "{text}");
    }
}

#[test]
fn the_headline_is_true_of_every_system_and_of_servers_that_were_killed_together() {
    let headline = |kills: [&[(f64, u64)]; 2]| {
        let runs = kills.map(|kills| {
            let mut log = Log::default();
            for (until, node) in kills {
                log.fault("kill", 2_000.0, *until, Vec::new(), vec![*node], Installed);
            }
            let mut run = log.run("db", CP);
            run.header.regions =
                Regions(vec![region("east", vec![1, 2, 3, 4]), region("west", vec![5])]);
            run
        });
        terminal_words(&check_runs(RunSet { runs: runs.into(), ..comparison() }))
    };
    assert!(headline([&[(3e3, 5)], &[(3e3, 5)]]).contains("with a kill of west."));
    assert!(headline([&[(3e3, 1)], &[(3e3, 5)]]).contains("with a kill of a single server."));
    let staged = [(3e3, 1), (4e3, 2), (5e3, 3), (6e3, 4), (7e3, 5)];
    assert!(headline([&staged, &staged]).contains("with a kill of all servers."));
}

#[test]
fn latency_is_split_by_side_and_a_harmless_fault_does_not_hide_a_costly_one() {
    let mut log = Log::default();
    log.partition(1_000.0, 2_000.0);
    log.partition(3_000.0, 4_000.0);
    for (node, side, at, took) in [
        (1, Whole, 100.0, 4.0),
        (3, Whole, 2_500.0, 6.0),
        (3, Majority, 1_500.0, 40.0),
        (3, Majority, 3_100.0, 2.0),
        (3, Majority, 3_200.0, 2.0),
    ] {
        log.ok(node, node, side, at, at + took, whereis("x", None));
    }
    let medians = by_place(&log.run("db", CP), |place| {
        let latency = place.read_latency?;
        Some([latency.no_fault, latency.in_faults].map(|it| it.map(|it| it.p50_ms)))
    });
    assert_eq!((medians[0].1, medians[1].1), ([Some(6.0), Some(40.0)], [Some(4.0), None]));
}

#[test]
fn a_write_that_all_servers_forget_is_lost_even_if_the_system_does_not_claim_durability() {
    let mut log = Log::default();
    log.ok(1, 1, Whole, 100.0, 101.0, register("x", "a", "1"));
    log.ok(1, 1, Whole, 200.0, 201.0, join("g", "m", "2"));
    log.fault("kill-all", 1_000.0, 2_000.0, Vec::new(), (1..=5).collect(), Installed);
    log.ok(1, 1, Whole, 3_000.0, 3_001.0, register("y", "b", "3"));
    for (node, at) in (1..=5).flat_map(|node| [(node, 8_000.0), (node, 9_000.0)]) {
        log.view(node, at, &[("y", "b", "3")]);
    }
    let checked = checked(log.run("gossip", AP));
    let verdict = |id| checked.findings[0].guarantee(id).map(|it| (it.verdict, it.guaranteed));
    assert_eq!(verdict(GuaranteeId::Durable), Some((Violated, false)));
    assert_eq!(verdict(GuaranteeId::NothingLost), Some((Holds, true)));
    let text = terminal_words(&checked);
    assert!(text.contains("lost acknowledged writes"), "{text}");
    assert_eq!(checked.findings[0].lost_writes().map(|lost| lost.count), Some(2));
}

#[test]
fn failed_writes_are_no_outage_of_reads() {
    let mut log = Log::default();
    log.partition(2_000.0, 6_000.0);
    for at in (2_000..6_000).step_by(500).map(f64::from) {
        log.ok(1, 1, Minority, at, at + 1.0, whereis("x", None));
        let end = Some((at + 490.0, EventKind::Fail));
        log.call(1, 1, Minority, at + 2.0, register("x", "a", "1"), end);
    }
    let run = log.run("db", CP);
    assert_eq!(totals(&run, |it| it.no_writes), sides(0.0, 3_988.0));
    assert_eq!(totals(&run, |it| it.no_reads), sides(0.0, 0.0));
}

#[test]
fn a_server_whose_clients_are_all_blocked_in_reads_does_not_hide_an_outage_of_writes() {
    let mut log = Log::default();
    log.partition(2_000.0, 6_000.0);
    for (node, operation) in [(1, register("x", "a", "1")), (2, whereis("x", None))] {
        log.call(node, node, Minority, 2_100.0, operation, Some((3_000.0, EventKind::Fail)));
    }
    assert_eq!(totals(&log.run("db", CP), |it| it.write_outage), sides(0.0, 900.0));
}

#[test]
fn a_client_fails_over_only_to_the_servers_on_its_side() {
    for (failing, expected) in [(&[1][..], 0.0), (&[1, 2], 3_910.0), (&[1, 3, 4], 0.0)] {
        let mut log = Log::default();
        log.partition(2_000.0, 6_000.0);
        add_writes(&mut log, |node, at| {
            (Whole, !(failing.contains(&node) && (2_000..6_000).contains(&at)))
        });
        assert_eq!(totals(&log.run("db", CP), |it| it.write_outage), sides(0.0, expected));
    }
}

/// Returns a run with these events of the applications, and a partition from 2 s to 8.001 s.
fn applications(system: &str, events: Vec<(u32, u64, ApplicationEvent)>) -> FinishedRun {
    let mut log = Log::default();
    log.partition(2_000.0, 8_000.0);
    for (at, home, event) in events.into_iter().chain([(12_000, 1, ApplicationEvent::Stopped)]) {
        log.nemesis(at.into(), Operation::Noticed(Noticed { home, event }));
    }
    log.run(system, CP)
}

#[test]
fn the_lock_is_counted_by_the_events_of_the_candidates_and_the_worse_result_is_marked() {
    let runs = [("early", 4_500), ("late", 8_500)].map(|(system, lost)| {
        applications(
            system,
            vec![
                (100, 2, LockAcquired { lock: 2 }),
                (lost, 2, LockLost { lock: 2 }),
                (6_000, 3, LockAcquired { lock: 2 }),
                (100, 4, LockAcquired { lock: 4 }),
                (9_500, 5, Blocked { request: RequestKind::Read, since: 9_000_000_000 }),
            ],
        )
    });
    let text = terminal_words(&check_runs(RunSet { runs: runs.into(), ..comparison() }));
    for words in [
        "second holder ┆ never ┆ 2.5 s ▲",
        "vacant ┆ 1.5 s ┆ never",
        "Reads were blocked ┆ 3.0 s ┆ 3.0 s",
    ] {
        assert!(text.contains(words), "{words} is not in {text}");
    }
}

#[test]
fn a_service_behind_a_partition_is_missing_but_not_reachable() {
    let list =
        |names: &[&str]| Listed { instances: names.iter().map(|it| it.to_string()).collect() };
    let start = |name: &str, in_fault| InstanceStarted { instance: name.to_owned(), in_fault };
    let mut events = vec![
        (0, 1, start("steady", false)),
        (0, 1, start("old", false)),
        (2_000, 1, InstanceCrashed { instance: "old".to_owned() }),
        (2_000, 1, start("new", true)),
        (5_000, 3, list(&[])),
    ];
    for home in 1..=5 {
        events.push((500, home, list(&["steady", "old"])));
        events.push((8_501, home, list(&["steady", "new"])));
    }
    let run = applications("db", events);
    assert_eq!(totals(&run, |it| it.service_missing), sides(3_501.0, 0.0));
    assert_eq!(totals(&run, |it| it.reachable_service_missing), sides(500.0, 0.0));
    assert_eq!(totals(&run, |it| it.new_service_invisible), sides(500.0, 6_501.0));
    assert_eq!(totals(&run, |it| it.dead_listed), sides(6_501.0, 6_501.0));
    let text = terminal_words(&checked(run));
    assert!(text.contains("A crashed service stayed listed ┆ 6.5 s (until the heal)"), "{text}");
}

#[test]
fn a_second_holder_before_the_deadline_of_the_first_is_a_violation() {
    for (deadline_ms, noticed, held_twice_ms, vacant_ms) in [
        (Some(6_100), 6_200, 100.0, 0.0),
        (Some(5_000), 11_000, 0.0, 1_000.0),
        // An old history has no deadlines, so its holders get a TTL to notice their loss.
        (None, 7_000, 0.0, 0.0),
        (None, 11_000, 5_000.0, 0.0),
    ] {
        let mut events = vec![
            (0, 2, Started { ttl_ms: 3_000 }),
            (100, 2, LockAcquired { lock: 2 }),
            (6_000, 3, LockAcquired { lock: 2 }),
        ];
        if let Some(ms) = deadline_ms {
            events.push((noticed, 2, TermEnded { lock: 2, deadline: ms * 1_000_000 }));
        }
        events.push((noticed, 2, LockLost { lock: 2 }));

        let found = analyse(&applications("db", events));
        assert_eq!(found.verdict == Violated, held_twice_ms > 0.0, "{deadline_ms:?}, {noticed}");
        let lock = found.lock.unwrap();
        assert_eq!([lock.held_twice.total_ms, lock.vacant.total_ms], [held_twice_ms, vacant_ms]);
    }
}

#[test]
fn without_consensus_a_holder_past_its_deadline_may_either_stop_or_work_on() {
    let events = vec![
        (100, 2, LockAcquired { lock: 2 }),
        (4_100, 2, TermEnded { lock: 2, deadline: 4_000_000_000 }),
        (6_000, 3, LockAcquired { lock: 2 }),
        (7_000, 2, LockAcquired { lock: 2 }),
        (9_000, 2, LockLost { lock: 2 }),
    ];
    let run = FinishedRun { guarantees: AP, ..applications("gossip", events) };
    let lock = analyse(&run).lock.unwrap();
    assert_eq!([lock.vacant.longest_ms, lock.held_twice.longest_ms], [2_000.0, 3_000.0]);
}

/// Returns the events of writers that were blocked, from their servers and their periods.
fn blocked_writers(waits: &[(u64, u32, u32)]) -> Vec<(u32, u64, ApplicationEvent)> {
    let request = RequestKind::Write;
    let events = waits.iter().flat_map(|&(home, from, to)| {
        let since = u64::from(from) * 1_000_000;
        [(from, home, Blocked { request, since }), (to, home, Unblocked { request })]
    });
    events.collect()
}

#[test]
fn the_headline_does_not_generalise_from_slow_clients() {
    for (majority, expected) in [
        ([(3, 2_000, 7_500), (4, 2_000, 3_000), (5, 2_000, 3_000)], "5.5 s at one client"),
        ([(3, 2_000, 4_000), (4, 3_900, 5_500), (5, 5_400, 7_000)], "2.0 s at one client"),
        ([(3, 2_000, 3_100), (4, 2_000, 3_000), (5, 2_000, 3_000)], "1.1 s"),
    ] {
        let waits = [&majority[..], &[(1, 2_000, 8_000), (2, 2_000, 8_000)]].concat();
        let text = terminal_words(&checked(applications("db", blocked_writers(&waits))));
        let headline = format!("up to {expected} in the majority and 6.0 s in the minority");
        assert!(text.contains(&headline), "{text}");
    }
}

#[test]
fn the_headline_has_no_short_time_for_a_majority_that_was_down_for_longer() {
    let mut log = Log::default();
    log.partition(1_000.0, 9_000.0);
    log.slow_restart(&[1, 2, 3, 4, 5], 3_000.0, 4_000.0, 9_100.0);
    add_writes(&mut log, |node, at| match (node, at) {
        (1 | 2, 1_000..9_000) | (_, 1_000..2_000 | 3_000..8_000) => (Minority, false),
        _ => (Whole, true),
    });
    let text = terminal_words(&checked(log.run("db", CP)));
    assert!(text.contains("blocked writes for up to 7.9 s without a majority."), "{text}");
}

#[test]
fn the_headline_says_by_how_much_a_slow_link_slowed_requests() {
    let mut log = Log::default();
    log.fault("delay", 2_000.0, 6_000.0, Vec::new(), Vec::new(), Installed);
    log.ok(1, 1, Whole, 100.0, 102.0, register("x", "a", "1"));
    log.ok(1, 1, Whole, 200.0, 201.0, whereis("z", None));
    log.ok(1, 1, Majority, 3_000.0, 3_125.0, register("y", "a", "2"));
    log.ok(1, 1, Majority, 4_000.0, 4_002.0, whereis("z", None));
    let text = terminal_words(&checked(log.run("db", CP)));
    assert!(text.contains("slowed the median registration from 2.0 ms to 125 ms."), "{text}");
}

#[test]
fn only_a_time_that_grows_with_the_partition_is_marked() {
    for (ttl_ms, lost, acquired, expected) in [
        (3_000, 8_100, 5_000, "second holder ┆ 3.1 s (until the heal) │"),
        (3_000, 4_000, 6_000, "vacant ┆ 2.0 s │"),
        (3_000, 4_000, 8_100, "vacant ┆ 4.1 s (until the heal) │"),
        // The lease would have expired at about this time in a longer partition too.
        (5_000, 6_000, 8_100, "vacant ┆ 2.1 s (fault too short) │"),
        (5_000, 9_000, 7_900, "second holder ┆ 1.1 s (until the heal) │"),
        (5_000, 11_000, 11_000, "second holder ┆ not yet (would grow) │"),
        (3_000, 11_000, 11_000, "second holder ┆ never │"),
    ] {
        let events = vec![
            (0, 2, Started { ttl_ms }),
            (100, 2, LockAcquired { lock: 2 }),
            (lost, 2, LockLost { lock: 2 }),
            (acquired, 3, LockAcquired { lock: 2 }),
        ];
        let run = FinishedRun { guarantees: AP, ..applications("db", events) };
        let text = terminal_words(&checked(run));
        assert!(text.contains(expected), "{expected} is not in {text}");
        assert!(text.contains("a partition that cut off 2 servers. It lasted 6.0 s."), "{text}");
    }
}

#[test]
fn the_times_of_two_crashed_services_do_not_add_up() {
    let mut events = vec![
        (100, 1, Listed { instances: ["a".to_owned(), "b".to_owned()].into() }),
        (6_000, 1, Listed { instances: ["b".to_owned()].into() }),
        (8_000, 1, Listed { instances: [].into() }),
    ];
    for (name, crashed) in [("a", 2_000), ("b", 5_000)] {
        events.push((0, 1, InstanceStarted { instance: name.to_owned(), in_fault: false }));
        events.push((crashed, 1, InstanceCrashed { instance: name.to_owned() }));
    }
    let longest = by_place(&applications("db", events), |it| Some(it.dead_listed?.longest_ms));
    assert_eq!(longest, sides(0.0, 4_000.0));
}

#[test]
fn a_wait_does_not_end_when_its_client_changes_sides() {
    let mut log = Log::default();
    log.partition(2_000.0, 6_000.0);
    log.fault("halves", 7_000.0, 9_000.0, between(&[1, 2, 3], &[4, 5]), Vec::new(), Installed);
    for (at, home, event) in blocked_writers(&[(1, 2_000, 8_000)]) {
        log.nemesis(at.into(), Operation::Noticed(Noticed { home, event }));
    }
    let longest = by_place(&log.run("db", CP), |it| Some(it.write_outage?.longest_ms));
    assert_eq!(longest, sides(1_000.0, 6_000.0));
}

#[test]
fn a_run_that_ended_early_does_not_win_the_table() {
    let finished = applications("db", blocked_writers(&[(1, 2_000, 8_000)]));
    let mut crashed = applications("crashed", Vec::new());
    crashed.facts.push(Fact::of(FactKind::Unfinished, "n1 exited:\nits log"));

    let set = RunSet { runs: vec![finished, crashed], skipped: Vec::new(), ..comparison() };
    let text = terminal_words(&check_runs(set));
    assert!(text.contains("crashed did not finish its run. Until then, it kept"), "{text}");
    assert!(text.contains("6.0 s (until the heal) ┆ never (run ended early)"), "{text}");
    assert!(text.contains("The run of crashed ended early (n1 exited)."), "{text}");
}

#[test]
fn a_partition_that_is_too_short_for_the_locks_says_what_a_longer_one_does() {
    let events = vec![
        (0, 2, Started { ttl_ms: 5_000 }),
        (0, 1, InstanceStarted { instance: "a".to_owned(), in_fault: false }),
        (100, 1, Listed { instances: ["a".to_owned()].into() }),
        (100, 2, LockAcquired { lock: 2 }),
        (2_000, 1, InstanceCrashed { instance: "a".to_owned() }),
        (6_000, 2, LockLost { lock: 2 }),
        (8_100, 3, LockAcquired { lock: 2 }),
        (8_500, 1, Listed { instances: [].into() }),
    ];
    let text = terminal_words(&checked(applications("cp", events)));
    for words in ["vacant ┆ 2.1 s (would not grow)", "listed ┆ 6.5 s (would grow)", "a prediction"]
    {
        assert!(text.contains(words), "{words} is not in {text}");
    }
}
