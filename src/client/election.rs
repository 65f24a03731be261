//! Elections: many candidates want a name, and one of them holds it.

use std::time::Duration;

use quorate_api::{Change, EndTime, Filter, Meta, Name, Owner, Refusal, Revision, Token};
use tokio::time::{Instant, sleep, timeout_at};

use super::bindings::{EntryState, NameLoss};
use super::client::Client;
use super::entries::{GrantedEntry, IntoIdent, ident};
use super::error::{Cause, Error};
use super::lease::{BoundEntry, Lease};
use super::validity::LeaseLoss;
use super::watch::{WatchError, WatchUpdate};

/// How long a candidate waits for a watch before it asks again. In `ap` a watch may be behind, and
/// no position says so.
const WATCH_TIMEOUT: Duration = Duration::from_secs(30);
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
pub struct Election {
    client: Client,
    name: Name,
    owner: Owner,
    meta: Meta,
    ttl: Duration,
}

/// A name that is held until it is dropped or lost. A dropped name ends with its lease.
#[derive(Debug)]
pub struct HeldName {
    lease: Lease,
    bound: BoundEntry,
}

/// Why a held name can no longer be relied on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeldNameLoss {
    #[error("{0}")]
    Lease(LeaseLoss),
    /// The name has ended although the lease lives.
    #[error("{0}")]
    Taken(Box<NameLoss>),
}

impl Election {
    /// Makes a candidate, whose lease has a ttl of 10 s. Two candidates may have the same owner.
    pub fn new(client: &Client, name: impl IntoIdent<Name>, owner: impl IntoIdent<Owner>) -> Result<Self, Error> {
        let (name, owner) = (ident(name)?, ident(owner)?);
        Ok(Self { client: client.clone(), name, owner, meta: Meta::empty(), ttl: Duration::from_secs(10) })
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

    /// Tries to get the name without waiting. Fails with [`Refusal::NameTaken`] if somebody has it.
    pub async fn try_now(&self) -> Result<HeldName, Error> {
        let lease = self.client.lease(self.ttl).await?;
        match self.register(&lease).await {
            Ok(bound) => Ok(HeldName { lease, bound }),
            Err((error, _)) => {
                // The name may have been granted all the same. If this fails too, it ends with the
                // lease.
                let _ = lease.close().await;
                Err(error)
            }
        }
    }

    /// Waits until this candidate has the name, also while no server can be reached. Fails only if
    /// waiting cannot help.
    pub async fn campaign(&self) -> Result<HeldName, Error> {
        self.campaign_reporting(|_| {}).await
    }

    /// Campaigns, and calls `on_wait` with the reason before each wait: the name is taken, or no
    /// server can grant it.
    pub async fn campaign_reporting(&self, mut on_wait: impl FnMut(&Error)) -> Result<HeldName, Error> {
        loop {
            match self.client.lease(self.ttl).await {
                // Without a grant the lease was lost, and the next one is a new candidate.
                Ok(lease) => {
                    if let Some(bound) = self.campaign_with(&lease, &mut on_wait).await? {
                        return Ok(HeldName { lease, bound });
                    }
                }
                Err(error) => pause_after(error, &mut on_wait).await?,
            }
        }
    }

    async fn campaign_with(
        &self,
        lease: &Lease,
        on_wait: &mut impl FnMut(&Error),
    ) -> Result<Option<BoundEntry>, Error> {
        while lease.is_held() {
            match self.register(lease).await {
                Ok(bound) => return Ok(Some(bound)),
                Err((error, revision)) => match (error.refusal(), revision) {
                    (Some(Refusal::NameTaken { .. }), Some(revision)) => {
                        on_wait(&error);
                        tokio::select! {
                            waited = self.wait_until_free(revision) => waited?,
                            _ = lease.lost() => {}
                        }
                    }
                    (Some(Refusal::LeaseExpired | Refusal::LeaseUnknown), _) => return Ok(None),
                    _ => pause_after(error, on_wait).await?,
                },
            }
        }
        Ok(None)
    }

    /// Registers the name. A refusal comes with the server's revision.
    async fn register(&self, lease: &Lease) -> Result<BoundEntry, (Error, Option<Revision>)> {
        let register = self.client.register(&self.name, &self.owner).meta(&self.meta).lease(lease.id());
        let action = register.action().map_err(|error| (error, None))?;
        lease.bind(action).await
    }

    /// Waits until the name may have become free after a revision.
    async fn wait_until_free(&self, revision: Revision) -> Result<(), Error> {
        let filter = Filter { names: vec![self.name.clone()], ..Filter::default() };
        let mut watch = self.client.watch(filter).resume(revision);
        let until = Instant::now() + WATCH_TIMEOUT;
        while let Ok(update) = timeout_at(until, watch.next()).await {
            match update {
                Ok(update) if may_be_free(&update) => break,
                Ok(_) => {}
                Err(WatchError::Rejected(causes)) => return Err(Error::Unanswered(causes)),
                Err(WatchError::Compacted { .. }) => break,
            }
        }
        Ok(())
    }
}

/// Returns whether a name may be free after an update from its watch.
fn may_be_free(update: &WatchUpdate) -> bool {
    match update {
        WatchUpdate::Change(changes) => changes.changes.iter().any(|change| match change {
            Change::Ended { .. } | Change::Conflict { .. } => true,
            Change::Registered { .. }
            | Change::Updated { .. }
            | Change::Joined { .. }
            | Change::Left { .. }
            | Change::LeaseExpired { .. } => false,
        }),
        WatchUpdate::Resync => true,
        WatchUpdate::State(_)
        | WatchUpdate::Synced
        | WatchUpdate::Progress { .. }
        | WatchUpdate::Stalled
        | WatchUpdate::Interrupted(_) => false,
    }
}

/// Pauses before the next try, or returns an error that waiting cannot fix.
async fn pause_after(error: Error, on_wait: &mut impl FnMut(&Error)) -> Result<(), Error> {
    match &error {
        Error::NotApplied(causes) | Error::Unknown(causes) if !matches!(causes.first(), Cause::Rejected { .. }) => {
            on_wait(&error);
            sleep(RETRY_PAUSE.mul_f64(rand::random_range(0.5..1.5))).await;
            Ok(())
        }
        _ => Err(error),
    }
}

impl HeldName {
    /// Returns the fencing token. A resource that is guarded by the name refuses older tokens.
    pub fn token(&self) -> Token {
        match *self.bound.state.borrow() {
            // In `ap` a name that is registered again has a new token.
            EntryState::Held(token) => token,
            EntryState::Missing | EntryState::Twin | EntryState::Lost(_) => self.granted().entry.token,
        }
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
        !self.remaining().is_zero()
    }

    /// Returns how long the name can be relied on without another keep-alive.
    pub fn remaining(&self) -> Duration {
        let is_held = matches!(*self.bound.state.borrow(), EntryState::Held(_));
        if is_held { self.lease.remaining() } else { Duration::ZERO }
    }

    /// Waits until the name is lost, or may be. The owner must then stop at once.
    pub async fn lost(&self) -> HeldNameLoss {
        let mut state = self.bound.state.clone();
        loop {
            if let EntryState::Lost(loss) = &*state.borrow_and_update() {
                return HeldNameLoss::Taken(loss.clone());
            }
            tokio::select! {
                loss = self.lease.lost() => return HeldNameLoss::Lease(loss),
                Ok(()) = state.changed() => {}
            }
        }
    }

    /// Gives the name up, so that the next candidate gets it at once.
    pub async fn resign(self) -> Result<EndTime, Error> {
        self.lease.close().await
    }
}
