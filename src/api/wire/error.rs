//! The error type of every function that parses a response.

use crate::model::ident::IdentError;

/// The reason why a response could not be decoded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    #[error("{0}")]
    Json(#[from] serde_json::Error),
    #[error("{0}")]
    Ident(#[from] IdentError),
    #[error("{0}")]
    Time(#[from] jiff::Error),
    #[error("unexpected status {0} for this request")]
    Status(u16),
    #[error("unknown error code {0:?}")]
    Code(String),
    #[error("the response lacks an entry")]
    NoEntry,
    #[error("an entry must have name, owner and registered_at, or group, member and joined_at")]
    NoHolder,
    #[error("expected {wanted} results, found {found}")]
    Count { wanted: usize, found: usize },
    #[error("a message must be addressed to exactly one name or group")]
    NoRecipient,
    #[error("unknown kind of change: {0}")]
    Change(String),
}
