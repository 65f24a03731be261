//! Records the history of a run: the events of all its tasks, in one list and by one clock.
//!
//! As in Jepsen, an operation has two events. The *invocation* is recorded before the request is
//! sent, and the *completion* after the response has arrived. So an operation that succeeded took
//! effect between its two events, which is what the checkers rely on. Everything else, such as a
//! change in a fault's state, is a single event.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quorate_api::NodeId;
use tokio::time::{Instant, sleep};

use crate::shared::history::{
    Conflict, EventKind, HistoryEvent, OpFailure, Operation, Process, Side,
};
use crate::shared::noticed::Noticed;
use crate::shared::system::Completion;
use crate::shared::watched::WatcherEvent;

/// Maximum weight of a history. Each event weighs 1, plus 1 for each entry that it lists. At the
/// limit the run stops instead of dropping events, because any event might prove a violation.
pub const WEIGHT_MAX: u64 = 6_000_000;
/// The time between two checks of the weight.
const POLL_PERIOD: Duration = Duration::from_secs(1);

/// The history of a run while it is being written.
///
/// The index of an event is its position in the history, and times never fall as the index rises.
/// Both are assigned under one lock, so that this holds for any number of threads.
pub struct Recorder {
    began: Instant,
    recorded: Mutex<RecordedEvents>,
}

#[derive(Default)]
struct RecordedEvents {
    events: Vec<HistoryEvent>,
    /// The total weight of the events. See [`WEIGHT_MAX`].
    weight: u64,
}

/// An operation that has been invoked, and has not completed yet.
#[derive(Clone, Debug)]
pub struct PendingCall {
    /// The index of the invocation.
    index: u64,
    process: Process,
    node: NodeId,
    operation: Operation,
}

impl Recorder {
    /// Starts an empty history, whose times are measured from now.
    pub fn start() -> Self {
        Self { began: Instant::now(), recorded: Mutex::default() }
    }

    /// Returns the instant from which the times of events are measured.
    pub fn began(&self) -> Instant {
        self.began
    }

    /// Waits until the history has reached its maximum weight. Later events are still recorded.
    pub async fn wait_until_full(&self) {
        while self.recorded().weight < WEIGHT_MAX {
            sleep(POLL_PERIOD).await;
        }
    }

    /// Records that `process` is about to send an operation to `node`, which is on `side` of the
    /// active faults. Pass the result to [`complete`](Self::complete).
    pub fn invoke(
        &self,
        process: Process,
        node: NodeId,
        side: Side,
        operation: &Operation,
    ) -> PendingCall {
        let index = self.add(HistoryEvent {
            node: Some(node),
            side: Some(side),
            ..new_event(EventKind::Invoke, process, operation.clone())
        });
        PendingCall { index, process, node, operation: operation.clone() }
    }

    /// Records the result of an operation.
    pub fn complete(&self, pending: PendingCall, completion: Completion) {
        let PendingCall { index, process, node, operation } = pending;
        let event = match completion {
            Completion::Ok(with_result) => new_event(EventKind::Ok, process, with_result),
            Completion::Fail(failure) => failed_event(EventKind::Fail, process, operation, failure),
            Completion::Info(failure) => failed_event(EventKind::Info, process, operation, failure),
        };
        self.add(HistoryEvent { node: Some(node), end_of: Some(index), ..event });
    }

    /// Records an event of the referee itself, such as a fault, a probe or a stall.
    pub fn nemesis(&self, operation: Operation) {
        self.add(new_event(EventKind::Info, Process::Nemesis, operation));
    }

    /// Records an event in the stream that a watcher has open at `node`.
    pub fn watcher(&self, watcher: u64, node: NodeId, event: WatcherEvent) {
        let event = new_event(EventKind::Ok, Process::Watcher(watcher), Operation::Watched(event));
        self.add(HistoryEvent { node: Some(node), ..event });
    }

    /// Records something that an application has noticed.
    pub fn application(&self, noticed: Noticed) {
        self.add(new_event(EventKind::Info, Process::Application, Operation::Noticed(noticed)));
    }

    /// Records a write to a fenced resource.
    pub fn resource(&self, operation: Operation) {
        self.add(new_event(EventKind::Ok, Process::Resource, operation));
    }

    /// Records the conflict records that a node has at the end of the run.
    pub fn conflicts(&self, node: NodeId, side: Side, records: Vec<Conflict>) {
        let event = new_event(EventKind::Ok, Process::Observer, Operation::Conflicts { records });
        self.add(HistoryEvent { node: Some(node), side: Some(side), ..event });
    }

    /// Removes and returns all events that were recorded so far.
    pub fn take(&self) -> Vec<HistoryEvent> {
        std::mem::take(&mut *self.recorded()).events
    }

    /// Gives an event its index and time, and appends it. Returns the index.
    fn add(&self, event: HistoryEvent) -> u64 {
        let mut recorded = self.recorded();
        let index = recorded.events.len() as u64;
        let time = u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX);

        recorded.weight += 1 + count_entries(&event.operation) as u64;
        recorded.events.push(HistoryEvent { index, time, ..event });
        index
    }

    fn recorded(&self) -> MutexGuard<'_, RecordedEvents> {
        // A client task that panicked did so outside of this lock, so the events are complete.
        self.recorded.lock()
    }
}

/// Returns an event without any optional field. [`Recorder::add`] sets its index and time.
fn new_event(kind: EventKind, process: Process, operation: Operation) -> HistoryEvent {
    HistoryEvent {
        index: 0,
        time: 0,
        kind,
        process,
        operation,
        node: None,
        side: None,
        cause: None,
        error: None,
        end_of: None,
    }
}

fn failed_event(
    kind: EventKind,
    process: Process,
    operation: Operation,
    failure: OpFailure,
) -> HistoryEvent {
    HistoryEvent {
        cause: Some(failure.cause),
        error: Some(failure.message),
        ..new_event(kind, process, operation)
    }
}

/// Returns the number of entries that an event lists, which add to its weight.
fn count_entries(operation: &Operation) -> usize {
    match operation {
        Operation::View(view) => {
            let members: usize = view.groups.values().map(|members| members.len()).sum();
            view.names.len() + members
        }
        Operation::Conflicts { records } => records.len(),
        Operation::Watched(WatcherEvent::Change { changes, .. }) => changes.len(),
        Operation::Watched(WatcherEvent::State { entries, .. }) => entries.len(),
        _ => 0,
    }
}
