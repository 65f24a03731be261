//! The error of every function that reads an answer.

use crate::model::ident::IdentError;

/// Why bytes are not an answer of this API.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    #[error("{0}")]
    Json(#[from] serde_json::Error),
    #[error("{0}")]
    Ident(#[from] IdentError),
    #[error("{0}")]
    Time(#[from] jiff::Error),
    #[error("status {0} does not answer such a call")]
    Status(u16),
    #[error("the code {0:?} is none of ours")]
    Code(String),
    #[error("an entry is missing in the answer")]
    NoEntry,
    #[error("an entry has name, owner and registered_at, or group, member and joined_at")]
    NoHolder,
    #[error("{wanted} results are wanted, there are {found}")]
    Count { wanted: usize, found: usize },
    #[error("a message is to one name or one group")]
    NoRecipient,
    #[error("a change of an unknown kind: {0}")]
    Change(String),
}
