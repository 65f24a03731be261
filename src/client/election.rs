//! Elections: many candidates want a name, and one of them holds it.

use std::future::pending;
use std::time::Duration;

use quorate_api::{
    Action, EndTime, Entry, Filter, Holder, Meta, Mode, Name, Owner, Refusal, Token,
};
use tokio::time::{Instant, sleep, sleep_until};

use super::bindings::{EntryStatus, NameLoss};
use super::client::Client;
use super::entries::{GrantedEntry, IntoIdent, ident};
use super::error::Error;
use super::lease::{BoundEntry, Lease};
use super::validity::LeaseLoss;
use super::watch::{WatchError, WatchUpdate};

/// `cp`: how long a candidate waits for a watch before it asks again. The watch's server may be
/// behind.
const WATCH_TIMEOUT: Duration = Duration::from_secs(30);
/// `ap`: how long a candidate leaves a name to its holder when an unsure server lacks it. After a
/// restart of all servers, a live holder registers again within this time.
const RETURN_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause when a watch lacks the name that another server has just refused.
const DISAGREEMENT_PAUSE: Duration = Duration::from_millis(50);
/// The mean pause after a failed registration.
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
///     why = held.lost() => println!("stop at once: {why}"),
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
/// it is dropped or lost. A dropped entry expires with its lease.
///
/// In `ap` the name is lost only when somebody else has it or has ended it. While no server
/// answers it counts as held, and it is registered again if the registry has forgotten it.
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
    #[error("{0}")]
    Lease(LeaseLoss),
    /// The name has ended, or somebody else has it.
    #[error("{0}")]
    Taken(Box<NameLoss>),
}

impl Election {
    /// Makes a candidate, whose lease has a ttl of 10 s. Two candidates may have the same owner.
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

    /// Lets the name be lost with its lease in `ap`, too. It is never registered again, so its
    /// token never changes.
    pub fn single_grant(mut self) -> Self {
        self.is_single_grant = true;
        self
    }

    /// Tries to get the name without waiting. Fails with [`Refusal::NameTaken`] if somebody has it.
    pub async fn try_now(&self) -> Result<HeldEntry, Error> {
        HeldEntry::acquire(self.lease().await?, self.action()?).await
    }

    /// Waits until this candidate has the name, also while no server can be reached. Fails only if
    /// waiting cannot help.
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
                // Without a grant the lease was lost, and the next one is a new candidate.
                Ok(mut lease) => {
                    // A candidate that is cancelled must not leave a grant behind for a whole ttl.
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
                Err(error) => match error.refusal() {
                    Some(Refusal::NameTaken { .. }) => {
                        on_wait(&error);
                        tokio::select! {
                            waited = self.wait_until_free(lease) => waited?,
                            _ = lease.lost() => {}
                        }
                    }
                    Some(Refusal::LeaseExpired | Refusal::LeaseUnknown) => return Ok(None),
                    // The name was to be handed over from a former lease, and has changed since.
                    Some(Refusal::TokenStale { .. }) => {}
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

    /// Waits until the name may be free for this lease. The watch begins with the state, because in
    /// `ap` it could not resume from the revision of the refusal.
    async fn wait_until_free(&self, lease: &Lease) -> Result<(), Error> {
        let mut watch = self
            .client
            .watch(Filter { names: vec![self.name.clone()], ..Filter::default() })
            .with_state();
        // In `ap` there is no such timeout: it could end while all servers restart, and then this
        // candidate would take the name from a live holder.
        let timeout = (self.client.mode() == Mode::Cp).then(|| Instant::now() + WATCH_TIMEOUT);
        let mut absent_since = None;
        let mut was_taken = false;
        loop {
            let until = timeout.or(absent_since.map(|since| since + RETURN_TIMEOUT));
            let update = tokio::select! {
                update = watch.next() => update,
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
                Ok(_) => {
                    absent_since =
                        watch.is_holding_back().then(|| absent_since.unwrap_or_else(Instant::now))
                }
                Err(WatchError::Rejected(causes)) => return Err(Error::Unanswered(causes)),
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
    sleep(RETRY_PAUSE.mul_f64(client.world().jitter(0.5..1.5))).await;
    Ok(())
}

impl HeldEntry {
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

    /// Returns the fencing token. A resource that is guarded by the name refuses older tokens. In
    /// `ap` a name that is registered again has a new token.
    pub fn token(&self) -> Token {
        self.bound.state.borrow().token
    }

    pub fn granted(&self) -> &GrantedEntry {
        &self.bound.granted
    }

    /// Returns the lease of the name. Other entries may be bound to it.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Returns whether the name can still be relied on. Ask before each step that two owners must
    /// not take. If somebody ends the name by force, the next keep-alive makes this false.
    pub fn is_held(&self) -> bool {
        !matches!(self.bound.state.borrow().status, EntryStatus::Lost(_)) && self.lease.is_held()
    }

    /// Returns how long the name can be relied on without another keep-alive. That is zero while
    /// it is being registered again.
    pub fn remaining(&self) -> Duration {
        let is_held = self.bound.state.borrow().status == EntryStatus::Held;
        if is_held { self.lease.remaining() } else { Duration::ZERO }
    }

    /// Waits until the name is lost, or may be. The owner must then stop at once.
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

    /// Gives the name up, so that the next candidate gets it at once.
    pub async fn resign(self) -> Result<EndTime, Error> {
        self.lease.close().await
    }
}
