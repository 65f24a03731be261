//! The confirmations that blocking reads of keys share (protocol G3).
//!
//! Equal reads share a [`Subscription`], which has their last result. All subscriptions with one
//! access token and consistency level share a [`Confirmer`]. Once a second, it sends one change
//! check for all names, called a *round*, whose response lists the names that have changed.
//!
//! The rounds form a chain, because each asks about the time since the one before. A subscription
//! is *followed* while its baseline is the chain's last check:
//!
//! | the round | a followed subscription |
//! |---|---|
//! | lists none of its keys | is confirmed, and moves its baseline to this round |
//! | lists one of its keys | loses its baseline, and is read again |
//! | has no list, or other permissions | keeps its baseline, and sends a check of its own |
//! | fails | is not confirmed, so its reads fail after 5 s |

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_api::{ChangedBody, Name, NameSelection};
use quorate_client::AccessToken;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::coalescing::Coalescer;
use super::response::ApiError;
use super::session_id::SessionId;

/// A blocking read is confirmed this often.
pub(super) const CONFIRM_PERIOD: Duration = Duration::from_secs(1);
/// A blocking read fails once its last success began this long ago.
pub(super) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);

/// An access token, and whether its reads are stale.
pub(super) type Reader = (AccessToken, bool);

/// The confirmers of the blocking reads in progress, each with its task.
#[derive(Debug, Default)]
pub(super) struct Subscriptions(Mutex<HashMap<Reader, (Arc<Confirmer>, AbortHandle)>>);

#[derive(Debug, Default)]
pub(super) struct Confirmer(Mutex<Chain>);

#[derive(Debug, Default)]
struct Chain {
    /// `None` until a subscription has sent the first check.
    last: Option<Arc<ChangedBody>>,
    /// The time at which the last successful round began.
    succeeded_at: Option<Instant>,
    /// The error of the last round, if that has failed.
    error: Option<ApiError>,
    /// The subscriptions by their key or prefix, each with the number of its reads.
    subscriptions: BTreeMap<String, Vec<(Arc<Subscription>, usize)>>,
}

/// The state that equal blocking reads share.
#[derive(Debug)]
pub(super) struct Subscription {
    selection: NameSelection,
    /// The parameters that shape the response.
    format: String,
    known: Mutex<Option<Known>>,
    /// The number of reported changes. It also wakes the reads when they have to send a check.
    pub changes: watch::Sender<u64>,
    /// The number of reads that have arrived. None may get data that was read before its arrival.
    arrivals: AtomicU64,
    pub responses: Coalescer,
    /// Held while a read sends a check for all of them.
    pub checking: tokio::sync::Mutex<()>,
    /// True while a list of several pages is being read.
    pub reads_long_list: AtomicBool,
}

/// The last result of a subscription.
#[derive(Clone, Debug)]
pub(super) struct Known {
    pub index: u64,
    /// `None` if only another read can tell whether the result still holds.
    pub baseline: Option<Baseline>,
    /// The time at which the last successful attempt began. Its end would be too late, because the
    /// keys may have changed while the server's response was under way.
    pub confirmed_at: Instant,
}

/// A change check up to which a result is known to include every change of its keys.
#[derive(Clone, Debug)]
pub(super) struct Baseline {
    pub check: Arc<ChangedBody>,
    /// The lock of a single key, if its session can lapse. A change check misses that.
    pub lock: Option<ObservedLock>,
}

/// The lock of a key at the time of a read. A session has *lapsed* if it has expired, but its lease
/// remains for the lock delay (protocol G4).
#[derive(Clone, Copy, Debug)]
pub(super) struct ObservedLock {
    pub session: SessionId,
    pub had_lapsed: bool,
}

/// The place of one blocking read in its subscription, which it leaves when this is dropped.
pub(super) struct Subscriber<'a> {
    all: &'a Subscriptions,
    reader: Reader,
    pub confirmer: Arc<Confirmer>,
    pub subscription: Arc<Subscription>,
}

impl Subscriptions {
    /// Adds a read. For the first one of its reader, `start` spawns the task that sends the rounds.
    pub fn subscribe(
        &self,
        reader: Reader,
        selection: &NameSelection,
        format: String,
        start: impl FnOnce(Arc<Confirmer>) -> AbortHandle,
    ) -> Subscriber<'_> {
        let mut confirmers = self.0.lock();
        let (confirmer, _) = confirmers.entry(reader.clone()).or_insert_with(|| {
            let confirmer = Arc::<Confirmer>::default();
            (confirmer.clone(), start(confirmer))
        });

        let mut chain = confirmer.0.lock();
        let equal = chain.subscriptions.entry(text_of(selection).to_owned()).or_default();
        let at = equal.iter().position(|(it, _)| it.selection == *selection && it.format == format);
        let at = at.unwrap_or_else(|| {
            equal.push((Arc::new(Subscription::new(selection.clone(), format)), 0));
            equal.len() - 1
        });

        let (subscription, reads) = &mut equal[at];
        *reads += 1;
        subscription.arrivals.fetch_add(1, Ordering::Relaxed);
        Subscriber {
            all: self,
            reader,
            confirmer: confirmer.clone(),
            subscription: subscription.clone(),
        }
    }
}

impl Drop for Subscriber<'_> {
    fn drop(&mut self) {
        let mut confirmers = self.all.0.lock();
        let mut chain = self.confirmer.0.lock();
        let text = text_of(&self.subscription.selection);
        let equal = chain.subscriptions.get_mut(text).expect("it has this read");
        equal.retain_mut(|(subscription, reads)| {
            *reads -= usize::from(Arc::ptr_eq(subscription, &self.subscription));
            *reads > 0
        });

        if equal.is_empty() {
            chain.subscriptions.remove(text);
        }
        if chain.subscriptions.is_empty()
            && let Some((_, task)) = confirmers.remove(&self.reader)
        {
            task.abort();
        }
    }
}

fn text_of(selection: &NameSelection) -> &str {
    match selection {
        NameSelection::One(name) => name.as_str(),
        NameSelection::Prefix(prefix) => prefix,
    }
}

impl Subscription {
    fn new(selection: NameSelection, format: String) -> Self {
        Self {
            selection,
            format,
            known: Mutex::default(),
            changes: watch::Sender::default(),
            arrivals: AtomicU64::new(0),
            responses: Coalescer::default(),
            checking: tokio::sync::Mutex::default(),
            reads_long_list: AtomicBool::new(false),
        }
    }

    /// Returns the last result, if it has this index.
    pub fn known_at(&self, index: u64) -> Option<Known> {
        self.known.lock().clone().filter(|known| known.index == index)
    }

    /// Stores the result of an attempt that began after `changes` changes had been reported.
    pub fn store(&self, mut known: Known, changes: u64) {
        let mut slot = self.known.lock();
        if *self.changes.borrow() != changes {
            known.baseline = None;
        }
        *slot = Some(known);
    }

    /// Returns a number that increases whenever an earlier read will no longer do.
    pub fn version(&self) -> u64 {
        self.arrivals.load(Ordering::Relaxed) + *self.changes.borrow()
    }

    /// Makes the reads fetch their keys again.
    pub fn report_change(&self) {
        let mut known = self.known.lock();
        if let Some(known) = &mut *known {
            known.baseline = None;
        }
        self.changes.send_modify(|changes| *changes += 1);
    }

    fn is_at(&self, check: &Arc<ChangedBody>) -> bool {
        self.known.lock().as_ref().is_some_and(|known| known.is_at(check))
    }
}

impl Known {
    fn is_at(&self, check: &Arc<ChangedBody>) -> bool {
        self.baseline.as_ref().is_some_and(|it| it.lock.is_none() && Arc::ptr_eq(&it.check, check))
    }
}

impl Chain {
    fn all(&self) -> impl Iterator<Item = &Subscription> {
        self.subscriptions.values().flatten().map(|(subscription, _)| &**subscription)
    }

    /// Returns the subscriptions that select a name.
    fn selecting<'a>(&'a self, name: &'a Name) -> impl Iterator<Item = &'a Subscription> {
        let text = name.as_str();
        let prefixes = (0..=text.len()).filter_map(|len| text.get(..len));
        let candidates = prefixes.filter_map(|prefix| self.subscriptions.get(prefix)).flatten();
        candidates.map(|(subscription, _)| &**subscription).filter(|it| it.selection.contains(name))
    }

    /// Appends a round that began at this time, and asked about the changes since `last`.
    fn advance(&mut self, last: &Arc<ChangedBody>, mut round: ChangedBody, began: Instant) {
        let names = round.names.take().filter(|_| round.scope == last.scope);
        for name in names.iter().flatten().filter_map(|name| name.parse().ok()) {
            self.selecting(&name).filter(|it| it.is_at(last)).for_each(Subscription::report_change);
        }

        let round = Arc::new(round);
        for subscription in self.all() {
            match &mut *subscription.known.lock() {
                Some(known) if known.is_at(last) && names.is_some() => {
                    known.baseline = Some(Baseline { check: round.clone(), lock: None });
                    known.confirmed_at = known.confirmed_at.max(began);
                }
                Some(known) if known.is_at(last) => subscription.changes.send_modify(|_| {}),
                _ => {}
            }
        }
        self.last = Some(round);
        self.succeeded_at = Some(began);
        self.error = None;
    }
}

impl Confirmer {
    /// Returns the chain's last check.
    pub fn last(&self) -> Option<Arc<ChangedBody>> {
        self.0.lock().last.clone()
    }

    /// Starts the chain with a subscription's own check, unless it has begun.
    pub fn offer(&self, check: &Arc<ChangedBody>) {
        self.0.lock().last.get_or_insert_with(|| check.clone());
    }

    /// Returns the time of a subscription's last confirmation, if it is followed at this index.
    pub fn follows(&self, subscription: &Subscription, index: u64) -> Option<Instant> {
        let chain = self.0.lock();
        let known = subscription.known_at(index)?;
        known.is_at(chain.last.as_ref()?).then_some(known.confirmed_at)
    }

    pub fn succeeded_at(&self) -> Option<Instant> {
        self.0.lock().succeeded_at
    }

    pub fn error(&self) -> Option<ApiError> {
        self.0.lock().error.clone()
    }

    /// Records the result of a round that began at this time, with `last` as its baseline.
    pub fn finish_round(
        &self,
        last: &Arc<ChangedBody>,
        result: Result<ChangedBody, ApiError>,
        began: Instant,
    ) {
        let mut chain = self.0.lock();
        match result {
            Ok(round) => chain.advance(last, round, began),
            Err(error) if error.is_retryable() => chain.error = Some(error),
            // Each read finds out for itself, for example that its access token was revoked.
            Err(_) => chain.all().for_each(Subscription::report_change),
        }
    }

    /// Makes the reads that select a name fetch their keys again.
    pub fn report_change(&self, name: &Name) {
        self.0.lock().selecting(name).for_each(Subscription::report_change);
    }
}
