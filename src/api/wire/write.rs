//! Serialises model types as the JSON bodies of names, groups and errors. `read.rs` parses the
//! responses again.
//!
//! Each function fills in a body type from `body.rs` or `command.rs`, and returns its bytes. An
//! error takes one more step: the server assembles a [`Problem`], which is written as a *problem
//! body* (RFC 9457). For example:
//!
//! ```text
//! {"title":"The name is taken.","status":409,"code":"name_taken",
//!  "outcome":"not_applied","retryable":false,"current":{...}}
//! ```
//!
//! The first argument of [`bytes`] is an estimate of the length, which usually avoids reallocation.

use super::body::{
    EndedBody, EntryBody, GroupBody, GroupsBody, MembersBody, NamesBody, ProblemBody,
};
use super::command::{JoinBody, RegisterBody};
use super::json::{bytes, raw};
use super::outcome::rejection_code;
use super::status::{Code, FailureOutcome};
use crate::model::entry::Entry;
use crate::model::ident::{Group, LeaseId, Meta, Mode, Name, NodeId, Owner};
use crate::model::outcome::{DeleteOutcome, HiddenOwner, Rejection};
use crate::model::query::GroupCount;
use crate::model::token::Revision;

/// Writes an entry as the response to a registration, join or lookup. In `ap`, `hides` is a grant
/// from the other side of a partition, which this entry's grant hides.
pub fn entry(entry: &Entry, hides: Option<&HiddenOwner>) -> Vec<u8> {
    bytes(256 + entry.meta.size(), &EntryBody::granted(entry, hides))
}

/// Writes the response to an unregistration or a leave.
pub fn ended(ended: DeleteOutcome) -> Vec<u8> {
    bytes(20, &EndedBody { ended })
}

/// Writes one page of names.
pub fn names(entries: &[Entry], next: Option<&str>, revision: &Revision) -> Vec<u8> {
    let names = entries.iter().map(EntryBody::from).collect();
    let page = NamesBody { names, next: next.map(Into::into), revision: revision.into() };
    bytes(256 * (1 + entries.len()), &page)
}

/// Writes one page of a group's members.
pub fn members(
    group: &Group,
    entries: &[Entry],
    next: Option<&str>,
    revision: &Revision,
) -> Vec<u8> {
    let members = entries.iter().map(EntryBody::from).collect();
    let group = group.as_str().into();
    let page =
        MembersBody { group, members, next: next.map(Into::into), revision: revision.into() };
    bytes(256 * (1 + entries.len()), &page)
}

/// Writes one page of groups.
pub fn groups(groups: &[GroupCount], next: Option<&str>, revision: &Revision) -> Vec<u8> {
    let counts = groups
        .iter()
        .map(|GroupCount { group, count }| GroupBody {
            group: group.as_str().into(),
            count: *count,
        })
        .collect();
    let page = GroupsBody { groups: counts, next: next.map(Into::into), revision: revision.into() };
    bytes(64 * (1 + groups.len()), &page)
}

/// Writes the request to register a name.
pub fn register(owner: &Owner, meta: &Meta, lease: Option<&LeaseId>) -> Vec<u8> {
    let lease = lease.map(|id| id.as_str().into());
    let owner = owner.as_str().into();
    let body = RegisterBody { owner, meta: Some(raw(meta)), lease, ttl_ms: None, guards: None };
    bytes(64 + meta.size(), &body)
}

/// Writes the request to join a group.
pub fn join(meta: &Meta, lease: Option<&LeaseId>) -> Vec<u8> {
    let lease = lease.map(|id| id.as_str().into());
    let body = JoinBody { meta: Some(raw(meta)), lease, ..JoinBody::default() };
    bytes(64 + meta.size(), &body)
}

/// A server's description of a rejected or failed request.
#[derive(Clone, Debug)]
pub struct Problem<'a> {
    /// The error code, which also determines the title.
    pub code: Code,
    /// The HTTP status of the response.
    pub status: u16,
    /// The reason why this request failed.
    pub detail: Option<&'a str>,
    /// The effect of the failed command, as far as it is known. `None` for a query.
    pub outcome: Option<FailureOutcome>,
    /// True if the same request is safe to retry and may succeed.
    pub retryable: bool,
    /// The entry that caused the rejection, if any.
    pub current: Option<&'a Entry>,
    /// The epoch of the lease, if the write had a lower one.
    pub epoch: Option<u64>,
    /// True if the lease's holder was asked to yield.
    pub yielded: bool,
    /// The number of holders and waiters ahead in the queue of a semaphore.
    pub ahead: Option<u64>,
    /// The name whose guard does not hold.
    pub guard: Option<&'a Name>,
    /// The index of the command whose rejection has stopped a guarded batch.
    pub command: Option<usize>,
    /// The leader, if the client should ask it instead.
    pub leader: Option<NodeId>,
    /// The leader's client address, if known.
    pub leader_http: Option<&'a str>,
    /// The revision that this server has applied, if it is behind the requested revision.
    pub applied: Option<&'a Revision>,
    /// The oldest position in the history, if the requested position has been compacted.
    pub oldest: Option<&'a Revision>,
}

impl<'a> Problem<'a> {
    /// Returns a problem with a code and an outcome, which is not retryable and has no details. Its
    /// status is the one for "not applied", whatever `outcome` is.
    pub fn of(code: Code, outcome: Option<FailureOutcome>) -> Self {
        Self {
            code,
            status: code.row().status,
            detail: None,
            outcome,
            retryable: false,
            current: None,
            epoch: None,
            yielded: false,
            ahead: None,
            guard: None,
            command: None,
            leader: None,
            leader_http: None,
            applied: None,
            oldest: None,
        }
    }

    /// Returns the problem that describes a rejection by the registry.
    pub fn rejected(rejection: &'a Rejection, outcome: Option<FailureOutcome>) -> Self {
        let code = rejection_code(rejection);
        let current = match rejection {
            Rejection::NameTaken { current }
            | Rejection::Queued { current }
            | Rejection::NameExists { current }
            | Rejection::MemberLeased { current } => Some(current),
            Rejection::TokenStale { current }
            | Rejection::RevisionStale { current }
            | Rejection::GuardFailed { current, .. } => current.as_ref(),
            Rejection::NotFound
            | Rejection::Aborted
            | Rejection::PrefixChanged
            | Rejection::LeaseUnknown
            | Rejection::LeaseExpired
            | Rejection::LeaseTaken
            | Rejection::LeaseFull
            | Rejection::LeaseYielded
            | Rejection::LeaseForeign
            | Rejection::EpochStale { .. } => None,
        };
        let epoch = match rejection {
            Rejection::EpochStale { epoch } => Some(*epoch),
            _ => None,
        };
        let guard = match rejection {
            Rejection::GuardFailed { name, .. } => Some(name),
            _ => None,
        };

        let detail = match rejection {
            Rejection::GuardFailed { .. } => Some(
                "nothing was applied, because the name in `guard` has changed; if you held that \
                 name, you have lost it, so stop working under it",
            ),
            Rejection::PrefixChanged => Some(
                "nothing was applied, because the names under a guarded prefix have changed, or \
                 are more than 10,000 in all; list them again",
            ),
            Rejection::MemberLeased { .. } => Some(
                "let the process that holds the member change it, or pass the member's lease; to \
                 remove the member, stop that process, or send DELETE",
            ),
            Rejection::EpochStale { .. } => Some(
                "if you still want this write, send it again with `epoch` as the last number of \
                 Quorate-Epoch",
            ),
            Rejection::LeaseYielded => Some(
                "you were asked to yield: stop working, and then revoke the lease, which keeps its \
                 entries until one TTL after its last keep-alive",
            ),
            Rejection::Queued { .. } => Some(
                "the name may be granted to you at any time: repeat the request to go on waiting; \
                 to leave the queue, revoke the lease, or repeat the request without Quorate-Wait",
            ),
            _ => None,
        };

        // A registration that waits in a queue may still be granted, and is meant to be repeated.
        let outcome = if code == Code::Queued { Some(FailureOutcome::Unknown) } else { outcome };
        let is_idempotent = false;
        let retryable = code.retryable(FailureOutcome::NotApplied, is_idempotent);
        let yielded = *rejection == Rejection::LeaseYielded;
        Self { current, epoch, yielded, guard, detail, retryable, ..Self::of(code, outcome) }
    }

    /// Marks an unknown lease as retryable in `ap`, where a lease that was created at another
    /// server may arrive a moment later. Any other problem is returned unchanged.
    pub fn of_mode(self, mode: Mode) -> Self {
        if mode == Mode::Ap && self.code == Code::LeaseUnknown {
            let detail = "the lease has expired or was revoked, or has not been replicated to this \
                server yet";
            return Self { retryable: true, detail: self.detail.or(Some(detail)), ..self };
        }
        self
    }
}

impl<'a> From<&Problem<'a>> for ProblemBody<'a> {
    fn from(problem: &Problem<'a>) -> Self {
        let row = problem.code.row();
        Self {
            title: row.title.into(),
            status: problem.status,
            code: row.text.into(),
            detail: problem.detail.map(Into::into),
            outcome: problem.outcome.map(|outcome| outcome.as_str().into()),
            retryable: problem.retryable,
            current: problem.current.map(Into::into),
            epoch: problem.epoch,
            yielded: problem.yielded,
            ahead: problem.ahead,
            guard: problem.guard.map(|name| name.as_str().into()),
            command: problem.command,
            leader: problem.leader,
            leader_http: problem.leader_http.map(Into::into),
            applied: problem.applied.map(Into::into),
            oldest: problem.oldest.map(Into::into),
        }
    }
}

/// Writes a problem body.
pub fn problem(problem: &Problem) -> Vec<u8> {
    bytes(256, &ProblemBody::from(problem))
}
