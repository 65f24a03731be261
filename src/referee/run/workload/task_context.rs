//! Lends the context of a run to its tasks, so that the runner can wait for the last of them.
//!
//! To stop the system cleanly, the runner needs to be the only owner of the [`RunContext`]. Joining
//! its own tasks is not enough for that. Tasks have subtasks, some of which the system under test
//! spawns, and aborting a task aborts its subtasks without waiting for them.
//!
//! So all tasks share one [`TaskContext`], and only the runner has the `RunContext` itself. The
//! last task that ends drops the `TaskContext`, which closes a channel that the runner waits on.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::sync::{oneshot, watch};

use super::context::RunContext;
use crate::shared::deployment::Regions;
use crate::shared::noticed::{ApplicationHost, Noticed};

/// The tasks' reference to the [`RunContext`], to which it dereferences.
pub struct TaskContext {
    context: Arc<RunContext>,
    /// Never sends, and wakes the runner by being dropped. Fields are dropped in their order, so
    /// this must come after `context`.
    _on_drop: oneshot::Sender<()>,
}

impl TaskContext {
    /// Also returns a receiver that completes when all clones of the `Arc` have been dropped.
    pub fn lend(context: Arc<RunContext>) -> (Arc<Self>, oneshot::Receiver<()>) {
        let (on_drop, dropped) = oneshot::channel();
        (Arc::new(Self { context, _on_drop: on_drop }), dropped)
    }
}

impl Deref for TaskContext {
    type Target = RunContext;

    fn deref(&self) -> &RunContext {
        &self.context
    }
}

impl ApplicationHost for TaskContext {
    fn ttl(&self) -> Duration {
        self.settings.application_ttl
    }

    fn regions(&self) -> &Regions {
        &self.regions
    }

    fn elapsed(&self) -> Duration {
        self.now()
    }

    fn is_linked(&self, one: NodeId, other: NodeId) -> bool {
        self.active_faults().is_linked(one, other)
    }

    fn faults(&self) -> watch::Receiver<()> {
        self.fault_began.subscribe()
    }

    fn record(&self, noticed: Noticed) {
        self.recorder.application(noticed);
    }
}
