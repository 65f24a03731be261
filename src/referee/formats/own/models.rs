//! Translates the operations of a history into the terms of the checker's models.
//!
//! A *model* is the sequential specification of a name, a group or a register. It knows an
//! operation as an `Op` with the arguments, and a `Ret` with the result. For each model, one
//! function here extracts the `Op`, and another extracts the `Ret` from a response. Both return
//! `None` for an operation of another model. The second also returns `None` if the result is
//! missing, or is impossible for that operation.

use quorate_check::models::{
    GroupOp, GroupRet, NameOp, NameRet, RegisterOp, RegisterRet, TokenValue, Value,
};

use crate::shared::history::{EndResult, JoinResult, Operation, RegisterResult, WhereisResult};
use crate::shared::registers::{CasResult, ReadResult};

pub fn name_op(operation: &Operation) -> Option<NameOp> {
    let op = match operation {
        Operation::Register { owner, .. } => NameOp::Register { owner: owner.as_str().into() },
        Operation::Unregister { token, .. } => NameOp::Unregister { token: parse_token(token) },
        Operation::Whereis { .. } => NameOp::Whereis,

        // The model has no renewals. A stale renewal shows that the grant has ended, just like an
        // unregistration that comes too late. Any other renewal shows the owner, like a lookup.
        Operation::Renew { token, result: Some(RegisterResult::Stale), .. } => {
            NameOp::Unregister { token: TokenValue::parse(token) }
        }
        Operation::Renew { .. } => NameOp::Whereis,

        _ => return None,
    };
    Some(op)
}

pub fn name_result(response: &Operation) -> Option<NameRet> {
    match response {
        Operation::Register { result: Some(result), .. } => registration_result(result),
        Operation::Renew { owner, result: Some(result), .. } => renewal_result(owner, result),
        Operation::Unregister { result: Some(result), .. } => Some(match result {
            EndResult::Now => NameRet::EndedNow,
            EndResult::Before => NameRet::EndedBefore,
            EndResult::Absent => NameRet::Nobody,
            EndResult::Never => NameRet::NeverIssued,
        }),
        Operation::Whereis { result: Some(WhereisResult { owner, token }), .. } => match owner {
            Some(owner) => {
                Some(NameRet::Found { owner: owner.as_str().into(), token: parse_token(token) })
            }
            None => Some(NameRet::Nobody),
        },
        _ => None,
    }
}

fn registration_result(result: &RegisterResult) -> Option<NameRet> {
    match result {
        RegisterResult::Granted { token, .. } => {
            Some(NameRet::Granted { token: TokenValue::parse(token) })
        }
        RegisterResult::Held { token } => Some(NameRet::Held { token: TokenValue::parse(token) }),
        RegisterResult::Taken { owner, token } => {
            Some(NameRet::Taken { owner: owner.as_str().into(), token: TokenValue::parse(token) })
        }
        RegisterResult::Stale | RegisterResult::NoLease => None,
    }
}

/// Returns the result of the lookup or unregistration that [`name_op`] makes of a renewal.
fn renewal_result(renewing_owner: &str, result: &RegisterResult) -> Option<NameRet> {
    let (owner, token) = match result {
        RegisterResult::Granted { token, .. } | RegisterResult::Held { token } => {
            (renewing_owner, token)
        }
        RegisterResult::Taken { owner, token } => (owner.as_str(), token),
        RegisterResult::Stale => return Some(NameRet::EndedBefore),
        RegisterResult::NoLease => return None,
    };
    Some(NameRet::Found { owner: owner.into(), token: TokenValue::parse(token) })
}

pub fn group_op(operation: &Operation) -> Option<GroupOp> {
    match operation {
        Operation::Join { member, .. } => Some(GroupOp::Join { member: member.as_str().into() }),
        Operation::Leave { member, token, .. } => {
            Some(GroupOp::Leave { member: member.as_str().into(), token: parse_token(token) })
        }
        Operation::Members { .. } => Some(GroupOp::Members),
        _ => None,
    }
}

pub fn group_result(response: &Operation) -> Option<GroupRet> {
    let result = match response {
        Operation::Join {
            result: Some(JoinResult { token, new, no_lease: false, .. }), ..
        } => {
            let token = TokenValue::parse(token);
            if *new { GroupRet::Joined { token } } else { GroupRet::Held { token } }
        }
        Operation::Leave { result: Some(result), .. } => match result {
            EndResult::Now => GroupRet::EndedNow,
            EndResult::Before => GroupRet::EndedBefore,
            EndResult::Absent => GroupRet::Absent,
            EndResult::Never => GroupRet::NeverIssued,
        },
        Operation::Members { result: Some(listed), .. } => {
            let members = listed.members.iter().map(|member| member.as_str().into()).collect();
            GroupRet::Members { members, revision: listed.revision }
        }
        _ => return None,
    };
    Some(result)
}

pub fn register_op(operation: &Operation) -> Option<RegisterOp> {
    match *operation {
        Operation::Read { .. } => Some(RegisterOp::Read),
        Operation::Write { value, .. } => Some(RegisterOp::Write(Value::Int(value))),
        Operation::Cas { from, to, .. } => Some(RegisterOp::Cas(Value::Int(from), Value::Int(to))),
        _ => None,
    }
}

pub fn register_result(response: &Operation) -> Option<RegisterRet> {
    let result = match *response {
        Operation::Read { result, .. } => match result? {
            ReadResult::Value(value) => RegisterRet::Read(Value::Int(value)),
            ReadResult::Missing => RegisterRet::Read(Value::Nil),
        },
        Operation::Write { .. } => RegisterRet::Done,
        Operation::Cas { result, .. } => match result? {
            CasResult::Swapped => RegisterRet::Done,
            CasResult::Mismatch => RegisterRet::Mismatch,
        },
        _ => return None,
    };
    Some(result)
}

fn parse_token(token: &Option<String>) -> Option<TokenValue> {
    token.as_deref().and_then(TokenValue::parse)
}
