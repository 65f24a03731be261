//! Determines when a node must consider a lease expired, in a system without consensus (protocol
//! A1, A2).
//!
//! Each node that receives a lease's creation or a keep-alive (a *restart*) runs its own *timer*
//! for one TTL. The lease is alive at a node while any timer *counts* there. A timer stops counting
//! when the node learns of its expiry, or when the timer's process has been *silent* (dead or cut
//! off) for the TTL plus one second.
//!
//! For example, node 1 gets the last keep-alive at 10 s, with a TTL of 5 s. Its timer expires
//! at about 15 s, and node 2 learns of that soon after. If node 1 is killed at 12 s instead, node 2
//! never hears of the expiry, and counts the timer until 18 s.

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
        // A view says nothing about what a later incarnation of the node knows.
        let view = view.filter(|view| {
            !was_killed(self.timeline, node, Span { from: view.seen.from, to: span.to })
        });

        for restart in &self.restarts {
            if restart.span.from > span.to || Some(restart.call) == except {
                continue;
            }
            if !self.knows_end(restart, node, span, view) && !self.is_silent(restart, node, span) {
                return false;
            }
        }
        true
    }

    /// Returns the time by which an operation's timer has expired on all fully connected nodes.
    fn end(&self, restart: &Restart) -> u64 {
        let stalls = &self.timeline.stalls;
        let mut end = stalls.after(restart.span.to, self.ttl_ns + EXPIRY_DELAY_NS);
        for (fault, felt) in self.stops(restart) {
            if felt.from > end {
                continue;
            }

            // A killed node never announces the expiry, so its peers wait out the silence. A paused
            // node announces it after it resumes.
            let delayed_end = if fault.kills() {
                self.silent_from(killed_by(fault).unwrap_or(felt.to))
            } else {
                stalls.after(felt.to, EXPIRY_DELAY_NS)
            };
            end = end.max(delayed_end);
        }
        end
    }

    /// Returns whether the node must have learnt of the timer's expiry before the span.
    fn knows_end(
        &self,
        restart: &Restart,
        node: NodeId,
        span: Span,
        view: Option<&DatedView>,
    ) -> bool {
        let timeline = self.timeline;
        let end = self.end(restart);

        // The node runs the timer itself, or its view includes a later write of the timer's
        // process.
        let heard_until = if restart.node == node {
            span.from
        } else {
            view.map_or(0, |view| view.includes_of(restart.node))
        };
        let since_restart = Span { from: restart.span.from, to: span.to };
        if heard_until > end && !was_killed(timeline, restart.node, since_restart) {
            return true;
        }

        // Otherwise the expiry must have had time to replicate, undisturbed by faults.
        let replication_ns = ns(timeline.run.bounds.confirmation);
        let replication = Span { from: span.from.saturating_sub(replication_ns), to: span.to };
        replication.from > end && is_calm(timeline, replication)
    }

    /// Returns whether the timer's process has been dead, or cut off from the node, for too long.
    fn is_silent(&self, restart: &Restart, node: NodeId, span: Span) -> bool {
        for (fault, felt) in self.stops(restart) {
            // If the kill overlaps the operation, the next process may have received the operation.
            if felt.from > restart.span.to
                && let Some(killed) = killed_by(fault)
                && self.silent_from(killed) < span.from
            {
                return true;
            }
        }

        let partition = self.propagation.partition_during(restart.node, node, span);
        partition.is_some_and(|partition| self.silent_from(partition.from) < span.from)
    }

    /// Returns the time from which a timer must not count, if its process was last heard at this
    /// time.
    fn silent_from(&self, last_heard: u64) -> u64 {
        self.timeline.stalls.after(last_heard, self.ttl_ns + SILENCE_NS)
    }

    /// Returns the faults that stopped the timer's node during the operation or after it, in order.
    /// Each comes with the period in which it may have been active.
    fn stops(&self, restart: &Restart) -> impl Iterator<Item = (&RecordedFault, Span)> {
        let faults = &self.timeline.faults;
        faults
            .felt()
            .filter(|fault| fault.stops_node(restart.node))
            .map(|fault| (fault, fault.felt(faults.run_end())))
            .filter(|(_, felt)| felt.to >= restart.span.from)
    }
}

/// Returns when the fault had definitely terminated its nodes' processes. Only kills and power
/// failures do so immediately.
fn killed_by(fault: &RecordedFault) -> Option<u64> {
    match fault.action {
        ActionName::Kill | ActionName::PowerFailure => Some(fault.in_force(u64::MAX)?.from),
        _ => None,
    }
}
