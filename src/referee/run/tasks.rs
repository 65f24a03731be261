//! The tasks of a run's workload, from their start to their end.
//!
//! The tasks end at different times:
//!
//! - Clients, lease holders and applications stop by themselves at the end of the workload.
//! - Observers, which read the local state of each node, are aborted after those have stopped.
//! - Watchers stay until the final reads are over, and then catch up.
//! - *Ticks*, which check regularly whether the referee's own machine has stalled, continue until
//!   the history ends.
//!
//! If a run ends early, [`Tasks::shut_down`] aborts whatever is left.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::workload::agenda::PlannedKind;
use super::workload::clients::{self, RandomLoad, RunClients};
use super::workload::context::{ClientProcess, RunContext};
use super::workload::task_context::TaskContext;
use super::workload::used_keys::UsedKeys;
use super::workload::{holders, observer, watchers};
use crate::shared::system::Capabilities;

const TASK_FAILED: &str = "a task of the referee failed";
/// The time that subtasks get to end after their parents were aborted.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Tasks {
    /// Every task and subtask has a clone of this.
    context: Arc<TaskContext>,
    /// Completes when `context` and all of its clones have been dropped.
    context_dropped: oneshot::Receiver<()>,
    clients: JoinSet<ClientProcess>,
    /// Each holder also returns the names and groups that it used.
    holders: JoinSet<(ClientProcess, UsedKeys)>,
    applications: JoinSet<()>,
    watchers: JoinSet<()>,
    /// Becomes true when the watchers should catch up and end.
    finish_watching: watch::Sender<bool>,
    observers: JoinSet<()>,
    ticks: JoinSet<()>,
}

/// The things that the final reads take over from the workload.
#[derive(Default)]
pub struct FinishedWorkload {
    pub callers: Vec<ClientProcess>,
    /// The keys that the lease holders have used.
    pub held: UsedKeys,
}

impl Tasks {
    pub fn new(context: Arc<RunContext>) -> Self {
        let (context, context_dropped) = TaskContext::lend(context);
        Self {
            context,
            context_dropped,
            clients: JoinSet::new(),
            holders: JoinSet::new(),
            applications: JoinSet::new(),
            watchers: JoinSet::new(),
            finish_watching: watch::Sender::new(false),
            observers: JoinSet::new(),
            ticks: JoinSet::new(),
        }
    }

    /// Returns the context for tasks that are spawned elsewhere. [`shut_down`](Self::shut_down)
    /// waits for those tasks too.
    pub fn context(&self) -> Arc<TaskContext> {
        self.context.clone()
    }

    /// Starts every task that the system's capabilities allow. The workload lasts until `end`,
    /// which is a time since the start of the run.
    pub fn start(&mut self, capabilities: Capabilities, seed: u64, end: Duration) {
        let run = &self.context;
        if capabilities.views {
            for node in run.running.nodes() {
                self.observers.spawn(observer::observe_forever(run.clone(), node));
            }
        }
        let ticking = run.clone();
        self.ticks.spawn(async move { ticking.tick_forever().await });

        let RunClients {
            random,
            planned_writers,
            lease_holders,
            planned_readers,
            immediate_readers,
        } = RunClients::new(run, capabilities);
        for caller in lease_holders {
            self.holders.spawn(clients::hold_names(run.clone(), caller, capabilities, seed, end));
        }
        self.applications.spawn(run_applications(run.clone(), end));

        if capabilities.watch {
            for settings in watchers::for_nodes(&run.running.nodes(), holders::PREFIX) {
                let finish = self.finish_watching.subscribe();
                self.watchers.spawn(watchers::follow(run.clone(), settings, finish));
            }
        }

        let load = RandomLoad { seed, clients: random.len(), is_throttled: capabilities.registers };
        for caller in random {
            self.clients.spawn(clients::make_random_calls(run.clone(), caller, load, end));
        }
        for (callers, kind) in
            [(planned_writers, PlannedKind::Writes), (planned_readers, PlannedKind::Reads)]
        {
            for caller in callers {
                self.clients.spawn(clients::make_planned_calls(run.clone(), caller, kind, end));
            }
        }
        for caller in immediate_readers {
            self.clients.spawn(clients::make_immediate_reads(run.clone(), caller, end));
        }
    }

    /// Waits for the end of the workload, and then stops the observers. Fails if a task panicked.
    pub async fn finish_workload(&mut self) -> anyhow::Result<FinishedWorkload> {
        let mut finished = FinishedWorkload::default();
        while let Some(result) = self.clients.join_next().await {
            finished.callers.push(result.context(TASK_FAILED)?);
        }
        while let Some(result) = self.applications.join_next().await {
            result.context(TASK_FAILED)?;
        }
        while let Some(result) = self.holders.join_next().await {
            let (caller, keys) = result.context(TASK_FAILED)?;
            finished.callers.push(caller);
            finished.held.merge(&keys);
        }

        self.observers.shutdown().await;
        Ok(finished)
    }

    /// Lets the watchers catch up, and waits for them. Fails if a watcher panicked.
    pub async fn finish_watchers(&mut self) -> anyhow::Result<()> {
        self.finish_watching.send_replace(true);
        while let Some(result) = self.watchers.join_next().await {
            result.context(TASK_FAILED)?;
        }
        Ok(())
    }

    pub async fn stop_ticks(&mut self) {
        self.ticks.shutdown().await;
    }

    /// Aborts the workload, and waits until its tasks and subtasks have let go of the context. The
    /// ticks must have been stopped before.
    pub async fn shut_down(mut self) {
        self.clients.shutdown().await;
        self.holders.shutdown().await;
        self.applications.shutdown().await;
        self.watchers.shutdown().await;
        self.observers.shutdown().await;

        // Only aborted subtasks are left. One that hangs must not cost us the history, so the wait
        // is limited. The runner then cannot stop the system cleanly, and leaves it to be dropped.
        drop(self.context);
        let _ = timeout(SHUTDOWN_TIMEOUT, self.context_dropped).await;
    }
}

async fn run_applications(run: Arc<TaskContext>, end: Duration) {
    run.running.run_applications(run.clone(), run.instant(end)).await;
}
