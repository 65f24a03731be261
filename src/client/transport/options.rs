//! The timeout, consistency and replication settings of a request.

use std::time::Duration;

use quorate_api::{Consistency, Revision};
use tokio::time::Instant;

/// The longest timeout, about 30 years. A caller may pass `Duration::MAX` to mean "no timeout",
/// which would overflow an [`Instant`].
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(30 * 365 * 24 * 60 * 60);

/// The options of a request. Options that do not apply to the request or its mode are ignored.
#[derive(Clone, Debug)]
pub struct CallOptions {
    /// The timeout of the request. The server gets slightly less, so that its response still
    /// arrives in time.
    pub timeout: Duration,
    /// The part of the timeout that a new connection may take. By default, it may take all of it.
    pub connect_timeout: Duration,
    /// Commands in `ap`: the number of nodes that must store the change before the server responds.
    pub acks: Option<usize>,
    /// Queries: the consistency, if not the mode's default.
    pub consistency: Option<Consistency>,
    /// Queries: a revision that the server must have applied.
    pub min_revision: Option<Revision>,
    /// Queries, and watches in `cp`: include [hidden](quorate_api::Entry::hidden) entries.
    pub include_hidden: bool,
    /// `cp`: whether to write and return metadata above 16 KiB. By default, only lookups return it.
    pub large_meta: Option<bool>,
    /// Lists of names and members: omit all metadata.
    pub omits_meta: bool,
    /// Report a status 429 as [`Cause::Overloaded`](crate::Cause::Overloaded) if it has advice, for
    /// a program whose user reads the error.
    pub explains_overload: bool,
    /// `cp`: let the server forward the request to the leader. Otherwise a follower responds with
    /// [`NotLeader`](quorate_api::FailureReason::NotLeader).
    pub forward: bool,
}

impl Default for CallOptions {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(2),
            connect_timeout: Duration::MAX,
            acks: None,
            consistency: None,
            min_revision: None,
            include_hidden: false,
            large_meta: None,
            omits_meta: false,
            explains_overload: false,
            forward: true,
        }
    }
}

impl CallOptions {
    /// Returns the default options with another timeout.
    pub fn with_timeout(timeout: Duration) -> Self {
        Self { timeout, ..Self::default() }
    }
}

/// Returns the instant at which a timeout of any length expires, if it begins now.
pub(crate) fn deadline_in(timeout: Duration) -> Instant {
    Instant::now() + timeout.min(TIMEOUT_MAX)
}
