//! Parses responses into model types. Strings from a server are validated like those from a client.

use super::body::{
    EndedBody, EntryBody, GroupBody, GroupsBody, MembersBody, NamesBody, ProblemBody, entries,
};
use super::error::DecodeError;
use super::lease::{self, LeaseBody};
use super::status::{Code, FailureOutcome, code_rejection};
use crate::model::command::Action;
use crate::model::ident::{Mode, NodeId, Revision};
use crate::model::outcome::{Outcome, Rejection};
use crate::model::query::{GroupCount, Query, QueryResult};

/// A problem body as a client has parsed it.
#[derive(Debug)]
pub struct ReceivedProblem<'a> {
    /// The machine-readable error code.
    pub code: Code,
    /// The reason why this request failed, if the server gave one.
    pub detail: Option<String>,
    /// The outcome that the server claims for a command. `None` for queries.
    pub outcome: Option<FailureOutcome>,
    /// The leader, if the server named one.
    pub leader: Option<NodeId>,
    /// The revision that the server has applied, if it is behind the requested revision.
    pub applied: Option<Revision>,
    current: Option<EntryBody<'a>>,
}

/// Parses a problem body, including the body of a redirect to the leader.
pub fn problem(mode: Mode, body: &[u8]) -> Result<ReceivedProblem<'_>, DecodeError> {
    received(mode, serde_json::from_slice(body)?)
}

pub(super) fn received(
    mode: Mode,
    body: ProblemBody<'_>,
) -> Result<ReceivedProblem<'_>, DecodeError> {
    Ok(ReceivedProblem {
        code: Code::parse(&body.code).ok_or_else(|| DecodeError::Code(body.code.into_owned()))?,
        detail: body.detail.map(Into::into),
        outcome: body.outcome.as_deref().and_then(FailureOutcome::parse),
        leader: body.leader,
        applied: body.applied.map(|revision| revision.revision(mode)).transpose()?,
        current: body.current,
    })
}

/// Converts a problem to the registry's reason for rejecting the request, if it is such a
/// rejection.
pub fn rejection(mode: Mode, problem: &ReceivedProblem) -> Result<Option<Rejection>, DecodeError> {
    code_rejection(
        problem.code,
        problem.current.as_ref().map(|entry| entry.entry(mode)).transpose()?,
    )
}

/// Parses the outcome of a command from a response with a status below 300.
pub fn outcome(
    mode: Mode,
    action: &Action,
    status: u16,
    body: &[u8],
) -> Result<Outcome, DecodeError> {
    match action {
        Action::Register { .. } | Action::Join { .. } => {
            granted(mode, status, &serde_json::from_slice(body)?)
        }
        Action::CreateLease { .. } => {
            let LeaseBody { lease, ttl_ms, .. } = serde_json::from_slice(body)?;
            let lease = lease.parse()?;
            match status {
                201 => Ok(Outcome::LeaseCreated { lease, ttl_ms }),
                200 => Ok(Outcome::LeaseHeld { lease, ttl_ms }),
                _ => Err(DecodeError::Status(status)),
            }
        }
        Action::Unregister { .. } | Action::Leave { .. } | Action::RevokeLease { .. }
            if status == 200 =>
        {
            let EndedBody { ended } = serde_json::from_slice(body)?;
            Ok(Outcome::Ended(ended))
        }
        Action::Unregister { .. } | Action::Leave { .. } | Action::RevokeLease { .. } => {
            Err(DecodeError::Status(status))
        }
    }
}

/// Returns the outcome of a successful registration or join.
pub(super) fn granted(mode: Mode, status: u16, body: &EntryBody) -> Result<Outcome, DecodeError> {
    let entry = body.entry(mode)?;
    match status {
        201 => Ok(Outcome::Granted { entry, hides: body.hidden_owner(mode)? }),
        200 => Ok(Outcome::Held { entry }),
        _ => Err(DecodeError::Status(status)),
    }
}

/// Parses the result of a query from a response with status 200.
pub fn query_result(mode: Mode, query: &Query, body: &[u8]) -> Result<QueryResult, DecodeError> {
    Ok(match query {
        Query::Whereis { .. } | Query::Membership { .. } => {
            QueryResult::Entry(serde_json::from_slice::<EntryBody>(body)?.entry(mode)?)
        }
        Query::Names { .. } => {
            let NamesBody { names, next, .. } = serde_json::from_slice(body)?;
            QueryResult::Entries { entries: entries(mode, &names)?, next: next.map(Into::into) }
        }
        Query::Members { .. } => {
            let MembersBody { members, next, .. } = serde_json::from_slice(body)?;
            QueryResult::Entries { entries: entries(mode, &members)?, next: next.map(Into::into) }
        }
        Query::Lease { .. } => QueryResult::Lease(lease::read_status(mode, body)?),
        Query::Leases { .. } => {
            let (leases, next) = lease::read_list(body)?;
            QueryResult::Leases { leases, next }
        }
        Query::Groups { .. } => {
            let GroupsBody { groups, next, .. } = serde_json::from_slice(body)?;
            let count = |of: GroupBody| {
                Ok::<_, DecodeError>(GroupCount { group: of.group.parse()?, count: of.count })
            };
            let groups = groups.into_iter().map(count).collect::<Result<_, _>>()?;
            QueryResult::Groups { groups, next: next.map(Into::into) }
        }
    })
}
