//! Makes the entries of a lease what the application wants them to be (protocol H2, H11, H12).
//!
//! Keep-alives only detect differences, and record them in the lease's `Bindings`. The repair runs
//! after each keep-alive, and removes four kinds of difference:
//!
//! - A *missing* entry, for example of a lease that was replaced, is bound again.
//! - A *stray*, which is a grant that nobody uses but that may still exist, is deleted.
//! - Outdated metadata, whose last update was lost with an `ap` server, is written again.
//! - An `ap` grant that nobody holds is deleted, if an abandoned attempt has made it, or if its
//!   deletion was lost with a server.
//!
//! Each repair locks its entry, so that it cannot overtake a newer write of the application. A
//! repair also yields to a *later twin*: another process that has since joined as the same member.

use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use quorate_api::{
    Condition, DeleteOutcome, Entry, Holder, LeaseId, Mode, Page, Query, QueryResult, Rejection,
    Token,
};
use tokio::time::{sleep, timeout};

use super::entry_locks::EntryGuard;
use super::renewer::{LeaseRenewer, Purpose, lacks_lease};
use crate::error::{Cause, Error};
use crate::transport::epoch::OwnLease;

/// Maximum time by which deleting an abandoned grant delays the report that its name is lost.
const GIVE_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of entries that are repaired concurrently.
const REPAIRS_MAX: usize = 16;

impl LeaseRenewer {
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
                // Only the keep-alive loop may declare the lease lost, and replace it.
                if lacks_lease(&error) {
                    self.renew_now.notify_one();
                }
                sleep(self.retry_pause()).await;
            }
        }
    }

    /// Binds the missing entries again, deletes grants that nobody uses, and restores metadata.
    async fn repair(&self) -> Result<(), Error> {
        // Nothing can be bound to a lost lease. Its replacement requests another repair.
        if self.check_loss().is_some() {
            return Ok(());
        }

        let lease = self.own_lease();
        let missing = self.bindings().missing();
        repair_each(missing, |holder| self.bind_again(holder, &lease)).await?;

        let strays = self.bindings().strays();
        repair_each(strays, |holder| async move {
            let _guard = self.lock_and_delete_strays(&holder).await?;
            Ok(())
        })
        .await?;

        if self.bindings().take_meta_mismatch() {
            self.restore_meta().await?;
        }
        Ok(())
    }

    /// Registers or joins a missing entry again. A name that has another owner by now is lost.
    async fn bind_again(&self, holder: Holder, lease: &OwnLease) -> Result<(), Error> {
        let _guard = self.locks.lock(&holder).await;
        if self.has_later_twin(&holder, &lease.id).await? {
            self.change_bindings(|bindings| bindings.leave_to_twin(&holder));
            return Ok(());
        }

        // During the waits above, the application may have released or bound the entry, and the
        // lease may have been lost.
        let Some(action) = self.bindings().action_if_missing(&holder) else { return Ok(()) };
        if self.bindings().is_previous_lease(&lease.id) {
            return Ok(());
        }

        match self.write_entry(&self.client, &holder, &action, lease, Purpose::Restore).await {
            Ok(granted) => {
                self.change_bindings(|bindings| bindings.bind_again(granted.entry, &lease.id));
            }
            Err(error) => {
                let Some(Rejection::NameTaken { current }) = error.rejection() else {
                    return Err(error);
                };
                // The application may have registered the name with the next lease meanwhile.
                if current.lease != Some(self.id()) {
                    self.give_up(&holder, current).await;
                }
            }
        }
        Ok(())
    }

    /// Gives up a name that has a new owner.
    async fn give_up(&self, name: &Holder, current: &Entry) {
        // Delete the old grant before notifying the application, whose process may then exit.
        let mut stray = self.bindings().abandoned_grant(name, current);
        if let Some(token) = stray
            && let Ok(Ok(_)) = timeout(GIVE_UP_TIMEOUT, self.delete_grant(name, token)).await
        {
            stray = None;
        }
        self.change_bindings(|bindings| bindings.lose_to_new_owner(name, current.clone(), stray));
    }

    /// Locks an entry, and deletes its strays. This must precede a new registration, which would
    /// otherwise inherit a stray's fencing token, so that the late deletion would hit it.
    pub async fn lock_and_delete_strays<'a>(
        &'a self,
        holder: &'a Holder,
    ) -> Result<EntryGuard<'a>, Error> {
        let guard = self.locks.lock(holder).await;
        loop {
            let Some(token) = self.bindings().next_stray(holder) else { return Ok(guard) };

            // In `cp`, a twin inherits the fencing token, so the deletion would remove the twin.
            let belongs_to_twin =
                self.client.mode() == Mode::Cp && self.has_later_twin(holder, &self.id()).await?;
            if !belongs_to_twin {
                match self.delete_grant(holder, token).await {
                    Ok(DeleteOutcome::Before) => self.find_unseen_grant(holder).await?,
                    Ok(DeleteOutcome::Now) | Err(Error::Rejected(_)) => {}
                    Err(error) => return Err(error),
                }
            }
            self.bindings().forget_stray(holder, token);
        }
    }

    /// `cp`: records a released entry's grant as a stray, if the lease has one whose fencing token
    /// the client never saw. A repair leaves such a grant if its response is lost.
    async fn find_unseen_grant(&self, holder: &Holder) -> Result<(), Error> {
        let may_have_grant = self.client.mode() == Mode::Cp && self.bindings().is_unwanted(holder);
        if may_have_grant
            && let Some(shown) = self.look_up(holder).await?
            && shown.holder == *holder
            && shown.lease == Some(self.id())
        {
            self.bindings().add_stray(shown.holder, shown.token);
        }
        Ok(())
    }

    /// Lists the lease's entries, writes outdated metadata again, and deletes the grants of
    /// abandoned attempts. Returns the entries as they were listed.
    pub async fn restore_meta(&self) -> Result<Vec<Entry>, Error> {
        if self.client.mode() == Mode::Cp {
            self.shut_out_abandoned_attempts().await?;
        }

        let lease = self.own_lease();
        let query = Query::Lease { lease: lease.id.clone(), page: Page::default() };
        let QueryResult::Lease(status) = self.client.query_all(query).await?.value else {
            return Ok(Vec::new());
        };

        // Of two grants, the entry shows the metadata that was written last (protocol A7). The list
        // does not say which that is.
        let mut listed = status.entries.clone();
        for grant in &mut listed {
            let is_second = self.bindings().is_second_grant(grant);
            if is_second && let Some(shown) = self.look_up(&grant.holder).await? {
                grant.meta = shown.meta;
            }
        }

        let outdated = self.bindings().compare_meta(&listed);
        repair_each(outdated, |entry| self.write_again(entry, &lease)).await?;
        Ok(status.entries)
    }

    /// `cp`: brings the lease's epoch to the table, so that no abandoned attempt can add an entry
    /// after the entries were listed. Only a write carries an epoch, so this deletes a grant that
    /// cannot exist.
    async fn shut_out_abandoned_attempts(&self) -> Result<(), Error> {
        let Some(holder) = self.bindings().take_abandoned() else { return Ok(()) };
        match self.delete_grant(&holder, Token::Cp(0)).await {
            Err(error) if error.is_transient() => {
                self.bindings().add_abandoned(&holder);
                Err(error)
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Repeats the application's last write of an entry, or its release.
    async fn write_again(&self, entry: Entry, lease: &OwnLease) -> Result<(), Error> {
        let _guard = self.locks.lock(&entry.holder).await;
        if self.bindings().must_delete(&entry) {
            return self.delete_late_grant(&entry).await;
        }
        if self.has_later_twin(&entry.holder, &lease.id).await? {
            return Ok(());
        }

        // The condition keeps the write from registering a name that has just been deleted.
        let Some(action) = self.bindings().action_if_held(&entry.holder) else { return Ok(()) };
        let action = action.with_condition(Condition::Token(entry.token));
        match self.write_entry(&self.client, &entry.holder, &action, lease, Purpose::Restore).await
        {
            Ok(granted) => {
                self.change_bindings(|bindings| bindings.bind_again(granted.entry, &lease.id));
            }
            // If the entry has been lost, the next keep-alive finds out.
            Err(Error::Rejected(_)) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Deletes a listed grant that nobody holds. The caller has locked the entry.
    async fn delete_late_grant(&self, entry: &Entry) -> Result<(), Error> {
        // The deletion would also hit the grant of a twin, which is not this lease's to delete
        // (protocol A7).
        let shown = self.look_up(&entry.holder).await?;
        if shown.is_some_and(|shown| shown.holder == entry.holder && shown.lease != entry.lease) {
            return Ok(());
        }

        match self.delete_grant(&entry.holder, entry.token).await {
            Ok(_) | Err(Error::Rejected(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the entry that a server shows for the key of this holder.
    async fn look_up(&self, holder: &Holder) -> Result<Option<Entry>, Error> {
        match holder {
            Holder::Owner(name, _) => self.client.whereis(name).await,
            Holder::Member(group, member) if self.client.mode() == Mode::Cp => {
                self.client.with_hidden().membership(group, member).await
            }
            Holder::Member(group, member) => self.client.membership(group, member).await,
        }
    }

    /// Looks a member up, and returns whether a later twin has the membership. False for a name.
    async fn has_later_twin(&self, holder: &Holder, lease: &LeaseId) -> Result<bool, Error> {
        let Holder::Member(..) = holder else { return Ok(false) };
        let Some(listed) = self.look_up(holder).await? else { return Ok(false) };

        // A hidden twin gives way to a member that is shown, and a lingering one to any member.
        let bindings = self.bindings();
        let gives_way = listed.lingering || (listed.hidden && !bindings.hidden.contains(holder));
        Ok(!gives_way && bindings.is_later_twin(&listed, lease))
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
