//! Connects the [`ElectionMachine`] to openraft, the clock and the network.
//!
//! The machine decides when to campaign, vote, send heartbeats and resign, but does no I/O. The
//! [`Elector`] does that for it:
//!
//! - [`Elector::run`] loops: it collects the facts about this node into an [`ElectionView`], steps
//!   the machine, executes the effects, and waits for the next input. The same loop also triggers
//!   the periodic measurements of disks and replication.
//! - [`Elector::pre_vote`] and [`Elector::vote`] respond to other candidates.
//!
//! One obstacle is openraft's *leader lease*: after a leader's message, a follower neither votes
//! nor campaigns for `election_timeout_max`. We set that timeout to seconds, so that a vote can
//! wait for a slow disk, but a failover must not take that long. openraft waives the lease during a
//! leadership transfer, so both [`Elector::vote`] and [`campaign`] pretend that a transfer is under
//! way. That is safe because none of our reads relies on the lease (protocol C8).

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};
use quorate_api::injected_bugs::InjectedBugs;
use quorate_api::{NodeId, injected};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::contacts::Contacts;
use super::fitness::MemberHealth;
use super::leadership::{KnownLeader, Leadership};
use super::machine::{
    ElectionEffect, ElectionInput, ElectionMachine, ElectionView, LeaderView, PeerProcess,
    PreVoteDecision, ProbeResult,
};
use super::timing::Timing;
use crate::env::Env;
use crate::net::identity::Purpose;
use crate::net::shared::DialError;
use crate::net::transport::PeerTransport;
use crate::raft::handles::RaftHandles;
use crate::raft::replication::members::MembershipChanger;
use crate::raft::replication::message::Candidacy;
use crate::raft::requests::quorum_disks::QuorumDisks;
use crate::raft::state_machine::Raft;
use crate::raft::storage::log::store::{LogStore, VoteProgress};
use crate::raft::types::{TypeConfig, Vote};

/// The pause before a probe connects again after an error. The leader's process may be exiting.
const REDIAL_PAUSE: Duration = Duration::from_millis(5);

/// The driver of one node's [`ElectionMachine`].
///
/// Only [`run`](Self::run) steps the machine. The handlers of peers' requests share it, and its
/// lock is never held across an await, so a pre-vote gets a response while openraft is blocked.
pub struct Elector {
    machine: Mutex<ElectionMachine>,
    /// The last leader that has closed a connection.
    disconnected: watch::Sender<Option<PeerProcess>>,
    observer: Observer,

    // The parts whose measurements the loop in `run` keeps up to date.
    health: Arc<MemberHealth>,
    disks: Arc<QuorumDisks>,

    // The handles with which the driver executes the machine's effects.
    changer: Arc<MembershipChanger>,
    raft: Raft,
    leadership: Arc<Leadership>,
    contacts: Arc<Contacts>,
    transport: PeerTransport,

    node: NodeId,
    env: Env,
    timing: Timing,
    bugs: InjectedBugs,
}

impl Elector {
    pub fn new(
        handles: &RaftHandles,
        health: Arc<MemberHealth>,
        disks: Arc<QuorumDisks>,
        changer: Arc<MembershipChanger>,
    ) -> Self {
        let observer = Observer::new(handles, health.clone());
        let view = observer.observe();
        let machine =
            ElectionMachine::new(handles.node, handles.timing, &view, handles.env.jitter());

        Self {
            machine: Mutex::new(machine),
            disconnected: watch::Sender::new(None),
            observer,
            health,
            disks,
            changer,
            raft: handles.raft.clone(),
            leadership: handles.leadership.clone(),
            contacts: handles.contacts.clone(),
            transport: handles.transport.clone(),
            node: handles.node,
            env: handles.env.clone(),
            timing: handles.timing,
            bugs: handles.bugs,
        }
    }

    fn machine(&self) -> MutexGuard<'_, ElectionMachine> {
        self.machine.lock().expect("no panic while held")
    }

    /// Reports that the leader has closed a connection.
    pub fn leader_disconnected(&self, leader: PeerProcess) {
        self.disconnected.send_replace(Some(leader));
    }

    /// Reports that a leader is transferring the leadership, to this node or to another one.
    pub fn note_transfer(&self, request: &TransferLeaderRequest<TypeConfig>) {
        let term = request.from_leader().leader_id().term;
        self.machine().note_transfer(term, *request.to_node_id(), Instant::now());
        self.contacts.suspicion_timeout().note_transfer(Instant::now());
    }

    /// Responds to a pre-vote request, without involving openraft or the disk.
    pub fn pre_vote(&self, request: Candidacy) -> VoteResponse<TypeConfig> {
        let view = self.observer.observe();
        let decision = self.machine().pre_vote(request.vote, request.last_log_id, &view);
        if decision == PreVoteDecision::GrantAndYield {
            self.contacts.yield_to_candidate();
        }

        let is_granted = decision != PreVoteDecision::Reject;
        VoteResponse::new(view.stored_vote, view.last_log_id, is_granted)
    }

    /// Responds to a vote request, once a granted vote is on disk. Fails if openraft has stopped.
    pub async fn vote(
        &self,
        request: Candidacy,
    ) -> Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>> {
        let Self { raft, timing, bugs, .. } = self;

        // The request below bypasses openraft's lease, so only this check protects a live leader.
        let view = self.observer.observe();
        if !self.machine().admits_vote(request.is_transfer, &view) {
            let is_granted = false;
            return Ok(VoteResponse::new(view.stored_vote, view.last_log_id, is_granted));
        }

        // openraft waives the lease only for a transfer from the leader that it follows.
        let request = VoteRequest {
            vote: request.vote,
            last_log_id: request.last_log_id,
            leadership_transfer_from: Some(view.stored_vote),
        };
        let mut response = raft.vote(request).await?;

        if injected!(bugs, FixedElectionTime) && view.now.elapsed() > timing.election_min {
            response.vote_granted = false;
        }
        Ok(response)
    }

    /// Steps the state machine and executes its effects, until openraft stops.
    pub async fn run(self: Arc<Self>) -> Result<(), Fatal<TypeConfig>> {
        let Self { node, raft, leadership, env, .. } = &*self;
        let mut role_changes = leadership.role_changes();
        let mut disconnected = self.disconnected.subscribe();
        let mut probes = FuturesUnordered::new();
        let mut input = ElectionInput::Tick;
        let mut was_leading = false;
        let mut responding = BTreeSet::new();

        loop {
            // This loop runs at least once for each heartbeat, so it also takes the samples that
            // are needed at short intervals.
            self.disks.refresh();
            leadership.sample_replication();
            let is_leading = leadership.leader() == KnownLeader::ThisNode;
            if is_leading {
                let is_new_leader = !was_leading;
                self.health.measure_voters(is_new_leader);

                // openraft pauses for ever longer after it has failed to reach a follower, even
                // once that follower responds to heartbeats again.
                let now_responding = self.contacts.followers_within(2 * self.timing.heartbeat);
                if !now_responding.is_subset(&responding) {
                    raft.trigger().reset_backoff(&now_responding - &responding).await?;
                }
                responding = now_responding;
            } else {
                leadership.forget_disk_lags();
            }
            was_leading = is_leading;

            let view = self.observer.observe();
            let effects = self.machine().step(input, &view, || env.jitter());
            let next_tick = self.machine().next_tick(&view);
            self.contacts.set_suspected_term(self.machine().suspected_term(&view));

            for effect in effects {
                match effect {
                    ElectionEffect::Probe(leader) => {
                        probes.push(self.probe(leader, view.suspicion_timeout));
                    }
                    ElectionEffect::Campaign => campaign(raft, *node, view.stored_vote).await?,
                    ElectionEffect::SendHeartbeats => {
                        leadership.prepare_heartbeat(view.disk_stall);
                        raft.trigger().heartbeat().await?;
                    }
                    ElectionEffect::ResignTo(successor) => self.resign_to(successor).await?,
                }
            }

            input = tokio::select! {
                Some(result) = probes.next() => ElectionInput::Probed(result),
                Ok(()) = disconnected.changed() => {
                    let peer = disconnected.borrow_and_update().expect("a change names a peer");
                    ElectionInput::Disconnected(peer)
                }
                changed = role_changes.changed() => match changed {
                    Ok(()) => ElectionInput::RaftChanged,
                    Err(_) => return Ok(()),
                },
                () = sleep_until(next_tick) => ElectionInput::Tick,
            };
        }
    }

    /// Begins to transfer the leadership to `successor`.
    async fn resign_to(&self, successor: NodeId) -> Result<(), Fatal<TypeConfig>> {
        if injected!(self.bugs, NeverResign) {
            return Ok(());
        }
        self.changer.begin_handover(successor).await
    }

    /// Connects to the leader's port, to find out whether its process still runs. Retries after
    /// network errors, for at most `time_limit` (protocol C13).
    async fn probe(&self, leader: NodeId, time_limit: Duration) -> ProbeResult {
        let Self { leadership, transport, .. } = self;
        let Some(address) = leadership.address(leader) else { return ProbeResult::Inconclusive };

        let deadline = Instant::now() + time_limit;
        while let Ok(dial_result) =
            timeout_at(deadline, transport.dial(leader, &address, Purpose::Probe)).await
        {
            match dial_result {
                Ok(connection) => {
                    return ProbeResult::Accepted { incarnation: connection.peer_incarnation };
                }
                Err(DialError::Rejected(_)) => return ProbeResult::Inconclusive,
                Err(DialError::Unreachable(e)) if e.kind() == ErrorKind::ConnectionRefused => {
                    return ProbeResult::PortClosed;
                }
                // `timeout_at` does not fail a future that is ready, such as an immediate error.
                Err(DialError::Unreachable(_)) if Instant::now() >= deadline => break,
                Err(DialError::Unreachable(_)) => sleep(REDIAL_PAUSE).await,
            }
        }
        ProbeResult::TimedOut
    }
}

/// The source of the [`ElectionView`]s by which the machine decides. It changes nothing.
struct Observer {
    node: NodeId,
    log: LogStore,
    leadership: Arc<Leadership>,
    contacts: Arc<Contacts>,
    health: Arc<MemberHealth>,
    bugs: InjectedBugs,
}

impl Observer {
    fn new(handles: &RaftHandles, health: Arc<MemberHealth>) -> Self {
        Self {
            node: handles.node,
            log: handles.log.clone(),
            leadership: handles.leadership.clone(),
            contacts: handles.contacts.clone(),
            health,
            bugs: handles.bugs,
        }
    }

    /// Collects the facts about this node. None of them waits for the disk or for openraft's task.
    fn observe(&self) -> ElectionView {
        let Self { node, log, leadership, contacts, .. } = self;
        let leads = leadership.leader() == KnownLeader::ThisNode;
        let voters = leadership.latest_voters();
        let leading = if leads { Some(self.leader_view(&voters)) } else { None };
        let suspicion_timeout = contacts.suspicion_timeout().at(Instant::now());

        // `now` is read last, so that it is not earlier than the time in `vote_progress`.
        ElectionView {
            leading,
            voters,
            last_leader: contacts.leader(),
            leader_silence: contacts.leader_silence(),
            suspicion_timeout,
            stored_vote: log.stored_vote().unwrap_or(Vote::new(0, *node)),
            vote_progress: self.vote_progress(),
            last_log_id: log.last(),
            disk_stall: log.stall(),
            now: Instant::now(),
        }
    }

    /// Returns whether this node has voted since it started, and whether that vote is on disk.
    fn vote_progress(&self) -> VoteProgress {
        let progress = self.log.vote_progress();
        if injected!(self.bugs, ForgetUnsavedVote) {
            return match progress {
                VoteProgress::Saving(_) => VoteProgress::Unchanged,
                VoteProgress::Unchanged | VoteProgress::Saved { .. } => progress,
            };
        }
        progress
    }

    fn leader_view(&self, voters: &BTreeSet<NodeId>) -> LeaderView {
        let ranking = self.health.ranking(voters);
        LeaderView {
            has_quorum: self.leadership.is_followed_by_majority(),
            better_leader: ranking.better_leader(),
            may_have_better_leader: ranking.may_have_better_leader(),
        }
    }
}

/// Makes openraft request pre-votes, regardless of its leader lease.
pub async fn campaign(
    raft: &Raft,
    node: NodeId,
    stored_vote: Vote,
) -> Result<(), Fatal<TypeConfig>> {
    // Pretend that the leader is transferring the leadership to itself. That ends its lease here,
    // and has no other effect. Naming this node as the successor would skip the pre-vote.
    let leader = stored_vote.leader_id().voted_for;
    if leader != node {
        let last_log_id = None;
        let request = TransferLeaderRequest::new(stored_vote, leader, last_log_id);
        let _ = raft.handle_transfer_leader(request).await?;
    }

    let with_pre_vote = true;
    raft.trigger().elect(with_pre_vote).await
}
