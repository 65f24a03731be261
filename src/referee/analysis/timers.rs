//! Determines when a lease's timers stop counting at a node, in a system without consensus
//! (protocol A1, A2).
//!
//! Each node that receives a keep-alive runs its own timer. Another node stops counting that timer
//! when it learns of its expiry, or when the timer's process has been silent for the TTL plus one
//! second.

use quorate_api::NodeId;

use super::faults::{RecordedFault, Span, ns};
use super::horizons::{DatedView, is_calm, was_killed};
use super::leased::{EXPIRY_DELAY_NS, Restart, UsedLease};
use super::ops::OpIndex;
use super::propagation::Propagation;
use super::timeline::Timeline;
use crate::shared::faults::actions::ActionName;

/// Length of silence beyond the TTL after which a timer must not count: one second from protocol
/// A1, plus one for a busy machine.
const SILENCE_NS: u64 = 2_000_000_000;

/// The timers that the operations of one lease may have started.
pub struct LeaseTimers<'t> {
    timeline: &'t Timeline<'t>,
    propagation: &'t Propagation<'t>,
    ttl_ns: u64,
    restarts: Vec<Restart>,
}

impl<'t> LeaseTimers<'t> {
    pub fn of(
        timeline: &'t Timeline<'t>,
        propagation: &'t Propagation<'t>,
        lease: &UsedLease,
    ) -> Self {
        Self { timeline, propagation, ttl_ns: lease.history.ttl_ns, restarts: lease.restarts() }
    }

    /// Returns the time by which all timers have ended, or have been silent for too long.
    pub fn deadline(&self) -> u64 {
        self.restarts.iter().map(|restart| self.end(restart)).max().unwrap_or(0)
    }

    /// Returns whether it is certain that no timer counts at the node during the span. `view` must
    /// come from that node and begin no later than the span. The operation `except` is ignored.
    pub fn are_over(
        &self,
        node: NodeId,
        span: Span,
        view: Option<&DatedView>,
        except: Option<OpIndex>,
    ) -> bool {
        let view = view.filter(|view| {
            !was_killed(self.timeline, node, Span { from: view.seen.from, to: span.to })
        });
        let mut earlier = self
            .restarts
            .iter()
            .filter(|other| other.span.from <= span.to && Some(other.call) != except);
        earlier.all(|restart| {
            self.knows_end(restart, node, span, view) || self.is_silent(restart, node, span)
        })
    }

    /// Returns the time by which an operation's timer has expired on all fully connected nodes.
    fn end(&self, restart: &Restart) -> u64 {
        let stalls = &self.timeline.stalls;
        self.stops(restart).fold(
            stalls.after(restart.span.to, self.ttl_ns + EXPIRY_DELAY_NS),
            |end, (fault, felt)| match (felt.from <= end, fault.kills()) {
                (false, _) => end,
                (true, false) => end.max(stalls.after(felt.to, EXPIRY_DELAY_NS)),
                (true, true) => end.max(self.silent_from(killed_by(fault).unwrap_or(felt.to))),
            },
        )
    }

    fn knows_end(
        &self,
        restart: &Restart,
        node: NodeId,
        span: Span,
        view: Option<&DatedView>,
    ) -> bool {
        let timeline = self.timeline;
        let end = self.end(restart);
        let heard = if restart.node == node {
            span.from
        } else {
            view.map_or(0, |view| view.includes_of(restart.node))
        };
        let spread = Span {
            from: span.from.saturating_sub(ns(timeline.run.bounds.confirmation)),
            to: span.to,
        };
        (heard > end
            && !was_killed(timeline, restart.node, Span { from: restart.span.from, to: span.to }))
            || (spread.from > end && is_calm(timeline, spread))
    }

    /// Returns whether the timer's process has been dead, or cut off from the node, for too long.
    fn is_silent(&self, restart: &Restart, node: NodeId, span: Span) -> bool {
        let later_kills = self.stops(restart).filter(|(_, felt)| felt.from > restart.span.to);
        let is_dead = later_kills
            .filter_map(|(fault, _)| killed_by(fault))
            .any(|at| self.silent_from(at) < span.from);
        let partition = self.propagation.partition_during(restart.node, node, span);
        is_dead || partition.is_some_and(|partition| self.silent_from(partition.from) < span.from)
    }

    fn silent_from(&self, last_heard: u64) -> u64 {
        self.timeline.stalls.after(last_heard, self.ttl_ns + SILENCE_NS)
    }

    /// Returns the faults that stopped the timer's node during the operation or after it, in order.
    fn stops(&self, restart: &Restart) -> impl Iterator<Item = (&RecordedFault, Span)> {
        let faults = self
            .timeline
            .faults
            .felt()
            .filter(|fault| fault.stops() && fault.nodes.contains(&restart.node));
        let faults = faults.map(|fault| (fault, fault.felt(self.timeline.run_end())));
        faults.filter(|(_, felt)| felt.to >= restart.span.from)
    }
}

/// Returns when the fault had definitely terminated its nodes' processes. Only kills and power
/// failures do so immediately.
fn killed_by(fault: &RecordedFault) -> Option<u64> {
    let kills_at_once = matches!(fault.action, ActionName::Kill | ActionName::PowerFailure);
    kills_at_once.then_some(fault.in_force(u64::MAX)?.from)
}
