//! Results of calls, as the clients of several systems make them.

use std::collections::BTreeSet;

use crate::run::history::{EndResult, MembersResult, Operation, RegisterResult, WhereisResult};
use crate::run::system::Completion;

/// Why a call has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The call has no effect, now or later.
    #[error("{0}")]
    NotApplied(String),
    /// The call may have had an effect, or may yet.
    #[error("{0}")]
    Unknown(String),
}

pub type CallResult<T> = Result<T, CallError>;

/// Returns the result of a call as the history records it.
pub fn completion(operation: &Operation, result: CallResult<Operation>) -> Completion {
    match result {
        Ok(operation) => Completion::Ok(operation),
        Err(CallError::NotApplied(why)) => Completion::Fail(why),
        Err(CallError::Unknown(why)) if operation.is_read() => Completion::Fail(why),
        Err(CallError::Unknown(why)) => Completion::Info(why),
    }
}

/// Returns the result for a list of members, without a revision.
pub fn members_result(listed: impl IntoIterator<Item = String>) -> MembersResult {
    let mut members = BTreeSet::new();
    let twice = listed.into_iter().filter(|member| !members.insert(member.clone())).collect();
    MembersResult { members, twice, revision: None }
}

/// Owner of a name; none: the name is free. No owner registers twice, so it is the token as well.
pub type Holder = Option<String>;

/// A client's call on one name, as a function from its holder to its next holder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    Register(String),
    /// Ends this owner's registration; none: anybody's.
    Unregister(Option<String>),
    Whereis,
}

impl Change {
    /// Returns the name and the change of a client's call. None: the call is not about a name.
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

    /// Returns who holds the name after the call.
    pub fn apply(&self, holder: &Holder) -> Holder {
        match self {
            Change::Register(owner) => Some(holder.as_ref().unwrap_or(owner).clone()),
            Change::Unregister(owner) if owner.is_none() || owner == holder => None,
            Change::Unregister(_) | Change::Whereis => holder.clone(),
        }
    }
}

/// Returns a client's call with its result, by who held the name before.
pub fn answered(operation: &Operation, holder: Holder) -> Operation {
    let mut operation = operation.clone();
    match &mut operation {
        Operation::Register { owner, result, .. } => {
            *result = Some(match holder {
                None => RegisterResult::Granted { token: owner.clone() },
                Some(holder) if holder == *owner => RegisterResult::Held { token: holder },
                Some(holder) => RegisterResult::Taken { owner: holder.clone(), token: holder },
            });
        }
        Operation::Unregister { token, result, .. } => {
            *result = Some(match holder {
                None if token.is_none() => EndResult::Absent,
                Some(_) if token.is_none() || *token == holder => EndResult::Now,
                // A node cannot tell a grant that has ended from one that it never saw.
                _ => EndResult::Never,
            });
        }
        Operation::Whereis { result, .. } => {
            *result = Some(WhereisResult { owner: holder.clone(), token: holder })
        }
        _ => {}
    }
    operation
}
