//! Leases: the single calls, and a [`Lease`] that keeps itself alive.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_api::{
    Action, Answer, EndTime, Entry, Holder, KEEP_ALIVE_LEN_MAX, KeepAliveReply, LeaseId, LeaseInfo, LeaseStatus, Mode,
    Outcome, Page, Query, Refusal, Revision, Token, TokenDigest,
};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::bindings::{Bindings, EntryState, NameLoss};
use super::call::{Call, Resend};
use super::client::Client;
use super::entries::{
    GrantedEntry, IntoIdent, JoinRequest, ListPage, RegisterRequest, ended, granted, ident, unexpected_answer,
    unexpected_outcome,
};
use super::error::Error;
use super::validity::{BootInstant, LeaseLoss, LeaseValidity};

/// The pause after a failed keep-alive is this share of the ttl, within the two bounds.
const RETRY_SHARE: u32 = 20;
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(5);
/// The longest pause. Timers stand still while the machine sleeps, so this is how late a loss can
/// be noticed after it wakes up.
const SLEEP_MAX: Duration = Duration::from_secs(10);

/// A lease that was created by [`Client::create_lease`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreatedLease {
    pub lease: LeaseId,
    pub ttl: Duration,
    /// Whether this call created the lease. Otherwise the call has kept it alive.
    pub new: bool,
}

/// The single calls.
impl Client {
    /// Creates a lease. It ends after `ttl` (1 s to 24 h), with everything bound to it, unless it
    /// is kept alive.
    pub async fn create_lease(&self, id: Option<&LeaseId>, ttl: Duration) -> Result<CreatedLease, Error> {
        let action = Action::CreateLease { lease: id.cloned(), ttl_ms: ttl.as_millis() as u64, credential: None };
        // Always safe to repeat: a lease that nobody knows of binds nothing, and ends by itself.
        let call = Call { resend: Resend::Always, ..Call::execute(self.mode(), &action) };
        let (lease, ttl_ms, new) = match self.call(call).await?.value {
            Outcome::LeaseCreated { lease, ttl_ms } => (lease, ttl_ms, true),
            Outcome::LeaseHeld { lease, ttl_ms } => (lease, ttl_ms, false),
            other => return Err(unexpected_outcome(other)),
        };
        Ok(CreatedLease { lease, ttl: Duration::from_millis(ttl_ms), new })
    }

    /// Keeps a lease alive, and asks whether it still holds up to 1,000 tokens. The time in the
    /// reply counts from before this call.
    pub async fn keep_alive(&self, lease: &LeaseId, tokens: &[Token]) -> Result<KeepAliveReply, Error> {
        self.call(Call::keep_alive(self.mode(), lease, tokens, &[])).await?.map_err(Error::refused)
    }

    /// Ends a lease, and everything bound to it.
    pub async fn revoke_lease(&self, lease: impl IntoIdent<LeaseId>) -> Result<EndTime, Error> {
        ended(self.execute(&Action::RevokeLease { lease: ident(lease)?, by: None }).await?)
    }

    /// Returns a live lease, with a page of the entries bound to it.
    pub async fn lease_status(&self, lease: impl IntoIdent<LeaseId>, page: Page) -> Result<Option<LeaseStatus>, Error> {
        match self.query(&Query::Lease { lease: ident(lease)?, page }).await?.value {
            Answer::Lease(status) => Ok(Some(status)),
            Answer::Refused(Refusal::LeaseUnknown | Refusal::LeaseExpired | Refusal::NotFound) => Ok(None),
            other => Err(unexpected_answer(other)),
        }
    }

    /// Lists a page of the live leases, in byte order of their ids.
    pub async fn leases(&self, page: Page) -> Result<ListPage<LeaseInfo>, Error> {
        let reply = self.query(&Query::Leases { page, of: None }).await?;
        match reply.value {
            Answer::Leases { leases, next } => Ok(ListPage { items: leases, next, revision: reply.revision }),
            other => Err(unexpected_answer(other)),
        }
    }

    /// Creates a lease that keeps itself alive, for entries that are to end with this process.
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, Error> {
        let id = match self.mode() {
            // With an id of the client's own, a repeated call finds the lease of the first attempt.
            Mode::Cp => Some(random_id()),
            // An id from the registry says where the lease was created. So a node that has not
            // heard of the lease knows that.
            Mode::Ap => None,
        };
        let sent = BootInstant::now();
        let created = self.create_lease(id.as_ref(), ttl).await?;
        let shared = Arc::new(Shared {
            client: self.clone(),
            id: created.lease,
            ttl: created.ttl,
            validity: Mutex::new(LeaseValidity::new(sent, created.ttl)),
            loss: watch::Sender::new(None),
            bindings: Mutex::default(),
            name_lost: Notify::new(),
            renewed: Notify::new(),
        });
        let task = tokio::spawn(maintain(shared.clone()));
        Ok(Lease { shared, task })
    }
}

/// Returns an id that was never used before: 128 random bits.
fn random_id() -> LeaseId {
    let id = format!("{:032x}", rand::random::<u128>());
    id.parse().expect("hexadecimal digits make an id")
}

/// A lease that keeps itself alive until it is [closed](Lease::close) or dropped. A dropped lease
/// ends by itself.
///
/// The lease counts as [lost](Lease::lost) after nine tenths of its ttl without a keep-alive, from
/// the time when the last one was *sent*. So its owner can stop before anybody else gets the names,
/// as long as this machine's clock is at most a tenth slower than the server's.
///
/// [`Lease::is_held`] is right at once, even after the machine has slept. Ask it before each step
/// that two owners must not take.
///
/// An entry can end while its lease lives, and each keep-alive finds that out. A name is then
/// [lost](Lease::next_loss). A member joins again, as soon as no other process has joined under its
/// id. So end an entry with [`Lease::release`], and not with [`Client::leave`].
#[derive(Debug)]
pub struct Lease {
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

/// An entry as it was granted, and what has become of it since.
#[derive(Debug)]
pub(super) struct BoundEntry {
    pub granted: GrantedEntry,
    pub state: watch::Receiver<EntryState>,
}

#[derive(Debug)]
struct Shared {
    client: Client,
    id: LeaseId,
    ttl: Duration,
    validity: Mutex<LeaseValidity>,
    loss: watch::Sender<Option<LeaseLoss>>,
    bindings: Mutex<Bindings>,
    name_lost: Notify,
    /// Notified after each keep-alive that has succeeded.
    renewed: Notify,
}

impl Lease {
    pub fn id(&self) -> &LeaseId {
        &self.shared.id
    }

    pub fn ttl(&self) -> Duration {
        self.shared.ttl
    }

    /// Returns whether the owner can still rely on the lease. Once lost, a lease stays lost.
    pub fn is_held(&self) -> bool {
        self.shared.check_loss().is_none()
    }

    /// Returns how long the lease can be relied on without another keep-alive.
    pub fn remaining(&self) -> Duration {
        self.shared.validity().remaining(BootInstant::now())
    }

    /// Waits until the lease is lost. The owner must then stop whatever depends on it.
    pub async fn lost(&self) -> LeaseLoss {
        let mut loss = self.shared.loss.subscribe();
        // This lease keeps the sender, so the wait cannot fail.
        loss.wait_for(Option::is_some).await.ok().and_then(|loss| *loss).unwrap_or(LeaseLoss::Closed)
    }

    /// Waits for the next name that is lost although the lease is alive.
    pub async fn next_loss(&self) -> NameLoss {
        loop {
            let name_lost = self.shared.name_lost.notified();
            if let Some(loss) = self.shared.bindings().take_loss() {
                return loss;
            }
            name_lost.await;
        }
    }

    /// Registers a name until this lease ends, or the name is [lost](Lease::next_loss).
    pub async fn register(&self, register: RegisterRequest<'_>) -> Result<GrantedEntry, Error> {
        self.bind(register.lease(self.id()).action()?).await.map(|bound| bound.granted).map_err(|(error, _)| error)
    }

    /// Stays in a group until this lease ends.
    pub async fn join(&self, join: JoinRequest<'_>) -> Result<GrantedEntry, Error> {
        self.bind(join.lease(self.id()).action()?).await.map(|bound| bound.granted).map_err(|(error, _)| error)
    }

    /// Ends an entry that was registered or joined through this lease.
    pub async fn release(&self, granted: &GrantedEntry) -> Result<EndTime, Error> {
        let Entry { holder, token, .. } = &granted.entry;
        let state = self.shared.bindings().release(holder);
        match state {
            Some(EntryState::Held(current)) => self.shared.end(holder, current).await,
            // In `cp` a twin's membership has the token that this one had.
            Some(EntryState::Missing | EntryState::Twin) => Ok(EndTime::Before),
            Some(EntryState::Lost(_)) | None => self.shared.end(holder, *token).await,
        }
    }

    /// Revokes the lease, which ends everything bound to it.
    pub async fn close(self) -> Result<EndTime, Error> {
        self.shared.lose(LeaseLoss::Closed);
        self.task.abort();
        self.shared.client.revoke_lease(self.id()).await
    }

    /// Sends a command that binds an entry to this lease. A refusal comes with the server's
    /// revision.
    pub(super) async fn bind(&self, action: Action) -> Result<BoundEntry, (Error, Option<Revision>)> {
        let reply = self.shared.client.execute(&action).await.map_err(|error| (error, None))?;
        let revision = reply.revision.clone();
        let granted = granted(reply).map_err(|error| (error, Some(revision)))?;
        let state = self.shared.bindings().bind(&granted.entry, action);
        Ok(BoundEntry { granted, state })
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Shared {
    fn validity(&self) -> MutexGuard<'_, LeaseValidity> {
        self.validity.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn bindings(&self) -> MutexGuard<'_, Bindings> {
        self.bindings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns why the lease is lost, if it is, and wakes those who wait for that.
    fn check_loss(&self) -> Option<LeaseLoss> {
        let loss = self.validity().loss(BootInstant::now());
        if loss.is_some() {
            self.loss.send_if_modified(|known| std::mem::replace(known, loss) != loss);
        }
        loss
    }

    fn lose(&self, loss: LeaseLoss) {
        self.validity().lose(loss);
        self.check_loss();
    }

    /// Returns the client, with calls that end before the lease is lost.
    fn client_in_time(&self) -> Client {
        self.client.within(self.client.options().timeout.min(self.validity().remaining(BootInstant::now())))
    }

    /// Keeps the lease alive once. Its time is extended only when every name is known to be held or
    /// lost (protocol H1).
    ///
    /// `checked` are the server's digest and this client's when they last differed although nothing
    /// was missing: somebody has bound entries to the lease that this client does not know.
    async fn renew(&self, checked: &mut Option<(TokenDigest, TokenDigest)>) -> Result<(), Error> {
        let sent = BootInstant::now();
        let believed = self.bindings().digest();
        let reply = self.ask(&[]).await?;
        let digests = (reply.digest, believed);
        if reply.digest != believed && *checked != Some(digests) {
            let tokens = self.bindings().tokens();
            let mut is_complete = TokenDigest::from_iter(&tokens) == believed;
            for tokens in tokens.chunks(KEEP_ALIVE_LEN_MAX) {
                let answer = self.ask(tokens).await?;
                is_complete &= answer.holds_all() && answer.digest == reply.digest;
            }
            *checked = is_complete.then_some(digests);
        }
        self.validity().renew(sent, Duration::from_millis(reply.expires_in_ms));
        Ok(())
    }

    /// Sends a keep-alive that asks about these tokens, and acts on the answer.
    async fn ask(&self, tokens: &[Token]) -> Result<KeepAliveReply, Error> {
        let seen = self.bindings().seen();
        let call = Call::keep_alive(self.client.mode(), &self.id, tokens, &seen);
        let reply = self.client_in_time().call(call).await?.map_err(Error::refused)?;
        let unconfirmed = self.bindings().learn(&reply);
        self.name_lost.notify_waiters();
        for (token, register) in unconfirmed {
            match self.client_in_time().execute(&register).await.and_then(granted) {
                Ok(granted) => self.bindings().bind_again(granted.entry),
                Err(error) => {
                    let Some(Refusal::NameTaken { current }) = error.refusal() else { return Err(error) };
                    self.bindings().lose_to(token, current.clone());
                    self.name_lost.notify_waiters();
                }
            }
        }
        Ok(reply)
    }

    /// Joins the groups from which members have vanished, and ends grants that nobody works under.
    async fn repair(&self) -> Result<(), Error> {
        let missing = self.bindings().missing();
        for holder in missing {
            let Holder::Member(group, member) = &holder else { unreachable!("only memberships go missing") };
            let listed = self.client.membership(group, member).await?;
            // To join now would take the membership from a twin, which would take it back.
            if listed.is_some_and(|entry| entry.lease.as_ref() != Some(&self.id)) {
                self.bindings().leave_to_twin(&holder);
                continue;
            }
            let Some(join) = self.bindings().join_again(&holder) else { continue };
            let granted = granted(self.client.execute(&join).await?)?;
            self.bindings().bind_again(granted.entry);
        }
        loop {
            let Some((token, holder)) = self.bindings().next_stray() else { return Ok(()) };
            match self.end(&holder, token).await {
                Ok(_) | Err(Error::Refused(_)) => self.bindings().forget_stray(token),
                Err(error) => return Err(error),
            }
        }
    }

    async fn end(&self, holder: &Holder, token: Token) -> Result<EndTime, Error> {
        match holder {
            Holder::Owner(name, _) => self.client.unregister(name, token).await,
            Holder::Member(group, member) => self.client.leave(group, member, token).await,
        }
    }
}

/// Keeps the lease alive and its members in their groups, until the lease is lost.
async fn maintain(shared: Arc<Shared>) {
    // Beside the keep-alives, which must not wait for any number of members.
    let repairs = async {
        loop {
            shared.renewed.notified().await;
            if let Err(error) = shared.repair().await {
                tracing::debug!(lease = %shared.id, %error, "the entries of a lease were not repaired");
            }
        }
    };
    tokio::select! {
        () = keep_alive(&shared) => {}
        () = repairs => {}
    }
}

/// Keeps the lease alive until it is lost.
async fn keep_alive(shared: &Shared) {
    let mut next = shared.validity().next_keep_alive(rand::random());
    let mut checked = None;
    while sleep_until(shared, next).await {
        match shared.renew(&mut checked).await {
            Ok(()) => {
                next = shared.validity().next_keep_alive(rand::random());
                shared.renewed.notify_one();
            }
            Err(error) if has_ended(shared, &error) => return shared.lose(LeaseLoss::Ended),
            Err(error) => {
                tracing::debug!(lease = %shared.id, %error, "a lease was not kept alive");
                let pause = (shared.ttl / RETRY_SHARE).clamp(RETRY_MIN, RETRY_MAX);
                next = BootInstant::now().plus(pause.mul_f64(rand::random_range(0.5..1.0)));
            }
        }
    }
}

/// Returns whether an error proves that the lease has ended.
fn has_ended(shared: &Shared, error: &Error) -> bool {
    match error.refusal() {
        // In `ap` another node may know the lease, or this one may hear of it later.
        Some(Refusal::LeaseUnknown) => shared.client.mode() == Mode::Cp,
        Some(_) => true,
        None => false,
    }
}

/// Sleeps until an instant. Returns false as soon as the lease is lost.
async fn sleep_until(shared: &Shared, until: BootInstant) -> bool {
    while shared.check_loss().is_none() {
        let now = BootInstant::now();
        let left = until.since(now);
        if left.is_zero() {
            return true;
        }
        let remaining = shared.validity().remaining(now);
        sleep(left.min(remaining).min(SLEEP_MAX)).await;
    }
    false
}
