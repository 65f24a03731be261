//! Leases: the single calls, and a [`Lease`] that keeps itself alive.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_api::{
    Action, Answer, Condition, ConflictRecord, EndTime, Entry, Holder, KeepAliveReply, LeaseId, LeaseInfo, LeaseStatus,
    Mode, Outcome, Page, Query, RecordId, Refusal, Revision,
};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::call::{Call, Resend};
use super::client::Client;
use super::entries::{
    GrantedEntry, IntoIdent, JoinRequest, ListPage, RegisterRequest, ended, granted, ident, unexpected_answer,
    unexpected_outcome,
};
use super::error::Error;
use super::validity::{BootInstant, LeaseLoss, LeaseValidity};

/// How many lost names may wait for the owner to read them. The registry reports the others again.
const LOSSES_LEN_MAX: usize = 1_000;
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

    /// Keeps a lease alive. `seen` are conflict records that need not be reported again. The time
    /// in the reply counts from before this call.
    pub async fn keep_alive(&self, lease: &LeaseId, seen: &[RecordId]) -> Result<KeepAliveReply, Error> {
        self.call(Call::keep_alive(self.mode(), lease, seen)).await?.map_err(Error::refused)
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
            entries: Mutex::default(),
            name_lost: Notify::new(),
        });
        let task = tokio::spawn(keep_alive(shared.clone()));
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
#[derive(Debug)]
pub struct Lease {
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

/// A name that was lost although its lease is alive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NameLoss {
    /// Somebody took the name over, or it lost a conflict after a partition.
    Record(ConflictRecord),
    /// `ap`: the lease has moved to another node, which had given the name to somebody else.
    Taken { was: Holder, current: Entry },
}

#[derive(Debug)]
struct Shared {
    client: Client,
    id: LeaseId,
    ttl: Duration,
    validity: Mutex<LeaseValidity>,
    loss: watch::Sender<Option<LeaseLoss>>,
    entries: Mutex<BoundEntries>,
    name_lost: Notify,
}

/// The entries that were bound to a lease, and those of them that were lost.
#[derive(Debug, Default)]
struct BoundEntries {
    /// The command for each entry, to be sent again when the lease moves to another node.
    actions: Vec<(Holder, Action)>,
    /// The losses that the owner has not read yet.
    losses: VecDeque<NameLoss>,
    /// The records in `losses` or `seen`, so that none is reported twice.
    reported: BTreeSet<RecordId>,
    /// The records that the owner has read, until the registry knows this.
    seen: Vec<RecordId>,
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

    /// Waits for the next name that is lost although the lease is alive. Each is returned at least
    /// once.
    pub async fn next_loss(&self) -> NameLoss {
        loop {
            let name_lost = self.shared.name_lost.notified();
            if let Some(loss) = self.shared.take_loss() {
                return loss;
            }
            name_lost.await;
        }
    }

    /// Sends a registration that ends with this lease. It is repeated if the lease moves to another
    /// node.
    pub async fn register(&self, register: RegisterRequest<'_>) -> Result<GrantedEntry, Error> {
        self.bind(register.lease(self.id()).action()?).await.map_err(|(error, _)| error)
    }

    /// Joins a group until this lease ends. The call is repeated if the lease moves to another
    /// node.
    pub async fn join(&self, join: JoinRequest<'_>) -> Result<GrantedEntry, Error> {
        self.bind(join.lease(self.id()).action()?).await.map_err(|(error, _)| error)
    }

    /// Ends an entry that was registered or joined through this lease.
    pub async fn release(&self, granted: &GrantedEntry) -> Result<EndTime, Error> {
        self.shared.remove_entry(&granted.entry.holder);
        let token = granted.entry.token;
        match &granted.entry.holder {
            Holder::Owner(name, _) => self.shared.client.unregister(name, token).await,
            Holder::Member(group, member) => self.shared.client.leave(group, member, token).await,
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
    pub(super) async fn bind(&self, action: Action) -> Result<GrantedEntry, (Error, Option<Revision>)> {
        let reply = self.shared.client.execute(&action).await.map_err(|error| (error, None))?;
        let revision = reply.revision.clone();
        let granted = granted(reply).map_err(|error| (error, Some(revision)))?;
        self.shared.add_entry(&granted.entry.holder, action);
        Ok(granted)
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

    fn entries(&self) -> MutexGuard<'_, BoundEntries> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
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

    /// Remembers an entry that was bound to the lease.
    fn add_entry(&self, holder: &Holder, action: Action) {
        // Without its condition, because a repeated takeover could rob a later owner.
        let action = action.with_condition(Condition::Free);
        let mut entries = self.entries();
        entries.actions.retain(|(known, _)| known != holder);
        entries.actions.push((holder.clone(), action));
    }

    fn remove_entry(&self, holder: &Holder) {
        self.entries().actions.retain(|(known, _)| known != holder);
    }

    fn take_loss(&self) -> Option<NameLoss> {
        let mut entries = self.entries();
        let loss = entries.losses.pop_front()?;
        if let NameLoss::Record(record) = &loss {
            entries.seen.push(record.id.clone());
        }
        Some(loss)
    }

    /// Takes the lost names of a keep-alive's reply. `acknowledged` are the records that the
    /// keep-alive has sent as seen.
    fn add_records(&self, lost: Vec<ConflictRecord>, acknowledged: &[RecordId]) {
        let mut entries = self.entries();
        entries.seen.retain(|id| !acknowledged.contains(id));
        for id in acknowledged {
            entries.reported.remove(id);
        }
        for record in lost {
            if entries.losses.len() >= LOSSES_LEN_MAX
                || acknowledged.contains(&record.id)
                || !entries.reported.insert(record.id.clone())
            {
                continue;
            }
            let holder = Holder::Owner(record.name.clone(), record.loser.owner.clone());
            entries.actions.retain(|(known, _)| *known != holder);
            entries.losses.push_back(NameLoss::Record(record));
        }
        drop(entries);
        self.name_lost.notify_waiters();
    }

    /// Takes a name that somebody else has at the lease's new node. Returns false if there is no
    /// room for it.
    fn add_taken(&self, was: Holder, current: Entry) -> bool {
        let mut entries = self.entries();
        if entries.losses.len() >= LOSSES_LEN_MAX {
            return false;
        }
        entries.actions.retain(|(known, _)| *known != was);
        entries.losses.push_back(NameLoss::Taken { was, current });
        drop(entries);
        self.name_lost.notify_waiters();
        true
    }
}

/// Keeps the lease alive until it is lost.
async fn keep_alive(shared: Arc<Shared>) {
    let mut next = shared.validity().next_keep_alive(rand::random());
    let mut has_moved = false;
    while sleep_until(&shared, next).await {
        let sent = BootInstant::now();
        let timeout = shared.client.options().timeout.min(shared.validity().remaining(sent));
        let seen = shared.entries().seen.clone();
        match shared.client.within(timeout).keep_alive(&shared.id, &seen).await {
            Ok(reply) => {
                shared.validity().renew(sent, Duration::from_millis(reply.expires_in_ms));
                shared.add_records(reply.lost, &seen);
                next = shared.validity().next_keep_alive(rand::random());
                has_moved |= reply.moved;
                if has_moved {
                    has_moved = !bind_again(&shared).await;
                }
            }
            Err(error) if has_ended(&shared, &error) => return shared.lose(LeaseLoss::Ended),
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

/// Sends the commands of all bound entries again, because the lease's new node may not know the
/// entries. Returns whether all were received.
async fn bind_again(shared: &Shared) -> bool {
    let actions = shared.entries().actions.clone();
    let mut all = true;
    for (holder, action) in actions {
        let Err(error) = shared.client.execute(&action).await.and_then(granted) else { continue };
        all &= match error.refusal() {
            Some(Refusal::NameTaken { current }) => shared.add_taken(holder, current.clone()),
            Some(_) | None => false,
        };
    }
    all
}
