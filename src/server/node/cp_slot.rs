//! The `cp` part of a node, which starts later than the rest if the disk is full (protocol S5).

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use async_trait::async_trait;
use quorate_api::{
    Action, DiskStatus, FailureReason, Holder, KeepAliveReply, LeaseId, Mode, Name, Outcome,
    Position, Query, QueryResult, Rejection, Reply, Token, WatchRequest,
};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::env::disk::is_disk_full;
use crate::net::transport::PeerTransport;
use crate::raft::storage::disk_budget::{BudgetState, DiskBudget, DiskCapacity, FREE_MIN};
use crate::raft::{self, RaftConfig, RaftNode, RaftRegistry, RaftStartError};
use crate::registry::{
    CommandFailure, CommandOptions, HistoryCheck, KeepAlive, QueryFailure, QueryOptions, Registry,
    WatchFailure, WatchStream,
};

/// The time between two attempts to start on a full disk.
const RETRY_PERIOD: Duration = Duration::from_secs(1);

/// Holds the `cp` part of a node from its start to its stop. As a [`Registry`], it passes requests
/// on to that part, and rejects them as not applied while there is none.
///
/// - The slot is empty, then filled once, and finally emptied by the node's stop. A second start
///   would open the log that the first one is still writing.
/// - `has_started` is set after the slot is filled, and is never cleared. Whoever has waited for it
///   and finds the slot empty therefore knows that the node is stopping.
pub struct CpSlot {
    node: ArcSwapOption<RaftNode>,
    has_started: watch::Sender<bool>,
    /// The state of the disk at the last attempt to start.
    disk_before_start: DiskBudget,
}

impl CpSlot {
    /// Creates an empty slot.
    pub fn new(config: &RaftConfig) -> Self {
        let disk_before_start = DiskBudget::new(&config.env, &config.data_dir);
        Self {
            node: ArcSwapOption::empty(),
            has_started: watch::Sender::new(false),
            disk_before_start,
        }
    }

    /// Starts `cp`. Returns false if the disk is too full for that.
    pub async fn try_start(
        &self,
        config: &RaftConfig,
        transport: &PeerTransport,
    ) -> Result<bool, RaftStartError> {
        debug_assert!(!*self.has_started.borrow(), "node {} starts cp twice", config.node);

        // Until `cp` runs and measures the disk itself, the node reports this state.
        let usage = self.disk_before_start.measure().await;
        let state = BudgetState { usage, capacity: DiskCapacity::Full, awaits_purge: false };
        self.disk_before_start.set(state);
        if usage.free() < FREE_MIN {
            return Ok(false);
        }

        let node = match raft::start(config.clone(), transport.clone()).await {
            Ok(node) => node,
            // Another program can fill the disk after any check.
            Err(RaftStartError::Unusable { source, .. }) if is_disk_full(&source) => {
                return Ok(false);
            }
            Err(error) => return Err(error),
        };

        self.node.store(Some(Arc::new(node)));
        self.has_started.send_replace(true);
        Ok(true)
    }

    /// Starts `cp` as soon as the disk has room, unless it has started. Any other error stops the
    /// node, as it would have at the start.
    pub async fn start_when_there_is_room(
        self: Arc<Self>,
        config: RaftConfig,
        transport: PeerTransport,
    ) {
        if self.get().is_some() {
            return;
        }

        let data = config.data_dir.display();
        tracing::warn!(
            "the disk of {data} is full: only ap has started; cp starts when you make room on that \
             disk"
        );

        loop {
            sleep(RETRY_PERIOD).await;
            match self.try_start(&config, &transport).await {
                Ok(true) => break,
                Ok(false) => {}
                Err(error) => {
                    (config.env.fatal)(&format!("cp cannot start: {error}"));
                    return;
                }
            }
        }
        tracing::info!("the disk of {data} has room again, and cp has started");
    }

    /// Returns the `cp` part, unless it has not started yet or has stopped.
    pub fn get(&self) -> Option<Arc<RaftNode>> {
        self.node.load_full()
    }

    /// Returns the `cp` part, or the reason to give to a client if there is none.
    pub fn require(&self) -> Result<Arc<RaftNode>, FailureReason> {
        self.get().ok_or(FailureReason::Starting)
    }

    /// Waits until `cp` has started. None means that it has stopped since.
    pub async fn started(&self) -> Option<Arc<RaftNode>> {
        let _ = self.has_started.subscribe().wait_for(|has_started| *has_started).await;
        self.get()
    }

    /// Takes the `cp` part out, so that it can be stopped.
    pub fn take(&self) -> Option<Arc<RaftNode>> {
        self.node.swap(None)
    }

    /// Returns the state of the disk, even while `cp` is waiting for room on it.
    pub fn disk_status(&self) -> DiskStatus {
        match self.get() {
            Some(node) => node.disk_status(),
            None => self.disk_before_start.status(),
        }
    }

    /// Returns the registry alone, because a request that holds the node would delay its stop.
    fn registry(&self) -> Result<Arc<RaftRegistry>, FailureReason> {
        self.node.load().as_ref().map(|node| node.registry.clone()).ok_or(FailureReason::Starting)
    }
}

#[async_trait]
impl Registry for CpSlot {
    fn mode(&self) -> Mode {
        Mode::Cp
    }

    fn new_lease_id(&self) -> Option<LeaseId> {
        self.get()?.registry.new_lease_id()
    }

    async fn execute(
        &self,
        action: Action,
        options: &CommandOptions,
    ) -> Result<Reply<Outcome>, CommandFailure> {
        self.registry().map_err(CommandFailure::NotApplied)?.execute(action, options).await
    }

    async fn query(
        &self,
        query: Query,
        options: &QueryOptions,
    ) -> Result<Reply<QueryResult>, QueryFailure> {
        self.registry().map_err(QueryFailure)?.query(query, options).await
    }

    async fn batch(
        &self,
        actions: Vec<Action>,
        options: &CommandOptions,
    ) -> Result<Reply<Vec<Outcome>>, CommandFailure> {
        self.registry().map_err(CommandFailure::NotApplied)?.batch(actions, options).await
    }

    async fn keep_alive(
        &self,
        request: KeepAlive,
        options: &CommandOptions,
    ) -> Result<Reply<Vec<Result<KeepAliveReply, Rejection>>>, CommandFailure> {
        self.registry().map_err(CommandFailure::NotApplied)?.keep_alive(request, options).await
    }

    async fn watch(
        &self,
        request: WatchRequest,
        deadline: Instant,
    ) -> Result<Box<dyn WatchStream>, WatchFailure> {
        self.registry().map_err(WatchFailure::Failed)?.watch(request, deadline).await
    }

    fn check_history(
        &self,
        since: Option<&Position>,
        wants: &dyn Fn(&Name) -> bool,
    ) -> Option<HistoryCheck> {
        self.registry().ok()?.check_history(since, wants)
    }

    fn has_ended(&self, holder: &Holder, token: Token) -> bool {
        self.registry().is_ok_and(|registry| registry.has_ended(holder, token))
    }

    async fn ready(&self, deadline: Instant) -> Result<(), FailureReason> {
        let Ok(registry) = self.registry() else {
            let reason = "this server's disk is full: cp starts when you make room on it";
            return Err(FailureReason::Internal(reason.to_owned()));
        };
        registry.ready(deadline).await
    }
}
