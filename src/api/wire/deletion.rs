//! The JSON bodies of `POST /v1/{mode}/delete-prefix`, which deletes all entries under a prefix.
//!
//! One request deletes one page, so that its work is bounded. The client repeats the request, with
//! the response's `next` as `after`, until `next` is null.

use serde::{Deserialize, Serialize};

/// The entries that a prefix selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum PrefixTarget {
    /// The names that begin with the prefix.
    Names,
    /// All members of the groups that begin with the prefix.
    Members,
}

/// A request to delete one page of the entries under a prefix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct DeletePrefixBody {
    /// The kind of entries to delete.
    pub target: PrefixTarget,
    /// A prefix of at most 512 bytes. It may be empty only with `edit`.
    #[cfg_attr(feature = "openapi", schema(max_length = 512))]
    pub prefix: String,
    /// The `next` of the previous page.
    pub after: Option<String>,
    /// True to count the entries without deleting them.
    #[serde(default)]
    pub dry_run: bool,
}

/// The result of deleting one page.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DeletedPageBody {
    /// The number of entries that were deleted, or that a dry run has found.
    pub count: u64,
    /// The number of those entries that had a lease, such as locks and running services.
    pub leased: u64,
    /// The `after` of the next page; null at the end.
    pub next: Option<String>,
}
