//! Limits the commands, large keep-alives and relayed requests that one tenant has in progress
//! (protocol M7).
//!
//! The leader's queues, and the operations that `ap` sends to a peer, are served in order of
//! arrival, without regard to tenants. One tenant's flood would delay everybody there, so its
//! excess has to wait here first.
//!
//! As in TCP, a *window* is the amount that may be in flight. A request takes room in its tenant's
//! window, and gives the room back when its work is done. For example, 32 commands of 16 KiB fill a
//! window of 512 KiB. The tenant's next large command waits for one of them, while its small
//! commands and the commands of other tenants use other windows.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_api::NodeId;
use quorate_table::SMALL_COMMAND_BYTES;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use super::tenant::Tenant;

/// Room in a window, which is released when this is dropped.
pub type WindowPermit = OwnedSemaphorePermit;

/// The windows of a tenant. They are separate, so that its locks never wait for its own bulk load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WindowKind {
    /// The `cp` commands of at most [`SMALL_COMMAND_BYTES`].
    SmallCommandBytes,
    /// All other `cp` commands.
    LargeCommandBytes,
    /// The large writes of `ap` that peers have not confirmed yet. They have their own window,
    /// because `ap` must stay available while `cp` cannot commit.
    UnreplicatedBytes,
    /// The lease ids of large keep-alives.
    KeepAliveIds,
    /// The requests that are relayed to one member (protocol T14).
    RelayedBytes { to: NodeId },
}

impl WindowKind {
    /// Returns the window for a command of this size.
    pub fn of_command(bytes: usize) -> Self {
        if bytes > SMALL_COMMAND_BYTES { Self::LargeCommandBytes } else { Self::SmallCommandBytes }
    }

    /// Returns the size of the window, in bytes or in lease ids.
    fn size(self) -> usize {
        match self {
            // The small windows at three servers fit into the leader's backlog (protocol C17).
            Self::SmallCommandBytes | Self::LargeCommandBytes | Self::UnreplicatedBytes => {
                512 * 1024
            }
            // Enough for the ids that are being renewed, and for those that are collected
            // meanwhile.
            Self::KeepAliveIds => 20_000,
            Self::RelayedBytes { .. } => 128 * 1024,
        }
    }

    /// Returns the most room that one request takes, however large it is.
    fn charge_max(self) -> usize {
        match self {
            // One huge batch takes the whole window. Every server sends its writes to all peers, so
            // on a slow link, two such batches would delay confirmations until the sender times out
            // and repeats them.
            Self::UnreplicatedBytes => self.size(),

            // Any two requests fit, so that one can be parsed while the other is replicated.
            Self::SmallCommandBytes
            | Self::LargeCommandBytes
            | Self::KeepAliveIds
            | Self::RelayedBytes { .. } => self.size() / 2,
        }
    }
}

/// The windows that are in use.
///
/// - A window lives as long as a request holds room in it, or waits for room. A window that is
///   created again therefore forgets no usage.
/// - Each new window removes the unused ones from the map, so that many addresses cannot grow it.
#[derive(Default)]
pub struct TenantWindows(Mutex<BTreeMap<(WindowKind, Tenant), Weak<Semaphore>>>);

impl TenantWindows {
    /// Waits for room in a window, and returns `None` if a quarter of the time until the deadline
    /// has passed. A request that got its room later would probably time out after the leader has
    /// done all its work.
    pub async fn reserve(
        &self,
        kind: WindowKind,
        tenant: Tenant,
        amount: usize,
        deadline: Instant,
    ) -> Option<WindowPermit> {
        let amount = amount.min(kind.charge_max()) as u32;
        let window = self.get_or_create(kind, tenant);

        // Usually there is room, and the request needs no timer.
        if let Ok(permit) = window.clone().try_acquire_many_owned(amount) {
            return Some(permit);
        }

        // The wait is boxed, so that the future of a request that does not wait stays small.
        let wait_max = deadline.saturating_duration_since(Instant::now()) / 4;
        match Box::pin(timeout(wait_max, window.acquire_many_owned(amount))).await {
            Ok(acquired) => acquired.ok(),
            Err(_timed_out) => None,
        }
    }

    /// Returns the number of windows in which a request has room, or waits for it.
    pub fn used_len(&self) -> usize {
        let windows = self.0.lock();
        windows.values().filter(|window| window.strong_count() > 0).count()
    }

    /// Returns a tenant's window, and creates it if no request is using it.
    fn get_or_create(&self, kind: WindowKind, tenant: Tenant) -> Arc<Semaphore> {
        let mut windows = self.0.lock();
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
    use std::pin::pin;
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::WindowKind::{KeepAliveIds, LargeCommandBytes, SmallCommandBytes};
    use super::*;

    #[tokio::test]
    async fn a_full_window_delays_neither_other_tenants_nor_other_kinds() {
        let windows = TenantWindows::default();
        let reserve = |kind, name: &str| {
            let tenant = Tenant::Credential(name.parse().unwrap());
            windows.reserve(kind, tenant, 1 << 20, Instant::now())
        };
        let first = reserve(LargeCommandBytes, "greedy").await.unwrap();
        let _second = reserve(LargeCommandBytes, "greedy").await.unwrap();
        assert!(reserve(LargeCommandBytes, "greedy").await.is_none());
        assert!(reserve(LargeCommandBytes, "honest").await.is_some());
        assert!(reserve(SmallCommandBytes, "greedy").await.is_some());
        assert!(reserve(KeepAliveIds, "greedy").await.is_some());

        drop(first);
        assert!(reserve(LargeCommandBytes, "greedy").await.is_some());
    }

    #[tokio::test]
    async fn m7_a_request_waits_for_room_for_a_quarter_of_its_timeout() {
        let windows = TenantWindows::default();
        let reserve = |timeout_ms| {
            let deadline = Instant::now() + Duration::from_millis(timeout_ms);
            windows.reserve(LargeCommandBytes, Tenant::at(None), 1 << 20, deadline)
        };
        let held = [reserve(0).await.unwrap(), reserve(0).await.unwrap()];

        let began = Instant::now();
        let mut rejected = pin!(reserve(400));
        let early = rejected.as_mut().now_or_never();
        // The request's own timer is due before this one, however late both fire.
        let room = match early {
            Some(room) => room,
            None => timeout(Duration::from_millis(120), rejected).await.unwrap(),
        };
        assert!(room.is_none() && began.elapsed() >= Duration::from_millis(100));

        let mut admitted = pin!(reserve(60_000));
        assert!(admitted.as_mut().now_or_never().is_none());
        drop(held);
        assert!(admitted.await.is_some());
    }
}
