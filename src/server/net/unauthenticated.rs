//! Connections to the peer port that have not yet authenticated as a node (protocol M5).

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_api::connection_table::{ConnectionId, ConnectionTable, Turnover, source_of};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

/// The weight of every connection in the table, so that a source weighs its number of connections.
const WEIGHT: usize = 1;

/// A bounded set of connections. When it is full, it evicts the oldest connection of the source
/// that has the most. If it rejected new connections instead, anybody could keep a restarted node
/// out of its cluster.
///
/// - Every connection in the table holds a permit. Eviction removes it from the table immediately,
///   but the permit returns only when its task has ended, so the limit also counts connections that
///   are still closing.
pub(super) struct UnauthenticatedConnections {
    table: Mutex<ConnectionTable<IpAddr, Arc<Notify>>>,
    permits: Arc<Semaphore>,
    created_at: Instant,
}

/// The slot of one connection in the [`UnauthenticatedConnections`].
pub(super) struct UnauthenticatedSlot {
    connections: Arc<UnauthenticatedConnections>,
    id: ConnectionId,
    /// Notified when the connection is evicted.
    pub evicted: Arc<Notify>,
    _permit: OwnedSemaphorePermit,
}

/// The outcome of an attempt to free a slot.
enum Eviction {
    /// A connection was evicted. Its permit is released when its task ends.
    Done,
    /// A permit is free, or soon will be.
    NotNeeded,
    /// The connection to evict is still in its grace period.
    TooEarly { grace_left: Duration },
}

impl UnauthenticatedConnections {
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self {
            table: Mutex::default(),
            permits: Arc::new(Semaphore::new(max)),
            created_at: Instant::now(),
        })
    }

    /// Gives a new connection a slot, and evicts another connection for it if necessary.
    pub async fn add(self: &Arc<Self>, from: IpAddr) -> UnauthenticatedSlot {
        let permit = self.acquire_permit().await;

        let evicted = Arc::new(Notify::new());
        let id = self.lock_table().insert(source_of(from), WEIGHT, self.now_ms(), evicted.clone());
        UnauthenticatedSlot { connections: self.clone(), id, evicted, _permit: permit }
    }

    /// Waits for a permit. One is released whenever a connection authenticates, closes, or has been
    /// evicted.
    async fn acquire_permit(&self) -> OwnedSemaphorePermit {
        loop {
            let retry_after = match self.evict_if_full() {
                Eviction::Done | Eviction::NotNeeded => Duration::MAX,
                Eviction::TooEarly { grace_left } => grace_left,
            };

            let acquiring = self.permits.clone().acquire_owned();
            if let Ok(Ok(permit)) = timeout(retry_after, acquiring).await {
                return permit;
            }
        }
    }

    /// Evicts one connection if no permit is free.
    fn evict_if_full(&self) -> Eviction {
        if self.permits.available_permits() > 0 {
            return Eviction::NotNeeded;
        }

        let mut table = self.lock_table();
        match table.turnover(self.now_ms()) {
            Some(Turnover::Evict(victim)) => {
                if let Some(evicted) = table.remove(victim) {
                    evicted.notify_one();
                }
                Eviction::Done
            }
            Some(Turnover::WaitMs(ms)) => {
                Eviction::TooEarly { grace_left: Duration::from_millis(ms) }
            }
            // The table is empty, so all permits belong to connections that are already closing.
            None => Eviction::NotNeeded,
        }
    }

    fn now_ms(&self) -> u64 {
        self.created_at.elapsed().as_millis() as u64
    }

    fn lock_table(&self) -> MutexGuard<'_, ConnectionTable<IpAddr, Arc<Notify>>> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for UnauthenticatedSlot {
    fn drop(&mut self) {
        self.connections.lock_table().remove(self.id);
    }
}
