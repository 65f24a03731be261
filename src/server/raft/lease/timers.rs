//! Keeps the deadline of each lease, in the leader's memory (protocol C4).
//!
//! A client keeps its names by renewing a lease before the lease's TTL has passed. Writing each
//! keep-alive to the log would be too expensive, so only the leader knows the deadlines, and only
//! the expiry is replicated. A new leader starts every timer with the full TTL.
//!
//! There are far more keep-alives than expiries, so a keep-alive only updates a hash map. The
//! priority queue of deadlines is corrected when an outdated item comes due. With a TTL of 10 s:
//!
//! | time | event                                        | deadline | queued for |
//! |------|----------------------------------------------|----------|------------|
//! | 0 s  | the lease is created                         | 10 s     | 10 s       |
//! | 4 s  | a keep-alive arrives                         | 14 s     | 10 s       |
//! | 10 s | `take_due` finds the later deadline          | 14 s     | 14 s       |
//! | 14 s | `take_due` returns it, and it is *expiring*  | 14 s     |            |
//!
//! The timer is removed when the expiry is applied. [`LeaseTimers`] holds the timers of one term,
//! and takes the time as an argument. [`LeaseClock`] shares them between the state machine, the
//! keep-alive handler and the expiry task.

#![allow(
    clippy::disallowed_types,
    reason = "the hash maps are used for lookups, so their order does not matter"
)]

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use quorate_table::{EXPIRE_LEN_MAX, EXPIRE_RELEASES_MAX, LeaseEvent, LeaseFacts, is_linger_timer};
use tokio::sync::watch;
use tokio::time::Instant;

/// The delay before retrying an expiry that was definitely not proposed.
pub const EXPIRY_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The minimum interval between two checks of the timers, so that expiries are batched.
const CHECK_PERIOD_MIN: Duration = Duration::from_millis(100);
/// The maximum interval between two checks. It is shorter than the minimum TTL, so a new lease does
/// not need to wake the expiry task.
const CHECK_PERIOD_MAX: Duration = Duration::from_millis(500);

/// Maximum number of timers for which a debug build asserts the invariants, which takes a scan.
const ASSERTED_LEN_MAX: usize = 256;

/// The lease timers of one leader's term.
///
/// These invariants hold, and debug builds assert the first two at each check for due leases:
/// - A timer that is not expiring is in the queue, no later than its deadline or the retry of its
///   expiry. Otherwise the name of a dead holder would stay taken.
/// - A lease is selected for expiry only after its deadline. From then on, keep-alives no longer
///   extend it, because the expiry may already be committed.
/// - An expiring timer runs again only if its expiry was certainly not appended to the log. After
///   an unknown outcome, the expiry could commit behind an acknowledged keep-alive.
/// - The timers count only in their own term. A leader that is elected again would otherwise
///   expire leases that were renewed by another leader in between.
#[derive(Debug)]
pub struct LeaseTimers {
    term: u64,
    /// The timers, by lease number. That is the table's internal key, not the id that clients use.
    leases: HashMap<u64, Timer>,
    /// The time at which to examine each lease next, and its number, earliest first. Deleted leases
    /// can still be listed.
    queue: BinaryHeap<Reverse<(Instant, u64)>>,
}

#[derive(Debug)]
struct Timer {
    ttl: Duration,
    deadline: Instant,
    /// True if the lease has been selected for an expiry that is not decided yet.
    expiring: bool,
    /// True if the timer has been reset to the full TTL after an outage, with no keep-alive since.
    was_restarted: bool,
}

/// The state in which a keep-alive finds a lease's timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimerState {
    Running,
    /// The expiry has been proposed, so the keep-alive waits for its outcome.
    Expiring,
    /// There is no timer: the lease is deleted, or its creation has not been reported yet.
    Missing,
}

impl LeaseTimers {
    /// Starts each timer with the lease's full TTL, because the keep-alives that former leaders
    /// received are not in the log. The leader must have applied the first entry of its term.
    pub fn new(term: u64, leases: impl Iterator<Item = LeaseFacts>, now: Instant) -> Self {
        let mut timers = Self { term, leases: HashMap::new(), queue: BinaryHeap::new() };
        for lease in leases {
            timers.insert(lease.number, lease.ttl_ms, now);
        }
        timers
    }

    pub fn term(&self) -> u64 {
        self.term
    }

    #[cfg(any(test, feature = "injected-bugs"))]
    pub fn count(&self) -> usize {
        self.leases.len()
    }

    /// Starts a timer with its full TTL.
    fn insert(&mut self, number: u64, ttl_ms: u64, now: Instant) {
        let ttl = Duration::from_millis(ttl_ms);
        let deadline = now + ttl;

        // Nobody has to reconnect to a lease that lingers, so its timer only stops in an outage.
        let timer =
            Timer { ttl, deadline, expiring: false, was_restarted: is_linger_timer(number) };

        let previous = self.leases.insert(number, timer);
        if previous.is_none() {
            self.queue.push(Reverse((deadline, number)));
        }
    }

    /// Records that a lease was created or deleted. Duplicates are ignored.
    pub fn apply(&mut self, event: &LeaseEvent, now: Instant) {
        match *event {
            LeaseEvent::Began { number, .. } if self.leases.contains_key(&number) => {}
            LeaseEvent::Began { number, ttl_ms } => self.insert(number, ttl_ms, now),
            LeaseEvent::Ended { number } => {
                self.leases.remove(&number);

                // The lease's queue item may not come due for a day, and no memory budget counts
                // it. Removing obsolete items takes a scan, so wait until they are the majority.
                if self.queue.len() > 2 * self.leases.len() {
                    self.queue.retain(|Reverse((_, number))| self.leases.contains_key(number));
                }
            }
        }
    }

    /// Extends the deadline to a full TTL from `now`, unless the lease is expiring. Call this as
    /// soon as a keep-alive arrives, before the leadership is confirmed.
    pub fn renew(&mut self, number: u64, now: Instant) -> TimerState {
        match self.leases.get_mut(&number) {
            None => TimerState::Missing,
            Some(timer) if timer.expiring => TimerState::Expiring,
            Some(timer) => {
                timer.deadline = timer.deadline.max(now + timer.ttl);
                timer.was_restarted = false;
                TimerState::Running
            }
        }
    }

    /// Records that an outage of this length has ended, at most `lag` ago (protocol C16).
    ///
    /// Each lease gets its full TTL, because its holder needs time to reconnect. After another
    /// outage without a keep-alive in between, a lease only keeps the time that it had left, so
    /// that a flapping quorum cannot keep a dead holder's lease alive.
    pub fn resume_after_outage(&mut self, outage: Duration, lag: Duration, now: Instant) {
        for timer in self.leases.values_mut().filter(|timer| !timer.expiring) {
            let full = now + timer.ttl;
            let resumed =
                if timer.was_restarted { full.min(timer.deadline + outage) } else { full };

            // A keep-alive may have arrived between the end of the outage and this call. It then
            // entitles the lease to a full TTL after the next outage too.
            let is_just_renewed = timer.deadline + lag >= full;
            if !is_just_renewed {
                timer.was_restarted = true;
            }

            // A keep-alive may even have taken the lock since the caller read `now`.
            timer.deadline = timer.deadline.max(resumed);
        }
    }

    /// Returns the state of a lease's timer without renewing it.
    pub fn state(&self, number: u64) -> TimerState {
        match self.leases.get(&number) {
            None => TimerState::Missing,
            Some(timer) if timer.expiring => TimerState::Expiring,
            Some(_) => TimerState::Running,
        }
    }

    /// Returns the leases to expire now, as many as fit into one log entry, and marks them as
    /// expiring. `entry_count` returns how many names and group members are bound to a lease.
    pub fn take_due(&mut self, now: Instant, entry_count: impl Fn(u64) -> u64) -> Vec<u64> {
        if cfg!(debug_assertions) {
            self.assert_invariants(now);
        }

        let mut due = Vec::new();
        let mut total_entries = 0;
        while let Some(Reverse((queued_at, number))) = self.queue.peek().copied()
            && queued_at <= now
        {
            // The queue item is obsolete if the lease is gone, or is already being expired.
            let Some(timer) = self.leases.get_mut(&number).filter(|timer| !timer.expiring) else {
                self.queue.pop();
                continue;
            };

            // A keep-alive or an outage has moved the deadline since the lease was queued.
            if timer.deadline > now {
                self.queue.pop();
                self.queue.push(Reverse((timer.deadline, number)));
                continue;
            }

            // A lease that does not fit stays queued for the next log entry. The first lease is
            // always taken, because a lease with too many entries would otherwise never expire.
            total_entries += entry_count(number);
            let is_full = due.len() == EXPIRE_LEN_MAX || total_entries > EXPIRE_RELEASES_MAX;
            if is_full && !due.is_empty() {
                break;
            }

            timer.expiring = true;
            due.push(number);
            self.queue.pop();
        }
        due
    }

    /// Asserts that expiring leases are past their deadline, and that all others are queued in
    /// time.
    fn assert_invariants(&self, now: Instant) {
        if self.queue.len().max(self.leases.len()) > ASSERTED_LEN_MAX {
            return;
        }

        let mut first_queued = HashMap::new();
        for Reverse((at, number)) in &self.queue {
            let first = first_queued.entry(*number).or_insert(*at);
            *first = (*at).min(*first);
        }

        for (number, timer) in &self.leases {
            if timer.expiring {
                assert!(timer.deadline <= now, "lease {number} expires before its deadline");
            } else {
                let latest = timer.deadline.max(now + EXPIRY_RETRY_DELAY);
                assert!(
                    first_queued.get(number).is_some_and(|at| *at <= latest),
                    "lease {number} is not queued in time"
                );
            }
        }
    }

    /// Schedules a retry for leases whose expiry was definitely not proposed. They can be renewed
    /// until then.
    pub fn postpone(&mut self, numbers: &[u64], now: Instant) {
        for number in numbers {
            if let Some(timer) = self.leases.get_mut(number) {
                debug_assert!(timer.expiring, "lease {number} was not expiring: {timer:?}");
                timer.expiring = false;
                self.queue.push(Reverse((now + EXPIRY_RETRY_DELAY, *number)));
            }
        }
    }

    /// Returns when to call [`take_due`](Self::take_due) next, given the last call at `checked_at`.
    /// That call may find nothing due, or find leases that are up to `CHECK_PERIOD_MIN` overdue.
    pub fn next_check(&self, checked_at: Instant) -> Instant {
        match self.queue.peek() {
            // More leases were due than fit in one log entry, so check again immediately.
            Some(Reverse((due, _))) if *due <= checked_at => checked_at,
            Some(Reverse((due, _))) => {
                (*due).clamp(checked_at + CHECK_PERIOD_MIN, checked_at + CHECK_PERIOD_MAX)
            }
            None => checked_at + CHECK_PERIOD_MAX,
        }
    }

    /// Returns how long a lease lives if nobody renews it.
    pub fn time_left(&self, number: u64, now: Instant) -> Option<Duration> {
        self.leases.get(&number).map(|timer| timer.deadline.saturating_duration_since(now))
    }
}

/// One node's lease timers, which exist while the node leads.
///
/// - Each term goes from `Idle` through `Loading` to `Leading`, and back to `Idle`. Timers that
///   skipped `Loading` would miss a lease that was created while they were being built, and that
///   lease would never expire.
/// - Renewing a lease and selecting it for expiry take the same lock. A keep-alive therefore either
///   moves the deadline in time, or finds the lease expiring.
#[derive(Debug)]
pub struct LeaseClock {
    phase: Mutex<Phase>,
    /// Notifies waiting keep-alives that the phase has changed, or that an expiry was decided.
    changed: watch::Sender<()>,
    /// The time at which this node has last applied a tick, in any phase.
    ticked_at: Mutex<Option<Instant>>,
}

#[derive(Debug)]
enum Phase {
    /// Another node leads, or this node does not know yet that it leads.
    Idle,
    /// The timers are being built. Events from the state machine are buffered until they start.
    Loading(Vec<LeaseEvent>),
    Leading(LeaseTimers),
}

impl Phase {
    fn name(&self) -> &'static str {
        match self {
            Phase::Idle => "idle",
            Phase::Loading(_) => "loading",
            Phase::Leading(_) => "leading",
        }
    }
}

impl Default for LeaseClock {
    fn default() -> Self {
        Self {
            phase: Mutex::new(Phase::Idle),
            changed: watch::Sender::new(()),
            ticked_at: Mutex::default(),
        }
    }
}

impl LeaseClock {
    fn phase(&self) -> MutexGuard<'_, Phase> {
        self.phase.lock().expect("no panic while held")
    }

    /// Records applied lease events. Call this only once readers can see the new state.
    pub fn apply(&self, events: &[LeaseEvent]) {
        if events.is_empty() {
            return;
        }

        match &mut *self.phase() {
            Phase::Idle => return,
            Phase::Loading(buffered) => {
                buffered.extend_from_slice(events);
                return;
            }
            Phase::Leading(timers) => {
                let now = Instant::now();
                for event in events {
                    timers.apply(event, now);
                }
            }
        }

        // A keep-alive may be waiting for the outcome of this expiry.
        if events.iter().any(|event| matches!(event, LeaseEvent::Ended { .. })) {
            self.changed.send_replace(());
        }
    }

    /// Records that the table has counted further ticks. Call this before readers can see them.
    pub fn note_tick(&self) {
        *self.ticked_at.lock().expect("no panic while held") = Some(Instant::now());
    }

    pub fn ticked_at(&self) -> Option<Instant> {
        *self.ticked_at.lock().expect("no panic while held")
    }

    /// Begins to buffer events for the timers that will be passed to [`start`](Self::start).
    pub fn begin_loading(&self) {
        let mut phase = self.phase();
        debug_assert!(matches!(*phase, Phase::Idle), "loading timers while {}", phase.name());
        *phase = Phase::Loading(Vec::new());
    }

    /// Starts timers that were built from a table which was read after
    /// [`begin_loading`](Self::begin_loading).
    pub fn start(&self, mut timers: LeaseTimers) {
        let mut phase = self.phase();
        debug_assert!(
            matches!(*phase, Phase::Loading(_)),
            "starting the timers of term {} while {}",
            timers.term,
            phase.name()
        );

        // Leases may have been created or deleted while the timers were being built.
        let now = Instant::now();
        if let Phase::Loading(buffered) = &*phase {
            for event in buffered {
                timers.apply(event, now);
            }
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

    /// Reads or changes the timers. Returns `None` if this node runs no timers.
    pub fn timers<T>(&self, work: impl FnOnce(&mut LeaseTimers) -> T) -> Option<T> {
        match &mut *self.phase() {
            Phase::Leading(timers) => Some(work(timers)),
            Phase::Idle | Phase::Loading(_) => None,
        }
    }

    /// Reads or changes the timers of `term`. Returns `None` if this node does not run them.
    pub fn timers_in_term<T>(
        &self,
        term: u64,
        work: impl FnOnce(&mut LeaseTimers) -> T,
    ) -> Option<T> {
        match &mut *self.phase() {
            Phase::Leading(timers) if timers.term == term => Some(work(timers)),
            Phase::Idle | Phase::Loading(_) | Phase::Leading(_) => None,
        }
    }

    /// Calls [`LeaseTimers::postpone`] on the timers of `term`, and wakes the waiting keep-alives.
    pub fn postpone(&self, term: u64, numbers: &[u64]) {
        self.timers_in_term(term, |timers| timers.postpone(numbers, Instant::now()));
        self.changed.send_replace(());
    }

    /// Returns a watch that changes whenever a waiting keep-alive should check again. Subscribe
    /// before checking, so that no change is missed.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revoked_leases_leave_no_deadlines() {
        let now = Instant::now();
        let mut timers = LeaseTimers::new(1, [].into_iter(), now);
        timers.apply(&LeaseEvent::Began { number: 0, ttl_ms: 1_000 }, now);
        for number in 1..100 {
            timers.apply(&LeaseEvent::Began { number, ttl_ms: 86_400_000 }, now);
            timers.apply(&LeaseEvent::Ended { number }, now);
        }
        assert!(timers.queue.len() <= 2);
        assert_eq!(timers.take_due(now + Duration::from_secs(1), |_| 0), [0]);
    }

    #[test]
    fn an_expiry_that_was_not_proposed_is_retried_unless_the_lease_is_renewed() {
        let ttl = Duration::from_secs(10);
        let began = Instant::now();
        let mut timers = LeaseTimers::new(1, [].into_iter(), began);
        for number in [1, 2] {
            timers.apply(&LeaseEvent::Began { number, ttl_ms: ttl.as_millis() as u64 }, began);
        }
        let now = began + ttl;
        assert_eq!(timers.take_due(now, |_| 0), [1, 2]);
        assert!(matches!(timers.renew(2, now), TimerState::Expiring));

        timers.postpone(&[1, 2], now);
        assert!(matches!(timers.renew(2, now), TimerState::Running));
        assert_eq!(timers.take_due(now + EXPIRY_RETRY_DELAY, |_| 0), [1]);
        assert_eq!(timers.take_due(now + ttl, |_| 0), [2]);
    }
}
