//! The events of the applications, as a history records them, and the keys that they use.
//!
//! The applications' requests bypass the history, so the guarantees could not explain their
//! entries. Those are therefore left out of every view, watch and list of conflicts.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_api::NodeId;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::deployment::Regions;
use super::watched::{ChangeKind, WatchedChange};

/// The prefix of all names and groups of the applications.
pub const APPLICATION_PREFIX: &str = "app-";

/// Returns the name of the lock that is first held beside this server.
pub fn lock_name(lock: NodeId) -> String {
    format!("{APPLICATION_PREFIX}lock-{lock}")
}

/// A run, as its applications see it.
pub trait ApplicationHost: Send + Sync {
    fn ttl(&self) -> Duration;
    fn regions(&self) -> &Regions;
    /// Returns the time since the run began.
    fn elapsed(&self) -> Duration;
    /// Returns whether no partition separates the places of two servers now.
    fn is_linked(&self, one: NodeId, other: NodeId) -> bool;
    /// Returns a channel that is notified whenever a fault has taken effect.
    fn faults(&self) -> watch::Receiver<()>;
    fn record(&self, noticed: Noticed);
}

/// Something that the applications beside one server did or noticed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum ApplicationEvent {
    Started {
        ttl_ms: u64,
    },
    /// A lock has the number of the server beside which it is held first.
    LockAcquired {
        lock: NodeId,
    },
    /// The holder can no longer rely on its lease. A slow application notices that only after the
    /// `deadline` (nanoseconds of the run). In `ap`, another term can follow without a loss.
    TermEnded {
        lock: NodeId,
        deadline: u64,
    },
    /// The client library has reported the loss, so the holder stops.
    LockLost {
        lock: NodeId,
    },
    /// A request from `since` (nanoseconds of the run) is overdue, despite failover and retries.
    Blocked {
        request: RequestKind,
        since: u64,
    },
    /// That request has succeeded.
    Unblocked {
        request: RequestKind,
    },
    /// An instance of the service begins to join.
    InstanceStarted {
        instance: String,
        in_fault: bool,
    },
    InstanceCrashed {
        instance: String,
    },
    /// The local copy of the service has changed.
    Listed {
        instances: BTreeSet<String>,
    },
    Stopped,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RequestKind {
    Write,
    Read,
}

/// An event, with the server beside which it happened.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Noticed {
    pub home: NodeId,
    #[serde(flatten)]
    pub event: ApplicationEvent,
}

/// Returns whether the applications have caused a change.
pub fn is_of_applications(change: &WatchedChange) -> bool {
    // The client library names a lease by a hexadecimal number, and the workload never does.
    let is_generated = |lease: &str| u128::from_str_radix(lease, 16).is_ok();
    match change.kind {
        ChangeKind::LeaseExpired => change.lease.as_deref().is_some_and(is_generated),
        _ => change.key.starts_with(APPLICATION_PREFIX),
    }
}
