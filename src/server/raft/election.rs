//! Decides when this node stands for election, and when it refuses its vote (protocol C13).
//!
//! openraft's own timers are off. They have one fixed timeout for three things: how long a leader
//! may be silent, how long a voter stays loyal, and how long a vote may take. The first two must be
//! short, and the third must outlast a slow disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};
use quorate_api::NodeId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::leadership::{Contacts, ElectedLeader, KnownLeader, Leadership, Timing};
use super::log::store::{LogStore, VoteProgress};
use super::state_machine::Raft;
use super::types::{TypeConfig, Vote};
use crate::flaws::{FlawSet, injected};
use crate::net::links::{DialError, Links, Purpose};
use crate::world::World;

/// Pause before a port that neither refuses nor answers is dialled again: its process may be
/// ending.
const DIAL_AGAIN: Duration = Duration::from_millis(5);

/// One run of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerProcess {
    pub node: NodeId,
    pub run: u64,
}

/// One node's part in elections.
pub struct Elector {
    node: NodeId,
    raft: Raft,
    log: LogStore,
    links: Links,
    leadership: Arc<Leadership>,
    contacts: Arc<Contacts>,
    timing: Timing,
    flaws: FlawSet,
    /// The term of this node's vote when it started.
    first_term: u64,
    /// The term of the last leader whose process was found to have ended.
    ended_term: AtomicU64,
}

/// A node's place in the course of an election.
#[derive(Clone, Copy, Debug)]
enum ElectionPhase {
    /// It has neither heard a leader nor voted since it started.
    Starting,
    /// Its vote is on the way to its disk.
    Saving,
    /// It has voted for itself or another node, and that election has got this much time.
    Voted {
        is_candidate: bool,
        elapsed: Duration,
        time: Duration,
    },
    Following {
        leader: ElectedLeader,
        silence: Duration,
    },
    Leading,
}

/// A leader that did not answer at its port.
#[derive(Clone, Copy, Debug)]
struct Suspicion {
    term: u64,
    /// This node's turn to stand.
    turn: Instant,
}

impl Elector {
    pub fn new(
        raft: Raft,
        log: LogStore,
        links: Links,
        leadership: Arc<Leadership>,
        contacts: Arc<Contacts>,
        timing: Timing,
        flaws: FlawSet,
    ) -> Self {
        let (node, first_term) = (links.identity().node, log.stored_vote().map_or(0, |vote| vote.leader_id().term));
        Self { node, raft, log, links, leadership, contacts, timing, flaws, first_term, ended_term: AtomicU64::new(0) }
    }

    fn phase(&self) -> ElectionPhase {
        if self.leadership.leader() == KnownLeader::ThisNode {
            return ElectionPhase::Leading;
        }
        let (heard, silence) = (self.contacts.leader(), self.contacts.leader_silence());
        let heard_since = |vote: Vote| heard.filter(|leader| leader.term >= vote.leader_id().term);
        let following = |leader| ElectionPhase::Following { leader, silence };
        match self.log.vote_progress() {
            VoteProgress::Unchanged => heard.map_or(ElectionPhase::Starting, following),
            VoteProgress::Saving(_) if injected!(self.flaws, ForgetUnsavedVote) => {
                heard.map_or(ElectionPhase::Starting, following)
            }
            VoteProgress::Saving(vote) => heard_since(vote).map_or(ElectionPhase::Saving, following),
            VoteProgress::Saved { vote, at, took } => heard_since(vote).map(following).unwrap_or_else(|| {
                let is_candidate = vote.leader_id().voted_for == self.node;
                // Each term since the last leader is an election that has failed.
                let last_term = heard.map_or(0, |leader| leader.term).max(self.first_term);
                let failures = vote.leader_id().term.saturating_sub(last_term + 1);
                // A candidate's voters probably need as long for their disks as it did.
                let first = if is_candidate { self.timing.heartbeat + 2 * took } else { self.timing.election_max };
                ElectionPhase::Voted {
                    is_candidate,
                    elapsed: at.elapsed(),
                    time: backoff(first, failures, self.timing),
                }
            }),
        }
    }

    /// Returns whether this node leads or follows, and has no reason to want another leader.
    fn has_live_leader(&self) -> bool {
        match self.phase() {
            ElectionPhase::Leading => self.leadership.has_majority(),
            ElectionPhase::Following { leader, silence } => {
                silence < self.timing.election_max && !self.has_ended(leader)
            }
            ElectionPhase::Starting | ElectionPhase::Saving | ElectionPhase::Voted { .. } => false,
        }
    }

    fn has_ended(&self, leader: ElectedLeader) -> bool {
        self.ended_term.load(Ordering::Relaxed) == leader.term
    }

    /// Answers a pre-vote. This needs neither the disk nor openraft, which may be waiting for it.
    pub fn pre_vote(&self, request: &VoteRequest<TypeConfig>) -> VoteResponse<TypeConfig> {
        // Another candidate would unseat the one that this node has just helped to win.
        let awaits_result = match self.phase() {
            ElectionPhase::Saving => true,
            ElectionPhase::Voted { is_candidate, elapsed, time } => !is_candidate && elapsed < time,
            ElectionPhase::Starting | ElectionPhase::Following { .. } | ElectionPhase::Leading => false,
        };
        let refusal = self.refusal();
        let could_win = request.last_log_id >= refusal.last_log_id && request.vote >= refusal.vote;
        let vote_granted = could_win && !awaits_result && !self.has_live_leader();
        let goes_first = request.last_log_id > refusal.last_log_id || request.vote.leader_id().voted_for < self.node;
        if vote_granted && goes_first {
            self.contacts.give_way();
        }
        VoteResponse { vote_granted, ..refusal }
    }

    /// Answers a request for a vote. Fails if Raft has stopped.
    pub async fn vote(&self, request: VoteRequest<TypeConfig>) -> Result<VoteResponse<TypeConfig>, String> {
        if !request.leadership_transfer && self.has_live_leader() {
            return Ok(self.refusal());
        }
        let began = Instant::now();
        // Without the flag openraft would stay loyal to the last leader for the longest election.
        let voting = self.raft.vote(VoteRequest { leadership_transfer: true, ..request });
        let mut response = voting.await.map_err(|e| e.to_string())?;
        if injected!(self.flaws, FixedElectionTime) && began.elapsed() > self.timing.election_min {
            response.vote_granted = false;
        }
        Ok(response)
    }

    fn refusal(&self) -> VoteResponse<TypeConfig> {
        VoteResponse::new(self.log.stored_vote().unwrap_or(Vote::new(0, self.node)), self.log.last(), false)
    }

    /// Stands for election whenever it is time to. Runs until the node stops.
    pub async fn run(self: Arc<Self>, world: World, mut disconnected: watch::Receiver<Option<PeerProcess>>) {
        let Timing { heartbeat, election_min, election_max } = self.timing;
        let mut metrics = self.raft.server_metrics();
        let (mut jitter, mut not_before, mut suspicion) = (world.jitter(), Instant::now(), None);
        loop {
            let mut pause = self.time_to_stand(jitter, suspicion).max(not_before - Instant::now());
            if pause.is_zero() {
                self.stand().await;
                // A refused pre-vote changes nothing, and the others may be about to agree. But a
                // node in a minority tries for a long time.
                let is_recent = self.contacts.leader_silence() < election_max * 4;
                jitter = world.jitter();
                pause = if is_recent { heartbeat } else { election_min }.mul_f64(1.0 + jitter);
                not_before = Instant::now() + pause;
            }
            let until_suspect =
                (election_min * 3 / 2).checked_sub(self.contacts.leader_silence()).filter(|left| !left.is_zero());
            let closed = tokio::select! {
                Ok(()) = disconnected.changed() => *disconnected.borrow_and_update(),
                changed = metrics.changed() => if changed.is_ok() { None } else { return },
                () = sleep(pause.min(heartbeat).min(until_suspect.unwrap_or(heartbeat))) => None,
            };
            if let Some(found) = self.check_leader(closed, suspicion).await {
                (suspicion, not_before) = (Some(found), found.turn);
            }
        }
    }

    /// Returns how long this node still waits before it stands. `jitter` is from 0 to 1.
    fn time_to_stand(&self, jitter: f64, suspicion: Option<Suspicion>) -> Duration {
        let Timing { heartbeat, election_min, election_max } = self.timing;
        match self.phase() {
            // Its own vote would wait for the disk, and the others would wait for its vote.
            _ if self.log.stall() >= election_max => heartbeat,
            ElectionPhase::Leading | ElectionPhase::Saving => heartbeat,
            ElectionPhase::Starting if self.voters() == [self.node] => Duration::ZERO,
            ElectionPhase::Starting => {
                election_min.mul_f64(1.0 + jitter).saturating_sub(self.contacts.leader_silence())
            }
            ElectionPhase::Voted { is_candidate, elapsed, time } => {
                // A voter waits longer, since the winner has to connect before it is heard.
                let factor = if is_candidate { 1.0 + jitter } else { 1.5 + jitter / 2.0 };
                time.mul_f64(factor).saturating_sub(elapsed)
            }
            ElectionPhase::Following { leader, .. } if self.is_suspected(leader, suspicion) => Duration::ZERO,
            ElectionPhase::Following { silence, .. } => {
                (election_max + election_min.mul_f64(1.0 + jitter)).saturating_sub(silence)
            }
        }
    }

    /// Returns whether a suspicion is recent, and the leader has not refuted it.
    fn is_suspected(&self, leader: ElectedLeader, suspicion: Option<Suspicion>) -> bool {
        let is_recent = |found: Suspicion| found.term == leader.term && found.turn.elapsed() < self.timing.election_max;
        suspicion.is_some_and(is_recent) && !self.has_live_leader()
    }

    /// Asks for pre-votes. If this node is wrong, the others refuse, and nothing changes.
    async fn stand(&self) {
        // openraft does not stand for a long time after the leader's last message, unless the
        // leader hands over. This message names the leader itself as its successor, and so only
        // ends that time.
        if let Some(vote) = self.log.stored_vote().filter(|vote| vote.leader_id().voted_for != self.node) {
            let hand_over = TransferLeaderRequest::new(vote, vote.leader_id().voted_for, None);
            let _ = self.raft.handle_transfer_leader(hand_over).await;
        }
        let _ = self.raft.trigger().elect(true).await;
    }

    /// Dials a leader that has closed a connection or has just fallen silent. Returns a new
    /// suspicion if it is gone.
    async fn check_leader(&self, closed: Option<PeerProcess>, known: Option<Suspicion>) -> Option<Suspicion> {
        let ElectionPhase::Following { leader, silence } = self.phase() else { return None };
        let run = closed.filter(|closed| closed.node == leader.node).map(|closed| closed.run);
        let has_fallen_silent = (self.timing.election_min * 3 / 2..self.timing.election_min * 5 / 2).contains(&silence);
        let is_due = (run.is_some() || has_fallen_silent) && !self.is_suspected(leader, known);
        if !is_due || !self.is_gone(leader, run).await {
            return None;
        }
        tracing::info!(leader = leader.node, "the leader does not answer: an election begins");
        // Those with lower ids go first: candidates that begin together split the votes.
        let before = self.voters().into_iter().filter(|id| *id < self.node && *id != leader.node).count();
        Some(Suspicion { term: leader.term, turn: Instant::now() + self.timing.heartbeat / 4 * before as u32 })
    }

    /// Returns whether nobody answers at the leader's port, or another run than this one does. A
    /// leader that is only busy still shakes hands.
    async fn is_gone(&self, leader: ElectedLeader, run: Option<u64>) -> bool {
        let Some(address) = self.leadership.address(leader.node) else { return false };
        let until = Instant::now() + self.timing.election_min;
        loop {
            match timeout_at(until, self.links.dial(leader.node, &address, Purpose::Probe)).await {
                Ok(Ok(link)) if run.is_some_and(|run| link.peer_run != run) => break,
                Ok(Err(DialError::Unreachable(e))) if e.kind() == std::io::ErrorKind::ConnectionRefused => break,
                Ok(Err(DialError::Unreachable(_))) => sleep(DIAL_AGAIN).await,
                Ok(Ok(_) | Err(DialError::Refused(_))) => return false,
                Err(_) => return self.contacts.leader_silence() >= self.timing.election_max,
            }
        }
        self.ended_term.store(leader.term, Ordering::Relaxed);
        true
    }

    fn voters(&self) -> Vec<NodeId> {
        self.raft.server_metrics().borrow_watched().membership_config.membership().voter_ids().collect()
    }
}

/// Returns the time for an election: twice as much after each one that failed. A node waits for up
/// to twice this time.
fn backoff(first: Duration, failures: u64, timing: Timing) -> Duration {
    first.saturating_mul(1 << failures.min(16)).min(timing.election_limit() / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_failed_election_doubles_the_time_until_a_node_may_wait_five_seconds() {
        let timing = Timing::default();
        let times = [0, 1, 2, u64::MAX].map(|failures| backoff(timing.election_max, failures, timing).as_millis());
        assert_eq!(times, [800, 1_600, 2_500, 2_500]);
    }
}
