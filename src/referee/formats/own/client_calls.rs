//! Turns the events of a history into *calls*, which are the input of the linearizability checker.
//!
//! A history has two events for an operation: its invocation and its completion. A call is the
//! whole operation, with the interval in which it took effect. The checker needs only the order of
//! events, so the index of an event serves as its time. The completion decides what an operation
//! becomes:
//!
//! - `ok` gives a call with a result.
//! - `info`, or no completion, gives an *open* call, which may take effect at any later time.
//! - `fail` gives no call, because the operation had no effect.
//!
//! Only the operations of clients count, and not the observer's samples of individual nodes. Leases
//! are not checked themselves, but the end of a lease becomes a synthetic call on each name and
//! group that the lease held.

use std::collections::HashMap;
use std::mem::discriminant;
use std::sync::Arc;

use quorate_check::Call;
use quorate_check::models::{
    GroupCall, GroupOp, GroupRet, KeyedRegisterCall, NameCall, NameOp, NameRet,
};

use super::lease_ends::{AttachedTo, LeaseEnd, attachments};
use super::models;
use crate::shared::history::{
    EventKind, HistoryEvent, ObjectKey, Operation, Process, RegisterResult,
};
use crate::shared::leases;

/// First process number for synthetic calls. No run has this many clients.
const FIRST_SYNTHETIC_PROCESS: u64 = 1_000_000_000;

/// The calls of a run, divided into names, groups and registers.
///
/// Each list of calls has a list of event indexes of the same length, so that a call in a
/// counterexample can be traced back to the history.
#[derive(Clone, Debug, Default)]
pub struct ClientCalls {
    pub names: Vec<NameCall>,
    pub groups: Vec<GroupCall>,
    pub registers: Vec<KeyedRegisterCall>,
    /// Index of the invocation event of each call in `names`.
    pub name_events: Vec<usize>,
    /// Index of the invocation event of each call in `groups`.
    pub group_events: Vec<usize>,
    /// Index of the invocation event of each call in `registers`.
    pub register_events: Vec<usize>,
}

/// An event that is invalid at its position in the history.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("event {index}: {message}")]
pub struct MisplacedEvent {
    pub index: usize,
    pub message: String,
}

/// Returns the clients' calls in the order of their invocations, followed by the synthetic calls.
pub fn calls(events: &[HistoryEvent]) -> Result<ClientCalls, MisplacedEvent> {
    let mut calls = ClientCalls::default();
    for operation in pair_events(events)? {
        if operation.concerns_checker() {
            calls.add_operation(&operation)?;
        }
    }
    calls.add_lease_ends(events);
    Ok(calls)
}

/// Pairs each invocation of a client with its completion. A process performs one operation at a
/// time, so its invocations and completions have to alternate.
fn pair_events(events: &[HistoryEvent]) -> Result<Vec<PairedOperation<'_>>, MisplacedEvent> {
    let mut operations: Vec<PairedOperation> = Vec::new();
    // For each process that awaits a completion, the position of its operation in `operations`.
    let mut pending: HashMap<u64, usize> = HashMap::new();

    for (index, event) in events.iter().enumerate() {
        let Process::Client(process) = event.process else { continue };

        if event.kind == EventKind::Invoke {
            if pending.insert(process, operations.len()).is_some() {
                let message = format!(
                    "process {process} invokes an operation while its previous one is still pending"
                );
                return Err(MisplacedEvent { index, message });
            }
            operations.push(PairedOperation {
                process,
                request: &event.operation,
                invoked_at: index,
                completion: None,
                completed_at: None,
            });
        } else {
            let Some(position) = pending.remove(&process) else {
                let message =
                    format!("process {process} completes an operation, but had invoked nothing");
                return Err(MisplacedEvent { index, message });
            };
            operations[position].completion = Some(event);
            operations[position].completed_at = Some(index);
        }
    }
    Ok(operations)
}

impl ClientCalls {
    /// Adds the call for one operation to the list for its kind of object.
    fn add_operation(&mut self, operation: &PairedOperation) -> Result<(), MisplacedEvent> {
        if !operation.response_matches_request() {
            return Err(operation.mismatch());
        }

        // A response repeats its request and adds the result, which decides what a renewal means.
        let described = operation.response().unwrap_or(operation.request);
        let key = operation.request.key().as_str().to_owned();
        if let Some(op) = models::name_op(described) {
            let call = operation.to_call(op, models::name_result)?;
            self.names.push(NameCall { name: key, call });
            self.name_events.push(operation.invoked_at);
        } else if let Some(op) = models::group_op(described) {
            let call = operation.to_call(op, models::group_result)?;
            self.groups.push(GroupCall { group: key, call });
            self.group_events.push(operation.invoked_at);
        } else if let Some(op) = models::register_op(described) {
            let call = operation.to_call(op, models::register_result)?;
            self.registers.push(KeyedRegisterCall { key, call });
            self.register_events.push(operation.invoked_at);
        } else {
            return Err(operation.error("this is not a client operation"));
        }
        Ok(())
    }

    /// Adds a synthetic call that deletes each name and membership whose lease may have ended.
    fn add_lease_ends(&mut self, events: &[HistoryEvent]) {
        let leases = leases::of(events);
        for (process, attachment) in (FIRST_SYNTHETIC_PROCESS..).zip(attachments(events)) {
            let Some(lease) = leases.get(attachment.lease) else { continue };
            let Some(end) = LeaseEnd::of(lease, events) else { continue };

            // The workload never uses one owner with two leases, so the owner identifies the grants
            // to delete.
            let owner: Arc<str> = Arc::from(attachment.owner);
            match attachment.to {
                AttachedTo::Name(name) => {
                    let call =
                        end.to_call(process, NameOp::LeaseEnds { owner }, NameRet::LeaseOver);
                    self.names.push(NameCall { name: name.to_owned(), call });
                    self.name_events.push(end.event);
                }
                AttachedTo::Group(group) => {
                    let op = GroupOp::LeaseEnds { member: owner };
                    let call = end.to_call(process, op, GroupRet::LeaseOver);
                    self.groups.push(GroupCall { group: group.to_owned(), call });
                    self.group_events.push(end.event);
                }
            }
        }
    }
}

/// An invocation, together with its completion if the history has one.
struct PairedOperation<'a> {
    process: u64,
    request: &'a Operation,
    /// Index of the invocation.
    invoked_at: usize,
    completion: Option<&'a HistoryEvent>,
    /// Index of `completion`.
    completed_at: Option<usize>,
}

impl PairedOperation<'_> {
    /// Returns the operation with its result, if the completion is `ok`.
    fn response(&self) -> Option<&Operation> {
        let completion = self.completion?;
        if completion.kind == EventKind::Ok { Some(&completion.operation) } else { None }
    }

    /// Returns false if the operation neither changes nor reveals a name, a group or a register.
    fn concerns_checker(&self) -> bool {
        let has_failed = self.completion.is_some_and(|event| event.kind == EventKind::Fail);
        let is_on_lease = matches!(
            self.request,
            Operation::CreateLease { .. } | Operation::KeepAlive { .. } | Operation::Revoke { .. }
        );
        if has_failed || is_on_lease {
            return false;
        }

        match self.response() {
            // A request whose lease no longer existed was rejected regardless of its key.
            Some(Operation::Register { result, .. } | Operation::Renew { result, .. }) => {
                *result != Some(RegisterResult::NoLease)
            }
            Some(Operation::Join { result: Some(joined), .. }) => !joined.no_lease,
            Some(_) => true,
            // A renewal never changes the owner, so only its response would be of interest.
            None => !matches!(self.request, Operation::Renew { .. }),
        }
    }

    /// Returns false if there is a response, and it is for another operation or another key.
    fn response_matches_request(&self) -> bool {
        let Some(response) = self.response() else { return true };
        let request = self.request;

        let is_same_operation = discriminant(response) == discriminant(request);
        let is_same_key = response.key() == request.key() && request.key() != ObjectKey::Other;
        let has_same_values = models::register_op(response) == models::register_op(request);
        is_same_operation && is_same_key && has_same_values
    }

    /// Builds the call, which is open unless there is a response. `result_of` translates the
    /// response.
    fn to_call<Op, Ret>(
        &self,
        op: Op,
        result_of: fn(&Operation) -> Option<Ret>,
    ) -> Result<Call<Op, Ret>, MisplacedEvent> {
        let invoke = self.invoked_at as u64;
        let mut call = Call { process: self.process, op, invoke, complete: None, result: None };

        if let Some(response) = self.response() {
            let Some(result) = result_of(response) else { return Err(self.mismatch()) };
            call.result = Some(result);
            call.complete = self.completed_at.map(|index| index as u64);
        }
        Ok(call)
    }

    fn mismatch(&self) -> MisplacedEvent {
        self.error("the response does not belong to the request")
    }

    /// Returns an error that points to the last event of this operation.
    fn error(&self, message: &str) -> MisplacedEvent {
        let index = self.completed_at.unwrap_or(self.invoked_at);
        MisplacedEvent { index, message: message.to_owned() }
    }
}
