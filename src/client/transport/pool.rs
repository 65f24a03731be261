//! The idle connections to one server, which save later requests a handshake.
//!
//! The most recently used connection is reused first, so that the surplus from a burst stays idle
//! and expires. A background task, the *reaper*, closes expired connections, because they count
//! against the server's limit.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::connection::Connection;

/// A pool of connections. While it has any connection, it has exactly one reaper.
#[derive(Debug, Default)]
pub(super) struct ConnectionPool(Mutex<IdleConnections>);

#[derive(Debug, Default)]
struct IdleConnections {
    /// The connections, with the least recently used one first.
    connections: VecDeque<Connection>,
    /// The reaper's task, if there is one. Dropping the pool aborts that task.
    reaper: JoinSet<()>,
}

impl ConnectionPool {
    /// Removes the most recently used connection. The server may have closed it meanwhile.
    pub fn take(&self) -> Option<Connection> {
        self.0.lock().connections.pop_back()
    }

    /// Adds a connection, and starts the reaper if it is not running.
    pub fn put(self: &Arc<Self>, connection: Connection) {
        let mut idle = self.0.lock();
        if idle.reaper.is_empty() {
            idle.reaper.spawn(reap(Arc::downgrade(self), connection.expiry()));
        }
        idle.connections.push_back(connection);
    }

    /// Returns whether the most recently used connection has not expired yet.
    pub fn has_fresh(&self) -> bool {
        self.0.lock().connections.back().is_some_and(Connection::is_fresh)
    }

    pub fn clear(&self) {
        self.0.lock().connections.clear();
    }

    /// Closes the expired connections, and returns when the next one expires.
    fn close_expired(&self) -> Option<Instant> {
        let mut idle = self.0.lock();
        idle.connections.retain(Connection::is_fresh);

        // The reaper is about to end. Forget it under the lock, so that `put` starts a new one.
        if idle.connections.is_empty() {
            idle.reaper.detach_all();
        }
        idle.connections.front().map(Connection::expiry)
    }
}

/// Closes connections as they expire, until the pool is empty or has been dropped.
async fn reap(pool: Weak<ConnectionPool>, mut next_expiry: Instant) {
    loop {
        sleep_until(next_expiry).await;

        let Some(pool) = pool.upgrade() else { return };
        let Some(expiry) = pool.close_expired() else { return };
        next_expiry = expiry;
    }
}
