//! When leases run out. The timers belong to one leadership and end with it (protocol C4).
//!
//! [`LeaseTimers`] are pure: time is an argument. A keep-alive only moves a deadline. The queue has
//! each lease once, never later than its deadline, and is corrected when the old time comes, so
//! that renewing a lease costs one hash. [`LeaseClock`] is where the state machine, keep-alives and
//! the expiry of leases share the timers.

#![allow(
    clippy::disallowed_types,
    reason = "the hash maps are only looked into, so their order does not count"
)]

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::raft::step::{EXPIRE_LEN_MAX, EXPIRE_RELEASES_MAX};
use crate::raft::table::{LeaseEvent, LeaseFacts};

/// Pause before an expiry that was surely not proposed is tried again.
pub const RETRY: Duration = Duration::from_millis(200);
/// Shortest pause between two looks at the timers, in which expiries gather.
const LOOK_PERIOD_MIN: Duration = Duration::from_millis(100);
/// Longest pause between two looks: shorter than the shortest lease, so that a new lease need not
/// wake the leader.
const LOOK_PERIOD_MAX: Duration = Duration::from_millis(500);

/// The longest queue that a test build checks.
const CHECKED_LEN_MAX: usize = 256;

/// The timers of one leadership.
///
/// Always true, and asserted in test builds at each look for due leases:
/// - A timer that is not expiring is in the queue, no later than its deadline or the retry of its
///   expiry. Otherwise the name of a dead holder would stay taken.
/// - A lease is given out for expiry only after its deadline, and keep-alives then no longer move
///   it: the expiry may be committed already.
#[derive(Debug)]
pub struct LeaseTimers {
    leadership: u64,
    leases: HashMap<u64, Timer>,
    queue: BinaryHeap<Reverse<(Instant, u64)>>,
}

#[derive(Debug)]
struct Timer {
    ttl: Duration,
    deadline: Instant,
    /// True if its expiry is proposed and not decided yet.
    expiring: bool,
    /// True if an outage has given the lease its full ttl since its last keep-alive.
    was_restarted: bool,
}

/// The state in which a keep-alive finds a lease's timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimerState {
    Running,
    /// Its expiry is under way: the keep-alive waits for the outcome.
    Expiring,
    /// There is no timer for this lease.
    Unknown,
}

impl LeaseTimers {
    /// Starts the timers, each with the lease's full time: the keep-alives under former leaders are
    /// in no log. The leadership must have applied its first own entry.
    pub fn begin(leadership: u64, leases: impl Iterator<Item = LeaseFacts>, now: Instant) -> Self {
        let mut timers = Self { leadership, leases: HashMap::new(), queue: BinaryHeap::new() };
        leases.for_each(|facts| timers.insert(facts.number, facts.ttl_ms, now));
        timers
    }

    pub fn leadership(&self) -> u64 {
        self.leadership
    }

    fn insert(&mut self, number: u64, ttl_ms: u64, now: Instant) {
        let ttl = Duration::from_millis(ttl_ms);
        let deadline = now + ttl;
        if self
            .leases
            .insert(number, Timer { ttl, deadline, expiring: false, was_restarted: false })
            .is_none()
        {
            self.queue.push(Reverse((deadline, number)));
        }
    }

    /// Notes that a lease began or ended. Duplicates are ignored.
    pub fn apply(&mut self, event: &LeaseEvent, now: Instant) {
        match *event {
            LeaseEvent::Began { number, .. } if self.leases.contains_key(&number) => {}
            LeaseEvent::Began { number, ttl_ms } => self.insert(number, ttl_ms, now),
            // The queue drops the lease when its time comes.
            LeaseEvent::Ended { number } => {
                self.leases.remove(&number);
            }
        }
    }

    /// Moves the deadline. Call this when a keep-alive arrives, before anything else.
    pub fn renew(&mut self, number: u64, now: Instant) -> TimerState {
        match self.leases.get_mut(&number) {
            None => TimerState::Unknown,
            Some(timer) if timer.expiring => TimerState::Expiring,
            Some(timer) => {
                timer.deadline = timer.deadline.max(now + timer.ttl);
                timer.was_restarted = false;
                TimerState::Running
            }
        }
    }

    /// Notes that an outage of this length has just ended (protocol C16).
    ///
    /// Each lease gets its full ttl, because its holder needs time to come back. After a further
    /// outage without a keep-alive in between, a lease only keeps the time that it had left, so
    /// that a flapping quorum keeps no dead lease alive.
    pub fn resume(&mut self, outage: Duration, now: Instant) {
        for timer in self.leases.values_mut().filter(|timer| !timer.expiring) {
            let full = now + timer.ttl;
            timer.deadline =
                if timer.was_restarted { full.min(timer.deadline + outage) } else { full };
            timer.was_restarted = true;
        }
    }

    /// Returns what a keep-alive would find, and moves nothing.
    pub fn state(&self, number: u64) -> TimerState {
        match self.leases.get(&number) {
            None => TimerState::Unknown,
            Some(timer) if timer.expiring => TimerState::Expiring,
            Some(_) => TimerState::Running,
        }
    }

    /// Returns the leases to expire now, as many as one log entry may end. `entries` returns how
    /// many entries end with a lease.
    pub fn due(&mut self, now: Instant, entries: impl Fn(u64) -> u64) -> Vec<u64> {
        if cfg!(debug_assertions) {
            self.assert_invariants(now);
        }
        let mut due = Vec::new();
        let mut releases = 0;
        while let Some(Reverse((at, number))) = self.queue.peek().copied()
            && at <= now
        {
            match self.leases.get_mut(&number) {
                // The lease has ended, or its expiry was postponed and is under way again.
                None => {}
                Some(timer) if timer.expiring => {}
                Some(timer) if timer.deadline > now => {
                    let deadline = timer.deadline;
                    self.queue.pop();
                    self.queue.push(Reverse((deadline, number)));
                    continue;
                }
                Some(timer) => {
                    releases += entries(number);
                    let full = due.len() == EXPIRE_LEN_MAX || releases > EXPIRE_RELEASES_MAX;
                    if full && !due.is_empty() {
                        return due;
                    }
                    timer.expiring = true;
                    due.push(number);
                }
            }
            self.queue.pop();
        }
        due
    }

    /// Asserts that the expiring leases have run out, and that the queue has all others in time.
    fn assert_invariants(&self, now: Instant) {
        if self.queue.len().max(self.leases.len()) > CHECKED_LEN_MAX {
            return;
        }
        let mut queued = HashMap::new();
        for Reverse((at, number)) in &self.queue {
            queued
                .entry(*number)
                .and_modify(|first: &mut Instant| *first = (*at).min(*first))
                .or_insert(*at);
        }
        for (number, timer) in &self.leases {
            if timer.expiring {
                assert!(timer.deadline <= now, "lease {number} expires before its deadline");
            } else {
                let latest = timer.deadline.max(now + RETRY);
                assert!(
                    queued.get(number).is_some_and(|at| *at <= latest),
                    "lease {number} is not queued in time"
                );
            }
        }
    }

    /// Lets leases live on for a moment, because their expiry was surely not proposed.
    pub fn postpone(&mut self, numbers: &[u64], now: Instant) {
        for number in numbers {
            if let Some(timer) = self.leases.get_mut(number) {
                timer.expiring = false;
                self.queue.push(Reverse((now + RETRY, *number)));
            }
        }
    }

    /// Returns when to look for due leases after a look at `looked`: perhaps too early, never too
    /// late.
    pub fn next_look(&self, looked: Instant) -> Instant {
        match self.queue.peek() {
            // More leases were due than one log entry may end: they must not wait for the next
            // look.
            Some(Reverse((due, _))) if *due <= looked => looked,
            Some(Reverse((due, _))) => {
                (*due).clamp(looked + LOOK_PERIOD_MIN, looked + LOOK_PERIOD_MAX)
            }
            None => looked + LOOK_PERIOD_MAX,
        }
    }

    /// Returns how long a lease lives if nobody renews it.
    pub fn time_left(&self, number: u64, now: Instant) -> Option<Duration> {
        self.leases.get(&number).map(|timer| timer.deadline.saturating_duration_since(now))
    }
}

/// One node's lease timers, which exist while the node leads.
#[derive(Debug)]
pub struct LeaseClock {
    phase: Mutex<Phase>,
    /// Notified when a waiting keep-alive should look again: the phase changed, or an expiry was
    /// decided.
    changed: watch::Sender<()>,
}

#[derive(Debug)]
enum Phase {
    /// Another node leads, or this node does not know yet that it leads.
    Idle,
    /// The timers are about to start. The events from the state machine are kept for them.
    Loading(Vec<LeaseEvent>),
    Leading(LeaseTimers),
}

impl Default for LeaseClock {
    fn default() -> Self {
        Self { phase: Mutex::new(Phase::Idle), changed: watch::Sender::new(()) }
    }
}

impl LeaseClock {
    fn phase(&self) -> MutexGuard<'_, Phase> {
        self.phase.lock().expect("no panic while held")
    }

    /// Notes what was applied. Call this when readers can see it.
    pub fn apply(&self, events: &[LeaseEvent]) {
        if events.is_empty() {
            return;
        }
        match &mut *self.phase() {
            Phase::Idle => return,
            Phase::Loading(missed) => return missed.extend_from_slice(events),
            Phase::Leading(timers) => {
                let now = Instant::now();
                events.iter().for_each(|event| timers.apply(event, now));
            }
        }
        if events.iter().any(|event| matches!(event, LeaseEvent::Ended { .. })) {
            self.changed.send_replace(());
        }
    }

    /// Keeps the events for the timers that will [`start`](Self::start).
    pub fn load(&self) {
        *self.phase() = Phase::Loading(Vec::new());
    }

    /// Starts timers that were made from a state published after [`load`](Self::load).
    pub fn start(&self, mut timers: LeaseTimers) {
        let mut phase = self.phase();
        let now = Instant::now();
        if let Phase::Loading(missed) = &*phase {
            missed.iter().for_each(|event| timers.apply(event, now));
        }
        *phase = Phase::Leading(timers);
        drop(phase);
        self.changed.send_replace(());
    }

    /// Drops the timers at the end of the leadership.
    pub fn stop(&self) {
        *self.phase() = Phase::Idle;
        self.changed.send_replace(());
    }

    /// Reads or changes the timers. None means that this node does not lead, or not yet.
    pub fn timers<T>(&self, work: impl FnOnce(&mut LeaseTimers) -> T) -> Option<T> {
        match &mut *self.phase() {
            Phase::Leading(timers) => Some(work(timers)),
            Phase::Idle | Phase::Loading(_) => None,
        }
    }

    /// Reads or changes the timers of this leadership, as [`timers`](Self::timers) does.
    pub fn timers_of<T>(
        &self,
        leadership: u64,
        work: impl FnOnce(&mut LeaseTimers) -> T,
    ) -> Option<T> {
        self.timers(|timers| (timers.leadership() == leadership).then(|| work(timers))).flatten()
    }

    /// Postpones expiries that were surely not proposed.
    pub fn postpone(&self, leadership: u64, numbers: &[u64]) {
        self.timers_of(leadership, |timers| timers.postpone(numbers, Instant::now()));
        self.changed.send_replace(());
    }

    /// Returns a watch that changes whenever a waiting keep-alive should look again. Subscribe
    /// first, then look.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }
}
