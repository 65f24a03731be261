//! Time until watchers learn of a new name, and of the end of a lease.

use std::collections::{HashMap, HashSet};

use serde::Serialize;

use super::latency::Quantiles;
use super::timeline::Timeline;
use crate::run::history::Operation;
use crate::run::watched::{ChangeKind, WatcherEvent};

#[derive(Clone, Debug, Serialize)]
pub struct WatchDelays {
    /// From the acknowledgement of a name until a watcher first has it, if that is by an event.
    pub registration: Option<Quantiles>,
    /// From a lease's earliest possible end until the first watcher's event.
    pub expiry: Option<Quantiles>,
}

pub fn find(timeline: &Timeline) -> WatchDelays {
    let grants = timeline.names.all().filter(|grant| grant.fresh);
    let acked: HashMap<_, _> =
        grants.map(|grant| ((grant.key, grant.token), grant.acked)).collect();
    let mut registrations = Vec::new();
    let mut expiries = Vec::new();
    let mut reported = HashSet::new();
    // Without one order an entry can end at a node, and come back with its token.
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
                    // An earlier event is of a node that a cut has kept from the keep-alives.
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
