//! Keeps the connections of clients from starving the other tasks, such as Raft's heartbeats.
//!
//! The scheduler adds up the time for which connections are polled. A background task resets that
//! sum whenever the other tasks have had a chance to run, and the time between two resets is a
//! *round*. For each worker thread:
//!
//! | time used in the round | what happens |
//! |---|---|
//! | 2 ms | the background task is asked to begin the next round |
//! | 4 ms | the *budget* is used up: queued connections wait for the next round |
//! | 20 ms | the server is *busy*: all connections queue, until the queue is empty again |
//!
//! At a server that keeps up, the next round begins long before 20 ms, and nobody queues. At a busy
//! server, a connection needs a *turn*, which is the permission to be polled once:
//!
//! 1. It calls `enqueue` with its [`Flow`] (its tenant and class of work), and gets a
//!    [`TurnTicket`].
//! 2. `grant_turns` takes it from the [`FairQueue`], and wakes its task.
//! 3. It is polled, and calls [`TurnTicket::finish`]. That charges the time to its flow, and passes
//!    the turn on.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::task::Waker;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::Instant;

use super::queue::{FairQueue, Flow, Seniority};
use crate::metrics::histogram::Histogram;

/// The time that connections may use in one round, for each worker thread.
pub const ROUND_BUDGET: Duration = Duration::from_millis(4);

/// The number of budgets that one round may use before connections begin to queue. Queueing has a
/// cost, so a burst of small requests or one preempted thread must not start it.
pub const BURST_ROUNDS: u32 = 5;

/// The granted turns for each worker thread: one that runs, and one that is ready to run.
const TURNS_PER_WORKER: usize = 2;

/// Maximum time that a flow is charged for one turn. During a longer turn, the operating system has
/// probably preempted the thread, which is not the tenant's fault.
const TURN_CHARGE_MAX: Duration = Duration::from_millis(20);

/// Maximum number of yields between two rounds, so that other tasks cannot starve connections.
const YIELDS_MAX: usize = 64;

/// The number of waiters from which a flow counts as having a *backlog*. A few long waits do not
/// show that a tenant sends too much, because a pause of the process causes them too.
const BACKLOG_LEN_MIN: usize = 16;

/// The scheduler of all connections of a server.
///
/// - While the server is not busy, connections run without taking the lock.
/// - A turn is one poll, so nobody keeps a turn while waiting for a client, a peer or a disk.
/// - The queue cannot get stuck: while anybody waits, a turn is running or a new round is due, and
///   the end of a turn and the start of a round each call `grant_turns`.
/// - `running_turns` is the number of live [`TurnTicket`]s that have left the queue, and is at most
///   `turns_max`. A ticket ends its turn when it is dropped, so a closed connection leaks none.
pub struct CpuScheduler {
    /// The time that connections may use in one round, on all worker threads together.
    budget_ns: u64,
    /// Maximum number of turns that are granted at the same time.
    turns_max: usize,
    /// The time that connections have used in this round.
    spent_ns: AtomicU64,
    /// True while the queue is not empty. It can be read without the lock.
    has_waiters: AtomicBool,
    /// Wakes [`Self::run_rounds`].
    round_is_due: Notify,
    state: Mutex<SchedulerState>,
    /// The metric of how long each waiter was in the queue.
    waits: Arc<Histogram>,
}

struct SchedulerState {
    queue: FairQueue<TurnWaiter>,
    /// The number of turns that have been granted and have not ended.
    running_turns: usize,
    /// The number that makes the next [`Seniority`] unique.
    next_sequence: u64,
    /// The CPU time that the process had used when this round began.
    cpu_time: Duration,
}

/// An element of the queue: whom to wake for the turn, and since when it has waited.
struct TurnWaiter {
    wakers: Vec<Waker>,
    since: Instant,
    /// The value of [`SchedulerState::cpu_time`] at that time.
    since_cpu_time: Duration,
}

impl CpuScheduler {
    /// Creates a scheduler for the current runtime. A task has to call [`Self::run_rounds`].
    pub fn new(waits: Arc<Histogram>) -> Arc<Self> {
        let workers = Handle::current().metrics().num_workers();
        let state = SchedulerState {
            queue: FairQueue::new(),
            running_turns: 0,
            next_sequence: 0,
            cpu_time: Duration::ZERO,
        };
        Arc::new(Self {
            budget_ns: ROUND_BUDGET.as_nanos() as u64 * workers as u64,
            turns_max: TURNS_PER_WORKER * workers,
            spent_ns: AtomicU64::new(0),
            has_waiters: AtomicBool::new(false),
            round_is_due: Notify::new(),
            state: Mutex::new(state),
            waits,
        })
    }

    /// Begins each new round once the runtime has polled its sockets and timers, and has run other
    /// tasks. That takes no time if a worker is idle, so connections can use all spare CPU time.
    pub async fn run_rounds(self: Arc<Self>) {
        let runtime = Handle::current().metrics();
        loop {
            self.round_is_due.notified().await;

            // Let Raft, gossip and all other tasks that are ready run first.
            for _ in 0..YIELDS_MAX {
                yield_now().await;
                // A yield does not wait for the tasks that have overflowed from a worker's queue.
                if runtime.global_queue_depth() == 0 {
                    break;
                }
            }

            // The new round has its whole budget, so waiters can get turns again.
            #[allow(clippy::disallowed_methods, reason = "in the simulation, no round ever ends")]
            let cpu_time = clock_gettime(ClockId::ProcessCPUTime);
            let mut state = self.state.lock();
            state.cpu_time = cpu_time.try_into().unwrap_or_default();
            self.spent_ns.store(0, Relaxed);
            state.queue.forget_idle();
            self.grant_turns(&mut state);
        }
    }

    /// Grants the next turns, and leaves no time for a connection without one. A test calls this
    /// instead of [`Self::run_rounds`], so that it sees each turn that a request waits for.
    #[cfg(test)]
    pub fn run_busy_round(&self) {
        self.spent_ns.store(0, Relaxed);
        self.grant_turns(&mut self.state.lock());
        self.spend(Duration::from_secs(1));
    }

    /// Pretends that the process has used this much more CPU time.
    #[cfg(test)]
    pub fn use_cpu_time(&self, time: Duration) {
        self.state.lock().cpu_time += time;
    }

    /// Returns whether a connection has to queue for its turn.
    pub(super) fn is_busy(&self) -> bool {
        let burst_ns = u64::from(BURST_ROUNDS) * self.budget_ns;
        self.has_waiters.load(Relaxed) || self.spent_ns.load(Relaxed) >= burst_ns
    }

    /// Counts the time of a poll against the round.
    pub(super) fn spend(&self, time: Duration) {
        let time_ns = time.as_nanos() as u64;
        let before = self.spent_ns.fetch_add(time_ns, Relaxed);

        // Ask for the next round early, so that nobody queues at a server that keeps up. Only the
        // poll that crosses the threshold asks, so that happens once in each round.
        let threshold = self.budget_ns / 2;
        if before < threshold && before + time_ns >= threshold {
            self.round_is_due.notify_one();
        }
    }

    pub(super) fn has_waiters_of(&self, flow: &Flow) -> bool {
        self.state.lock().queue.waiters_of(flow).next().is_some()
    }

    /// Returns for how long a flow has had a backlog: the wait of the waiter at position
    /// [`BACKLOG_LEN_MIN`], or zero if the flow has fewer waiters.
    ///
    /// The wait counts only as far as the process has worked meanwhile. If other processes take the
    /// CPU away, even a few cheap requests wait long, and rejecting them would save nothing.
    pub(super) fn backlog_age(&self, flow: &Flow) -> Duration {
        let state = self.state.lock();
        let Some(waiter) = state.queue.waiters_of(flow).nth(BACKLOG_LEN_MIN - 1) else {
            return Duration::ZERO;
        };
        waiter.since.elapsed().min(state.cpu_time.saturating_sub(waiter.since_cpu_time))
    }

    /// Queues for a turn, at which `wakers` are woken. Within the flow, the earliest `first_wait`
    /// goes first.
    pub(super) fn enqueue(
        self: &Arc<Self>,
        flow: Flow,
        first_wait: Instant,
        wakers: Vec<Waker>,
    ) -> TurnTicket {
        let since = Instant::now();

        let mut state = self.state.lock();
        let waiter = TurnWaiter { wakers, since, since_cpu_time: state.cpu_time };
        let seniority = Seniority { first_wait, sequence: state.next_sequence };
        state.next_sequence += 1;
        state.queue.push(&flow, seniority, waiter);

        // If a turn is free and the round has time left, the ticket may be granted immediately.
        self.grant_turns(&mut state);
        TurnTicket { scheduler: self.clone(), flow, seniority, used: Duration::ZERO }
    }

    /// Grants turns to the next waiters, while turns are free and the round has time left. Must be
    /// called after a waiter arrives or leaves, a turn ends, or a round begins.
    fn grant_turns(&self, state: &mut SchedulerState) {
        while state.running_turns < self.turns_max && self.spent_ns.load(Relaxed) < self.budget_ns {
            let Some(waiter) = state.queue.pop() else { break };
            state.running_turns += 1;
            self.waits.record(waiter.since.elapsed());
            waiter.wakers.into_iter().for_each(Waker::wake);
        }

        // While anybody waits, a newcomer has to queue too, or else it would pass the queue.
        self.has_waiters.store(!state.queue.is_empty(), Relaxed);
    }
}

/// A place in the queue, which later becomes a turn. Dropping the ticket gives up the place, or
/// ends the turn.
pub(super) struct TurnTicket {
    scheduler: Arc<CpuScheduler>,
    pub flow: Flow,
    seniority: Seniority,
    /// The time that is charged to the flow when the ticket is dropped.
    used: Duration,
}

impl TurnTicket {
    pub fn is_granted(&self) -> bool {
        !self.scheduler.state.lock().queue.contains(&self.flow, self.seniority)
    }

    /// Ends the turn. The `Drop` below charges the time to the flow, and grants the next turn.
    pub fn finish(mut self, time: Duration) {
        self.used = time.min(TURN_CHARGE_MAX);
        drop(self);
    }
}

impl Drop for TurnTicket {
    fn drop(&mut self) {
        let mut state = self.scheduler.state.lock();

        // A ticket leaves the queue only here, or when its turn is granted.
        let was_granted = state.queue.remove(&self.flow, self.seniority).is_none();
        if was_granted {
            debug_assert!(
                state.running_turns > 0,
                "{:?} ends a turn that is not counted",
                self.flow
            );
            state.running_turns -= 1;
            state.queue.charge(&self.flow, self.used);
        }

        self.scheduler.grant_turns(&mut state);
    }
}
