//! The background task of a [`Lease`](crate::Lease), and the state that it shares with the owner.
//!
//! [`LeaseRenewer::run`] runs three loops concurrently, so that neither unresponsive servers nor a
//! large number of entries can delay keep-alives:
//!
//! - [`LeaseRenewer::keep_alive`] renews the lease. When the lease is lost, it either stops or
//!   creates a replacement, depending on [`Recovery`]. The lost lease is then a *previous lease*.
//! - [`LeaseRenewer::leave_unsure_servers`] looks for a server with a better [`Standing`]. In `ap`,
//!   a server is *unsure* while it may be missing entries, for example during a partition.
//! - [`LeaseRenewer::repair_entries`], in `repair.rs`, restores entries and their metadata.
//!
//! A keep-alive also detects entries that were deleted although the lease is alive (protocol H1).
//! Its response has a *digest*, a hash of the fencing tokens that the lease holds. If Alice holds
//! the tokens 7 and 9 but gets the digest of 9 alone, she sends both tokens, and learns that 7 has
//! ended. Only then does she extend her deadline.

use std::cmp::Ordering;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_api::{
    Action, Condition, DeleteOutcome, FailureReason, Holder, KEEP_ALIVE_LEN_MAX, KeepAliveReply,
    LeaseId, Mode, Page, Query, QueryResult, Rejection, Reply, Token, TokenDigest,
};
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use super::bindings::{Bindings, DigestPair, Recovery};
use super::entry_locks::EntryLocks;
use super::validity::LeaseValidity;
use crate::client::Client;
use crate::clock::BootInstant;
use crate::entries::{GrantedEntry, granted};
use crate::error::{Cause, Error};
use crate::event::{ClientEvent, LeaseLoss, MoveReason};
use crate::transport::call::{Call, Resend};
use crate::transport::failover::ServerPosition;
use crate::transport::options::CallOptions;
use crate::transport::search::{self, BRIEF_SEARCH_TIMEOUT, SEARCH_TIMEOUT, Standing};

/// The delay after a failed request is the TTL divided by this number, clamped to the two bounds
/// below. After a restart of all servers, it adds to the time for which entries are missing.
const RETRY_DIVISOR: u32 = 20;
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);
/// The time that a keep-alive may take even if the client's timeout is shorter (protocol H10).
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest wait for a keep-alive's response before the next server is asked too.
const HEDGE_DELAY_MAX: Duration = Duration::from_secs(1);

/// The state of a lease, which its owner and its background task share.
///
/// Invariants:
/// - Only [`LeaseRenewer::keep_alive`] replaces the lease, and only after it was lost. The response
///   to a keep-alive therefore always refers to the current lease, whereas any other response may
///   refer to a previous lease.
/// - Only [`LeaseRenewer::renew`] extends the deadline, and only after it has checked the entries.
///   Otherwise the owner of a deleted name would keep working for as long as its lease lives.
/// - While the lease is valid, the keep-alive loop limits each sleep and request to the time that
///   remains. Silent servers therefore cannot delay the notification of a loss.
/// - With [`Recovery::Never`], `id` never changes, and `loss` is set at most once. Otherwise `loss`
///   is never set.
#[derive(Debug)]
pub(super) struct LeaseRenewer {
    pub client: Client,
    pub recovery: Recovery,
    pub ttl: Duration,
    /// The current lease, or the lost one until it is replaced.
    pub id: watch::Sender<LeaseId>,
    /// The deadline of the lease in `id`.
    validity: Mutex<LeaseValidity>,
    /// The permanent loss of the lease, for which the owner can wait.
    pub loss: watch::Sender<Option<LeaseLoss>>,

    bindings: Mutex<Bindings>,
    /// Wakes an owner that waits for the loss of a name.
    pub bindings_changed: Notify,
    pub locks: EntryLocks,

    /// Requests an immediate keep-alive.
    pub renew_now: Notify,
    /// Requests a repair, after a server has confirmed or created the lease, or a release failed.
    pub repair_now: Notify,
    /// The server that last confirmed or replaced the lease, if it was unsure. Setting this starts
    /// a search for a better server.
    unsure_server: watch::Sender<Option<UnsureServer>>,
}

/// The reason for writing an entry.
#[derive(Clone, Copy, Debug)]
pub(super) enum Purpose {
    /// The application asks for the entry.
    Bind,
    /// The client holds the entry already. It must not wait for a reservation of each name, because
    /// all names have to be back before the servers are sure (protocol H4).
    Restore,
}

/// A server whose standing is below [`Standing::Sure`].
#[derive(Clone, Copy, Debug)]
struct UnsureServer {
    position: ServerPosition,
    standing: Standing,
}

impl UnsureServer {
    /// Returns `None` if the server is sure.
    fn new(position: ServerPosition, standing: Standing) -> Option<Self> {
        if standing < Standing::Sure { Some(Self { position, standing }) } else { None }
    }
}

/// A lease that a server has just created or confirmed.
struct NewLease {
    id: LeaseId,
    ttl: Duration,
    validity: LeaseValidity,
    unsure_server: Option<UnsureServer>,
}

impl NewLease {
    async fn create(client: &Client, ttl: Duration) -> Result<Self, Error> {
        let id = match client.mode() {
            // A client-chosen id makes the request idempotent.
            Mode::Cp => Some(random_id(client)),
            // A server-chosen id encodes where the lease was created, so that another node can tell
            // that it has not heard of the lease yet.
            Mode::Ap => None,
        };

        // The deadline counts from before the request, because the response may be delayed.
        let sent = client.env().now();
        let (reply, server) = client.create_lease_at(id.as_ref(), ttl, Resend::Hedged).await?;
        Ok(Self {
            id: reply.value.lease,
            ttl: reply.value.ttl,
            validity: LeaseValidity::new(sent, reply.value.ttl),
            unsure_server: UnsureServer::new(server, Standing::of(&reply.provenance)),
        })
    }
}

/// Starting.
impl LeaseRenewer {
    /// Creates the first lease.
    pub async fn create(client: &Client, ttl: Duration, recovery: Recovery) -> Result<Self, Error> {
        let begun = client.env().now();
        let mut lease = NewLease::create(client, ttl).await?;

        // A partitioned server would grant names that are already taken, and other clients would
        // not see its grants. So look briefly for a better server.
        let servers = client.servers();
        if let Some(UnsureServer { position, standing }) = lease.unsure_server
            && servers.may_delay_request()
        {
            let timeout = BRIEF_SEARCH_TIMEOUT.min(time_left(client, begun));
            if let Some(better) = search::find_better(servers, position, standing, timeout).await {
                servers.move_on(position, better, MoveReason::Unsure);
                // The first lease holds no entries, and simply expires.
                let client = client.with_timeout(time_left(client, begun));
                lease = NewLease::create(&client, ttl).await?;
            }
        }
        Ok(Self::new(client, lease, recovery))
    }

    /// Takes over a lease that has this TTL, and that its creator no longer keeps alive.
    pub async fn resume(client: &Client, id: &LeaseId, ttl: Duration) -> Result<Self, Error> {
        let sent = client.env().now();
        let reply = client.keep_alive(id, &[]).await?;
        let validity = LeaseValidity::new(sent, Duration::from_millis(reply.expires_in_ms));
        let lease = NewLease { id: id.clone(), ttl, validity, unsure_server: None };
        Ok(Self::new(client, lease, Recovery::BindAgain))
    }

    fn new(client: &Client, lease: NewLease, recovery: Recovery) -> Self {
        Self {
            client: client.clone(),
            recovery,
            ttl: lease.ttl,
            id: watch::Sender::new(lease.id),
            validity: Mutex::new(lease.validity),
            loss: watch::Sender::new(None),
            bindings: Mutex::new(Bindings::new(recovery)),
            bindings_changed: Notify::new(),
            locks: EntryLocks::default(),
            renew_now: Notify::new(),
            repair_now: Notify::new(),
            unsure_server: watch::Sender::new(None),
        }
    }

    /// Maintains the lease and its entries until the lease is permanently lost.
    pub async fn run(self: Arc<Self>) {
        tokio::select! {
            () = self.keep_alive() => {}
            () = self.leave_unsure_servers() => {}
            () = self.repair_entries() => {}
        }
    }
}

/// Keep-alives.
impl LeaseRenewer {
    /// Keeps the lease and its replacements alive. Returns when a lease is permanently lost.
    async fn keep_alive(&self) {
        loop {
            let loss = self.renew_until_lost().await;
            if self.recovery == Recovery::Never {
                debug_assert_eq!(*self.loss.borrow(), Some(loss), "the owner was not notified");
                return;
            }

            self.change_bindings(|bindings| bindings.lose_lease(self.id()));
            self.report(ClientEvent::LeaseLost(loss));
            self.replace().await;
        }
    }

    /// Renews the current lease periodically, until its deadline passes or a server ends it.
    async fn renew_until_lost(&self) -> LeaseLoss {
        let mut next_attempt = self.next_keep_alive();
        let mut harmless_mismatch = None;
        loop {
            // Timers stop while the machine is suspended. This sleep never exceeds the keep-alive
            // interval, which bounds how late a loss is noticed.
            let pause = next_attempt.since(self.client.env().now()).min(self.remaining());
            tokio::select! {
                () = sleep(pause) => {}
                () = self.renew_now.notified() => {}
            }
            if let Some(loss) = self.check_loss() {
                return loss;
            }

            next_attempt = match self.renew(&mut harmless_mismatch).await {
                Ok(()) => {
                    self.repair_now.notify_one();
                    self.next_keep_alive()
                }
                Err(error) => {
                    tracing::debug!(lease = %self.id(), %error, "a lease was not kept alive");
                    self.client.env().now().plus(self.retry_pause())
                }
            };
        }
    }

    fn next_keep_alive(&self) -> BootInstant {
        self.validity().next_keep_alive(self.client.env().jitter(0.0..1.0))
    }

    /// Renews the lease once, and extends the deadline when the status of every entry is known.
    ///
    /// `harmless_mismatch` caches the last digests that differed although no entry was missing.
    /// That happens when another client has bound entries to this lease.
    async fn renew(&self, harmless_mismatch: &mut Option<DigestPair>) -> Result<(), Error> {
        let sent = self.client.env().now();
        let own_digest = self.bindings().digest();
        let reply = self.send_keep_alive(&[]).await?;

        // If the digests differ, an entry may be gone. An error leaves the deadline unchanged.
        let digests = DigestPair { server: reply.digest, client: own_digest };
        if digests.server != digests.client && *harmless_mismatch != Some(digests) {
            let is_harmless = self.check_tokens(digests).await?;
            *harmless_mismatch = if is_harmless { Some(digests) } else { None };
        }

        self.validity().renew(sent, Duration::from_millis(reply.expires_in_ms));
        Ok(())
    }

    /// Sends all fencing tokens, so that the responses reveal which entries are gone. Returns true
    /// if none is gone, and neither of the two digests has changed meanwhile.
    async fn check_tokens(&self, digests: DigestPair) -> Result<bool, Error> {
        let tokens = self.bindings().tokens();
        let mut is_harmless = TokenDigest::from_iter(&tokens) == digests.client;
        for chunk in tokens.chunks(KEEP_ALIVE_LEN_MAX) {
            let reply = self.send_keep_alive(chunk).await?;
            is_harmless &= reply.holds_all() && reply.digest == digests.server;
        }
        Ok(is_harmless)
    }

    /// Sends a keep-alive that checks these fencing tokens. Records the entries that are gone, or
    /// the loss of the whole lease.
    async fn send_keep_alive(&self, tokens: &[Token]) -> Result<KeepAliveReply, Error> {
        let client = &self.client;
        let id = self.id();
        let seen_conflicts = self.bindings().seen_conflicts();
        let call = Call::keep_alive_reply(client.mode(), &id, tokens, &seen_conflicts);

        // A slow server must not use up the lease, so the next one is asked too (protocol H10).
        let time_limit = client.options().timeout.max(KEEP_ALIVE_TIMEOUT).min(self.remaining());
        let delay_max = HEDGE_DELAY_MAX.min(client.options().timeout / 2);
        let (response, server) = client.call_hedged(call, time_limit, delay_max).await?;

        let standing = Standing::of(&response.provenance);
        if standing > Standing::NoMajority {
            client.servers().note_majority(server);
        }

        match response.value {
            Ok(reply) => {
                self.unsure_server.send_replace(UnsureServer::new(server, standing));
                self.change_bindings(|bindings| bindings.apply_keep_alive(&reply));
                Ok(reply)
            }
            Err(rejection) => {
                // A rejection has its own search for a server, so the other loop need not search.
                self.unsure_server.send_replace(None);
                self.move_or_lose(&rejection, server, standing).await;
                Err(Error::rejected(rejection))
            }
        }
    }

    /// Handles a rejected keep-alive. The lease is lost, unless another `ap` server can help.
    async fn move_or_lose(
        &self,
        rejection: &Rejection,
        server: ServerPosition,
        standing: Standing,
    ) {
        let is_ap = self.client.mode() == Mode::Ap;
        let is_unknown = is_ap && *rejection == Rejection::LeaseUnknown;
        let may_survive = match self.recovery {
            Recovery::Never if is_unknown => self.search_for_lease(server, standing).await,
            Recovery::BindAgain if is_ap && standing < Standing::Sure => {
                self.move_before_replacing(server, standing).await
            }
            Recovery::Never | Recovery::BindAgain => false,
        };

        if !may_survive {
            let loss = if is_unknown { LeaseLoss::Unknown } else { LeaseLoss::Ended };
            self.validity().lose(loss);
        }
    }

    /// Replaces the lost lease. The repair then binds the entries to the new one.
    async fn replace(&self) {
        debug_assert_eq!(self.recovery, Recovery::BindAgain, "a final loss must not be undone");
        debug_assert!(self.check_loss().is_some(), "a valid lease must keep its deadline");

        let lease = self.create_replacement().await;
        *self.validity() = lease.validity;
        self.id.send_replace(lease.id.clone());
        self.report(ClientEvent::LeaseReplaced(lease.id));
        self.unsure_server.send_replace(lease.unsure_server);
        self.repair_now.notify_one();
    }

    /// Creates a lease, retrying until that succeeds.
    async fn create_replacement(&self) -> NewLease {
        let client = &self.client;
        let mut was_full = None;
        loop {
            let error = match NewLease::create(client, self.ttl).await {
                Ok(lease) => return lease,
                Err(error) => error,
            };

            // Report the first failure, and each change between an outage and a full registry.
            let is_full = is_registry_full(&error);
            if was_full != Some(is_full) {
                was_full = Some(is_full);
                self.report(ClientEvent::LeaseDelayed(error));
            }

            // The lost lease may have survived an outage. Keeping it alive keeps its members listed
            // until there is room (protocol H2), but does not extend the deadline.
            if is_full {
                let _ = client.call(Call::keep_alive(client.mode(), &self.id(), &[], &[])).await;
            }
            sleep(self.retry_pause()).await;
        }
    }
}

/// Moving between servers in `ap` (protocol H4).
impl LeaseRenewer {
    /// Looks for a better server whenever an unsure server has responded. Never returns.
    async fn leave_unsure_servers(&self) {
        let mut unsure_server = self.unsure_server.subscribe();
        while unsure_server.changed().await.is_ok() {
            let Some(unsure) = *unsure_server.borrow_and_update() else { continue };

            // A lease that is never replaced would be lost at a server that does not have it.
            let reason_to_move = |reply: &Reply<QueryResult>| {
                let is_better = Standing::of(&reply.provenance) > unsure.standing;
                let may_move = self.recovery == Recovery::BindAgain || has_lease(reply);
                if is_better && may_move { Some(MoveReason::Unsure) } else { None }
            };

            if self.try_move(unsure.position, reason_to_move).await {
                self.renew_now.notify_one();
                // Pause, because the keep-alive may fail at the new server and fall back to the
                // unsure one.
                sleep(self.retry_pause()).await;
            } else if unsure.standing == Standing::NoMajority {
                self.client.servers().report_no_majority(unsure.position);
            }
        }
    }

    /// Moves to a server that has a lease which is never replaced, and which `from` does not know.
    /// Returns whether the lease may survive.
    async fn search_for_lease(&self, from: ServerPosition, standing: Standing) -> bool {
        let is_any_sure = AtomicBool::new(standing == Standing::Sure);
        let reason_to_move = |reply: &Reply<QueryResult>| {
            is_any_sure.fetch_or(Standing::of(&reply.provenance) == Standing::Sure, Relaxed);
            if has_lease(reply) { Some(MoveReason::LeaseUnknown) } else { None }
        };
        if self.try_move(from, reason_to_move).await {
            return true;
        }

        // An unsure server may still receive the lease before the deadline. But a sure server that
        // lacks the lease would grant its names to the next client.
        !is_any_sure.load(Relaxed)
    }

    /// Tries to leave an unsure server that has rejected the lease, because a replacement should be
    /// created on a well-connected server. That server may even still have the lease. Returns
    /// whether the client has moved.
    async fn move_before_replacing(&self, from: ServerPosition, standing: Standing) -> bool {
        let reason_to_move = |reply: &Reply<QueryResult>| {
            match Standing::of(&reply.provenance).cmp(&standing) {
                Ordering::Greater => Some(MoveReason::Unsure),
                Ordering::Equal if has_lease(reply) => Some(MoveReason::LeaseUnknown),
                // Never move to a worse server, even if it has the lease. The client would return
                // to the server that it has just left.
                Ordering::Equal | Ordering::Less => None,
            }
        };
        self.try_move(from, reason_to_move).await
    }

    /// Queries the other servers for the lease, and moves to the first one whose response gives a
    /// reason to move. Returns whether there was such a server.
    async fn try_move(
        &self,
        from: ServerPosition,
        reason_to_move: impl Fn(&Reply<QueryResult>) -> Option<MoveReason>,
    ) -> bool {
        // Use a query, because a keep-alive would start an expiry timer on every server.
        let query = Query::Lease { lease: self.id(), page: Page { limit: 1, ..Page::default() } };
        let servers = self.client.servers();
        let options = CallOptions::with_timeout(SEARCH_TIMEOUT.min(self.remaining()));
        let is_wanted = |reply: &Reply<QueryResult>| reason_to_move(reply).is_some();
        let found = search::ask_others(servers, from, &query, &options, is_wanted).await;

        let Some((reply, to)) = found else { return false };
        let Some(reason) = reason_to_move(&reply) else { return false };
        servers.move_on(from, to, reason);
        true
    }
}

/// Methods that the owner and the repair use too.
impl LeaseRenewer {
    pub fn id(&self) -> LeaseId {
        self.id.borrow().clone()
    }

    /// Returns the time until the deadline, or zero if the current lease is lost.
    pub fn remaining(&self) -> Duration {
        self.validity().remaining(self.client.env().now())
    }

    /// Returns why the current lease is lost, if it is. If the loss is final, wakes all waiters.
    ///
    /// This reads the clock, so it is right even if the background task has not run for a while.
    pub fn check_loss(&self) -> Option<LeaseLoss> {
        let loss = self.validity().loss(self.client.env().now())?;
        if self.recovery == Recovery::Never {
            self.loss.send_if_modified(|published| {
                let before = published.replace(loss);
                debug_assert!(before.is_none_or(|first| first == loss), "a final loss has changed");
                before.is_none()
            });
        }
        Some(loss)
    }

    fn validity(&self) -> MutexGuard<'_, LeaseValidity> {
        self.validity.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the bindings. Changes that the owner must be notified of go through
    /// [`LeaseRenewer::change_bindings`].
    pub fn bindings(&self) -> MutexGuard<'_, Bindings> {
        self.bindings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the bindings, and notifies the owner of the resulting losses and events.
    pub fn change_bindings(&self, change: impl FnOnce(&mut Bindings)) {
        let mut bindings = self.bindings();
        change(&mut bindings);
        let events = bindings.take_events();

        // Unlock first, because the event handler may use the lease.
        drop(bindings);
        self.bindings_changed.notify_waiters();
        for event in events {
            self.report(event);
        }
    }

    /// Sends a registration or join that binds an entry to the lease `to`.
    pub async fn write_entry(
        &self,
        client: &Client,
        action: &Action,
        to: &LeaseId,
        purpose: Purpose,
    ) -> Result<GrantedEntry, Error> {
        let begun = client.env().now();
        let mut action = action.clone();
        if let Action::Register { lease, .. } | Action::Join { lease, .. } = &mut action {
            *lease = Some(to.clone());
        }

        let call = match purpose {
            Purpose::Bind => Call::execute(client.mode(), &action),
            Purpose::Restore => Call::restore(client.mode(), &action),
        };
        let result = client.call(call).await.and_then(granted);

        // The name may be taken only by a previous lease of this client. It is then handed over, on
        // the condition that nobody else has taken it meanwhile.
        if let Err(error) = &result
            && let Some(Rejection::NameTaken { current }) = error.rejection()
            && current.lease.as_ref().is_some_and(|lease| self.bindings().is_previous_lease(lease))
        {
            let handover = action.with_condition(Condition::Token(current.token));
            let client = client.with_timeout(time_left(client, begun));
            return client.execute(&handover).await.and_then(granted);
        }
        result
    }

    /// Deletes a name or membership, if it still has this fencing token.
    pub async fn delete_grant(
        &self,
        holder: &Holder,
        token: Token,
    ) -> Result<DeleteOutcome, Error> {
        match holder {
            Holder::Owner(name, _) => self.client.unregister(name, token).await,
            Holder::Member(group, member) => self.client.leave(group, member, token).await,
        }
    }

    /// Returns a random delay for the retry of a failed request.
    pub fn retry_pause(&self) -> Duration {
        let longest = (self.ttl / RETRY_DIVISOR).clamp(RETRY_MIN, RETRY_MAX);
        longest.mul_f64(self.client.env().jitter(0.5..1.0))
    }

    fn report(&self, event: ClientEvent) {
        self.client.servers().events().report(event);
    }
}

/// Returns whether a server rejected a request because it does not have the lease.
pub(super) fn lacks_lease(error: &Error) -> bool {
    matches!(error.rejection(), Some(Rejection::LeaseUnknown | Rejection::LeaseExpired))
}

/// Returns whether any server has rejected a command because the registry is full.
fn is_registry_full(error: &Error) -> bool {
    let (Error::NotApplied(causes) | Error::Unknown(causes)) = error else { return false };
    causes.by_server().iter().any(|(_, cause)| *cause == Cause::Server(FailureReason::Full))
}

fn has_lease(reply: &Reply<QueryResult>) -> bool {
    matches!(reply.value, QueryResult::Lease(_))
}

/// Returns the rest of the client's timeout, for an operation that needs several requests.
fn time_left(client: &Client, begun: BootInstant) -> Duration {
    client.options().timeout.saturating_sub(client.env().now().since(begun))
}

/// Returns an id that was never used before: 128 random bits.
fn random_id(client: &Client) -> LeaseId {
    let id = format!("{:016x}{:016x}", client.env().random(), client.env().random());
    id.parse().expect("hexadecimal digits make an id")
}
