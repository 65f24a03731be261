//! Executes a request at the leader, whether it comes from this node's client or from a peer.
//!
//! The [`LeaderService`] checks that this node leads, and hands the request to the part that
//! executes it:
//!
//! | request                | executed by                                 |
//! |------------------------|---------------------------------------------|
//! | `Command`              | [`CommandAdmission`], then the [`Proposer`] |
//! | `KeepAlive`, `Lease`   | [`LeaseService`]                            |
//! | `ReadIndex`            | [`Reads`]                                   |
//! | `TransferLead`         | [`MembershipChanger`]                       |

use std::sync::Arc;
use std::time::Duration;

use quorate_api::FailureReason;
use quorate_table::Admission;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::admission::CommandAdmission;
use super::forward::{ForwardReply, ForwardRequest, ForwardResult, NOT_LEADER};
use super::propose::Proposer;
use super::reads::Reads;
use crate::cluster::MembershipChange;
use crate::raft::election::leadership::{KnownLeader, Leadership};
use crate::raft::handles::RaftHandles;
use crate::raft::lease::keep_alive::LeaseService;
use crate::raft::replication::members::MembershipChanger;
use crate::raft::state_machine::{PublishedState, StateView};
use crate::registry::{CommandFailure, OUTDATED_ADMISSION};

/// The interval at which a request that waits for a new leader's first entry checks that this node
/// still has a quorum.
const QUORUM_CHECK_PERIOD: Duration = Duration::from_millis(20);

/// The parts that serve requests while this node leads. Every node has them, because any node may
/// become the leader.
pub struct LeaderService {
    admission: CommandAdmission,
    proposer: Proposer,
    leases: LeaseService,
    reads: Arc<Reads>,
    changer: Arc<MembershipChanger>,
    leadership: Arc<Leadership>,
    view: StateView,
}

impl LeaderService {
    pub fn new(
        handles: &RaftHandles,
        admission: CommandAdmission,
        reads: Arc<Reads>,
        changer: Arc<MembershipChanger>,
    ) -> Self {
        let RaftHandles { raft, view, lease_clock, leadership, bugs, .. } = handles;
        let proposer = Proposer::new(raft.clone(), leadership.clone(), *bugs);
        let leases = LeaseService::new(
            view.clone(),
            reads.clone(),
            lease_clock.clone(),
            leadership.clone(),
            *bugs,
        );
        let leadership = leadership.clone();
        Self { admission, proposer, leases, reads, changer, leadership, view: view.clone() }
    }

    /// Executes a request that a peer has forwarded. It is not forwarded again.
    pub async fn respond_to_peer(
        &self,
        request: ForwardRequest,
        client: Option<Admission>,
        deadline: Instant,
    ) -> ForwardResult {
        let _permit = self.admission.admit_forwarded(&request)?;
        self.respond(request, client, deadline).await
    }

    /// Executes a request at this node, which is expected to be the leader.
    pub async fn respond(
        &self,
        request: ForwardRequest,
        client: Option<Admission>,
        deadline: Instant,
    ) -> ForwardResult {
        if self.leadership.leader() != KnownLeader::ThisNode {
            return Err(NOT_LEADER);
        }

        // A future is as large as its largest branch. Some branches are boxed, so that they do not
        // add to the memory of every command in progress.
        match request {
            ForwardRequest::Command { proposal } => {
                let permit = self.admission.admit_to_log(&proposal, deadline).await?;
                // The wait for the permit may have outlasted the client's access token.
                self.check_admission(client, deadline).await?;
                self.proposer.propose(proposal, permit, deadline).await.map(ForwardReply::Applied)
            }
            ForwardRequest::KeepAlive(request) => {
                self.check_admission(client, deadline).await?;
                Box::pin(self.leases.keep_alive(request, deadline)).await
            }
            ForwardRequest::TransferLead { to } => {
                self.check_admission(client, deadline).await?;
                let change = MembershipChange::Lead { node: to };
                Box::pin(self.changer.make_change(change, deadline))
                    .await
                    .map(ForwardReply::LeadDecided)
            }

            // These two requests change nothing, so even a timeout is "not applied".
            ForwardRequest::ReadIndex => {
                let read = timeout_at(deadline, self.reads.confirm_read_index()).await;
                let read = read.unwrap_or(Err(FailureReason::Timeout));
                read.map(|read| ForwardReply::Index(read.index)).map_err(CommandFailure::NotApplied)
            }
            ForwardRequest::Lease(lease) => {
                let left = Box::pin(timeout_at(deadline, self.leases.time_left(&lease))).await;
                left.unwrap_or(Err(CommandFailure::NotApplied(FailureReason::Timeout)))
            }
        }
    }

    /// Checks a client against the newest credentials, while this node leads (protocol T17).
    pub async fn check_admission(
        &self,
        client: Option<Admission>,
        deadline: Instant,
    ) -> Result<(), CommandFailure> {
        let Some(client) = client else { return Ok(()) };

        // A new leader may have a revocation in its log that it has not applied yet.
        let (leader, term) = self.leadership.current();
        if leader == KnownLeader::ThisNode && self.view.now().applied_term() < term {
            Box::pin(self.wait_for_first_entry(term, deadline)).await?;
        }

        if !self.view.now().table.credentials().uphold(&client) {
            return Err(CommandFailure::NotApplied(OUTDATED_ADMISSION));
        }
        Ok(())
    }

    /// Waits until this node has applied the first entry of the term in which it leads.
    async fn wait_for_first_entry(
        &self,
        term: u64,
        deadline: Instant,
    ) -> Result<(), CommandFailure> {
        let is_applied = |state: &PublishedState| state.applied_term() >= term;
        loop {
            tokio::select! {
                biased;
                applied = self.view.wait_until(is_applied) => {
                    return applied.map_err(CommandFailure::NotApplied);
                }
                () = sleep_until(deadline.min(Instant::now() + QUORUM_CHECK_PERIOD)) => {}
            }

            if self.leadership.current() != (KnownLeader::ThisNode, term) {
                return Err(NOT_LEADER);
            }
            if !self.leadership.has_quorum() {
                return Err(CommandFailure::NotApplied(FailureReason::NoQuorum));
            }
            if Instant::now() >= deadline {
                return Err(CommandFailure::NotApplied(FailureReason::Timeout));
            }
        }
    }

    /// Returns the admission control, which knows the table's usage and limits on any node.
    pub fn admission(&self) -> &CommandAdmission {
        &self.admission
    }

    /// Returns the name and the value of everything that is zero while no request is in progress.
    #[cfg(any(test, feature = "injected-bugs"))]
    pub fn resources_in_use(&self) -> Vec<(&'static str, usize)> {
        let (backlog_bytes, large_bytes) = self.admission.backlog_bytes();
        vec![
            ("bytes of the backlog", backlog_bytes),
            ("bytes of the backlog for large commands", large_bytes),
            ("bytes reserved in the table", self.admission.reserved_bytes()),
            ("permits for forwarded commands", self.admission.forwarded_permits()),
            ("queued proposals", self.proposer.queued()),
            ("queued keep-alives", self.leases.queued()),
            ("queued reads", self.reads.queued()),
        ]
    }
}
