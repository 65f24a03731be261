//! The background task of a [`Lease`](crate::Lease). Three loops run concurrently, so that neither
//! unresponsive servers nor a large number of entries can delay keep-alives:
//!
//! - [`LeaseRenewer::keep_alive`] renews the lease, and replaces it when it is lost
//! - [`LeaseRenewer::leave_unsure_servers`] looks for a server with a better [`Standing`]
//! - [`LeaseRenewer::repair_entries`] restores entries and their metadata (protocol H2, H11)

use std::cmp::Ordering;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_api::{
    Action, Condition, DeleteOutcome, FailureReason, Holder, KEEP_ALIVE_LEN_MAX, KeepAliveReply,
    LeaseId, Mode, Page, Query, QueryResult, Rejection, Reply, Token, TokenDigest,
};
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use super::bindings::{Bindings, Recovery};
use super::entry_locks::EntryLocks;
use super::validity::LeaseValidity;
use crate::client::Client;
use crate::entries::{GrantedEntry, granted};
use crate::error::{Cause, Error};
use crate::event::{ClientEvent, LeaseLoss, MoveReason};
use crate::transport::call::{Call, Resend};
use crate::transport::failover::Position;
use crate::transport::options::CallOptions;
use crate::transport::search::{self, BRIEF_SEARCH_TIMEOUT, SEARCH_TIMEOUT, Standing};

/// The delay after a failed request is the TTL divided by this number, clamped to the two bounds
/// below. After a restart of all servers, it adds to the time for which entries are missing.
const RETRY_SHARE: u32 = 20;
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);
/// The time that a keep-alive may take even if the client's timeout is shorter (protocol H10).
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest wait for a keep-alive's response before the next server is asked too.
const HEDGE_DELAY_MAX: Duration = Duration::from_secs(1);

/// The state of a lease, which its owner and its background task share.
///
/// Only [`LeaseRenewer::keep_alive`] replaces the lease. The response to a keep-alive therefore
/// always refers to the current lease, whereas any other response may refer to a former lease.
#[derive(Debug)]
pub(crate) struct LeaseRenewer {
    pub client: Client,
    pub recovery: Recovery,
    pub ttl: Duration,
    /// The current lease, or the lost one until it is replaced.
    pub id: watch::Sender<LeaseId>,
    /// Set when the lease is permanently lost.
    pub loss: watch::Sender<Option<LeaseLoss>>,
    pub bindings_changed: Notify,
    /// Requests an immediate keep-alive.
    pub renew_now: Notify,
    pub locks: EntryLocks,
    validity: Mutex<LeaseValidity>,
    bindings: Mutex<Bindings>,
    /// Notified whenever a server has confirmed or created the lease, or a release has failed.
    pub repair_now: Notify,
    /// The server that responded to the last keep-alive, if it was unsure.
    unsure_server: watch::Sender<Option<(Position, Standing)>>,
}

/// Why an entry is written.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Purpose {
    /// The application asks for the entry.
    Bind,
    /// The client holds the entry already. It must not wait for a reservation of each name, because
    /// all names have to be back before the servers are sure (protocol H4).
    Restore,
}

/// A lease that a server has just created or confirmed.
struct NewLease {
    id: LeaseId,
    ttl: Duration,
    validity: LeaseValidity,
    /// The server, if it was unsure.
    unsure_server: Option<(Position, Standing)>,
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
        let sent = client.env().now();
        let (reply, server) = client.create_lease_at(id.as_ref(), ttl, Resend::Hedged).await?;
        let id = reply.value.lease;
        let ttl = reply.value.ttl;
        let standing = Standing::of(&reply.provenance);
        let unsure_server = (standing < Standing::Sure).then_some((server, standing));
        Ok(Self { id, ttl, validity: LeaseValidity::new(sent, ttl), unsure_server })
    }
}

/// Returns an id that was never used before: 128 random bits.
fn random_id(client: &Client) -> LeaseId {
    let id = format!("{:016x}{:016x}", client.env().random(), client.env().random());
    id.parse().expect("hexadecimal digits make an id")
}

/// Returns whether a server rejected a request because it does not have the lease.
pub(crate) fn lacks_lease(error: &Error) -> bool {
    matches!(error.rejection(), Some(Rejection::LeaseUnknown | Rejection::LeaseExpired))
}

/// Returns whether any server has rejected a command because the registry is full.
fn is_registry_full(error: &Error) -> bool {
    let (Error::NotApplied(causes) | Error::Unknown(causes)) = error else { return false };
    causes.by_server().iter().any(|(_, cause)| *cause == Cause::Server(FailureReason::Full))
}

/// Methods for the owner of the lease.
impl LeaseRenewer {
    /// Creates the first lease.
    pub async fn create(client: &Client, ttl: Duration, recovery: Recovery) -> Result<Self, Error> {
        let begun = client.env().now();
        let left = || client.options().timeout.saturating_sub(client.env().now().since(begun));
        let mut new = NewLease::create(client, ttl).await?;
        // A partitioned server would grant names that are already taken, and other clients would
        // not see its grants.
        if let Some((unsure, standing)) = new.unsure_server
            && client.servers().may_delay_request()
            && let Some(better) = search::find_better(
                client.servers(),
                unsure,
                standing,
                BRIEF_SEARCH_TIMEOUT.min(left()),
            )
            .await
        {
            client.servers().move_on(unsure, better, MoveReason::Unsure);
            // The first lease holds no entries, and simply expires.
            new = NewLease::create(&client.with_timeout(left()), ttl).await?;
        }
        Ok(Self::of(client, new, recovery))
    }

    /// Takes over a lease that has this TTL, and that its creator no longer keeps alive.
    pub async fn resume(client: &Client, id: &LeaseId, ttl: Duration) -> Result<Self, Error> {
        let sent = client.env().now();
        let reply = client.keep_alive(id, &[]).await?;
        let validity = LeaseValidity::new(sent, Duration::from_millis(reply.expires_in_ms));
        Ok(Self::of(
            client,
            NewLease { id: id.clone(), ttl, validity, unsure_server: None },
            Recovery::BindAgain,
        ))
    }

    fn of(client: &Client, new: NewLease, recovery: Recovery) -> Self {
        Self {
            client: client.clone(),
            recovery,
            ttl: new.ttl,
            id: watch::Sender::new(new.id),
            loss: watch::Sender::new(None),
            bindings_changed: Notify::new(),
            renew_now: Notify::new(),
            locks: EntryLocks::default(),
            validity: Mutex::new(new.validity),
            bindings: Mutex::new(Bindings::new(recovery)),
            repair_now: Notify::new(),
            unsure_server: watch::Sender::new(None),
        }
    }

    pub fn id(&self) -> LeaseId {
        self.id.borrow().clone()
    }

    pub fn remaining(&self) -> Duration {
        self.validity().remaining(self.client.env().now())
    }

    /// Returns why the current lease is lost, if it is. If the loss is final, wakes all waiters.
    pub fn check_loss(&self) -> Option<LeaseLoss> {
        let loss = self.validity().loss(self.client.env().now());
        if loss.is_some() && self.recovery == Recovery::Never {
            self.loss.send_if_modified(|known| std::mem::replace(known, loss) != loss);
        }
        loss
    }

    /// Locks the bindings. Changes that the owner must be notified of go through
    /// [`LeaseRenewer::change_bindings`].
    pub fn bindings(&self) -> MutexGuard<'_, Bindings> {
        self.bindings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a command that binds an entry to a lease. A name that one of this client's former
    /// leases still has is handed over.
    pub async fn send(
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

        let Some(Rejection::NameTaken { current }) =
            result.as_ref().err().and_then(Error::rejection)
        else {
            return result;
        };
        if !current.lease.as_ref().is_some_and(|lease| self.bindings().is_former(lease)) {
            return result;
        }

        let left = client.options().timeout.saturating_sub(client.env().now().since(begun));
        let handover = action.with_condition(Condition::Token(current.token));
        client.with_timeout(left).execute(&handover).await.and_then(granted)
    }

    pub async fn end(&self, holder: &Holder, token: Token) -> Result<DeleteOutcome, Error> {
        match holder {
            Holder::Owner(name, _) => self.client.unregister(name, token).await,
            Holder::Member(group, member) => self.client.leave(group, member, token).await,
        }
    }

    fn validity(&self) -> MutexGuard<'_, LeaseValidity> {
        self.validity.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the bindings, and notifies the owner of the resulting losses and events.
    pub fn change_bindings(&self, change: impl FnOnce(&mut Bindings)) {
        let mut bindings = self.bindings();
        change(&mut bindings);
        let events = bindings.take_events();
        // Unlock first, because the event handler may use the lease.
        drop(bindings);
        self.bindings_changed.notify_waiters();
        events.into_iter().for_each(|event| self.report(event));
    }

    fn report(&self, event: ClientEvent) {
        self.client.servers().events().report(event);
    }

    pub fn retry_pause(&self) -> Duration {
        (self.ttl / RETRY_SHARE)
            .clamp(RETRY_MIN, RETRY_MAX)
            .mul_f64(self.client.env().jitter(0.5..1.0))
    }
}

/// Keep-alives.
impl LeaseRenewer {
    /// Keeps the lease and its replacements alive. Returns when a lease is permanently lost.
    pub async fn keep_alive(&self) {
        loop {
            let loss = self.renew_until_lost().await;
            if self.recovery == Recovery::Never {
                return;
            }
            self.change_bindings(|bindings| bindings.lose_lease(self.id()));
            self.report(ClientEvent::LeaseLost(loss));
            self.replace().await;
        }
    }

    async fn renew_until_lost(&self) -> LeaseLoss {
        let mut next = self.validity().next_keep_alive(self.client.env().jitter(0.0..1.0));
        let mut checked = None;
        loop {
            // Timers stop while the machine is suspended. This sleep never exceeds the keep-alive
            // interval, which bounds how late a loss is noticed.
            tokio::select! {
                () = sleep(next.since(self.client.env().now()).min(self.remaining())) => {}
                () = self.renew_now.notified() => {}
            }
            if let Some(loss) = self.check_loss() {
                return loss;
            }
            next = match self.renew(&mut checked).await {
                Ok(()) => {
                    self.repair_now.notify_one();
                    self.validity().next_keep_alive(self.client.env().jitter(0.0..1.0))
                }
                Err(error) => {
                    tracing::debug!(lease = %self.id(), %error, "a lease was not kept alive");
                    self.client.env().now().plus(self.retry_pause())
                }
            };
        }
    }

    /// Renews the lease once. Its local validity is extended only when the status of every entry is
    /// known (protocol H1).
    ///
    /// `checked` caches the last pair of server and client digests that differed although no entry
    /// was missing. That happens when another client has bound entries to this lease.
    async fn renew(&self, checked: &mut Option<(TokenDigest, TokenDigest)>) -> Result<(), Error> {
        let sent = self.client.env().now();
        let believed = self.bindings().digest();
        let reply = self.ask(&[]).await?;
        let digests = (reply.digest, believed);
        if reply.digest != believed && *checked != Some(digests) {
            let tokens = self.bindings().tokens();
            let mut is_complete = TokenDigest::from_iter(&tokens) == believed;
            for tokens in tokens.chunks(KEEP_ALIVE_LEN_MAX) {
                let result = self.ask(tokens).await?;
                is_complete &= result.holds_all() && result.digest == reply.digest;
            }
            *checked = is_complete.then_some(digests);
        }
        self.validity().renew(sent, Duration::from_millis(reply.expires_in_ms));
        Ok(())
    }

    /// Sends a keep-alive that checks these fencing tokens, and applies the response.
    async fn ask(&self, tokens: &[Token]) -> Result<KeepAliveReply, Error> {
        let id = self.id();
        let seen = self.bindings().seen();
        let client = &self.client;
        let call = Call::keep_alive_reply(client.mode(), &id, tokens, &seen);
        let time_limit = client.options().timeout.max(KEEP_ALIVE_TIMEOUT).min(self.remaining());
        let delay_max = HEDGE_DELAY_MAX.min(client.options().timeout / 2);
        let (reply, server) = client.call_hedged(call, time_limit, delay_max).await?;
        let standing = Standing::of(&reply.provenance);
        if standing > Standing::NoMajority {
            client.servers().note_majority(server);
        }
        self.unsure_server.send_replace(
            (standing < Standing::Sure && reply.value.is_ok()).then_some((server, standing)),
        );
        match reply.value {
            Ok(reply) => {
                self.change_bindings(|bindings| bindings.apply_keep_alive(&reply));
                Ok(reply)
            }
            Err(rejection) => {
                if self.is_final(&rejection, server, standing).await {
                    let is_unknown =
                        client.mode() == Mode::Ap && rejection == Rejection::LeaseUnknown;
                    self.validity().lose(if is_unknown {
                        LeaseLoss::Unknown
                    } else {
                        LeaseLoss::Ended
                    });
                }
                Err(Error::rejected(rejection))
            }
        }
    }

    /// Returns whether a rejected keep-alive means that the lease is lost. In `ap`, the client may
    /// move to another server instead.
    async fn is_final(&self, rejection: &Rejection, server: Position, standing: Standing) -> bool {
        match (self.client.mode(), self.recovery, rejection) {
            // Another server may have the lease, and an unsure server may receive it before the
            // deadline. But a sure server that lacks the lease would grant its names to the next
            // client.
            (Mode::Ap, Recovery::Never, Rejection::LeaseUnknown) => {
                let is_any_sure = AtomicBool::new(standing == Standing::Sure);
                let reason = |reply: &Reply<QueryResult>| {
                    is_any_sure
                        .fetch_or(Standing::of(&reply.provenance) == Standing::Sure, Relaxed);
                    has_lease(reply).then_some(MoveReason::LeaseUnknown)
                };
                !self.move_on(server, reason).await && is_any_sure.load(Relaxed)
            }
            // A new lease should be created on a well-connected server, which may even still have
            // the old lease.
            (Mode::Ap, Recovery::BindAgain, _) if standing < Standing::Sure => {
                let reason = |reply: &Reply<QueryResult>| match Standing::of(&reply.provenance)
                    .cmp(&standing)
                {
                    Ordering::Greater => Some(MoveReason::Unsure),
                    Ordering::Equal => has_lease(reply).then_some(MoveReason::LeaseUnknown),
                    // Never move to a worse server: the server that the client has just left
                    // still has the lease.
                    Ordering::Less => None,
                };
                !self.move_on(server, reason).await
            }
            _ => true,
        }
    }

    /// Creates a replacement lease, retrying until that succeeds.
    async fn replace(&self) {
        // Whether the last reported error was a full registry.
        let mut reported = None;
        let new = loop {
            let error = match NewLease::create(&self.client, self.ttl).await {
                Ok(new) => break new,
                Err(error) => error,
            };
            let is_full = is_registry_full(&error);
            if reported.replace(is_full) != Some(is_full) {
                self.report(ClientEvent::LeaseDelayed(error));
            }
            if is_full {
                // The lost lease may have survived an outage, and then its members stay listed
                // until there is room (protocol H2). The client no longer relies on it.
                let _ = self
                    .client
                    .call(Call::keep_alive(self.client.mode(), &self.id(), &[], &[]))
                    .await;
            }
            sleep(self.retry_pause()).await;
        };
        *self.validity() = new.validity;
        self.id.send_replace(new.id.clone());
        self.report(ClientEvent::LeaseReplaced(new.id));
        self.unsure_server.send_replace(new.unsure_server);
        self.repair_now.notify_one();
    }
}

/// Moving between servers.
impl LeaseRenewer {
    /// Looks for a better server whenever an unsure server has responded. Never returns.
    pub async fn leave_unsure_servers(&self) {
        let mut unsure_server = self.unsure_server.subscribe();
        while unsure_server.changed().await.is_ok() {
            let Some((unsure, standing)) = *unsure_server.borrow_and_update() else { continue };
            // A lease that is never replaced would be lost by moving to a server that does not have
            // it.
            let reason = |reply: &Reply<QueryResult>| {
                let may_move = self.recovery == Recovery::BindAgain || has_lease(reply);
                (Standing::of(&reply.provenance) > standing && may_move)
                    .then_some(MoveReason::Unsure)
            };
            if self.move_on(unsure, reason).await {
                self.renew_now.notify_one();
                // Pause, because the keep-alive may fail at the new server and fall back to the
                // unsure one.
                sleep(self.retry_pause()).await;
            } else if standing == Standing::NoMajority {
                self.client.servers().report_no_majority(unsure);
            }
        }
    }

    /// Queries the other servers for the lease, and moves to the first one for whose response
    /// `reason` returns a value. Returns whether there was such a server.
    async fn move_on(
        &self,
        from: Position,
        reason: impl Fn(&Reply<QueryResult>) -> Option<MoveReason>,
    ) -> bool {
        // Use a query, because a keep-alive would start an expiry timer on every server.
        let query = Query::Lease { lease: self.id(), page: Page { limit: 1, ..Page::default() } };
        let servers = self.client.servers();
        let options = CallOptions::with_timeout(SEARCH_TIMEOUT.min(self.remaining()));
        let found =
            search::ask_others(servers, from, &query, &options, |reply| reason(reply).is_some())
                .await;
        let Some((reason, to)) = found.and_then(|(reply, to)| Some((reason(&reply)?, to))) else {
            return false;
        };
        servers.move_on(from, to, reason);
        true
    }
}

fn has_lease(reply: &Reply<QueryResult>) -> bool {
    matches!(reply.value, QueryResult::Lease(_))
}
