//! A copy of some entries, which a background task keeps up to date.
//!
//! The task follows a [`Watch`], and publishes an immutable snapshot of its entries after each
//! batch of changes. Readers get the newest snapshot, so a slow reader never delays the watch.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use quorate_api::{Entry, Filter};
use tokio::sync::watch;

use super::watch::{Watch, WatchError, WatchUpdate};
use crate::client::Client;
use crate::error::Error;

/// The entries, or why the watch has ended. `None` until the first state has arrived.
type CopyState = Option<Result<Arc<[Entry]>, Error>>;

/// A watched copy of some names and groups, which can be read without a request.
///
/// The copy may lag behind the registry, and keeps its last state during an outage, which it logs
/// as a warning. Clones share one watch, which ends when the last clone is dropped.
#[derive(Clone, Debug)]
#[must_use = "dropping a copy ends its watch"]
pub struct LocalCopy {
    state: watch::Receiver<CopyState>,
    /// True only while the watch is current and all of its changes have been published.
    is_current: Arc<AtomicBool>,
}

impl Client {
    /// Starts to keep a copy of the entries that a filter selects.
    ///
    /// # Panics
    ///
    /// Panics outside a tokio runtime.
    pub fn local_copy(&self, filter: Filter) -> LocalCopy {
        self.holders_copy(filter, Duration::ZERO)
    }

    /// Starts the copy that a holder relies on. Like the holder's lease, it survives rejections for
    /// up to `ttl` (protocol H9).
    pub(crate) fn holders_copy(&self, filter: Filter, ttl: Duration) -> LocalCopy {
        let (sender, receiver) = watch::channel(None);
        let watch = self.watch(filter).with_state().with_grace(ttl);
        let is_current = Arc::new(AtomicBool::new(false));
        let copy = LocalCopy { state: receiver, is_current: is_current.clone() };

        tokio::spawn(async move {
            tokio::select! {
                // The last clone of the copy was dropped.
                () = sender.closed() => {}
                error = follow(watch, &sender, &is_current) => {
                    sender.send_replace(Some(Err(error)));
                }
            }
        });
        copy
    }
}

impl LocalCopy {
    /// Returns the names and then the members, in byte order. Returns `None` before the first state
    /// has arrived.
    ///
    /// # Errors
    ///
    /// Fails if a server has rejected the watch.
    pub fn entries(&self) -> Result<Option<Arc<[Entry]>>, Error> {
        self.state.borrow().clone().transpose()
    }

    /// Returns false while the copy is loading, is more than 4 s behind, or has no server that is
    /// sure (`ap`) or reaches a majority (`cp`).
    pub fn is_current(&self) -> bool {
        self.is_current.load(Ordering::Acquire)
    }

    /// Waits for the first state, or for a change since the last call, and returns the newest
    /// entries. Intermediate states are skipped. This method is cancel safe.
    ///
    /// # Errors
    ///
    /// Fails if a server has rejected the watch, for example for lack of permission.
    pub async fn changed(&mut self) -> Result<Arc<[Entry]>, Error> {
        let has_ended = self.state.changed().await.is_err();
        let state = self.state.borrow_and_update().clone();
        match state {
            Some(Err(error)) => Err(error),
            Some(Ok(entries)) if !has_ended => Ok(entries),
            // The runtime is shutting down.
            _ => std::future::pending().await,
        }
    }
}

/// Publishes the entries after each batch of changes. Returns when a server rejects the watch.
async fn follow(
    mut watch: Watch,
    sender: &watch::Sender<CopyState>,
    is_current: &AtomicBool,
) -> Error {
    let mut needs_publishing = false;
    loop {
        // Apply all changes that have arrived before publishing, so that a burst costs one copy.
        let next = watch.next_with_warnings();
        let update = if needs_publishing { next.now_or_never() } else { Some(next.await) };

        // Readers learn immediately that the copy is stale.
        if !watch.is_current() {
            is_current.store(false, Ordering::Release);
        }

        match update {
            // No further update is ready, so the batch is complete.
            None => {
                sender.send_replace(Some(Ok(watch.entries().cloned().collect())));
                needs_publishing = false;
            }
            // Only the first state is news. The differences of later ones arrive as changes.
            Some(Ok(WatchUpdate::Synced)) => needs_publishing |= sender.borrow().is_none(),
            Some(Ok(WatchUpdate::Change(_))) => needs_publishing = true,
            Some(Ok(_)) => {}
            Some(Err(WatchError::Rejected(causes))) => return Error::NoResponse(causes),
            Some(Err(WatchError::Compacted { .. })) => {
                unreachable!("the watch has asked for no position")
            }
        }

        // The copy becomes current only after the watch's entries have been published.
        if !needs_publishing {
            is_current.store(watch.is_current(), Ordering::Release);
        }
    }
}
