//! Decides what a Quorate node's response proves about its operation. The checkers trust the
//! history, so a [`Completion`] must never claim more than the response shows:
//!
//! - `Ok`: the operation has a definite result. That includes "the name is taken".
//! - `Fail`: the operation has no effect, now or later.
//! - `Info`: the operation may or may not have taken effect, for example after a timeout.
//!
//! A response that the API does not allow for its request, such as a grant of another name, is a
//! [*mismatch*](FailureCause::Mismatch). Each function below that builds a result returns `None`
//! for a mismatch. Those for commands list all outcomes, so that a new one has to be decided here.

use std::io::ErrorKind;

use std::fmt::Debug;

use quorate_api::{
    ConflictRecord, DeleteOutcome, Entry, FailureReason, Holder, KeepAliveReply, Outcome,
    PAGE_LIMIT_MAX, QueryResult, Rejection, Reply,
};
use quorate_client::{Cause, CommandError};

use crate::shared::history::{
    Conflict, CreateLeaseResult, EndResult, FailureCause, JoinResult, KeepAliveResult,
    MembersResult, OpFailure, Operation, RegisterResult, WhereisResult,
};
use crate::shared::system::Completion;
use crate::systems::calls::members_result;
use crate::systems::quorate::cp_revision;

/// Returns the completion of a command to which the node has responded with an outcome.
pub(super) fn complete_command(operation: &Operation, reply: &Reply<Outcome>) -> Completion {
    // A mismatch does not prove that the command had no effect.
    match with_outcome(operation, reply) {
        Some(completed) => Completion::Ok(completed),
        None => Completion::Info(mismatch(&reply.value)),
    }
}

/// Returns the completion of a query to which the node has responded with a result.
pub(super) fn complete_query(operation: &Operation, reply: &Reply<QueryResult>) -> Completion {
    // A second page would need a second request, and the list would no longer be one atomic read.
    if let QueryResult::Entries { entries, next: Some(_) } = &reply.value
        && entries.len() == PAGE_LIMIT_MAX
    {
        let message = "the group has more members than one page holds";
        return Completion::Fail(FailureCause::Rejected.with(message));
    }

    match with_query_result(operation, reply) {
        Some(completed) => Completion::Ok(completed),
        None => Completion::Fail(mismatch(&reply.value)),
    }
}

/// Returns the completion of a keep-alive that the node has accepted or rejected.
pub(super) fn complete_keep_alive(
    lease: &str,
    seen: &[String],
    response: Result<KeepAliveReply, Rejection>,
) -> Completion {
    let result = match response {
        Ok(reply) => KeepAliveResult::Alive {
            lost: reply.lost.into_iter().map(to_conflict).collect(),
            digest: Some(reply.digest.to_string()),
        },
        Err(Rejection::LeaseExpired) => KeepAliveResult::Ended,
        Err(Rejection::LeaseUnknown) => KeepAliveResult::Unknown,
        Err(other) => return Completion::Info(mismatch(other)),
    };
    Completion::Ok(Operation::KeepAlive {
        lease: lease.to_owned(),
        seen: seen.to_vec(),
        result: Some(result),
    })
}

/// Returns the completion of a command or a keep-alive that has no outcome.
pub(super) fn failed_command(error: CommandError) -> Completion {
    match error {
        CommandError::NotApplied(cause) => Completion::Fail(to_failure(cause)),
        CommandError::Unknown(cause) => Completion::Info(to_failure(cause)),
    }
}

/// Classifies the cause of a failed request for the history.
pub(super) fn to_failure(cause: Cause) -> OpFailure {
    let kind = match &cause {
        Cause::InvalidResponse(_) => FailureCause::Mismatch,
        Cause::TimedOut | Cause::Lost(_) | Cause::Server(FailureReason::Timeout) => {
            FailureCause::NoResponse
        }
        Cause::Unreachable(error) if error.kind() == ErrorKind::TimedOut => {
            FailureCause::NoResponse
        }
        _ => FailureCause::Rejected,
    };
    kind.with(cause)
}

/// Returns the failure for a mismatch, which quotes the response.
pub(super) fn mismatch(response: impl Debug) -> OpFailure {
    FailureCause::Mismatch.with(format!("{response:?}"))
}

/// Returns the command with its result filled in.
fn with_outcome(operation: &Operation, reply: &Reply<Outcome>) -> Option<Operation> {
    let outcome = &reply.value;
    if !is_about(outcome, operation) {
        return None;
    }

    let mut operation = operation.clone();
    match &mut operation {
        Operation::Register { result, .. } | Operation::Renew { result, .. } => {
            *result = Some(register_result(reply)?);
        }
        Operation::Join { result, .. } => *result = Some(join_result(reply)?),
        Operation::Unregister { result, .. } | Operation::Leave { result, .. } => {
            *result = Some(delete_result(outcome)?);
        }
        Operation::CreateLease { result, .. } => *result = Some(create_lease_result(outcome)?),
        Operation::Revoke { result, .. } => *result = Some(revoke_result(outcome)?),
        _ => return None,
    }
    Some(operation)
}

/// Returns false if an outcome is about another name, owner, member or lease than the operation.
/// The caller checks that the kind of outcome suits the operation.
fn is_about(outcome: &Outcome, operation: &Operation) -> bool {
    match operation {
        Operation::Register { name, owner, .. } | Operation::Renew { name, owner, .. } => {
            match outcome {
                Outcome::Granted { entry, .. } | Outcome::Held { entry } => {
                    has_name(entry, name) && entry.holder_text() == owner
                }
                Outcome::Rejected(Rejection::NameTaken { current }) => has_name(current, name),
                // Of these two, only a renewal has a fencing token that could be stale.
                Outcome::Rejected(Rejection::TokenStale { .. }) => {
                    matches!(operation, Operation::Renew { .. })
                }
                _ => true,
            }
        }

        Operation::Join { group, member, .. } => match outcome {
            Outcome::Granted { entry, .. } | Outcome::Held { entry } => {
                has_group(entry, group) && entry.holder_text() == member
            }
            _ => true,
        },

        // The request had no fencing token, so it cannot have had a stale one.
        Operation::Unregister { token: None, .. } | Operation::Leave { token: None, .. } => {
            !matches!(outcome, Outcome::Rejected(Rejection::TokenStale { .. }))
        }

        Operation::CreateLease { lease: wanted, ttl_ms: wanted_ms, .. } => match outcome {
            Outcome::LeaseCreated { lease, ttl_ms } | Outcome::LeaseHeld { lease, ttl_ms } => {
                lease.as_str() == wanted && ttl_ms == wanted_ms
            }
            _ => true,
        },

        _ => true,
    }
}

fn register_result(reply: &Reply<Outcome>) -> Option<RegisterResult> {
    let result = match &reply.value {
        Outcome::Granted { entry, .. } => {
            let unreserved = reply.provenance.is_reserved == Some(false);
            RegisterResult::Granted { token: entry.token.to_string(), unreserved }
        }
        Outcome::Held { entry } => RegisterResult::Held { token: entry.token.to_string() },
        Outcome::Rejected(Rejection::NameTaken { current }) => RegisterResult::Taken {
            owner: current.holder_text().to_owned(),
            token: current.token.to_string(),
        },
        Outcome::Rejected(Rejection::TokenStale { .. }) => RegisterResult::Stale,
        Outcome::Rejected(Rejection::LeaseExpired | Rejection::LeaseUnknown) => {
            RegisterResult::NoLease
        }
        Outcome::Rejected(_)
        | Outcome::Ended(_)
        | Outcome::LeaseCreated { .. }
        | Outcome::LeaseHeld { .. } => return None,
    };
    Some(result)
}

fn join_result(reply: &Reply<Outcome>) -> Option<JoinResult> {
    let revision = cp_revision(&reply.revision);
    match &reply.value {
        Outcome::Granted { entry, .. } | Outcome::Held { entry } => {
            let new = matches!(reply.value, Outcome::Granted { .. });
            Some(JoinResult { token: entry.token.to_string(), new, no_lease: false, revision })
        }
        Outcome::Rejected(Rejection::LeaseExpired | Rejection::LeaseUnknown) => {
            Some(JoinResult { token: String::new(), new: false, no_lease: true, revision })
        }
        Outcome::Rejected(_)
        | Outcome::Ended(_)
        | Outcome::LeaseCreated { .. }
        | Outcome::LeaseHeld { .. } => None,
    }
}

/// Returns the result of unregistering a name or of leaving a group.
fn delete_result(outcome: &Outcome) -> Option<EndResult> {
    match outcome {
        Outcome::Ended(DeleteOutcome::Now) => Some(EndResult::Now),
        Outcome::Ended(DeleteOutcome::Before) => Some(EndResult::Before),
        Outcome::Rejected(Rejection::NotFound) => Some(EndResult::Absent),
        Outcome::Rejected(Rejection::TokenStale { .. }) => Some(EndResult::Never),
        Outcome::Rejected(_)
        | Outcome::Granted { .. }
        | Outcome::Held { .. }
        | Outcome::LeaseCreated { .. }
        | Outcome::LeaseHeld { .. } => None,
    }
}

fn create_lease_result(outcome: &Outcome) -> Option<CreateLeaseResult> {
    match outcome {
        Outcome::LeaseCreated { .. } | Outcome::LeaseHeld { .. } => Some(CreateLeaseResult::Made),
        Outcome::Rejected(Rejection::LeaseTaken | Rejection::LeaseExpired) => {
            Some(CreateLeaseResult::Rejected)
        }
        Outcome::Rejected(_)
        | Outcome::Ended(_)
        | Outcome::Granted { .. }
        | Outcome::Held { .. } => None,
    }
}

fn revoke_result(outcome: &Outcome) -> Option<EndResult> {
    match outcome {
        Outcome::Ended(DeleteOutcome::Now) => Some(EndResult::Now),
        Outcome::Ended(DeleteOutcome::Before) | Outcome::Rejected(Rejection::LeaseExpired) => {
            Some(EndResult::Before)
        }
        Outcome::Rejected(Rejection::LeaseUnknown) => Some(EndResult::Absent),
        Outcome::Rejected(_)
        | Outcome::Granted { .. }
        | Outcome::Held { .. }
        | Outcome::LeaseCreated { .. }
        | Outcome::LeaseHeld { .. } => None,
    }
}

/// Returns the query with its result filled in.
fn with_query_result(operation: &Operation, reply: &Reply<QueryResult>) -> Option<Operation> {
    let mut operation = operation.clone();
    match &mut operation {
        Operation::Whereis { name, result } => *result = Some(whereis_result(name, &reply.value)?),
        Operation::Members { group, result } => *result = Some(list_result(group, reply)?),
        _ => return None,
    }
    Some(operation)
}

fn whereis_result(name: &str, response: &QueryResult) -> Option<WhereisResult> {
    match response {
        QueryResult::Entry(entry) if has_name(entry, name) => Some(WhereisResult {
            owner: Some(entry.holder_text().to_owned()),
            token: Some(entry.token.to_string()),
        }),
        QueryResult::Rejected(Rejection::NotFound) => {
            Some(WhereisResult { owner: None, token: None })
        }
        _ => None,
    }
}

/// Returns the result of listing the members of a group.
fn list_result(group: &str, reply: &Reply<QueryResult>) -> Option<MembersResult> {
    let QueryResult::Entries { entries, next: None } = &reply.value else { return None };
    if !entries.iter().all(|entry| has_group(entry, group)) {
        return None;
    }

    let members = entries.iter().map(|entry| entry.holder_text().to_owned());
    Some(MembersResult { revision: cp_revision(&reply.revision), ..members_result(members) })
}

/// Returns whether an entry belongs to this name.
fn has_name(entry: &Entry, name: &str) -> bool {
    matches!(&entry.holder, Holder::Owner(entry_name, _) if entry_name.as_str() == name)
}

/// Returns whether an entry is a member of this group.
pub(super) fn has_group(entry: &Entry, group: &str) -> bool {
    matches!(&entry.holder, Holder::Member(entry_group, _) if entry_group.as_str() == group)
}

fn to_conflict(record: ConflictRecord) -> Conflict {
    let ConflictRecord { id, name, loser, winner, .. } = record;
    Conflict {
        id: id.to_string(),
        name: name.to_string(),
        loser: (loser.owner.into(), loser.token.to_string()),
        winner: (winner.owner.into(), winner.token.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use quorate_api::{Mode, Provenance, Query, Revision, read};

    use super::*;

    fn register(name: &str, owner: &str) -> Operation {
        Operation::Register {
            name: name.to_owned(),
            owner: owner.to_owned(),
            lease: None,
            result: None,
        }
    }

    /// Returns alice's entry for the name `job`.
    fn entry() -> Entry {
        let body = br#"{"name":"job","owner":"alice","meta":{},"lease":null,"token":"1",
            "revision":"1","node":1,"registered_at":"2026-12-17T11:17:04.102Z"}"#;
        let query = Query::Whereis { name: "job".parse().unwrap(), token: None };
        let Ok(QueryResult::Entry(entry)) = read::query_result(Mode::Cp, &query, body) else {
            panic!("no entry")
        };
        entry
    }

    fn reply<T>(value: T) -> Reply<T> {
        Reply { value, revision: Revision::Cp(1), provenance: Provenance::default() }
    }

    #[test]
    fn a_response_about_another_name_or_owner_is_recorded_as_an_error() {
        let held = reply(Outcome::Held { entry: entry() });
        assert!(matches!(complete_command(&register("job", "alice"), &held), Completion::Ok(_)));
        for other in [register("job", "bob"), register("other", "alice")] {
            assert!(matches!(
                complete_command(&other, &held),
                Completion::Info(OpFailure { cause: FailureCause::Mismatch, .. })
            ));
        }
        let whereis = |name: &str| Operation::Whereis { name: name.to_owned(), result: None };
        let found = reply(QueryResult::Entry(entry()));
        assert!(
            with_query_result(&whereis("job"), &found).is_some()
                && with_query_result(&whereis("other"), &found).is_none()
        );
    }
}
