//! The timeouts by which a node judges its peers and its disk.

use std::time::Duration;

/// The time after which a disk that has not finished a write counts as hanging.
pub const DISK_TIMEOUT: Duration = Duration::from_secs(5);

/// The heartbeat interval and the election timeouts. A wider `election_min..election_max` makes
/// split votes rarer. Shorter timeouts speed up failover, but more often replace a leader that is
/// merely slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The time between two heartbeats of a leader.
    pub heartbeat: Duration,
    /// The base of the random wait before a campaign, and the longest suspicion timeout.
    pub election_min: Duration,
    /// The silence after which a node stops relying on a leader, or a leader on a follower.
    pub election_max: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        let ms = Duration::from_millis;
        Self { heartbeat: ms(100), election_min: ms(400), election_max: ms(800) }
    }
}

impl Timing {
    /// Returns the maximum time allowed for an election. It is at least [`DISK_TIMEOUT`], because a
    /// voter responds only once its vote is on disk.
    pub fn election_limit(&self) -> Duration {
        DISK_TIMEOUT.max(self.election_max * 2)
    }
}
