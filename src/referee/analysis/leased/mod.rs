//! Gathers each lease with its operations and *grants* (registrations and memberships), for the
//! guarantees about leases and their holders. In reading order:
//!
//! - [`lifetime`]: until when a lease must live, and until when it may
//! - [`leased_grant`]: when a lease's grants disappeared from the nodes
//! - [`certainty`]: when an owner could rely on its name

mod certainty;
mod leased_grant;
mod lifetime;

use std::collections::BTreeMap;

pub use self::certainty::certain;
pub use self::leased_grant::LeasedGrant;
pub use self::lifetime::{EXPIRY_DELAY_NS, Restart};
use super::ops::{ClientOp, OpIndex};
use super::timeline::Timeline;
use super::watches::changes_in;
use crate::shared::history::{EndResult, HistoryEvent, KeepAliveResult, Operation, RegisterResult};
use crate::shared::leases::LeaseHistory;
use crate::shared::watched::WatchedChange;

/// A lease with everything in the history that refers to it.
pub struct UsedLease<'t> {
    timeline: &'t Timeline<'t>,
    pub id: &'t str,
    pub history: &'t LeaseHistory,
    /// Operations that use the lease, in invocation order, with their indexes in the timeline.
    pub calls: Vec<(OpIndex, &'t ClientOp<'t>)>,
    /// Names first, then memberships.
    pub grants: Vec<LeasedGrant<'t>>,
    /// Watch events that report the lease's expiry, each with the relevant change.
    pub expiries: Vec<(&'t HistoryEvent, &'t WatchedChange)>,
}

/// Returns the leases whose creation is in the history, by id.
pub fn all<'t>(timeline: &'t Timeline) -> BTreeMap<&'t str, UsedLease<'t>> {
    // Only a creation gives a lease's history its TTL.
    let mut leases = BTreeMap::new();
    for (&id, history) in timeline.leases.iter().filter(|(_, history)| history.ttl_ns > 0) {
        let lease =
            UsedLease { timeline, id, history, calls: vec![], grants: vec![], expiries: vec![] };
        leases.insert(id, lease);
    }

    for (call, op) in timeline.indexed_ops() {
        if let Some(lease) = op.operation.lease().and_then(|id| leases.get_mut(id)) {
            lease.calls.push((call, op));
        }
    }

    for grant in timeline.names.all().chain(timeline.groups.all()) {
        if let Some(lease) = grant.lease.and_then(|id| leases.get_mut(id)) {
            lease.grants.push(LeasedGrant::of(timeline, grant));
        }
    }

    for event in &timeline.run.events {
        for change in changes_in(event).iter().filter(|change| change.kind.is_expiry()) {
            if let Some(lease) = change.lease.as_deref().and_then(|id| leases.get_mut(id)) {
                lease.expiries.push((event, change));
            }
        }
    }
    leases
}

/// Returns whether the response shows the lease to be alive, or `None` if it reveals nothing about
/// the lease.
pub fn says_alive(op: &ClientOp) -> Option<bool> {
    match op.operation {
        Operation::KeepAlive { result: Some(result), .. } => {
            Some(matches!(result, KeepAliveResult::Alive { .. }))
        }
        Operation::Revoke { result: Some(result), .. } => Some(*result == EndResult::Now),
        Operation::Join { result: Some(joined), .. } => Some(!joined.no_lease),
        Operation::Register { result: Some(result), .. }
        | Operation::Renew { result: Some(result), .. } => match result {
            RegisterResult::Granted { .. } | RegisterResult::Held { .. } => Some(true),
            RegisterResult::NoLease => Some(false),
            RegisterResult::Taken { .. } | RegisterResult::Stale => None,
        },
        _ => None,
    }
}

impl<'t> UsedLease<'t> {
    /// Returns the key under which to report a violation: the operation's key, or else the lease
    /// id.
    pub fn key_of(&self, op: &ClientOp<'t>) -> &'t str {
        let key = op.key().as_str();
        if key.is_empty() { self.id } else { key }
    }
}
