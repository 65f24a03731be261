//! Connections to the peer port that have not yet authenticated as a node (protocol M5).

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_api::connection_table::{ConnectionId, ConnectionTable, Turnover, source_of};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

/// A bounded set of connections. When it is full, it evicts the oldest connection of the source
/// that has the most. If it rejected new connections instead, anybody could keep a restarted node
/// out of its cluster.
///
/// - Every connection in the table holds a permit. Eviction removes it from the table immediately,
///   but the permit returns only when its task has ended, so the limit also counts connections that
///   are still closing.
pub(super) struct UnprovenConnections {
    table: Mutex<ConnectionTable<IpAddr, Arc<Notify>>>,
    permits: Arc<Semaphore>,
    epoch: Instant,
}

/// The slot of one connection in the [`UnprovenConnections`].
pub(super) struct UnprovenPlace {
    all: Arc<UnprovenConnections>,
    id: ConnectionId,
    /// Notified when the connection is evicted.
    pub evicted: Arc<Notify>,
    _permit: OwnedSemaphorePermit,
}

impl UnprovenConnections {
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self {
            table: Mutex::default(),
            permits: Arc::new(Semaphore::new(max)),
            epoch: Instant::now(),
        })
    }

    /// Adds a new connection. Waits briefly if the set is full and no connection can be evicted
    /// yet.
    pub async fn add(self: &Arc<Self>, from: IpAddr) -> UnprovenPlace {
        let permit = loop {
            // A permit returns when a connection authenticates, closes or has been evicted. If none
            // is old enough to evict, try again when one is.
            let wait = self.make_room().unwrap_or(Duration::MAX);
            if let Ok(Ok(permit)) = timeout(wait, self.permits.clone().acquire_owned()).await {
                break permit;
            }
        };

        let evicted = Arc::new(Notify::new());
        let id = self.table().insert(source_of(from), 1, self.now_ms(), evicted.clone());
        UnprovenPlace { all: self.clone(), id, evicted, _permit: permit }
    }

    /// Evicts a connection if the set is full. Returns the time to wait if none can be evicted yet.
    fn make_room(&self) -> Option<Duration> {
        if self.permits.available_permits() > 0 {
            return None;
        }

        let mut table = self.table();
        match table.turnover(self.now_ms())? {
            Turnover::Evict(victim) => {
                if let Some(evicted) = table.remove(victim) {
                    evicted.notify_one();
                }
                None
            }
            Turnover::WaitMs(ms) => Some(Duration::from_millis(ms)),
        }
    }

    fn now_ms(&self) -> u64 {
        self.epoch.elapsed().as_millis() as u64
    }

    fn table(&self) -> MutexGuard<'_, ConnectionTable<IpAddr, Arc<Notify>>> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for UnprovenPlace {
    fn drop(&mut self) {
        self.all.table().remove(self.id);
    }
}
