//! The options of a call.

use std::time::Duration;

use quorate_api::{Consistency, Revision};

/// How a call is made. Options that do not apply to a call or its mode have no effect.
#[derive(Clone, Debug)]
pub struct CallOptions {
    /// How long the call may take. The server gets a little less, so that its answer still arrives.
    pub timeout: Duration,
    /// How much of the timeout a new connection may take.
    pub connect_timeout: Duration,
    /// Commands in `ap`: the number of nodes that must have the change before the answer.
    pub acks: Option<usize>,
    /// Queries: the consistency, if not the mode's default.
    pub consistency: Option<Consistency>,
    /// Queries: a revision that the server must have applied.
    pub min_revision: Option<Revision>,
    /// Queries for entries in `ap`: include hidden entries.
    pub include_hidden: bool,
    /// `cp`: let the server forward the call to the leader. Otherwise a follower answers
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
