//! Assembles the clients' operations from the events of a history, and describes them in words.
//!
//! An *operation* is one request with its response. The history records it as two events of the
//! same *process*, which is a client that sends one request at a time. The events of different
//! processes interleave:
//!
//! ```text
//! event 0: process 1 invokes "register job-1"    operation 0 begins
//! event 1: process 2 invokes "whereis job-1"     operation 1 begins
//! event 2: process 1 gets "granted, token 7"     operation 0 is acknowledged
//! ```
//!
//! An operation is *acknowledged* if it has a result, even a negative one such as "name taken".
//! Here, operation 1 never completes, so its outcome is unknown.

use std::collections::HashMap;
use std::ops::Index;

use quorate_api::NodeId;
use serde::Serialize;

use super::faults::Span;
use crate::shared::finished::ServerNaming;
use crate::shared::history::{
    CreateLeaseResult, EndResult, EventKind, FailureCause, HistoryEvent, JoinResult,
    KeepAliveResult, MembersResult, ObjectKey, Operation, Process, RegisterResult, Side,
    WhereisResult,
};
use crate::shared::registers::{CasResult, ReadResult};

/// A client operation, from its invocation to its result.
#[derive(Clone, Copy, Debug)]
pub struct ClientOp<'a> {
    /// Index of the invocation among the run's events.
    pub index: u64,
    /// The client that sent the request.
    pub process: u64,
    /// The node that the request was sent to.
    pub node: Option<NodeId>,
    /// The side of the partition that the node was on at the invocation.
    pub side: Option<Side>,
    /// The time at which the client sent the request, in nanoseconds of the run.
    pub invoked: u64,
    /// The time at which the client stopped waiting. `None` if the run ended first.
    pub ended: Option<u64>,
    pub outcome: OpOutcome,
    /// The operation, with its result if the outcome is `Ok`.
    pub operation: &'a Operation,
    /// The reason why the operation has no result.
    pub cause: Option<FailureCause>,
    /// The same reason as a text for people.
    pub error: Option<&'a str>,
    naming: ServerNaming,
    /// True if joins and member lists represent the messages of the broadcast workload.
    is_broadcast: bool,
}

/// The position of an operation among the client operations of a run, in order of invocation.
///
/// This is not the index of an event: most operations are two events, and many events belong to no
/// client operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpIndex(pub usize);

impl<'a> Index<OpIndex> for Vec<ClientOp<'a>> {
    type Output = ClientOp<'a>;

    fn index(&self, index: OpIndex) -> &ClientOp<'a> {
        &self[index.0]
    }
}

impl<'a> Index<OpIndex> for [ClientOp<'a>] {
    type Output = ClientOp<'a>;

    fn index(&self, index: OpIndex) -> &ClientOp<'a> {
        &self[index.0]
    }
}

/// The outcome of an operation, in Jepsen's terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum OpOutcome {
    /// The operation has a result.
    Ok,
    /// The operation certainly had no effect.
    Fail,
    /// The operation may have taken effect, or may do so later.
    Info,
}

/// The outcome of an operation, as the report classifies it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ClientOutcome {
    /// The operation has a result. "Taken" and "not found" are results.
    #[serde(rename = "answered")]
    Responded,
    /// The node rejected the request or refused the connection, so the operation was definitely not
    /// applied.
    #[serde(rename = "refused")]
    Rejected,
    /// The operation may have been applied.
    Unknown,
    /// The operation timed out or lost its connection, and changed nothing. Most of these are
    /// reads.
    #[serde(rename = "no_answer")]
    NoResponse,
}

impl ClientOutcome {
    pub fn of(op: &ClientOp) -> Self {
        match op.outcome {
            OpOutcome::Ok => Self::Responded,
            OpOutcome::Info if op.operation.is_read() => Self::NoResponse,
            OpOutcome::Info => Self::Unknown,
            OpOutcome::Fail => match op.cause {
                Some(FailureCause::NoResponse | FailureCause::ResponseDropped) => Self::NoResponse,
                Some(FailureCause::Rejected | FailureCause::Locked | FailureCause::Mismatch)
                | None => Self::Rejected,
            },
        }
    }
}

/// Pairs each invocation with its completion. Returns the operations in order of invocation.
pub fn pair(
    events: &[HistoryEvent],
    naming: ServerNaming,
    is_broadcast: bool,
) -> Vec<ClientOp<'_>> {
    let mut ops: Vec<ClientOp> = Vec::new();
    let mut pending_by_process: HashMap<u64, usize> = HashMap::new();
    for event in events {
        let Process::Client(process) = event.process else { continue };

        // The outcome is unknown until a completion says otherwise.
        if event.kind == EventKind::Invoke {
            pending_by_process.insert(process, ops.len());
            ops.push(ClientOp {
                index: event.index,
                process,
                node: event.node,
                side: event.side,
                invoked: event.time,
                ended: None,
                outcome: OpOutcome::Info,
                operation: &event.operation,
                cause: None,
                error: None,
                naming,
                is_broadcast,
            });
            continue;
        }

        if let Some(position) = pending_by_process.remove(&process) {
            ops[position].complete(event);
        }
    }
    ops
}

/// Pairs each of a run's operations with its index.
pub fn indexed<'o, 'a>(
    ops: &'o [ClientOp<'a>],
) -> impl DoubleEndedIterator<Item = (OpIndex, &'o ClientOp<'a>)> {
    ops.iter().enumerate().map(|(position, op)| (OpIndex(position), op))
}

/// Finds the operation whose invocation is the event at this position in the history.
pub fn invoked_by(ops: &[ClientOp], event: usize) -> Option<OpIndex> {
    ops.binary_search_by_key(&(event as u64), |op| op.index).ok().map(OpIndex)
}

impl<'a> ClientOp<'a> {
    fn complete(&mut self, completion: &'a HistoryEvent) {
        self.ended = Some(completion.time);
        self.cause = completion.cause;
        self.error = completion.error.as_deref();
        self.outcome = match completion.kind {
            EventKind::Ok => OpOutcome::Ok,
            EventKind::Fail => OpOutcome::Fail,
            EventKind::Info | EventKind::Invoke => OpOutcome::Info,
        };

        // A successful completion repeats the request, and adds the result.
        if self.outcome == OpOutcome::Ok {
            self.operation = &completion.operation;
        }
    }

    /// Returns when the operation was acknowledged, if it was.
    pub fn acked(&self) -> Option<u64> {
        if self.outcome == OpOutcome::Ok { self.ended } else { None }
    }

    /// Returns the period in which the client waited, which is unbounded if the operation never
    /// returned.
    pub fn span(&self) -> Span {
        Span { from: self.invoked, to: self.ended.unwrap_or(u64::MAX) }
    }

    /// Returns whether the operation may have had an effect, or may have one later.
    pub fn possible(&self) -> bool {
        self.outcome != OpOutcome::Fail
    }

    /// Returns the kind of operation, which Jepsen calls `f`.
    pub fn f(&self) -> &'static str {
        event_word(self.operation)
    }

    /// Returns whether the request tries to change something that clients can read, whatever its
    /// outcome.
    pub fn writes(&self) -> bool {
        match self.operation {
            // Nobody else can read what a renewal or a keep-alive changes.
            Operation::Renew { .. }
            | Operation::KeepAlive { .. }
            | Operation::GuardedWrite { .. }
            | Operation::Fault(_) => false,
            operation => !operation.is_read(),
        }
    }

    /// Returns whether the operation changed, or may have changed, its key. A rejected operation
    /// never does.
    pub fn changes(&self) -> bool {
        self.possible() && self.operation.changes()
    }

    pub fn key(&self) -> ObjectKey<'a> {
        self.operation.key()
    }

    /// Returns the name of the operation's node for use in a sentence.
    pub fn server(&self) -> String {
        self.node.map_or("a server".to_owned(), |node| self.naming.name(node))
    }

    /// Describes the operation in one line: `register job-1 for alice: granted, token 7`.
    pub fn describe(&self) -> String {
        let request = self.describe_request();
        let result = self.describe_result();
        let failure = match ClientOutcome::of(self) {
            ClientOutcome::Responded => "",
            ClientOutcome::Rejected => ": rejected, not applied",
            ClientOutcome::Unknown => ": outcome unknown",
            ClientOutcome::NoResponse => ": no response",
        };

        match result {
            Some(result) => format!("{request}: {result}{failure}"),
            None => format!("{request}{failure}"),
        }
    }

    fn describe_request(&self) -> String {
        match self.operation {
            // Names.
            Operation::Register { name, owner, lease, .. } => {
                format!("register {name} for {owner}{}", under(lease))
            }
            Operation::Renew { name, owner, lease, token, .. } => {
                format!("renew {name} for {owner}{} with token {token}", under(lease))
            }
            Operation::Unregister { name, token, .. } => {
                format!("unregister {name}{}", with_token(token))
            }
            Operation::Whereis { name, .. } => format!("whereis {name}"),

            // Groups, which the broadcast workload uses as sets of messages.
            Operation::Join { member, .. } if self.is_broadcast => format!("broadcast {member}"),
            Operation::Members { group, .. } if self.is_broadcast => {
                format!("read messages in {group}")
            }
            Operation::Join { group, member, lease, .. } => {
                format!("join {group} as {member}{}", under(lease))
            }
            Operation::Leave { group, member, token, .. } => {
                format!("leave {group} as {member}{}", with_token(token))
            }
            Operation::Members { group, .. } => format!("members of {group}"),

            // Registers.
            Operation::Read { key, .. } => format!("read {}", key.label()),
            Operation::Write { key, value } => format!("write {value} to {}", key.label()),
            Operation::Cas { key, from, to, .. } => {
                format!("cas {} from {from} to {to}", key.label())
            }

            // Leases.
            Operation::CreateLease { lease, ttl_ms, .. } => {
                format!("create lease {lease} with TTL {ttl_ms} ms")
            }
            Operation::KeepAlive { lease, .. } => format!("keep lease {lease} alive"),
            Operation::Revoke { lease, .. } => format!("revoke lease {lease}"),

            // Events that are not requests to the system.
            Operation::GuardedWrite { .. }
            | Operation::Watched(_)
            | Operation::Fault(_)
            | Operation::Probe { .. }
            | Operation::Stall { .. }
            | Operation::Noticed(_)
            | Operation::LateMismatch { .. }
            | Operation::End
            | Operation::View(_)
            | Operation::Conflicts { .. } => self.f().to_owned(),
        }
    }

    /// Describes the result, or returns `None` if the operation has none.
    fn describe_result(&self) -> Option<String> {
        let text = match self.operation {
            // Names and groups.
            Operation::Register { result: Some(result), .. }
            | Operation::Renew { result: Some(result), .. } => describe_registration(result),
            Operation::Whereis { result: Some(found), .. } => describe_owner(found),
            Operation::Join { result: Some(_), .. } if self.is_broadcast => "ok".to_owned(),
            Operation::Join { result: Some(joined), .. } => describe_join(joined),
            Operation::Members { result: Some(list), .. } => self.describe_members(list),

            // Deletions of any kind.
            Operation::Unregister { result: Some(result), .. }
            | Operation::Leave { result: Some(result), .. }
            | Operation::Revoke { result: Some(result), .. } => match result {
                EndResult::Now => "deleted".to_owned(),
                EndResult::Before => "already deleted".to_owned(),
                EndResult::Absent => "not found".to_owned(),
                EndResult::Never => "no such token".to_owned(),
            },

            // Registers.
            Operation::Read { result: Some(result), .. } => match result {
                ReadResult::Value(value) => value.to_string(),
                ReadResult::Missing => "does not exist".to_owned(),
            },
            Operation::Write { .. } if self.outcome == OpOutcome::Ok => "ok".to_owned(),
            Operation::Cas { result: Some(result), .. } => match result {
                CasResult::Swapped => "ok".to_owned(),
                CasResult::Mismatch => "precondition failed".to_owned(),
            },

            // Leases.
            Operation::CreateLease { result: Some(result), .. } => match result {
                CreateLeaseResult::Made => "created".to_owned(),
                CreateLeaseResult::Rejected => "id already in use".to_owned(),
            },
            Operation::KeepAlive { result: Some(result), .. } => match result {
                KeepAliveResult::Alive { .. } => "ok".to_owned(),
                KeepAliveResult::Ended => "expired or revoked".to_owned(),
                KeepAliveResult::Unknown => "unknown lease".to_owned(),
            },

            _ => return None,
        };
        Some(text)
    }

    fn describe_members(&self, list: &MembersResult) -> String {
        let members: Vec<&str> = list.members.iter().map(String::as_str).collect();
        let members = members.join(", ");
        match list.revision {
            Some(revision) if !self.is_broadcast => format!("{{{members}}} at revision {revision}"),
            _ => format!("{{{members}}}"),
        }
    }
}

fn under(lease: &Option<String>) -> String {
    lease.as_ref().map(|lease| format!(" under lease {lease}")).unwrap_or_default()
}

fn with_token(token: &Option<String>) -> String {
    token.as_ref().map(|token| format!(" with token {token}")).unwrap_or_default()
}

fn describe_registration(result: &RegisterResult) -> String {
    match result {
        RegisterResult::Granted { token, .. } => format!("granted, token {token}"),
        RegisterResult::Held { token } => format!("already the owner, token {token}"),
        RegisterResult::Taken { owner, token } => format!("taken by {owner}, token {token}"),
        RegisterResult::Stale => "that grant no longer exists".to_owned(),
        RegisterResult::NoLease => "lease expired or revoked".to_owned(),
    }
}

fn describe_owner(found: &WhereisResult) -> String {
    match (&found.owner, &found.token) {
        (Some(owner), Some(token)) => format!("{owner}, token {token}"),
        (Some(owner), None) => owner.clone(),
        (None, _) => "nobody".to_owned(),
    }
}

fn describe_join(joined: &JoinResult) -> String {
    if joined.no_lease {
        "lease expired or revoked".to_owned()
    } else if joined.new {
        format!("joined, token {}", joined.token)
    } else {
        format!("already a member, token {}", joined.token)
    }
}

/// Returns the value of `f` in history files.
pub fn event_word(operation: &Operation) -> &'static str {
    match operation {
        Operation::Register { .. } => "register",
        Operation::Renew { .. } => "renew",
        Operation::Unregister { .. } => "unregister",
        Operation::Whereis { .. } => "whereis",
        Operation::Join { .. } => "join",
        Operation::Leave { .. } => "leave",
        Operation::Members { .. } => "members",
        Operation::Read { .. } => "read",
        Operation::Write { .. } => "write",
        Operation::Cas { .. } => "cas",
        Operation::CreateLease { .. } => "create-lease",
        Operation::KeepAlive { .. } => "keep-alive",
        Operation::Revoke { .. } => "revoke",
        Operation::GuardedWrite { .. } => "guarded-write",
        Operation::Watched(_) => "watched",
        Operation::Noticed(_) => "noticed",
        Operation::Fault(_) => "fault",
        Operation::Probe { .. } => "probe",
        Operation::Stall { .. } => "stall",
        Operation::LateMismatch { .. } => "late-mismatch",
        Operation::End => "end",
        Operation::View(_) => "view",
        Operation::Conflicts { .. } => "conflicts",
    }
}
