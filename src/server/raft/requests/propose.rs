//! Writes to the Raft log while this node leads. Commands of many clients are combined into few
//! entries (protocol C9). The leader also proposes internal log commands, such as lease expiries.

use std::sync::Arc;

use futures_util::future::join_all;
use openraft::errors::{ClientWriteError, ForwardReason, RaftError};
use openraft::impls::ProgressResponder;
use quorate_api::FailureReason;

use super::batcher::{BatchLimits, Batcher};
use super::forward::NOT_LEADER;
use crate::limits::ProposalPermit;
use crate::raft::election::leadership::Leadership;
use crate::raft::log_command::{CommandResult, LogCommand};
use crate::raft::state_machine::Raft;
use crate::raft::types::{COMMANDS_WEIGHT_MAX, Proposal};
use crate::registry::{CommandFailure, limit_rejected_metas};

/// The results of a log entry's commands, or one failure for all.
type ProposalResult = Result<Vec<CommandResult>, CommandFailure>;

/// Commands to propose, each with a result of its own.
pub type Proposals = Batcher<(Proposal, Option<ProposalPermit>), ProposalResult>;

pub fn proposals(raft: Raft, leadership: Arc<Leadership>) -> Proposals {
    let weight = |(proposal, _): &(Proposal, _)| proposal.weight();
    let limits = BatchLimits { weight, weight_max: COMMANDS_WEIGHT_MAX, pace: None };
    Batcher::new(limits, move |calls: Vec<(Proposal, Option<ProposalPermit>)>| {
        let raft = raft.clone();
        let leadership = leadership.clone();
        async move {
            // Hold the permits until the entries are decided, even if all clients have given up.
            let (proposals, _permits): (Vec<_>, Vec<_>) = calls.into_iter().unzip();
            let entries = Proposal::join(&proposals).into_iter();
            let results = entries.map(|(log_command, callers)| {
                let proposed = propose(&raft, &leadership, log_command);
                async move { share(proposed.await, callers) }
            });
            join_all(results).await.into_iter().flatten().collect()
        }
    })
}

/// Proposes one log entry, and waits until it is applied.
async fn propose(raft: &Raft, leadership: &Leadership, log_command: Proposal) -> ProposalResult {
    let rejected = |reason| match reason {
        // The majority has only just stopped responding and may be back soon, so allow a retry.
        ForwardReason::LeaseExpired if leadership.has_quorum() => NOT_LEADER,
        reason => not_appended(reason),
    };
    // Without this check, openraft would keep appending for seconds, with unknown outcomes.
    if !leadership.has_majority() {
        return Err(rejected(ForwardReason::LeaseExpired));
    }
    match raft.client_write(log_command).await {
        Ok(response) => Ok(response.data),
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
            Err(rejected(forward.reason))
        }
        // The entry was discarded here although another leader may still have it, or this node is
        // stopping. The outcome is unknown, which is not a bug.
        Err(e) => {
            tracing::debug!("a command was left without an outcome: {e}");
            Err(CommandFailure::Unknown(FailureReason::Timeout))
        }
    }
}

/// Distributes the results of a log entry among the requests that it combines.
fn share(proposed: ProposalResult, callers: usize) -> Vec<ProposalResult> {
    match proposed {
        Ok(results) if callers > 1 => {
            assert_eq!(results.len(), callers, "each command has its own result (protocol C9)");
            results.into_iter().map(|result| Ok(vec![result])).collect()
        }
        Ok(mut results) => {
            // Limit the results' size before they are sent to a follower together with other
            // results.
            limit_rejected_metas(results.iter_mut().map(|result| &mut result.outcome));
            vec![Ok(results)]
        }
        Err(failure) => vec![Err(failure); callers],
    }
}

/// Returns the failure for an entry that openraft rejected without appending it. A test verifies
/// that behaviour of openraft.
fn not_appended(reason: ForwardReason) -> CommandFailure {
    match reason {
        ForwardReason::LeaseExpired => CommandFailure::NotApplied(FailureReason::NoQuorum),
        ForwardReason::NotLeader | ForwardReason::LeadershipTransfer => NOT_LEADER,
    }
}

/// Proposes an internal log command, provided that this node still leads in the term `leadership`,
/// and waits until it is applied.
pub async fn propose_internal(
    raft: &Raft,
    leadership: u64,
    log_command: &LogCommand,
) -> Result<(), CommandFailure> {
    let stopping = || CommandFailure::Unknown(FailureReason::stopping());
    let proposal = Proposal::encode(log_command).expect("internal steps are short");
    let (responder, done) = ProgressResponder::complete_only();
    raft.write(proposal)
        .with_leader(leadership)
        .responder(responder)
        .await
        .map_err(|_| stopping())?;
    match done.await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(ClientWriteError::ForwardToLeader(forward))) => Err(not_appended(forward.reason)),
        Ok(Err(e)) => Err(CommandFailure::Unknown(FailureReason::Internal(e.to_string()))),
        Err(_) => Err(stopping()),
    }
}
