//! Measures how long watchers take to learn of a new name or a lease expiry. A *watcher* is a
//! client that first receives a node's full state, and then each change to it.

use std::collections::{HashMap, HashSet};

use serde::Serialize;

use super::latency::Quantiles;
use super::timeline::Timeline;
use super::watches::changes_in;
use crate::shared::history::Operation;
use crate::shared::watched::{ChangeKind, WatcherEvent};

#[derive(Clone, Debug, Serialize)]
pub struct WatchDelays {
    /// Time from the acknowledgement of a name until a watcher first receives it, unless it arrives
    /// as part of a full state.
    pub registration: Option<Quantiles>,
    /// Time from a lease's earliest possible expiry until the first watch event.
    pub expiry: Option<Quantiles>,
}

pub fn find(timeline: &Timeline) -> WatchDelays {
    WatchDelays {
        registration: Quantiles::of(registration_delays(timeline)),
        expiry: Quantiles::of(expiry_delays(timeline)),
    }
}

/// Returns one delay in nanoseconds for each registration and each watcher that received it.
fn registration_delays(timeline: &Timeline) -> Vec<u64> {
    let grants = timeline.names.all().filter(|grant| grant.fresh);
    let acked_at: HashMap<_, _> =
        grants.map(|grant| ((grant.key, grant.token), grant.acked)).collect();

    // Without consensus, an entry can disappear from a node and return with the same fencing token.
    // Only its first arrival at each watcher counts.
    let mut received = HashSet::new();
    let mut delays = Vec::new();
    for event in &timeline.run.events {
        let watcher = event.process;
        if let Operation::Watched(WatcherEvent::State { entries, .. }) = &event.operation {
            received.extend(entries.iter().map(|entry| (watcher, &entry.key, &entry.token)));
        }

        for change in changes_in(event) {
            if change.kind != ChangeKind::Granted || change.of_group {
                continue;
            }

            // The watcher may be notified before the client gets its response, which counts as 0.
            let is_first = received.insert((watcher, &change.key, &change.token));
            let grant = (change.key.as_str(), change.token.as_str());
            if is_first && let Some(acked) = acked_at.get(&grant) {
                delays.push(event.time.saturating_sub(*acked));
            }
        }
    }
    delays
}

/// Returns one delay in nanoseconds for each lease whose expiry any watcher received.
fn expiry_delays(timeline: &Timeline) -> Vec<u64> {
    let mut reported = HashSet::new();
    let mut delays = Vec::new();
    for event in &timeline.run.events {
        for change in changes_in(event) {
            if !matches!(change.kind, ChangeKind::Expired | ChangeKind::LeaseExpired) {
                continue;
            }
            let Some(id) = change.lease.as_deref() else { continue };
            let Some(lease) = timeline.leases.get(id) else { continue };

            // An event before the lease is due comes from a node that missed the keep-alives
            // because of a partition.
            let has_run_out =
                !lease.proofs.is_empty() && lease.revoked.is_none() && event.time >= lease.due();
            if has_run_out && reported.insert(id) {
                delays.push(event.time - lease.due());
            }
        }
    }
    delays
}
