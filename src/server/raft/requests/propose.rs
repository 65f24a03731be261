//! Writes to the Raft log while this node leads.
//!
//! Each log entry has a fixed cost, so the [`Proposer`] collects the commands that arrive while the
//! previous ones commit. Adjacent single commands share one entry, and the entry's results are
//! split among their clients again (protocol C9). A batch of commands that a client has sent keeps
//! an entry of its own:
//!
//! ```text
//! proposals     A   B   C   [D E]   F
//! log entries   [A  B   C]  [D E]  [F]
//! ```
//!
//! The leader's own log commands, such as lease expiries, go through [`propose_internal`] instead.
//!
//! A failure is `NotApplied` only if the entry was never appended. An appended entry may still be
//! committed by a later leader, so every other failure is `Unknown`.

use std::sync::Arc;

use futures_util::future::join_all;
use openraft::errors::{ClientWriteError, ForwardReason, RaftError};
use openraft::impls::ProgressResponder;
use quorate_api::injected_bugs::InjectedBugs;
use quorate_api::{FailureReason, injected};
use quorate_table::{COMMANDS_WEIGHT_MAX, CommandResult, LogCommand, Proposal};
use tokio::time::Instant;

use super::admission::{check_version, rejected};
use super::batcher::{BatchLimits, Batcher, until_deadline};
use super::forward::NOT_LEADER;
use crate::limits::ProposalPermit;
use crate::raft::election::leadership::Leadership;
use crate::raft::state_machine::Raft;
use crate::registry::{CommandFailure, limit_metas};

/// The results of a log entry's commands, or one failure for all.
type ProposalResult = Result<Vec<CommandResult>, CommandFailure>;

/// The part of a leader that writes its clients' commands to the log.
pub struct Proposer {
    batcher: Batcher<AdmittedProposal, ProposalResult>,
    bugs: InjectedBugs,
}

/// A proposal, and the space that admission control has set aside for it. Only an injected bug
/// leaves out the permit.
struct AdmittedProposal {
    proposal: Proposal,
    permit: Option<ProposalPermit>,
}

impl Proposer {
    pub fn new(raft: Raft, leadership: Arc<Leadership>, bugs: InjectedBugs) -> Self {
        let weight = |admitted: &AdmittedProposal| admitted.proposal.weight();
        let limits = BatchLimits { weight, weight_max: COMMANDS_WEIGHT_MAX, timer: None };
        let batcher = Batcher::new(limits, move |batch| {
            propose_batch(raft.clone(), leadership.clone(), batch)
        });
        Self { batcher, bugs }
    }

    /// Proposes a command or a client's batch, and waits until it is applied.
    pub fn propose(
        &self,
        proposal: Proposal,
        permit: ProposalPermit,
        deadline: Instant,
    ) -> impl Future<Output = ProposalResult> {
        let mut admitted = AdmittedProposal { proposal, permit: Some(permit) };
        if injected!(self.bugs, UnlimitedBacklog) {
            admitted.permit = None;
        }

        until_deadline(deadline, self.batcher.call(admitted))
    }

    #[cfg(any(test, feature = "injected-bugs"))]
    pub fn queued(&self) -> usize {
        self.batcher.queued()
    }
}

/// Combines proposals into few log entries, and returns a result for each proposal.
async fn propose_batch(
    raft: Raft,
    leadership: Arc<Leadership>,
    batch: Vec<AdmittedProposal>,
) -> Vec<ProposalResult> {
    // Hold the permits until the entries are decided, even if all clients have given up.
    let (proposals, _permits): (Vec<_>, Vec<_>) =
        batch.into_iter().map(|admitted| (admitted.proposal, admitted.permit)).unzip();

    let entries = Proposal::join(&proposals);
    let results = entries.into_iter().map(|(entry, proposal_count)| {
        let proposed = propose_entry(&raft, &leadership, entry);
        async move { split_results(proposed.await, proposal_count) }
    });
    join_all(results).await.into_iter().flatten().collect()
}

/// Proposes one log entry, and waits until it is applied.
async fn propose_entry(raft: &Raft, leadership: &Leadership, entry: Proposal) -> ProposalResult {
    // A leader that has lost its majority rejects writes here. openraft would keep appending
    // them for seconds, and all of their outcomes would be unknown.
    if !leadership.is_followed_by_majority() {
        return Err(client_entry_not_appended(ForwardReason::LeaseExpired, leadership));
    }

    match raft.client_write(entry).await {
        Ok(response) => Ok(response.data),
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
            Err(client_entry_not_appended(forward.reason, leadership))
        }
        // The entry was discarded here although another leader may still have it, or this node is
        // stopping. The outcome is unknown, which is not a bug.
        Err(e) => {
            tracing::debug!("a command was left without an outcome: {e}");
            Err(CommandFailure::Unknown(FailureReason::Timeout))
        }
    }
}

/// Splits the results of a log entry among the proposals that the entry combines.
fn split_results(proposed: ProposalResult, proposal_count: usize) -> Vec<ProposalResult> {
    match proposed {
        // Only single commands are combined, so each request gets one result.
        Ok(results) if proposal_count > 1 => {
            assert_eq!(
                results.len(),
                proposal_count,
                "each command has its own result (protocol C9)"
            );
            results.into_iter().map(|result| Ok(vec![result])).collect()
        }
        Ok(mut results) => {
            // A result can include the metadata of an existing entry. Limit the total for a
            // client's batch, so that a response to a follower stays within the frame limit.
            limit_metas(results.iter_mut().map(|result| &mut result.outcome));
            vec![Ok(results)]
        }
        Err(failure) => vec![Err(failure); proposal_count],
    }
}

/// Returns the failure for clients whose entry was not appended. `LeaseExpired` refers to
/// openraft's leader lease, and means that no majority has responded recently.
fn client_entry_not_appended(reason: ForwardReason, leadership: &Leadership) -> CommandFailure {
    match reason {
        // The majority has only just stopped responding, and may be back soon. The router retries
        // after `NOT_LEADER`, whereas `NoQuorum` would go to the client.
        ForwardReason::LeaseExpired if leadership.has_quorum() => NOT_LEADER,
        reason => not_appended(reason),
    }
}

/// Returns the failure for an entry that openraft has rejected with `ForwardToLeader`. openraft
/// does not append such an entry, which a test verifies.
fn not_appended(reason: ForwardReason) -> CommandFailure {
    match reason {
        ForwardReason::LeaseExpired => CommandFailure::NotApplied(FailureReason::NoQuorum),
        ForwardReason::NotLeader | ForwardReason::LeadershipTransfer => NOT_LEADER,
    }
}

/// Proposes an internal log command, provided that this node still leads in `term`, and waits until
/// it is applied.
pub async fn propose_internal(
    raft: &Raft,
    term: u64,
    log_command: &LogCommand,
) -> Result<(), CommandFailure> {
    let stopping = || CommandFailure::Unknown(FailureReason::stopping());
    let Some(proposal) = Proposal::encode(log_command) else {
        return Err(rejected("the change is too long for the log: make it in parts"));
    };
    check_version(raft, &proposal)?;

    // openraft compares the term when it appends the entry. A check here could be outdated by then.
    let (responder, done) = ProgressResponder::complete_only();
    raft.write(proposal).with_leader(term).responder(responder).await.map_err(|_| stopping())?;

    match done.await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(ClientWriteError::ForwardToLeader(forward))) => Err(not_appended(forward.reason)),
        Ok(Err(e)) => Err(CommandFailure::Unknown(FailureReason::Internal(e.to_string()))),
        Err(_) => Err(stopping()),
    }
}
