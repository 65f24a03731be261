//! Lets only one request at a time change an entry of a lease. Otherwise a repair in the background
//! could overtake a newer write of the application, and undo it.

use std::collections::BTreeSet;

use quorate_api::Holder;
use tokio::sync::watch;

/// One lock for each entry of a lease.
#[derive(Debug, Default)]
pub(super) struct EntryLocks {
    /// The entries that have a request in flight. The channel wakes the tasks that wait for one.
    locked: watch::Sender<BTreeSet<Holder>>,
}

/// The right to change one entry. Dropping the guard unlocks the entry.
pub(super) struct EntryGuard<'a> {
    locks: &'a EntryLocks,
    holder: &'a Holder,
}

impl EntryLocks {
    /// Waits until an entry is unlocked, and locks it. Waiters are not served in order.
    pub async fn lock<'a>(&'a self, holder: &'a Holder) -> EntryGuard<'a> {
        loop {
            if let Some(guard) = self.try_lock(holder) {
                return guard;
            }
            // All waiters wake up together, so another one may get the lock first.
            let _ = self.locked.subscribe().wait_for(|locked| !locked.contains(holder)).await;
        }
    }

    /// Locks an entry, unless it is locked already.
    pub fn try_lock<'a>(&'a self, holder: &'a Holder) -> Option<EntryGuard<'a>> {
        let was_free = self.locked.send_if_modified(|locked| locked.insert(holder.clone()));
        if was_free { Some(EntryGuard { locks: self, holder }) } else { None }
    }
}

impl Drop for EntryGuard<'_> {
    fn drop(&mut self) {
        let was_locked = self.locks.locked.send_if_modified(|locked| locked.remove(self.holder));
        debug_assert!(was_locked, "{:?} had two guards", self.holder);
    }
}
