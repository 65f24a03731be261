//! The events of the applications, as a history records them, and the keys that they use.
//!
//! The workload's clients never retry, so they do not show how a fault feels to a real program. The
//! *applications* do: they use the system's own client library, with its retries and failover.
//! Beside each server, their *home*, run a writer, a reader, a candidate for each lock, instances
//! of a service, and a local copy of that service's member list. They record only what they
//! *notice*, such as a lost lock or a blocked request. In `cp` there is also an *editor*, the only
//! writer of a group, a *checkpointer* and a *saver*, whose writes have guards, and a *teller*,
//! which has transactions. These record the results of their calls.
//!
//! The applications' requests bypass the history, so the guarantees could not explain their
//! entries. Those entries are therefore left out of every view, watch and list of conflicts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_api::NodeId;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::deployment::Regions;
use super::watched::{ChangeKind, WatchedChange};

/// The prefix of all names and groups of the applications.
pub const APPLICATION_PREFIX: &str = "app-";

/// Returns the name of a lock. There is one lock for each server, and it has the number of the
/// server beside which it is held first.
pub fn lock_name(lock: NodeId) -> String {
    format!("{APPLICATION_PREFIX}lock-{lock}")
}

/// Returns the name of the group that the editor beside a server writes.
pub fn edited_group(home: NodeId) -> String {
    format!("{APPLICATION_PREFIX}edited-{home}")
}

/// Returns the name that the checkpointer beside a server writes.
pub fn checkpoint_name(home: NodeId) -> String {
    format!("{APPLICATION_PREFIX}checkpoint-{home}")
}

/// Returns the name in which the saver beside a server keeps its progress.
pub fn progress_name(home: NodeId) -> String {
    format!("{APPLICATION_PREFIX}progress-{home}")
}

/// Returns the name of the group whose members are the accounts of all tellers.
pub fn bank_group() -> String {
    format!("{APPLICATION_PREFIX}bank")
}

/// A run, as its applications see it.
pub trait ApplicationHost: Send + Sync {
    /// Returns the TTL for the applications' leases.
    fn ttl(&self) -> Duration;
    /// Returns the regions of the servers, so that an application can prefer the nearest ones.
    fn regions(&self) -> &Regions;
    /// Returns the time since the run began.
    fn elapsed(&self) -> Duration;
    /// Returns whether no partition currently separates two servers, even if one of them is down.
    fn is_linked(&self, one: NodeId, other: NodeId) -> bool;
    /// Returns a channel that is notified whenever a fault has taken effect.
    fn faults(&self) -> watch::Receiver<()>;
    /// Adds an event to the history.
    fn record(&self, noticed: Noticed);
}

/// Something that the applications beside one server did or noticed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum ApplicationEvent {
    /// The applications have started, and use leases with this TTL.
    Started { ttl_ms: u64 },
    /// The candidate begins a *term*: a period in which it may rely on holding the lock.
    LockAcquired { lock: NodeId },
    /// The holder can no longer rely on its lease. A slow application notices that only after the
    /// `deadline` (nanoseconds of the run). In `ap`, another term can follow without a loss.
    TermEnded { lock: NodeId, deadline: u64 },
    /// The client library has reported the loss, so the holder stops.
    LockLost { lock: NodeId },
    /// A request from `since` (nanoseconds of the run) is overdue, despite failover and retries.
    Blocked { request: RequestKind, since: u64 },
    /// The blocked request has succeeded.
    Unblocked { request: RequestKind },
    /// An instance of the service begins to join.
    InstanceStarted {
        instance: String,
        /// True if the instance replaces one that crashed when a fault began.
        in_fault: bool,
    },
    /// An instance of the service has crashed.
    InstanceCrashed { instance: String },
    /// The local copy of the service has changed.
    Listed { instances: BTreeSet<String> },
    /// A call of the editor has returned, after any number of attempts.
    Edited {
        member: String,
        /// The metadata of a join, or `None` for a leave.
        meta: Option<String>,
        outcome: EditOutcome,
    },
    /// The editor has read its group, and found these members with this metadata.
    ReadBack { members: BTreeMap<String, String> },
    /// A response has shown that this grant of the checkpointer's lock has ended.
    Deposed { token: String },
    /// A write of the checkpointer has returned. Its metadata is unique, and its guard was this
    /// fencing token of the lock.
    Checkpointed { meta: String, token: String, outcome: EditOutcome },
    /// The checkpointer has read its checkpoint, and found this metadata.
    CheckpointRead { meta: String },
    /// A write of the saver has returned. Each has a higher step than the one before.
    Saved { step: u64, outcome: EditOutcome },
    /// The saver has read its progress.
    ProgressRead { step: u64 },
    /// The teller has added up the balances of this many accounts.
    Audited { source: AuditSource, accounts: usize, total: i64 },
    /// The applications have stopped, because the run ends.
    Stopped,
}

/// The request of the writer, or that of the reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RequestKind {
    Write,
    Read,
}

/// The way in which a teller has read the accounts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AuditSource {
    List,
    LocalCopy,
}

/// The result of an application's write, as the client library has reported it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EditOutcome {
    /// The call has taken effect, and has no effect later.
    Done,
    /// The call has no effect, now or later, because its guard did not hold.
    GuardFailed,
    /// The call has no effect, now or later, for any other reason.
    NotApplied,
    /// The call may have taken effect, or may do so at any later time.
    Unknown,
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
    if change.kind != ChangeKind::LeaseExpired {
        return change.key.starts_with(APPLICATION_PREFIX);
    }

    // The expiry of a lease has no key, so only the id shows whose lease it was. The client library
    // names a lease by a hexadecimal number, and the workload never does.
    let Some(lease) = &change.lease else { return false };
    u128::from_str_radix(lease, 16).is_ok()
}
