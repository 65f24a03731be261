//! Limits the large `cp` commands and keep-alives that one tenant has in progress (protocol M7).
//!
//! Most of their work happens in the leader's queues, where it is served in order of arrival and
//! takes no turns. A tenant's excess therefore has to wait here, where it delays nobody else.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::tenant::Tenant;

/// The quantities that are limited. They are separate, so that keep-alives never wait for batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WindowKind {
    BatchBytes,
    KeepAliveIds,
}

impl WindowKind {
    fn size(self) -> usize {
        match self {
            // The windows at three servers leave room in the leader's backlog (protocol C17).
            Self::BatchBytes => 512 * 1024,
            // One keep-alive round is under way while the next one is collected.
            Self::KeepAliveIds => 20_000,
        }
    }
}

/// The windows that are in use.
#[derive(Default)]
pub struct TenantWindows(Mutex<BTreeMap<(WindowKind, Tenant), Weak<Semaphore>>>);

impl TenantWindows {
    pub async fn reserve(
        &self,
        kind: WindowKind,
        tenant: Tenant,
        amount: usize,
    ) -> OwnedSemaphorePermit {
        // Any two requests fit, so that one can be parsed while the other is replicated.
        let amount = amount.min(kind.size() / 2) as u32;
        let reserving = self.window(kind, tenant).acquire_many_owned(amount);
        reserving.await.expect("the semaphore is never closed")
    }

    fn window(&self, kind: WindowKind, tenant: Tenant) -> Arc<Semaphore> {
        let mut windows = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (kind, tenant);
        if let Some(window) = windows.get(&key).and_then(Weak::upgrade) {
            return window;
        }

        windows.retain(|_, window| window.strong_count() > 0);
        let window = Arc::new(Semaphore::new(kind.size()));
        windows.insert(key, Arc::downgrade(&window));
        window
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_full_window_delays_neither_other_credentials_nor_keep_alives() {
        let windows = TenantWindows::default();
        let reserve = |kind, name: &str| {
            windows.reserve(kind, Tenant::Credential(name.parse().unwrap()), 1 << 20).now_or_never()
        };
        let first = reserve(WindowKind::BatchBytes, "greedy").unwrap();
        let _second = reserve(WindowKind::BatchBytes, "greedy").unwrap();
        assert!(reserve(WindowKind::BatchBytes, "greedy").is_none());
        assert!(reserve(WindowKind::BatchBytes, "honest").is_some());
        assert!(reserve(WindowKind::KeepAliveIds, "greedy").is_some());

        drop(first);
        assert!(reserve(WindowKind::BatchBytes, "greedy").is_some());
    }
}
