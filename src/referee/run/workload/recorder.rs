//! Records events, ordered by a single clock.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_api::NodeId;
use tokio::time::{Instant, sleep};

use crate::shared::history::{Conflict, EventKind, HistoryEvent, Operation, Process, Side};
use crate::shared::noticed::Noticed;
use crate::shared::system::Completion;
use crate::shared::watched::WatcherEvent;

/// Maximum weight of a history. Each event weighs 1, plus 1 for each entry that it lists. At the
/// limit the run stops instead of dropping events, because any event might prove a violation.
pub const WEIGHT_MAX: u64 = 6_000_000;
const POLL_PERIOD: Duration = Duration::from_secs(1);

pub struct Recorder {
    began: Instant,
    recorded: Mutex<RecordedEvents>,
}

#[derive(Default)]
struct RecordedEvents {
    events: Vec<HistoryEvent>,
    weight: u64,
}

#[derive(Clone, Debug)]
pub struct PendingCall {
    index: u64,
    process: Process,
    node: NodeId,
    operation: Operation,
}

impl Recorder {
    pub fn start() -> Self {
        Self { began: Instant::now(), recorded: Mutex::default() }
    }

    pub fn began(&self) -> Instant {
        self.began
    }

    pub async fn wait_until_full(&self) {
        while self.recorded().weight < WEIGHT_MAX {
            sleep(POLL_PERIOD).await;
        }
    }

    pub fn invoke(
        &self,
        process: Process,
        node: NodeId,
        side: Side,
        operation: &Operation,
    ) -> PendingCall {
        let index = self.add(|event| HistoryEvent {
            kind: EventKind::Invoke,
            process,
            operation: operation.clone(),
            node: Some(node),
            side: Some(side),
            ..event
        });
        PendingCall { index, process, node, operation: operation.clone() }
    }

    pub fn complete(&self, pending: PendingCall, completion: Completion) {
        let (kind, operation, failure) = match completion {
            Completion::Ok(operation) => (EventKind::Ok, operation, None),
            Completion::Fail(error) => (EventKind::Fail, pending.operation, Some(error)),
            Completion::Info(error) => (EventKind::Info, pending.operation, Some(error)),
        };
        self.add(|event| HistoryEvent {
            kind,
            process: pending.process,
            operation,
            node: Some(pending.node),
            cause: failure.as_ref().map(|failure| failure.cause),
            error: failure.map(|failure| failure.message),
            end_of: Some(pending.index),
            ..event
        });
    }

    pub fn nemesis(&self, operation: Operation) {
        self.add(|event| HistoryEvent {
            kind: EventKind::Info,
            process: Process::Nemesis,
            operation,
            ..event
        });
    }

    pub fn watcher(&self, watcher: u64, node: NodeId, event: WatcherEvent) {
        let kind = EventKind::Ok;
        let process = Process::Watcher(watcher);
        let operation = Operation::Watched(event);
        self.add(|event| HistoryEvent { kind, process, operation, node: Some(node), ..event });
    }

    pub fn application(&self, noticed: Noticed) {
        let process = Process::Application;
        self.add(|event| HistoryEvent { process, operation: Operation::Noticed(noticed), ..event });
    }

    pub fn resource(&self, operation: Operation) {
        self.add(|event| HistoryEvent {
            kind: EventKind::Ok,
            process: Process::Resource,
            operation,
            ..event
        });
    }

    pub fn conflicts(&self, node: NodeId, side: Side, records: Vec<Conflict>) {
        let operation = Operation::Conflicts { records };
        let kind = EventKind::Ok;
        let process = Process::Observer;
        self.add(|event| HistoryEvent {
            kind,
            process,
            operation,
            node: Some(node),
            side: Some(side),
            ..event
        });
    }

    /// Removes and returns all events that were recorded so far.
    pub fn take(&self) -> Vec<HistoryEvent> {
        std::mem::take(&mut *self.recorded()).events
    }

    /// Adds an event. The time is taken under the lock, so that times rise with the index.
    fn add(&self, fill: impl FnOnce(HistoryEvent) -> HistoryEvent) -> u64 {
        let mut recorded = self.recorded();
        let index = recorded.events.len() as u64;
        let event = fill(HistoryEvent {
            index,
            time: u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX),
            kind: EventKind::Info,
            process: Process::Observer,
            operation: Operation::Conflicts { records: Vec::new() },
            node: None,
            side: None,
            cause: None,
            error: None,
            end_of: None,
        });
        recorded.weight += weight(&event.operation);
        recorded.events.push(event);
        index
    }

    fn recorded(&self) -> MutexGuard<'_, RecordedEvents> {
        // A client task that panicked did so outside of this lock, so the events are complete.
        self.recorded.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn weight(operation: &Operation) -> u64 {
    match operation {
        Operation::View(view) => {
            1 + (view.names.len() + view.groups.values().map(|g| g.len()).sum::<usize>()) as u64
        }
        Operation::Conflicts { records } => 1 + records.len() as u64,
        Operation::Watched(
            WatcherEvent::Change { changes, .. } | WatcherEvent::State { entries: changes, .. },
        ) => 1 + changes.len() as u64,
        _ => 1,
    }
}
