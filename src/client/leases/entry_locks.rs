//! Lets only one request at a time change an entry of a lease. Otherwise a repair in the background
//! could overtake a newer write of the owner, and undo it.

use std::collections::BTreeSet;

use quorate_api::Holder;
use tokio::sync::watch;

/// The entries that have a request in flight.
#[derive(Debug, Default)]
pub(crate) struct EntryLocks(watch::Sender<BTreeSet<Holder>>);

/// The right to change one entry.
pub(crate) struct EntryGuard<'a> {
    locks: &'a EntryLocks,
    holder: &'a Holder,
}

impl EntryLocks {
    pub fn try_lock<'a>(&'a self, holder: &'a Holder) -> Option<EntryGuard<'a>> {
        let was_free = self.0.send_if_modified(|locked| locked.insert(holder.clone()));
        was_free.then(|| EntryGuard { locks: self, holder })
    }

    pub async fn lock<'a>(&'a self, holder: &'a Holder) -> EntryGuard<'a> {
        loop {
            if let Some(guard) = self.try_lock(holder) {
                return guard;
            }
            let _ = self.0.subscribe().wait_for(|locked| !locked.contains(holder)).await;
        }
    }
}

impl Drop for EntryGuard<'_> {
    fn drop(&mut self) {
        self.locks.0.send_if_modified(|locked| locked.remove(self.holder));
    }
}
