//! Leader election: many candidates compete for a name, and one of them holds it.

use std::future::pending;
use std::time::Duration;

use quorate_api::{
    Action, DeleteOutcome, Entry, Filter, Holder, Meta, Mode, Name, Owner, Rejection, Token,
};
use tokio::time::{Instant, sleep, sleep_until};

use crate::client::Client;
use crate::entries::{GrantedEntry, IntoIdent, ident};
use crate::error::Error;
use crate::event::LeaseLoss;
use crate::leases::bindings::{EntryStatus, NameLoss};
use crate::leases::lease::{BoundEntry, Lease};
use crate::watches::watch::{WatchError, WatchUpdate};

/// `cp`: how long a candidate waits on a watch before it tries to register again, in case the
/// watch's server is lagging.
const WATCH_TIMEOUT: Duration = Duration::from_secs(30);
/// `ap`: how long a candidate waits before claiming a name that is missing on an unsure server.
/// After a restart of all servers, a live holder registers again within this time.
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
/// In `ap`, the name is lost only when another client owns it or has deleted it. While no server
/// responds, the name counts as held. It is registered again if the registry has lost it.
#[derive(Debug)]
#[must_use = "a dropped entry is no longer kept alive"]
pub struct HeldEntry {
    lease: Lease,
    bound: BoundEntry,
}

/// Why a held name can no longer be relied on.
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
        HeldEntry::acquire(self.lease().await?, self.action()?).await
    }

    /// Waits until this candidate holds the name, even through an outage. Fails only on errors that
    /// waiting cannot fix.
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
            match self.lease().await {
                // If there is no grant, the lease was lost, and the campaign restarts with a new
                // lease.
                Ok(mut lease) => {
                    // A candidate that is cancelled must not leave a grant behind for a whole TTL.
                    lease.revokes_on_drop = true;
                    if let Some(bound) = self.campaign_with(&lease, &mut on_wait).await? {
                        lease.revokes_on_drop = false;
                        return Ok(HeldEntry { lease, bound });
                    }
                }
                Err(error) => pause_after(&self.client, error, &mut on_wait).await?,
            }
        }
    }

    async fn campaign_with(
        &self,
        lease: &Lease,
        on_wait: &mut impl FnMut(&Error),
    ) -> Result<Option<BoundEntry>, Error> {
        while lease.is_held() {
            match lease.bind(self.action()?).await {
                Ok(bound) => return Ok(Some(bound)),
                Err(error) => match error.rejection() {
                    Some(Rejection::NameTaken { .. }) => {
                        on_wait(&error);
                        tokio::select! {
                            waited = self.wait_until_free(lease) => waited?,
                            _ = lease.lost() => {}
                        }
                    }
                    Some(Rejection::LeaseExpired | Rejection::LeaseUnknown) => return Ok(None),
                    // The name changed while it was being handed over from a former lease. Try
                    // again.
                    Some(Rejection::TokenStale { .. }) => {}
                    _ => pause_after(&self.client, error, on_wait).await?,
                },
            }
        }
        Ok(None)
    }

    async fn lease(&self) -> Result<Lease, Error> {
        if self.is_single_grant {
            self.client.single_lease(self.ttl).await
        } else {
            self.client.lease(self.ttl).await
        }
    }

    fn action(&self) -> Result<Action, Error> {
        self.client.register(&self.name, &self.owner).meta(&self.meta).action()
    }

    /// Waits until the name may be free for this lease. The watch starts with the current state,
    /// because in `ap` it could not resume from the revision of the rejection.
    async fn wait_until_free(&self, lease: &Lease) -> Result<(), Error> {
        let mut watch = self
            .client
            .watch(Filter { names: vec![self.name.clone()], ..Filter::default() })
            .with_state();
        // `ap` has no such timeout, because it could expire while all servers restart, and this
        // candidate would then take the name from a live holder.
        let timeout = (self.client.mode() == Mode::Cp).then(|| Instant::now() + WATCH_TIMEOUT);
        let mut absent_since = None;
        let mut was_taken = false;
        loop {
            let until = timeout.or(absent_since.map(|since| since + RETURN_TIMEOUT));
            let update = tokio::select! {
                update = watch.next_with_warnings() => update,
                () = sleep_until_some(until) => return Ok(()),
            };
            // A registration whose response was lost can still win the name. This candidate keeps
            // that grant alive, so it would wait for itself forever (protocol H2).
            let is_own = |entry: &Entry| {
                entry.lease == Some(lease.id())
                    && matches!(&entry.holder, Holder::Owner(_, owner) if *owner == self.owner)
            };
            let is_taken = !watch.entries().all(is_own);
            match update {
                Ok(WatchUpdate::Synced | WatchUpdate::Change(_)) if !is_taken => break,
                Ok(WatchUpdate::Interrupted(_)) => absent_since = None,
                Ok(WatchUpdate::Behind | WatchUpdate::CaughtUp | WatchUpdate::Reloading) => {}
                Ok(_) => {
                    absent_since =
                        watch.is_holding_back().then(|| absent_since.unwrap_or_else(Instant::now))
                }
                Err(WatchError::Rejected(causes)) => return Err(Error::NoResponse(causes)),
                Err(WatchError::Compacted { .. }) => break,
            }
            was_taken |= is_taken;
        }
        if !was_taken {
            sleep(DISAGREEMENT_PAUSE).await;
        }
        Ok(())
    }
}

async fn sleep_until_some(until: Option<Instant>) {
    match until {
        Some(until) => sleep_until(until).await,
        None => pending().await,
    }
}

/// Pauses before the next try, or returns an error that waiting cannot fix.
async fn pause_after(
    client: &Client,
    error: Error,
    on_wait: &mut impl FnMut(&Error),
) -> Result<(), Error> {
    if !error.is_transient() {
        return Err(error);
    }
    on_wait(&error);
    sleep(RETRY_PAUSE.mul_f64(client.env().jitter(0.5..1.5))).await;
    Ok(())
}

impl HeldEntry {
    pub(crate) async fn acquire(lease: Lease, action: Action) -> Result<Self, Error> {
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
        !matches!(self.bound.state.borrow().status, EntryStatus::Lost(_)) && self.lease.is_held()
    }

    /// Returns how long the name can be relied on without another keep-alive. That is zero while
    /// it is being registered again.
    pub fn remaining(&self) -> Duration {
        let is_held = self.bound.state.borrow().status == EntryStatus::Held;
        if is_held { self.lease.remaining() } else { Duration::ZERO }
    }

    /// Waits until the name is lost, or may be lost. The owner must then stop immediately.
    pub async fn lost(&self) -> HeldEntryLoss {
        let mut state = self.bound.state.clone();
        loop {
            if let EntryStatus::Lost(loss) = &state.borrow_and_update().status {
                return HeldEntryLoss::Taken(loss.clone());
            }
            tokio::select! {
                loss = self.lease.lost() => return HeldEntryLoss::Lease(loss),
                Ok(()) = state.changed() => {}
            }
        }
    }

    /// Releases the name, so that the next candidate can acquire it immediately.
    pub async fn resign(self) -> Result<DeleteOutcome, Error> {
        self.lease.close().await
    }
}
