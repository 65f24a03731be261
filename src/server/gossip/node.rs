//! Starts and stops the `ap` registry of one node, and lets the rest of the server manage it.
//!
//! `ap` keeps no entries on disk, so a node always starts empty. Its life cycle is:
//!
//! - [`start`] reads the clock mark (an upper bound on the node's earlier timestamps), creates the
//!   protocol's core, and spawns the tasks that talk to the peers.
//! - The core fetches the entries from its peers. Until then, requests fail with `Starting`.
//! - The node serves clients through [`GossipNode::registry`]. The server uses the other methods of
//!   [`GossipNode`] to pass on membership changes, and to read the status and the conflicts.
//! - [`GossipNode::stop`] gives the peers half a second to confirm this node's last operations,
//!   which would otherwise be lost.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use quorate_api::injected_bugs::InjectedBugs;
use quorate_api::{ApStatus, ConflictRecord, FailureReason, NodeId, PeerState, RecordId};
use quorate_gossip::{BATCH_BYTES_MAX, Core, CoreConfig, Incarnation, Now, RankPolicy};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use super::clock_mark::{ClockMark, ClockMarkError};
use super::registry::GossipRegistry;
use super::runtime::GossipRuntime;
use super::tasks;
use crate::env::Env;
use crate::feed::Feed;
use crate::limits::{Budget, MemoryUsed};
use crate::net::transport::PeerTransport;

/// The default of [`GossipConfig::watch_progress`].
const WATCH_PROGRESS: Duration = Duration::from_secs(15);
/// The time that a stopping node waits for its peers to confirm its operations.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(500);

/// The settings of a node's `ap` registry.
#[derive(Clone)]
pub struct GossipConfig {
    pub node: NodeId,
    /// The address of each node, HOST:PORT. This node may be among them.
    pub peers: BTreeMap<NodeId, String>,
    /// Nodes that were removed from the cluster permanently.
    pub removed: BTreeSet<NodeId>,
    /// True if the cluster has yet to accept this node as a member. Until then it does not serve.
    pub is_joining: bool,
    /// False if clients reach this node only after [`GossipNode::open_to_clients`].
    pub is_open_to_clients: bool,
    /// The clock mark is stored in the subdirectory `ap/`.
    pub data_dir: PathBuf,
    /// The random seed for choosing anti-entropy peers and relays.
    pub seed: u64,
    pub env: Env,
    /// The memory limits for entries, events and kept operations.
    pub budget: Budget,
    /// Maximum number of operations kept for lagging peers, in addition to the memory limit. A peer
    /// that lags further gets a state transfer.
    pub kept_operations: usize,
    /// The size limit for a page of operations or of a state transfer.
    pub page_bytes: usize,
    /// Maximum number of events kept for watchers, in addition to the memory limit.
    pub watch_history: usize,
    /// The interval between `progress` events, which give a watcher a recent position to resume
    /// from.
    pub watch_progress: Duration,
    /// The bugs that a test has switched on deliberately.
    pub bugs: InjectedBugs,
}

impl GossipConfig {
    /// Returns the default settings.
    pub fn new(node: NodeId, peers: BTreeMap<NodeId, String>, data_dir: PathBuf) -> Self {
        Self {
            node,
            peers,
            removed: BTreeSet::new(),
            is_joining: false,
            is_open_to_clients: true,
            data_dir,
            seed: node,
            env: Env::system(),
            budget: Budget::default(),
            kept_operations: usize::MAX,
            page_bytes: BATCH_BYTES_MAX,
            watch_history: usize::MAX,
            watch_progress: WATCH_PROGRESS,
            bugs: Default::default(),
        }
    }
}

/// The reason why the `ap` registry could not start.
#[derive(Debug, thiserror::Error)]
pub enum GossipStartError {
    #[error(transparent)]
    ClockMark(#[from] ClockMarkError),
    #[error("{0}")]
    /// The policy that ranks conflicting grants could not be parsed.
    Policy(String),
}

/// A running `ap` registry. Dropping it aborts its tasks, like a crash.
pub struct GossipNode {
    pub registry: Arc<GossipRegistry>,
    runtime: Arc<GossipRuntime>,
    transport: PeerTransport,
    tasks: Vec<AbortHandle>,
}

/// Starts the registry. Requests fail with `Starting` until it has asked its peers for their state.
pub fn start(
    config: GossipConfig,
    transport: PeerTransport,
) -> BoxFuture<'static, Result<GossipNode, GossipStartError>> {
    // Boxed, so that it is compiled only in this crate, and not again in the tests.
    Box::pin(start_node(config, transport))
}

async fn start_node(
    config: GossipConfig,
    transport: PeerTransport,
) -> Result<GossipNode, GossipStartError> {
    let identity = transport.identity().clone();

    // Rank grants by the same policy that the handshake compares between nodes.
    let policy = identity.policy.parse::<RankPolicy>().map_err(GossipStartError::Policy)?;

    // The clock mark determines where the hybrid clock starts, so it is read before the core
    // exists.
    let wall_ms = config.env.clock.wall_ms();
    let disk = config.env.disk.clone();
    let directory = config.data_dir.join("ap");
    let node = config.node;
    let opening = config.env.spawn_blocking(move || {
        ClockMark::open(&*disk, &directory, node, identity.incarnation, wall_ms)
    });
    let (mark, clock) = opening.await.expect("opening a mark does not panic")?;

    // The core starts empty, and gets the entries from its peers (protocol A13).
    let mut peers = config.peers.clone();
    peers.remove(&config.node);
    let incarnation = Incarnation { node: config.node, bits: identity.incarnation };
    let core_config = CoreConfig {
        removed: config.removed,
        is_joining: config.is_joining,
        is_open_to_clients: config.is_open_to_clients,
        policy,
        kept_operations: config.kept_operations,
        kept_bytes: config.budget.history(),
        page_bytes: config.page_bytes,
        seed: config.seed,
        bugs: config.bugs,
        ..CoreConfig::new(incarnation, peers.keys().copied().collect())
    };
    let core = Core::new(core_config, clock, Now::from_ms(0, wall_ms));

    let feed = Feed::of_events(config.watch_history, config.budget.history());
    let runtime = GossipRuntime::new(core, mark, config.env, feed, config.watch_progress);
    let runtime = Arc::new(runtime);
    let tasks = tasks::spawn(&runtime, &peers, &transport);

    let registry = Arc::new(GossipRegistry {
        runtime: Arc::clone(&runtime),
        budget: config.budget,
        admission: Default::default(),
    });
    Ok(GossipNode { registry, runtime, transport, tasks })
}

impl GossipNode {
    /// Records that clients can reach this node from now on. Until then the node reports itself as
    /// *unsure*, which means that it may be missing live entries (protocol A15).
    pub fn open_to_clients(&self) {
        self.runtime.step(|core, _, _| core.open_to_clients());
    }

    pub fn status(&self) -> ApStatus {
        self.runtime.read_core().status(self.runtime.now())
    }

    /// Returns the bytes of the live entries, of the watchers' history, and of the operations that
    /// are kept for peers.
    pub fn memory_used(&self) -> MemoryUsed {
        let core = self.runtime.read_core();
        let usage = core.map().usage();
        MemoryUsed {
            table: usage.bytes - usage.garbage,
            events: self.runtime.feed.weight(),
            log: core.kept_bytes(),
        }
    }

    /// Returns roughly how much memory the conflict records take.
    pub fn conflict_bytes(&self) -> usize {
        self.runtime.read_core().map().conflict_bytes()
    }

    /// Returns the state of each other member, as this node sees it.
    pub fn peer_states(&self) -> BTreeMap<NodeId, PeerState> {
        self.runtime.read_core().peer_states()
    }

    /// Returns whether a peer reports itself as sure, or `None` if it is not directly reachable.
    pub fn is_peer_sure(&self, node: NodeId) -> Option<bool> {
        self.runtime.read_core().contacts().is_peer_sure(node, self.runtime.now())
    }

    /// Returns the conflict records after the one with this id, the oldest first. A conflict record
    /// shows that a name was granted twice, and which grant has lost.
    pub fn conflicts(
        &self,
        after: Option<&RecordId>,
        limit: usize,
    ) -> Result<Vec<ConflictRecord>, FailureReason> {
        let core = self.runtime.read_core();
        // Without its peers' state, the node would wrongly report that there are no conflicts.
        if !core.is_serving() {
            return Err(FailureReason::Starting);
        }
        Ok(core.conflicts(after, limit))
    }

    /// Acknowledges a conflict record on all nodes. Returns whether there is such a record.
    pub fn acknowledge(&self, id: &RecordId) -> Result<bool, FailureReason> {
        self.runtime.step(|core, now, _| {
            if !core.is_serving() {
                return Err(FailureReason::Starting);
            }
            Ok(core.acknowledge(id, now))
        })
    }

    /// Sets the cluster's members and their peer addresses. The nodes in `removed` are gone
    /// permanently, so nothing waits for them.
    pub fn set_members(&self, mut members: BTreeMap<NodeId, String>, removed: BTreeSet<NodeId>) {
        // Update the core first, so that no connection opens to a peer that the core does not know.
        let ids = members.keys().copied().collect();
        self.runtime.step(|core, now, effects| core.set_members(&ids, &removed, now, effects));

        members.remove(&self.transport.identity().node);
        tasks::connect(&self.runtime, &members, &self.transport);
        tokio::spawn(tasks::disconnect(Arc::clone(&self.runtime), removed));
    }

    /// Sets the members that have no vote in Raft. `joining` are those that wait to be promoted.
    pub fn set_learners(&self, learners: BTreeSet<NodeId>, joining: BTreeSet<NodeId>) {
        self.runtime.step(|core, _, _| core.set_learners(learners, joining));
    }

    /// Waits briefly until the reachable peers have this node's operations, and stops. The peers
    /// then treat the leases that were renewed here as they would after a crash.
    pub async fn stop(&self) {
        let confirmed = async {
            loop {
                // Subscribe before checking, so that no confirmation is missed.
                let notified = self.runtime.peer_confirmed.notified();
                if !self.is_any_peer_behind() {
                    return;
                }
                notified.await;
            }
        };

        // A slow peer must not hold up the shutdown (protocol A13).
        let _ = timeout(CONFIRM_TIMEOUT, confirmed).await;
        self.abort();
    }

    /// Returns whether a reachable peer has yet to confirm some of this node's operations.
    fn is_any_peer_behind(&self) -> bool {
        let core = self.runtime.read_core();
        core.contacts().peers_in_reach().into_iter().any(|peer| core.is_behind(peer))
    }

    /// Ends all watches, closes the connections, and aborts the tasks. This is idempotent.
    fn abort(&self) {
        // The flag is set first, so that no connection is opened after `peers` has been cleared.
        self.runtime.is_stopped.send_replace(true);
        self.runtime.peers.write().expect("no panic while held").clear();
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl Drop for GossipNode {
    fn drop(&mut self) {
        self.abort();
    }
}
