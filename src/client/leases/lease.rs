//! The public interface of a lease that is kept alive in the background.
//!
//! A [`Lease`] is a handle. It shares a [`LeaseRenewer`] with a background task, which sends the
//! keep-alives and restores entries. This file has the application's side: creating the lease,
//! checking its deadline, *binding* entries to it (registering or joining), and releasing them.
//!
//! A lease that was lost and replaced is a *previous lease*. A *stray* is a grant that nobody uses
//! but that may still exist, and that the background task deletes.

use std::sync::Arc;
use std::time::Duration;

use quorate_api::{
    Action, DeleteOutcome, Entry, Group, Holder, LeaseId, LeaseTerms, Member, Meta, Mode, Name,
    Outcome, Owner, Reply, SemaphoreBody, Token,
};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use super::ending;
use super::entry_locks::EntryGuard;
use super::renewer::{LeaseRenewer, Purpose, lacks_lease};
use super::status::{EntryState, EntryStatus, NameLoss, Recovery};
use crate::client::Client;
use crate::entries::{GrantedEntry, IntoIdent, RegisterRequest, unexpected_outcome};
use crate::error::{Cause, Causes, Error};
use crate::event::LeaseLoss;
use crate::transport::call::Call;
use crate::transport::epoch::OwnLease;
use crate::transport::options::{CallOptions, deadline_in};
use crate::transport::response::PermitOutcome;

impl Client {
    /// Creates a lease that keeps itself alive, for entries that should expire when this process
    /// exits. In `ap`, the client replaces the lease if it expires or is revoked (see [`Lease`]).
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, Error> {
        match self.mode() {
            Mode::Cp => self.single_lease(ttl).await,
            Mode::Ap => Lease::start(self, ttl, Recovery::BindAgain).await,
        }
    }

    /// Creates a lease for group memberships. In both modes, the client replaces it if it expires
    /// or is revoked. Do not hold a `cp` name under it, because the owner would never learn that it
    /// has to stop.
    pub async fn membership_lease(&self, ttl: Duration) -> Result<Lease, Error> {
        Lease::start(self, ttl, Recovery::BindAgain).await
    }

    /// Resumes the [membership lease](Client::membership_lease) of a process that has stopped. Its
    /// entries remain. Join them again through the returned lease, or the client will not restore
    /// them if they are deleted later.
    ///
    /// # Errors
    ///
    /// [`Error::Rejected`] if the lease has expired, or belongs to another credential.
    pub async fn resume_membership_lease(
        &self,
        id: &LeaseId,
        ttl: Duration,
    ) -> Result<Lease, Error> {
        LeaseRenewer::resume(self, id, ttl).await.map(Lease::spawn)
    }

    /// Creates a lease that keeps itself alive, and is not replaced in either mode. Its id never
    /// changes, and its names are never registered again. It is lost when keep-alives fail for too
    /// long (see [`Lease`]). In `ap`, it is also lost when a sure server does not know it and no
    /// other responding server does.
    pub async fn single_lease(&self, ttl: Duration) -> Result<Lease, Error> {
        Lease::start(self, ttl, Recovery::Never).await
    }
}

/// A lease that keeps itself alive until it is [closed](Lease::close) or dropped. A dropped lease
/// expires after its TTL. If it was [lost](Lease::lost), dropping it revokes it in the background,
/// so keep it until the work that depends on it has ended.
///
/// **In `cp`**, and for [`Client::single_lease`], the lease counts as [lost](Lease::lost) when nine
/// tenths of its TTL have passed since the last successful keep-alive was *sent*. The owner can
/// therefore stop before another client gets its names, provided that this machine's clock is at
/// most a tenth slower than the server's. [`Lease::is_held`] is accurate immediately, even after
/// the machine was suspended. Check it before each step that requires exclusive ownership.
///
/// A lease whose holder is [asked to yield](LeaseLoss::Yielded) counts as lost too, but keeps its
/// [remaining](Lease::remaining) time. Close it once all work under it has stopped.
///
/// **In `ap`**, and for [`Client::membership_lease`], the lease is replaced instead of being lost.
/// If it is revoked, expires or is unknown to the server, the client creates a new lease and binds
/// all entries to it, with new fencing tokens. An `ap` client also fails over from a server that
/// cannot reach a majority to one that can, and from an unsure server (one that may be missing
/// entries) to a sure one.
///
/// If an entry is deleted while its lease is alive, the next keep-alive detects that. A name is
/// then [lost](Lease::next_loss). A member rejoins automatically, unless another process has since
/// joined as the same member and is still in the group. Rejoining would undo [`Client::leave`], so
/// use [`Lease::release`] to delete an entry.
#[derive(Debug)]
#[must_use = "a dropped lease is no longer kept alive"]
pub struct Lease {
    renewer: Arc<LeaseRenewer>,
    task: JoinHandle<()>,
    /// True if dropping the lease revokes it in the background, instead of letting it expire.
    pub(crate) revokes_on_drop: bool,
    /// True if [`Lease::close`] has left nothing for `Drop` to revoke.
    is_revoked: bool,
    /// True once [`Lease::close`] has begun. A deadline that passes later is not its cause.
    is_closing: bool,
}

/// An entry's original grant and its current state.
#[derive(Debug)]
pub(crate) struct BoundEntry {
    pub granted: GrantedEntry,
    pub state: watch::Receiver<EntryState>,
}

impl BoundEntry {
    pub fn is_lost(&self) -> bool {
        matches!(self.state.borrow().status, EntryStatus::Lost(_))
    }

    /// Waits until the entry is lost although its lease is not.
    pub async fn lost(&self) -> Box<NameLoss> {
        let mut state = self.state.clone();
        loop {
            if let EntryStatus::Lost(loss) = &state.borrow_and_update().status {
                return loss.clone();
            }
            if state.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}

impl Lease {
    async fn start(client: &Client, ttl: Duration, recovery: Recovery) -> Result<Self, Error> {
        LeaseRenewer::create(client, ttl, recovery).await.map(Self::spawn)
    }

    /// Starts the background task, which runs until the handle is closed or dropped.
    fn spawn(renewer: LeaseRenewer) -> Self {
        let renewer = Arc::new(renewer);
        Self {
            task: tokio::spawn(renewer.clone().run()),
            renewer,
            revokes_on_drop: false,
            is_revoked: false,
            is_closing: false,
        }
    }

    /// Returns the current id, which changes when the lease is replaced. Only entries that were
    /// created with this `Lease`'s methods move to the new lease.
    pub fn id(&self) -> LeaseId {
        self.renewer.id()
    }

    /// Returns the time after which the lease expires without a keep-alive.
    pub fn ttl(&self) -> Duration {
        self.renewer.ttl
    }

    /// Returns whether the lease is not [lost](Lease::lost). Once lost, a lease stays lost.
    pub fn is_held(&self) -> bool {
        match self.renewer.recovery {
            Recovery::BindAgain => true,
            // Check the deadline here, because the background task may not have run since a pause.
            Recovery::Never => self.renewer.check_loss().is_none(),
        }
    }

    /// Returns how long the lease can be relied on without another keep-alive. That is zero while
    /// it is being replaced, and after any loss but a yield.
    pub fn remaining(&self) -> Duration {
        self.renewer.remaining()
    }

    /// Waits until the lease is permanently lost. The owner must then stop all work that depends on
    /// it.
    pub async fn lost(&self) -> LeaseLoss {
        let mut receiver = self.renewer.final_loss.subscribe();
        let loss = receiver.wait_for(Option::is_some).await.expect("this lease keeps the sender");
        loss.expect("the wait ends only with a loss")
    }

    /// Waits for the next name that is lost although the lease is not.
    pub async fn next_loss(&self) -> NameLoss {
        loop {
            // Subscribe before checking, so that a loss in between is not missed.
            let changed = self.renewer.bindings_changed.notified();
            if let Some(loss) = self.renewer.bindings().take_loss() {
                return loss;
            }
            changed.await;
        }
    }

    /// Registers a name until this lease ends, or the name is [lost](Lease::next_loss).
    ///
    /// This is idempotent, so it does not exclude other tasks that use the same lease and owner.
    /// For that, use an [`Election`](crate::Election).
    pub async fn register(
        &self,
        name: impl IntoIdent<Name>,
        owner: impl IntoIdent<Owner>,
        meta: impl IntoIdent<Meta>,
    ) -> Result<GrantedEntry, Error> {
        self.register_with(self.renewer.client.register(name, owner).meta(meta)).await
    }

    /// Registers a name like [`Lease::register`], with a request that may have a condition.
    pub async fn register_with(&self, request: RegisterRequest<'_>) -> Result<GrantedEntry, Error> {
        Ok(self.bind(request.action()?).await?.granted)
    }

    /// Stays in a group until this lease ends. Joining again changes the member's metadata.
    pub async fn join(
        &self,
        group: impl IntoIdent<Group>,
        member: impl IntoIdent<Member>,
        meta: impl IntoIdent<Meta>,
    ) -> Result<GrantedEntry, Error> {
        let action = self.renewer.client.join(group, member).meta(meta).action()?;
        self.renewer.bindings().hidden.remove(&holder_of(&action));
        Ok(self.bind(action).await?.granted)
    }

    /// `cp`: joins like [`Lease::join`], as a member that only [`Client::with_hidden`] returns.
    /// After an error, the member may still be shown.
    pub async fn join_hidden(
        &self,
        group: impl IntoIdent<Group>,
        member: impl IntoIdent<Member>,
        meta: impl IntoIdent<Meta>,
    ) -> Result<GrantedEntry, Error> {
        let action = self.renewer.client.join(group, member).meta(meta).action()?;
        self.renewer.bindings().hidden.insert(holder_of(&action));
        Ok(self.bind(action).await?.granted)
    }

    /// `cp`: sets what becomes of the entries when the current lease ends, and returns that lease's
    /// id. A replacement has no terms.
    pub async fn set_terms(&self, terms: &LeaseTerms) -> Result<LeaseId, Error> {
        let lease = self.own_lease();
        let ttl_ms = self.ttl().as_millis() as u64;
        let action =
            Action::CreateLease { lease: Some(lease.id.clone()), ttl_ms, credential: None };
        let call = Call::create_lease_with_terms(&action, terms).under(&lease, &action);
        match self.renewer.client.call(call).await?.value {
            Outcome::LeaseHeld { lease, .. } => Ok(lease),
            other => Err(unexpected_outcome(other)),
        }
    }

    /// Deletes an entry that was registered or joined through this lease. In `ap`, it is deleted on
    /// all servers, as with [`Lease::close`]. After a failure, the lease keeps trying.
    pub async fn release(&self, granted: &GrantedEntry) -> Result<DeleteOutcome, Error> {
        let renewer = &self.renewer;
        let Entry { holder, token, .. } = &granted.entry;
        renewer.begin_release();

        // Forget the entry first, so that the background task does not restore it.
        let Some(state) = renewer.bindings().release(holder) else {
            return renewer.delete_grant(holder, *token).await;
        };

        // There is no need to wait for a repair in flight, whose grant will become a stray.
        let _guard = renewer.locks.try_lock(holder);
        if renewer.client.mode() == Mode::Cp {
            return self.delete_released(holder, &state).await;
        }

        // In `ap`, each side of a partition may have a grant, under any of this client's leases.
        let leases = renewer.bindings().all_leases(&self.id());
        let (result, is_deleted_anywhere) = tokio::join!(
            self.delete_released(holder, &state),
            ending::delete_everywhere(&renewer.client, holder, &leases)
        );
        if is_deleted_anywhere { Ok(DeleteOutcome::Now) } else { result }
    }

    /// Deletes the latest grant of a released entry, or leaves that to the background task.
    async fn delete_released(
        &self,
        holder: &Holder,
        state: &EntryState,
    ) -> Result<DeleteOutcome, Error> {
        let renewer = &self.renewer;

        // A membership that is not held may belong to another process with the same member id. In
        // `cp`, that process inherits the fencing token, so the repair has to look the member up
        // before it deletes anything.
        if state.status != EntryStatus::Held && matches!(holder, Holder::Member(..)) {
            if renewer.client.mode() == Mode::Cp {
                renewer.bindings().add_stray(holder.clone(), state.token);
                renewer.repair_now.notify_one();
            }
            return Ok(DeleteOutcome::Before);
        }

        // Record the stray first, so that the grant is deleted even if this call is cancelled.
        renewer.bindings().add_stray(holder.clone(), state.token);
        let result = renewer.delete_grant(holder, state.token).await;
        if result.as_ref().is_err_and(Error::is_transient) {
            renewer.repair_now.notify_one();
        } else {
            renewer.bindings().forget_stray(holder, state.token);
        }
        result.map_err(ending::retried_later)
    }

    /// Lists all entries of the lease, and restores the metadata that was last written through this
    /// `Lease`. In `ap`, that happens automatically whenever a keep-alive reveals a difference.
    pub async fn reconcile(&self) -> Result<Vec<Entry>, Error> {
        self.renewer.restore_meta().await
    }

    /// Stops restoring an entry without deleting it, so that another lease can take it over
    /// without a gap. Until then, the entry lasts as long as the current lease.
    pub fn forget(&self, granted: &GrantedEntry) {
        self.renewer.bindings().forget(&granted.entry.holder);
    }

    /// Revokes the lease, which deletes everything bound to it.
    ///
    /// In `ap`, this lease and the previous ones are revoked on all servers concurrently, so that
    /// neither side of a partition keeps their entries. A server that hangs delays the result until
    /// the client's timeout.
    ///
    /// If this fails or is cancelled, the client keeps trying in the background. Of thousands of
    /// concurrent calls, those that have waited for half of the timeout fail in this way.
    pub async fn close(mut self) -> Result<DeleteOutcome, Error> {
        // If this call fails or is cancelled, `Drop` continues in the background (protocol H12).
        self.revokes_on_drop = true;
        self.is_closing = true;
        self.task.abort();
        self.renewer.begin_release();

        let client = &self.renewer.client;
        let id = self.id();
        let is_replaceable = self.renewer.recovery == Recovery::BindAgain;
        let is_lost = self.renewer.check_loss().is_some();
        let mut leases = self.renewer.bindings().all_leases(&id);
        let has_previous = leases.len() > 1;

        let result = match client.mode() {
            // No server has been able to create the replacement lease, so a revocation would only
            // time out.
            Mode::Cp if is_replaceable && is_lost => Ok(DeleteOutcome::Before),
            Mode::Cp => ending::revoke_in_turn(client, &self.own_lease()).await,
            Mode::Ap if is_lost => {
                ending::revoke_lost(client, &leases).await;
                Ok(DeleteOutcome::Before)
            }
            Mode::Ap => {
                leases.retain(|lease| *lease != id);
                let (result, ()) = tokio::join!(
                    ending::revoke_everywhere(client, &id),
                    ending::revoke_lost(client, &leases)
                );
                result
            }
        };

        // `self` is dropped on return, which revokes whatever may be left.
        self.is_revoked = result.is_ok() && !is_lost && !has_previous;
        match result {
            // The lease is already gone, as the next keep-alive would have discovered.
            Err(error) if is_replaceable && lacks_lease(&error) => Ok(DeleteOutcome::Before),
            result => result.map_err(ending::retried_later),
        }
    }

    pub(crate) fn own_lease(&self) -> Arc<OwnLease> {
        self.renewer.own_lease()
    }

    /// Disables the automatic rejoin of removed members.
    pub(crate) fn without_rejoins(self) -> Self {
        self.renewer.bindings().members_rejoin = false;
        self
    }

    /// Binds the first entry. If that fails or is cancelled, the lease is revoked, because the
    /// entry may still have been granted.
    pub(crate) async fn bind_first(mut self, action: Action) -> Result<(Self, BoundEntry), Error> {
        // A cancellation drops `self`, which then revokes the lease.
        self.revokes_on_drop = true;
        match self.bind(action).await {
            Ok(bound) => {
                self.revokes_on_drop = false;
                Ok((self, bound))
            }
            Err(error) => {
                let _ = self.close().await;
                Err(error)
            }
        }
    }

    /// Sends a command that binds an entry to this lease. If the lease turns out to be lost and is
    /// replaced in time, the entry is bound to the next one.
    pub(crate) async fn bind(&self, action: Action) -> Result<BoundEntry, Error> {
        self.bind_for(Purpose::Bind, action, self.renewer.client.options().timeout).await
    }

    /// Binds a name, or waits in its queue for up to `wait`. After `Queued`, the name may be
    /// granted at any time, so the caller must either repeat this, or revoke the lease.
    pub(crate) async fn bind_in_turn(
        &self,
        action: Action,
        wait: Duration,
    ) -> Result<BoundEntry, Error> {
        // The first server gets half of the timeout.
        let timeout = self.renewer.client.options().timeout.saturating_add(2 * wait);
        self.bind_for(Purpose::Wait(wait), action, timeout).await
    }

    /// Asks for a permit of a semaphore, and waits for up to `wait`. `place` is the fencing token
    /// of this lease's place in the queue, if it is known. The caller has to adopt the entries.
    pub(crate) async fn request_permit(
        &self,
        semaphore: &Name,
        body: &SemaphoreBody,
        place: Option<Token>,
        wait: Duration,
    ) -> Result<Reply<PermitOutcome>, Error> {
        // The first server gets half of the timeout.
        let client = &self.renewer.client;
        let client = client.with_timeout(client.options().timeout.saturating_add(2 * wait));
        let lease = self.own_lease();
        client.call(Call::permit(semaphore, body, place, &lease, wait)).await
    }

    async fn bind_for(
        &self,
        purpose: Purpose,
        action: Action,
        timeout: Duration,
    ) -> Result<BoundEntry, Error> {
        let renewer = &self.renewer;
        let deadline = deadline_in(timeout);
        let holder = holder_of(&action);
        let _guard = self.lock_entry(&holder, deadline).await?;

        let mut leases = renewer.lease.subscribe();
        loop {
            let lease = leases.borrow_and_update().clone();
            let time_left = deadline.saturating_duration_since(Instant::now());
            let client = renewer.client.with_options(CallOptions {
                timeout: time_left,
                acks: renewer.acks,
                ..renewer.client.options().clone()
            });
            match renewer.write_entry(&client, &holder, &action, &lease, purpose).await {
                Ok(granted) => return Ok(self.track(granted, action, lease)),
                Err(error) if lacks_lease(&error) && renewer.recovery == Recovery::BindAgain => {
                    // The keep-alive makes the background task notice the loss, and replace the
                    // lease.
                    renewer.renew_now.notify_one();
                    if timeout_at(deadline, leases.changed()).await.is_err() {
                        return Err(error);
                    }
                }
                Err(error @ Error::Unknown(_)) => {
                    // A repair must not undo this write if it was applied.
                    renewer.bindings().set_action(&holder, action);
                    return Err(error);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Records an entry that `action` has bound to `lease`, so that keep-alives detect its loss.
    fn track(&self, granted: GrantedEntry, action: Action, lease: Arc<OwnLease>) -> BoundEntry {
        let Entry { holder, token, .. } = &granted.entry;
        let state = self.renewer.bindings().bind(&granted.entry, action, &lease.id);
        if let Holder::Owner(name, _) = holder {
            let held_name = self.renewer.client.holdings.add_name(name, *token, lease);
            self.renewer.bindings().keep_held_name(holder, held_name);
        }
        BoundEntry { granted, state }
    }

    /// Records an entry that a server has bound to this lease, which must never be replaced.
    pub(crate) fn adopt(&self, granted: GrantedEntry) -> BoundEntry {
        let meta = granted.entry.meta.clone();
        let action = match granted.entry.holder.clone() {
            Holder::Owner(name, owner) => Action::register(name, owner, meta, None),
            Holder::Member(group, member) => Action::Join { group, member, meta, lease: None },
        };
        self.track(granted, action, self.own_lease())
    }

    /// Waits until no earlier request can interfere with a write of this entry. The caller's
    /// command has not been sent yet, so no error may suggest that it was applied.
    async fn lock_entry<'a>(
        &'a self,
        holder: &'a Holder,
        deadline: Instant,
    ) -> Result<EntryGuard<'a>, Error> {
        let locking = self.renewer.lock_and_delete_strays(holder);
        let Ok(result) = timeout_at(deadline, locking).await else {
            let causes = Causes::of("an earlier request for this entry", Cause::TimedOut);
            return Err(Error::NotApplied(causes));
        };
        match result {
            Err(Error::Unknown(causes) | Error::NoResponse(causes)) => {
                Err(Error::NotApplied(causes))
            }
            result => result,
        }
    }
}

fn holder_of(action: &Action) -> Holder {
    match action {
        Action::Register { name, owner, .. } => Holder::Owner(name.clone(), owner.clone()),
        Action::Join { group, member, .. } => Holder::Member(group.clone(), member.clone()),
        _ => unreachable!("only registrations and joins are bound"),
    }
}

/// Stops the keep-alives. A lease that was given up or lost is also revoked in the background.
impl Drop for Lease {
    fn drop(&mut self) {
        self.task.abort();
        if !self.is_closing {
            self.renewer.begin_release();
        }

        // A lost lease may have survived an outage, and would keep its names for another TTL.
        let is_given_up = self.revokes_on_drop || !self.is_held();
        if !is_given_up || self.is_revoked {
            return;
        }

        // Without a runtime, the lease can only expire.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let current = self.own_lease();
        let leases = self.renewer.bindings().all_leases(&current.id);
        for id in leases.into_iter().rev() {
            let lease =
                if id == current.id { current.clone() } else { Arc::new(OwnLease::new(id)) };
            let client = self.renewer.client.clone();
            runtime.spawn(ending::revoke_eventually(client, lease, self.ttl()));
        }
    }
}
