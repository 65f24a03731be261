//! Measures how long watchers take to learn of a new name or a lease expiry.

use std::collections::{HashMap, HashSet};

use serde::Serialize;

use super::latency::Quantiles;
use super::timeline::Timeline;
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
    let grants = timeline.names.all().filter(|grant| grant.fresh);
    let acked: HashMap<_, _> =
        grants.map(|grant| ((grant.key, grant.token), grant.acked)).collect();
    let mut registrations = Vec::new();
    let mut expiries = Vec::new();
    let mut reported = HashSet::new();
    // Without consensus, an entry can disappear from a node and return with the same fencing token.
    let mut had = HashSet::new();
    for event in &timeline.run.events {
        if let Operation::Watched(WatcherEvent::State { entries, .. }) = &event.operation {
            had.extend(entries.iter().map(|entry| (event.process, &entry.key, &entry.token)));
        }
        let Operation::Watched(WatcherEvent::Change { changes, .. }) = &event.operation else {
            continue;
        };
        for change in changes {
            match change.kind {
                ChangeKind::Granted
                    if !change.of_group
                        && had.insert((event.process, &change.key, &change.token)) =>
                {
                    let since = acked.get(&(change.key.as_str(), change.token.as_str()));
                    registrations.extend(since.map(|acked| event.time.saturating_sub(*acked)));
                }
                ChangeKind::Expired | ChangeKind::LeaseExpired => {
                    let Some((id, lease)) =
                        change.lease.as_deref().and_then(|id| timeline.leases.get_key_value(id))
                    else {
                        continue;
                    };
                    // An earlier event comes from a node that missed the keep-alives because of a
                    // partition.
                    let ran_out = !lease.proofs.is_empty()
                        && lease.revoked.is_none()
                        && event.time >= lease.due();
                    expiries.extend(
                        (ran_out && reported.insert(*id)).then(|| event.time - lease.due()),
                    );
                }
                _ => {}
            }
        }
    }
    WatchDelays { registration: Quantiles::of(registrations), expiry: Quantiles::of(expiries) }
}
