//! Bounds the lifetime of a lease from both sides.
//!
//! A lease lives for one TTL after each keep-alive. The referee does not see when a keep-alive
//! arrives, so it uses two bounds:
//!
//! - A *proof* is an acknowledged creation or keep-alive. The lease must live for one TTL from when
//!   the proof was sent.
//! - A *restart* (of the TTL) is a creation or keep-alive that may have arrived, even without a
//!   response. The lease may live for one TTL from the latest time at which it may have arrived.
//!
//! For example, with a TTL of 5 s, a keep-alive that is sent at 10 s and acknowledged at 11 s is
//! both. The lease must live until 15 s, and its TTL runs out by 16 s.

use quorate_api::NodeId;

use super::{UsedLease, says_alive};
use crate::analysis::faults::{Span, ns};
use crate::analysis::horizons::{is_calm, was_killed};
use crate::analysis::ops::{ClientOp, OpIndex};
use crate::shared::history::{CreateLeaseResult, KeepAliveResult, Operation};
use crate::shared::leases::ROUNDING_NS;

/// Allowed delay beyond the TTL: the guaranteed second, plus a margin for a busy machine.
pub const EXPIRY_DELAY_NS: u64 = 1_300_000_000;
/// Time after a fault in which a node may still process requests that were queued in its sockets.
const BACKLOG_NS: u64 = 500_000_000;

/// An operation that may have restarted a lease's TTL.
pub struct Restart {
    pub call: OpIndex,
    pub node: NodeId,
    /// Period in which the operation may have arrived.
    pub span: Span,
}

impl UsedLease<'_> {
    /// Returns the proof that obliges the node to keep the lease alive during the span, unless
    /// the lease is revoked. If `node` is `None`, the lease must be alive on at least one node.
    pub fn must_live(&self, node: Option<NodeId>, span: Span) -> Option<OpIndex> {
        let proof = match node {
            Some(node) if !self.timeline.one_order() => self.last_proof_known_at(node, span)?,
            _ => self.last_proof(span.from)?,
        };
        if span.to < self.alive_until(proof) { Some(proof) } else { None }
    }

    /// Returns the last proof that was acknowledged by `until`.
    pub fn last_proof(&self, until: u64) -> Option<OpIndex> {
        let (call, _) = self.calls.iter().rfind(|(_, op)| is_proof_by(op, until))?;
        Some(*call)
    }

    /// Returns the last proof before the span that the node must know, in a system without
    /// consensus. There, each node runs a timer for the proofs that it has received itself, and
    /// learns of the others only by replication (protocol A2).
    fn last_proof_known_at(&self, node: NodeId, span: Span) -> Option<OpIndex> {
        let timeline = self.timeline;
        let &(creation_call, creation) = self.calls.first()?;
        if !is_proof_by(creation, span.from) {
            return None;
        }

        // The node that created the lease knows its own proofs, unless it was killed.
        let life = Span { from: creation.invoked, to: span.to };
        let is_creator = creation.node == Some(node) && !was_killed(timeline, node, life);

        // Any node that has the lease knows all proofs, if nothing has disturbed replication.
        let replicated_at = creation.span().to + ns(timeline.run.bounds.confirmation);
        let has_lease = is_creator || replicated_at <= span.from;
        let knows_all_proofs = has_lease && is_calm(timeline, life);
        if !is_creator && !knows_all_proofs {
            return None;
        }

        // Follow the chain of proofs. After a gap, the node may have seen the lease expire, so a
        // proof counts only if it was acknowledged before its predecessor ran out.
        let mut last = creation_call;
        for &(call, op) in self.calls.iter().filter(|(_, op)| is_proof_by(op, span.from)) {
            let is_known = knows_all_proofs || op.node == Some(node);
            if is_known && op.span().to < self.alive_until(last) {
                last = call;
            }
        }
        Some(last)
    }

    /// Returns the time until which a proof keeps the lease alive.
    fn alive_until(&self, proof: OpIndex) -> u64 {
        (self.timeline.ops[proof].invoked + self.history.ttl_ns).saturating_sub(ROUNDING_NS)
    }

    /// Returns whether a revocation may have arrived by that time. `except` is an operation to
    /// leave out.
    pub fn may_be_revoked(&self, by: u64, except: Option<OpIndex>) -> bool {
        let revokes =
            |op: &ClientOp| matches!(op.operation, Operation::Revoke { .. }) && op.possible();
        self.calls.iter().any(|(call, op)| Some(*call) != except && revokes(op) && op.invoked <= by)
    }

    /// Returns the lease's restarts, in the order of their invocations.
    pub fn restarts(&self) -> Vec<Restart> {
        let mut restarts = Vec::new();
        for &(call, op) in &self.calls {
            if !restarts_ttl(op) || says_alive(op) == Some(false) {
                continue;
            }

            // With consensus, a leader may have applied a keep-alive that it could not confirm.
            if op.possible() || self.timeline.one_order() {
                let node = op.node.unwrap_or_default();
                let span = Span { from: op.invoked, to: self.latest_arrival(op) };
                restarts.push(Restart { call, node, span });
            }
        }
        restarts
    }

    fn latest_arrival(&self, op: &ClientOp) -> u64 {
        if let Some(acked) = op.acked() {
            return acked;
        }

        // An operation without a response can wait in a socket until the fault is over.
        let mut latest = op.span().to;
        for fault in self.timeline.faults.felt() {
            let felt = fault.felt(self.timeline.run_end());
            if felt.touches(op.span()) {
                latest = latest.max(felt.to + BACKLOG_NS);
            }
        }
        latest
    }
}

/// Returns whether the operation is a proof that was acknowledged by that time.
fn is_proof_by(op: &ClientOp, time: u64) -> bool {
    let is_proof = matches!(
        op.operation,
        Operation::CreateLease { result: Some(CreateLeaseResult::Made), .. }
            | Operation::KeepAlive { result: Some(KeepAliveResult::Alive { .. }), .. }
    );
    is_proof && op.span().to <= time
}

/// Returns whether the operation restarts the lease's TTL if it arrives.
fn restarts_ttl(op: &ClientOp) -> bool {
    matches!(op.operation, Operation::CreateLease { .. } | Operation::KeepAlive { .. })
}
