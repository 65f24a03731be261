//! Limits the connections to the peer port that have not yet authenticated as a node (protocol M5).
//!
//! Anybody can open such connections, and each takes a file descriptor. If a node rejected new
//! connections at the limit, an attacker could fill it with idle ones, and keep a restarted node
//! out of its cluster. A new connection therefore evicts an old one, normally the oldest from the
//! IP address that has the most. Every connection is safe from eviction for a grace period of 100
//! ms, in which a real node can authenticate.
//!
//! For example, an attacker holds all 256 slots when a real node connects. The attacker's oldest
//! connection is closed, and the node takes its slot. The node frees the slot as soon as it has
//! authenticated.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_process::connection_table::{ConnectionId, ConnectionTable, Turnover, source_of};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

/// The weight of every connection in the table, so that a source weighs its number of connections.
const WEIGHT: usize = 1;

/// The connections that have not authenticated yet.
pub(super) struct UnauthenticatedConnections {
    /// The connections by source address, each with the signal that evicts it. The table chooses
    /// which connection to evict.
    table: Mutex<ConnectionTable<IpAddr, Arc<Notify>>>,
    /// One permit for each slot. An evicted connection leaves the table immediately, but keeps its
    /// permit until its task has ended, so the limit also counts connections that are closing.
    permits: Arc<Semaphore>,
    /// The origin of the times in the table.
    created_at: Instant,
}

/// The slot of one connection. Dropping it frees the slot.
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
        let id = self.table.lock().insert(source_of(from), WEIGHT, self.now_ms(), evicted.clone());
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

        let mut table = self.table.lock();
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
}

impl Drop for UnauthenticatedSlot {
    fn drop(&mut self) {
        self.connections.table.lock().remove(self.id);
    }
}
