//! Changes a running cluster: adds, promotes and removes nodes, transfers the leadership, and
//! raises the cluster version.
//!
//! The membership is stored in the Raft log, so the leader changes it by appending entries. It
//! reads the committed membership, plans the change (see `plan.rs`), proposes it, and starts over
//! if another change got in between.
//!
//! A change of the voters takes two entries. The first begins *joint consensus*, in which a commit
//! needs a majority of both the old and the new voters. The second ends it. To promote node 4:
//!
//! ```text
//! before     voters {1, 2, 3}, learner 4
//! entry 1    voters {1, 2, 3} and {1, 2, 3, 4}
//! entry 2    voters {1, 2, 3, 4}
//! ```
//!
//! Three background tasks are here too. They raise a version that this release only reads, append
//! the second entry if a leader has failed between the two, and record the new address of a member.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, Fatal, RaftError};
use openraft::{ChangeMembers, EntryPayload, Precondition};
use quorate_api::{Consistency, FailureReason, NodeId};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

use super::plan::{
    Changes, Plan, Planned, plan_addition, plan_promotion, plan_removal, plan_transfer,
    plan_upgrade, set_version,
};
use crate::cluster::{ClusterMember, MembershipChange, MembershipOutcome, MembershipRejection};
use crate::net::identity::PROTOCOL_VERSION_MIN;
use crate::net::transport::PeerTransport;
use crate::raft::election::fitness::MemberHealth;
use crate::raft::election::leadership::{KnownLeader, Leadership};
use crate::raft::election::timing::Timing;
use crate::raft::handles::RaftHandles;
use crate::raft::requests::reads::Reads;
use crate::raft::requests::router::Router;
use crate::raft::state_machine::{Raft, StateView, is_only_read};
use crate::raft::types::{LogId, Membership, RaftMembership, StoredMembership, TypeConfig};
use crate::registry::{CommandFailure, QueryOptions};

/// The polling interval during a leadership transfer or a membership change.
const POLL_PERIOD: Duration = Duration::from_millis(20);

/// The interval at which the leader compares the members' addresses in the log with those in their
/// handshakes.
const ADDRESS_CHECK_PERIOD: Duration = Duration::from_secs(1);
/// The time within which a member must report the versions that it supports.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The time limit of a change that no client has requested, in election timeouts.
pub(super) const BACKGROUND_CHANGE_ELECTIONS: u32 = 4;

/// The leader's response to a request for a change.
pub type Decision = Result<MembershipOutcome, MembershipRejection>;

/// The part of a node that changes the cluster while the node leads. Invariants:
///
/// - A change is proposed on the condition that the membership is still the one it was planned for.
///   Two changes are therefore never based on the same membership, even under two leaders.
/// - Whoever starts a proposal holds `change_lock`, so that a node plans one change at a time.
/// - The cluster does not stay in joint consensus. A proposal outlives its request, and the next
///   leader completes one that was interrupted.
pub struct MembershipChanger {
    change_lock: Mutex<()>,
    /// The number of leadership transfers (*handovers*) that this process has begun.
    handovers: AtomicU64,

    health: Arc<MemberHealth>,
    router: Router,
    reads: Arc<Reads>,

    node: NodeId,
    raft: Raft,
    view: StateView,
    leadership: Arc<Leadership>,
    transport: PeerTransport,
    timing: Timing,
}

/// Making a change.
impl MembershipChanger {
    pub fn new(
        handles: &RaftHandles,
        health: Arc<MemberHealth>,
        router: Router,
        reads: Arc<Reads>,
    ) -> Self {
        Self {
            change_lock: Mutex::default(),
            handovers: AtomicU64::new(0),
            health,
            router,
            reads,
            node: handles.node,
            raft: handles.raft.clone(),
            view: handles.view.clone(),
            leadership: handles.leadership.clone(),
            transport: handles.transport.clone(),
            timing: handles.timing,
        }
    }

    /// Makes a change at this node, which is expected to be the leader. The inner error is a
    /// rejection of the change. The outer one is a failure, such as a timeout, and says whether the
    /// change may have been made.
    pub async fn make_change(
        &self,
        change: MembershipChange,
        deadline: Instant,
    ) -> Result<Decision, CommandFailure> {
        let Ok(_guard) = timeout_at(deadline, self.change_lock.lock()).await else {
            return Ok(Err(MembershipRejection::UnderWay));
        };

        // Once something has been proposed, a failure leaves the outcome unknown.
        let mut has_proposed = false;
        // A plan may ask to wait (`Plan::Wait`). Allow it half of the time, which leaves the other
        // half for the proposal.
        let wait_until = deadline - deadline.saturating_duration_since(Instant::now()) / 2;

        // Each attempt plans anew, because the previous one may have changed the membership.
        loop {
            if let Err(reason) = self.catch_up_membership(deadline).await {
                return Err(match reason {
                    reason if !has_proposed => CommandFailure::NotApplied(reason),
                    FailureReason::NotLeader { .. } => {
                        CommandFailure::Unknown(FailureReason::NoLeader)
                    }
                    reason => CommandFailure::Unknown(reason),
                });
            }
            if self.leadership.leader() != KnownLeader::ThisNode {
                continue;
            }

            let membership = self.view.membership().borrow().clone();
            let (changes, outcome) = match self.plan_change(&change, &membership).await {
                // First complete the change that the previous leader left unfinished.
                _ if membership.is_joint() => (leave_joint_consensus(), None),
                Ok(Plan::Propose(changes, outcome)) => (changes, Some(outcome)),
                Ok(Plan::AlreadyDone(outcome)) => return Ok(Ok(outcome)),
                Ok(Plan::TransferLead(to)) => {
                    return self.transfer_lead(to, &change, deadline).await;
                }
                Ok(Plan::Wait(_)) if Instant::now() < wait_until => {
                    tokio::time::sleep(self.timing.heartbeat).await;
                    continue;
                }
                Ok(Plan::Wait(rejection)) | Err(rejection) => return Ok(Err(rejection)),
            };

            match self.propose_change(changes, &membership.stored, deadline).await {
                // Without an outcome, only the previous leader's change is done, and ours is next.
                ChangeAttempt::Done => match outcome {
                    Some(outcome) => return Ok(Ok(outcome)),
                    None => has_proposed = true,
                },
                ChangeAttempt::NotApplied => {}
                ChangeAttempt::PerhapsJoint => has_proposed = true,
                ChangeAttempt::Unknown(reason) => return Err(CommandFailure::Unknown(reason)),
            }

            if Instant::now() + POLL_PERIOD >= deadline {
                return if has_proposed {
                    Err(CommandFailure::Unknown(FailureReason::Timeout))
                } else {
                    Ok(Err(MembershipRejection::UnderWay))
                };
            }
            tokio::time::sleep(POLL_PERIOD).await;
        }
    }

    /// Waits until this node's membership includes all changes committed before this call. It waits
    /// for the disk only during a membership change, because a leader whose disk hangs must be able
    /// to transfer the leadership.
    async fn catch_up_membership(&self, deadline: Instant) -> Result<(), FailureReason> {
        // If a quorum confirms this leader, its log has every committed membership. Nothing is left
        // to wait for if the last of them is already applied.
        let is_confirmed_leader =
            matches!(timeout_at(deadline, self.reads.confirm_read_index()).await, Ok(Ok(_)));
        let last = *self.raft.server_metrics().borrow_watched().membership_config.log_id();
        if is_confirmed_leader && *self.view.membership().borrow().stored.log_id() == last {
            return Ok(());
        }

        let call = QueryOptions::new(deadline, Consistency::Linearizable);
        self.router.catch_up(&QueryOptions { forward: false, ..call }).await
    }

    /// Plans a change for this membership. Only an upgrade has to ask the other members.
    async fn plan_change(&self, change: &MembershipChange, membership: &Membership) -> Planned {
        match change {
            MembershipChange::Add { member } => plan_addition(member, membership, &self.health),
            MembershipChange::Promote { node } => plan_promotion(*node, membership, &self.health),
            MembershipChange::Remove { node } => plan_removal(*node, membership, &self.health),
            MembershipChange::Lead { node } => plan_transfer(*node, membership, &self.health),
            MembershipChange::Upgrade => {
                plan_upgrade(&self.probe_versions(membership).await, membership)
            }
        }
    }

    /// Returns the highest version that each member supports now, or `None` if it does not respond.
    async fn probe_versions(&self, membership: &Membership) -> BTreeMap<NodeId, Option<u16>> {
        let ask = async |(id, addr): (NodeId, String)| {
            // Use a new handshake, because the member may have been downgraded since the last one.
            let responds = id == self.node
                || self.transport.probe(id, &addr, Instant::now() + PROBE_TIMEOUT).await;
            let version = self.transport.node_infos().get(&id).map(|info| info.versions.max);
            (id, if responds { version } else { None })
        };
        join_all(membership.members().into_iter().map(ask)).await.into_iter().collect()
    }

    /// Proposes a change, provided that the latest membership is still `basis`. The proposal
    /// continues after the deadline, because stopping in joint consensus would make every commit
    /// need two majorities.
    async fn propose_change(
        &self,
        changes: Changes,
        basis: &StoredMembership,
        deadline: Instant,
    ) -> ChangeAttempt {
        debug_assert!(
            self.change_lock.try_lock().is_err(),
            "{changes:?} is proposed without the lock"
        );

        let keeps_voters = matches!(
            changes,
            ChangeMembers::AddNodes(_) | ChangeMembers::SetNodes(_) | ChangeMembers::RemoveNodes(_)
        );
        let proposing = tokio::spawn(append_change(self.raft.clone(), changes, basis.clone()));
        let Ok(Ok(result)) = timeout_at(deadline, proposing).await else {
            return ChangeAttempt::Unknown(FailureReason::Timeout);
        };

        let error = match result {
            Ok(()) => return ChangeAttempt::Done,
            Err(RaftError::APIError(error)) => error,
            Err(RaftError::Fatal(error)) => {
                return ChangeAttempt::Unknown(FailureReason::Internal(error.to_string()));
            }
        };
        match error {
            // openraft has rejected an entry. A change of the voters has two, and the error does
            // not say whether the first one, the joint configuration, was appended.
            ClientWriteError::ForwardToLeader(_)
            | ClientWriteError::PreconditionFailed(_)
            | ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_)
                | ChangeMembershipError::UncommittedLeaderLog(_),
            ) => {
                if keeps_voters {
                    ChangeAttempt::NotApplied
                } else {
                    ChangeAttempt::PerhapsJoint
                }
            }
            ClientWriteError::ChangeMembershipError(error) => {
                ChangeAttempt::Unknown(FailureReason::Internal(error.to_string()))
            }
            ClientWriteError::LogEntryDiscarded(_) => {
                ChangeAttempt::Unknown(FailureReason::NoLeader)
            }
        }
    }
}

/// Transferring the leadership.
impl MembershipChanger {
    /// Asks the successor `to` to campaign. This cannot be undone, because openraft sends no more
    /// heartbeats in this term.
    pub async fn begin_handover(&self, to: NodeId) -> Result<(), Fatal<TypeConfig>> {
        self.handovers.fetch_add(1, Ordering::Relaxed);
        self.raft.trigger().transfer_leader(to).await
    }

    /// Returns the number of handovers that this process has begun.
    pub fn handovers(&self) -> u64 {
        self.handovers.load(Ordering::Relaxed)
    }

    /// Transfers the leadership to another node. This is also the first half of removing the
    /// leader: the next leader then performs the removal.
    async fn transfer_lead(
        &self,
        to: NodeId,
        change: &MembershipChange,
        deadline: Instant,
    ) -> Result<Decision, CommandFailure> {
        if let Err(error) = self.begin_handover(to).await {
            return Err(CommandFailure::NotApplied(FailureReason::Internal(error.to_string())));
        }

        loop {
            let known = self.leadership.leader();
            match known {
                KnownLeader::Other(leader)
                    if matches!(change, MembershipChange::Lead { .. }) && leader == to =>
                {
                    return Ok(Ok(MembershipOutcome::Leads { node: leader }));
                }
                // The change is not complete, so the client must retry it at the new leader.
                KnownLeader::Other(leader) => {
                    return Err(CommandFailure::NotApplied(FailureReason::NotLeader {
                        leader: Some(leader),
                    }));
                }
                KnownLeader::ThisNode | KnownLeader::Nobody => {}
            }

            if Instant::now() + POLL_PERIOD >= deadline {
                return Err(CommandFailure::Unknown(FailureReason::Timeout));
            }
            self.leadership.wait_before_retry(known, deadline - POLL_PERIOD).await;
        }
    }

    /// Transfers the leadership to the best successor, if this node leads. Returns by the deadline,
    /// or when no election can succeed, as when all nodes stop together.
    pub async fn resign(&self, deadline: Instant) {
        if self.leadership.leader() != KnownLeader::ThisNode {
            return;
        }
        let membership = self.view.membership().borrow().clone();
        let Some(successor) = self.health.choose_successor(&membership) else { return };

        let change = MembershipChange::Lead { node: Some(successor) };
        let quorum_lost = async {
            while self.leadership.has_quorum() {
                tokio::time::sleep(POLL_PERIOD).await;
            }
        };
        tokio::select! {
            _ = self.transfer_lead(successor, &change, deadline) => {}
            () = quorum_lost => {}
        }
    }
}

/// The changes that a leader makes in the background.
impl MembershipChanger {
    /// Raises a version that this release only reads, once this node leads (protocol V3). It asks
    /// no member, because one that lacks the next version cannot connect to this node anyway.
    pub async fn raise_old_version(self: Arc<Self>) {
        let mut has_warned = false;
        loop {
            let membership = self.view.membership().borrow().clone();
            if membership.version() >= PROTOCOL_VERSION_MIN {
                return;
            }

            if !has_warned
                && matches!(self.leadership.leader(), KnownLeader::Other(_))
                && let Err(FailureReason::Internal(advice)) = self.view.check_version()
            {
                tracing::warn!("{advice}");
                has_warned = true;
            }

            if is_only_read(membership.version())
                && !membership.is_joint()
                && self.leadership.leader() == KnownLeader::ThisNode
                && let Ok(_guard) = self.change_lock.try_lock()
            {
                let deadline =
                    Instant::now() + self.timing.election_max * BACKGROUND_CHANGE_ELECTIONS;
                let raise = set_version(&membership, PROTOCOL_VERSION_MIN);
                self.propose_change(raise, &membership.stored, deadline).await;
            }
            tokio::time::sleep(self.timing.heartbeat).await;
        }
    }

    /// Finishes changes that a former leader left unfinished. Runs until the node stops.
    pub async fn finish_changes(self: Arc<Self>) {
        let mut memberships = self.view.membership();
        loop {
            if memberships.wait_for(|membership| membership.is_joint()).await.is_err() {
                return;
            }

            // Joint consensus is normally brief, so give the proposal that began it time to end it.
            tokio::time::sleep(self.timing.election_max).await;
            let membership = memberships.borrow().clone();
            if membership.is_joint()
                && self.leadership.leader() == KnownLeader::ThisNode
                && let Ok(_guard) = self.change_lock.try_lock()
            {
                let deadline =
                    Instant::now() + self.timing.election_max * BACKGROUND_CHANGE_ELECTIONS;
                self.propose_change(leave_joint_consensus(), &membership.stored, deadline).await;
            }
        }
    }

    /// Keeps the members' addresses in the log up to date (protocol T8). Runs until the node stops.
    pub async fn update_addresses(self: Arc<Self>) {
        loop {
            tokio::time::sleep(ADDRESS_CHECK_PERIOD).await;
            if self.leadership.leader() != KnownLeader::ThisNode {
                continue;
            }

            let membership = self.view.membership().borrow().clone();
            let moved = self.moved_members(&membership);
            if moved.is_empty() {
                continue;
            }

            // If another change is in progress, skip this round. The next one compares the
            // addresses again.
            if !membership.is_joint()
                && let Ok(_guard) = self.change_lock.try_lock()
            {
                let deadline =
                    Instant::now() + self.timing.election_max * BACKGROUND_CHANGE_ELECTIONS;
                self.propose_change(ChangeMembers::SetNodes(moved), &membership.stored, deadline)
                    .await;
            }
        }
    }

    /// Returns new records for the members whose last handshake named another address than the log.
    /// Handshakes identify a node by its disk id, so each is the same member at a new address.
    fn moved_members(&self, membership: &Membership) -> BTreeMap<NodeId, ClusterMember> {
        let infos = self.transport.node_infos();

        let mut moved = BTreeMap::new();
        for (id, record) in membership.stored.membership().nodes() {
            let Some(info) = infos.get(id) else { continue };
            if !info.peer.is_empty() && info.peer != record.addr {
                moved.insert(*id, ClusterMember { addr: info.peer.clone(), ..record.clone() });
            }
        }
        moved
    }
}

/// The result of one proposal.
enum ChangeAttempt {
    Done,
    /// Definitely not applied: the membership has changed, or cannot be changed right now.
    NotApplied,
    /// Either not applied, or stopped in joint consensus. The membership shows which.
    PerhapsJoint,
    Unknown(FailureReason),
}

/// Appends a change if the latest membership is still `basis`, and waits until it is committed.
///
/// Every change of the voters passes through joint consensus, although openraft would skip it for
/// one voter. A removed voter learns the new voters from that entry, and needs them to accept its
/// removal (protocol T3).
async fn append_change(
    raft: Raft,
    changes: Changes,
    basis: StoredMembership,
) -> Result<(), RaftError<TypeConfig, ClientWriteError<TypeConfig>>> {
    let voters = basis.voter_ids().collect::<BTreeSet<_>>();
    let new_voters = match &changes {
        ChangeMembers::AddVoterIds(added) => &voters | added,
        ChangeMembers::RemoveVoters(removed) => &voters - removed,
        _ => voters.clone(),
    };
    let changed = voters.symmetric_difference(&new_voters).count();
    assert!(changed <= 1, "the plan was made for one voter, and not for {changed}");

    let mut last = *basis.log_id();
    if new_voters != voters {
        let nodes = basis.nodes().map(|(id, member)| (*id, member.clone()));
        let joint =
            RaftMembership::new(vec![voters, new_voters], nodes.collect::<BTreeMap<_, _>>())
                .expect("the plan keeps a voter, and promotes only a member");
        let appended = raft.append_membership(joint, EntryPayload::Blank, only_after(last)).await?;
        last = Some(appended.log_id);
    }

    // This entry leaves joint consensus, if there was one.
    let keep_removed_as_learner = false;
    raft.change_membership_if(changes, keep_removed_as_learner, only_after(last)).await?;
    Ok(())
}

/// Returns the condition that this entry is still the last membership in the log.
fn only_after(last_membership_log_id: Option<LogId>) -> [Precondition<TypeConfig>; 1] {
    [Precondition::LastMembershipLogId { last_membership_log_id }]
}

/// Returns the change that leaves joint consensus and does nothing else.
fn leave_joint_consensus() -> Changes {
    ChangeMembers::AddVoterIds(BTreeSet::new())
}
