//! Helpers for building the results of operations, shared by the clients of several systems.
//!
//! A history has to say whether a failed operation may still have taken effect. [`CallError`]
//! carries that distinction, and [`completion`] converts it for the history.
//!
//! The second half of the file serves the teaching models, which store nothing but the [`Holder`]
//! of each name. A model turns an operation into a [`Change`], applies the change, and derives the
//! operation's result from the previous holder ([`with_result`]). For example, if bob registers a
//! name that alice holds, the holder stays alice, and the result is `Taken`.

use std::collections::BTreeSet;

use crate::shared::history::{
    EndResult, FailureCause, MembersResult, OpFailure, Operation, RegisterResult, WhereisResult,
};
use crate::shared::system::Completion;

/// The reason why an operation has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The operation has no effect, now or later.
    #[error("{0}")]
    NotApplied(OpFailure),
    /// The operation may have taken effect, or may do so later.
    #[error("{0}")]
    Unknown(OpFailure),
}

impl CallError {
    /// Returns the error for an operation that the system does not have.
    pub fn unsupported(message: impl ToString) -> Self {
        Self::NotApplied(FailureCause::Rejected.with(message))
    }
}

pub type CallResult<T> = Result<T, CallError>;

/// Converts the result of an operation to the completion that the history records.
pub fn completion(operation: &Operation, result: CallResult<Operation>) -> Completion {
    match result {
        Ok(operation) => Completion::Ok(operation),
        Err(CallError::NotApplied(reason)) => Completion::Fail(reason),
        Err(CallError::Unknown(reason)) => Completion::unknown(operation, reason),
    }
}

/// Returns the result for a list of members, without a revision. Members that the list repeats are
/// recorded in `twice`.
pub fn members_result(listed: impl IntoIterator<Item = String>) -> MembersResult {
    let mut members = BTreeSet::new();
    let mut twice = BTreeSet::new();
    for member in listed {
        if members.contains(&member) {
            twice.insert(member);
        } else {
            members.insert(member);
        }
    }
    MembersResult { members, twice, revision: None }
}

/// The owner of a name, or `None` if the name is free. No owner registers twice, so the owner also
/// serves as the grant's `token`.
pub type Holder = Option<String>;

/// An operation on one name, as a function from the current holder to the next holder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Makes this owner the holder, if the name is free.
    Register(String),
    /// Deletes this owner's registration, or any registration if no owner is given.
    Unregister(Option<String>),
    /// Only reads the holder.
    Whereis,
}

impl Change {
    /// Returns the name and the change of an operation, or `None` if it is not an operation on a
    /// name.
    pub fn of(operation: &Operation) -> Option<(&str, Self)> {
        match operation {
            Operation::Register { name, owner, .. } => {
                Some((name, Change::Register(owner.clone())))
            }
            Operation::Unregister { name, token, .. } => {
                Some((name, Change::Unregister(token.clone())))
            }
            Operation::Whereis { name, .. } => Some((name, Change::Whereis)),
            _ => None,
        }
    }

    /// Returns the holder of the name after this change.
    pub fn apply(&self, holder: &Holder) -> Holder {
        match self {
            Change::Register(owner) if holder.is_none() => Some(owner.clone()),
            Change::Unregister(owner) if owner.is_none() || owner == holder => None,
            Change::Register(_) | Change::Unregister(_) | Change::Whereis => holder.clone(),
        }
    }
}

/// Returns the operation with its result filled in, given the previous holder of the name.
pub fn with_result(operation: &Operation, holder: Holder) -> Operation {
    let mut operation = operation.clone();
    match &mut operation {
        Operation::Register { owner, result, .. } => {
            *result = Some(register_result(owner, holder));
        }
        Operation::Unregister { token, result, .. } => {
            *result = Some(unregister_result(token.as_deref(), holder.as_deref()));
        }
        Operation::Whereis { result, .. } => {
            *result = Some(WhereisResult { owner: holder.clone(), token: holder });
        }
        _ => {}
    }
    operation
}

fn register_result(owner: &str, holder: Holder) -> RegisterResult {
    match holder {
        None => RegisterResult::granted(owner.to_owned()),
        Some(holder) if holder == owner => RegisterResult::Held { token: holder },
        Some(holder) => RegisterResult::Taken { owner: holder.clone(), token: holder },
    }
}

fn unregister_result(token: Option<&str>, holder: Option<&str>) -> EndResult {
    match (token, holder) {
        (None, None) => EndResult::Absent,
        (None, Some(_)) => EndResult::Now,
        (Some(token), Some(holder)) if token == holder => EndResult::Now,
        // A node cannot distinguish a deleted grant from one that it never saw.
        (Some(_), _) => EndResult::Never,
    }
}
