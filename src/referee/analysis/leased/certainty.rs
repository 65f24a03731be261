//! Determines when the owner of a name could be *certain* to hold it, judging only by its own
//! requests and responses. An application may act on a lock during these periods.
//!
//! Certainty begins when the name is granted. It ends when a request may have begun to delete the
//! grant, or when the owner learns of its loss. In between, it lapses whenever the lease may have
//! expired. For example, with a TTL of 5 s, an owner whose last acknowledged keep-alive was sent at
//! 10 s is certain until 15 s. If its next one is acknowledged at 17 s, it is certain again.

use std::collections::BTreeMap;

use super::UsedLease;
use crate::analysis::faults::Span;
use crate::analysis::grants::AckedGrant;
use crate::analysis::ops::ClientOp;
use crate::analysis::timeline::Timeline;
use crate::shared::history::{Conflict, KeepAliveResult, Operation, RegisterResult};

/// Returns when the owner of a name could be certain to hold it, with or without a lease.
pub fn certain(
    timeline: &Timeline,
    leases: &BTreeMap<&str, UsedLease>,
    grant: &AckedGrant,
) -> Vec<Span> {
    let Some(lease) = grant.lease.and_then(|id| leases.get(id)) else {
        let held = timeline.names.surely_held(grant, timeline.run_end());
        return if held.is_empty() { Vec::new() } else { vec![held] };
    };

    let mut held = Span { from: grant.acked, to: timeline.run_end() };
    if let Some(given_up) = timeline.names.given_up_at(grant) {
        held.to = held.to.min(given_up);
    }
    for (_, op) in &lease.calls {
        if reports_loss(op, grant) {
            held.to = held.to.min(op.span().to);
        }
    }

    let lease_alive = lease.history.certain().into_iter().map(|(from, to)| Span { from, to });
    lease_alive.filter_map(|alive| held.meet(alive)).collect()
}

/// Returns whether the response notifies the owner that the grant no longer exists.
fn reports_loss(op: &ClientOp, grant: &AckedGrant) -> bool {
    match op.operation {
        Operation::KeepAlive { result: Some(KeepAliveResult::Alive { lost, .. }), .. } => {
            lost.iter().any(|Conflict { loser: (_, token), .. }| token == grant.token)
        }
        Operation::KeepAlive { result, .. } => *result == Some(KeepAliveResult::Ended),
        Operation::Renew { name, token, result: Some(result), .. } => {
            let is_held = matches!(result, RegisterResult::Held { .. });
            name == grant.key && token == grant.token && !is_held
        }
        _ => false,
    }
}
