//! The JSON of the request for a permit of a semaphore, and of its response.

use serde::{Deserialize, Serialize};

use super::body::EntryBody;
use super::json::NumberText;

/// The request for a permit.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SemaphoreBody {
    /// The text that tells operators who holds or waits.
    pub owner: String,
    /// The greatest number of holders, including this one, that this waiter tolerates.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub limit: u64,
    /// A lease for this permit alone. Keep it alive, and revoke it to release or to give up.
    pub lease: String,
}

/// A permit of a semaphore.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PermitBody<'a> {
    /// Always true.
    pub permit: bool,
    /// The fencing token: that of `name` if the limit is 1, and otherwise that of `place`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub token: NumberText<'a>,
    /// The membership in the semaphore's queue.
    #[serde(borrow)]
    pub place: EntryBody<'a>,
    /// The semaphore's name, which a holder has if its limit is 1.
    #[serde(borrow)]
    pub name: Option<EntryBody<'a>>,
}
