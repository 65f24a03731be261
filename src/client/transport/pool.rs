//! The idle connections to one server.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::connection::Connection;

/// A pool of connections. The most recently used one is reused first, so that the surplus from a
/// burst expires. An expired connection is closed, because it counts against the server's limit.
#[derive(Debug, Default)]
pub(crate) struct ConnectionPool(Mutex<IdleConnections>);

#[derive(Debug, Default)]
struct IdleConnections {
    /// The least recently used connection is first.
    connections: VecDeque<Connection>,
    /// The task that closes expired connections. It ends with the pool, or when it finds it empty.
    reaper: JoinSet<()>,
}

impl ConnectionPool {
    pub fn take(&self) -> Option<Connection> {
        self.lock().connections.pop_back()
    }

    pub fn put(self: &Arc<Self>, connection: Connection) {
        let mut idle = self.lock();
        if idle.reaper.is_empty() {
            idle.reaper.spawn(reap(Arc::downgrade(self), Some(connection.expiry())));
        }
        idle.connections.push_back(connection);
    }

    pub fn has_fresh(&self) -> bool {
        self.lock().connections.back().is_some_and(Connection::is_fresh)
    }

    pub fn clear(&self) {
        self.lock().connections.clear();
    }

    /// Closes the expired connections, and returns when the next one expires.
    fn close_expired(&self) -> Option<Instant> {
        let mut idle = self.lock();
        idle.connections.retain(Connection::is_fresh);
        if idle.connections.is_empty() {
            idle.reaper.detach_all();
        }
        idle.connections.front().map(Connection::expiry)
    }

    fn lock(&self) -> MutexGuard<'_, IdleConnections> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn reap(pool: Weak<ConnectionPool>, mut next: Option<Instant>) {
    while let Some(expiry) = next {
        sleep_until(expiry).await;
        next = pool.upgrade().and_then(|pool| pool.close_expired());
    }
}
