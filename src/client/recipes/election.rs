//! Leader election: many candidates compete for a name, and one of them holds it.
//!
//! A candidate creates a lease, and tries to register the name under it. If the name is taken in
//! `cp`, the servers put the candidate into the name's queue, and it repeats its request until they
//! grant the name (protocol C21). `ap` has no queues. There, the candidate watches the name until
//! it looks free, and tries again.
//!
//! The winner gets a [`HeldEntry`], whose deadline is that of its lease.

use std::future::pending;
use std::time::Duration;

use quorate_api::{
    Action, DeleteOutcome, Filter, Guard, Holder, Meta, Name, Owner, Rejection, Token,
};
use tokio::time::{Instant, sleep, sleep_until};

use crate::client::Client;
use crate::entries::{GrantedEntry, IntoIdent, ident};
use crate::error::Error;
use crate::event::LeaseLoss;
use crate::leases::lacks_lease;
use crate::leases::lease::{BoundEntry, Lease};
use crate::leases::status::{EntryStatus, NameLoss};
use crate::watches::watch::{Watch, WatchError, WatchUpdate};

/// The time for which one request waits in the queue. A server that has fallen silent delays the
/// candidate by about this long.
pub(super) const QUEUE_WAIT: Duration = Duration::from_secs(3);
/// `ap`: the time that a candidate waits before claiming a name that is missing on an unsure server
/// (one that may lack live entries). After a restart of all servers, a live holder registers again
/// within this time.
const RETURN_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay when the watch shows the name as free although another server has just reported it as
/// taken.
const DISAGREEMENT_PAUSE: Duration = Duration::from_millis(50);
/// The mean delay after a failed registration.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// A candidate for a name.
///
/// ```no_run
/// # use quorate_client::Client;
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
/// use quorate_client::Election;
///
/// let election = Election::new(&client, "scheduler", "worker-1")?.ttl(Duration::from_secs(10));
/// let held = election.campaign().await?;
/// let token = held.token();
/// tokio::select! {
///     reason = held.lost() => println!("stop immediately: {reason}"),
///     () = work(token) => { held.resign().await?; }
/// }
/// # Ok(()) }
/// # async fn work(_: quorate_client::Token) {}
/// ```
#[derive(Clone, Debug)]
#[must_use = "a candidate does nothing before `campaign` or `try_now`"]
pub struct Election {
    client: Client,
    name: Name,
    owner: Owner,
    meta: Meta,
    ttl: Duration,
    is_single_grant: bool,
}

/// A name, or a membership from [`Group::join_once`](crate::Group::join_once), that is held until
/// it is dropped or lost. A dropped entry expires with its lease. If that lease was lost, dropping
/// the entry releases it in the background, so keep it until the work has ended.
///
/// A holder that is [asked to yield](HeldEntryLoss::is_yield) stops as after any loss, but its
/// [guard](HeldEntry::guard) holds for the [remaining](HeldEntry::remaining) time, so that it can
/// save a last checkpoint.
///
/// In `ap`, the name is lost only when another client owns it or has deleted it. While no server
/// responds, the name counts as held. It is registered again if the registry has lost it.
#[derive(Debug)]
#[must_use = "a dropped entry is no longer kept alive"]
pub struct HeldEntry {
    pub(super) lease: Lease,
    pub(super) bound: BoundEntry,
}

/// The reason why a held name can no longer be relied on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HeldEntryLoss {
    /// The entry's lease was lost.
    #[error("{0}")]
    Lease(LeaseLoss),
    /// The name was deleted, or has another owner.
    #[error("{0}")]
    Taken(Box<NameLoss>),
}

impl HeldEntryLoss {
    /// Returns whether the holder was [asked to yield](LeaseLoss::Yielded).
    pub fn is_yield(&self) -> bool {
        *self == Self::Lease(LeaseLoss::Yielded)
    }
}

impl Election {
    /// Creates a candidate with a lease TTL of 10 s. Two candidates may use the same owner.
    pub fn new(
        client: &Client,
        name: impl IntoIdent<Name>,
        owner: impl IntoIdent<Owner>,
    ) -> Result<Self, Error> {
        let name = ident(name)?;
        let owner = ident(owner)?;
        let meta = Meta::empty();
        let ttl = Duration::from_secs(10);
        Ok(Self { client: client.clone(), name, owner, meta, ttl, is_single_grant: false })
    }

    /// Returns the name for which this candidate campaigns.
    pub fn name(&self) -> &Name {
        &self.name
    }

    /// Sets how long the name stays taken if its holder fails.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Stores a JSON object with the name.
    pub fn meta(mut self, meta: Meta) -> Self {
        self.meta = meta;
        self
    }

    /// Treats the name as lost when its lease is lost, even in `ap`. The name is never registered
    /// again, so its fencing token never changes.
    pub fn single_grant(mut self) -> Self {
        self.is_single_grant = true;
        self
    }

    /// Tries to acquire the name without waiting. Fails with [`Rejection::NameTaken`] if it is
    /// taken.
    pub async fn try_now(&self) -> Result<HeldEntry, Error> {
        HeldEntry::acquire(self.create_lease().await?, self.action()?).await
    }

    /// Waits until this candidate holds the name, even through an outage. Fails only on errors that
    /// waiting cannot fix. In `cp`, candidates get the name in the order of their arrival.
    pub async fn campaign(&self) -> Result<HeldEntry, Error> {
        self.campaign_reporting(|_| {}).await
    }

    /// Campaigns, and calls `on_wait` with the reason before each wait: the name is taken, or no
    /// server can grant it.
    pub async fn campaign_reporting(
        &self,
        mut on_wait: impl FnMut(&Error),
    ) -> Result<HeldEntry, Error> {
        loop {
            let mut lease = match self.create_lease().await {
                Ok(lease) => lease,
                Err(error) => {
                    self.pause_or_fail(error, &mut on_wait).await?;
                    continue;
                }
            };

            // A candidate that is cancelled must not leave a grant behind for a whole TTL. So until
            // it has won, dropping the lease revokes it.
            lease.revokes_on_drop = true;
            if let Some(bound) = self.campaign_with(&lease, &mut on_wait).await? {
                lease.revokes_on_drop = false;
                return Ok(HeldEntry { lease, bound });
            }
        }
    }

    /// Tries to register the name until that succeeds. Returns `None` if the lease is lost first.
    async fn campaign_with(
        &self,
        lease: &Lease,
        on_wait: &mut impl FnMut(&Error),
    ) -> Result<Option<BoundEntry>, Error> {
        // The first request does not wait, so that the application learns who has the name.
        let mut wait = Duration::ZERO;
        while lease.is_held() {
            let result = tokio::select! {
                biased;
                result = lease.bind_in_turn(self.action()?, wait) => result,
                _ = lease.lost() => break,
            };
            let error = match result {
                Ok(bound) if lease.is_held() => return Ok(Some(bound)),
                // This process was paused while it waited. Revoking the lease gives the name back.
                Ok(_) => break,
                Err(error) => error,
            };

            wait = Duration::ZERO;
            match error.rejection() {
                Some(Rejection::Queued { current }) => {
                    on_wait(&Error::rejected(Rejection::NameTaken { current: current.clone() }));
                    wait = QUEUE_WAIT;
                }
                Some(Rejection::NameTaken { .. }) => {
                    on_wait(&error);
                    tokio::select! {
                        waited = self.wait_until_free(lease) => waited?,
                        _ = lease.lost() => {}
                    }
                }
                _ if lacks_lease(&error) => return Ok(None),
                // The name changed while it was being handed over from a previous lease of this
                // candidate. Try again.
                Some(Rejection::TokenStale { .. }) => {}
                _ => self.pause_or_fail(error, on_wait).await?,
            }
        }
        Ok(None)
    }

    async fn create_lease(&self) -> Result<Lease, Error> {
        if self.is_single_grant {
            self.client.single_lease(self.ttl).await
        } else {
            self.client.lease(self.ttl).await
        }
    }

    fn action(&self) -> Result<Action, Error> {
        self.client.register(&self.name, &self.owner).meta(&self.meta).action()
    }

    /// Waits until the name may be free for this lease, so that another attempt is worthwhile.
    async fn wait_until_free(&self, lease: &Lease) -> Result<(), Error> {
        // Start with the state, because in `ap` a watch could not resume from the revision of the
        // rejection.
        let filter = Filter { names: vec![self.name.clone()], ..Filter::default() };
        let mut watch = self.client.watch(filter).with_state();

        // The time at which to try again even if the watch still shows an owner. There is no fixed
        // timeout, because it could expire while all servers restart, and this candidate would then
        // take the name from a live holder.
        let mut retry_at = None;
        let mut was_taken = false;
        loop {
            let update = tokio::select! {
                update = watch.next_with_warnings() => update,
                () = sleep_until_some(retry_at) => return Ok(()),
            };
            let update = match update {
                Ok(update) => update,
                Err(WatchError::Rejected(causes)) => return Err(Error::NoResponse(causes)),
                Err(WatchError::Compacted { .. }) => break,
            };

            // A registration whose response was lost can still win the name. This candidate keeps
            // that grant alive, so it would wait for itself forever (protocol H2).
            let is_taken = watch.entries().any(|entry| !entry.is_held_by(&self.owner, &lease.id()));
            if !is_taken && matches!(update, WatchUpdate::Synced | WatchUpdate::Change(_)) {
                break;
            }
            was_taken |= is_taken;
            retry_at = return_deadline(retry_at, &update, &watch);
        }

        // The watch's server disagrees with the one that rejected the name. Avoid a busy loop.
        if !was_taken {
            sleep(DISAGREEMENT_PAUSE).await;
        }
        Ok(())
    }

    /// Pauses before the next attempt, or returns an error that waiting cannot fix.
    async fn pause_or_fail(
        &self,
        error: Error,
        on_wait: &mut impl FnMut(&Error),
    ) -> Result<(), Error> {
        if !error.is_transient() {
            return Err(error);
        }
        on_wait(&error);
        sleep(RETRY_PAUSE.mul_f64(self.client.env().jitter(0.5..1.5))).await;
        Ok(())
    }
}

/// `ap`: returns the time by which a live holder must have registered again, while an unsure server
/// lacks the name. `previous` is the result for the previous update.
fn return_deadline(
    previous: Option<Instant>,
    update: &WatchUpdate,
    watch: &Watch,
) -> Option<Instant> {
    match update {
        // The holder may not be able to reach a server either, so its time starts again.
        WatchUpdate::Interrupted(_) => None,
        // These updates say nothing about the name.
        WatchUpdate::Behind | WatchUpdate::CaughtUp | WatchUpdate::Reloading => previous,
        // The watch still shows the owner, but only because its server is unsure.
        _ if watch.is_holding_back() => Some(previous.unwrap_or(Instant::now() + RETURN_TIMEOUT)),
        _ => None,
    }
}

/// Sleeps until an instant, or forever if there is none.
async fn sleep_until_some(until: Option<Instant>) {
    match until {
        Some(until) => sleep_until(until).await,
        None => pending().await,
    }
}

impl HeldEntry {
    /// Binds an entry to a new lease. A failure or cancellation revokes the lease.
    pub(super) async fn acquire(lease: Lease, action: Action) -> Result<Self, Error> {
        let (lease, bound) = lease.bind_first(action).await?;
        Ok(Self { lease, bound })
    }

    /// Releases the entry in the background when this value is dropped. Call
    /// [`resign`](HeldEntry::resign) before the process exits, which would cancel that release.
    pub fn release_on_drop(mut self) -> Self {
        self.lease.revokes_on_drop = true;
        self
    }

    /// Returns the fencing token. Record it in your storage before you read from there, and let
    /// the storage reject writes with older tokens. In `ap`, a name that is registered again gets a
    /// new token, which cannot be used for fencing.
    pub fn token(&self) -> Token {
        self.bound.state.borrow().token
    }

    /// Returns the guard that lets a write in `cp` succeed only while this name is held.
    ///
    /// # Panics
    ///
    /// Panics if this entry is a membership, because a guard is about a name.
    pub fn guard(&self) -> Guard {
        match &self.granted().entry.holder {
            Holder::Owner(name, _) => Guard::Token(name.clone(), self.token()),
            Holder::Member(group, _) => panic!("a member of {group} cannot guard a write"),
        }
    }

    /// Returns the original grant, which does not change if the name is registered again.
    pub fn granted(&self) -> &GrantedEntry {
        &self.bound.granted
    }

    /// Returns the lease of the name. Other entries may be bound to it.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Returns whether the name can still be relied on. Check this before each step that requires
    /// exclusive ownership. If another client deletes or takes over the name, this becomes false at
    /// the next keep-alive.
    pub fn is_held(&self) -> bool {
        !self.bound.is_lost() && self.lease.is_held()
    }

    /// Returns how long the name can be relied on without another keep-alive. That is zero while
    /// it is being registered again.
    pub fn remaining(&self) -> Duration {
        let is_held = self.bound.state.borrow().status == EntryStatus::Held;
        if is_held { self.lease.remaining() } else { Duration::ZERO }
    }

    /// Waits until the name is lost, or may be lost. The owner must then stop immediately.
    pub async fn lost(&self) -> HeldEntryLoss {
        tokio::select! {
            biased;
            loss = self.bound.lost() => HeldEntryLoss::Taken(loss),
            loss = self.lease.lost() => HeldEntryLoss::Lease(loss),
        }
    }

    /// Releases the name, so that the next candidate can acquire it immediately.
    pub async fn resign(self) -> Result<DeleteOutcome, Error> {
        self.lease.close().await
    }
}
