//! The error for a response that a client cannot decode, for example because it comes from a proxy
//! or from a later release. An error that a server reports properly is a `ReceivedProblem` instead.

use crate::model::ident::IdentError;

/// The reason why a response could not be decoded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum DecodeError {
    /// The body is not JSON of the expected shape.
    #[error("{0}")]
    Json(#[from] serde_json::Error),
    /// A name, id, metadata value, fencing token or revision is invalid.
    #[error("{0}")]
    Ident(#[from] IdentError),
    /// A timestamp is not valid RFC 3339.
    #[error("{0}")]
    Time(#[from] jiff::Error),
    /// The HTTP status does not fit the request or the body.
    #[error("unexpected status {0} for this request")]
    Status(u16),
    /// The error code is unknown to this release.
    #[error("unknown error code {0:?}")]
    Code(String),
    /// A required entry is missing.
    #[error("the response lacks an entry")]
    NoEntry,
    /// A rejection for a stale epoch lacks the lease's epoch.
    #[error("the rejection does not contain the lease's epoch")]
    NoEpoch,
    /// An entry has neither all fields of a name nor all fields of a membership.
    #[error("an entry must have name, owner and registered_at, or group, member and joined_at")]
    NoHolder,
    /// The response to a batch or keep-alive has `found` results for `wanted` items. The numbers
    /// can be equal if the results are for other leases than the request named.
    #[error("expected {wanted} results, found {found}")]
    Count { wanted: usize, found: usize },
    /// A message has both a name and a group, or neither.
    #[error("a message must be addressed to exactly one name or group")]
    NoRecipient,
    /// A row of a list lacks a column, or has an invalid one.
    #[error("a row of the list is malformed")]
    Row,
    /// A list of rows lacks its end mark.
    #[error("the list was cut off")]
    CutOff,
    /// A change in a watch has an unknown kind or reason, or lacks a field. The string says which.
    #[error("unknown kind of change: {0}")]
    Change(String),
}
