//! A copy of some entries, which a background task keeps up to date.
//!
//! The task follows a [`Watch`], and publishes an immutable snapshot of its entries after each
//! batch of changes. Readers get the newest snapshot, so a slow reader never delays the watch.
//!
//! Events omit large metadata, so the task looks that up before it publishes (protocol C25).

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use quorate_api::{Entry, Filter, Holder, Meta, Name, Revision};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::watch::{Watch, WatchError, WatchUpdate};
use crate::client::Client;
use crate::error::Error;

/// The time for which a copy survives rejections if its client has no lease.
const GRACE: Duration = Duration::from_secs(10);
/// The time after which a failed lookup of large metadata is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The time after which a copy that waits for large metadata is no longer current.
const FETCH_TIME_MAX: Duration = Duration::from_secs(2);
/// The number of versions in a row that a copy withholds because their metadata is missing. Usually
/// it has changed again, and the next version is on its way.
const WITHHELD_MAX: u32 = 2;

/// The entries, or why the watch has ended. `None` until the first state has arrived.
type CopyState = Option<Result<Arc<[Entry]>, Error>>;

/// A watched copy of some names and groups, which can be read without a request.
///
/// The copy may lag behind the registry, but in `cp` it always shows one revision, and never a part
/// of a transaction. During an outage it keeps its last state, logs a warning, and is not
/// [current](Self::is_current). If the servers begin to reject it, it keeps trying for 10 s, and
/// for as long as its client has a lease.
///
/// Clones share one watch, which ends when the last clone is dropped.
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
        self.copy_of(self.watch(filter).with_grace(GRACE).outlasting_leases())
    }

    /// Starts the copy that a holder relies on. Like the holder's lease, it survives rejections for
    /// up to `ttl` (protocol H9).
    pub(crate) fn holders_copy(&self, filter: Filter, ttl: Duration) -> LocalCopy {
        self.copy_of(self.watch(filter).with_grace(ttl))
    }

    fn copy_of(&self, watch: Watch) -> LocalCopy {
        let (sender, receiver) = watch::channel(None);
        let large = LargeMetas { client: self.clone(), known: BTreeMap::new() };
        let is_current = Arc::new(AtomicBool::new(false));
        let copy = LocalCopy { state: receiver, is_current: is_current.clone() };

        tokio::spawn(async move {
            tokio::select! {
                // The last clone of the copy was dropped.
                () = sender.closed() => {}
                error = follow(watch.with_state(), large, &sender, &is_current) => {
                    sender.send_replace(Some(Err(error)));
                }
            }
        });
        copy
    }
}

impl LocalCopy {
    /// Returns the names and then the members, in byte order. Returns `None` before the first state
    /// has arrived. Large metadata that could not be looked up stays [omitted](Meta::is_omitted).
    ///
    /// # Errors
    ///
    /// Fails if a server has rejected the watch.
    pub fn entries(&self) -> Result<Option<Arc<[Entry]>>, Error> {
        self.state.borrow().clone().transpose()
    }

    /// Returns false while the copy is loading, is more than 4 s behind, lacks large metadata, or
    /// has no server that is sure (`ap`) or reaches a majority (`cp`).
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
    mut large: LargeMetas,
    sender: &watch::Sender<CopyState>,
    is_current: &AtomicBool,
) -> Error {
    let mut needs_publishing = false;
    // The number of times in a row that large metadata was missing.
    let mut misses = 0;
    loop {
        // Apply all changes that have arrived before publishing, so that a burst costs one copy.
        let next = watch.next_with_warnings();
        let update = match (needs_publishing, misses) {
            (true, _) => next.now_or_never(),
            (false, 0) => Some(next.await),
            (false, _) => timeout(RETRY_PAUSE, next).await.ok(),
        };

        // Readers learn immediately that the copy is stale.
        if !watch.is_current() {
            is_current.store(false, Ordering::Release);
        }

        match update {
            // No further update is ready, so the batch is complete.
            None => {
                let mut entries = Vec::from_iter(watch.entries().cloned());
                let is_complete = tokio::select! {
                    biased;
                    is_complete = large.fill(&mut entries) => is_complete,
                    never = expire(is_current) => match never {},
                };
                misses = if is_complete { 0 } else { misses + 1 };

                let is_news =
                    |shown: &CopyState| !matches!(shown, Some(Ok(it)) if **it == *entries);
                if is_complete || (misses > WITHHELD_MAX && is_news(&sender.borrow())) {
                    sender.send_replace(Some(Ok(entries.into())));
                }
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
        if misses > WITHHELD_MAX {
            is_current.store(false, Ordering::Release);
        } else if !needs_publishing && misses == 0 {
            is_current.store(watch.is_current(), Ordering::Release);
        }
    }
}

/// Marks the copy as not current after [`FETCH_TIME_MAX`], and never returns.
async fn expire(is_current: &AtomicBool) -> Infallible {
    sleep(FETCH_TIME_MAX).await;
    is_current.store(false, Ordering::Release);
    std::future::pending().await
}

/// The large metadata of the copy's names, each with the revision of its entry.
struct LargeMetas {
    client: Client,
    known: BTreeMap<Name, (Revision, Meta)>,
}

impl LargeMetas {
    /// Replaces the omitted metadata of these entries. Returns false if some of it stays omitted.
    async fn fill(&mut self, entries: &mut [Entry]) -> bool {
        if self.client.options().large_meta == Some(false) {
            return true;
        }

        let mut earlier = std::mem::take(&mut self.known);
        let mut is_complete = true;
        let mut has_failed = false;
        for entry in entries.iter_mut().filter(|entry| entry.meta.is_omitted()) {
            let Holder::Owner(name, _) = &entry.holder else { continue };
            let is_of_entry = |(revision, _): &(Revision, Meta)| *revision == entry.revision;

            // After a failure, each further lookup would probably wait for its timeout too.
            let mut found = earlier.remove(name).filter(is_of_entry);
            if found.is_none() && !has_failed {
                let looked_up = self.client.whereis(name).await;
                has_failed = looked_up.is_err();
                found = looked_up.ok().flatten().map(|it| (it.revision, it.meta));
            }

            // The metadata of a later revision would not belong to the other entries.
            match found.filter(is_of_entry) {
                Some((revision, meta)) => {
                    self.known.insert(name.clone(), (revision, meta.clone()));
                    entry.meta = meta;
                }
                None => is_complete = false,
            }
        }
        is_complete
    }
}
