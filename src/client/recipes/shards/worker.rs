//! The state that a running worker shares with its claims.

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, watch};

use super::Shards;
use super::readiness::HandlerHistory;
use super::shares::PoolView;
use crate::recipes::random;

/// The maximum number of concurrent claims and releases. Each of them needs a connection.
const REQUESTS_MAX: usize = 16;

/// One run of a worker. Its member id is new, because a crashed predecessor may still be listed.
pub(super) struct PoolWorker<'a> {
    pub pool: &'a Shards,
    /// The worker's id in the group of workers, which is also the owner of its shards.
    pub member: String,
    /// The latest conclusions from the watch of the pool.
    pub view: watch::Sender<PoolView>,
    /// The permits for claiming or releasing a shard.
    pub requests: Semaphore,
    history: Mutex<HandlerHistory>,
}

impl<'a> PoolWorker<'a> {
    pub fn new(pool: &'a Shards) -> Self {
        Self {
            pool,
            member: format!("{}/{:016x}", pool.worker, random(&pool.client)),
            view: watch::Sender::default(),
            requests: Semaphore::new(REQUESTS_MAX),
            history: Mutex::default(),
        }
    }

    pub fn history(&self) -> MutexGuard<'_, HandlerHistory> {
        self.history.lock()
    }
}
