//! A fair semaphore: the first N members of a group hold its permits (protocol H5).
//!
//! The servers keep the queue, and decide whose turn it is. A waiter creates a lease, asks for a
//! permit under it, and repeats that request until it has one. Its *place* in the queue belongs to
//! that lease, so a revocation both releases a permit and withdraws a waiter.
//!
//! A *plain lock* is an [`Election`](crate::Election) for `NAME` itself, and ignores the queue. A
//! holder with a limit of 1 also gets `NAME`, so that the two exclude each other. A holder with a
//! greater limit watches `NAME`, and stops if somebody registers it.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::{
    Entry, Filter, Group as GroupName, Guard, Holder, Name, Owner, Rejection, Reply, Revision,
    SemaphoreBody, Token,
};
use tokio::sync::{Notify, SetOnce};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::election::{HeldEntry, HeldEntryLoss, QUEUE_WAIT};
use super::error::{RecipeError, require_cp};
use crate::client::Client;
use crate::entries::{GrantedEntry, IntoIdent, ident};
use crate::error::Error;
use crate::event::LeaseLoss;
use crate::leases::PermitOutcome;
use crate::leases::lease::{BoundEntry, Lease};
use crate::leases::status::NameLoss;
use crate::watches::watch::{Watch, WatchError, WatchUpdate};

/// The mean delay after a failed request.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The time that a waiter that gives up waits for the registry to confirm that it has left.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of waiters beyond the limit that one `Semaphore` adds to the queue. Each of them
/// needs a lease and a connection, so thousands would use up their process's file descriptors.
const EXTRA_WAITERS_MAX: usize = 16;

/// A semaphore that serves its waiters in order. With a limit of 1 it is a fair lock.
///
/// Tasks should share one value or its clones, and each of them gets a permit of its own. Up to
/// `limit + 16` of them wait in the registry's queue, and the others wait for a place in it, in
/// order. A waiter that is cancelled leaves the queue.
#[derive(Clone, Debug)]
#[must_use = "a semaphore does nothing before `acquire`"]
pub struct Semaphore {
    client: Client,
    name: Name,
    owner: Owner,
    limit: usize,
    ttl: Duration,
    /// Limits the number of this process's tasks that wait in the registry's queue.
    local_queue: Arc<tokio::sync::Semaphore>,
}

/// The task that opens a watch of the semaphore's name. Dropping it cancels the task.
type OpeningWatch = JoinSet<Result<Watch, Error>>;

/// A permit that the servers have granted under a waiter's lease.
struct Admission {
    place: BoundEntry,
    /// The semaphore's name, if the limit is 1.
    name: Option<BoundEntry>,
    /// The open watch of that name, if the limit is above 1.
    watch: Option<Watch>,
}

/// The end of a wait that has not led to a permit.
enum WaitError {
    /// The waiter has to start again, with a new lease.
    PlaceLost(HeldEntryLoss),
    Failed(RecipeError),
}

/// The reason why a waiter does not have its permit yet.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum WaitReason {
    /// This many holders and waiters are ahead in the queue. They may be fewer than the waiter's
    /// limit, if one of them has a smaller limit, or if the semaphore's name is taken.
    Queued { ahead: usize },
    /// Other tasks of this process fill its places in the queue.
    QueuedLocally,
    /// No server can apply a request, or a plain lock has the name.
    Failed(Error),
    /// No server has opened the holder's watch for a plain lock within the client's timeout.
    WatchDelayed,
    /// The waiter has lost its place, and joins the queue again at the back.
    PlaceLost(HeldEntryLoss),
}

/// The right to work. Dropping a permit releases it in the background. Call [`Permit::release`]
/// before the process exits, because exiting cancels a background release.
#[derive(Debug)]
#[must_use = "dropping a permit releases it"]
pub struct Permit {
    /// The entry that has the fencing token: the name if there is one, and otherwise the place.
    entry: HeldEntry,
    /// The place of a holder that also has the name. Both have the same lease.
    place: Option<BoundEntry>,
    /// The loss that `conflict_watch` has detected, if any.
    conflict: Arc<SetOnce<PermitLoss>>,
    /// The task that watches for a plain lock, if the limit is above 1. Dropping it cancels it.
    conflict_watch: JoinSet<()>,
}

/// The reason why a permit can no longer be relied on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum PermitLoss {
    /// One of the permit's entries, or its lease, was lost.
    #[error(transparent)]
    Entry(HeldEntryLoss),
    /// `owner` has taken the semaphore's name as a plain lock.
    #[error(
        "{owner} has taken the semaphore's name as a plain lock; give one of the two another name"
    )]
    PlainLock { owner: String },
    /// The holder would no longer notice a plain lock.
    #[error("a server has rejected the watch of the semaphore: {0}")]
    WatchRejected(Error),
}

impl PermitLoss {
    /// Returns whether the holder was [asked to yield](LeaseLoss::Yielded).
    pub fn is_yield(&self) -> bool {
        matches!(self, Self::Entry(loss) if loss.is_yield())
    }
}

impl Semaphore {
    /// Refers to a semaphore with `limit` permits. `owner` tells operators who holds or waits.
    ///
    /// # Errors
    ///
    /// Fails if the limit is 0, if a name is invalid, or if the client's mode is not `cp`.
    pub fn new(
        client: &Client,
        name: impl IntoIdent<Name>,
        owner: impl IntoIdent<Owner>,
        limit: usize,
    ) -> Result<Self, RecipeError> {
        require_cp(client, "a semaphore")?;
        if limit == 0 {
            return Err(RecipeError::Zero { what: "the limit" });
        }

        let name: Name = ident(name)?;
        let owner = ident(owner)?;
        let places =
            limit.saturating_add(EXTRA_WAITERS_MAX).min(tokio::sync::Semaphore::MAX_PERMITS);
        let local_queue = Arc::new(tokio::sync::Semaphore::new(places));
        let ttl = Duration::from_secs(10);
        format!("{name}/waiters").parse::<GroupName>()?;
        Ok(Self { client: client.clone(), name, owner, limit, ttl, local_queue })
    }

    /// Sets how long a permit stays taken if its holder fails. The default is 10 s.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Waits for a permit, even through an outage. Use [`tokio::time::timeout`] to limit the wait.
    ///
    /// # Errors
    ///
    /// Fails if waiting cannot help: a server rejects the requests, or the limit is above 1 and a
    /// plain lock has the name.
    pub async fn acquire(&self) -> Result<Permit, RecipeError> {
        let log = |reason| tracing::info!(name = %self.name, ?reason, "waiting for a permit");
        Ok(self.acquire_until(pending(), log).await?.expect("the wait is never given up"))
    }

    /// Returns a permit if one is available without waiting.
    ///
    /// # Errors
    ///
    /// Fails like [`Semaphore::acquire`], and also if no server can apply a request.
    pub async fn try_acquire(&self) -> Result<Option<Permit>, RecipeError> {
        // Give up at the first reason to wait.
        let has_to_wait = Notify::new();
        let mut last_reason = None;
        let on_wait = |reason| {
            last_reason = Some(reason);
            has_to_wait.notify_one();
        };
        let permit = self.acquire_until(has_to_wait.notified(), on_wait).await?;

        // An outage must not look as if all permits were taken.
        if permit.is_none()
            && let Some(WaitReason::Failed(error)) = last_reason
            && error.is_transient()
        {
            return Err(error.into());
        }
        Ok(permit)
    }

    /// Waits like [`Semaphore::acquire`], and calls `on_wait` with each reason to wait. If
    /// `give_up` completes first, leaves the queue within half a second and returns `None`.
    pub async fn acquire_until(
        &self,
        give_up: impl Future<Output = ()>,
        mut on_wait: impl FnMut(WaitReason),
    ) -> Result<Option<Permit>, RecipeError> {
        let mut give_up = pin!(give_up);

        // Wait inside this process while its other tasks fill its places in the queue.
        let _local_place = match self.local_queue.try_acquire() {
            Ok(place) => place,
            Err(_) => {
                on_wait(WaitReason::QueuedLocally);
                tokio::select! {
                    place = self.local_queue.acquire() => place.expect("it is never closed"),
                    () = &mut give_up => return Ok(None),
                }
            }
        };

        // Each round takes a new place at the back, with a new lease.
        loop {
            // The watch of a permit that is free should not cost another round trip.
            let opening = self.open_watch();
            let lease = tokio::select! {
                lease = self.create_lease(&mut on_wait) => lease?,
                () = &mut give_up => return Ok(None),
            };

            // The order matters: a lost place must not become a permit.
            let result = tokio::select! {
                biased;
                () = &mut give_up => Ok(None),
                loss = lease.lost() => Err(WaitError::PlaceLost(HeldEntryLoss::Lease(loss))),
                admitted = self.wait_for_turn(&lease, opening, &mut on_wait) => admitted.map(Some),
            };

            let result = match result {
                Ok(Some(admission)) => {
                    // The process may have been paused since its turn came.
                    let permit = Permit::new(lease, admission);
                    if permit.is_held() {
                        return Ok(Some(permit));
                    }
                    continue;
                }
                Err(WaitError::PlaceLost(loss)) => {
                    on_wait(WaitReason::PlaceLost(loss));
                    continue;
                }
                Ok(None) => Ok(None),
                Err(WaitError::Failed(error)) => Err(error),
            };

            // After giving up or failing, leave now, because the process may be about to exit.
            let _ = timeout(LEAVE_TIMEOUT, lease.close()).await;
            return result;
        }
    }

    /// Creates the lease of one place, and retries through an outage. Dropping it revokes it.
    async fn create_lease(&self, on_wait: &mut impl FnMut(WaitReason)) -> Result<Lease, Error> {
        loop {
            match self.client.single_lease(self.ttl).await {
                Ok(mut lease) => {
                    lease.revokes_on_drop = true;
                    return Ok(lease.without_rejoins());
                }
                Err(error) => self.pause_or_fail(error, on_wait).await?,
            }
        }
    }

    /// Asks for a permit until the servers grant one, and reports each new reason to wait.
    async fn wait_for_turn(
        &self,
        lease: &Lease,
        mut opening: Option<OpeningWatch>,
        on_wait: &mut impl FnMut(WaitReason),
    ) -> Result<Admission, WaitError> {
        let body = SemaphoreBody {
            owner: self.owner.to_string(),
            limit: self.limit as u64,
            lease: lease.id().to_string(),
        };
        let failed = |error: Error| WaitError::Failed(error.into());

        let mut queued = None::<Entry>;
        let mut reported = None;
        loop {
            // The first request does not wait, so that the application learns its position.
            let wait = if queued.is_some() { QUEUE_WAIT } else { Duration::ZERO };
            let token = queued.as_ref().map(|place| place.token);
            let began = Instant::now();
            let result = lease.request_permit(&self.name, &body, token, wait).await;
            let Reply { value, revision, provenance } = match result {
                Ok(reply) => reply,
                Err(error) => {
                    reported = None;
                    self.pause_or_fail(error, on_wait).await.map_err(failed)?;
                    continue;
                }
            };

            match value {
                PermitOutcome::Queued { place, ahead } => {
                    opening = None;
                    queued = Some(place);
                    if reported.replace(ahead) != Some(ahead) {
                        on_wait(WaitReason::Queued { ahead: ahead as usize });
                    }

                    // A server that cannot hold the request must not be asked in a busy loop.
                    if began.elapsed() < RETRY_PAUSE.min(wait) {
                        sleep(RETRY_PAUSE).await;
                    }
                }
                PermitOutcome::Rejected(rejection) => return Err(self.explain(rejection, queued)),
                PermitOutcome::Granted { place, name } => {
                    let adopt = |entry| {
                        let revision = revision.clone();
                        let new = true;
                        lease.adopt(GrantedEntry { entry, new, hides: None, revision, provenance })
                    };
                    let mut admission =
                        Admission { place: adopt(place), name: name.map(adopt), watch: None };

                    if let Some(opening) = opening.or_else(|| self.open_watch()) {
                        let watch = self.wait_until_open(opening, on_wait).await;
                        admission.watch = Some(watch.map_err(failed)?);
                    }
                    return Ok(admission);
                }
            }
        }
    }

    /// Interprets the rejection of a request for a permit. `place` is the waiter's, if it had one.
    fn explain(&self, rejection: Rejection, place: Option<Entry>) -> WaitError {
        let loss = match (rejection, place) {
            (Rejection::NameTaken { current }, _) => {
                let owner = current.holder_text().to_owned();
                return WaitError::Failed(RecipeError::PlainLock {
                    name: self.name.clone(),
                    owner,
                });
            }
            (Rejection::TokenStale { .. }, Some(place)) => {
                HeldEntryLoss::Taken(Box::new(NameLoss::Removed { was: place.holder }))
            }
            (Rejection::LeaseYielded, _) => HeldEntryLoss::Lease(LeaseLoss::Yielded),
            (
                Rejection::LeaseExpired | Rejection::LeaseUnknown | Rejection::TokenStale { .. },
                _,
            ) => HeldEntryLoss::Lease(LeaseLoss::Ended),
            (other, _) => return WaitError::Failed(Error::rejected(other).into()),
        };
        WaitError::PlaceLost(loss)
    }

    /// Pauses before the next attempt, or returns an error that waiting cannot fix.
    async fn pause_or_fail(
        &self,
        error: Error,
        on_wait: &mut impl FnMut(WaitReason),
    ) -> Result<(), Error> {
        if !error.is_transient() {
            return Err(error);
        }
        on_wait(WaitReason::Failed(error));
        sleep(RETRY_PAUSE.mul_f64(self.client.env().jitter(0.5..1.5))).await;
        Ok(())
    }

    /// Begins to watch for a plain lock, unless the holder will have the name itself.
    fn open_watch(&self) -> Option<OpeningWatch> {
        if self.limit == 1 {
            return None;
        }

        // Like the holder's lease, the watch survives rejections for one TTL (protocol H9).
        let filter = Filter { names: vec![self.name.clone()], ..Filter::default() };
        let mut watch = self.client.watch(filter).with_state().with_grace(self.ttl);
        let mut opening = JoinSet::new();
        opening.spawn(async move {
            while next_update(&mut watch).await? != WatchUpdate::Synced {}
            Ok(watch)
        });
        Some(opening)
    }

    async fn wait_until_open(
        &self,
        mut opening: OpeningWatch,
        on_wait: &mut impl FnMut(WaitReason),
    ) -> Result<Watch, Error> {
        loop {
            tokio::select! {
                // The task ends without a result only while the runtime is shutting down.
                Some(Ok(watch)) = opening.join_next() => return watch,
                () = sleep(self.client.options().timeout) => on_wait(WaitReason::WatchDelayed),
            }
        }
    }
}

/// Returns the next update of a watch with the state. Fails if the servers reject the watch.
async fn next_update(watch: &mut Watch) -> Result<WatchUpdate, Error> {
    watch.next_with_warnings().await.map_err(|error| match error {
        WatchError::Rejected(causes) => Error::NoResponse(causes),
        WatchError::Compacted { .. } => unreachable!("the watch has asked for no position"),
    })
}

/// Returns the loss of a permit that was granted at this revision, if the watch shows a plain lock.
fn plain_lock(watch: &Watch, granted_at: &Revision) -> Option<PermitLoss> {
    // The name was free at that revision, so an older grant is only left in a watch that lags.
    let name = watch.entries().next()?;
    match (name.token, granted_at) {
        (Token::Cp(token), Revision::Cp(revision)) if token <= *revision => None,
        _ => Some(PermitLoss::PlainLock { owner: name.holder_text().to_owned() }),
    }
}

/// Sets the conflict when somebody registers the name, because a plain lock ignores the queue.
async fn detect_plain_lock(
    mut watch: Watch,
    granted_at: Revision,
    conflict: Arc<SetOnce<PermitLoss>>,
) {
    let loss = loop {
        if let Some(loss) = plain_lock(&watch, &granted_at) {
            break loss;
        }
        if let Err(error) = next_update(&mut watch).await {
            break PermitLoss::WatchRejected(error);
        }
    };
    let _ = conflict.set(loss);
}

/// Wraps the name of an election, for code that works under either kind of lock.
impl From<HeldEntry> for Permit {
    fn from(entry: HeldEntry) -> Self {
        let entry = entry.release_on_drop();
        Self { entry, place: None, conflict: Arc::default(), conflict_watch: JoinSet::new() }
    }
}

impl Permit {
    fn new(lease: Lease, Admission { place, name, watch }: Admission) -> Self {
        let granted_at = place.granted.revision.clone();
        let mut permit = match name {
            Some(name) => Self { place: Some(place), ..HeldEntry { lease, bound: name }.into() },
            None => HeldEntry { lease, bound: place }.into(),
        };

        // If the watch shows a plain lock already, the permit must never count as held.
        if let Some(watch) = watch {
            permit.conflict = Arc::new(SetOnce::new_with(plain_lock(&watch, &granted_at)));
            let detecting = detect_plain_lock(watch, granted_at, permit.conflict.clone());
            permit.conflict_watch.spawn(detecting);
        }
        permit
    }

    /// Returns the fencing token. With a limit above 1, several fencing tokens are valid at a time.
    pub fn token(&self) -> Token {
        self.entry.token()
    }

    /// Returns the guard that lets a write succeed only while the permit is held. With a limit
    /// above 1 there is none, because the holders do not have the name.
    pub fn guard(&self) -> Option<Guard> {
        matches!(self.entry.granted().entry.holder, Holder::Owner(..)).then(|| self.entry.guard())
    }

    /// Returns whether the permit can still be relied on. Check this before each step of the work.
    pub fn is_held(&self) -> bool {
        !self.is_void() && self.entry.is_held()
    }

    /// Returns how long the permit can be relied on without another keep-alive. A holder that was
    /// [asked to yield](PermitLoss::is_yield) may use that time to save its work.
    pub fn remaining(&self) -> Duration {
        if self.is_void() { Duration::ZERO } else { self.entry.remaining() }
    }

    /// Returns whether the permit has ended although its first entry may still be held.
    fn is_void(&self) -> bool {
        self.conflict.initialized() || self.place.as_ref().is_some_and(BoundEntry::is_lost)
    }

    /// Waits until the permit is lost, or may be. The holder must then stop immediately.
    pub async fn lost(&self) -> PermitLoss {
        let place = self.place.as_ref().unwrap_or(&self.entry.bound);
        tokio::select! {
            biased;
            loss = self.conflict.wait() => loss.clone(),
            loss = place.lost() => PermitLoss::Entry(HeldEntryLoss::Taken(loss)),
            loss = self.entry.lost() => PermitLoss::Entry(loss),
        }
    }

    /// Passes the permit on to the next waiter. If this fails, the client keeps trying.
    pub async fn release(self) -> Result<(), Error> {
        self.entry.resign().await.map(drop)
    }

    /// Makes the history show an expiry instead of the release that follows. This is for work that
    /// was stopped shortly before the deadline, because keep-alives had failed.
    pub fn blame_expiry(&self) {
        self.entry.lease.own_lease().mark_expired();
    }
}
