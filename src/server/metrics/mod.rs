//! Metrics for Prometheus.
//!
//! Most values are read from the node's state when `/metrics` is requested. The others are counted
//! in a [`Meter`] as their events happen.
//!
//! - [`exposition`]: the list of all metrics
//! - `page`: how a metric is written
//! - [`histogram`]: durations, counted without a lock
//! - [`requests`]: HTTP requests by route and response

pub mod exposition;
pub mod histogram;
mod page;
pub mod requests;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};

pub use prometheus_client::metrics::counter::Counter;
pub use prometheus_client::metrics::gauge::Gauge;

use quorate_api::Mode;

use self::histogram::Histogram;

/// The log target of all lines of the audit log.
pub const AUDIT: &str = "audit";

/// Counters and histograms of a node. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Meter {
    /// The durations of the commands of each registry, `cp` and `ap`.
    pub commands: ByMode,
    /// The durations of lookups, and of the pages of lists.
    pub queries: ByMode,
    /// The durations of the syncs of the Raft log.
    pub log_syncs: Arc<Histogram>,

    /// Leases of `cp` that have expired while this node was the leader.
    pub leases_expired: Counter,
    /// Names that `ap` has granted without reserving them first, so that another node may have
    /// granted them too (protocol A16).
    pub unreserved_grants: Counter,

    /// Requests that were rejected with `overloaded`.
    pub overloaded: Counter,
    /// The time that connections have queued for the CPU at a busy server (protocol M6).
    pub cpu_waits: Arc<Histogram>,

    /// The open connections of clients, whether or not they have authenticated.
    pub connections: Gauge,
    /// The limit of authenticated connections.
    pub connections_max: Gauge,
    /// Connections that authenticated, but were rejected at the limit.
    pub connections_rejected: Counter,
    /// Connections and streams that were closed to make room for others.
    pub connections_evicted: Counter,
    /// The estimated memory of all connections.
    pub connection_bytes: Gauge,
    /// The limit of `connection_bytes`.
    pub connection_bytes_max: Gauge,

    /// The new Raft leaders that this node has seen.
    pub leader_changes: Counter,

    // These four are in seconds since 1970, or 0 if the event has not happened yet.
    pub leader_changed_at: Gauge,
    pub snapshot_taken_at: Gauge,
    pub backup_stored_at: Gauge,
    pub started_at: Gauge,

    /// The time at which the first certificate of a file expires, in seconds since 1970.
    pub certificates: FileGauges,
    /// 1 while a file has changed and cannot be used.
    pub reload_failures: FileGauges,
}

/// A histogram for each mode.
#[derive(Clone, Debug, Default)]
pub struct ByMode(Arc<[Histogram; 2]>);

impl ByMode {
    pub fn of(&self, mode: Mode) -> &Histogram {
        match mode {
            Mode::Cp => &self.0[0],
            Mode::Ap => &self.0[1],
        }
    }
}

/// A number for each certificate, key or credentials file, by the command-line flag that names it.
#[derive(Clone, Debug, Default)]
pub struct FileGauges(Arc<Mutex<BTreeMap<&'static str, u64>>>);

impl FileGauges {
    /// Sets the number of the file that this flag names.
    pub fn note(&self, flag: &'static str, value: u64) {
        self.0.lock().expect("no panic while held").insert(flag, value);
    }

    pub fn all(&self) -> BTreeMap<&'static str, u64> {
        self.0.lock().expect("no panic while held").clone()
    }
}

/// Returns how many files and sockets this process may have open, if there is a limit.
pub fn descriptor_limit() -> Option<u64> {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).current
}

/// Returns the time in seconds since 1970.
#[allow(clippy::disallowed_methods, reason = "no decision depends on a metric")]
pub fn now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs() as i64)
}
