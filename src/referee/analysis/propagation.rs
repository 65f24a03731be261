//! Computes the earliest time at which a write can reach another node, and the time by which it
//! must have.
//!
//! Without consensus, a node accepts a write locally and keeps it in memory. Its peers must have
//! the write within the run's time limit `confirmation` (protocol A8). Faults relax that in two
//! ways:
//!
//! - A *disturbance* is a period in which nodes need not agree: a fault or a long stall of the
//!   machine, followed by the time limit `convergence`. A write that runs into a disturbance is due
//!   only at its end.
//! - A write may be lost altogether if its node is killed before the write is due, or if all nodes
//!   are killed within one disturbance, which is a *wipe*.
//!
//! For example, let `confirmation` be 1 s and `convergence` 5 s, with a partition from 10 s
//! to 20 s. A write at 3 s is due everywhere at 4 s. A write at 12 s cannot cross the partition
//! before 20 s, and is due at 25 s.
//!
//! Nothing is ever due after a permanent fault at a node outside the *core*: a node that the fault
//! has stopped or cut off from the majority.

use std::collections::BTreeSet;

use quorate_api::NodeId;

use super::faults::{RecordedFault, Span, ns};
use super::horizons::{Horizons, was_killed};
use super::timeline::Timeline;
use crate::shared::faults::actions::ActionName;
use crate::shared::faults::active::audience;

/// The effects of a run's faults on replication.
pub struct Propagation<'t> {
    timeline: &'t Timeline<'t>,
    horizons: Horizons<'t>,
    /// Sorted, disjoint periods in which nodes may be disconnected. Each extends to the convergence
    /// deadline after its last fault.
    disturbances: Vec<Span>,
    /// Periods in which nodes may have lost their in-memory state, or left the core permanently.
    losses: Vec<MemoryLoss>,
    /// Beginnings of the disturbances in which every node may have lost its memory.
    wipes: Vec<u64>,
    /// In the order in which their faults began.
    partitions: Vec<CertainPartition>,
    /// Beginning of the first fault that was meant to outlast the run.
    lasting_from: u64,
}

struct MemoryLoss {
    node: NodeId,
    span: Span,
}

impl MemoryLoss {
    fn affects(&self, node: NodeId, span: Span) -> bool {
        self.node == node && self.span.touches(span)
    }
}

/// A partition, during the period in which it was definitely active.
struct CertainPartition {
    span: Span,
    /// The senders and recipients between which no write could pass, even through other nodes.
    apart: BTreeSet<(NodeId, NodeId)>,
}

impl<'t> Propagation<'t> {
    pub fn of(timeline: &'t Timeline<'t>) -> Self {
        let lasting = timeline.faults.felt().filter(|fault| fault.lasts);
        let lasting_from = lasting.map(|fault| fault.begin.from).min().unwrap_or(u64::MAX);

        let disturbances = disturbances(timeline);
        let losses = memory_losses(timeline, lasting_from);
        let wipes = wipes(timeline, &disturbances, &losses);

        // With consensus, a response reflects the state of the cluster, not of the node that sends
        // it.
        let partitions = if timeline.one_order() {
            Vec::new()
        } else {
            timeline.faults.felt().filter_map(|fault| certain_partition(timeline, fault)).collect()
        };

        let horizons = Horizons::of(timeline);
        Self { timeline, horizons, disturbances, losses, wipes, partitions, lasting_from }
    }

    /// Returns the earliest time at which `to` can learn of a write that `from` makes at `at`.
    /// Other nodes can store and forward the write, so it can cross back-to-back partitions.
    pub fn earliest(&self, from: NodeId, to: NodeId, at: u64) -> u64 {
        if self.next_contact(from, to, at) == at {
            return at;
        }

        // Dijkstra's algorithm: of the nodes that still wait for the write, the next one to receive
        // it forwards it to the others.
        let nodes = self.timeline.run.header.nodes.iter();
        let mut waiting: Vec<(u64, NodeId)> =
            nodes.map(|node| (self.next_contact(from, *node, at), *node)).collect();
        while let Some((received, next)) = waiting.iter().min().copied() {
            if next == to {
                return received;
            }

            waiting.retain(|(_, node)| *node != next);
            for (arrival, node) in &mut waiting {
                *arrival = self.next_contact(next, *node, received).min(*arrival);
            }
        }
        at
    }

    /// Returns the first time, starting at `at`, at which no partition blocks messages from `from`
    /// to `to`.
    fn next_contact(&self, from: NodeId, to: NodeId, at: u64) -> u64 {
        let mut contact = at;
        for partition in &self.partitions {
            if partition.span.touches(Span::at(contact)) && partition.apart.contains(&(from, to)) {
                contact = partition.span.to;
            }
        }
        contact
    }

    /// Returns a partition that definitely blocked all writes of `from` from reaching `to` during
    /// the span.
    pub fn partition_during(&self, from: NodeId, to: NodeId, span: Span) -> Option<Span> {
        self.partitions
            .iter()
            .filter(|partition| partition.apart.contains(&(from, to)))
            .map(|partition| partition.span)
            .find(|active| active.from <= span.from && span.to <= active.to)
    }

    /// Returns when all core nodes must agree on what happened by `at`.
    pub fn settled(&self, at: u64) -> u64 {
        // With consensus, a follower applies a write only once its own disk has it.
        let bounds = self.timeline.run.bounds;
        let is_slow = self.timeline.one_order() || at >= self.lasting_from;
        let limit = if is_slow { bounds.convergence } else { bounds.confirmation };
        let deadline = self.timeline.stalls.after(at, ns(limit));

        // Any disturbance that begins by the deadline postpones the deadline to its own end.
        let overlapping =
            self.disturbances_from(at).iter().take_while(|span| span.from <= deadline);
        overlapping.map(|span| span.to).fold(deadline, u64::max)
    }

    /// Returns when `to`, which has been running since `started`, must know what a source node knew
    /// at `at`. `kept_until` is the [source's retention time](Self::kept_until), which is the same
    /// for all recipients. Returns `None` if the system does not guarantee delivery.
    pub fn due(&self, at: u64, kept_until: u64, to: NodeId, started: u64) -> Option<u64> {
        let due = self.settled(at.max(started));
        if due >= self.lasting_from && !self.timeline.in_core(to) {
            return None;
        }

        // A system that drops entries with a connection guarantees nothing after any disturbance.
        let is_guaranteed = if self.drops_with_contact() {
            self.is_calm(Span { from: 0, to: due }, &[])
        } else {
            kept_until > due
        };
        if is_guaranteed { Some(due) } else { None }
    }

    /// Returns when the incarnation that ran at `to` during `life` must have had the write that
    /// `from` made at `at`, because it had shown a later grant from the same incarnation of `from`.
    /// This needs no time bound, so it also works between closely spaced faults.
    pub fn caught_up(&self, from: NodeId, at: u64, to: NodeId, life: Span) -> Option<u64> {
        // Only our own gossip is known to apply each process's writes in order.
        if !self.timeline.run.guarantees.records {
            return None;
        }

        // The first view with a later grant may have been taken during a state merge, which takes
        // several steps. Only the next view is certain to have the write.
        let views = self.horizons.within(to, life);
        let behind = views.partition_point(|view| view.includes_of(from) <= at);
        let [first, next, ..] = &views[behind..] else { return None };

        let until_later_grant = Span { from: at, to: first.includes_of(from) };
        if was_killed(self.timeline, from, until_later_grant) {
            return None;
        }
        Some(next.seen.from)
    }

    /// Returns the time until which a running node definitely remembers what `node` knew at `at`.
    pub fn kept_until(&self, node: NodeId, at: u64) -> u64 {
        if self.timeline.one_order() {
            return u64::MAX;
        }

        // Until the write has replicated, it is lost with its node. After that, only a wipe loses
        // it.
        let unreplicated = Span { from: at, to: self.settled(at) };
        let own_losses = self.losses.iter().filter(|loss| loss.affects(node, unreplicated));
        let later_wipes = self.wipes.iter().copied().filter(|wipe| *wipe > unreplicated.to);
        own_losses.map(|loss| loss.span.from).chain(later_wipes).min().unwrap_or(u64::MAX)
    }

    /// Returns whether these nodes were definitely connected throughout the span.
    pub fn is_calm(&self, span: Span, nodes: &[NodeId]) -> bool {
        let next_disturbance = self.disturbances_from(span.from).first();
        if next_disturbance.is_some_and(|next| next.from <= span.to) {
            return false;
        }
        span.to < self.lasting_from || nodes.iter().all(|node| self.timeline.in_core(*node))
    }

    /// Returns the time from which `node` may drop a grant without a lease because `home`, which
    /// created it at `made`, is unreachable.
    pub fn dropped_from(&self, home: NodeId, made: u64, node: NodeId) -> u64 {
        if node == home || !self.drops_with_contact() {
            return u64::MAX;
        }
        self.disturbances_from(made).first().map_or(u64::MAX, |span| span.from)
    }

    /// Returns whether an entry is dropped when the connection to its node is lost, as in Erlang.
    pub fn drops_with_contact(&self) -> bool {
        self.timeline.run.capabilities.ephemeral
    }

    /// Returns the periods in which nodes need not agree, except those that ended before `at`.
    pub fn disturbances_from(&self, at: u64) -> &[Span] {
        &self.disturbances[self.disturbances.partition_point(|span| span.to < at)..]
    }
}

fn disturbances(timeline: &Timeline) -> Vec<Span> {
    // Dropped responses and wrong clocks do not keep nodes from talking to each other. A permanent
    // fault disturbs the core only while it begins.
    let mut causes = Vec::new();
    for fault in timeline.faults.felt() {
        if !matches!(fault.action, ActionName::DropResponses | ActionName::Skew) {
            causes.push(if fault.lasts { fault.begin } else { fault.felt(u64::MAX) });
        }
    }

    // After a long stall, nodes may consider each other dead.
    let bounds = timeline.run.bounds;
    let stalls = timeline.stalls.all().iter();
    causes.extend(stalls.filter(|stall| stall.len() >= ns(bounds.confirmation)));
    causes.sort_unstable();

    // Add the time to converge to each cause, and merge the periods that then overlap.
    let mut merged: Vec<Span> = Vec::new();
    for Span { from, to } in causes {
        let to = timeline.stalls.after(to, ns(bounds.convergence));
        match merged.last_mut() {
            Some(last) if from <= last.to => last.to = last.to.max(to),
            _ => merged.push(Span { from, to }),
        }
    }
    merged
}

fn memory_losses(timeline: &Timeline, lasting_from: u64) -> Vec<MemoryLoss> {
    let mut losses = Vec::new();
    for fault in timeline.faults.felt().filter(|fault| fault.kills()) {
        for &node in &fault.nodes {
            losses.push(MemoryLoss { node, span: fault.felt(u64::MAX) });
        }
    }

    // To the core, a node that never returns is the same as one that has lost its memory.
    for &node in &timeline.run.header.nodes {
        if !timeline.in_core(node) {
            losses.push(MemoryLoss { node, span: Span { from: lasting_from, to: u64::MAX } });
        }
    }
    losses
}

fn wipes(timeline: &Timeline, disturbances: &[Span], losses: &[MemoryLoss]) -> Vec<u64> {
    let nodes = &timeline.run.header.nodes;
    let mut wipes = Vec::new();
    for &disturbance in disturbances {
        let has_loss = |node: &NodeId| losses.iter().any(|loss| loss.affects(*node, disturbance));
        if nodes.iter().all(has_loss) {
            wipes.push(disturbance.from);
        }
    }
    wipes
}

/// Returns `None` unless the fault definitely kept some node's writes from another node.
fn certain_partition(timeline: &Timeline, fault: &RecordedFault) -> Option<CertainPartition> {
    let span = fault.in_force(timeline.run_end())?;
    let nodes = &timeline.run.header.nodes;

    // Both ends block a link, but a stopped node does so only after it resumes.
    let is_blocked = |from: NodeId, to: NodeId| {
        let faults = &timeline.faults;
        fault.partition.contains(&(from, to))
            && !(faults.stopped_within(from, span) && faults.stopped_within(to, span))
    };

    let mut apart = BTreeSet::new();
    for &sender in nodes {
        let reached = audience(sender, |from| {
            nodes.iter().copied().filter(|to| !is_blocked(from, *to)).collect()
        });
        for &recipient in nodes.iter().filter(|node| !reached.contains(node)) {
            apart.insert((sender, recipient));
        }
    }

    if apart.is_empty() { None } else { Some(CertainPartition { span, apart }) }
}
