//! Decides whether a table, which holds the entries and leases of a registry, has room for a
//! command (protocol M2).
//!
//! If tenants could fill a table to its limit, one that leaks entries would stop all others. Data
//! is therefore counted in *accounts*: one for each credential's leases with their entries, and one
//! for all entries without a lease. The last fifth of the table is its *reserve*, and an account
//! may take only as much of the reserve as it leaves free. With a limit of 100 MB:
//!
//! ```text
//!  0                                        80          90    95   100
//!  | anybody                                | account A | B   |free|
//!                                           |<----- reserve ------>|
//! ```
//!
//! A leaks, and is stopped at 90 MB. B can still add 5 MB, even if it already holds most of the
//! table, because only an account's *gain* counts: its growth since the reserve was last free.
//! These are the dynamic thresholds of Choudhury and Hahne (1998), applied to gains.
//!
//! [`TableAdmission::observe`] records the usage from which gains are measured, and
//! [`TableAdmission::reserve`] admits a command. All rules are in `AdmissionState::may_grow`.

use std::collections::BTreeMap;
use std::mem;
use std::sync::{Arc, Mutex, MutexGuard};

use quorate_api::memory::{Growth, TableAccount, TableUsage};
use quorate_api::{FailureReason, without_reserve};

use super::loans::Loans;

/// [`TableLimits::guaranteed`] is a hundredth of the table's limit.
const GUARANTEE_DIVISOR: usize = 100;

/// A shrinking disk does not lower the guaranteed growth below this many bytes.
const GUARANTEED_BYTES_MIN: usize = 64 * 1024;

/// The number of credentials that still get their guaranteed growth if the ceiling falls below the
/// data, for example because another program fills the disk.
const GUARANTEES_ABOVE_LIMIT: usize = 20;

/// The limits of a table, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct TableLimits {
    /// The limit for all accounts together, including the reserve.
    pub shared: usize,
    /// The hard limit for the whole table. It includes *garbage*: data that awaits collection, such
    /// as expired leases, and belongs to no account.
    pub ceiling: usize,
    /// The bytes by which each credential's leases may grow even if nothing is free, for example
    /// after two full tables were merged.
    pub guaranteed: usize,
}

impl TableLimits {
    /// Returns the limits for a table's share of the memory budget. The budget sets aside twice
    /// that share (see `budget.rs`).
    pub fn of_memory(share: usize) -> Self {
        Self { shared: share, ceiling: 2 * share, guaranteed: share / GUARANTEE_DIVISOR }
    }

    /// Returns these limits, lowered to those of a disk.
    pub fn lowered_to(self, shared: usize, ceiling: usize) -> Self {
        let guaranteed = (shared / GUARANTEE_DIVISOR).max(GUARANTEED_BYTES_MIN);
        Self {
            shared: self.shared.min(shared),
            ceiling: self.ceiling.min(ceiling),
            guaranteed: self.guaranteed.min(guaranteed),
        }
    }

    /// Returns the size at which the reserve begins. It also limits the entries without a lease.
    pub fn unreserved(self) -> usize {
        without_reserve(self.shared as u64) as usize
    }

    fn reserve_bytes(self) -> usize {
        self.shared - self.unreserved()
    }

    /// Returns the room that is free after some growth, or `None` if the table is overfull then.
    /// `unleased_growth` is the part of `growth` that is for entries without a lease.
    fn free_after(
        self,
        usage: &TableUsage,
        growth: usize,
        unleased_growth: usize,
    ) -> Option<usize> {
        // Entries without a lease can exceed their limit through their last batch, a merge, or a
        // lowered limit. The excess must not use up the reserve.
        let unleased = (usage.unleased() + unleased_growth).min(self.unreserved());
        let leased = usage.leases.bytes() + growth - unleased_growth;
        let free_shared = self.shared.checked_sub(unleased + leased)?;

        // Garbage and the excess of entries without a lease do count against the ceiling.
        let free_below_ceiling = self.ceiling.checked_sub(usage.bytes + growth)?;
        Some(free_shared.min(free_below_ceiling))
    }

    fn is_reserve_free(self, usage: &TableUsage) -> bool {
        let growth = 0;
        self.free_after(usage, growth, growth).is_some_and(|free| free >= self.reserve_bytes())
    }
}

/// Admits commands to one table at one node. Clones share their state, which is not replicated.
#[derive(Clone, Default)]
pub struct TableAdmission(Arc<Mutex<AdmissionState>>);

/// The state that a node keeps between commands. An *observation* is a call of
/// [`TableAdmission::observe`].
///
/// - `pending` is the sum of all live [`Reservation`]s. Each one is added under the same lock as
///   its check, so that two concurrent batches cannot both take the last free room.
/// - `baselines` is empty only before the first observation, because every observation includes the
///   account without leases. After that, `startup_growth` is empty.
/// - `inherited_bytes` rises only when the ceiling falls. If it followed the table upwards,
///   guaranteed growth would keep raising its own bound.
#[derive(Default)]
struct AdmissionState {
    /// The usage from which each account's gain is measured: its lowest since the reserve was last
    /// free, or since startup. A node that starts with a full table cannot tell who has leaked, so
    /// all gains begin at zero.
    baselines: BTreeMap<TableAccount, usize>,
    /// The growth that this node has admitted before its first observation. It counts as gain, so
    /// it must not become part of the baselines.
    startup_growth: Growth,
    /// The ceiling at the last observation or reservation.
    ceiling: Option<usize>,
    /// The table's lowest observed size since its ceiling last fell, or since startup. If the
    /// ceiling is below the data, guaranteed growth is allowed on top of this size.
    inherited_bytes: usize,
    /// True if at most one credential can create leases, so that it competes with nobody.
    has_one_tenant: bool,
    /// The growth of the commands that are admitted, but not applied yet.
    pending: Growth,
    loans: Loans,
}

/// The space that is held for admitted commands, and has nothing to do with the reserve. It has to
/// be kept until they are applied or discarded, because concurrent commands could otherwise
/// overfill the table together.
pub struct Reservation {
    admission: TableAdmission,
    growth: Growth,
}

impl TableAdmission {
    /// Records the current usage, and the number of credentials that may write.
    ///
    /// Every node calls this a few times a second, including followers. A node must first have
    /// caught up after its start, or else the data that it recovers would count as gains.
    pub fn observe(&self, usage: &TableUsage, limits: TableLimits, tenants: usize) {
        let mut state = self.state();
        state.has_one_tenant = tenants <= 1;
        state.update_ceiling(usage, limits);
        state.update_baselines(usage, limits);

        // Loans are forgiven once the entries without a lease may grow again.
        let one_byte = Growth::from_iter([(TableAccount::Unleased, 1)]);
        if state.may_grow(&TableAccount::Unleased, &one_byte, usage, limits) {
            state.loans = Loans::default();
        }
    }

    /// Reserves room for some growth, or fails with [`FailureReason::Full`]. `usage` is called
    /// under the lock, so that it includes the commands whose reservations have just ended.
    ///
    /// `borrower` is the account of a write that stores everything under a lease, so that only an
    /// heir makes it grow the entries without a lease.
    pub fn reserve(
        &self,
        growth: Growth,
        borrower: Option<TableAccount>,
        limits: TableLimits,
        usage: impl FnOnce() -> TableUsage,
    ) -> Result<Reservation, FailureReason> {
        let mut state = self.state();
        let usage = usage();
        state.update_ceiling(&usage, limits);

        // A batch is rejected as a whole if one of its accounts lacks room.
        let lacking = Vec::from_iter(
            growth.accounts().filter(|account| !state.may_grow(account, &growth, &usage, limits)),
        );
        let fits = match (&lacking[..], borrower) {
            ([], _) => true,
            ([TableAccount::Unleased], Some(to)) => state.lend(to, &growth, &usage, limits),
            _ => false,
        };
        if !fits {
            return Err(FailureReason::Full);
        }

        state.pending.add(&growth);
        if !state.has_observed() {
            state.startup_growth.add(&growth);
        }
        Ok(Reservation { admission: self.clone(), growth })
    }

    #[cfg(any(test, feature = "injected-bugs"))]
    pub fn reserved_bytes(&self) -> usize {
        self.state().pending.total()
    }

    fn state(&self) -> MutexGuard<'_, AdmissionState> {
        self.0.lock().expect("no panic while held")
    }
}

impl AdmissionState {
    fn has_observed(&self) -> bool {
        !self.baselines.is_empty()
    }

    /// Records the current ceiling, and updates `inherited_bytes`.
    fn update_ceiling(&mut self, usage: &TableUsage, limits: TableLimits) {
        let previous = self.ceiling.replace(limits.ceiling);
        let is_new_or_lower = previous.is_none_or(|previous| limits.ceiling < previous);
        if is_new_or_lower {
            self.inherited_bytes = usage.bytes;
        } else {
            self.inherited_bytes = self.inherited_bytes.min(usage.bytes);
        }
    }

    /// Updates the usage from which each account's gain is measured.
    fn update_baselines(&mut self, usage: &TableUsage, limits: TableLimits) {
        // While the reserve is free, nobody has taken any of it, so all gains begin at zero again.
        if !self.has_observed() || limits.is_reserve_free(usage) {
            let leased = usage
                .leases
                .iter()
                .map(|(name, used)| (TableAccount::Leases(name.clone()), used.bytes));
            self.baselines = leased.chain([(TableAccount::Unleased, usage.unleased())]).collect();
        }

        // The baseline follows an account that shrinks. Otherwise the account could grow back
        // into the reserve without any gain being counted.
        let startup_growth = mem::take(&mut self.startup_growth);
        for (account, baseline) in &mut self.baselines {
            let lowest = usage.of(account).saturating_sub(startup_growth.bytes_of(account));
            *baseline = lowest.min(*baseline);
        }
    }

    /// Returns whether one account has room for its part of a growth, by the rules of protocol M2.
    fn may_grow(
        &self,
        account: &TableAccount,
        growth: &Growth,
        usage: &TableUsage,
        limits: TableLimits,
    ) -> bool {
        // The commands that are in progress count as if they had been applied.
        let total_growth = self.pending.total() + growth.total();
        let held_before = usage.of(account) + self.pending.bytes_of(account);
        let held_after = held_before + growth.bytes_of(account);
        let baseline = self.baselines.get(account).copied().unwrap_or(0);
        let gained = held_after.saturating_sub(baseline);

        // Leases may always grow a little. Locks must be able to pass to their next holders even
        // if the limit has fallen below the data.
        let is_leased = matches!(account, TableAccount::Leases(_));
        if is_leased && gained <= limits.guaranteed {
            return self.has_room_for_guarantee(growth, usage, limits);
        }

        // Entries without a lease stop once they alone fill the table up to the reserve.
        if !is_leased && held_before >= limits.unreserved() {
            return false;
        }

        // All other growth has to fit into the table.
        let unleased = &TableAccount::Unleased;
        let unleased_growth = self.pending.bytes_of(unleased) + growth.bytes_of(unleased);
        let Some(free) = limits.free_after(usage, total_growth, unleased_growth) else {
            return false;
        };

        // A single tenant need not leave room for anybody.
        if is_leased && self.has_one_tenant {
            return true;
        }

        // The account must leave as much of the reserve as it has taken. What it has taken is at
        // most its gain, and at most what all accounts together have taken of the reserve.
        let missing_from_reserve = limits.reserve_bytes().saturating_sub(free);
        gained.min(missing_from_reserve) <= free
    }

    fn has_room_for_guarantee(
        &self,
        growth: &Growth,
        usage: &TableUsage,
        limits: TableLimits,
    ) -> bool {
        let raised_ceiling = self.inherited_bytes + GUARANTEES_ABOVE_LIMIT * limits.guaranteed;
        usage.bytes + self.pending.total() + growth.total() <= raised_ceiling.max(limits.ceiling)
    }

    /// Lends an account the part of a growth that is without a lease. Returns false if it cannot.
    fn lend(
        &mut self,
        to: TableAccount,
        growth: &Growth,
        usage: &TableUsage,
        limits: TableLimits,
    ) -> bool {
        let unleased = &TableAccount::Unleased;
        let held = usage.unleased() + self.pending.bytes_of(unleased);
        self.has_room_for_guarantee(growth, usage, limits)
            && self.loans.lend(to, growth.bytes_of(unleased), held, limits.guaranteed)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let pending = &mut self.admission.state().pending;
        for account in self.growth.accounts() {
            let released = self.growth.bytes_of(account);
            let bytes = pending.bytes_of(account);
            debug_assert!(released <= bytes, "{account:?} releases {released} of {bytes} bytes");
        }
        pending.subtract(&self.growth);
    }
}

#[cfg(test)]
mod tests {
    use quorate_api::memory::LeaseUsage;

    use super::*;

    const LIMITS: TableLimits = TableLimits { shared: 1_000, ceiling: 2_000, guaranteed: 10 };
    const UNLEASED: &str = "";

    /// A fake table that tracks only sizes.
    #[derive(Default)]
    struct Sizes {
        admission: TableAdmission,
        usage: TableUsage,
    }

    impl Sizes {
        fn reserve(&self, name: &str, bytes: usize) -> Option<Reservation> {
            let account = name
                .parse()
                .map_or(TableAccount::Unleased, |name| TableAccount::Leases(Some(name)));
            self.admission
                .reserve(Growth::from_iter([(account, bytes)]), None, LIMITS, || self.usage.clone())
                .ok()
        }

        fn add(&mut self, name: &str, bytes: usize) {
            self.usage.bytes += bytes;
            if let Ok(name) = name.parse() {
                self.usage.leases.replace(
                    &Some(name),
                    LeaseUsage::default(),
                    LeaseUsage { leases: 1, bytes },
                );
            }
        }

        /// Adds bytes to an account until they are rejected, and returns how many it has got.
        fn leak(&mut self, name: &str, tenants: usize) -> usize {
            let before = self.usage.bytes;
            loop {
                self.admission.observe(&self.usage, LIMITS, tenants);
                if self.reserve(name, 1).is_none() {
                    return self.usage.bytes - before;
                }
                self.add(name, 1);
            }
        }
    }

    #[test]
    fn each_tenant_that_leaks_leaves_half_of_the_reserve() {
        let mut table = Sizes::default();
        assert_eq!(
            [UNLEASED, "a", "b", "c", "a"].map(|name| table.leak(name, 3)),
            [800, 100, 50, 25, 0]
        );
        let mut table = Sizes::default();
        assert_eq!(["a", UNLEASED, "b"].map(|name| table.leak(name, 2)), [900, 50, 25]);
    }

    #[test]
    fn a_large_tenant_can_still_grow_after_a_smaller_one_has_leaked() {
        let mut table = Sizes::default();
        table.add("large", 600);
        assert_eq!([UNLEASED, "leak", "large"].map(|name| table.leak(name, 2)), [300, 50, 25]);
    }

    #[test]
    fn a_large_tenant_can_still_grow_a_little_when_other_nodes_have_admitted_too_much() {
        let mut table = Sizes::default();
        table.add("large", 600);
        table.admission.observe(&table.usage, LIMITS, 2);
        table.add("leak", 500);
        assert_eq!(["leak", "large"].map(|name| table.leak(name, 2)), [0, 10]);
    }

    #[test]
    fn a_single_tenant_gets_the_whole_table() {
        let mut table = Sizes::default();
        assert_eq!([UNLEASED, "a"].map(|name| table.leak(name, 1)), [800, 200]);
        assert_eq!(Sizes::default().leak("a", 1), 1_000);
    }

    #[test]
    fn a_large_tenant_can_still_grow_after_a_restart() {
        let mut table = Sizes::default();
        table.add("large", 300);
        table.leak("leak", 2);
        table.admission = TableAdmission::default();
        assert_eq!(["leak", "large"].map(|name| table.leak(name, 2)), [50, 25]);
    }

    #[test]
    fn a_share_does_not_depend_on_when_the_first_observation_comes() {
        for early in [1, 800, 850, 900] {
            let mut table = Sizes::default();
            assert!(table.reserve("leak", early).is_some());
            table.add("leak", early);
            assert_eq!(["leak", "other"].map(|name| table.leak(name, 2)), [900 - early, 50]);
        }
    }

    #[test]
    fn leases_can_still_grow_a_little_when_the_limit_has_fallen_far_below_the_data() {
        let mut table = Sizes::default();
        let before = TableLimits::of_memory(6_000);
        table.admission.observe(&table.usage, before, 2);
        table.add(UNLEASED, 5_000);
        assert_eq!([UNLEASED, "a", "b"].map(|name| table.leak(name, 2)), [0, 10, 10]);
    }

    #[test]
    fn commands_in_progress_count_against_the_limit() {
        let table = Sizes::default();
        let first = table.reserve("a", 900);
        assert!(
            first.is_some() && table.reserve("a", 1).is_none() && table.reserve("b", 50).is_some()
        );
        drop(first);
        assert!(table.reserve("a", 900).is_some());
    }

    #[test]
    fn leases_fit_after_a_heal_and_beside_garbage_but_never_above_the_ceiling() {
        for (leaked, left) in [(UNLEASED, 100), ("a", 10)] {
            let mut table = Sizes::default();
            table.admission.observe(&table.usage, LIMITS, 2);
            table.add(leaked, 1_600);
            assert_eq!([leaked, "b"].map(|name| table.leak(name, 2)), [0, left]);
        }
        for (garbage, left) in [(1_000, 1_000), (1_995, 5)] {
            let mut table = Sizes::default();
            table.admission.observe(&table.usage, LIMITS, 1);
            table.usage = TableUsage { bytes: garbage, garbage, ..TableUsage::default() };
            assert_eq!(table.leak("a", 1), left);
        }
    }

    #[test]
    fn m2_the_ceiling_is_twice_the_limit_and_the_guarantee_a_hundredth_unless_a_disk_is_smaller() {
        let sizes = |limits: TableLimits| [limits.shared, limits.ceiling, limits.guaranteed];
        let memory = TableLimits::of_memory(100_000_000);
        assert_eq!(sizes(memory), [100_000_000, 200_000_000, 1_000_000]);
        assert_eq!(sizes(memory.lowered_to(usize::MAX, usize::MAX)), sizes(memory));
        let on_disk = memory.lowered_to(20_000_000, 30_000_000);
        assert_eq!(sizes(on_disk), [20_000_000, 30_000_000, 200_000]);
        assert_eq!(sizes(memory.lowered_to(0, 0)), [0, 0, 64 * 1024]);
    }

    #[test]
    fn m2_only_20_credentials_grow_above_a_ceiling_that_has_fallen_below_the_data() {
        let mut table = Sizes::default();
        table.add(UNLEASED, 5_000);
        let gains = Vec::from_iter((0..21).map(|at| table.leak(&format!("tenant-{at}"), 21)));
        assert_eq!(gains, [[10; 20].as_slice(), &[0]].concat());
    }

    #[test]
    fn m2_growth_counts_from_the_lowest_usage_since_the_reserve_was_last_free() {
        for (released, gain) in [(0, 50), (50, 75)] {
            let mut table = Sizes::default();
            table.admission.observe(&table.usage, LIMITS, 2);
            table.add("large", 600);
            assert_eq!(table.leak("leak", 2), 300);

            let part = LeaseUsage { leases: 0, bytes: released };
            table.usage.leases.replace(&"large".parse().ok(), part, LeaseUsage::default());
            table.usage.bytes -= released;
            assert_eq!(table.leak("large", 2), gain);
        }
    }

    #[test]
    fn m2_each_credential_can_borrow_a_little_for_names_with_an_heir() {
        let admission = TableAdmission::default();
        let unleased = std::cell::Cell::new(803);
        let usage = || TableUsage { bytes: unleased.get(), ..TableUsage::default() };
        let lock = |name: &str, bytes: usize| {
            admission.observe(&usage(), LIMITS, 2);
            let growth = Growth::from_iter([(TableAccount::Unleased, bytes)]);
            let borrower = TableAccount::Leases(name.parse().ok());
            let is_admitted = admission.reserve(growth, Some(borrower), LIMITS, usage).is_ok();
            unleased.update(|held| if is_admitted { held + bytes } else { held });
            is_admitted
        };

        // One credential deletes its keys again, which is of no use to the one that leaks.
        for _ in 0..100 {
            lock("leak", 2);
            assert!(lock("tidy", 1));
            unleased.update(|held| held - 1);
        }
        assert_eq!(unleased.get(), 813);
        assert!(!lock("leak", 1) && !lock("tidy", 11));

        // A cleanup forgives all loans.
        unleased.set(700);
        assert!(lock("leak", 150) && lock("leak", 10) && !lock("leak", 1));
    }
}
