//! Reconstructs from a history when each fault was active, and which links or nodes it affected.
//! Also defines [`Span`], the type of every period in the analysis.
//!
//! Injecting and healing a fault both take time, in which the fault affects some nodes but not
//! others. A fault therefore has two periods:
//!
//! ```text
//!    injection starts     injected       healing starts      healed
//!           |--- begin ---|                     |---- end ----|
//!                         |----- in force ------|
//!           |---------------------- felt ---------------------|
//! ```
//!
//! While a fault is *in force*, it is definitely active everywhere. While it is *felt*, it may be
//! active somewhere. An analysis uses the first period to rely on a fault, and the second to excuse
//! a system.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_api::NodeId;

use crate::shared::faults::actions::{ActionName, NodeEffect};
use crate::shared::faults::active::audience;
use crate::shared::history::{FailedStart, FaultEvent, FaultState, HistoryEvent, Operation};

/// Time after which clients have definitely tried a write on each side of a partition.
pub const TRIED_NS: u64 = 1_000_000_000;

/// A period, in nanoseconds since the run began. It is empty unless `from` is before `to`. A period
/// that never ends has `u64::MAX` as `to`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span {
    pub from: u64,
    pub to: u64,
}

impl Span {
    /// Returns the span of a single instant.
    pub fn at(time: u64) -> Span {
        Span { from: time, to: time }
    }

    /// Returns the common part of two spans, unless it is empty.
    pub fn meet(self, other: Span) -> Option<Span> {
        let both = Span { from: self.from.max(other.from), to: self.to.min(other.to) };
        if both.is_empty() { None } else { Some(both) }
    }

    /// Returns whether the spans overlap. Unlike for [`meet`](Self::meet), one common instant
    /// suffices.
    pub fn touches(self, other: Span) -> bool {
        self.from <= other.to && other.from <= self.to
    }

    pub fn len(self) -> u64 {
        self.to.saturating_sub(self.from)
    }

    pub fn is_empty(self) -> bool {
        self.len() == 0
    }
}

/// A fault as the history shows it.
#[derive(Clone, Debug)]
pub struct RecordedFault {
    pub id: u64,
    /// The kind of fault, as in `--faults`.
    pub kind: String,
    pub action: ActionName,
    /// The blocked links, each as its sender and its recipient.
    pub partition: Vec<(NodeId, NodeId)>,
    /// The nodes that the fault targets.
    pub nodes: Vec<NodeId>,
    /// The leader just before the fault, if the system has one and it was found.
    pub leader: Option<NodeId>,
    /// True if the fault was meant to outlast the run.
    pub lasts: bool,
    /// The outcome of the injection.
    pub state: FaultState,
    pub detail: String,
    /// The period from the start of the injection until the fault was active everywhere.
    pub begin: Span,
    /// The period from the start of healing until no node was affected, or `None` if the fault was
    /// never healed.
    pub end: Option<Span>,
    /// The outcome of the healing.
    pub end_state: FaultState,
    pub end_detail: String,
    /// The servers that exited when the healing restarted them.
    pub failed_starts: Vec<FailedStart>,
}

impl RecordedFault {
    /// Returns the period in which the fault was definitely active everywhere.
    pub fn in_force(&self, run_end: u64) -> Option<Span> {
        let span = Span { from: self.begin.to, to: self.end.map_or(run_end, |end| end.from) };
        if self.state == FaultState::Installed && !span.is_empty() { Some(span) } else { None }
    }

    /// Returns the period in which the fault may have been active somewhere.
    pub fn felt(&self, run_end: u64) -> Span {
        Span { from: self.begin.from, to: self.end.map_or(run_end, |end| end.to) }
    }

    /// Extends an injection or healing whose outcome was never recorded until the history stops.
    /// Otherwise a heal that hung would seem instantaneous, and start the time limits for recovery.
    fn extend_open_change(&mut self, run_end: u64) {
        let (change, state) = match &mut self.end {
            Some(end) => (end, self.end_state),
            None => (&mut self.begin, self.state),
        };
        if change.is_empty() && state == FaultState::Indeterminate {
            change.to = run_end;
        }
    }

    /// Returns for how long the referee imposed the fault, without the system's recovery.
    pub fn length(&self, run_end: u64) -> u64 {
        match self.end {
            // An orderly restart consists only of its beginning and its end.
            Some(end) if self.action != ActionName::Terminate => {
                end.from.saturating_sub(self.begin.from)
            }
            _ => self.felt(run_end).len(),
        }
    }

    /// Returns the period in which the nodes were starting again, until the last one was ready.
    /// Behind a partition, that can last until the heal.
    pub fn restart(&self) -> Option<Span> {
        if self.kills() { self.end } else { None }
    }

    /// Returns whether the fault may not have begun, or may not have ended.
    pub fn is_doubtful(&self) -> bool {
        self.state == FaultState::Indeterminate
            || (self.state == FaultState::Installed && self.end_state == FaultState::Indeterminate)
    }

    /// Returns the details of the beginning and of the end.
    pub fn details(&self) -> String {
        match (self.detail.as_str(), self.end_detail.as_str()) {
            (begin, end) if end.is_empty() || begin == end => begin.to_owned(),
            ("", end) => end.to_owned(),
            (begin, end) => format!("{begin}; then {end}"),
        }
    }

    /// Returns whether processes ended, so that unsynced data may be lost.
    pub fn kills(&self) -> bool {
        self.action.effect() >= NodeEffect::Ends
    }

    /// Returns whether the nodes never came back, and others took their places.
    pub fn removes(&self) -> bool {
        self.action.effect() >= NodeEffect::Removes
    }

    /// Returns whether the fault made its nodes unresponsive.
    pub fn stops(&self) -> bool {
        self.action.effect() >= NodeEffect::Pauses
    }

    /// Returns whether some node could not receive another node's writes, even indirectly.
    pub fn separates(&self, nodes: &[NodeId]) -> bool {
        let heard_by = |from: NodeId| -> BTreeSet<NodeId> {
            nodes.iter().copied().filter(|to| !self.partition.contains(&(from, *to))).collect()
        };
        nodes.iter().any(|node| audience(*node, heard_by).len() < nodes.len())
    }

    /// Returns whether the fault made this node unresponsive.
    pub fn stops_node(&self, node: NodeId) -> bool {
        self.stops() && self.nodes.contains(&node)
    }

    /// Returns whether the fault blocked either direction between the nodes.
    pub fn blocks_link(&self, one: NodeId, other: NodeId) -> bool {
        self.partition.contains(&(one, other)) || self.partition.contains(&(other, one))
    }
}

/// All faults of a run, in the order in which they began.
#[derive(Clone, Debug, Default)]
pub struct RecordedFaults {
    pub all: Vec<RecordedFault>,
    /// The time of the latest event in the history.
    run_end: u64,
    /// False if the history stops before the end of the run.
    is_finished: bool,
}

impl RecordedFaults {
    pub fn of(events: &[HistoryEvent]) -> Self {
        // An injection and a healing each have an event when they start, and later events with
        // their outcome.
        let mut by_id: BTreeMap<u64, RecordedFault> = BTreeMap::new();
        for event in events {
            let Operation::Fault(fault_event) = &event.operation else { continue };
            if fault_event.begins {
                record_injection(&mut by_id, fault_event, event.time);
            } else if let Some(fault) = by_id.get_mut(&fault_event.id) {
                record_healing(fault, fault_event, event.time);
            }
        }
        let mut all: Vec<RecordedFault> = by_id.into_values().collect();

        // A truncated history may stop between those two events.
        let run_end = events.iter().map(|event| event.time).max().unwrap_or(0);
        let is_finished = events.iter().any(|event| event.operation == Operation::End);
        if !is_finished {
            for fault in &mut all {
                fault.extend_open_change(run_end);
            }
        }

        all.sort_by_key(|fault| (fault.begin, fault.id));
        Self { all, run_end, is_finished }
    }

    pub fn run_end(&self) -> u64 {
        self.run_end
    }

    /// Returns the faults that were not skipped, and so may have affected nodes.
    pub fn felt(&self) -> impl Iterator<Item = &RecordedFault> {
        self.all.iter().filter(|fault| fault.state != FaultState::Skipped)
    }

    /// Returns whether any fault left at least one node running.
    pub fn leave_a_node_running(&self, nodes: usize) -> bool {
        self.felt().any(|fault| !fault.stops() || fault.nodes.len() < nodes)
    }

    /// Returns whether the fault was, or may have been, active for longer than `ns` while no other
    /// fault began or ended.
    pub fn is_steady_for(&self, fault: &RecordedFault, ns: u64) -> bool {
        match fault.state {
            FaultState::Installed => {
                fault.in_force(self.run_end).is_some_and(|span| self.longest_steady(span) > ns)
            }
            FaultState::Indeterminate => true,
            FaultState::Skipped => false,
        }
    }

    /// Returns whether some fault was active, beginning or ending at that time.
    pub fn during(&self, at: u64) -> bool {
        self.felt().any(|fault| fault.felt(self.run_end).touches(Span::at(at)))
    }

    /// Returns whether no fault began or ended within the span.
    pub fn steady(&self, span: Span) -> bool {
        self.felt().all(|fault| {
            !fault.begin.touches(span) && fault.end.is_none_or(|end| !end.touches(span))
        })
    }

    /// Returns the longest time within the span in which no fault began or ended.
    fn longest_steady(&self, span: Span) -> u64 {
        let mut changes = Vec::new();
        for fault in self.felt() {
            changes.extend(fault.begin.meet(span));
            changes.extend(fault.end.and_then(|end| end.meet(span)));
        }
        changes.sort_unstable();

        // Measure the gap before each change, and the gap after the last one.
        let mut longest = 0;
        let mut steady_from = span.from;
        for change in changes {
            longest = longest.max(change.from.saturating_sub(steady_from));
            steady_from = steady_from.max(change.to);
        }
        longest.max(span.to.saturating_sub(steady_from))
    }

    /// Returns whether the node may have been stopped at any time of the span.
    pub fn stopped_within(&self, node: NodeId, span: Span) -> bool {
        self.felt().any(|fault| fault.stops_node(node) && fault.felt(self.run_end).touches(span))
    }

    /// Returns whether messages definitely passed from one node to the other at that time.
    pub fn passes(&self, from: NodeId, to: NodeId, at: u64) -> bool {
        let now = Span::at(at);
        let mut active = self.felt().filter(|fault| fault.felt(self.run_end).touches(now));
        active.all(|fault| {
            !fault.partition.contains(&(from, to))
                && !fault.stops_node(from)
                && !fault.stops_node(to)
        })
    }

    /// Returns when the last fault was healed or the last permanent fault began, whichever is
    /// later. Returns `None` if a temporary fault was never healed, or the run did not finish.
    pub fn last_heal(&self) -> Option<u64> {
        // The final state is read from this time on. An unfinished run has none: its last views
        // may lack writes that were still being replicated.
        if !self.is_finished {
            return None;
        }

        let mut last = 0;
        for fault in self.felt() {
            let change = if fault.lasts { fault.begin } else { fault.end? };
            last = last.max(change.to);
        }
        Some(last)
    }

    /// Returns the *core* nodes: those that are running and can reach a majority at the end of the
    /// run.
    pub fn core(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        let lasting: Vec<&RecordedFault> = self.felt().filter(|fault| fault.lasts).collect();
        let mut running = nodes.to_vec();
        running.retain(|node| !lasting.iter().any(|fault| fault.stops_node(*node)));

        let mut core = Vec::new();
        for &node in &running {
            let reached = running.iter().filter(|&&peer| {
                peer == node || !lasting.iter().any(|fault| fault.blocks_link(node, peer))
            });
            if reached.count() * 2 > nodes.len() {
                core.push(node);
            }
        }
        core
    }

    /// Returns when the next fault began after that time, or the end of the run.
    pub fn next_begin(&self, after: u64) -> u64 {
        self.felt()
            .map(|fault| fault.begin.from)
            .filter(|from| *from > after)
            .min()
            .unwrap_or(self.run_end)
    }

    #[cfg(test)]
    pub fn before_first(&self, at: u64) -> bool {
        self.felt().all(|fault| at < fault.begin.from)
    }
}

fn record_injection(by_id: &mut BTreeMap<u64, RecordedFault>, event: &FaultEvent, time: u64) {
    let fault = by_id.entry(event.id).or_insert_with(|| RecordedFault {
        id: event.id,
        kind: event.kind.clone(),
        action: event.action,
        partition: Vec::new(),
        nodes: Vec::new(),
        leader: event.leader,
        lasts: event.lasts,
        state: event.state,
        detail: String::new(),
        begin: Span::at(time),
        end: None,
        end_state: FaultState::Installed,
        end_detail: String::new(),
        failed_starts: Vec::new(),
    });

    // The last event holds the outcome of the injection.
    fault.begin.to = time;
    fault.state = event.state;
    fault.partition.clone_from(&event.partition);
    fault.nodes.clone_from(&event.nodes);
    fault.detail.clone_from(&event.detail);
}

fn record_healing(fault: &mut RecordedFault, event: &FaultEvent, time: u64) {
    let end = fault.end.get_or_insert(Span::at(time));
    end.to = time;

    fault.end_state = event.state;
    fault.end_detail.clone_from(&event.detail);
    fault.failed_starts.extend_from_slice(&event.failed_starts);
}

pub fn ns(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Converts nanoseconds to milliseconds for reports, rounded to three decimals.
pub fn ms(ns: u64) -> f64 {
    (ns as f64 / 1e3).round() / 1e3
}

/// Returns the number of the second of the run that contains this time, counting from 0.
pub fn second_of(time: u64) -> usize {
    (time / 1_000_000_000) as usize
}
