//! Divides a node's memory budget (`--memory`) among everything that clients can grow (protocol
//! M1).
//!
//! Every node holds all data, so a client that could grow something without bound would make all
//! nodes run out of memory together. Each such thing therefore has a limit, called its *share*.
//! [`FIXED_BYTES`] are set aside first, and the rest is cut into six equal *parts*, from which the
//! shares are computed. For the default budget of 1 GiB, a part is 147 MiB:
//!
//! | use | formula | MiB |
//! |---|---|---|
//! | the program, sled, queues, unauthenticated connections | fixed | 120 |
//! | the table of `cp` | 1 part, twice | 293 |
//! | the table of `ap` | 1 part, twice | 293 |
//! | histories: `cp` events, `ap` events, `ap` operations | 1/4 part each | 110 |
//! | the cache of the Raft log | at most 4 MiB | 4 |
//! | request bodies | 1/4 part | 37 |
//! | connections, with their unsent responses | the rest | 167 |
//!
//! A *table* holds the entries and leases of one registry, `cp` (Raft) or `ap` (gossip). A
//! *history* holds recent changes for watchers or peers that lag behind. A table's limit is one
//! part, but memory is set aside for two. The table of `cp` exists twice while a snapshot is
//! written or received. In `ap`, healing a partition may merge two full tables, or leave conflict
//! records.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_api::without_reserve;

const MIB: usize = 1 << 20;

/// The budget of a node that has neither `--memory` nor a cgroup limit.
pub const BUDGET_DEFAULT: usize = 1_024 * MIB;

/// The smallest budget that leaves something for data.
pub const BUDGET_MIN: usize = 192 * MIB;

/// Memory that does not grow with the budget: the program, sled, queues and the first connections.
const FIXED_BYTES: usize = 144 * MIB;

/// The number of equal parts of the rest: two for each table, and two for histories, request bodies
/// and connections together.
const PARTS: usize = 6;

/// A history gets a quarter of a part, and so do request bodies.
const SHARES_PER_PART: usize = 4;

/// Minimum share of request bodies. One credential gets only half of the share, and that half must
/// hold the longest page or batch.
const BODY_BYTES_MIN: usize = 8 * MIB;

/// Maximum size of each history. A larger budget is meant for more data, not for a longer history.
const HISTORY_MAX: usize = 40 * MIB;

/// Maximum size of the Raft log's cache. A follower that lags by more is served from disk at little
/// cost.
const LOG_CACHE_MAX: usize = 4 * MIB;

/// The amount within [`FIXED_BYTES`] that is for authenticated connections.
const FIXED_CONNECTION_BYTES: usize = 24 * MIB;

/// The amount within [`FIXED_BYTES`] that only unauthenticated connections may use.
pub const UNAUTHENTICATED_BYTES: usize = 8 * MIB;

/// The memory of a connection whose buffers have not grown. An idle watch over TLS was measured at
/// 24 KiB. The rest is for the kernel's socket and for a request in progress.
pub const CONNECTION_BYTES: usize = 36 * 1024;

/// Maximum number of connections for any budget, unless `--max-connections` raises it.
const CONNECTIONS_MAX: usize = 16_384;

/// The default of [`ConnectionLimits::spare`].
const SPARE_CONNECTIONS: usize = 256;

/// The limits for the connections of clients.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    /// Maximum number of authenticated connections.
    pub admitted: usize,
    /// The number of further connections, so that health probes and new clients can always connect.
    pub spare: usize,
    /// The memory of authenticated connections, with their streams and unsent responses.
    pub bytes: usize,
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        Budget::default().connections()
    }
}

/// Returns the memory for this many connections, with an allowance for buffers that have grown.
pub fn bytes_for_connections(connections: usize) -> usize {
    let buffer_allowance = CONNECTION_BYTES / 4;
    connections.saturating_mul(CONNECTION_BYTES + buffer_allowance)
}

/// Returns the number of connections that fit into this many bytes.
pub fn connections_in(bytes: usize) -> usize {
    bytes / bytes_for_connections(1)
}

/// The memory that a node may use. Its methods return the shares, in bytes.
///
/// - `own` and `smallest` are at least [`BUDGET_MIN`], whatever a flag or a peer says, so that
///   something is left after [`FIXED_BYTES`].
/// - `smallest` is at most `own`, so that the tables fit at this node too.
/// - Only the share of the tables changes while the node runs, and all clones see the change.
#[derive(Clone, Debug)]
pub struct Budget {
    /// This node's budget.
    own: usize,
    /// The smallest budget of any member. It limits the tables, because every node holds all data.
    smallest: Arc<AtomicUsize>,
    /// The limit from [`Self::limit_tables`], or `usize::MAX` if there is none.
    table_override: Arc<AtomicUsize>,
}

impl Default for Budget {
    fn default() -> Self {
        Self::new(BUDGET_DEFAULT)
    }
}

impl Budget {
    /// Returns a budget of this many bytes, but at least [`BUDGET_MIN`].
    pub fn new(bytes: usize) -> Self {
        let own = bytes.max(BUDGET_MIN);
        Self {
            own,
            smallest: Arc::new(AtomicUsize::new(own)),
            table_override: Arc::new(AtomicUsize::new(usize::MAX)),
        }
    }

    /// Returns this node's whole budget.
    pub fn bytes(&self) -> usize {
        self.own
    }

    /// Sets the budgets that the other members report.
    pub fn set_members(&self, budgets: impl Iterator<Item = usize>) {
        // A peer could report any number. The minimum keeps `part_of` from underflowing.
        let smallest = budgets.fold(self.own, usize::min).max(BUDGET_MIN);
        self.smallest.store(smallest, Ordering::Relaxed);
    }

    /// Checks the budget `offered` of a node that wants to join a cluster whose table holds
    /// `table_bytes`. Returns `None` if that budget is enough, and otherwise the budget to ask for.
    ///
    /// The smallest member sets the limit of the tables, so a small newcomer could make them full.
    /// A newcomer that is at least as large as the smallest member is always accepted, so that a
    /// server of a full cluster can be replaced.
    pub fn needed_instead_of(&self, offered: usize, table_bytes: usize) -> Option<usize> {
        let offered = offered.max(BUDGET_MIN);
        let smallest = self.smallest.load(Ordering::Relaxed);
        let lowers_limit = offered < smallest;
        let holds_tables = table_bytes as u64 <= without_reserve(part_of(offered) as u64);
        if !lowers_limit || holds_tables {
            return None;
        }

        // The last fifth of a table's share is its reserve (see `table.rs`), so the data has to fit
        // into four fifths.
        let fifth = table_bytes.div_ceil(4);
        let needed = FIXED_BYTES + PARTS * (5 * fifth);

        // The smallest current budget is accepted above, so never ask for more than that.
        Some(needed.min(smallest))
    }

    /// Lowers the share of the tables, so that a simulation can fill them quickly.
    pub fn limit_tables(&self, bytes: usize) {
        self.table_override.store(bytes, Ordering::Relaxed);
    }

    /// Returns the limit for the live entries and leases of each registry (protocol M2).
    pub fn table(&self) -> usize {
        let smallest = self.smallest.load(Ordering::Relaxed);
        part_of(smallest).min(self.table_override.load(Ordering::Relaxed))
    }

    /// Returns the limit for each history. The conflict records of `ap` have a limit of this size
    /// too.
    pub fn history(&self) -> usize {
        (part_of(self.own) / SHARES_PER_PART).min(HISTORY_MAX)
    }

    /// Returns the limit for the entries of the Raft log that are in memory.
    pub fn log_cache(&self) -> usize {
        self.history().min(LOG_CACHE_MAX)
    }

    /// Returns the limit for request bodies. The same number also caps unsent responses, whose
    /// memory comes out of the share of the connections.
    pub fn bodies(&self) -> usize {
        (part_of(self.own) / SHARES_PER_PART).max(BODY_BYTES_MIN)
    }

    /// Returns the limits for connections.
    pub fn connections(&self) -> ConnectionLimits {
        // Connections get what histories and bodies leave of their two parts. Conflict records are
        // not subtracted, because they use the second part of the `ap` table.
        let cp_histories = self.history() + self.log_cache(); // events, and the log's cache
        let ap_histories = 2 * self.history(); // events, and operations
        let histories = cp_histories + ap_histories;
        let bytes = FIXED_CONNECTION_BYTES + 2 * part_of(self.own) - histories - self.bodies();

        ConnectionLimits {
            admitted: connections_in(bytes).min(CONNECTIONS_MAX),
            spare: SPARE_CONNECTIONS,
            bytes,
        }
    }
}

/// Returns the size of one of the [`PARTS`] of a budget.
fn part_of(budget: usize) -> usize {
    debug_assert!(budget >= BUDGET_MIN, "budget {budget} below the minimum {BUDGET_MIN}");
    (budget - FIXED_BYTES) / PARTS
}

/// The estimated memory that one registry uses of its shares, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct MemoryUsed {
    pub table: usize,
    /// The history of events for watchers.
    pub events: usize,
    /// The cache of the Raft log in `cp`, and the history of operations in `ap`.
    pub log: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tables_follow_the_smallest_member_and_no_member_can_claim_less_than_the_minimum() {
        let budget = Budget::default();
        let table = budget.table();
        let history = budget.history();
        budget.set_members([2 * BUDGET_DEFAULT, 256 * MIB].into_iter());
        assert_eq!((budget.table(), budget.history()), (Budget::new(256 * MIB).table(), history));
        budget.set_members([1].into_iter());
        assert_eq!(budget.table(), Budget::new(BUDGET_MIN).table());
        budget.set_members([2 * BUDGET_DEFAULT].into_iter());
        assert_eq!(budget.table(), table);
    }

    #[test]
    fn the_budget_that_is_advised_for_a_new_member_is_enough() {
        let budget = Budget::default();
        for table_bytes in [7 * MIB, 17 * MIB + 1, 140 * MIB, 300 * MIB] {
            let needed = budget.needed_instead_of(BUDGET_MIN, table_bytes).unwrap();
            assert!(needed <= BUDGET_DEFAULT);
            assert_eq!(budget.needed_instead_of(needed, table_bytes), None);
        }
        assert_eq!(budget.needed_instead_of(BUDGET_MIN, 6 * MIB), None);
    }

    #[test]
    fn m1_all_shares_together_fit_into_the_budget() {
        // Of the 144 MiB that do not grow with the data, 24 MiB are for connections.
        const PROGRAM_BYTES: usize = 120 * MIB;
        for budget in [192, 256, 1_024, 16_384].map(|size| Budget::new(size * MIB)) {
            // Each of the two tables can exist twice.
            let tables = 4 * budget.table();
            let histories = 3 * budget.history() + budget.log_cache();
            let clients = budget.bodies() + budget.connections().bytes;
            let total = PROGRAM_BYTES + tables + histories + clients;
            assert_eq!(total.div_ceil(MIB), budget.bytes() / MIB, "{budget:?}");
        }

        let default = Budget::default();
        assert_eq!([default.table() / MIB, default.history() / MIB], [146, 36]);
    }
}
