//! Handles keep-alives at the leader, and requests for the time that a lease has left.
//!
//! A client whose keep-alive is acknowledged relies on its locks for another TTL. But keep-alives
//! are not written to the log. If a partitioned leader simply acknowledged them, its successor
//! would never hear of them, and would expire the lease while the client still used its locks. A
//! keep-alive is therefore acknowledged only when no leader, old or new, can expire the lease
//! within its renewed TTL (protocol C4).
//!
//! Keep-alives that arrive together are served in one *round*:
//!
//! 1. Extend the deadlines.
//! 2. If one of the leases is already being expired, wait for the outcome, and begin again.
//! 3. Have a quorum confirm that this node still leads (ReadIndex), and apply the log up to the
//!    read index. Any successor is then elected after the requests arrived, and starts its timers
//!    with a full TTL.
//! 4. Check that the leases still exist, and that this node still leads in the same term.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::injected_bugs::InjectedBugs;
use quorate_api::{FailureReason, LeaseId, injected};
use quorate_table::Table;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::timers::{LeaseClock, LeaseTimers, TimerState};
use crate::net::batch_timer::BatchTimer;
use crate::raft::election::leadership::{KnownLeader, Leadership};
use crate::raft::requests::batcher::{BatchLimits, Batcher, until_deadline};
use crate::raft::requests::forward::{
    ForwardReply, ForwardResult, IDS_MAX, KEEP_ALIVE_SPACING_MS, NOT_LEADER, count_ids,
};
use crate::raft::requests::reads::Reads;
use crate::raft::state_machine::StateView;
use crate::registry::{CommandFailure, KeepAlive};

/// The interval at which a waiting request retries if no change to the lease timers wakes it.
const POLL_PERIOD: Duration = Duration::from_millis(20);

/// The part of a leader that serves requests about leases. It gathers keep-alives into rounds.
pub struct LeaseService {
    renewer: Arc<LeaseRenewer>,
    batcher: Batcher<QueuedKeepAlive, ForwardResult>,
}

/// A keep-alive that waits for its round.
struct QueuedKeepAlive {
    request: KeepAlive,
    /// The time at which the request times out.
    deadline: Instant,
}

impl LeaseService {
    pub fn new(
        view: StateView,
        reads: Arc<Reads>,
        clock: Arc<LeaseClock>,
        leadership: Arc<Leadership>,
        bugs: InjectedBugs,
    ) -> Self {
        let renewer = Arc::new(LeaseRenewer { view, reads, clock, leadership, bugs });

        let limits = BatchLimits {
            weight: |queued: &QueuedKeepAlive| count_ids(&queued.request),
            weight_max: IDS_MAX,
            timer: Some(BatchTimer::new(KEEP_ALIVE_SPACING_MS)),
        };
        let shared_renewer = renewer.clone();
        let batcher = Batcher::new(limits, move |batch| shared_renewer.clone().renew_batch(batch));

        Self { renewer, batcher }
    }

    /// Renews the leases of a keep-alive in the next round.
    pub fn keep_alive(
        &self,
        request: KeepAlive,
        deadline: Instant,
    ) -> impl Future<Output = ForwardResult> {
        until_deadline(deadline, self.batcher.call(QueuedKeepAlive { request, deadline }))
    }

    /// Returns how much time a lease has left.
    pub fn time_left(&self, lease: &LeaseId) -> impl Future<Output = ForwardResult> {
        self.renewer.time_left(lease)
    }

    #[cfg(any(test, feature = "injected-bugs"))]
    pub fn queued(&self) -> usize {
        self.batcher.queued()
    }
}

/// The part of the [`LeaseService`] that runs the rounds. The batcher's task shares it.
struct LeaseRenewer {
    view: StateView,
    reads: Arc<Reads>,
    clock: Arc<LeaseClock>,
    leadership: Arc<Leadership>,
    bugs: InjectedBugs,
}

/// The state at the start of a keep-alive round.
struct Round {
    /// The term whose timers were extended. The round acknowledges nothing in any other term,
    /// because another leader may have expired the leases in between.
    term: u64,
    /// The leases whose deadline was extended, by their numbers in the table.
    extended: BTreeSet<u64>,
    /// True if one of the leases is being expired, so the round has to wait.
    has_expiring: bool,
}

impl LeaseRenewer {
    /// Renews the leases of a batch, for as long as any of its requests waits. Returns a result for
    /// each request.
    async fn renew_batch(self: Arc<Self>, batch: Vec<QueuedKeepAlive>) -> Vec<ForwardResult> {
        let deadline = batch.iter().map(|queued| queued.deadline).max().expect("there is a call");
        let requests = batch.into_iter().map(|queued| queued.request).collect::<Vec<_>>();

        let failure = match timeout_at(deadline, self.renew(&requests)).await {
            Ok(Ok(replies)) => return replies.into_iter().map(Ok).collect(),
            Ok(Err(failure)) => failure,
            Err(_) => CommandFailure::Unknown(FailureReason::Timeout),
        };
        vec![Err(failure); requests.len()]
    }

    /// Runs rounds until one succeeds. Returns a reply for each request, or one failure for all.
    async fn renew(&self, requests: &[KeepAlive]) -> Result<Vec<ForwardReply>, CommandFailure> {
        self.check_quorum()?;

        let mut clock_changed = self.clock.subscribe();
        loop {
            clock_changed.borrow_and_update();

            // The deadlines move first, so that no lease comes due while a quorum responds.
            let Some(round) = self.begin_round(requests) else {
                self.wait_for_timers(&mut clock_changed).await?;
                continue;
            };

            if self.may_acknowledge(&round).await?
                && let Some(replies) = self.finish_round(&round, requests)
            {
                return Ok(replies);
            }

            // Deadlines may have moved by now, so the failure can no longer be "not applied".
            if !self.leadership.has_quorum() {
                return Err(CommandFailure::Unknown(FailureReason::NoQuorum));
            }
            wait_for_change(&mut clock_changed).await;
        }
    }

    /// Rejects keep-alives that no quorum would confirm, before they have changed anything.
    fn check_quorum(&self) -> Result<(), CommandFailure> {
        if injected!(self.bugs, KeepAliveWithoutRound) {
            return Ok(());
        }

        if !self.leadership.has_quorum() {
            return Err(CommandFailure::NotApplied(FailureReason::NoQuorum));
        }
        Ok(())
    }

    /// Extends the deadlines. Returns `None` if this node is not running lease timers.
    fn begin_round(&self, requests: &[KeepAlive]) -> Option<Round> {
        let state = self.view.now();
        self.clock.timers(|timers| {
            let now = Instant::now();
            let mut round =
                Round { term: timers.term(), extended: BTreeSet::new(), has_expiring: false };

            for request in requests {
                for id in &request.leases {
                    // This table may not have a lease that was just created. An unknown lease is
                    // therefore rejected only at the end of the round (protocol C2).
                    let Ok(lease) = state.table.renewable(id, request.by.as_ref()) else {
                        continue;
                    };

                    match timers.renew(lease.number, now) {
                        TimerState::Running => {
                            round.extended.insert(lease.number);
                        }
                        TimerState::Expiring => round.has_expiring = true,
                        TimerState::Missing => {}
                    }
                }
            }
            round
        })
    }

    /// Returns true once no leader can expire the round's leases before their extended deadlines.
    /// Returns false if the round must be repeated. Every lock depends on this condition.
    async fn may_acknowledge(&self, round: &Round) -> Result<bool, CommandFailure> {
        if injected!(self.bugs, KeepAliveWithoutRound) {
            return Ok(true);
        }

        // An expiry that is already proposed may still commit, so no renewal is guaranteed yet.
        if round.has_expiring {
            return Ok(false);
        }

        // A deposed leader does not know that it is deposed. Only a majority can confirm that
        // nobody else has begun to expire these leases.
        match self.apply_read_index().await {
            Ok(confirmed_term) if confirmed_term == round.term => Ok(true),
            // The term of these timers is over, so they have stopped or soon will.
            Ok(_) | Err(FailureReason::NotLeader { .. }) => Err(NOT_LEADER),
            Err(FailureReason::NoQuorum | FailureReason::NoLeader) => Ok(false),
            Err(reason) => Err(CommandFailure::Unknown(reason)),
        }
    }

    /// Has a quorum confirm this leader, and waits until the read index is applied, so that the
    /// table reflects every expiry that was committed before. Returns the confirmed term.
    async fn apply_read_index(&self) -> Result<u64, FailureReason> {
        let read = self.reads.confirm_read_index().await?;
        self.view.wait_for(read.index).await?;
        Ok(read.term)
    }

    /// Returns the replies if the deadlines of all existing leases were extended, and the round's
    /// timers are still running. Returns `None` if the round must be repeated.
    fn finish_round(&self, round: &Round, requests: &[KeepAlive]) -> Option<Vec<ForwardReply>> {
        let table = &self.view.now().table;
        let replies = self.clock.timers_in_term(round.term, |timers| {
            requests.iter().map(|request| self.reply(request, round, table, timers)).collect()
        });
        replies.flatten()
    }

    /// Returns the reply to one request, or `None` if one of its live leases was not renewed.
    fn reply(
        &self,
        request: &KeepAlive,
        round: &Round,
        table: &Table,
        timers: &LeaseTimers,
    ) -> Option<ForwardReply> {
        let mut leases = Vec::with_capacity(request.leases.len());
        for (id, tokens) in request.each() {
            match table.renewable(id, request.by.as_ref()) {
                Ok(lease) if self.is_renewed(lease.number, round, timers) => {
                    leases.push(Ok(table.keep_alive_reply(&lease, tokens)));
                }
                Ok(_) => return None,
                Err(rejection) => leases.push(Err(rejection)),
            }
        }
        Some(ForwardReply::KeptAlive { leases, revision: table.revision() })
    }

    /// Returns whether the round has extended a lease's deadline, and no expiry has begun since.
    fn is_renewed(&self, number: u64, round: &Round, timers: &LeaseTimers) -> bool {
        // The lease or its timer may have appeared only after the round began.
        if !round.extended.contains(&number) {
            return false;
        }

        if injected!(self.bugs, KeepAliveWithoutRound) {
            return true;
        }

        // The quorum can take longer than the TTL, so even the extended deadline may have passed.
        timers.state(number) == TimerState::Running
    }

    /// Returns how much time a lease has left, according to the timers of a confirmed leader. The
    /// reply has no time if the lease does not exist.
    async fn time_left(&self, id: &LeaseId) -> ForwardResult {
        let read = self.reads.confirm_read_index().await.map_err(CommandFailure::NotApplied)?;

        let mut clock_changed = self.clock.subscribe();
        loop {
            clock_changed.borrow_and_update();
            self.view.wait_for(read.index).await.map_err(CommandFailure::NotApplied)?;

            let number = self.view.now().table.live_lease(id).map(|lease| lease.number);
            let read_timer = |timers: &mut LeaseTimers| match number {
                Some(number) => timers.time_left(number, Instant::now()),
                None => None,
            };
            let Some(left) = self.clock.timers_in_term(read.term, read_timer) else {
                self.wait_for_timers(&mut clock_changed).await?;
                continue;
            };

            let left_ms = left.map(|left| left.as_millis() as u64);
            return Ok(ForwardReply::Lease { index: read.index, left_ms });
        }
    }

    /// Waits briefly for the timers of a new leader, which may not have started them yet. Fails if
    /// this node does not lead.
    async fn wait_for_timers(
        &self,
        clock_changed: &mut watch::Receiver<()>,
    ) -> Result<(), CommandFailure> {
        if self.leadership.leader() != KnownLeader::ThisNode {
            return Err(NOT_LEADER);
        }

        wait_for_change(clock_changed).await;
        Ok(())
    }
}

/// Waits until the timers change, for at most [`POLL_PERIOD`].
async fn wait_for_change(clock_changed: &mut watch::Receiver<()>) {
    let _ = timeout(POLL_PERIOD, clock_changed.changed()).await;
}
