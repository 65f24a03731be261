//! Lease timers, and the state of a lease that follows from them (protocol A1).
//!
//! A client can send keep-alives to any node, and replicating each of them would be too expensive.
//! Instead, a node that receives keep-alives runs its own *timer* for the lease, and replicates
//! only the timer's start and end. A lease ends with its last timer.
//!
//! A node that has crashed cannot end its timers. So if an incarnation (one lifetime of a node's
//! process) has been silent for longer than a timer's TTL, other nodes *hide* that timer. They do
//! not remove it, because the incarnation may only be partitioned. A timer that is not hidden is
//! *active*.
//!
//! Timers are hidden in order of TTL, so a single *threshold* for each incarnation separates its
//! hidden timers from its active ones. For example, with a threshold of 10 s:
//!
//! ```text
//! TTLs of the timers:  2 s   5 s   5 s  |  30 s   60 s
//!                          hidden       |    active
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included};
use std::sync::Arc;

use quorate_api::{CredentialName, LeaseId, Page};
use serde::{Deserialize, Serialize};

use super::version_vector::{ID_LEN, Incarnation, OpId, Stamp};

/// One node's timer for a lease. Its fields never change: keep-alives move a deadline that only
/// that node knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTimer {
    /// The operation that started the timer. Its incarnation runs the timer.
    pub id: OpId,
    /// The timestamp of that operation.
    pub hlc: u64,
    pub lease: LeaseId,
    pub ttl_ms: u64,
    /// The credential that created the lease, and may keep it alive and revoke it.
    pub credential: Option<CredentialName>,
    /// The stamp of the lease's first timer. It distinguishes two leases that were created with the
    /// same id on two sides of a partition.
    pub origin: Stamp,
}

impl LeaseTimer {
    pub fn stamp(&self) -> Stamp {
        Stamp { hlc: self.hlc, id: self.id }
    }

    /// Returns about how many bytes the timer takes in a message.
    pub fn weight(&self) -> usize {
        self.lease.as_str().len()
            + self.credential.as_ref().map_or(0, |name| name.as_str().len())
            + 3 * ID_LEN
    }
}

/// Returns the timer that defines a lease's *terms*: its TTL and credential. If two sides of a
/// partition created leases with the same id, the earlier lease wins.
pub(super) fn terms_of(timers: &[Arc<LeaseTimer>]) -> Option<&Arc<LeaseTimer>> {
    timers.iter().min_by_key(|timer| timer.origin)
}

/// The state of a lease, as one node sees it (protocol A1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseState {
    /// The lease has an active timer. Its entries are visible, and it can be kept alive.
    Live,
    /// The lease has timers, but their incarnations have been silent for longer than its TTL.
    Hidden,
    /// The lease has no timer, because it has ended or has not been replicated here yet.
    Absent,
}

/// The size of a batch: how many timers one call hides or activates, and how many grants one step
/// of the core updates after their leases have changed state.
pub const TIMER_BATCH_LEN_MAX: usize = 1_000;

/// All timers, by lease, incarnation and credential.
///
/// Invariants:
/// - The indexes by lease and by incarnation have the same timers, and no empty collections. So a
///   lease or incarnation is listed exactly while it has a timer.
/// - The timers of a lease are sorted by stamp, so that their order is the same on every node,
///   regardless of when they arrived.
/// - A timer is hidden exactly if it is at or below the threshold of its incarnation. No timer has
///   a flag of its own, so one that arrives late is hidden along with the others.
#[derive(Clone, Debug, Default)]
pub struct TimerTable {
    by_lease: BTreeMap<LeaseId, Vec<Arc<LeaseTimer>>>,
    by_incarnation: BTreeMap<Incarnation, IncarnationTimers>,
    /// The leases of each credential, with how many timers each has. A credential without leases
    /// stays until [`TimerTable::forget_idle`].
    by_credential: BTreeMap<CredentialName, BTreeMap<LeaseId, usize>>,
    /// For each incarnation, the position up to which its timers are hidden. All timers of an
    /// unlisted incarnation are hidden, because they may have expired long ago.
    thresholds: BTreeMap<Incarnation, TtlPosition>,
}

/// The timers that one call of [`TimerTable::move_threshold`] has hidden or activated.
pub struct TimerBatch {
    /// The leases of these timers, whose states may have changed.
    pub leases: Vec<LeaseId>,
    /// True if the threshold has reached the wanted TTL.
    pub is_last: bool,
}

/// The timers of one incarnation, in two indexes with the same content.
#[derive(Clone, Debug, Default)]
struct IncarnationTimers {
    by_number: BTreeMap<u64, Arc<LeaseTimer>>,
    by_ttl: BTreeSet<TtlPosition>,
}

/// A position in the order in which an incarnation's timers are hidden. The operation number breaks
/// ties, so that a batch can end among timers that have the same TTL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TtlPosition {
    ttl_ms: u64,
    number: u64,
}

impl TtlPosition {
    fn of(timer: &LeaseTimer) -> Self {
        Self { ttl_ms: timer.ttl_ms, number: timer.id.number }
    }

    /// Returns the position after all timers with this TTL.
    fn after_ttl(ttl_ms: u64) -> Self {
        Self { ttl_ms, number: u64::MAX }
    }
}

impl TimerTable {
    /// Adds a timer, unless it already exists.
    pub fn insert(&mut self, timer: Arc<LeaseTimer>) {
        // A timer can arrive several times: with the end of another timer, in a state transfer, and
        // in its own operation.
        let of_incarnation = self.by_incarnation.entry(timer.id.incarnation).or_default();
        if of_incarnation.by_number.contains_key(&timer.id.number) {
            return;
        }

        of_incarnation.by_number.insert(timer.id.number, Arc::clone(&timer));
        let is_new = of_incarnation.by_ttl.insert(TtlPosition::of(&timer));
        debug_assert!(is_new, "timer {} was indexed by TTL but not by number", timer.id);

        if let Some(credential) = &timer.credential {
            let leases = self.by_credential.entry(credential.clone()).or_default();
            *leases.entry(timer.lease.clone()).or_default() += 1;
        }

        // Most leases only ever have one timer, so avoid `Vec`'s initial capacity of four.
        let of_lease = self.by_lease.entry(timer.lease.clone()).or_default();
        of_lease.reserve_exact(1);
        of_lease.push(timer);
        of_lease.sort_by_key(|timer| timer.stamp());
    }

    /// Removes a timer, if it exists.
    pub fn remove(&mut self, id: OpId) -> Option<Arc<LeaseTimer>> {
        let of_incarnation = self.by_incarnation.get_mut(&id.incarnation)?;
        let timer = of_incarnation.by_number.remove(&id.number)?;
        let was_indexed = of_incarnation.by_ttl.remove(&TtlPosition::of(&timer));
        debug_assert!(was_indexed, "timer {id} was indexed by number but not by TTL");
        if of_incarnation.by_number.is_empty() {
            self.by_incarnation.remove(&id.incarnation);
        }

        // A credential lists a lease until the last of its timers for that lease is gone.
        if let Some(credential) = &timer.credential
            && let Some(leases) = self.by_credential.get_mut(credential)
            && let Some(count) = leases.get_mut(&timer.lease)
        {
            *count -= 1;
            if *count == 0 {
                leases.remove(&timer.lease);
            }
        }

        let of_lease =
            self.by_lease.get_mut(&timer.lease).expect("both indexes have the same timers");
        of_lease.retain(|timer| timer.id != id);
        if of_lease.is_empty() {
            self.by_lease.remove(&timer.lease);
        }

        Some(timer)
    }

    /// Returns the timers of a lease, the latest last.
    pub fn of_lease(&self, lease: &LeaseId) -> &[Arc<LeaseTimer>] {
        self.by_lease.get(lease).map_or(&[], |timers| timers)
    }

    /// Returns the timer that defines the lease's TTL and credential.
    pub fn terms(&self, lease: &LeaseId) -> Option<&Arc<LeaseTimer>> {
        terms_of(self.of_lease(lease))
    }

    pub fn credential(&self, lease: &LeaseId) -> Option<CredentialName> {
        self.terms(lease)?.credential.clone()
    }

    pub fn get(&self, id: OpId) -> Option<&Arc<LeaseTimer>> {
        self.by_incarnation.get(&id.incarnation)?.by_number.get(&id.number)
    }

    /// Returns all leases that have timers, in byte order of their ids.
    pub fn leases(&self) -> &BTreeMap<LeaseId, Vec<Arc<LeaseTimer>>> {
        &self.by_lease
    }

    /// Returns the leases of a page, of all credentials or of one.
    pub fn page<'a>(
        &'a self,
        page: &'a Page,
        credential: Option<&CredentialName>,
    ) -> impl Iterator<Item = &'a LeaseId> {
        // The two indexes have different types, so both are chained, and at most one is present.
        let (all, own) = match credential {
            None => (Some(&self.by_lease), None),
            Some(credential) => (None, self.by_credential.get(credential)),
        };

        let all = all.map(|leases| page.of(|range| leases.range::<str, _>(range)));
        let own = own.map(|leases| page.of(|range| leases.range::<str, _>(range)));
        let all = all.into_iter().flatten().map(|(lease, _)| lease);
        all.chain(own.into_iter().flatten().map(|(lease, _)| lease))
    }

    /// Returns the incarnations that have timers.
    pub fn incarnations(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.by_incarnation.keys().copied()
    }

    pub fn has_incarnation(&self, incarnation: Incarnation) -> bool {
        self.by_incarnation.contains_key(&incarnation)
    }

    /// Returns the timers of one incarnation, in the order in which they are hidden.
    pub fn of_incarnation(
        &self,
        incarnation: Incarnation,
    ) -> impl Iterator<Item = &Arc<LeaseTimer>> {
        let timers = self.by_incarnation.get(&incarnation).into_iter();
        timers.flat_map(|timers| {
            timers.by_ttl.iter().map(|position| &timers.by_number[&position.number])
        })
    }

    /// Returns whether a timer is active, as opposed to hidden.
    pub fn is_active(&self, timer: &LeaseTimer) -> bool {
        TtlPosition::of(timer) > self.threshold(timer.id.incarnation)
    }

    /// Returns the position up to which the timers of an incarnation are hidden, inclusively.
    fn threshold(&self, incarnation: Incarnation) -> TtlPosition {
        self.thresholds.get(&incarnation).copied().unwrap_or(TtlPosition::after_ttl(u64::MAX))
    }

    /// Returns the timers that count for a lease's state. A timer with another credential than that
    /// of the lease's terms does not count, because it belongs to a later lease with the same id.
    pub fn supporting(&self, lease: &LeaseId) -> impl Iterator<Item = &Arc<LeaseTimer>> {
        let timers = self.of_lease(lease);
        let credential = terms_of(timers).map(|terms| &terms.credential);
        timers.iter().filter(move |timer| Some(&timer.credential) == credential)
    }

    /// Returns the state of a lease on this node. One active timer is enough to make it live.
    pub fn state(&self, lease: &LeaseId) -> LeaseState {
        let mut state = LeaseState::Absent;
        for timer in self.supporting(lease) {
            if self.is_active(timer) {
                return LeaseState::Live;
            }
            state = LeaseState::Hidden;
        }
        state
    }

    /// Returns the TTL up to which the timers of an incarnation are hidden.
    pub fn hidden_ttl(&self, incarnation: Incarnation) -> u64 {
        self.threshold(incarnation).ttl_ms
    }

    /// Moves the threshold of an incarnation towards a TTL, past at most [`TIMER_BATCH_LEN_MAX`]
    /// timers. Raising the threshold hides these timers, and lowering it activates them.
    pub fn move_threshold(&mut self, incarnation: Incarnation, ttl_ms: u64) -> TimerBatch {
        let former = self.threshold(incarnation);
        let wanted = TtlPosition::after_ttl(ttl_ms);
        if former == wanted {
            return TimerBatch { leases: Vec::new(), is_last: true };
        }

        // The threshold moves even if there are no timers, because some may arrive later.
        let Some(timers) = self.by_incarnation.get(&incarnation) else {
            self.thresholds.insert(incarnation, wanted);
            return TimerBatch { leases: Vec::new(), is_last: true };
        };

        // The batch consists of the first timers that the threshold passes on its way.
        let is_hiding = wanted > former;
        let batch: Vec<&TtlPosition> = if is_hiding {
            let passed = timers.by_ttl.range((Excluded(former), Included(wanted)));
            passed.take(TIMER_BATCH_LEN_MAX).collect()
        } else {
            let passed = timers.by_ttl.range((Excluded(wanted), Included(former)));
            passed.rev().take(TIMER_BATCH_LEN_MAX).collect()
        };

        // After a full batch, the threshold stops as soon as it has passed the batch's last timer.
        // A timer exactly at the threshold is hidden, so to activate it the threshold stops just
        // below.
        let reached = match batch.get(TIMER_BATCH_LEN_MAX - 1) {
            None => wanted,
            Some(&&last) if is_hiding => last,
            Some(&&last) => TtlPosition { number: last.number.saturating_sub(1), ..last },
        };
        debug_assert_ne!(reached, former, "the threshold does not move towards {wanted:?}");
        self.thresholds.insert(incarnation, reached);

        let leases = batch.iter().map(|position| timers.by_number[&position.number].lease.clone());
        TimerBatch { leases: leases.collect(), is_last: reached == wanted }
    }

    /// Forgets credentials without timers, and incarnations with neither timers nor heartbeats.
    pub fn forget_idle(&mut self, is_heard_of: impl Fn(Incarnation) -> bool) {
        self.thresholds.retain(|incarnation, _| {
            self.by_incarnation.contains_key(incarnation) || is_heard_of(*incarnation)
        });
        self.by_credential.retain(|_, leases| !leases.is_empty());
    }
}
