//! The last lock that a program has taken through this agent (protocol G1).
//!
//! The holder of a lock expects the catalog to show what earlier holders have registered, because
//! Consul reads it at the leader. For example, a RabbitMQ broker that finds no other broker forms a
//! cluster of its own.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The time after which a current copy has the changes before a lock. Its revision alone may not
/// show that, because a watch skips the keys that it does not cover.
const CATCH_UP_TIME: Duration = Duration::from_secs(10);

/// The `cp` revision of the lock, and the time at which it was taken.
#[derive(Debug, Default)]
pub(super) struct RecentLock(Mutex<Option<(u64, Instant)>>);

impl RecentLock {
    pub fn record(&self, revision: u64) {
        let mut last = self.0.lock();
        // The responses for two locks may arrive in the wrong order.
        *last = Some((revision.max(recent_revision(*last)), Instant::now()));
    }

    /// Returns whether a copy at this revision may lack changes that preceded the lock.
    pub fn is_after(&self, revision: u64) -> bool {
        recent_revision(*self.0.lock()) > revision
    }
}

fn recent_revision(lock: Option<(u64, Instant)>) -> u64 {
    match lock {
        Some((revision, taken_at)) if taken_at.elapsed() < CATCH_UP_TIME => revision,
        Some(_) | None => 0,
    }
}
