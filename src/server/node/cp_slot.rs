//! Lets a node start without its `cp` part, and add that part later (protocol S5).
//!
//! `cp`, the registry that Raft replicates, cannot start on a full disk. `ap`, which gossip
//! replicates, can, and should not be held up. The rest of the node therefore refers to a
//! [`CpSlot`], which may be empty, and not to the Raft node itself:
//!
//! ```text
//! empty ── the disk has free space ──> filled ── the node stops ──> empty
//! ```
//!
//! The slot is also the `cp` [`Registry`] that clients use. It forwards their requests, and rejects
//! them with [`FailureReason::Starting`] while it is empty. It also rejects them while the cluster
//! has a version that this release only reads (protocol V3).

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use async_trait::async_trait;
use quorate_api::{
    Action, DescriptionBody, DiskStatus, Entry, FailureReason, Holder, KeepAliveReply, LeaseId,
    Mode, Name, NameHistory, Outcome, Position, Query, QueryResult, Rejection, Reply, Revision,
    Token, WatchRequest,
};
use quorate_table::{Admission, DescribedParts, Table};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::env::disk::is_disk_full;
use crate::net::transport::PeerTransport;
use crate::raft::storage::disk_budget::{BudgetState, DiskBudget, DiskCapacity, FREE_MIN};
use crate::raft::{self, RaftConfig, RaftNode, RaftRegistry, RaftStartError};
use crate::registry::{
    CommandFailure, CommandOptions, HistoryCheck, KeepAlive, QueryFailure, QueryOptions,
    QueuedName, Registry, WatchFailure, WatchStream, WatchedPlace,
};

/// The time between two attempts to start on a full disk.
const RETRY_PERIOD: Duration = Duration::from_secs(1);

/// The holder of a node's `cp` part. Invariants:
///
/// - The slot is filled at most once. A second Raft node would open the log that the first one is
///   still writing.
/// - `has_started` is set after the slot is filled, and is never cleared. Whoever has waited for it
///   and finds the slot empty therefore knows that the node is stopping.
pub struct CpSlot {
    node: ArcSwapOption<RaftNode>,
    has_started: watch::Sender<bool>,
    /// The state of the disk at the last attempt to start.
    disk_before_start: DiskBudget,
}

impl CpSlot {
    pub fn new(config: &RaftConfig) -> Self {
        let disk_before_start = DiskBudget::new(&config.env, &config.data_dir);
        Self {
            node: ArcSwapOption::empty(),
            has_started: watch::Sender::new(false),
            disk_before_start,
        }
    }

    /// Starts `cp`, and fills the slot. Returns false if the disk is too full for that.
    pub async fn try_start(
        &self,
        config: &RaftConfig,
        transport: &PeerTransport,
    ) -> Result<bool, RaftStartError> {
        debug_assert!(!*self.has_started.borrow(), "node {} starts cp twice", config.node);

        // The node's status needs the state of the disk, which `cp` measures once it runs. Until
        // then, the status shows this measurement, and calls the disk full.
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

    /// Retries [`Self::try_start`] until the disk has enough free space. Does nothing if `cp` is
    /// running already. Any error other than a full disk stops the node.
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

    /// Waits until `cp` has started. Returns `None` if it has stopped again since.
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

    /// Returns the registry for a client's request. Requests do not use [`Self::require`], because
    /// a long request that held the whole `RaftNode` would delay the node's stop.
    fn registry(&self) -> Result<Arc<RaftRegistry>, FailureReason> {
        let node = self.node.load();
        let registry = &node.as_ref().ok_or(FailureReason::Starting)?.registry;
        registry.check_version()?;
        Ok(registry.clone())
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

    async fn wait_for_turn(
        &self,
        waiter: &QueuedName,
        queued_at: Revision,
    ) -> Result<Reply<Outcome>, CommandFailure> {
        self.registry().map_err(CommandFailure::Unknown)?.wait_for_turn(waiter, queued_at).await
    }

    async fn watch_place(
        &self,
        name: Name,
        place: Entry,
    ) -> Result<Box<dyn WatchedPlace>, FailureReason> {
        self.registry()?.watch_place(name, place).await
    }

    async fn cut_off(&self) {
        if let Ok(registry) = self.registry() {
            registry.cut_off().await;
        }
    }

    fn local_table(&self) -> Option<Table> {
        self.registry().ok()?.local_table()
    }

    async fn describe(
        &self,
        name: &Name,
        parts: &DescribedParts,
        options: &QueryOptions,
    ) -> Result<Reply<DescriptionBody>, QueryFailure> {
        self.registry().map_err(QueryFailure)?.describe(name, parts, options).await
    }

    async fn query(
        &self,
        query: Query,
        options: &QueryOptions,
    ) -> Result<Reply<QueryResult>, QueryFailure> {
        self.registry().map_err(QueryFailure)?.query(query, options).await
    }

    async fn look_up(
        &self,
        names: &[Name],
        options: &QueryOptions,
    ) -> Result<Reply<Vec<Option<Entry>>>, QueryFailure> {
        self.registry().map_err(QueryFailure)?.look_up(names, options).await
    }

    async fn history(
        &self,
        name: &Name,
        options: &QueryOptions,
    ) -> Result<Reply<NameHistory>, QueryFailure> {
        self.registry().map_err(QueryFailure)?.history(name, options).await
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

    fn upholds(&self, admission: &Admission) -> bool {
        self.node.load().as_ref().is_none_or(|node| node.registry.upholds(admission))
    }

    fn has_ended(&self, holder: &Holder, token: Token) -> bool {
        self.registry().is_ok_and(|registry| registry.has_ended(holder, token))
    }

    async fn ready(&self, deadline: Instant) -> Result<(), FailureReason> {
        if self.get().is_none() {
            let reason = "this server's disk is full: cp starts when you make room on it";
            return Err(FailureReason::Internal(reason.to_owned()));
        }
        self.registry()?.ready(deadline).await
    }
}
