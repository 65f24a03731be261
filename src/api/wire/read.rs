//! Reads answers back into what the model has. A server's texts are checked like a client's.

use jiff::Timestamp;

use super::body::{EndedBody, EntryBody, GroupBody, GroupsBody, MembersBody, NamesBody, ProblemBody};
use super::lease::{self, LeaseBody};
use super::status::{Certainty, Code};
use crate::model::command::Action;
use crate::model::entry::{Entry, UnixMillis};
use crate::model::ident::{IdentError, Mode, NodeId, Revision};
use crate::model::outcome::{Outcome, Refusal};
use crate::model::query::{Answer, GroupCount, Query};

/// Why bytes are not an answer of this API.
#[derive(Debug, thiserror::Error)]
pub enum Garbled {
    #[error("{0}")]
    Json(#[from] serde_json::Error),
    #[error("{0}")]
    Ident(#[from] IdentError),
    #[error("{0}")]
    Time(#[from] jiff::Error),
    #[error("status {0} does not answer such a call")]
    Status(u16),
    #[error("the code {0:?} is none of ours")]
    Code(String),
    #[error("an entry is missing in the answer")]
    NoEntry,
    #[error("{wanted} results are wanted, there are {found}")]
    Count { wanted: usize, found: usize },
    #[error("a message is to one name or one group")]
    NoAddress,
    #[error("a change of an unknown kind: {0}")]
    Change(String),
}

/// A problem body as a client has parsed it.
#[derive(Debug)]
pub struct ReceivedProblem<'a> {
    pub code: Code,
    pub detail: Option<String>,
    pub outcome: Option<Certainty>,
    pub leader: Option<NodeId>,
    pub applied: Option<Revision>,
    current: Option<EntryBody<'a>>,
}

/// Reads a problem body, also that of a redirect to the leader.
pub fn problem(mode: Mode, body: &[u8]) -> Result<ReceivedProblem<'_>, Garbled> {
    received(mode, serde_json::from_slice(body)?)
}

pub(super) fn received(mode: Mode, body: ProblemBody<'_>) -> Result<ReceivedProblem<'_>, Garbled> {
    Ok(ReceivedProblem {
        code: Code::parse(&body.code).ok_or_else(|| Garbled::Code(body.code.into_owned()))?,
        detail: body.detail.map(Into::into),
        outcome: body.outcome.as_deref().and_then(Certainty::parse),
        leader: body.leader,
        applied: body.applied.map(|revision| revision.revision(mode)).transpose()?,
        current: body.current,
    })
}

/// Returns the refusal that a problem stands for, if any.
pub fn refusal(mode: Mode, problem: &ReceivedProblem) -> Result<Option<Refusal>, Garbled> {
    code_refusal(problem.code, problem.current.as_ref().map(|entry| entry.entry(mode)).transpose()?)
}

/// Returns the refusal that a code stands for, if any.
pub(super) fn code_refusal(code: Code, current: Option<Entry>) -> Result<Option<Refusal>, Garbled> {
    Ok(Some(match code {
        Code::NameTaken => Refusal::NameTaken { current: current.ok_or(Garbled::NoEntry)? },
        Code::NotFound => Refusal::NotFound,
        Code::TokenStale => Refusal::TokenStale { current },
        Code::RevisionStale => Refusal::RevisionStale { current },
        Code::NameExists => Refusal::NameExists { current: current.ok_or(Garbled::NoEntry)? },
        Code::LeaseUnknown => Refusal::LeaseUnknown,
        Code::LeaseExpired => Refusal::LeaseExpired,
        Code::LeaseTaken => Refusal::LeaseTaken,
        Code::LeaseForeign => Refusal::LeaseForeign,
        Code::Malformed
        | Code::NodeUnknown
        | Code::NodeRemoved
        | Code::NodeExists
        | Code::NodeUnreachable
        | Code::NodeBehind
        | Code::QuorumAtRisk
        | Code::CannotLead
        | Code::ChangeUnderWay
        | Code::RevisionCompacted
        | Code::Unauthorized
        | Code::Forbidden
        | Code::ForeignOrigin
        | Code::NoSuchRoute
        | Code::MethodNotAllowed
        | Code::BodyLate
        | Code::TooLarge
        | Code::WrongShape
        | Code::Overloaded
        | Code::NoLeader
        | Code::NoQuorum
        | Code::Starting
        | Code::Behind
        | Code::NotLeader
        | Code::Timeout
        | Code::Internal => return Ok(None),
    }))
}

/// Returns the outcome of a command whose answer has a status below 300.
pub fn outcome(mode: Mode, action: &Action, status: u16, body: &[u8]) -> Result<Outcome, Garbled> {
    match action {
        Action::Register { .. } | Action::Join { .. } => granted(mode, status, &serde_json::from_slice(body)?),
        Action::CreateLease { .. } => {
            let LeaseBody { lease, ttl_ms, .. } = serde_json::from_slice(body)?;
            let lease = lease.parse()?;
            match status {
                201 => Ok(Outcome::LeaseCreated { lease, ttl_ms }),
                200 => Ok(Outcome::LeaseHeld { lease, ttl_ms }),
                _ => Err(Garbled::Status(status)),
            }
        }
        Action::Unregister { .. } | Action::Leave { .. } | Action::RevokeLease { .. } if status == 200 => {
            let EndedBody { ended } = serde_json::from_slice(body)?;
            Ok(Outcome::Ended(ended))
        }
        Action::Unregister { .. } | Action::Leave { .. } | Action::RevokeLease { .. } => Err(Garbled::Status(status)),
    }
}

/// Returns the outcome of a registration or a joining that was not refused.
pub(super) fn granted(mode: Mode, status: u16, body: &EntryBody) -> Result<Outcome, Garbled> {
    let entry = body.entry(mode)?;
    match status {
        201 => Ok(Outcome::Granted { entry, hides: body.hidden_owner(mode)? }),
        200 => Ok(Outcome::Held { entry }),
        _ => Err(Garbled::Status(status)),
    }
}

/// Returns the answer to a query whose status is 200.
pub fn answer(mode: Mode, query: &Query, body: &[u8]) -> Result<Answer, Garbled> {
    Ok(match query {
        Query::Whereis { .. } | Query::Membership { .. } => {
            Answer::Entry(serde_json::from_slice::<EntryBody>(body)?.entry(mode)?)
        }
        Query::Names { .. } => {
            let NamesBody { names, next, .. } = serde_json::from_slice(body)?;
            Answer::Entries { entries: entries(mode, &names)?, next: next.map(Into::into) }
        }
        Query::Members { .. } => {
            let MembersBody { members, next, .. } = serde_json::from_slice(body)?;
            Answer::Entries { entries: entries(mode, &members)?, next: next.map(Into::into) }
        }
        Query::Lease { .. } => Answer::Lease(lease::read_status(mode, body)?),
        Query::Leases { .. } => {
            let (leases, next) = lease::read_list(body)?;
            Answer::Leases { leases, next }
        }
        Query::Groups { .. } => {
            let GroupsBody { groups, next, .. } = serde_json::from_slice(body)?;
            let count = |of: GroupBody| Ok::<_, Garbled>(GroupCount { group: of.group.parse()?, count: of.count });
            let groups = groups.into_iter().map(count).collect::<Result<_, _>>()?;
            Answer::Groups { groups, next: next.map(Into::into) }
        }
    })
}

/// Returns the entries that bodies were written from.
pub(super) fn entries(mode: Mode, bodies: &[EntryBody]) -> Result<Vec<Entry>, Garbled> {
    bodies.iter().map(|body| body.entry(mode)).collect()
}

/// Returns the time that a text in RFC 3339 stands for.
pub fn time(text: &str) -> Result<UnixMillis, Garbled> {
    let stamp: Timestamp = text.parse()?;
    Ok(UnixMillis(stamp.as_millisecond().try_into().unwrap_or(0)))
}
