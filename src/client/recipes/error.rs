//! The errors of the recipes.

use quorate_api::{IdentError, Mode, Name};

use crate::client::Client;
use crate::error::Error;
use crate::leases::lacks_lease;

/// The reason why a semaphore, a pool of shards or a shared configuration has failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum RecipeError {
    /// A request has failed.
    #[error(transparent)]
    Client(#[from] Error),
    /// The client's mode is `ap`, in which the feature named by `what` is unsafe.
    #[error("{what} is unsafe in ap, where two clients can both succeed; use the mode cp")]
    NeedsCp { what: &'static str },
    /// The argument named by `what` is 0, but must be at least 1.
    #[error("{what} must be at least 1")]
    Zero { what: &'static str },
    /// A handler blocks its thread, so it cannot be cancelled. Its shard stays held until the
    /// handler or the process ends.
    #[error(
        "the handler of {shard} blocks its thread and cannot be cancelled; end the process with \
         `std::process::exit`, so that the shard can move"
    )]
    HandlerStuck { shard: Name },
    /// A semaphore with more than one permit has the name of a plain lock.
    #[error(
        "{name} is a plain lock, held by {owner}; give the semaphore another name, or give the \
         lock a limit of 1"
    )]
    PlainLock { name: Name, owner: String },
    /// The name of a configuration belongs to a process.
    #[error("{name} is held under a lease; give the configuration another name")]
    Leased { name: Name },
    /// An update has lost every race until its deadline. It was not applied.
    #[error("{name} was not updated, because other writers kept changing it; try again")]
    Contended { name: Name },
    /// A configuration does not match the caller's type, or is not valid metadata.
    #[error("cannot convert the value of {name} to or from a JSON object")]
    Json { name: Name, source: serde_json::Error },
}

impl From<IdentError> for RecipeError {
    fn from(reason: IdentError) -> Self {
        Self::Client(reason.into())
    }
}

/// Fails in `ap`. `what` names the feature in the error message.
pub(super) fn require_cp(client: &Client, what: &'static str) -> Result<(), RecipeError> {
    match client.mode() {
        Mode::Cp => Ok(()),
        Mode::Ap => Err(RecipeError::NeedsCp { what }),
    }
}

/// Returns whether another attempt, with a new lease, may succeed.
pub(super) fn may_retry(error: &Error) -> bool {
    error.is_transient() || lacks_lease(error)
}
