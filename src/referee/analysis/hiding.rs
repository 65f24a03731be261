//! Determines from when a node may *hide* a grant: omit it although no request has deleted it. A
//! *grant* is one registration or membership.
//!
//! Any node may omit a grant once its lease may have ended. Without consensus, a node also hides
//! the grant while it cannot tell whether the lease is alive (protocol A1). For example, a client
//! keeps its lease alive at node 1, but a partition keeps the keep-alives from node 2. One TTL
//! after the last keep-alive that must have reached it, node 2 may hide the lease's grants.

use std::collections::BTreeMap;

use quorate_api::NodeId;

use super::faults::Span;
use super::grants::GrantRequest;
use super::horizons::was_killed;
use super::propagation::Propagation;
use super::timeline::Timeline;
use crate::shared::leases::LeaseHistory;

/// Upper bound on the difference between the clocks of nodes on one machine.
pub const CLOCKS_NS: u64 = 5_000_000;

/// Returns for each node the time from which it may hide the grant.
pub fn hidden_by_node(
    timeline: &Timeline,
    propagation: &Propagation,
    grant: &GrantRequest,
) -> BTreeMap<NodeId, u64> {
    let nodes = timeline.run.header.nodes.iter();
    nodes.map(|&node| (node, hidden_from(timeline, propagation, grant, node))).collect()
}

/// Returns the time from which the node may hide the grant, or `u64::MAX` if it never may.
fn hidden_from(
    timeline: &Timeline,
    propagation: &Propagation,
    grant: &GrantRequest,
    node: NodeId,
) -> u64 {
    // A grant without a lease can disappear only in Erlang, when its home node is unreachable.
    let Some(id) = grant.lease else {
        return propagation.dropped_from(grant.home, grant.span.from, node);
    };

    // Nothing is known about this lease, so it may have ended at any time.
    let Some(lease) = timeline.leases.get(id) else { return 0 };

    // With consensus, all nodes agree on whether a lease is alive.
    if timeline.one_order() {
        return lease.may_end();
    }
    lease.may_end().min(known_alive_until(timeline, propagation, lease, grant.home, node))
}

/// Returns the time until which the node must continuously consider the lease alive. `home` is the
/// node that created the grant.
fn known_alive_until(
    timeline: &Timeline,
    propagation: &Propagation,
    lease: &LeaseHistory,
    home: NodeId,
    node: NodeId,
) -> u64 {
    let mut until: Option<u64> = None;
    for proof in &lease.proofs {
        // A keep-alive says nothing about the time before it, even if it is the first that counts.
        if proof.acked > until.unwrap_or(lease.proofs[0].sent + lease.ttl_ns) {
            break;
        }
        let Some(receiver) = proof.node else { continue };

        // A node remembers its own timer unless it is killed. Any other keep-alive counts only if
        // no fault or stall could have delayed its replication (protocol A2).
        let timer = Span { from: proof.sent, to: proof.sent + lease.ttl_ns };
        let knows_lease = node == home || until.is_some();
        let counts = if receiver == node && knows_lease {
            !was_killed(timeline, node, timer)
        } else {
            let in_flight = Span { from: proof.sent, to: until.unwrap_or(proof.acked) };
            propagation.is_calm(in_flight, &[receiver, home, node])
                && !timeline.stalls.touch(in_flight)
        };

        if counts {
            until = until.max(Some(timer.to.saturating_sub(CLOCKS_NS)));
        }
    }
    until.unwrap_or(0)
}
