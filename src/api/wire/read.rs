//! Parses responses into model types. This is the client's counterpart of `write.rs`.
//!
//! A body does not name its own type, so the caller chooses the function by the HTTP status, and
//! passes the request that it sent:
//!
//! - A successful command is parsed by [`outcome`], and a successful query by [`query_result`].
//! - An error response has a *problem body* (RFC 9457), which is parsed by [`problem`].
//!   [`rejection`] then tells a decision of the registry, such as `name_taken`, from any other
//!   error, such as `no_leader`.
//!
//! Strings from a server are validated like those from a client.

use super::body::{
    EndedBody, EntryBody, GroupBody, GroupsBody, MembersBody, NamesBody, ProblemBody, entries,
};
use super::error::DecodeError;
use super::lease::{self, LeaseBody};
use super::outcome::code_rejection;
use super::status::{Code, FailureOutcome};
use crate::model::command::Action;
use crate::model::ident::{Mode, NodeId};
use crate::model::outcome::{Outcome, Rejection};
use crate::model::query::{GroupCount, Query, QueryResult};
use crate::model::token::Revision;

/// A problem body as a client has parsed it.
#[derive(Debug)]
pub struct ReceivedProblem<'a> {
    /// The machine-readable error code.
    pub code: Code,
    /// The reason why this request failed, if the server gave one.
    pub detail: Option<String>,
    /// The outcome that the server claims for a command. `None` for queries, and for a value that
    /// this client does not recognize, which [`Code::outcome`] treats as unknown.
    pub outcome: Option<FailureOutcome>,
    /// The leader, if the server named one.
    pub leader: Option<NodeId>,
    /// The revision that the server has applied, if it is behind the requested revision.
    pub applied: Option<Revision>,
    /// The entry that caused a rejection. It is validated only by [`rejection`].
    current: Option<EntryBody<'a>>,
    /// The lease's epoch, if the write had a lower one.
    pub epoch: Option<u64>,
    /// The name whose guard does not hold.
    guard: Option<String>,
    /// True if the lease's holder was asked to yield.
    yielded: bool,
    /// The number of holders and waiters ahead in the queue of a semaphore.
    pub ahead: Option<u64>,
}

impl<'a> ReceivedProblem<'a> {
    pub(super) fn from_body(mode: Mode, body: ProblemBody<'a>) -> Result<Self, DecodeError> {
        let Some(code) = Code::parse(&body.code) else {
            return Err(DecodeError::Code(body.code.into_owned()));
        };

        Ok(Self {
            code,
            detail: body.detail.map(Into::into),
            outcome: body.outcome.as_deref().and_then(FailureOutcome::parse),
            leader: body.leader,
            applied: body.applied.map(|revision| revision.revision(mode)).transpose()?,
            current: body.current,
            epoch: body.epoch,
            guard: body.guard.map(Into::into),
            yielded: body.yielded,
            ahead: body.ahead,
        })
    }
}

/// Parses a problem body, including the body of a redirect to the leader.
pub fn problem(mode: Mode, body: &[u8]) -> Result<ReceivedProblem<'_>, DecodeError> {
    ReceivedProblem::from_body(mode, serde_json::from_slice(body)?)
}

/// Returns the registry's reason for rejecting the request, or `None` if the problem has another
/// cause, such as a timeout or a missing permission.
pub fn rejection(mode: Mode, problem: &ReceivedProblem) -> Result<Option<Rejection>, DecodeError> {
    let current = problem.current.as_ref().map(|body| body.entry(mode)).transpose()?;
    code_rejection(problem.code, current, problem.epoch, problem.guard.as_deref(), problem.yielded)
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

        Action::Unregister { .. } | Action::Leave { .. } | Action::RevokeLease { .. } => {
            if status != 200 {
                return Err(DecodeError::Status(status));
            }
            let EndedBody { ended } = serde_json::from_slice(body)?;
            Ok(Outcome::Ended(ended))
        }
    }
}

/// Returns the outcome of a successful registration or join. Only the status tells a new grant
/// (201) from one that the client already held (200).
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
            let groups = groups.iter().map(group_count).collect::<Result<_, _>>()?;
            QueryResult::Groups { groups, next: next.map(Into::into) }
        }
    })
}

fn group_count(body: &GroupBody) -> Result<GroupCount, DecodeError> {
    Ok(GroupCount { group: body.group.parse()?, count: body.count })
}
