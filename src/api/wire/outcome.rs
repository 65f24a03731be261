//! Maps outcomes and rejections to the statuses and codes of [`status`](super::status).

use super::error::DecodeError;
use super::status::Code;
use crate::model::entry::Entry;
use crate::model::outcome::{Outcome, Rejection};

/// Returns the error code for a rejection by the registry.
pub fn rejection_code(rejection: &Rejection) -> Code {
    match rejection {
        Rejection::NameTaken { .. } => Code::NameTaken,
        Rejection::NotFound => Code::NotFound,
        Rejection::TokenStale { .. } => Code::TokenStale,
        Rejection::RevisionStale { .. } => Code::RevisionStale,
        Rejection::NameExists { .. } => Code::NameExists,
        Rejection::MemberLeased { .. } => Code::MemberLeased,
        Rejection::LeaseUnknown => Code::LeaseUnknown,
        Rejection::LeaseExpired | Rejection::LeaseYielded => Code::LeaseExpired,
        Rejection::LeaseTaken => Code::LeaseTaken,
        Rejection::LeaseFull => Code::LeaseFull,
        Rejection::LeaseForeign => Code::LeaseForeign,
        Rejection::EpochStale { .. } => Code::EpochStale,
        Rejection::Queued { .. } => Code::Queued,
        Rejection::GuardFailed { .. } | Rejection::PrefixChanged | Rejection::Aborted => {
            Code::GuardFailed
        }
    }
}

/// Returns the rejection that an error code stands for, or `None` for other codes. This is the
/// inverse of [`rejection_code`]. The other arguments are from the response. Fails if the
/// rejection needs one of them and the response lacks it.
pub(super) fn code_rejection(
    code: Code,
    current: Option<Entry>,
    epoch: Option<u64>,
    guard: Option<&str>,
    is_yielded: bool,
) -> Result<Option<Rejection>, DecodeError> {
    let rejection = match code {
        Code::NameTaken => Rejection::NameTaken { current: current.ok_or(DecodeError::NoEntry)? },
        Code::Queued => Rejection::Queued { current: current.ok_or(DecodeError::NoEntry)? },
        Code::GuardFailed => match guard {
            Some(name) => Rejection::GuardFailed { name: name.parse()?, current },
            None => Rejection::PrefixChanged,
        },
        Code::NotFound => Rejection::NotFound,
        Code::TokenStale => Rejection::TokenStale { current },
        Code::RevisionStale => Rejection::RevisionStale { current },
        Code::NameExists => Rejection::NameExists { current: current.ok_or(DecodeError::NoEntry)? },
        Code::MemberLeased => {
            Rejection::MemberLeased { current: current.ok_or(DecodeError::NoEntry)? }
        }
        Code::LeaseUnknown => Rejection::LeaseUnknown,
        Code::LeaseExpired if is_yielded => Rejection::LeaseYielded,
        Code::LeaseExpired => Rejection::LeaseExpired,
        Code::LeaseTaken => Rejection::LeaseTaken,
        Code::LeaseFull => Rejection::LeaseFull,
        Code::LeaseForeign => Rejection::LeaseForeign,
        Code::EpochStale => Rejection::EpochStale { epoch: epoch.ok_or(DecodeError::NoEpoch)? },

        // These errors concern the request, the server or the cluster, and not an entry or a lease.
        Code::Malformed
        | Code::CannotYield
        | Code::NodeUnknown
        | Code::NodeRemoved
        | Code::NodeUnfit
        | Code::NodeBehind
        | Code::QuorumAtRisk
        | Code::CannotLead
        | Code::ChangeUnderWay
        | Code::CredentialRejected
        | Code::RevisionCompacted
        | Code::Unsure
        | Code::Full
        | Code::Unauthorized
        | Code::Forbidden
        | Code::ForeignOrigin
        | Code::UnknownHost
        | Code::WrongCluster
        | Code::NoSuchRoute
        | Code::MethodNotAllowed
        | Code::BodyLate
        | Code::TooLarge
        | Code::WrongShape => return Ok(None),

        // These are failures, in which the request has produced no result.
        Code::Overloaded
        | Code::NoLeader
        | Code::NoQuorum
        | Code::Starting
        | Code::Behind
        | Code::NotLeader
        | Code::Timeout
        | Code::Internal => return Ok(None),
    };
    Ok(Some(rejection))
}

/// Returns the HTTP status of an outcome.
pub fn outcome_status(outcome: &Outcome) -> u16 {
    match outcome {
        Outcome::Granted { .. } | Outcome::LeaseCreated { .. } => 201,
        Outcome::Held { .. } | Outcome::LeaseHeld { .. } | Outcome::Ended(_) => 200,
        Outcome::Rejected(rejection) => rejection_code(rejection).row().status,
    }
}
