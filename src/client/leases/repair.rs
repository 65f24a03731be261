//! Makes the entries of a lease what its owner wants them to be.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use quorate_api::{Condition, Entry, Holder, LeaseId, Mode, Page, Query, QueryResult, Rejection};
use tokio::time::{sleep, timeout};

use super::entry_locks::EntryGuard;
use super::renewer::{LeaseRenewer, Purpose, lacks_lease};
use crate::error::{Cause, Error};

/// How long deleting an abandoned grant may delay notifying the owner that its name is lost.
const GIVE_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of entries that are repaired concurrently.
const REPAIRS_MAX: usize = 16;

impl LeaseRenewer {
    /// Maintains the lease and its entries until the lease is permanently lost.
    pub async fn run(self: Arc<Self>) {
        tokio::select! {
            () = self.keep_alive() => {}
            () = self.leave_unsure_servers() => {}
            () = self.repair_entries() => {}
        }
    }

    /// Repairs the entries after each keep-alive, and retries on failure. Never returns.
    pub async fn repair_entries(&self) {
        loop {
            self.repair_now.notified().await;
            while let Err(error) = self.repair().await {
                tracing::debug!(
                    lease = %self.id(),
                    %error,
                    "the entries of a lease were not repaired"
                );
                if lacks_lease(&error) {
                    self.renew_now.notify_one();
                }
                sleep(self.retry_pause()).await;
            }
        }
    }

    /// Binds the missing entries again, deletes grants that nobody uses, and restores metadata.
    async fn repair(&self) -> Result<(), Error> {
        if self.check_loss().is_some() {
            return Ok(());
        }
        let lease = self.id();
        let missing = self.bindings().missing();
        repair_each(missing, |holder| self.bind_again(holder, &lease)).await?;
        let strays = self.bindings().strays();
        repair_each(strays, |holder| async move { self.delete_strays(&holder).await.map(drop) })
            .await?;
        if self.bindings().take_meta_mismatch() {
            self.restore_meta().await?;
        }
        Ok(())
    }

    /// Locks an entry, and deletes its grants that nobody uses (protocol H12). A new registration
    /// would otherwise inherit such a grant's fencing token, and a late deletion would hit it.
    pub async fn delete_strays<'a>(&'a self, holder: &'a Holder) -> Result<EntryGuard<'a>, Error> {
        let guard = self.locks.lock(holder).await;
        loop {
            let Some(token) = self.bindings().next_stray(holder) else { return Ok(guard) };
            // In `cp`, a twin inherits the fencing token.
            if self.client.mode() == Mode::Ap || !self.has_later_twin(holder, &self.id()).await? {
                match self.end(holder, token).await {
                    Ok(_) | Err(Error::Rejected(_)) => {}
                    Err(error) => return Err(error),
                }
            }
            self.bindings().forget_stray(holder, token);
        }
    }

    /// Lists the lease's entries, and writes outdated metadata again (protocol H11).
    pub async fn restore_meta(&self) -> Result<Vec<Entry>, Error> {
        let lease = self.id();
        let query = Query::Lease { lease: lease.clone(), page: Page::default() };
        let QueryResult::Lease(status) = self.client.query_all(query).await?.value else {
            return Ok(Vec::new());
        };
        let outdated = self.bindings().compare_meta(&status.entries);
        repair_each(outdated, |entry| self.write_again(entry, &lease)).await?;
        Ok(status.entries)
    }

    /// Repeats the owner's last write. If the entry has been lost, the next keep-alive finds out.
    async fn write_again(&self, entry: Entry, lease: &LeaseId) -> Result<(), Error> {
        let _guard = self.locks.lock(&entry.holder).await;
        if self.has_later_twin(&entry.holder, lease).await? {
            return Ok(());
        }
        let Some(action) = self.bindings().action_if_held(entry.token) else { return Ok(()) };
        let action = action.with_condition(Condition::Token(entry.token));
        match self.send(&self.client, &action, lease, Purpose::Restore).await {
            Ok(granted) => {
                self.change_bindings(|bindings| bindings.bind_again(granted.entry, lease))
            }
            Err(Error::Rejected(_)) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn has_later_twin(&self, holder: &Holder, lease: &LeaseId) -> Result<bool, Error> {
        let Holder::Member(group, member) = holder else { return Ok(false) };
        let listed = self.client.membership(group, member).await?;
        Ok(listed.is_some_and(|listed| self.bindings().is_later_twin(&listed, lease)))
    }

    async fn bind_again(&self, holder: Holder, lease: &LeaseId) -> Result<(), Error> {
        let _guard = self.locks.lock(&holder).await;
        if self.has_later_twin(&holder, lease).await? {
            self.change_bindings(|bindings| bindings.leave_to_twin(&holder));
            return Ok(());
        }
        let Some(action) = self.bindings().action_if_missing(&holder) else { return Ok(()) };
        if self.bindings().is_former(lease) {
            return Ok(());
        }
        match self.send(&self.client, &action, lease, Purpose::Restore).await {
            Ok(granted) => {
                self.change_bindings(|bindings| bindings.bind_again(granted.entry, lease))
            }
            Err(error) => {
                let Some(Rejection::NameTaken { current }) = error.rejection() else {
                    return Err(error);
                };
                // The owner may have registered the name with the next lease meanwhile.
                if current.lease != Some(self.id()) {
                    self.give_up(&holder, current).await;
                }
            }
        }
        Ok(())
    }

    /// Gives up a name that has a new owner.
    async fn give_up(&self, name: &Holder, current: &Entry) {
        let mut stray = self.bindings().abandoned_grant(name, current);
        // Delete the grant before notifying the owner, whose process may then exit.
        if let Some(token) = stray
            && let Ok(Ok(_)) = timeout(GIVE_UP_TIMEOUT, self.end(name, token)).await
        {
            stray = None;
        }
        self.change_bindings(|bindings| bindings.lose_to(name, current.clone(), stray));
    }
}

/// Runs a few repairs at a time, until one of them fails.
async fn repair_each<T, F>(items: Vec<T>, repair: impl Fn(T) -> F) -> Result<(), Error>
where
    F: Future<Output = Result<(), Error>>,
{
    let mut repairs = stream::iter(items).map(repair).buffer_unordered(REPAIRS_MAX);
    while let Some(result) = repairs.next().await {
        // An entry that the credential no longer allows must not block the repair of the others.
        if let Err(error) = result
            && !error.cause().is_some_and(Cause::is_rejected_by_cluster)
        {
            return Err(error);
        }
    }
    Ok(())
}
