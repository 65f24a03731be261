//! Credentials, keys and certificates that an operator may replace while they are in use.

use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};
use tokio::sync::Notify;

/// A value that a server currently trusts, such as its set of access tokens.
///
/// A connection or a stream is authenticated only when it opens. If an operator then removes a
/// leaked access token, a watch that was opened with it would go on forever. To prevent that, the
/// watch also waits for [`Trusted::withdrawn`], with a function that checks its token against each
/// new value, and ends when that wait returns.
pub struct Trusted<T> {
    current: ArcSwap<T>,
    replaced: Notify,
}

impl<T> Trusted<T> {
    pub fn new(value: T) -> Arc<Self> {
        Arc::new(Self { current: ArcSwap::from_pointee(value), replaced: Notify::new() })
    }

    /// Returns the current value. It never waits for a replacement.
    pub fn load(&self) -> Guard<Arc<T>> {
        self.current.load()
    }

    /// Replaces the value, and makes all callers of [`Trusted::withdrawn`] check the new one.
    pub fn replace(&self, value: T) {
        self.current.store(Arc::new(value));
        self.replaced.notify_waiters();
    }

    /// Waits until the value is no longer `seen`.
    pub async fn replaced(&self, seen: &T) {
        self.withdrawn(|current| std::ptr::eq(current, seen)).await;
    }

    /// Waits until `accepts` returns false for the current value.
    pub async fn withdrawn(&self, accepts: impl Fn(&T) -> bool) {
        loop {
            // Subscribe before the check, so that a replacement during the check is not missed.
            let replaced = self.replaced.notified();
            if !accepts(&self.load()) {
                return;
            }
            replaced.await;
        }
    }
}
