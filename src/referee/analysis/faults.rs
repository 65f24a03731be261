//! The faults recorded in a history: when each was definitely active, and which links or nodes it
//! affected.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_api::NodeId;

use crate::shared::faults::actions::{ActionName, NodeEffect};
use crate::shared::faults::active::audience;
use crate::shared::history::{FailedStart, FaultEvent, FaultState, HistoryEvent, Operation};

/// Time after which clients have definitely tried a write on each side of a partition.
pub const TRIED_NS: u64 = 1_000_000_000;

/// A period, in nanoseconds since the run began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span {
    pub from: u64,
    pub to: u64,
}

impl Span {
    pub fn at(time: u64) -> Span {
        Span { from: time, to: time }
    }

    /// Returns the common part of two spans, unless it is empty.
    pub fn meet(self, other: Span) -> Option<Span> {
        let both = Span { from: self.from.max(other.from), to: self.to.min(other.to) };
        (both.from < both.to).then_some(both)
    }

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
    pub kind: String,
    pub action: ActionName,
    pub partition: Vec<(NodeId, NodeId)>,
    pub nodes: Vec<NodeId>,
    /// The leader just before the fault, if the system has one and it was found.
    pub leader: Option<NodeId>,
    /// Whether the fault was meant to outlast the run.
    pub lasts: bool,
    pub state: FaultState,
    pub detail: String,
    /// The period from the start of the injection until the fault was active everywhere.
    pub begin: Span,
    /// The period from the start of healing until no node was affected, or `None` if the fault was
    /// never healed.
    pub end: Option<Span>,
    pub end_state: FaultState,
    pub end_detail: String,
    pub failed_starts: Vec<FailedStart>,
}

impl RecordedFault {
    /// Returns the period in which the fault was definitely active everywhere.
    pub fn in_force(&self, run_end: u64) -> Option<Span> {
        let span = Span { from: self.begin.to, to: self.end.map_or(run_end, |end| end.from) };
        (self.state == FaultState::Installed && !span.is_empty()).then_some(span)
    }

    /// Returns the period in which the fault may have been active somewhere.
    pub fn felt(&self, run_end: u64) -> Span {
        Span { from: self.begin.from, to: self.end.map_or(run_end, |end| end.to) }
    }

    /// Lets a beginning or an end whose outcome was never recorded last until the history stops.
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

    pub fn stops_node(&self, node: NodeId) -> bool {
        self.stops() && self.nodes.contains(&node)
    }
}

/// All faults of a run, in the order in which they began.
#[derive(Clone, Debug, Default)]
pub struct RecordedFaults {
    pub all: Vec<RecordedFault>,
    run_end: u64,
    /// False if the history stops before the end of the run.
    is_finished: bool,
}

impl RecordedFaults {
    pub fn of(events: &[HistoryEvent]) -> Self {
        let mut by_id: BTreeMap<u64, RecordedFault> = BTreeMap::new();
        let run_end = events.iter().map(|event| event.time).max().unwrap_or(0);
        for event in events {
            let Operation::Fault(fault_event) = &event.operation else { continue };
            if fault_event.begins {
                begin(&mut by_id, fault_event, event.time);
            } else if let Some(fault) = by_id.get_mut(&fault_event.id) {
                let from = fault.end.map_or(event.time, |end| end.from);
                fault.end = Some(Span { from, to: event.time });
                fault.end_state = fault_event.state;
                fault.end_detail.clone_from(&fault_event.detail);
                fault.failed_starts.extend_from_slice(&fault_event.failed_starts);
            }
        }
        let mut all: Vec<RecordedFault> = by_id.into_values().collect();
        let is_finished = events.iter().any(|event| event.operation == Operation::End);
        if !is_finished {
            all.iter_mut().for_each(|fault| fault.extend_open_change(run_end));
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
        self.felt().any(|fault| fault.felt(self.run_end).touches(Span { from: at, to: at }))
    }

    /// Returns whether no fault began or ended within the span.
    pub fn steady(&self, span: Span) -> bool {
        self.felt().all(|fault| {
            !fault.begin.touches(span) && fault.end.is_none_or(|end| !end.touches(span))
        })
    }

    /// Returns the longest time within the span in which no fault began or ended.
    fn longest_steady(&self, span: Span) -> u64 {
        let changes = self.felt().flat_map(|fault| [Some(fault.begin), fault.end]).flatten();
        let mut changes = changes.filter_map(|change| change.meet(span)).collect::<Vec<_>>();
        changes.sort_unstable();
        let mut longest = 0;
        let mut from = span.from;
        for change in changes {
            longest = longest.max(change.from.saturating_sub(from));
            from = from.max(change.to);
        }
        longest.max(span.to.saturating_sub(from))
    }

    /// Returns whether the node may have been stopped at any time of the span.
    pub fn stopped_within(&self, node: NodeId, span: Span) -> bool {
        self.felt().any(|fault| fault.stops_node(node) && fault.felt(self.run_end).touches(span))
    }

    /// Returns whether messages definitely passed from one node to the other at that time.
    pub fn passes(&self, from: NodeId, to: NodeId, at: u64) -> bool {
        let now = Span { from: at, to: at };
        self.felt().filter(|fault| fault.felt(self.run_end).touches(now)).all(|fault| {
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
        self.felt().try_fold(0, |last, fault| {
            let change = if fault.lasts { fault.begin } else { fault.end? };
            Some(last.max(change.to))
        })
    }

    /// Returns the *core* nodes: those that are running and can reach a majority at the end of the
    /// run.
    pub fn core(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        let lasting = self.felt().filter(|fault| fault.lasts).collect::<Vec<_>>();
        let is_stopped = |node: NodeId| lasting.iter().any(|fault| fault.stops_node(node));
        let reaches = |from: NodeId, to: NodeId| {
            let is_partitioned = |fault: &&RecordedFault| {
                fault.partition.contains(&(from, to)) || fault.partition.contains(&(to, from))
            };
            from == to || (!is_stopped(to) && !lasting.iter().any(is_partitioned))
        };
        let reached = |node: NodeId| nodes.iter().filter(|peer| reaches(node, **peer)).count();
        nodes
            .iter()
            .copied()
            .filter(|node| !is_stopped(*node) && reached(*node) * 2 > nodes.len())
            .collect()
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

fn begin(by_id: &mut BTreeMap<u64, RecordedFault>, event: &FaultEvent, time: u64) {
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
        begin: Span { from: time, to: time },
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

pub fn ns(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Converts nanoseconds to milliseconds for reports.
pub fn ms(ns: u64) -> f64 {
    (ns as f64 / 1e3).round() / 1e3
}
