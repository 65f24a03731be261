//! The state that a [`Lease`](crate::Lease) shares with its background task.
//!
//! [`LeaseRenewer::run`] is that task. It runs three loops concurrently, so that neither
//! unresponsive servers nor a large number of entries can delay keep-alives:
//!
//! - `keep_alive.rs` renews the lease. If the lease is lost, it either stops or creates a
//!   replacement, depending on [`Recovery`]. The lost lease is then a *previous lease*.
//! - `moving.rs` leaves an `ap` server that is *unsure*, which means that it may lack entries.
//! - `repair.rs` restores the entries and their metadata.
//!
//! This file creates the state, and has the methods that the loops and the application share.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quorate_api::{Action, Condition, DeleteOutcome, Holder, LeaseId, Mode, Rejection, Token};
use tokio::sync::{Notify, watch};

use super::bindings::Bindings;
use super::entry_locks::EntryLocks;
use super::status::Recovery;
use super::validity::LeaseValidity;
use crate::client::Client;
use crate::clock::BootInstant;
use crate::entries::{GrantedEntry, ended, granted};
use crate::error::Error;
use crate::event::{ClientEvent, LeaseLoss, MoveReason};
use crate::transport::call::{Call, Resend};
use crate::transport::epoch::OwnLease;
use crate::transport::failover::ServerPosition;
use crate::transport::options::CallOptions;
use crate::transport::search::{self, BRIEF_SEARCH_TIMEOUT, Standing};

/// The delay after a failed request is the TTL divided by this number, clamped to the two bounds
/// below. After a restart of all servers, it adds to the time for which entries are missing.
const RETRY_DIVISOR: u32 = 20;
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);

/// The state of a lease, which the application and the background task share.
///
/// Invariants:
/// - Only the keep-alive loop replaces the lease, and only after it was lost. The response to a
///   keep-alive therefore always refers to the current lease, whereas any other response may refer
///   to a previous lease.
/// - With [`Recovery::Never`], `lease` never changes, and `final_loss` is set at most once.
///   Otherwise `final_loss` is never set.
#[derive(Debug)]
pub(super) struct LeaseRenewer {
    /// A client whose writes need only one `ap` server. A holder must be able to restore and
    /// release its entries, and to learn of a loss, while other servers are down.
    pub client: Client,
    /// The number of `ap` servers that must have each write of the application.
    pub acks: Option<usize>,
    pub recovery: Recovery,
    pub ttl: Duration,
    /// The current lease, or the lost one until it is replaced.
    pub lease: watch::Sender<Arc<OwnLease>>,
    /// The deadline of `lease`.
    validity: Mutex<LeaseValidity>,
    /// The permanent loss of the lease, for which the application can wait.
    pub final_loss: watch::Sender<Option<LeaseLoss>>,

    /// The entries that the lease should hold.
    bindings: Mutex<Bindings>,
    /// Wakes an application that waits for the loss of a name.
    pub bindings_changed: Notify,
    /// The locks that keep a repair from overtaking a newer write of the same entry.
    pub locks: EntryLocks,

    /// Requests an immediate keep-alive.
    pub renew_now: Notify,
    /// Requests a repair, after a server has confirmed or created the lease, or a release failed.
    pub repair_now: Notify,
    /// The server that last confirmed or replaced the lease, if it was unsure. Setting this starts
    /// a search for a better server.
    pub unsure_server: watch::Sender<Option<UnsureServer>>,
}

/// Starting.
impl LeaseRenewer {
    /// Creates the first lease.
    pub async fn create(client: &Client, ttl: Duration, recovery: Recovery) -> Result<Self, Error> {
        let begun = client.env().now();
        let mut lease = NewLease::create(client, ttl).await?;

        // An unsure server may be partitioned. It would then grant names that are already taken,
        // and other clients would not see its grants. So look briefly for a better server.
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
        let reply = client.call(Call::keep_alive_reply(client.mode(), id, &[], &[])).await?;
        let renewed = reply.value.map_err(Error::rejected)?;

        let own = OwnLease::confirmed(id.clone(), client.mode(), &reply.provenance)?;
        let validity = LeaseValidity::new(sent, Duration::from_millis(renewed.expires_in_ms));
        let lease = NewLease { own, ttl, validity, unsure_server: None };
        Ok(Self::new(client, lease, Recovery::BindAgain))
    }

    fn new(client: &Client, lease: NewLease, recovery: Recovery) -> Self {
        Self {
            client: client.with_options(CallOptions { acks: None, ..client.options().clone() }),
            acks: client.options().acks,
            recovery,
            ttl: lease.ttl,
            lease: watch::Sender::new(client.holdings.add_lease(lease.own)),
            validity: Mutex::new(lease.validity),
            final_loss: watch::Sender::new(None),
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
            () = self.keep_lease_alive() => {}
            () = self.leave_unsure_servers() => {}
            () = self.repair_entries() => {}
        }
    }
}

/// Access to the state.
impl LeaseRenewer {
    pub fn id(&self) -> LeaseId {
        self.lease.borrow().id.clone()
    }

    pub fn own_lease(&self) -> Arc<OwnLease> {
        self.lease.borrow().clone()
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
            self.final_loss.send_if_modified(|published| {
                let before = published.replace(loss);
                debug_assert!(before.is_none_or(|first| first == loss), "a final loss has changed");
                before.is_none()
            });
        }
        Some(loss)
    }

    /// Decides how the history records a release that begins now (protocol C23).
    pub fn begin_release(&self) {
        if self.check_loss() == Some(LeaseLoss::Unrenewed) {
            self.own_lease().mark_expired();
        }
    }

    pub fn validity(&self) -> MutexGuard<'_, LeaseValidity> {
        self.validity.lock()
    }

    /// Locks the bindings. Changes that the application must be notified of go through
    /// [`LeaseRenewer::change_bindings`].
    pub fn bindings(&self) -> MutexGuard<'_, Bindings> {
        self.bindings.lock()
    }

    /// Changes the bindings, and notifies the application of the resulting losses and events.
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

    pub fn report(&self, event: ClientEvent) {
        self.client.servers().events().report(event);
    }
}

/// Requests that the application and the repair both send.
impl LeaseRenewer {
    /// Sends a registration or join that binds an entry to the lease `to`.
    pub async fn write_entry(
        &self,
        client: &Client,
        holder: &Holder,
        action: &Action,
        to: &OwnLease,
        purpose: Purpose,
    ) -> Result<GrantedEntry, Error> {
        let begun = client.env().now();
        let mut action = action.clone();
        if let Action::Register { lease, .. } | Action::Join { lease, .. } = &mut action {
            *lease = Some(to.id.clone());
        }

        let _write = EntryWrite { renewer: self, holder, lease: to, epoch: to.epoch() };
        let mode = client.mode();
        let is_hidden = self.bindings().hidden.contains(holder);
        let call = match purpose {
            _ if is_hidden => Call::execute(mode, &action)
                .amended(|request| request.path.push_str("&hidden=true"))
                .under(to, &action),
            Purpose::Wait(wait) if mode == Mode::Cp => Call::register_in_turn(&action, to, wait),
            Purpose::Bind | Purpose::Wait(_) => Call::execute(mode, &action).under(to, &action),
            Purpose::Restore => Call::restore(mode, &action).under(to, &action),
        };
        let result = client.call(call).await.and_then(granted);

        // If a previous lease of this client still has the name, hand the name over. The condition
        // fails if anybody else has taken the name meanwhile.
        if let Err(error) = &result
            && let Some(Rejection::NameTaken { current }) = error.rejection()
            && current.lease.as_ref().is_some_and(|lease| self.bindings().is_previous_lease(lease))
        {
            let handover = action.with_condition(Condition::Token(current.token));
            let client = client.with_timeout(time_left(client, begun));

            // In `cp`, a previous lease still has a name only if its deadline had passed.
            let call = Call::execute(mode, &handover).under(to, &handover);
            let call = if mode == Mode::Cp { call.after_expiry() } else { call };
            return client.call(call).await.and_then(granted);
        }
        result
    }

    /// Deletes a name or membership, if it still has this fencing token.
    pub async fn delete_grant(
        &self,
        holder: &Holder,
        token: Token,
    ) -> Result<DeleteOutcome, Error> {
        if self.client.mode() == Mode::Ap {
            self.bindings().add_deleted(token);
        }

        let token = Some(token);
        let action = match holder.clone() {
            Holder::Owner(name, _) => Action::Unregister { name, token },
            Holder::Member(group, member) => Action::Leave { group, member, token },
        };

        // The epoch shuts out the abandoned attempts that could bring the entry back.
        match self.client.execute_under(&self.own_lease(), &action).await.and_then(ended) {
            // The lease has ended, so the entry that is left belongs to another one.
            Err(error) if lacks_lease(&error) => Ok(DeleteOutcome::Before),
            result => result,
        }
    }

    /// Returns a random delay for the retry of a failed request.
    pub fn retry_pause(&self) -> Duration {
        let longest = (self.ttl / RETRY_DIVISOR).clamp(RETRY_MIN, RETRY_MAX);
        longest.mul_f64(self.client.env().jitter(0.5..1.0))
    }
}

/// A write of an entry that is in progress. If an attempt was abandoned by the time that it is
/// dropped, that attempt may still be applied, and the entry is remembered (protocol C6).
struct EntryWrite<'a> {
    renewer: &'a LeaseRenewer,
    holder: &'a Holder,
    lease: &'a OwnLease,
    /// The lease's epoch when the write began.
    epoch: u64,
}

impl Drop for EntryWrite<'_> {
    fn drop(&mut self) {
        if self.lease.epoch() != self.epoch {
            self.renewer.bindings().add_abandoned(self.holder);
        }
    }
}

/// The reason for writing an entry.
#[derive(Clone, Copy, Debug)]
pub(super) enum Purpose {
    /// The application asks for the entry.
    Bind,
    /// The application asks for a name, and waits in its queue for up to this time, if the registry
    /// has queues.
    Wait(Duration),
    /// The client holds the entry already. It must not wait for a reservation of each name, because
    /// all names have to be back before the servers are sure (protocol H4).
    Restore,
}

/// A server whose standing is below [`Standing::Sure`].
#[derive(Clone, Copy, Debug)]
pub(super) struct UnsureServer {
    pub position: ServerPosition,
    pub standing: Standing,
}

impl UnsureServer {
    /// Returns `None` if the server is sure.
    pub fn new(position: ServerPosition, standing: Standing) -> Option<Self> {
        if standing < Standing::Sure { Some(Self { position, standing }) } else { None }
    }
}

/// A lease that a server has just created or confirmed.
pub(super) struct NewLease {
    pub own: OwnLease,
    ttl: Duration,
    pub validity: LeaseValidity,
    /// The server that has responded, if it was unsure.
    pub unsure_server: Option<UnsureServer>,
}

impl NewLease {
    pub async fn create(client: &Client, ttl: Duration) -> Result<Self, Error> {
        let id = match client.mode() {
            // All attempts create the same lease. A late one can leave only an empty lease.
            Mode::Cp => Some(random_id(client)),
            // A server-chosen id encodes where the lease was created, so that another node can tell
            // that it has not heard of the lease yet.
            Mode::Ap => None,
        };

        // The deadline counts from before the request, because the response may be delayed.
        let sent = client.env().now();
        let (reply, server) = client.create_lease_at(id.as_ref(), ttl, Resend::Hedged).await?;
        let own = OwnLease::confirmed(reply.value.lease, client.mode(), &reply.provenance)?;
        Ok(Self {
            own,
            ttl: reply.value.ttl,
            validity: LeaseValidity::new(sent, reply.value.ttl),
            unsure_server: UnsureServer::new(server, Standing::of(&reply.provenance)),
        })
    }
}

/// Returns whether a server rejected a request because its lease is gone, or takes no new entries.
pub(crate) fn lacks_lease(error: &Error) -> bool {
    matches!(
        error.rejection(),
        Some(Rejection::LeaseUnknown | Rejection::LeaseExpired | Rejection::LeaseYielded)
    )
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
