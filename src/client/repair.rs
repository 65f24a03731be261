//! Makes the entries of a lease what its owner wants them to be.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quorate_api::{Entry, Holder, LeaseId, Rejection};
use tokio::time::{sleep, timeout};

use super::error::{Cause, Error};
use super::renewer::{LeaseRenewer, lacks_lease};

/// How long deleting an abandoned grant may delay notifying the owner that its name is lost.
const GIVE_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of entries that are bound again concurrently.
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
            self.renewed.notified().await;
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

    /// Binds the missing entries again, and deletes grants that nobody uses.
    async fn repair(&self) -> Result<(), Error> {
        if self.check_loss().is_some() {
            return Ok(());
        }
        let lease = self.id();
        let mut missing = self.bindings().missing().into_iter();
        let mut repairs = FuturesUnordered::new();
        loop {
            for holder in missing.by_ref().take(REPAIRS_MAX - repairs.len()) {
                repairs.push(self.bind_again(holder, &lease));
            }
            match repairs.next().await {
                None => break,
                // An entry that the credential no longer allows must not block the repair of the
                // others.
                Some(Err(error)) if !error.cause().is_some_and(Cause::is_rejected_by_cluster) => {
                    return Err(error);
                }
                Some(_) => {}
            }
        }
        loop {
            let Some((token, holder)) = self.bindings().next_stray() else { return Ok(()) };
            match self.end(&holder, token).await {
                Ok(_) | Err(Error::Rejected(_)) => self.bindings().forget_stray(token),
                Err(error) => return Err(error),
            }
        }
    }

    async fn bind_again(&self, holder: Holder, lease: &LeaseId) -> Result<(), Error> {
        if let Holder::Member(group, member) = &holder
            && let Some(listed) = self.client.membership(group, member).await?
            && self.bindings().is_later_twin(&listed, lease)
        {
            self.change_bindings(|bindings| bindings.leave_to_twin(&holder));
            return Ok(());
        }
        let Some(action) = self.bindings().action_if_missing(&holder) else { return Ok(()) };
        if self.bindings().is_former(lease) {
            return Ok(());
        }
        match self.send(&self.client, &action, lease).await {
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
