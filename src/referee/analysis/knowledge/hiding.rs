//! Determines from when a node may *hide* a grant: omit it although no request has deleted it. A
//! *grant* is one registration or membership.
//!
//! Any node may omit a grant once its lease may have ended. Without consensus, a node also hides
//! the grant while it cannot tell whether the lease is alive (protocol A1).
//!
//! A *proof* is an acknowledged creation or keep-alive of the lease. It *covers* one TTL from when
//! it was sent, at each node that must know of it. A node may hide the grant from the first gap in
//! its cover. For example, with a TTL of 5 s and a client that talks to node 1:
//!
//! ```text
//! at 0 s  creation                       both nodes are covered until 5 s
//! at 2 s  keep-alive                     both nodes are covered until 7 s
//! at 6 s  keep-alive during a partition  node 1 is covered until 11 s, node 2 still until 7 s
//! ```

use std::collections::BTreeMap;

use quorate_api::NodeId;

use crate::analysis::faults::Span;
use crate::analysis::grants::GrantRequest;
use crate::analysis::horizons::was_killed;
use crate::analysis::propagation::Propagation;
use crate::analysis::timeline::Timeline;
use crate::shared::leases::LeaseHistory;

/// Upper bound on the difference between the clocks of nodes on one machine.
pub(super) const CLOCKS_NS: u64 = 5_000_000;

/// Returns for each node the time from which it may hide the grant.
pub(super) fn hidden_by_node(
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
    let covered_until = covered_until(timeline, propagation, lease, grant.home, node);
    lease.may_end().min(covered_until)
}

/// Returns the time until which the lease's proofs cover the node without a gap, or 0 if none does.
/// `home` is the node that created the grant.
fn covered_until(
    timeline: &Timeline,
    propagation: &Propagation,
    lease: &LeaseHistory,
    home: NodeId,
    node: NodeId,
) -> u64 {
    let Some(first) = lease.proofs.first() else { return 0 };
    let first_ttl_ends = first.sent + lease.ttl_ns;

    let mut cover_ends: Option<u64> = None;
    for proof in &lease.proofs {
        // A proof that comes too late leaves a gap, which no later proof can close.
        if proof.acked > cover_ends.unwrap_or(first_ttl_ends) {
            break;
        }
        let Some(receiver) = proof.node else { continue };

        let ttl = Span { from: proof.sent, to: proof.sent + lease.ttl_ns };
        let has_lease = node == home || cover_ends.is_some();
        let must_know_proof = if receiver == node && has_lease {
            // The node runs this timer itself, and remembers it unless it is killed.
            !was_killed(timeline, node, ttl)
        } else {
            // The node depends on replication, which a fault or a stall can delay until the cover
            // has ended (protocol A2).
            let replication = Span { from: proof.sent, to: cover_ends.unwrap_or(proof.acked) };
            propagation.is_calm(replication, &[receiver, home, node])
                && !timeline.stalls.touch(replication)
        };

        if must_know_proof {
            let proof_ends = ttl.to.saturating_sub(CLOCKS_NS);
            cover_ends = cover_ends.max(Some(proof_ends));
        }
    }
    cover_ends.unwrap_or(0)
}
