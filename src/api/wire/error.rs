//! The error type of every function that parses a response.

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
    /// An entry has neither all fields of a name nor all fields of a membership.
    #[error("an entry must have name, owner and registered_at, or group, member and joined_at")]
    NoHolder,
    /// The `found` results do not correspond to the `wanted` items of the request.
    #[error("expected {wanted} results, found {found}")]
    Count { wanted: usize, found: usize },
    /// A message has both a name and a group, or neither.
    #[error("a message must be addressed to exactly one name or group")]
    NoRecipient,
    /// An event has a change that this release cannot interpret.
    #[error("unknown kind of change: {0}")]
    Change(String),
}
