//! Reads Quorate's own histories, either from `history.ndjson` or from events in memory.
//!
//! Only client operations are used, not the observer's samples of individual nodes. An operation
//! with an unknown outcome stays open. Failed operations and reads without a response are omitted.
//! Lease expiries and revocations are added as synthetic operations.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use quorate_check::Call;
use quorate_check::jepsen::{FormatError, HistoryModel};
use quorate_check::models::{
    GroupCall, GroupOp, GroupRet, KeyedRegisterCall, NameCall, NameOp, NameRet, RegisterOp,
    RegisterRet, TokenValue, Value,
};

use super::History;
use crate::shared::history::{
    EndResult, EventKind, HISTORY_FORMAT, Header, HistoryEvent, JoinResult, MembersResult,
    Operation, Process, RegisterResult, WhereisResult,
};
use crate::shared::leases::{self, LeaseHistory};
use crate::shared::registers::{CasResult, ReadResult};

/// Reads a file: the header, then one event on each line.
pub(super) fn read(text: &str, model: Option<HistoryModel>) -> Result<History, FormatError> {
    let known = [HistoryModel::Names, HistoryModel::Groups, HistoryModel::CasRegister];
    if let Some(other) = model.filter(|model| !known.contains(model)) {
        let message =
            format!("an ndjson history is about names, groups or cas-register, not {other}");
        return Err(FormatError::new(1, message));
    }
    let [names, groups, registers] = known.map(|known| model.is_none_or(|model| model == known));
    let calls = events(text).and_then(|events| {
        // This character replaces invalid UTF-8, so two different names may have become equal.
        if let Some(at) = text.find(char::REPLACEMENT_CHARACTER) {
            return Err(FormatError::at(text, at, "this is not UTF-8"));
        }
        calls(&events).map_err(|MisplacedEvent { index, message }| {
            let line =
                text.lines().enumerate().filter(|(_, line)| line.contains("\"type\"")).nth(index);
            FormatError::new(line.map_or(1, |(line, _)| line + 1), message)
        })
    });
    match calls {
        Ok(calls) => Ok(History::Own {
            names: if names { calls.names } else { Vec::new() },
            groups: if groups { calls.groups } else { Vec::new() },
            registers: if registers { calls.registers } else { Vec::new() },
        }),
        // An error in the first line means that the file is not a history at all.
        Err(error) if error.line == 1 => Err(error),
        Err(FormatError { line, message }) => Ok(History::Incomplete(FormatError::new(
            line,
            format!("{message}. Fix or remove this line"),
        ))),
    }
}

pub fn events(text: &str) -> Result<Vec<HistoryEvent>, FormatError> {
    let mut events: Vec<HistoryEvent> = Vec::new();
    for (index, line) in text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty()) {
        let fail = |error: serde_json::Error| FormatError::new(index + 1, error.to_string());
        if index == 0 && !line.contains("\"type\"") {
            let header: Header = serde_json::from_str(line).map_err(fail)?;
            if !(1..=HISTORY_FORMAT).contains(&header.format) {
                return Err(FormatError::new(
                    1,
                    format!("this is format {}, which this release cannot read", header.format),
                ));
            }
            continue;
        }
        events.push(serde_json::from_str(line).map_err(fail)?);
    }
    Ok(events)
}

/// The operations of a run, split into names, groups and registers.
#[derive(Clone, Debug, Default)]
pub struct ClientCalls {
    pub names: Vec<NameCall>,
    pub groups: Vec<GroupCall>,
    pub registers: Vec<KeyedRegisterCall>,
    /// Index of the invocation event of each operation in `names`.
    pub name_events: Vec<usize>,
    /// Index of the invocation event of each operation in `groups`.
    pub group_events: Vec<usize>,
    /// Index of the invocation event of each operation in `registers`.
    pub register_events: Vec<usize>,
}

/// An event that is invalid at its position in the history.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("event {index}: {message}")]
pub struct MisplacedEvent {
    pub index: usize,
    pub message: String,
}

/// Returns the client operations in invocation order. Event indexes serve as timestamps.
pub fn calls(events: &[HistoryEvent]) -> Result<ClientCalls, MisplacedEvent> {
    let mut completions: Vec<Option<usize>> = vec![None; events.len()];
    let mut pending: HashMap<u64, usize> = HashMap::new();
    for (index, event) in events.iter().enumerate() {
        let Process::Client(process) = event.process else { continue };
        let misplaced = |message: String| MisplacedEvent { index, message };
        match event.kind {
            EventKind::Invoke => {
                if pending.insert(process, index).is_some() {
                    return Err(misplaced(format!(
                        "process {process} invokes an operation while its previous one is still \
                         pending"
                    )));
                }
            }
            EventKind::Ok | EventKind::Fail | EventKind::Info => match pending.remove(&process) {
                Some(invoked) => completions[invoked] = Some(index),
                None => {
                    return Err(misplaced(format!(
                        "process {process} completes an operation, but had invoked nothing"
                    )));
                }
            },
        }
    }
    let mut calls = ClientCalls::default();
    for (index, event) in events.iter().enumerate() {
        let Process::Client(process) = event.process else { continue };
        if event.kind != EventKind::Invoke {
            continue;
        }
        let completion = completions[index].map(|at| (at, &events[at]));
        let (responded_at, response) =
            match completion.map(|(at, event)| (at, event.kind, &event.operation)) {
                Some((_, EventKind::Fail, _)) => continue,
                Some((at, EventKind::Ok, operation)) => (Some(at as u64), Some(operation)),
                Some((_, EventKind::Info | EventKind::Invoke, _)) | None => (None, None),
            };
        let misplaced = |message: &str| MisplacedEvent {
            index: completion.map_or(index, |(at, _)| at),
            message: message.to_owned(),
        };
        if is_of_lease(&event.operation) || says_nothing(&event.operation, response) {
            continue;
        }
        if let Some((op, _)) = register_step(&event.operation) {
            let result = response.map(|response| match register_step(response) {
                Some((same, Some(result)))
                    if same == op && response.key() == event.operation.key() =>
                {
                    Ok(result)
                }
                _ => Err(misplaced("the response does not belong to the request")),
            });
            let call = Call {
                process,
                op,
                invoke: index as u64,
                complete: responded_at,
                result: result.transpose()?,
            };
            calls
                .registers
                .push(KeyedRegisterCall { key: event.operation.key().as_str().to_owned(), call });
            calls.register_events.push(index);
            continue;
        }
        let result = response.map(|response| {
            ret(&event.operation, response)
                .ok_or_else(|| misplaced("the response does not belong to the request"))
        });
        match (op(response.unwrap_or(&event.operation)), result.transpose()?) {
            (Some(Op::Name(name, op)), result) => {
                let result = result.map(|ret| match ret {
                    Ret::Name(ret) => Ok(ret),
                    Ret::Group(_) => {
                        Err(misplaced("an operation on a name has a response about a group"))
                    }
                });
                let call = Call {
                    process,
                    op,
                    invoke: index as u64,
                    complete: responded_at,
                    result: result.transpose()?,
                };
                calls.names.push(NameCall { name, call });
                calls.name_events.push(index);
            }
            (Some(Op::Group(group, op)), result) => {
                let result = result.map(|ret| match ret {
                    Ret::Group(ret) => Ok(ret),
                    Ret::Name(_) => {
                        Err(misplaced("an operation on a group has a response about a name"))
                    }
                });
                let call = Call {
                    process,
                    op,
                    invoke: index as u64,
                    complete: responded_at,
                    result: result.transpose()?,
                };
                calls.groups.push(GroupCall { group, call });
                calls.group_events.push(index);
            }
            (None, _) => return Err(misplaced("this is not a client operation")),
        }
    }
    add_lease_ends(events, &mut calls);
    Ok(calls)
}

/// Returns an operation on a register, with the result that it has in a response.
fn register_step(operation: &Operation) -> Option<(RegisterOp, Option<RegisterRet>)> {
    match *operation {
        Operation::Read { result, .. } => {
            let value = result.map(|result| match result {
                ReadResult::Value(value) => Value::Int(value),
                ReadResult::Missing => Value::Nil,
            });
            Some((RegisterOp::Read, value.map(RegisterRet::Read)))
        }
        Operation::Write { value, .. } => {
            Some((RegisterOp::Write(Value::Int(value)), Some(RegisterRet::Done)))
        }
        Operation::Cas { from, to, result, .. } => {
            let result = result.map(|result| match result {
                CasResult::Swapped => RegisterRet::Done,
                CasResult::Mismatch => RegisterRet::Mismatch,
            });
            Some((RegisterOp::Cas(Value::Int(from), Value::Int(to)), result))
        }
        _ => None,
    }
}

fn is_of_lease(operation: &Operation) -> bool {
    matches!(
        operation,
        Operation::CreateLease { .. } | Operation::KeepAlive { .. } | Operation::Revoke { .. }
    )
}

/// Returns whether the operation reveals nothing about its key, because its lease no longer existed
/// or it is a renewal without a response.
fn says_nothing(asked: &Operation, response: Option<&Operation>) -> bool {
    match response {
        Some(Operation::Register { result, .. } | Operation::Renew { result, .. }) => {
            matches!(result, Some(RegisterResult::NoLease))
        }
        Some(Operation::Join { result, .. }) => {
            result.as_ref().is_some_and(|joined| joined.no_lease)
        }
        Some(_) => false,
        None => matches!(asked, Operation::Renew { .. }),
    }
}

enum Op {
    Name(String, NameOp),
    Group(String, GroupOp),
}

enum Ret {
    Name(NameRet),
    Group(GroupRet),
}

fn token(text: &Option<String>) -> Option<TokenValue> {
    text.as_deref().and_then(TokenValue::parse)
}

fn op(operation: &Operation) -> Option<Op> {
    Some(match operation {
        Operation::Register { name, owner, .. } => {
            Op::Name(name.clone(), NameOp::Register { owner: Arc::from(&**owner) })
        }
        Operation::Unregister { name, token: of, .. } => {
            Op::Name(name.clone(), NameOp::Unregister { token: token(of) })
        }
        // A failed renewal shows that the grant has ended.
        Operation::Renew { name, token: of, result, .. } => match result {
            Some(RegisterResult::Stale) => {
                Op::Name(name.clone(), NameOp::Unregister { token: TokenValue::parse(of) })
            }
            _ => Op::Name(name.clone(), NameOp::Whereis),
        },
        Operation::Whereis { name, .. } => Op::Name(name.clone(), NameOp::Whereis),
        Operation::Join { group, member, .. } => {
            Op::Group(group.clone(), GroupOp::Join { member: Arc::from(&**member) })
        }
        Operation::Leave { group, member, token: of, .. } => Op::Group(
            group.clone(),
            GroupOp::Leave { member: Arc::from(&**member), token: token(of) },
        ),
        Operation::Members { group, .. } => Op::Group(group.clone(), GroupOp::Members),
        Operation::Read { .. }
        | Operation::Write { .. }
        | Operation::Cas { .. }
        | Operation::CreateLease { .. }
        | Operation::KeepAlive { .. }
        | Operation::Revoke { .. }
        | Operation::GuardedWrite { .. }
        | Operation::Watched(_)
        | Operation::Fault(_)
        | Operation::Probe { .. }
        | Operation::Stall { .. }
        | Operation::Noticed(_)
        | Operation::LateMismatch { .. }
        | Operation::End
        | Operation::View(_)
        | Operation::Conflicts { .. } => return None,
    })
}

/// Returns the result of an operation, or `None` if the response does not match the request.
fn ret(asked: &Operation, response: &Operation) -> Option<Ret> {
    Some(match (asked, response) {
        (
            Operation::Register { name, .. },
            Operation::Register { name: same, result: Some(result), .. },
        ) if name == same => Ret::Name(match result {
            RegisterResult::Granted { token, .. } => {
                NameRet::Granted { token: TokenValue::parse(token) }
            }
            RegisterResult::Held { token } => NameRet::Held { token: TokenValue::parse(token) },
            RegisterResult::Taken { owner, token } => {
                NameRet::Taken { owner: Arc::from(&**owner), token: TokenValue::parse(token) }
            }
            RegisterResult::Stale | RegisterResult::NoLease => return None,
        }),
        (
            Operation::Renew { name, .. },
            Operation::Renew { name: same, owner, result: Some(result), .. },
        ) if name == same => Ret::Name(match result {
            RegisterResult::Granted { token, .. } | RegisterResult::Held { token } => {
                NameRet::Found { owner: Arc::from(&**owner), token: TokenValue::parse(token) }
            }
            RegisterResult::Taken { owner, token } => {
                NameRet::Found { owner: Arc::from(&**owner), token: TokenValue::parse(token) }
            }
            RegisterResult::Stale => NameRet::EndedBefore,
            RegisterResult::NoLease => return None,
        }),
        (
            Operation::Unregister { name, .. },
            Operation::Unregister { name: same, result: Some(result), .. },
        ) if name == same => Ret::Name(match result {
            EndResult::Now => NameRet::EndedNow,
            EndResult::Before => NameRet::EndedBefore,
            EndResult::Absent => NameRet::Nobody,
            EndResult::Never => NameRet::NeverIssued,
        }),
        (
            Operation::Whereis { name, .. },
            Operation::Whereis { name: same, result: Some(WhereisResult { owner, token: shown }) },
        ) if name == same => Ret::Name(match owner {
            Some(owner) => NameRet::Found { owner: Arc::from(&**owner), token: token(shown) },
            None => NameRet::Nobody,
        }),
        (
            Operation::Join { group, .. },
            Operation::Join {
                group: same,
                result: Some(JoinResult { token, new, no_lease: false, .. }),
                ..
            },
        ) if group == same => {
            let token = TokenValue::parse(token);
            Ret::Group(if *new { GroupRet::Joined { token } } else { GroupRet::Held { token } })
        }
        (
            Operation::Leave { group, .. },
            Operation::Leave { group: same, result: Some(result), .. },
        ) if group == same => Ret::Group(match result {
            EndResult::Now => GroupRet::EndedNow,
            EndResult::Before => GroupRet::EndedBefore,
            EndResult::Absent => GroupRet::Absent,
            EndResult::Never => GroupRet::NeverIssued,
        }),
        (
            Operation::Members { group, .. },
            Operation::Members {
                group: same,
                result: Some(MembersResult { members, revision, .. }),
            },
        ) if group == same => {
            let members = members.iter().map(|member| Arc::from(&**member)).collect();
            Ret::Group(GroupRet::Members { members, revision: *revision })
        }
        _ => return None,
    })
}

/// First process number for synthetic operations. No run has this many clients.
const NOBODY: u64 = 1_000_000_000;

/// Name or group that belongs to a lease.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Bound<'a> {
    lease: &'a str,
    /// Whether the key is a name. Otherwise it is a group.
    is_name: bool,
    key: &'a str,
    owner: &'a str,
}

/// Adds a synthetic operation that deletes each name and membership attached to a lease. It starts
/// when the lease may expire or is revoked, and completes when a response shows that the lease is
/// gone.
///
/// The workload never uses one owner with two leases, so the owner identifies the grants to delete.
fn add_lease_ends(events: &[HistoryEvent], calls: &mut ClientCalls) {
    let leases = leases::of(events);
    let bound = events
        .iter()
        .filter(|event| event.kind == EventKind::Invoke)
        .filter_map(bound_by)
        .collect::<BTreeSet<_>>();
    for (nth, Bound { lease, is_name, key, owner }) in bound.into_iter().enumerate() {
        let Some(lease) = leases.get(lease) else { continue };
        let Some(end) = end_of(events, lease) else { continue };
        let process = NOBODY + nth as u64;
        let owner: Arc<str> = Arc::from(owner);
        if is_name {
            let op = NameOp::LeaseEnds { owner };
            let result = end.complete.map(|_| NameRet::LeaseOver);
            let call = Call { process, op, invoke: end.invoke, complete: end.complete, result };
            calls.names.push(NameCall { name: key.to_owned(), call });
            calls.name_events.push(end.event);
        } else {
            let op = GroupOp::LeaseEnds { member: owner };
            let result = end.complete.map(|_| GroupRet::LeaseOver);
            let call = Call { process, op, invoke: end.invoke, complete: end.complete, result };
            calls.groups.push(GroupCall { group: key.to_owned(), call });
            calls.group_events.push(end.event);
        }
    }
}

fn bound_by(event: &HistoryEvent) -> Option<Bound<'_>> {
    let Process::Client(_) = event.process else { return None };
    match &event.operation {
        Operation::Register { name, owner, lease: Some(lease), .. } => {
            Some(Bound { lease, is_name: true, key: name, owner })
        }
        Operation::Join { group, member, lease: Some(lease), .. } => {
            Some(Bound { lease, is_name: false, key: group, owner: member })
        }
        _ => None,
    }
}

struct LeaseEnd {
    invoke: u64,
    complete: Option<u64>,
    /// Index of the invocation whose response shows that the lease is gone, or else of the lease's
    /// creation.
    event: usize,
}

/// Returns when a lease expired or was revoked, or `None` if neither can have happened during the
/// run.
fn end_of(events: &[HistoryEvent], lease: &LeaseHistory) -> Option<LeaseEnd> {
    let due = events.partition_point(|event| event.time < lease.due()) as u64;
    let revoked = lease.revoked.map_or(u64::MAX, |revoked| revoked.at as u64);
    let invoke = due.min(revoked);
    if invoke >= events.len() as u64 {
        return None;
    }
    let by_revocation = lease.revoked.and_then(|revoked| Some((revoked.acked?.0, revoked.at)));
    let by_keep_alive = lease.reported_ended.map(|end| (end.at, end.invoked_at));
    // An expiry that was reported too early is a violation, so the synthetic operation must not
    // explain it.
    let shown = [by_revocation, by_keep_alive]
        .into_iter()
        .flatten()
        .filter(|(at, _)| *at as u64 > invoke)
        .min();
    Some(LeaseEnd {
        invoke,
        complete: shown.map(|(at, _)| at as u64),
        event: shown.map_or(lease.created_at, |(_, event)| event),
    })
}
