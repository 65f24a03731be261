//! Makes a connection, and the handler or stream within it, wait for the CPU at a busy server.
//!
//! The scheduler adds up the time for which connections are polled during a *round*, which ends
//! when the server's other tasks have had a chance to run. The server is *busy* once a round has
//! used 20 ms for each worker thread, and for as long as anybody is queued. A connection then needs
//! a *turn*: the permission to be polled once.
//!
//! Whoever queues for a turn holds a *ticket*, which names the [`Flow`] (a tenant and a class of
//! work) that is charged for the time. There are two ways to queue:
//!
//! - [`ConnectionTurns::run`] wraps the whole connection, and queues it whenever it is woken.
//! - A handler with expensive work creates a [`CpuJob`], and awaits [`CpuJob::turn`] before each
//!   step, such as a page of a long list.
//!
//! A job runs inside its connection's poll, so it cannot use a turn by itself. The connection takes
//! the turn, and *offers* it for the duration of the poll. The job *claims* the offer when the poll
//! reaches it. For example, a request for a long list at a busy server:
//!
//! ```text
//! event                   the connection                        the job
//! the request arrives     queues in the class Request
//! Request turn granted    is polled, and calls the handler      queues in the class Bulk
//!                         ends the turn, charged to Request
//! Bulk turn granted       offers the turn, and is polled        claims it, and runs one step
//!                         ends the turn, charged to Bulk
//! ```

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::queue::{Flow, WorkClass};
use super::scheduler::{CpuScheduler, ROUND_BUDGET, TurnTicket};
use crate::limits::Tenant;

/// The default wait for congestion (see [`ConnectionTurns::is_congested_for`]).
const CONGESTED_WAIT: Duration = Duration::from_millis(250);

/// The turns of a connection.
///
/// The connection and its [`CpuJob`] queue separately, so that timeouts and heartbeats work while
/// the job waits in a long queue.
///
/// The connection ends every turn, even one that the job has queued for. Suppose that a watch
/// queues for its next page, and its client then stops reading. The socket fills up, so hyper stops
/// polling the stream. When the turn is granted, the connection is polled, but the job is not. If
/// the job had to end the turn, a few such clients would hold all the turns of the server.
pub struct ConnectionTurns {
    scheduler: Arc<CpuScheduler>,
    /// Only the connection's task takes this lock.
    state: Mutex<TurnState>,
}

/// A connection's tickets, and what a job needs to know about the current poll.
///
/// - A ticket whose turn is granted is given up by the next poll of the connection, or by
///   [`TicketGuard`]. Only a few turns exist, so a forgotten ticket would slow down the server.
/// - One turn lets only one step of a job run, because an offer can be claimed only once.
struct TurnState {
    /// The flow to which the connection's own turns are charged.
    flow: Flow,
    /// Wakes the connection's task.
    waker: Waker,
    /// The connection's own ticket, if it is waiting.
    own_ticket: Option<TurnTicket>,
    /// The ticket of the connection's [`CpuJob`], if the job is waiting.
    job_ticket: Option<TurnTicket>,
    /// The time at which the current or latest poll of the connection began.
    poll_started_at: Instant,
    /// The class of the turn that a job may claim in the current poll. `None` if the poll has no
    /// turn, or if the offer has been claimed or revoked.
    offered_class: Option<WorkClass>,
}

impl ConnectionTurns {
    /// Creates the turns of a new connection. They are charged to `source`, the tenant of its
    /// address, until a request has authenticated.
    pub fn new(scheduler: Arc<CpuScheduler>, source: Tenant) -> Arc<Self> {
        let state = TurnState {
            flow: Flow { class: WorkClass::Opening, tenant: source },
            waker: Waker::noop().clone(),
            own_ticket: None,
            job_ticket: None,
            poll_started_at: Instant::now(),
            offered_class: None,
        };
        Arc::new(Self { scheduler, state: Mutex::new(state) })
    }

    /// Runs a connection to its end. At a busy server, it is polled only in its turns.
    pub async fn run(&self, mut connection: Pin<&mut impl Future<Output = ()>>) {
        let _guard = TicketGuard(self);
        poll_fn(|cx| self.poll_in_turn(cx, connection.as_mut())).await;
    }

    /// Polls a connection once and measures the time, or queues it if the server is busy.
    fn poll_in_turn(
        &self,
        cx: &mut Context<'_>,
        connection: Pin<&mut impl Future<Output = ()>>,
    ) -> Poll<()> {
        let now = Instant::now();
        let mut state = self.state.lock();
        let turn = state.take_granted_turn();

        // At a busy server, a connection without a turn has to queue. It keeps its place if it is
        // woken again meanwhile.
        if turn.is_none() && self.scheduler.is_busy() {
            if state.own_ticket.is_none() {
                let wakers = vec![cx.waker().clone()];
                state.own_ticket = Some(self.scheduler.enqueue(state.flow.clone(), now, wakers));
            }
            return Poll::Pending;
        }

        // One poll does everything for which the connection has been woken, so the connection
        // gives up any place that it still has in the queue.
        state.cancel_own_ticket();
        state.waker.clone_from(cx.waker());
        state.poll_started_at = now;
        state.offer_to_job(turn.as_ref());

        // Handlers and jobs take the lock during the poll.
        drop(state);
        let poll = connection.poll(cx);

        // Every poll counts against the round, but only a turn is charged to a tenant.
        let time = now.elapsed();
        self.scheduler.spend(time);
        if let Some(turn) = turn {
            turn.finish(time);
        }
        poll
    }

    /// Charges all further turns to the client of the latest request.
    pub fn attribute_to(&self, tenant: &Tenant) {
        let mut state = self.state.lock();
        if state.flow.class != WorkClass::Request || state.flow.tenant != *tenant {
            state.flow = Flow { class: WorkClass::Request, tenant: tenant.clone() };
            // The request must not run in a turn that another flow has waited for.
            state.revoke_offer();
        }
    }

    /// Charges all further turns as those of a stream.
    pub fn begin_stream(&self) {
        self.state.lock().flow.class = WorkClass::Stream;
    }

    /// Returns whether this connection's tenant has at least one ticket queued in this class.
    pub fn has_waiters(&self, class: WorkClass) -> bool {
        self.scheduler.is_busy() && self.scheduler.has_waiters_of(&self.state.lock().flow_in(class))
    }

    /// Returns whether this connection's tenant has more work of this class than it gets time for,
    /// so that its new requests should be rejected.
    pub fn is_congested(&self, class: WorkClass) -> bool {
        self.is_congested_for(class, CONGESTED_WAIT)
    }

    /// Returns whether the 16th queued ticket of this connection's tenant in this class has waited
    /// for at least `age`. Fewer long waits prove nothing, because a pause of the process causes
    /// them too.
    pub fn is_congested_for(&self, class: WorkClass, age: Duration) -> bool {
        self.scheduler.is_busy()
            && self.scheduler.backlog_age(&self.state.lock().flow_in(class)) >= age
    }

    /// Begins a job. Only one job of a connection may wait at a time.
    pub fn job(self: &Arc<Self>, class: WorkClass) -> CpuJob {
        CpuJob { turns: self.clone(), class, first_wait: None }
    }
}

impl TurnState {
    /// Takes a ticket whose turn has come, preferably that of the job.
    fn take_granted_turn(&mut self) -> Option<TurnTicket> {
        if self.job_ticket.as_ref().is_some_and(TurnTicket::is_granted) {
            self.job_ticket.take()
        } else if self.own_ticket.as_ref().is_some_and(TurnTicket::is_granted) {
            self.own_ticket.take()
        } else {
            None
        }
    }

    /// Drops the connection's ticket, which gives up its place in the queue, or its unused turn.
    fn cancel_own_ticket(&mut self) {
        self.own_ticket = None;
    }

    /// Drops the job's ticket, which gives up its place in the queue, or its unused turn.
    fn cancel_job_ticket(&mut self) {
        self.job_ticket = None;
    }

    /// Offers the turn of the poll that is about to begin, if it has one, to a job of its class.
    fn offer_to_job(&mut self, turn: Option<&TurnTicket>) {
        self.offered_class = turn.map(|turn| turn.flow.class);
    }

    /// Takes the offered turn if it is of this class, and returns whether it was.
    fn claim_offer(&mut self, class: WorkClass) -> bool {
        if self.offered_class != Some(class) {
            return false;
        }
        self.offered_class = None;
        true
    }

    /// Keeps any job from claiming the turn of the current poll.
    fn revoke_offer(&mut self) {
        self.offered_class = None;
    }

    /// Returns the flow of this connection's tenant in a class.
    fn flow_in(&self, class: WorkClass) -> Flow {
        Flow { class, tenant: self.flow.tenant.clone() }
    }
}

/// A guard that gives up the tickets of a connection that is no longer polled. Such a connection
/// would never end its turn.
struct TicketGuard<'a>(&'a ConnectionTurns);

impl Drop for TicketGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.cancel_own_ticket();
        state.cancel_job_ticket();
    }
}

/// Work within a connection that needs a turn of its class for each step.
pub struct CpuJob {
    turns: Arc<ConnectionTurns>,
    class: WorkClass,
    /// The time at which the job first had to wait. All its tickets are ordered by this time, so an
    /// old job goes before the younger ones of its flow.
    first_wait: Option<Instant>,
}

impl CpuJob {
    /// Waits until the job may run its next step. The step shares the connection's current poll, so
    /// it ends when the job next has to wait for anything.
    pub async fn turn(&mut self) {
        poll_fn(|cx| self.poll_turn(cx)).await;
    }

    /// Returns ready if the job may run its next step now, and queues the job otherwise.
    pub fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let scheduler = &self.turns.scheduler;
        let mut state = self.turns.state.lock();

        // The job needs no turn at a server that is not busy, unless this poll has already lasted
        // too long. One poll can cover many pages, or many pipelined requests.
        let has_turn = state.claim_offer(self.class);
        if has_turn || (!scheduler.is_busy() && state.poll_started_at.elapsed() < ROUND_BUDGET) {
            state.cancel_job_ticket();
            return Poll::Ready(());
        }

        // A job that is polled again while it waits keeps its place.
        if state.job_ticket.is_none() {
            let first_wait = *self.first_wait.get_or_insert_with(Instant::now);

            // Wake the connection's task directly too. The job's waker may belong to a combinator
            // that passes on only the first wakeup between two polls. The connection would then
            // never learn that the turn was granted, and would never end it.
            let wakers = vec![cx.waker().clone(), state.waker.clone()];
            let ticket = scheduler.enqueue(state.flow_in(self.class), first_wait, wakers);
            state.job_ticket = Some(ticket);
        }
        Poll::Pending
    }
}

impl Drop for CpuJob {
    fn drop(&mut self) {
        // A job that has never waited has no ticket to give up.
        if self.first_wait.is_some() {
            self.turns.state.lock().cancel_job_ticket();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::thread;

    use futures_util::FutureExt;
    use tokio::task::{JoinSet, yield_now};

    use super::super::scheduler::BURST_ROUNDS;
    use super::*;

    fn connection(scheduler: &Arc<CpuScheduler>, name: &str) -> Arc<ConnectionTurns> {
        ConnectionTurns::new(scheduler.clone(), Tenant::Credential(name.parse().unwrap()))
    }

    #[tokio::test]
    async fn other_tasks_and_other_credentials_do_not_wait_for_a_flood() {
        let scheduler = CpuScheduler::new(Arc::default());
        tokio::spawn(scheduler.clone().run_rounds());
        let served = Arc::new(AtomicUsize::new(0));
        let mut flood = JoinSet::new();
        for _ in 0..200 {
            let turns = connection(&scheduler, "greedy");
            let served = served.clone();
            flood.spawn(async move {
                let work = async {
                    turns.scheduler.spend(BURST_ROUNDS * ROUND_BUDGET);
                    served.fetch_add(1, Ordering::Relaxed);
                };
                turns.run(pin!(work)).await;
            });
        }

        let turns = connection(&scheduler, "honest");
        let honest = tokio::spawn(async move {
            turns.run(pin!(async {})).await;
            served.load(Ordering::Relaxed)
        });
        let served_before = honest.await.unwrap();
        assert!(served_before < 20, "{served_before}");
        flood.join_all().await;
    }

    #[tokio::test]
    async fn neither_a_slow_reader_nor_a_closed_connection_keeps_a_turn() {
        let scheduler = CpuScheduler::new(Arc::default());
        tokio::spawn(scheduler.clone().run_rounds());
        let mut closed = Vec::new();
        for _ in 0..10 {
            scheduler.spend(BURST_ROUNDS * ROUND_BUDGET);
            let turns = connection(&scheduler, "a");
            assert_eq!(turns.run(pin!(async {})).now_or_never(), None);
            closed.push(turns);

            let turns = connection(&scheduler, "a");
            tokio::spawn(async move {
                let stream = async {
                    turns.scheduler.spend(BURST_ROUNDS * ROUND_BUDGET);
                    let mut job = turns.job(WorkClass::State);
                    assert_eq!(job.turn().now_or_never(), None);
                    pending().await
                };
                turns.run(pin!(stream)).await;
            });
        }

        for _ in 0..1_000 {
            yield_now().await;
        }
        assert!(!scheduler.is_busy());
    }

    fn queued_job(scheduler: &Arc<CpuScheduler>, name: &str) -> CpuJob {
        let mut job = connection(scheduler, name).job(WorkClass::State);
        assert_eq!(job.turn().now_or_never(), None);
        job
    }

    fn has_turn(job: &CpuJob) -> bool {
        job.turns.state.lock().job_ticket.as_ref().is_some_and(TurnTicket::is_granted)
    }

    /// Lets a job's connection use its turn for a millisecond.
    fn use_turn(job: &CpuJob) {
        let work = async { thread::sleep(Duration::from_millis(1)) };
        assert_eq!(job.turns.run(pin!(work)).now_or_never(), Some(()));
    }

    #[tokio::test]
    async fn m6_connections_queue_after_20_ms_and_then_pause_after_every_4_ms() {
        let ms = Duration::from_millis;
        let scheduler = CpuScheduler::new(Arc::default());
        tokio::spawn(scheduler.clone().run_rounds());
        scheduler.spend(ms(19));
        assert!(!scheduler.is_busy());
        let work = async { thread::sleep(ms(1)) };
        connection(&scheduler, "a").run(pin!(work)).await;
        assert!(scheduler.is_busy(), "the time of a poll counts");

        let mut jobs = Vec::from_iter((0..4).map(|_| queued_job(&scheduler, "a")));
        let turns = |jobs: &[CpuJob]| Vec::from_iter(jobs.iter().map(has_turn));
        assert_eq!(turns(&jobs), [false; 4]);
        for _ in 0..10 {
            yield_now().await;
        }
        assert_eq!(turns(&jobs), [true, true, false, false]);
        assert!(scheduler.is_busy(), "a newcomer must not pass the queue");

        // A turn that ends is passed on only while the round has time left.
        scheduler.spend(ms(3));
        jobs.remove(0);
        assert_eq!(turns(&jobs), [true, true, false]);
        scheduler.spend(ms(1));
        jobs.remove(0);
        assert_eq!(turns(&jobs), [true, false]);
    }

    #[tokio::test]
    async fn m6_the_time_of_a_turn_is_charged_to_its_tenant() {
        let scheduler = CpuScheduler::new(Arc::default());
        scheduler.run_busy_round();
        let jobs = ["a", "a", "a", "b", "b"].map(|name| queued_job(&scheduler, name));
        scheduler.run_busy_round();
        assert_eq!(jobs.each_ref().map(has_turn), [true, true, false, false, false]);

        jobs[..2].iter().for_each(use_turn);
        scheduler.run_busy_round();
        assert_eq!(jobs.each_ref().map(has_turn), [false, false, false, true, true]);
    }

    #[tokio::test]
    async fn m6_the_oldest_job_gets_its_next_turn_before_younger_ones() {
        let scheduler = CpuScheduler::new(Arc::default());
        scheduler.run_busy_round();
        let mut oldest = queued_job(&scheduler, "a");
        scheduler.run_busy_round();
        use_turn(&oldest);
        assert_eq!(oldest.turn().now_or_never(), Some(()));

        let younger = [(); 2].map(|()| queued_job(&scheduler, "a"));
        assert_eq!(oldest.turn().now_or_never(), None);
        scheduler.run_busy_round();
        assert_eq!([&oldest, &younger[0], &younger[1]].map(has_turn), [true, true, false]);
    }

    #[tokio::test]
    async fn m6_a_job_cannot_continue_in_a_poll_that_has_lasted_for_4_ms() {
        let turns = connection(&CpuScheduler::new(Arc::default()), "a");
        let work = async {
            thread::sleep(Duration::from_millis(4));
            assert_eq!(turns.job(WorkClass::State).turn().now_or_never(), None);
        };
        turns.run(pin!(work)).await;
    }
}
