//! Handles keep-alives at the leader. A keep-alive is acknowledged only when no leader, old or new,
//! can expire the lease within its renewed TTL (protocol C4).
//!
//! One round serves all keep-alives that arrived together:
//!
//! 1. Extend the deadlines when the requests arrive.
//! 2. Wait for any expiry of these leases that is in progress.
//! 3. Confirm the leadership in a quorum round (ReadIndex) that starts after the requests arrived,
//!    and apply the log up to the read index.
//! 4. Check that the leases still exist, and that this node still leads in the same term.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::injected_bugs::InjectedBugs;
use quorate_api::{FailureReason, LeaseId, Token, injected};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::timers::{LeaseClock, TimerState};
use crate::net::batch_timer::BatchTimer;
use crate::raft::election::leadership::{KnownLeader, Leadership};
use crate::raft::requests::batcher::{BatchLimits, Batcher};
use crate::raft::requests::forward::{
    ForwardReply, ForwardResult, IDS_MAX, KEEP_ALIVE_SPACING_MS, NOT_LEADER, ids_of,
};
use crate::raft::requests::reads::Reads;
use crate::raft::state_machine::StateView;
use crate::registry::{CommandFailure, KeepAlive};

/// How often a waiting request retries if no change to the lease timers wakes it.
const POLL_PERIOD: Duration = Duration::from_millis(20);

/// Batches keep-alives at the leader. The `Instant` is the time at which a request times out.
pub type KeepAliveBatcher = Batcher<(KeepAlive, Instant), ForwardResult>;

/// Renews leases while this node leads.
pub struct LeaseRenewer {
    pub view: StateView,
    pub reads: Arc<Reads>,
    pub clock: Arc<LeaseClock>,
    pub leadership: Arc<Leadership>,
    pub bugs: InjectedBugs,
}

/// The state at the start of a keep-alive round.
struct Round {
    leadership: u64,
    /// The leases whose deadline was extended.
    moved: BTreeSet<u64>,
    /// True if one of the leases is being expired, so the round has to wait.
    expiring: bool,
}

impl LeaseRenewer {
    /// Gathers keep-alives into rounds.
    pub fn batcher(self: &Arc<Self>) -> KeepAliveBatcher {
        let renewer = self.clone();
        let weight = |(caller, _): &(KeepAlive, Instant)| ids_of(caller);
        let limits = BatchLimits {
            weight,
            weight_max: IDS_MAX,
            pace: Some(BatchTimer::new(KEEP_ALIVE_SPACING_MS)),
        };
        Batcher::new(limits, move |calls: Vec<(KeepAlive, Instant)>| {
            let renewer = renewer.clone();
            async move {
                let until =
                    calls.iter().map(|(_, deadline)| *deadline).max().expect("there is a call");
                let callers = calls.into_iter().map(|(caller, _)| caller).collect::<Vec<_>>();
                let replies = timeout_at(until, renewer.keep(&callers)).await;
                match replies.unwrap_or(Err(CommandFailure::Unknown(FailureReason::Timeout))) {
                    Ok(replies) => replies.into_iter().map(Ok).collect(),
                    Err(failure) => vec![Err(failure); callers.len()],
                }
            }
        })
    }

    /// Renews the leases of all requests. Returns a reply for each request, or one failure for all.
    async fn keep(&self, callers: &[KeepAlive]) -> Result<Vec<ForwardReply>, CommandFailure> {
        if !self.leadership.has_quorum() && !injected!(self.bugs, KeepAliveWithoutRound) {
            return Err(CommandFailure::NotApplied(FailureReason::NoQuorum));
        }
        let mut clock_changed = self.clock.subscribe();
        loop {
            clock_changed.borrow_and_update();
            let Some(round) = self.begin_round(callers) else {
                // A new leader may not have started its timers yet.
                if self.leadership.leader() != KnownLeader::ThisNode {
                    return Err(NOT_LEADER);
                }
                wait(&mut clock_changed).await;
                continue;
            };
            let counts = injected!(self.bugs, KeepAliveWithoutRound)
                || (!round.expiring && self.confirm(&round).await?);
            if counts && let Some(replies) = self.replies(&round, callers) {
                return Ok(replies);
            }
            if !self.leadership.has_quorum() {
                return Err(CommandFailure::Unknown(FailureReason::NoQuorum));
            }
            wait(&mut clock_changed).await;
        }
    }

    /// Extends the deadlines. Returns `None` if this node is not running lease timers.
    fn begin_round(&self, callers: &[KeepAlive]) -> Option<Round> {
        let state = self.view.now();
        self.clock.timers(|timers| {
            let now = Instant::now();
            let leadership = timers.leadership();
            let mut round = Round { leadership, moved: BTreeSet::new(), expiring: false };
            for caller in callers {
                let live = caller
                    .leases
                    .iter()
                    .filter_map(|id| state.table.renewable(id, caller.by.as_ref()).ok());
                for facts in live {
                    match timers.renew(facts.number, now) {
                        TimerState::Running => _ = round.moved.insert(facts.number),
                        TimerState::Expiring => round.expiring = true,
                        TimerState::Unknown => {}
                    }
                }
            }
            round
        })
    }

    /// Confirms the leadership with a majority, and waits until the read index is applied. Returns
    /// false if that must be retried.
    async fn confirm(&self, round: &Round) -> Result<bool, CommandFailure> {
        let reading = async {
            let read = self.reads.leaders_index().await?;
            self.view.wait_for(read.index).await.map(|()| read)
        };
        match reading.await {
            Ok(read) if read.leadership == round.leadership => Ok(true),
            // The majority confirmed another term, so these timers have stopped or soon will.
            Ok(_) | Err(FailureReason::NotLeader { .. }) => Err(NOT_LEADER),
            Err(FailureReason::NoQuorum | FailureReason::NoLeader) => Ok(false),
            Err(error) => Err(CommandFailure::Unknown(error)),
        }
    }

    /// Returns the replies if the deadlines of all existing leases were extended. Returns `None` if
    /// the round must be repeated.
    fn replies(&self, round: &Round, callers: &[KeepAlive]) -> Option<Vec<ForwardReply>> {
        let state = self.view.now();
        let revision = state.table.revision();
        let replies = self.clock.timers_of(round.leadership, |timers| {
            let renewed = |(id, tokens): (&LeaseId, &[Token]), caller: &KeepAlive| {
                let facts = match state.table.renewable(id, caller.by.as_ref()) {
                    Ok(facts) => facts,
                    Err(rejection) => return Some(Err(rejection)),
                };
                let is_running = timers.state(facts.number) == TimerState::Running;
                if !round.moved.contains(&facts.number)
                    || !(is_running || injected!(self.bugs, KeepAliveWithoutRound))
                {
                    return None;
                }
                Some(Ok(state.table.keep_alive_reply(&facts, tokens)))
            };
            let reply = |caller: &KeepAlive| {
                let leases =
                    caller.each().map(|lease| renewed(lease, caller)).collect::<Option<_>>()?;
                Some(ForwardReply::KeptAlive { leases, revision })
            };
            callers.iter().map(reply).collect::<Option<_>>()
        });
        replies.flatten()
    }

    /// Returns how much time a lease has left.
    pub async fn time_left(&self, lease: &LeaseId) -> ForwardResult {
        let read = self.reads.leaders_index().await.map_err(CommandFailure::NotApplied)?;
        let mut clock_changed = self.clock.subscribe();
        loop {
            clock_changed.borrow_and_update();
            self.view.wait_for(read.index).await.map_err(CommandFailure::NotApplied)?;
            let number =
                self.view.now().table.renewable(lease, None).ok().map(|facts| facts.number);
            let left = self.clock.timers_of(read.leadership, |timers| {
                number.and_then(|number| timers.time_left(number, Instant::now()))
            });
            match left {
                Some(left) => {
                    let left_ms = left.map(|left| left.as_millis() as u64);
                    return Ok(ForwardReply::Lease { index: read.index, left_ms });
                }
                // A new leader may not have started its timers yet.
                None if self.leadership.leader() == KnownLeader::ThisNode => {
                    wait(&mut clock_changed).await
                }
                None => return Err(NOT_LEADER),
            }
        }
    }
}

async fn wait(clock_changed: &mut watch::Receiver<()>) {
    let _ = timeout(POLL_PERIOD, clock_changed.changed()).await;
}
