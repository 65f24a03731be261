//! Lease expiry under a simulated clock: leader changes, inherited or lost expiries, and
//! keep-alives at any time (protocol C4 and C5). The table and the timers are real; the log is a
//! list.
//!
//! Each rule of C4 can be disabled, and a test gives the counterexample in which a lease then
//! expires early.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;
use quorate_api::{Action, UnixMillis};
use quorate_table::{Command, Events, LeaseEvent, LeaseFacts, LogCommand, Table};
use tokio::time::Instant;

use crate::raft::lease::timers::{LeaseTimers, TimerState};

const TTL_MS: u64 = 5_000;
const TICK_MS: u64 = 100;

/// The injected bugs. Each disables one rule.
#[derive(Clone, Copy, Debug, Default)]
struct Bugs {
    /// Leases expire after half their TTL.
    hasty: bool,
    /// A leader starts its timers, and responds, before it has applied the entries that it
    /// inherited.
    before_first_entry: bool,
    /// A keep-alive does not wait for an expiry that is in flight.
    over_expiry: bool,
    /// A node that leads again continues with the timers of its last leadership.
    old_timers: bool,
}

/// The times of a lease's keep-alives, which bound how early and how late it may expire.
#[derive(Clone, Copy, Debug)]
struct Client {
    /// The time at which the client sent the last acknowledged keep-alive.
    acknowledged_ms: u64,
    /// The time at which its last keep-alive arrived at a leader.
    arrived_ms: u64,
}

/// A cluster that consists of a table and the timers of its current leader.
///
/// It records a violation whenever one of these guarantees is broken:
/// - A lease lasts for its TTL after the last acknowledged keep-alive, because its client relies on
///   that.
/// - A lease is gone a second after its TTL, counted from the last keep-alive or the last election,
///   whichever is later.
struct TestCluster {
    /// The instant that stands for the simulated time 0.
    began: Instant,
    now_ms: u64,
    /// The state after everything that is committed.
    table: Table,
    /// The current leader's term.
    leadership: u64,
    led_since_ms: u64,
    timers: LeaseTimers,
    /// The timers of earlier terms, for [`Bugs::old_timers`].
    old: BTreeMap<u64, LeaseTimers>,
    /// The leases of an expiry that is in the leader's log, but is not committed yet.
    in_flight: Option<Vec<u64>>,
    /// The client of each live lease, by the lease's number.
    clients: BTreeMap<u64, Client>,
    bugs: Bugs,
    violations: Vec<String>,
}

impl TestCluster {
    fn new(bugs: Bugs) -> Self {
        let began = Instant::now();
        let table = Table::default();
        let timers = LeaseTimers::new(1, table.leases(), began);

        Self {
            began,
            now_ms: 0,
            table,
            leadership: 1,
            led_since_ms: 0,
            timers,
            old: BTreeMap::new(),
            in_flight: None,
            clients: BTreeMap::new(),
            bugs,
            violations: Vec::new(),
        }
    }

    fn now(&self) -> Instant {
        self.began + Duration::from_millis(self.now_ms)
    }

    /// Commits and applies a log command, and records a violation if it ends a lease early.
    fn apply(&mut self, step: &LogCommand) {
        let mut events = Events::default();
        self.table.apply_log_command(step, &mut events);

        for event in &events.leases {
            self.timers.apply(event, self.now());

            match event {
                LeaseEvent::Began { number, .. } => {
                    let client = Client { acknowledged_ms: self.now_ms, arrived_ms: self.now_ms };
                    self.clients.insert(*number, client);
                }
                LeaseEvent::Ended { number } => {
                    let client = self.clients.remove(number).expect("it lived");
                    if self.now_ms < client.acknowledged_ms + TTL_MS {
                        self.violations
                            .push(format!("lease {number} ended at {}: {client:?}", self.now_ms));
                    }
                }
            }
        }
    }

    /// Creates a lease. The first one gets the number 1.
    fn create(&mut self) {
        let ttl_ms = if self.bugs.hasty { TTL_MS / 2 } else { TTL_MS };
        let action = Action::CreateLease { lease: None, ttl_ms, credential: None };
        self.apply(&LogCommand::from(vec![Command::new(action, 1, UnixMillis(0))]));
    }

    /// Passes one tick: commits the last proposal, and proposes the expiry of leases that are due.
    fn tick(&mut self) {
        self.now_ms += TICK_MS;
        if let Some(leases) = self.in_flight.take() {
            self.apply(&LogCommand::Expire { leases, at: None });
        }

        let now = self.now();
        let due = self.timers.take_due(now, |_| 0);
        if !due.is_empty() {
            self.in_flight = Some(due);
        }

        // No lease may outlive its TTL by more than a second.
        for (number, client) in &self.clients {
            let since = client.arrived_ms.max(self.led_since_ms);
            if self.now_ms > since + TTL_MS + 1_000 {
                self.violations
                    .push(format!("lease {number} lives at {}: {client:?}", self.now_ms));
            }
        }
    }

    /// Passes this much time, rounded down to whole ticks.
    fn pass(&mut self, ms: u64) {
        (0..ms / TICK_MS).for_each(|_| self.tick());
    }

    /// Sends a keep-alive while a majority is reachable. Returns whether it was acknowledged.
    fn keep_alive(&mut self, number: u64) -> bool {
        let now = self.now();
        let arrival = self.timers.renew(number, now);
        if !self.clients.contains_key(&number) {
            return false;
        }

        let acknowledged = match arrival {
            TimerState::Running => true,
            // The keep-alive waits until the lease has expired.
            TimerState::Expiring => self.bugs.over_expiry,
            TimerState::Missing => false,
        };

        let client = self.clients.get_mut(&number).expect("it lives");
        client.arrived_ms = self.now_ms;
        if acknowledged {
            client.acknowledged_ms = self.now_ms;
        }
        acknowledged
    }

    /// Elects a new leader. If it `inherits` the expiry in flight, that expiry will commit.
    /// Otherwise it is lost. `earlier_leadership` is a term in which the same node has led before.
    fn elect(&mut self, earlier_leadership: Option<u64>, inherits: bool) {
        let in_flight = self.in_flight.take();
        let inherited = if inherits { in_flight } else { None };
        self.leadership += 1;

        // A correct leader applies what it has inherited before it starts its timers.
        if self.bugs.before_first_entry {
            self.begin_timers();
            self.in_flight = inherited;
        } else {
            if let Some(leases) = inherited {
                self.apply(&LogCommand::Expire { leases, at: None });
            }
            self.begin_timers();
        }

        if self.bugs.old_timers
            && let Some(leadership) = earlier_leadership
            && let Some(old) = self.old.remove(&leadership)
        {
            self.timers = old;
        }
    }

    /// Gives every lease its full TTL, as a new leader does.
    fn begin_timers(&mut self) {
        self.led_since_ms = self.now_ms;

        let timers = LeaseTimers::new(self.leadership, self.table.leases(), self.now());
        let last = std::mem::replace(&mut self.timers, timers);
        self.old.insert(last.term(), last);
    }

    fn has_early_expiry(&self) -> bool {
        self.violations.iter().any(|violation| violation.contains("ended"))
    }
}

/// One step of a random history. `Keep` renews the live lease at that position, if there is one,
/// and `Pass` is in milliseconds.
#[derive(Clone, Debug)]
enum Event {
    Create,
    Keep(usize),
    Pass(u64),
    Elect { inherits: bool },
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        1 => Just(Event::Create),
        6 => (0..4_usize).prop_map(Event::Keep),
        6 => (100..2_500_u64).prop_map(Event::Pass),
        2 => any::<bool>().prop_map(|inherits| Event::Elect { inherits }),
    ];
    proptest::collection::vec(event, 1..80)
}

/// Plays a history on a cluster that begins with one lease.
fn run(events: &[Event], bugs: Bugs) -> TestCluster {
    let mut cluster = TestCluster::new(bugs);
    cluster.create();

    for event in events {
        match event {
            Event::Create => cluster.create(),
            Event::Keep(at) => {
                if let Some(number) = cluster.clients.keys().nth(*at).copied() {
                    cluster.keep_alive(number);
                }
            }
            Event::Pass(ms) => cluster.pass(*ms),
            Event::Elect { inherits } => cluster.elect(None, *inherits),
        }
    }
    cluster
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_lease_expires_early_and_every_abandoned_lease_expires(events in events()) {
        let cluster = run(&events, Bugs::default());
        prop_assert!(cluster.violations.is_empty(), "{:?}", cluster.violations);
    }
}

/// Protocol C5: the log has no keep-alives, so a new leader cannot know how old the last one is.
#[test]
fn a_new_leader_resets_every_lease_to_its_full_ttl() {
    let mut cluster = TestCluster::new(Bugs::default());
    cluster.create();

    // Without any keep-alive, the lease survives four leaders, because none of them leads for a
    // whole TTL.
    for _ in 0..3 {
        cluster.pass(TTL_MS - 500);
        cluster.elect(None, false);
    }
    cluster.pass(TTL_MS - 500);
    assert_eq!(cluster.clients.len(), 1, "the lease ended before its time");

    // The last leader stays, so the lease expires.
    cluster.pass(1_500);
    assert!(
        cluster.clients.is_empty() && cluster.violations.is_empty(),
        "{:?}",
        cluster.violations
    );
}

/// Checks that the scenario expires a lease early with these bugs, and is correct without them.
fn assert_expires_early_only_with(bugs: Bugs, run: fn(Bugs) -> TestCluster) {
    let sound = run(Bugs::default());
    assert!(sound.violations.is_empty(), "{:?}", sound.violations);

    let buggy = run(bugs);
    assert!(buggy.has_early_expiry(), "nothing is wrong without the rule: {:?}", buggy.violations);
}

/// Passes time until an expiry is in flight.
fn until_due(cluster: &mut TestCluster) {
    while cluster.in_flight.is_none() {
        cluster.tick();
        assert!(cluster.now_ms < 60_000, "nothing is ever due");
    }
}

#[test]
fn an_inherited_expiry_is_applied_before_the_new_leader_keeps_anything_alive() {
    assert_expires_early_only_with(Bugs { before_first_entry: true, ..Bugs::default() }, |bugs| {
        let mut cluster = TestCluster::new(bugs);
        cluster.create();
        until_due(&mut cluster);

        // With the bug, the new leader acknowledges the keep-alive, and then commits the expiry.
        cluster.elect(None, true);
        cluster.keep_alive(1);
        cluster.pass(200);
        cluster
    });
}

#[test]
fn a_keep_alive_waits_for_an_expiry_in_flight() {
    assert_expires_early_only_with(Bugs { over_expiry: true, ..Bugs::default() }, |bugs| {
        let mut cluster = TestCluster::new(bugs);
        cluster.create();
        until_due(&mut cluster);

        // With the bug, the keep-alive is acknowledged, and the expiry commits nevertheless.
        cluster.keep_alive(1);
        cluster.pass(200);
        cluster
    });
}

#[test]
fn a_node_that_leads_again_has_forgotten_its_old_deadlines() {
    assert_expires_early_only_with(Bugs { old_timers: true, ..Bugs::default() }, |bugs| {
        let mut cluster = TestCluster::new(bugs);
        cluster.create();
        cluster.pass(1_000);

        // The first leader's deadline is at 5 s. At 4 s, the second leader renews the lease.
        cluster.elect(None, false);
        cluster.pass(3_000);
        cluster.keep_alive(1);

        // The first leader returns, and its old deadline passes.
        cluster.elect(Some(1), false);
        cluster.pass(2_000);
        cluster
    });
}

#[test]
fn an_injected_early_expiry_is_detected() {
    assert_expires_early_only_with(Bugs { hasty: true, ..Bugs::default() }, |bugs| {
        let mut cluster = TestCluster::new(bugs);
        cluster.create();
        cluster.keep_alive(1);

        // This is more than half of the TTL, and less than all of it.
        cluster.pass(4_000);
        cluster
    });
}

/// All clients in a rack lose power (protocol C5). One log entry expires at most a thousand leases.
#[test]
fn c5_the_end_of_an_outage_does_not_undo_a_later_renewal() {
    let ttl = Duration::from_millis(TTL_MS);
    let lease = LeaseFacts { number: 1, ttl_ms: TTL_MS, entries: 0, digest: Default::default() };
    let outage_ended = Instant::now();
    let mut timers = LeaseTimers::new(1, [lease].into_iter(), outage_ended);

    // The thread that has noticed the end of the outage is descheduled before it takes the lock.
    let renewed = outage_ended + Duration::from_secs(2);
    timers.renew(1, renewed);
    timers.resume_after_outage(Duration::from_secs(1), Duration::ZERO, outage_ended);

    assert_eq!(timers.time_left(1, renewed), Some(ttl));
}

#[test]
fn c16_a_keep_alive_counts_although_the_end_of_the_outage_is_noticed_only_after_it() {
    let ttl = Duration::from_millis(TTL_MS);
    let outage = 10 * ttl;
    let lag = ttl / 10;
    let lease =
        |number| LeaseFacts { number, ttl_ms: TTL_MS, entries: 0, digest: Default::default() };
    let began = Instant::now();
    let mut timers = LeaseTimers::new(1, [lease(1), lease(2)].into_iter(), began);

    // Only lease 1 is renewed when the quorum returns.
    timers.renew(1, began + outage);
    let noticed = began + outage + lag;
    timers.resume_after_outage(outage, lag, noticed);

    let second_outage_ended = noticed + ttl / 2 + outage;
    timers.resume_after_outage(outage, lag, second_outage_ended);

    assert_eq!(timers.time_left(1, second_outage_ended), Some(ttl));
    assert_eq!(timers.time_left(2, second_outage_ended), Some(ttl / 2));
}

#[test]
fn leases_with_the_same_deadline_all_expire_within_a_second() {
    let mut table = Table::default();
    for _ in 0..30_000 {
        let action = Action::CreateLease { lease: None, ttl_ms: TTL_MS, credential: None };
        table.apply_log_command(
            &LogCommand::from(vec![Command::new(action, 1, UnixMillis(0))]),
            &mut Events::default(),
        );
    }

    let began = Instant::now();
    let mut timers = LeaseTimers::new(1, table.leases(), began);
    let due = began + Duration::from_millis(TTL_MS);

    // Play the leader's expiry task: it checks the timers when they ask for it, but not before the
    // previous expiry is committed.
    let mut next_check = due;
    let mut now = due;
    while table.leases().next().is_some() {
        let checked_at = now.max(next_check);
        let mut events = Events::default();
        table.apply_log_command(
            &LogCommand::Expire { leases: timers.take_due(checked_at, |_| 0), at: None },
            &mut events,
        );

        // Committing takes time.
        now = checked_at + Duration::from_millis(20);
        events.leases.iter().for_each(|event| timers.apply(event, now));
        next_check = timers.next_check(checked_at);
    }

    assert!(now - due <= Duration::from_secs(1), "{:?}", now - due);
}
