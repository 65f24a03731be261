//! The JSON bodies of a *shared stream*, which carries the events of many watches (protocol M4).
//!
//! A client adds watches under numbers of its choice. In the stream, the event `watches` says to
//! which of them the following events belong:
//!
//! ```text
//! {"add": [{"watch": 1, "after": "41-00000abc", "names": ["x"]}, ...]}
//!
//! event: watches
//! data: {"watches":[1,7]}
//!
//! event: change
//! ...
//! ```

use serde::{Deserialize, Serialize};

/// Maximum number of watches that one request adds.
pub const ADDED_WATCHES_MAX: usize = 64;

/// The request to change the watches of a shared stream.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct StreamChangeBody {
    /// Up to 64 watches to add.
    #[cfg_attr(feature = "openapi", schema(max_items = 64))]
    pub add: Vec<AddedWatchBody>,
    /// The numbers of the watches to end. An unknown number is ignored.
    pub remove: Vec<u64>,
}

/// A watch of a shared stream. It selects entries as a single watch does.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AddedWatchBody {
    /// A number that no other watch of this stream has.
    pub watch: u64,
    /// The position after which the watch begins.
    pub after: String,
    /// The names to watch.
    #[serde(default)]
    pub names: Vec<String>,
    /// The prefixes of the names to watch.
    #[serde(default)]
    pub name_prefixes: Vec<String>,
    /// The groups to watch.
    #[serde(default)]
    pub groups: Vec<String>,
    /// The prefixes of the groups to watch.
    #[serde(default)]
    pub group_prefixes: Vec<String>,
    /// `cp`: with true, the watch includes hidden members.
    #[serde(default)]
    pub hidden: bool,
}

/// Some of the watches of a shared stream.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WatchNumbersBody {
    /// Their numbers.
    pub watches: Vec<u64>,
}

impl WatchNumbersBody {
    /// The `event:` field of the event that names the receivers of the following events.
    pub const RECEIVERS: &str = "watches";
    /// The `event:` field of the event that names watches which get no further events.
    pub const ENDED: &str = "ended";
}
