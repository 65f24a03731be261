//! A fair semaphore: the first N members of a group hold its permits (protocol H5).
//!
//! A waiter takes a *place* in the queue by joining the group `NAME/waiters`, whose members are
//! ordered by their fencing tokens. It watches the group until fewer than N members are ahead. A
//! permit has the deadline of its place's lease, and a place that is lost is never restored.
//!
//! Each waiter brings its own limit, and N is the smallest limit among the waiter and those ahead.
//! If A, B and C join with the limits 3, 1 and 3, then C waits for B as well. Otherwise B would
//! work alongside C once A has left, although B allows only one holder.
//!
//! A *plain lock* is an [`Election`] for `NAME` itself, and ignores the queue. A holder with a
//! limit of 1 also registers `NAME`, so that the two exclude each other. A holder with a greater
//! limit cannot do that, and stops if somebody registers `NAME`.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, select_all};
use quorate_api::{Entry, Filter, Group as GroupName, Guard, Holder, Meta, Name, Owner, Token};
use tokio::sync::{Notify, SetOnce};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::election::{Election, HeldEntry, HeldEntryLoss};
use super::error::{RecipeError, may_retry, require_cp};
use super::group::Group;
use super::queue::{QueueView, WaiterMeta, limit_of};
use super::random;
use crate::client::Client;
use crate::entries::{IntoIdent, ident};
use crate::error::Error;
use crate::leases::lease::Lease;
use crate::watches::watch::{Watch, WatchError, WatchUpdate};

/// The delay after a failed attempt to join the queue.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The time that a waiter that gives up waits for the registry to confirm that it has left.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of waiters beyond the limit that one `Semaphore` adds to the queue. Each waiter
/// watches all the others, so hundreds of them would overload their process.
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
    queue: GroupName,
    limit: usize,
    ttl: Duration,
    /// Limits the number of this process's tasks that wait in the registry's queue.
    local_queue: Arc<tokio::sync::Semaphore>,
}

/// The requests that run while a waiter joins the queue, because they do not depend on its place. A
/// free permit then takes two round trips, or three with a limit of 1. Dropping this cancels them.
struct Preparation {
    /// The watch of the queue and the name, once it has their state.
    watch: JoinSet<Result<Watch, Error>>,
    /// The lease for the name, if the limit is 1.
    name_lease: JoinSet<Result<Lease, Error>>,
}

/// The reason why a waiter does not have its permit yet.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum WaitReason {
    /// This many holders and waiters are ahead in the queue.
    Queued { ahead: usize },
    /// The waiter's own limit would admit it, but an earlier member has this smaller limit.
    SmallerLimit { limit: usize },
    /// Other tasks of this process fill its places in the queue.
    QueuedLocally,
    /// No server can apply a request, or a plain lock has the name.
    Failed(Error),
    /// No server has shown the waiter its position within the client's timeout.
    WatchDelayed,
    /// The waiter has lost its place, and joins the queue again at the back.
    PlaceLost(HeldEntryLoss),
}

/// The right to work. Dropping a permit releases it in the background. Call [`Permit::release`]
/// before the process exits, because exiting cancels a background release.
#[derive(Debug)]
#[must_use = "dropping a permit releases it"]
pub struct Permit {
    /// The entries that have to be held: the name, the place, or both in this order. The first of
    /// them has the fencing token, and the permit ends at the earliest of their deadlines.
    entries: Vec<HeldEntry>,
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
        let queue = format!("{name}/waiters").parse()?;
        Ok(Self {
            client: client.clone(),
            name,
            owner,
            queue,
            limit,
            ttl: Duration::from_secs(10),
            local_queue,
        })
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

        // Each round takes a new place at the back. Dropping a place releases it.
        loop {
            let preparation = self.prepare();
            let place = tokio::select! {
                place = self.enqueue(&mut on_wait) => place?,
                () = &mut give_up => return Ok(None),
            };

            // The order matters: a lost place must not become a permit.
            let result = tokio::select! {
                biased;
                () = &mut give_up => Ok(None),
                loss = place.lost() => {
                    on_wait(WaitReason::PlaceLost(loss));
                    continue;
                }
                permit = self.wait_for_turn(&place, preparation, &mut on_wait) => permit.map(Some),
            };

            // After giving up or failing, leave now, because the process may be about to exit.
            let Ok(Some(mut permit)) = result else {
                let _ = timeout(LEAVE_TIMEOUT, place.resign()).await;
                return result;
            };

            // The process may have been paused since its turn came, so check the deadline again.
            permit.entries.push(place);
            if permit.is_held() {
                return Ok(Some(permit));
            }
        }
    }

    fn prepare(&self) -> Preparation {
        let filter = Filter {
            names: vec![self.name.clone()],
            groups: vec![self.queue.clone()],
            ..Filter::default()
        };

        // Like the waiter's lease, the watch survives rejections for one TTL (protocol H9).
        let mut watch = self.client.watch(filter).with_state().with_grace(self.ttl);
        let mut preparation = Preparation { watch: JoinSet::new(), name_lease: JoinSet::new() };
        preparation.watch.spawn(async move {
            while next_update(&mut watch).await? != WatchUpdate::Synced {}
            Ok(watch)
        });

        if self.limit == 1 {
            let client = self.client.clone();
            let ttl = self.ttl;
            preparation.name_lease.spawn(async move {
                let mut lease = client.lease(ttl).await?;
                lease.revokes_on_drop = true;
                Ok(lease)
            });
        }
        preparation
    }

    /// Joins the queue, and retries through an outage.
    async fn enqueue(&self, on_wait: &mut impl FnMut(WaitReason)) -> Result<HeldEntry, Error> {
        let queue = Group::new(&self.client, &self.queue)?;
        loop {
            // Use a new id each time, because an earlier attempt may have joined after all.
            let member = format!("{}/{:016x}", self.owner, random(&self.client));
            match queue.join_once(member, self.meta(), self.ttl).await {
                Ok(place) => return Ok(place.release_on_drop()),
                Err(error) if may_retry(&error) => on_wait(WaitReason::Failed(error)),
                Err(error) => return Err(error),
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Waits until it is the turn of `place`. The caller adds `place` to the returned permit.
    async fn wait_for_turn(
        &self,
        place: &HeldEntry,
        Preparation { watch, mut name_lease }: Preparation,
        on_wait: &mut impl FnMut(WaitReason),
    ) -> Result<Permit, RecipeError> {
        let (watch, view) = self.wait_in_queue(watch, place, on_wait).await?;

        // Several holders cannot share the name, so each of them keeps watching it.
        if self.limit > 1 {
            let mut permit = Permit::of(Vec::new());
            permit.conflict_watch.spawn(detect_plain_lock(watch, permit.conflict.clone()));
            return Ok(permit);
        }
        drop(watch);

        // A sole holder excludes a plain lock by taking the name itself. Usually the name is free.
        if view.name.is_none()
            && let Some(Ok(Ok(lease))) = name_lease.join_next().await
            && lease.is_held()
        {
            let register = self.client.register(&self.name, &self.owner).meta(self.meta());
            if let Ok(name) = HeldEntry::acquire(lease, register.action()?).await {
                return Ok(Permit::from(name));
            }
        }
        drop(name_lease);

        // An election waits for the name, retries after failures, and reports both.
        let election =
            Election::new(&self.client, &self.name, &self.owner)?.ttl(self.ttl).meta(self.meta());
        let name =
            election.campaign_reporting(|error| on_wait(WaitReason::Failed(error.clone()))).await?;
        Ok(Permit::from(name))
    }

    /// Follows the queue until `place` has no reason to wait, and reports each new reason.
    async fn wait_in_queue(
        &self,
        mut opening: JoinSet<Result<Watch, Error>>,
        place: &HeldEntry,
        on_wait: &mut impl FnMut(WaitReason),
    ) -> Result<(Watch, QueueView), RecipeError> {
        let timeout = self.client.options().timeout;
        let mut delay = pin!(sleep(timeout));
        let mut watch = loop {
            tokio::select! {
                // The task ends without a result only while the runtime is shutting down.
                Some(Ok(watch)) = opening.join_next() => break watch?,
                () = &mut delay => {
                    on_wait(WaitReason::WatchDelayed);
                    delay.set(sleep(timeout));
                }
            }
        };

        let mut view = QueueView::new(place.token(), watch.entries());
        let mut reported = None;
        loop {
            // Only a view that includes this waiter's join is known to include all earlier joins.
            // A stale view can then delay the permit, but cannot grant it too early.
            if view.has_own_place {
                let Some(reason) = self.reason_to_wait(&view)? else { return Ok((watch, view)) };
                if reported.as_ref() != Some(&reason) {
                    reported = Some(reason.clone());
                    on_wait(reason);
                }
            }

            tokio::select! {
                update = next_update(&mut watch) => {
                    if let WatchUpdate::Change(set) = update? {
                        set.changes.iter().for_each(|change| view.apply(change));
                    }
                }
                () = &mut delay, if reported.is_none() => {
                    on_wait(WaitReason::WatchDelayed);
                    delay.set(sleep(timeout));
                }
            }
        }
    }

    /// Returns why a waiter has to wait, or `None` if it is its turn.
    fn reason_to_wait(&self, view: &QueueView) -> Result<Option<WaitReason>, RecipeError> {
        // A name without the metadata of a semaphore's sole holder is a plain lock.
        if self.limit > 1
            && let Some(name) = &view.name
            && limit_of(name) != Some(1)
        {
            let owner = name.holder_text().to_owned();
            return Err(RecipeError::PlainLock { name: self.name.clone(), owner });
        }

        let ahead = view.ahead();
        if ahead >= self.limit {
            return Ok(Some(WaitReason::Queued { ahead }));
        }
        if let Some(limit) = view.smallest_limit_ahead()
            && ahead >= limit
        {
            return Ok(Some(WaitReason::SmallerLimit { limit }));
        }

        // The name of a holder with a limit of 1 can outlast its place in the queue.
        if self.limit > 1 && view.name.is_some() {
            return Ok(Some(WaitReason::SmallerLimit { limit: 1 }));
        }
        Ok(None)
    }

    fn meta(&self) -> Meta {
        Meta::encode(&WaiterMeta { limit: self.limit }).expect("it is a small object")
    }
}

/// Returns the next update of a watch with the state. Fails if the servers reject the watch.
async fn next_update(watch: &mut Watch) -> Result<WatchUpdate, Error> {
    watch.next_with_warnings().await.map_err(|error| match error {
        WatchError::Rejected(causes) => Error::NoResponse(causes),
        WatchError::Compacted { .. } => unreachable!("the watch has asked for no position"),
    })
}

/// Sets the conflict when somebody registers the name, because a plain lock ignores the queue.
async fn detect_plain_lock(mut watch: Watch, conflict: Arc<SetOnce<PermitLoss>>) {
    let loss = loop {
        if let Err(error) = next_update(&mut watch).await {
            break PermitLoss::WatchRejected(error);
        }

        // Names precede members, so this takes constant time.
        if let Some(Entry { holder: Holder::Owner(_, owner), .. }) = watch.entries().next() {
            break PermitLoss::PlainLock { owner: owner.to_string() };
        }
    };
    let _ = conflict.set(loss);
}

/// Wraps the name of an election, for code that works under either kind of lock.
impl From<HeldEntry> for Permit {
    fn from(entry: HeldEntry) -> Self {
        Self::of(vec![entry.release_on_drop()])
    }
}

impl Permit {
    fn of(entries: Vec<HeldEntry>) -> Self {
        Self { entries, conflict: Arc::default(), conflict_watch: JoinSet::new() }
    }

    /// Returns the fencing token. With a limit above 1, several fencing tokens are valid at a time.
    pub fn token(&self) -> Token {
        self.entries[0].token()
    }

    /// Returns the guard that lets a write succeed only while the permit is held. With a limit
    /// above 1 there is none, because the holders do not have the name.
    pub fn guard(&self) -> Option<Guard> {
        let first = &self.entries[0];
        matches!(first.granted().entry.holder, Holder::Owner(..)).then(|| first.guard())
    }

    /// Returns whether the permit can still be relied on. Check this before each step of the work.
    pub fn is_held(&self) -> bool {
        !self.conflict.initialized() && self.entries.iter().all(HeldEntry::is_held)
    }

    /// Returns how long the permit can be relied on without another keep-alive.
    pub fn remaining(&self) -> Duration {
        if self.conflict.initialized() {
            return Duration::ZERO;
        }
        self.entries.iter().map(HeldEntry::remaining).min().unwrap_or_default()
    }

    /// Waits until the permit is lost, or may be. The holder must then stop immediately.
    pub async fn lost(&self) -> PermitLoss {
        let losses = self.entries.iter().map(|entry| Box::pin(entry.lost()));
        tokio::select! {
            (loss, ..) = select_all(losses) => PermitLoss::Entry(loss),
            loss = self.conflict.wait() => loss.clone(),
        }
    }

    /// Passes the permit on to the next waiter. If this fails, the client keeps trying.
    pub async fn release(self) -> Result<(), Error> {
        let results = join_all(self.entries.into_iter().map(HeldEntry::resign)).await;
        for result in results {
            result?;
        }
        Ok(())
    }
}
