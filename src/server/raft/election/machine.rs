//! Decides when a node campaigns, votes, sends heartbeats and resigns (protocol C13 to C18).
//!
//! openraft keeps elections *safe*: it stores one vote for each term, compares logs and counts
//! the quorum. This file decides their *timing*, so a mistake here costs availability and no data.
//! openraft's own timers are off, because they use one timeout for three things: how long a leader
//! may be silent, how long a voter rejects other candidates, and how long a vote may take. The
//! first two must be short, and the third must outlast a slow disk.
//!
//! A node begins in the phase `Starting`, and then moves like this:
//!
//! ```text
//!              wins a pre-vote, or grants a vote          on disk         wins
//!   any phase ──────────────────────────────────▶ Saving ────────▶ Voted ─────▶ Leading
//!
//!              hears a leader of its own term, or of a later one
//!   any phase ────────────────────────────────────────────────────────────────▶ Following
//! ```
//!
//! With the default [`Timing`] (`heartbeat` 100 ms, `election_min` 400 ms, `election_max` 800 ms),
//! a failover goes like this:
//!
//! 1. A follower *probes* the leader's port when the leader closes a connection, or has been
//!    silent for 210 to 600 ms (see `suspicion_timeout.rs`). If the probe fails, the followers
//!    campaign in the order of their ids. If it succeeds, the leader is only busy, and they wait
//!    for 1,200 to 1,600 ms of silence.
//! 2. A campaign begins with a pre-vote (Raft dissertation, section 9.6), which changes no term. A
//!    node that still has a live leader rejects it, so one mistaken follower disrupts nothing.
//! 3. With a quorum of pre-votes, openraft increments the term and requests real votes. Each
//!    failed term doubles the time that the next one gets, up to 5 s.
//! 4. The winner sends a heartbeat immediately, and then every 100 ms. A leader that loses its
//!    quorum rejects writes, but does not step down, so it can resume without an election. Its
//!    heartbeats report the loss, and a follower treats such heartbeats as silence.
//! 5. A leader transfers the leadership if another voter ranks above it (see `ranking.rs`). Its
//!    heartbeats end there, so an ordinary election follows if the transfer fails.
//!
//! The state machine has no clock, socket or disk. Each call gets an [`ElectionView`] of the node.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::time::Instant;

use super::contacts::ElectedLeader;
use super::ranking::{Advantage, BetterLeader};
use super::timing::Timing;
use crate::raft::storage::log::store::VoteProgress;
use crate::raft::types::{LogId, Vote};

/// The time for which another voter must have reached more voters than a working leader does,
/// before that leader hands over.
const REACH_ADVANTAGE_MIN: Duration = Duration::from_secs(10);
/// The time after any transfer in which a working leader ignores a voter that merely reaches more
/// voters. The transfer may have been an operator's choice.
const TRANSFER_SPACING: Duration = Duration::from_secs(60);
/// Maximum number of times that an election timeout is doubled, so that the factor cannot overflow.
const DOUBLINGS_MAX: u64 = 16;

/// The facts about a node at one instant. openraft, the log and the network own these facts, and
/// the state machine keeps no copy that could get out of date.
#[derive(Debug)]
pub struct ElectionView {
    pub now: Instant,
    pub voters: BTreeSet<NodeId>,
    /// The leader with the highest term so far, which may be this node.
    pub last_leader: Option<ElectedLeader>,
    /// The time since the last contact with a leader, or since this node started.
    pub leader_silence: Duration,
    /// The time limit of a probe, from which the tolerated silence of a leader follows.
    pub suspicion_timeout: Duration,
    /// The vote on this node's disk.
    pub stored_vote: Vote,
    /// The state of this node's vote: unchanged since its start, being saved, or on disk.
    pub vote_progress: VoteProgress,
    pub last_log_id: Option<LogId>,
    /// The time for which this node's disk has been full, or busy with one write.
    pub disk_stall: Duration,
    /// Present while this node leads.
    pub leading: Option<LeaderView>,
}

impl ElectionView {
    fn silence_before_probe(&self) -> Duration {
        self.suspicion_timeout * 3 / 2
    }

    /// Returns whether a leader was heard so recently that this node sticks to it.
    fn hears_leader(&self) -> bool {
        self.leader_silence < self.suspicion_timeout * 2
    }
}

/// The facts that only a leader has.
#[derive(Debug)]
pub struct LeaderView {
    /// True if a quorum has responded to this leader within `election_max`.
    pub has_quorum: bool,
    /// The best voter that is proven to rank above this leader.
    pub better_leader: Option<BetterLeader>,
    /// True if some voter ranks above this leader, assuming that the untested links work.
    pub may_have_better_leader: bool,
}

/// One process of a peer. Each restart has a new incarnation number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerProcess {
    pub node: NodeId,
    pub incarnation: u64,
}

/// The reason for a step.
#[derive(Clone, Copy, Debug)]
pub enum ElectionInput {
    /// The time that [`ElectionMachine::next_tick`] returned has come.
    Tick,
    /// This node's role, its vote or the membership has changed.
    RaftChanged,
    /// A peer has closed a connection.
    Disconnected(PeerProcess),
    /// An [`ElectionEffect::Probe`] has finished.
    Probed(ProbeResult),
}

/// The result of connecting to the leader's port.
#[derive(Clone, Copy, Debug)]
pub enum ProbeResult {
    /// This incarnation completed the handshake. Even a leader that is very busy does that.
    Accepted { incarnation: u64 },
    /// The connection was refused, so no process listens there.
    PortClosed,
    /// Nothing responded within the suspicion timeout: the leader is paused or partitioned.
    TimedOut,
    /// The leader's address is unknown, or the handshake was rejected.
    Inconclusive,
}

/// An action that the driver has to execute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ElectionEffect {
    /// Connect to this node, and report the result with [`ElectionInput::Probed`].
    Probe(NodeId),
    /// Request pre-votes, and real votes if a quorum grants those. A learner ignores this.
    Campaign,
    SendHeartbeats,
    /// Transfer the leadership to this voter.
    ResignTo(NodeId),
}

/// The response to a pre-vote request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PreVoteDecision {
    Reject,
    Grant,
    /// Grant it. The driver also discards the responses to this node's own pending pre-votes.
    GrantAndYield,
}

/// A node's phase, as in the diagram above. It is derived from the view, and never stored.
#[derive(Clone, Copy, Debug)]
enum Phase {
    /// The node has neither heard a leader nor voted since it started.
    Starting,
    /// Its vote is on the way to its disk.
    Saving,
    /// It voted for itself or another node `elapsed` ago, and gives that election `timeout`.
    Voted {
        is_candidate: bool,
        elapsed: Duration,
        timeout: Duration,
    },
    Following(ElectedLeader),
    Leading {
        has_quorum: bool,
    },
}

/// A probe in flight.
#[derive(Clone, Copy, Debug)]
struct PendingProbe {
    leader: ElectedLeader,
    /// The incarnation that closed a connection, if that was the reason for the probe.
    closed_by: Option<u64>,
}

/// The belief that the leader of `term` has failed, because a probe of it has. Until the suspicion
/// expires, this node may campaign without waiting for the usual silence.
#[derive(Clone, Copy, Debug)]
struct Suspicion {
    term: u64,
    expires: Instant,
}

/// A leadership transfer to this node by the leader of `term`. openraft campaigns once the node has
/// stored all of that leader's entries. Meanwhile, the node rejects other candidates' pre-votes.
#[derive(Clone, Copy, Debug)]
struct Succession {
    term: u64,
    expires: Instant,
}

/// The timers that run while this node leads.
#[derive(Debug)]
struct LeaderTimers {
    heartbeat_due: Instant,
    /// The earliest time at which this leader may resign.
    resign_not_before: Instant,
    /// The last time at which no voter could have ranked above this leader.
    was_best_at: Instant,
}

/// One node's part in elections. These invariants hold:
///
/// - At most one probe is in flight, and the node does not campaign meanwhile.
/// - A suspicion applies only to the term that was probed, so a late result cannot turn this node
///   against the next leader.
/// - Suspicions and successions expire, so a wrong probe or a failed transfer leaves the node with
///   the ordinary timeouts.
/// - The leader's timers exist only if the last step found this node leading. They start afresh
///   when it leads again.
/// - After a step, the next tick is in the future, and at most one `heartbeat` away. That is how
///   changes of the view are noticed without an input for each of them.
#[derive(Debug)]
pub struct ElectionMachine {
    node: NodeId,
    timing: Timing,
    /// The term of this node's vote when it started. Failed elections are counted from here, until
    /// a later leader is heard.
    term_at_start: u64,
    /// A random number from 0 to 1 that keeps candidates apart. Each campaign draws a new one.
    jitter: f64,
    /// The earliest time of the next campaign. It spaces out retries, and staggers the followers.
    campaign_not_before: Instant,
    probe: Option<PendingProbe>,
    /// A peer that has closed a connection. If a probe is in flight, this waits for its result.
    disconnected: Option<PeerProcess>,
    suspicion: Option<Suspicion>,
    /// The last leader whose port showed that its process has exited. A firewall can fake that,
    /// which at worst causes a needless election.
    dead_leader: Option<ElectedLeader>,
    leader_timers: Option<LeaderTimers>,
    /// The time at which the last transfer by any leader began. Reset when a leader fails a probe.
    last_transfer: Option<Instant>,
    succession: Option<Succession>,
}

impl ElectionMachine {
    pub fn new(node: NodeId, timing: Timing, view: &ElectionView, jitter: f64) -> Self {
        Self {
            node,
            timing,
            term_at_start: view.stored_vote.leader_id().term,
            jitter,
            campaign_not_before: view.now,
            probe: None,
            disconnected: None,
            suspicion: None,
            dead_leader: None,
            leader_timers: None,
            last_transfer: None,
            succession: None,
        }
    }

    /// Records that the leader of a term has begun a transfer to a successor.
    pub fn note_transfer(&mut self, term: u64, successor: NodeId, now: Instant) {
        self.last_transfer = Some(now);
        if successor == self.node {
            let expires = now + self.timing.election_limit();
            self.succession = Some(Succession { term, expires });
        }
    }

    /// Processes one input. `random` returns a number from 0 to 1.
    pub fn step(
        &mut self,
        input: ElectionInput,
        view: &ElectionView,
        random: impl FnOnce() -> f64,
    ) -> Vec<ElectionEffect> {
        match input {
            ElectionInput::Tick | ElectionInput::RaftChanged => {}
            ElectionInput::Disconnected(peer) => self.disconnected = Some(peer),
            ElectionInput::Probed(result) => self.finish_probe(result, view),
        }

        // A leader neither probes nor campaigns.
        if let Some(leading) = &view.leading {
            self.disconnected = None;
            return self.lead(input, view, leading);
        }
        self.leader_timers = None;

        // The campaign comes first. Otherwise a faulty leader could postpone it forever, by closing
        // a connection during each probe.
        let mut effects = Vec::new();
        if self.time_until_campaign(view) == Some(Duration::ZERO) {
            debug_assert!(self.probe.is_none(), "a campaign during {:?}", self.probe);
            self.schedule_retry(view, random());
            effects.push(ElectionEffect::Campaign);
        }
        if let Some(leader) = self.start_probe(input, view) {
            effects.push(ElectionEffect::Probe(leader));
        }
        effects
    }

    /// Returns the time of the next [`ElectionInput::Tick`], given the view of the last step.
    pub fn next_tick(&self, view: &ElectionView) -> Instant {
        if let Some(timers) = &self.leader_timers {
            return timers.heartbeat_due;
        }

        // The view changes without inputs, so it is polled even if no timer is about to fire.
        let mut wait = self.timing.heartbeat;
        if view.leader_silence < view.silence_before_probe() {
            wait = wait.min(view.silence_before_probe() - view.leader_silence);
        }
        if let Some(until_campaign) = self.time_until_campaign(view) {
            wait = wait.min(until_campaign);
        }

        assert!(!wait.is_zero(), "the step has started a campaign that was due");
        view.now + wait
    }

    fn phase(&self, view: &ElectionView) -> Phase {
        if let Some(leading) = &view.leading {
            return Phase::Leading { has_quorum: leading.has_quorum };
        }

        // A node follows the winner of an election as soon as it hears it, even if its own disk
        // hangs. A leader of a term before the node's latest vote is not that winner.
        let voted_term = match view.vote_progress {
            VoteProgress::Unchanged => 0,
            VoteProgress::Saving(vote) | VoteProgress::Saved { vote, .. } => vote.leader_id().term,
        };
        if let Some(leader) = view.last_leader
            && leader.term >= voted_term
        {
            return Phase::Following(leader);
        }

        match view.vote_progress {
            VoteProgress::Unchanged => Phase::Starting,
            VoteProgress::Saving(_) => Phase::Saving,
            VoteProgress::Saved { vote, at, took } => Phase::Voted {
                is_candidate: vote.leader_id().voted_for == self.node,
                elapsed: view.now - at,
                timeout: self.election_timeout(vote, took, view),
            },
        }
    }

    /// Returns how long this node waits for a winner after it has cast `vote`, before jitter.
    /// `save_time` is the time that its disk took to store the vote.
    fn election_timeout(&self, vote: Vote, save_time: Duration, view: &ElectionView) -> Duration {
        let first_timeout = if vote.leader_id().voted_for == self.node {
            // The voters probably need as long for their disks as the candidate did.
            self.timing.heartbeat + 2 * save_time
        } else {
            self.timing.election_max
        };

        // Each term since the last leader is a failed election, perhaps because disks are slow.
        let last_term = view.last_leader.map_or(0, |leader| leader.term).max(self.term_at_start);
        let failures = vote.leader_id().term.saturating_sub(last_term + 1);
        let backoff_factor = 1 << failures.min(DOUBLINGS_MAX);
        let backed_off = first_timeout.saturating_mul(backoff_factor);

        // The limit is halved because the jitter can double the timeout.
        backed_off.min(self.timing.election_limit() / 2)
    }
}

/// Detecting a failed leader.
impl ElectionMachine {
    /// Returns the term whose leader has just failed a probe, even if it has a successor by now.
    pub fn suspected_term(&self, view: &ElectionView) -> Option<u64> {
        let Suspicion { term, expires } = self.suspicion?;
        let is_back = view.hears_leader() && view.last_leader.is_some_and(|it| it.term == term);
        (view.now < expires && !is_back).then_some(term)
    }

    /// Returns the leader if it has to be probed now, and records that probe as pending.
    fn start_probe(&mut self, input: ElectionInput, view: &ElectionView) -> Option<NodeId> {
        if self.probe.is_some() {
            return None;
        }

        // A closed connection matters only if it was one of the present leader's.
        let disconnected = self.disconnected.take();
        let Phase::Following(leader) = self.phase(view) else { return None };
        let closed_by = match disconnected {
            Some(peer) if peer.node == leader.node => Some(peer.incarnation),
            Some(_) | None => None,
        };

        // Silence triggers probes only for a while, because a later probe would delay the ordinary
        // campaign. If the leader has just passed a probe, the next one waits for a tick.
        let probe_range = view.silence_before_probe()..self.timing.election_min * 5 / 2;
        let has_just_probed = matches!(input, ElectionInput::Probed(_));
        let is_silent = probe_range.contains(&view.leader_silence) && !has_just_probed;
        if closed_by.is_none() && !is_silent {
            return None;
        }

        // The last probe has already failed, and another one would only block the campaign.
        if self.suspects(leader, view) {
            return None;
        }

        self.probe = Some(PendingProbe { leader, closed_by });
        Some(leader.node)
    }

    /// Decides from the result of the pending probe whether the leader has failed.
    fn finish_probe(&mut self, result: ProbeResult, view: &ElectionView) {
        let PendingProbe { leader, closed_by } =
            self.probe.take().expect("each probe has one result");

        // The leader's process is gone if nothing listens on its port, or another incarnation does.
        let has_exited = match result {
            ProbeResult::PortClosed => true,
            ProbeResult::Accepted { incarnation } => {
                closed_by.is_some_and(|old| old != incarnation)
            }
            ProbeResult::TimedOut | ProbeResult::Inconclusive => false,
        };
        if has_exited {
            self.dead_leader = Some(leader);
            self.suspect(leader, view);
            return;
        }

        // A leader that did not respond to the probe is not suspected if its messages still arrive.
        let has_timed_out = matches!(result, ProbeResult::TimedOut);
        if has_timed_out && !view.hears_leader() {
            self.suspect(leader, view);
        }
    }

    /// Schedules an early campaign against a leader that has failed a probe.
    fn suspect(&mut self, leader: ElectedLeader, view: &ElectionView) {
        tracing::info!(leader = leader.node, "the leader does not respond: an election begins");

        // Forget the last transfer. Either the failed leader was its successor, so there is no
        // choice left to respect, or the failed leader began it and cannot complete it.
        self.last_transfer = None;
        self.succession = None;

        // All followers notice a crash at the same time, and would split the vote. They therefore
        // campaign one after another, in the order of their ids.
        let earlier_voters =
            view.voters.range(..self.node).filter(|id| **id != leader.node).count();
        let delay_per_voter = self.timing.heartbeat / 4;
        let campaign_at = view.now + delay_per_voter * earlier_voters as u32;
        self.campaign_not_before = campaign_at;
        self.suspicion =
            Some(Suspicion { term: leader.term, expires: campaign_at + self.timing.election_max });
    }

    /// Returns whether a recent probe of this leader has failed, and the leader has not been heard
    /// again. Messages do not clear a leader whose process was found to have exited.
    fn suspects(&self, leader: ElectedLeader, view: &ElectionView) -> bool {
        let Some(Suspicion { term, expires }) = self.suspicion else { return false };
        term == leader.term && view.now < expires && !self.has_live_leader(view)
    }

    /// Returns whether this node leads or follows, and has no reason to want another leader.
    fn has_live_leader(&self, view: &ElectionView) -> bool {
        match self.phase(view) {
            Phase::Leading { has_quorum } => has_quorum,
            Phase::Following(leader) => view.hears_leader() && self.dead_leader != Some(leader),
            Phase::Starting | Phase::Saving | Phase::Voted { .. } => false,
        }
    }
}

/// Campaigning and voting.
impl ElectionMachine {
    /// Returns the time until this node campaigns, or none if it must not campaign at present.
    fn time_until_campaign(&self, view: &ElectionView) -> Option<Duration> {
        let Timing { election_min, election_max, .. } = self.timing;

        // The probe may yet show that the leader is only busy.
        if self.probe.is_some() {
            return None;
        }

        // With a stalled disk, the voters would wait for a candidate that cannot store its vote.
        if view.disk_stall >= election_max {
            return None;
        }

        let random_timeout = election_min.mul_f64(1.0 + self.jitter);
        let wait = match self.phase(view) {
            Phase::Leading { .. } | Phase::Saving => return None,
            // The only voter has no leader to wait for.
            Phase::Starting if view.voters == BTreeSet::from([self.node]) => Duration::ZERO,
            Phase::Starting => random_timeout.saturating_sub(view.leader_silence),
            Phase::Following(leader) if self.suspects(leader, view) => Duration::ZERO,
            // The other followers may reject candidates for `election_max` anyway.
            Phase::Following(_) => {
                (election_max + random_timeout).saturating_sub(view.leader_silence)
            }
            Phase::Voted { is_candidate, elapsed, timeout } => {
                // A candidate waits 1 to 2 timeouts. A voter waits 1.5 to 2, because the winner has
                // to connect before it is heard.
                let factor = if is_candidate { 1.0 + self.jitter } else { 1.5 + self.jitter / 2.0 };
                timeout.mul_f64(factor).saturating_sub(elapsed)
            }
        };

        let until_allowed = self.campaign_not_before.saturating_duration_since(view.now);
        Some(wait.max(until_allowed))
    }

    /// Sets the earliest time of the next campaign. The first retries are quick, because a rejected
    /// pre-vote changes nothing, and the other voters may be about to miss the leader too. Later
    /// retries are slower, because a node in a minority may try for hours.
    fn schedule_retry(&mut self, view: &ElectionView, jitter: f64) {
        debug_assert!((0.0..=1.0).contains(&jitter), "jitter {jitter} is not between 0 and 1");

        let Timing { heartbeat, election_min, election_max } = self.timing;
        let is_recent_failure = view.leader_silence < election_max * 4;
        let pause = if is_recent_failure { heartbeat } else { election_min };
        self.jitter = jitter;
        self.campaign_not_before = view.now + pause.mul_f64(1.0 + jitter);
    }

    /// Decides the pre-vote of a candidate that proposes `vote`. This needs neither the disk nor
    /// openraft, which may be waiting for the disk.
    pub fn pre_vote(
        &self,
        vote: Vote,
        last_log_id: Option<LogId>,
        view: &ElectionView,
    ) -> PreVoteDecision {
        // A candidate with an outdated log or term would not get this node's real vote.
        let could_win = last_log_id >= view.last_log_id && vote >= view.stored_vote;
        if !could_win {
            return PreVoteDecision::Reject;
        }

        // A new term would depose the present leader, or the candidate that is about to win.
        if self.awaits_winner(view) || self.has_live_leader(view) {
            return PreVoteDecision::Reject;
        }

        // If the requests of two candidates cross, one must yield, or they would split the vote.
        // The longer log goes first, and the lower id breaks a tie.
        let candidate_has_priority =
            last_log_id > view.last_log_id || vote.leader_id().voted_for < self.node;
        if candidate_has_priority { PreVoteDecision::GrantAndYield } else { PreVoteDecision::Grant }
    }

    /// Returns whether this node takes part in an election or a transfer that may still succeed.
    fn awaits_winner(&self, view: &ElectionView) -> bool {
        match self.phase(view) {
            Phase::Saving => true,
            Phase::Voted { is_candidate, elapsed, timeout } => !is_candidate && elapsed < timeout,
            // A successor with a slow disk may still be storing entries when the other followers
            // miss the old leader's heartbeats. It must not help one of them to win instead.
            Phase::Following(leader) => self.is_successor_of(leader, view.now),
            Phase::Starting | Phase::Leading { .. } => false,
        }
    }

    /// Returns whether this leader has begun a transfer to this node that has not expired.
    fn is_successor_of(&self, leader: ElectedLeader, now: Instant) -> bool {
        let Some(Succession { term, expires }) = self.succession else { return false };
        term == leader.term && now < expires
    }

    /// Returns whether a real vote request may go to openraft, which then applies Raft's rules.
    /// Only a leadership transfer may depose a live leader (Raft dissertation, section 4.2.3).
    pub fn admits_vote(&self, is_leadership_transfer: bool, view: &ElectionView) -> bool {
        is_leadership_transfer || !self.has_live_leader(view)
    }
}

/// Leading and resigning.
impl ElectionMachine {
    /// Runs a leader's timers, which its first step starts.
    fn lead(
        &mut self,
        input: ElectionInput,
        view: &ElectionView,
        leading: &LeaderView,
    ) -> Vec<ElectionEffect> {
        let next_due = view.now + self.timing.heartbeat;
        let timers = self.leader_timers.get_or_insert(LeaderTimers {
            // A new leader must not wait, or its voters would elect another one.
            heartbeat_due: view.now,
            // The followers describe their disks in their responses to the first heartbeat.
            resign_not_before: next_due,
            was_best_at: view.now,
        });
        if !leading.may_have_better_leader {
            timers.was_best_at = view.now;
        }

        let mut effects = Vec::new();
        if view.now >= timers.heartbeat_due || matches!(input, ElectionInput::RaftChanged) {
            timers.heartbeat_due = next_due;
            effects.push(ElectionEffect::SendHeartbeats);
        }
        debug_assert!(
            view.now < timers.heartbeat_due && timers.heartbeat_due <= next_due,
            "{timers:?} has no heartbeat within one interval after {:?}",
            view.now
        );

        if let Some(successor) = self.resign_if_due(view.now, leading) {
            effects.push(ElectionEffect::ResignTo(successor));
        }
        effects
    }

    /// Returns the successor, if this leader has to resign now.
    fn resign_if_due(&mut self, now: Instant, leading: &LeaderView) -> Option<NodeId> {
        let timers = self.leader_timers.as_mut()?;
        let better = leading.better_leader?;

        // The followers of a leader without a quorum are already holding an election.
        if !leading.has_quorum {
            return None;
        }

        // The leader is too new to know its followers' disks, or its last transfer is under way.
        if now < timers.resign_not_before {
            return None;
        }

        // A handover pauses all writes. If this leader works and the other voter only reaches more
        // nodes, wait until the advantage is stable, in case a link is flapping.
        if better.advantage == Advantage::Reach {
            let advantage_has_lasted = now >= timers.was_best_at + REACH_ADVANTAGE_MIN;
            let last_transfer_is_old =
                self.last_transfer.is_none_or(|at| now >= at + TRANSFER_SPACING);
            if !advantage_has_lasted || !last_transfer_is_old {
                return None;
            }
        }

        let problem = match better.advantage {
            Advantage::Disk => "disk is slow, hangs or is short of space",
            Advantage::Quorum | Advantage::Reach => {
                "links reach fewer voters than another's (see `quorate cluster`)"
            }
        };
        tracing::warn!("this server's {problem}: it tries to transfer the leadership of cp");
        debug_assert_ne!(better.node, self.node, "the leader ranks above itself");

        // The transfer gets as long as any election to produce another leader.
        timers.resign_not_before = now + self.timing.election_limit();
        self.last_transfer = Some(now);
        Some(better.node)
    }
}
