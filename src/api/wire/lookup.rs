//! The JSON bodies of a lookup of several names.
//!
//! All names are read from one state of the registry. As in a batch, each has its own result, with
//! the HTTP status that it would have had as a single request. For example:
//!
//! ```text
//! {"names": ["x", "y"]}
//!
//! {"results": [{"status": 200, "entry": {...}}, {"status": 404, "code": "not_found", ...}],
//!  "revision": "7"}
//! ```
//!
//! A client reads the results with [`split_results`](super::batch::split_results).

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::body::{EntryBody, ProblemBody};
use super::json::NumberText;

/// Maximum number of names in one lookup.
pub const LOOKUP_LEN_MAX: usize = 1_000;

/// The request to look up several names.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct LookupBody<'a> {
    /// 1 to 1,000 names, which may repeat.
    #[serde(borrow)]
    #[cfg_attr(
        feature = "openapi",
        schema(value_type = Vec<String>, min_items = 1, max_items = 1_000)
    )]
    pub names: Vec<Cow<'a, str>>,
}

/// The results of a lookup of several names.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LookupResultsBody<'a> {
    /// One result for each name, in request order. Once the metadata in the results reaches 1 MiB,
    /// the further names get `too_large`, and need another request.
    pub results: Vec<LookupResultBody<'a>>,
    /// The revision at which all names were read.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub revision: NumberText<'a>,
}

/// The result for one name. With status 200 it contains `entry`. Otherwise it is a problem object.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(untagged)]
#[allow(clippy::large_enum_variant, reason = "a body lives only while it is written or parsed")]
pub enum LookupResultBody<'a> {
    /// The name has an owner.
    Found(FoundBody<'a>),
    /// The name is free, forbidden or malformed, or did not fit into the response.
    Rejected(ProblemBody<'a>),
}

/// The result for a name that has an owner.
#[derive(Debug, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FoundBody<'a> {
    /// The HTTP status that a single request would return: 200.
    pub status: u16,
    /// The name and its owner.
    pub entry: EntryBody<'a>,
}
