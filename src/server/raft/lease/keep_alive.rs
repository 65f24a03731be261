//! Keeps leases alive at the leader, which answers a keep-alive only when it surely counts
//! (protocol C4).
//!
//! The steps: move the deadline when the call arrives; wait for an expiry that is under way; ask a
//! majority, in a round that begins after the arrival, and apply what the round shows; and check
//! that the lease and the leadership still exist. One round serves all calls that arrived together.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::{FailureReason, KeepAliveReply, LeaseId};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::timers::{LeaseClock, TimerState};
use crate::net::clock::BatchTimer;
use crate::raft::RaftFlaws;
use crate::raft::batcher::{BatchLimits, Batcher};
use crate::raft::forward::{ForwardReply, ForwardResult, IDS_MAX, KEEP_ALIVE_SPACING_MS, NOT_LEADER, ids_of};
use crate::raft::leadership::{KnownLeader, Leadership};
use crate::raft::propose::note;
use crate::raft::reads::Reads;
use crate::raft::state_machine::{Raft, StateView};
use crate::raft::step::{LostKey, Step};
use crate::registry::{CommandFailure, KeepAlive};

/// Most records in one log entry.
const NOTE_LEN_MAX: usize = 1_000;
/// Most records of lost names in the replies of one round. The others follow with the next
/// keep-alive.
const LOST_LEN_MAX: usize = 1_000;
/// Longest pause before a waiting call looks again.
const POLL_PERIOD: Duration = Duration::from_millis(20);

/// Keep-alives to carry out here, each with its deadline.
pub type KeepAliveBatcher = Batcher<(KeepAlive, Instant), ForwardResult>;

/// Renews leases while this node leads.
pub struct LeaseRenewer {
    pub raft: Raft,
    pub view: StateView,
    pub reads: Arc<Reads>,
    pub clock: Arc<LeaseClock>,
    pub leadership: Arc<Leadership>,
    pub flaws: RaftFlaws,
}

/// A round of keep-alives at its beginning.
struct Round {
    leadership: u64,
    /// The leases whose deadline was moved.
    moved: BTreeSet<u64>,
    /// Records that the owner of their lease has seen.
    seen: Vec<LostKey>,
    /// Whether the expiry of a lease is under way, so that the round has to wait.
    expiring: bool,
}

impl LeaseRenewer {
    /// Gathers keep-alives into rounds.
    pub fn batcher(self: &Arc<Self>) -> KeepAliveBatcher {
        let renewer = self.clone();
        let weight = |(caller, _): &(KeepAlive, Instant)| ids_of(caller);
        let limits = BatchLimits { weight, weight_max: IDS_MAX, pace: Some(BatchTimer::new(KEEP_ALIVE_SPACING_MS)) };
        Batcher::new(limits, move |calls: Vec<(KeepAlive, Instant)>| {
            let renewer = renewer.clone();
            async move {
                let until = calls.iter().map(|(_, deadline)| *deadline).max().expect("there is a call");
                let callers = calls.into_iter().map(|(caller, _)| caller).collect::<Vec<_>>();
                let replies = timeout_at(until, renewer.keep(&callers)).await;
                match replies.unwrap_or(Err(CommandFailure::Unknown(FailureReason::Timeout))) {
                    Ok(replies) => replies.into_iter().map(Ok).collect(),
                    Err(failure) => vec![Err(failure); callers.len()],
                }
            }
        })
    }

    /// Keeps the leases of all callers alive. Returns a reply for each, or one failure for all.
    async fn keep(&self, callers: &[KeepAlive]) -> Result<Vec<ForwardReply>, CommandFailure> {
        if !self.leadership.has_quorum() && !self.flaws.keep_alive_without_round {
            return Err(CommandFailure::NotApplied(FailureReason::NoQuorum));
        }
        let mut clock_changed = self.clock.subscribe();
        loop {
            clock_changed.borrow_and_update();
            let Some(round) = self.begin_round(callers) else {
                // The timers may be about to start.
                if self.leadership.leader() != KnownLeader::ThisNode {
                    return Err(NOT_LEADER);
                }
                wait(&mut clock_changed).await;
                continue;
            };
            let counts = self.flaws.keep_alive_without_round || (!round.expiring && self.confirm(&round).await?);
            if counts && let Some(replies) = self.replies(&round, callers) {
                return Ok(replies);
            }
            if !self.leadership.has_quorum() {
                return Err(CommandFailure::Unknown(FailureReason::NoQuorum));
            }
            wait(&mut clock_changed).await;
        }
    }

    /// Moves the deadlines. None means that this node has no timers.
    fn begin_round(&self, callers: &[KeepAlive]) -> Option<Round> {
        let state = self.view.now();
        self.clock.timers(|timers| {
            let now = Instant::now();
            let leadership = timers.leadership();
            let mut round = Round { leadership, moved: BTreeSet::new(), seen: Vec::new(), expiring: false };
            for caller in callers {
                let live = caller.leases.iter().filter_map(|id| state.table.renewable(id, caller.by.as_ref()).ok());
                let mut own = Vec::new();
                for facts in live {
                    match timers.renew(facts.number, now) {
                        TimerState::Running => own.push(facts.number),
                        TimerState::Expiring => round.expiring = true,
                        TimerState::Unknown => {}
                    }
                }
                let keys = caller.seen.iter().filter_map(LostKey::parse);
                round.seen.extend(keys.filter(|key| own.contains(&key.lease) && state.table.has_lost(*key)));
                round.moved.extend(own);
            }
            round
        })
    }

    /// Asks a majority whether this leadership still exists, and applies what the majority has.
    /// Returns false if that has to be tried again.
    async fn confirm(&self, round: &Round) -> Result<bool, CommandFailure> {
        let reading = async {
            let read = self.reads.leaders_index().await?;
            self.view.wait_for(read.index).await.map(|()| read)
        };
        let (read, noted) = tokio::join!(reading, self.note_seen(round));
        match noted {
            Ok(()) => {}
            Err(CommandFailure::NotApplied(FailureReason::NoQuorum)) => return Ok(false),
            Err(failure) => return Err(failure),
        }
        match read {
            Ok(read) if read.leadership == round.leadership => Ok(true),
            // The majority confirmed another leadership, so these timers are over, or about to be.
            Ok(_) | Err(FailureReason::NotLeader { .. }) => Err(NOT_LEADER),
            Err(FailureReason::NoQuorum | FailureReason::NoLeader) => Ok(false),
            Err(why) => Err(CommandFailure::Unknown(why)),
        }
    }

    async fn note_seen(&self, round: &Round) -> Result<(), CommandFailure> {
        for records in round.seen.chunks(NOTE_LEN_MAX) {
            note(&self.raft, round.leadership, &Step::Seen { records: records.to_vec() }).await?;
        }
        Ok(())
    }

    /// Returns the replies, if the deadlines of all existing leases were moved. None means that the
    /// round has to be repeated.
    fn replies(&self, round: &Round, callers: &[KeepAlive]) -> Option<Vec<ForwardReply>> {
        let state = self.view.now();
        let revision = state.table.revision();
        let mut lost_count = 0;
        let replies = self.clock.timers_of(round.leadership, |timers| {
            let mut renewed = |id: &LeaseId, caller: &KeepAlive| {
                let facts = match state.table.renewable(id, caller.by.as_ref()) {
                    Ok(facts) => facts,
                    Err(refusal) => return Some(Err(refusal)),
                };
                let is_running = timers.state(facts.number) == TimerState::Running;
                if !round.moved.contains(&facts.number) || !(is_running || self.flaws.keep_alive_without_round) {
                    return None;
                }
                let mut lost = state.table.lost(facts.number);
                lost.truncate(LOST_LEN_MAX - lost_count);
                lost_count += lost.len();
                Some(Ok(KeepAliveReply { expires_in_ms: facts.ttl_ms, lost, moved: false }))
            };
            let reply = |caller: &KeepAlive| {
                let leases = caller.leases.iter().map(|id| renewed(id, caller)).collect::<Option<_>>()?;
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
            let number = self.view.now().table.renewable(lease, None).ok().map(|facts| facts.number);
            let left = self.clock.timers_of(read.leadership, |timers| {
                number.and_then(|number| timers.time_left(number, Instant::now()))
            });
            match left {
                Some(left) => {
                    let left_ms = left.map(|left| left.as_millis() as u64);
                    return Ok(ForwardReply::Lease { index: read.index, left_ms });
                }
                // The timers may be about to start.
                None if self.leadership.leader() == KnownLeader::ThisNode => wait(&mut clock_changed).await,
                None => return Err(NOT_LEADER),
            }
        }
    }
}

async fn wait(clock_changed: &mut watch::Receiver<()>) {
    let _ = timeout(POLL_PERIOD, clock_changed.changed()).await;
}
