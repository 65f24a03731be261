//! Computes the earliest time at which a write can reach another node, and the time by which it
//! must have.
//!
//! Without consensus, a node accepts a write locally and keeps it in memory. Its peers must have
//! the write within the bound `confirmation` (protocol A8), or within `convergence` after a fault.
//! Machine stalls extend both bounds.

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
    losses: Vec<(NodeId, Span)>,
    /// Beginnings of the disturbances in which every node may have lost its memory.
    wipes: Vec<u64>,
    /// Partitions that were definitely active, with the pairs of nodes that they kept apart.
    partitions: Vec<(Span, BTreeSet<(NodeId, NodeId)>)>,
    /// Beginning of the first fault that was meant to outlast the run.
    lasting_from: u64,
}

impl<'t> Propagation<'t> {
    pub fn of(timeline: &'t Timeline<'t>) -> Self {
        let faults = &timeline.faults;
        let nodes = &timeline.run.header.nodes;
        let lasting = faults.felt().filter(|fault| fault.lasts);
        let lasting_from = lasting.map(|fault| fault.begin.from).min().unwrap_or(u64::MAX);
        let kills = faults.felt().filter(|fault| fault.kills());
        let kills = kills
            .flat_map(|fault| fault.nodes.iter().map(move |node| (*node, fault.felt(u64::MAX))));
        let outside = nodes.iter().filter(|node| !timeline.in_core(**node));
        let losses: Vec<_> = kills
            .chain(outside.map(|node| (*node, Span { from: lasting_from, to: u64::MAX })))
            .collect();
        let disturbances = disturbances(timeline);
        let loses = |node: NodeId, within: Span| {
            losses.iter().any(|(of, span)| *of == node && span.touches(within))
        };
        let wipes =
            disturbances.iter().filter(|span| nodes.iter().all(|node| loses(*node, **span)));
        let wipes = wipes.map(|span| span.from).collect();
        // With consensus, a response reflects the state of the cluster, not of the node that sends
        // it.
        let partitions = if timeline.one_order() {
            Vec::new()
        } else {
            faults.felt().filter_map(|fault| certain_partition(timeline, fault)).collect()
        };
        Self {
            timeline,
            horizons: Horizons::of(timeline),
            disturbances,
            losses,
            wipes,
            partitions,
            lasting_from,
        }
    }

    /// Returns the earliest time at which `to` can learn of a write that `from` makes at `at`.
    /// Other nodes can store and forward the write, so it can cross back-to-back partitions.
    pub fn earliest(&self, from: NodeId, to: NodeId, at: u64) -> u64 {
        if self.next_contact(from, to, at) == at {
            return at;
        }
        // Dijkstra's algorithm: the next node to receive the write forwards it.
        let nodes = self.timeline.run.header.nodes.iter();
        let mut waiting =
            nodes.map(|node| (self.next_contact(from, *node, at), *node)).collect::<Vec<_>>();
        while let Some((learnt, node)) = waiting.iter().min().copied() {
            if node == to {
                return learnt;
            }
            waiting.retain(|(_, other)| *other != node);
            waiting
                .iter_mut()
                .for_each(|(at, other)| *at = self.next_contact(node, *other, learnt).min(*at));
        }
        at
    }

    /// Returns the first time, starting at `at`, at which no partition blocks messages from `from`
    /// to `to`.
    fn next_contact(&self, from: NodeId, to: NodeId, at: u64) -> u64 {
        self.partitions.iter().fold(at, |at, (partition, apart)| {
            if partition.touches(Span::at(at)) && apart.contains(&(from, to)) {
                partition.to
            } else {
                at
            }
        })
    }

    /// Returns a partition that definitely blocked all writes of `from` from reaching `to` during
    /// the span.
    pub fn partition_during(&self, from: NodeId, to: NodeId, span: Span) -> Option<Span> {
        let partitions = self.partitions.iter().filter(|(_, apart)| apart.contains(&(from, to)));
        partitions
            .map(|(partition, _)| *partition)
            .find(|partition| partition.from <= span.from && span.to <= partition.to)
    }

    /// Returns when all core nodes must agree on what happened by `at`.
    pub fn settled(&self, at: u64) -> u64 {
        let bounds = self.timeline.run.bounds;
        let stalls = &self.timeline.stalls;
        // With consensus, a follower applies a write only once its own disk has it.
        let is_slow = self.timeline.one_order() || at >= self.lasting_from;
        let end =
            stalls.after(at, ns(if is_slow { bounds.convergence } else { bounds.confirmation }));
        let met = self.disturbances_from(at).iter().take_while(|span| span.from <= end);
        met.map(|span| span.to).fold(end, u64::max)
    }

    /// Returns when `to`, which has been running since `started`, must know what a source node knew
    /// at `at`. `kept_until` is the [source's retention time](Self::kept_until), which is the same
    /// for all recipients. Returns `None` if the system does not guarantee delivery.
    pub fn due(&self, at: u64, kept_until: u64, to: NodeId, started: u64) -> Option<u64> {
        let due = self.settled(at.max(started));
        let is_guaranteed = match self.drops_with_contact() {
            true => self.is_calm(Span { from: 0, to: due }, &[]),
            false => kept_until > due,
        };
        (is_guaranteed && (due < self.lasting_from || self.timeline.in_core(to))).then_some(due)
    }

    /// Returns when the incarnation that ran at `to` during `life` must have had the write that
    /// `from` made at `at`, because it had shown a later grant from the same incarnation of `from`.
    /// This needs no time bound, so it also works between closely spaced faults.
    pub fn caught_up(&self, from: NodeId, at: u64, to: NodeId, life: Span) -> Option<u64> {
        // Only our own gossip is known to apply each process's writes in order.
        if !self.timeline.run.guarantees.records {
            return None;
        }
        let views = self.horizons.within(to, life);
        // The first such view may have been taken during a state merge, which takes several steps.
        let [first, next, ..] =
            &views[views.partition_point(|view| view.includes_of(from) <= at)..]
        else {
            return None;
        };
        (!was_killed(self.timeline, from, Span { from: at, to: first.includes_of(from) }))
            .then_some(next.seen.from)
    }

    /// Returns the time until which a running node definitely remembers what `node` knew at `at`.
    pub fn kept_until(&self, node: NodeId, at: u64) -> u64 {
        if self.timeline.one_order() {
            return u64::MAX;
        }
        let alone = Span { from: at, to: self.settled(at) };
        let own = self
            .losses
            .iter()
            .filter(|(of, span)| *of == node && span.touches(alone))
            .map(|(_, span)| span.from);
        own.chain(self.wipes.iter().copied().filter(|from| *from > alone.to))
            .min()
            .unwrap_or(u64::MAX)
    }

    /// Returns whether these nodes were definitely connected throughout the span.
    pub fn is_calm(&self, span: Span, nodes: &[NodeId]) -> bool {
        self.disturbances_from(span.from).first().is_none_or(|next| next.from > span.to)
            && (span.to < self.lasting_from
                || nodes.iter().all(|node| self.timeline.in_core(*node)))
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
    let bounds = timeline.run.bounds;
    let disturbs = |fault: &&RecordedFault| {
        !matches!(fault.action, ActionName::DropResponses | ActionName::Skew)
    };
    let faults = timeline.faults.felt().filter(disturbs);
    let faults = faults.map(|fault| if fault.lasts { fault.begin } else { fault.felt(u64::MAX) });
    // After a long stall, nodes may consider each other dead.
    let stalls = timeline
        .stalls
        .all()
        .iter()
        .copied()
        .filter(|stall| stall.len() >= ns(bounds.confirmation));
    let mut spans: Vec<Span> = faults.chain(stalls).collect();
    spans.sort_unstable();
    let mut merged: Vec<Span> = Vec::new();
    for Span { from, to } in spans {
        let to = timeline.stalls.after(to, ns(bounds.convergence));
        match merged.last_mut() {
            Some(last) if from <= last.to => last.to = last.to.max(to),
            _ => merged.push(Span { from, to }),
        }
    }
    merged
}

fn certain_partition(
    timeline: &Timeline,
    fault: &RecordedFault,
) -> Option<(Span, BTreeSet<(NodeId, NodeId)>)> {
    let span = fault.in_force(timeline.run_end())?;
    let nodes = &timeline.run.header.nodes;
    // Both ends block a link, but a stopped node does so only after it resumes.
    let was_stopped = |node: NodeId| timeline.faults.stopped_within(node, span);
    let is_partitioned = |from: NodeId, to: NodeId| {
        fault.partition.contains(&(from, to)) && !(was_stopped(from) && was_stopped(to))
    };
    let heard_by = |from: NodeId| -> BTreeSet<NodeId> {
        nodes.iter().copied().filter(|to| !is_partitioned(from, *to)).collect()
    };
    let apart = nodes.iter().flat_map(|from| {
        let reached = audience(*from, heard_by);
        nodes.iter().filter(move |to| !reached.contains(to)).map(move |to| (*from, *to))
    });
    Some((span, apart.collect::<BTreeSet<_>>())).filter(|(_, apart)| !apart.is_empty())
}
