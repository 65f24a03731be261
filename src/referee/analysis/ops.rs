//! Client operations, each assembled from its invocation and completion events.

use std::collections::HashMap;
use std::ops::Index;

use quorate_api::NodeId;
use serde::Serialize;

use super::faults::Span;
use crate::shared::finished::ServerNaming;
use crate::shared::history::{
    CreateLeaseResult, EndResult, EventKind, FailureCause, HistoryEvent, KeepAliveResult,
    ObjectKey, Operation, Process, RegisterResult, Side,
};
use crate::shared::registers::{CasResult, ReadResult};

/// A client operation, from its invocation to its result.
#[derive(Clone, Copy, Debug)]
pub struct ClientOp<'a> {
    /// Index of the invocation among the run's events.
    pub index: u64,
    pub process: u64,
    pub node: Option<NodeId>,
    pub side: Option<Side>,
    pub invoked: u64,
    /// When the client stopped waiting. `None` if the run ended first.
    pub ended: Option<u64>,
    pub outcome: OpOutcome,
    /// The operation, with its result if the outcome is `Ok`.
    pub operation: &'a Operation,
    pub cause: Option<FailureCause>,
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

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum OpOutcome {
    Ok,
    Fail,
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

/// Returns the client operations in invocation order. An operation that never returned is `Info`.
pub fn pair(
    events: &[HistoryEvent],
    naming: ServerNaming,
    is_broadcast: bool,
) -> Vec<ClientOp<'_>> {
    let mut ops: Vec<ClientOp> = Vec::new();
    let mut open: HashMap<u64, usize> = HashMap::new();
    for event in events {
        let Process::Client(process) = event.process else { continue };
        if event.kind == EventKind::Invoke {
            open.insert(process, ops.len());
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
        let Some(at) = open.remove(&process) else { continue };
        let op = &mut ops[at];
        op.ended = Some(event.time);
        op.cause = event.cause;
        op.error = event.error.as_deref();
        op.outcome = match event.kind {
            EventKind::Ok => OpOutcome::Ok,
            EventKind::Fail => OpOutcome::Fail,
            EventKind::Info | EventKind::Invoke => OpOutcome::Info,
        };
        if op.outcome == OpOutcome::Ok {
            op.operation = &event.operation;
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

    pub fn f(&self) -> &'static str {
        event_word(self.operation)
    }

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

    /// Returns whether the operation changed, or may have changed, the state. A rejected operation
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

    /// Describes the operation in one line.
    pub fn describe(&self) -> String {
        let mut line = match self.operation {
            Operation::Join { member, result, .. } if self.is_broadcast => {
                let result = if result.is_some() { ": ok" } else { "" };
                format!("broadcast {member}{result}")
            }
            Operation::Members { group, result } if self.is_broadcast => match result {
                Some(read) => {
                    let messages: Vec<&str> = read.members.iter().map(String::as_str).collect();
                    format!("read messages in {group}: {{{}}}", messages.join(", "))
                }
                None => format!("read messages in {group}"),
            },
            Operation::Register { name, owner, lease, result } => {
                format!("register {name} for {owner}{}{}", under(lease), registered_as(result))
            }
            Operation::Renew { name, owner, lease, token, result } => {
                format!(
                    "renew {name} for {owner}{} with token {token}{}",
                    under(lease),
                    registered_as(result)
                )
            }
            Operation::Unregister { name, token, result } => {
                format!("unregister {name}{}{}", with_token(token), ended_as(result))
            }
            Operation::Whereis { name, result } => match result {
                Some(found) => match (&found.owner, &found.token) {
                    (Some(owner), Some(token)) => format!("whereis {name}: {owner}, token {token}"),
                    (Some(owner), None) => format!("whereis {name}: {owner}"),
                    (None, _) => format!("whereis {name}: nobody"),
                },
                None => format!("whereis {name}"),
            },
            Operation::Join { group, member, lease, result } => {
                let result = match result {
                    Some(joined) if joined.no_lease => ": lease expired or revoked".to_owned(),
                    Some(joined) if joined.new => format!(": joined, token {}", joined.token),
                    Some(joined) => format!(": already a member, token {}", joined.token),
                    None => String::new(),
                };
                format!("join {group} as {member}{}{result}", under(lease))
            }
            Operation::Read { key, result } => match result {
                Some(ReadResult::Value(value)) => format!("read {}: {value}", key.label()),
                Some(ReadResult::Missing) => format!("read {}: does not exist", key.label()),
                None => format!("read {}", key.label()),
            },
            Operation::Write { key, value } => {
                let result = if self.outcome == OpOutcome::Ok { ": ok" } else { "" };
                format!("write {value} to {}{result}", key.label())
            }
            Operation::Cas { key, from, to, result } => {
                let result = match result {
                    Some(CasResult::Swapped) => ": ok",
                    Some(CasResult::Mismatch) => ": precondition failed",
                    None => "",
                };
                format!("cas {} from {from} to {to}{result}", key.label())
            }
            Operation::CreateLease { lease, ttl_ms, result } => {
                let result = match result {
                    Some(CreateLeaseResult::Made) => ": created",
                    Some(CreateLeaseResult::Rejected) => ": id already in use",
                    None => "",
                };
                format!("create lease {lease} with TTL {ttl_ms} ms{result}")
            }
            Operation::KeepAlive { lease, result, .. } => {
                let result = match result {
                    Some(KeepAliveResult::Alive { .. }) => ": ok",
                    Some(KeepAliveResult::Ended) => ": expired or revoked",
                    Some(KeepAliveResult::Unknown) => ": unknown lease",
                    None => "",
                };
                format!("keep lease {lease} alive{result}")
            }
            Operation::Revoke { lease, result } => {
                format!("revoke lease {lease}{}", ended_as(result))
            }
            Operation::Leave { group, member, token, result } => {
                format!("leave {group} as {member}{}{}", with_token(token), ended_as(result))
            }
            Operation::Members { group, result } => match result {
                Some(membership) => {
                    let members: Vec<&str> =
                        membership.members.iter().map(String::as_str).collect();
                    let revision = membership
                        .revision
                        .map(|r| format!(" at revision {r}"))
                        .unwrap_or_default();
                    format!("members of {group}: {{{}}}{revision}", members.join(", "))
                }
                None => format!("members of {group}"),
            },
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
        };
        match ClientOutcome::of(self) {
            ClientOutcome::Responded => {}
            ClientOutcome::Rejected => line.push_str(": rejected, not applied"),
            ClientOutcome::Unknown => line.push_str(": outcome unknown"),
            ClientOutcome::NoResponse => line.push_str(": no response"),
        }
        line
    }
}

fn under(lease: &Option<String>) -> String {
    lease.as_ref().map(|lease| format!(" under lease {lease}")).unwrap_or_default()
}

fn registered_as(result: &Option<RegisterResult>) -> String {
    match result {
        Some(RegisterResult::Granted { token, .. }) => format!(": granted, token {token}"),
        Some(RegisterResult::Held { token }) => format!(": already the owner, token {token}"),
        Some(RegisterResult::Taken { owner, token }) => {
            format!(": taken by {owner}, token {token}")
        }
        Some(RegisterResult::Stale) => ": that grant no longer exists".to_owned(),
        Some(RegisterResult::NoLease) => ": lease expired or revoked".to_owned(),
        None => String::new(),
    }
}

fn with_token(token: &Option<String>) -> String {
    token.as_ref().map(|token| format!(" with token {token}")).unwrap_or_default()
}

fn ended_as(result: &Option<EndResult>) -> &'static str {
    match result {
        Some(EndResult::Now) => ": deleted",
        Some(EndResult::Before) => ": already deleted",
        Some(EndResult::Absent) => ": not found",
        Some(EndResult::Never) => ": no such token",
        None => "",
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
