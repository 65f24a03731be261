//! Credentials, keys and certificates that an operator may replace while they are in use.

use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};
use tokio::sync::Notify;

/// A value that a server currently trusts. Whatever has relied on it, such as a connection, waits
/// for [`Trusted::withdrawn`], and then ends.
pub struct Trusted<T> {
    current: ArcSwap<T>,
    replaced: Notify,
}

impl<T> Trusted<T> {
    pub fn new(value: T) -> Arc<Self> {
        Arc::new(Self { current: ArcSwap::from_pointee(value), replaced: Notify::new() })
    }

    pub fn load(&self) -> Guard<Arc<T>> {
        self.current.load()
    }

    pub fn replace(&self, value: T) {
        self.current.store(Arc::new(value));
        self.replaced.notify_waiters();
    }

    /// Waits until the current value no longer `accepts` what has relied on it.
    pub async fn withdrawn(&self, accepts: impl Fn(&T) -> bool) {
        loop {
            // This comes first, so that a replacement during the check is noticed.
            let replaced = self.replaced.notified();
            if !accepts(&self.load()) {
                return;
            }
            replaced.await;
        }
    }
}
