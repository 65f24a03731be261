//! Time until watchers learn of a new name, and of the end of a lease.

use std::collections::{HashMap, HashSet};

use serde::Serialize;

use super::latency::Quantiles;
use super::timeline::Timeline;
use crate::run::history::Operation;
use crate::run::watched::{ChangeKind, WatcherEvent};

#[derive(Clone, Debug, Serialize)]
pub struct WatchDelays {
    /// From the acknowledgement of a name until each watcher's event. Zero if the event came first.
    pub registration: Option<Quantiles>,
    /// From a lease's earliest possible end until the first watcher's event.
    pub expiry: Option<Quantiles>,
}

pub fn find(timeline: &Timeline) -> WatchDelays {
    let grants = timeline.names.all().filter(|grant| grant.fresh);
    let acked: HashMap<_, _> = grants.map(|grant| ((grant.key, grant.token), grant.acked)).collect();
    let (mut registrations, mut expiries, mut reported) = (Vec::new(), Vec::new(), HashSet::new());
    for event in &timeline.run.events {
        let Operation::Watched(WatcherEvent::Change { changes, .. }) = &event.operation else { continue };
        for change in changes {
            match change.kind {
                ChangeKind::Granted if !change.of_group => {
                    let since = acked.get(&(change.key.as_str(), change.token.as_str()));
                    registrations.extend(since.map(|acked| event.time.saturating_sub(*acked)));
                }
                ChangeKind::Expired | ChangeKind::LeaseExpired => {
                    let first = change.lease.as_deref().filter(|id| reported.insert(*id));
                    let lease = first.and_then(|id| timeline.leases.get(id));
                    let ran_out = lease.filter(|lease| !lease.proofs.is_empty() && lease.revoked.is_none());
                    expiries.extend(ran_out.map(|lease| event.time.saturating_sub(lease.due())));
                }
                _ => {}
            }
        }
    }
    WatchDelays { registration: Quantiles::of(registrations), expiry: Quantiles::of(expiries) }
}
