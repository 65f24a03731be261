//! The interface between the referee and a system under test.
//!
//! The referee runs the same workload and the same faults on very different systems. These traits
//! hide the differences, and a run uses them in this order:
//!
//! 1. [`System`] describes the system: the [`Guarantees`] that it claims, the [`Capabilities`] that
//!    it has, and the [`Pace`] that it needs. It then starts a cluster.
//! 2. [`Running`] is that cluster. The referee injects faults through it, and inspects its nodes.
//! 3. [`SystemClient`] sends operations to one node, and [`Watcher`] streams changes from one node.
//!
//! Most methods have a default, so that a simple system implements only a few. A fault that a
//! system does not implement is skipped.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use quorate_api::NodeId;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::facts::Fact;
use super::faults::actions::ActionName;
use super::faults::active::BrokenLinks;
use super::faults::kinds::FaultChoice;
use super::history::{Conflict, OpFailure, Operation, View};
use super::noticed::ApplicationHost;
use super::watched::WatcherEvent;

/// A system that can be tested, before it is started.
#[async_trait]
pub trait System: Send + Sync {
    /// Returns the name in `--systems`.
    fn name(&self) -> &str;

    /// Returns the guarantees that the system is held to.
    fn guarantees(&self) -> Guarantees;

    /// Returns the features that the workload may use.
    fn capabilities(&self) -> Capabilities;

    /// Returns the time limits and the load, if the defaults do not suit the system.
    fn pace(&self) -> Pace {
        Pace::default()
    }

    /// Returns the faults that suit the system better than `halves`, if the user chooses none.
    fn default_faults(&self) -> Option<FaultChoice> {
        None
    }

    /// Returns why an action is impossible, if that is known before the start. `has_namespaces`
    /// says whether the nodes will run in network namespaces. [`Running::cannot`] makes the final
    /// decision.
    fn rules_out(&self, _action: ActionName, _has_namespaces: bool) -> Option<String> {
        None
    }

    /// Returns the missing dependency, if any, with a command that installs it. The system is then
    /// skipped.
    fn missing(&self) -> Option<String> {
        None
    }

    /// Starts nodes with the ids 1, 2, … and waits until they serve.
    async fn start(&self, nodes: usize, seed: u64) -> anyhow::Result<Box<dyn Running>>;

    /// Starts the nodes so that `leader` leads first, if the system allows that choice.
    async fn start_led_by(
        &self,
        _leader: NodeId,
        nodes: usize,
        seed: u64,
    ) -> anyhow::Result<Box<dyn Running>> {
        self.start(nodes, seed).await
    }
}

/// A running system under test. Dropping it stops everything that it started.
#[async_trait]
pub trait Running: Send + Sync {
    /// Returns the ids of all nodes, including those that are down.
    fn nodes(&self) -> Vec<NodeId>;

    /// Returns a new client that sends its requests to this node.
    fn client(&self, node: NodeId) -> Box<dyn SystemClient>;

    /// Runs applications with the system's own client library until `end`, if it has any.
    async fn run_applications(&self, _host: Arc<dyn ApplicationHost>, _end: Instant) {}

    /// Shuts the system down cleanly.
    async fn stop(self: Box<Self>) -> anyhow::Result<()>;

    // Observing the cluster.

    /// Returns the leader as most nodes see it now, if there is one. Only for systems with
    /// [`Capabilities::leader`].
    async fn leader(&self) -> Option<NodeId> {
        None
    }

    /// Returns the local state of a node. Only for systems with [`Capabilities::views`].
    async fn view(&self, node: NodeId, deadline: Instant) -> anyhow::Result<View>;

    /// Returns the conflict records of a node, or `None` if the system does not record conflicts.
    async fn conflicts(
        &self,
        node: NodeId,
        deadline: Instant,
    ) -> anyhow::Result<Option<Vec<Conflict>>>;

    /// Opens a watch at a node. It resumes at `after`, or otherwise starts with the current state.
    /// With a prefix, it reports only matching names and groups.
    async fn watch(
        &self,
        _node: NodeId,
        _after: Option<&str>,
        _prefix: Option<&str>,
        _deadline: Instant,
    ) -> anyhow::Result<Box<dyn Watcher>> {
        anyhow::bail!("the system does not support watches")
    }

    /// Returns named details for the report, such as the program, its version and unusual settings.
    /// This is called at the end of a run, even of one that has failed.
    async fn facts(&self) -> Vec<Fact> {
        Vec::new()
    }

    /// Waits until a program crashes or violates its protocol. The run then ends unfinished, with
    /// the returned error as the reason.
    async fn breakdown(&self) -> anyhow::Error {
        std::future::pending().await
    }

    /// Describes the responses since the last call that did not match their requests, and that no
    /// client saw because they arrived after the timeout.
    fn take_late_mismatches(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns the latency of a request that a node's adapter handles without its server. Returns
    /// `None` if the node has no adapter, or if the request fails.
    async fn echo(&self, _node: NodeId) -> Option<Duration> {
        None
    }

    // Preparing a fault.

    /// Returns why an action is impossible here and what would help. The fault is skipped then.
    fn cannot(&self, action: ActionName) -> Option<String> {
        unsupported_by_default(action)
    }

    /// Returns the node whose server handles the requests of this node. That is another node only
    /// in a system with fewer servers than nodes.
    fn server_of(&self, node: NodeId) -> NodeId {
        node
    }

    // Faults of the network.

    /// Breaks exactly these links and repairs all others, on all nodes that are not stopped.
    async fn set_links(&self, links: &BrokenLinks) -> anyhow::Result<()>;

    /// Returns the peers that a node currently reaches, or an error if the node itself does not
    /// respond.
    async fn reached(&self, node: NodeId, deadline: Instant) -> anyhow::Result<Reach>;

    // Faults of processes and their clocks.

    /// Returns whether a node's process exists and is not paused.
    fn runs(&self, _node: NodeId) -> bool {
        true
    }

    /// Kills a node with SIGKILL.
    async fn kill(&self, node: NodeId) -> anyhow::Result<()>;

    /// Stops a node with SIGTERM, and waits until it has exited.
    async fn terminate(&self, _node: NodeId) -> anyhow::Result<()> {
        anyhow::bail!(NOT_DONE)
    }

    /// Restarts a killed node with its old disk and addresses, and waits until it is ready. The
    /// error is a [`StartFailure`] if the node exits instead. The caller gives up soon after
    /// `limit`, so a system needs to observe it only to explain why the node is not ready.
    async fn restart(&self, node: NodeId, limit: Duration) -> anyhow::Result<()>;

    /// Pauses a node with SIGSTOP.
    async fn pause(&self, node: NodeId) -> anyhow::Result<()>;

    /// Resumes a node with SIGCONT.
    async fn resume(&self, node: NodeId) -> anyhow::Result<()>;

    /// Sets the difference between a node's wall clock and the machine's.
    async fn skew(&self, _node: NodeId, _offset_ms: i64) -> anyhow::Result<()> {
        anyhow::bail!(NOT_DONE)
    }

    // Changes of leadership and membership.

    /// Transfers leadership to a node, and waits until it is the leader.
    async fn transfer(&self, _to: NodeId) -> anyhow::Result<()> {
        anyhow::bail!(NOT_DONE)
    }

    /// Permanently removes a killed node from the cluster.
    async fn remove(&self, _node: NodeId) -> anyhow::Result<()> {
        anyhow::bail!(NOT_DONE)
    }

    /// Replaces a killed node with a new member that has the same addresses and an empty disk, and
    /// waits until it is ready. Removes the old member first if necessary.
    async fn replace(&self, _node: NodeId) -> anyhow::Result<()> {
        anyhow::bail!(NOT_DONE)
    }

    // Faults of disks.

    /// Brings nodes to the instant at which a power failure does the most damage, and blocks their
    /// syncs there until [`fail_power`](Self::fail_power). Returns how many nodes have got there.
    async fn block_syncs(&self, _nodes: &[NodeId]) -> anyhow::Result<usize> {
        Ok(0)
    }

    /// Removes all unsynced data from the disk of a killed node.
    async fn fail_power(&self, _node: NodeId) -> anyhow::Result<()> {
        anyhow::bail!(NOT_DONE)
    }

    /// Fills a node's disk.
    async fn fill_disk(&self, _node: NodeId) -> anyhow::Result<()> {
        anyhow::bail!(NOT_DONE)
    }

    /// Frees the space on a node's disk, and kills the node unless it has exited. Returns its last
    /// message.
    async fn empty_disk(&self, _node: NodeId) -> anyhow::Result<String> {
        anyhow::bail!(NOT_DONE)
    }

    /// Sets or clears the fault that makes a node's disk hang or slow down.
    async fn set_disk(&self, _node: NodeId, _fault: quorate_api::DiskFault) -> anyhow::Result<()> {
        anyhow::bail!(NOT_DONE)
    }

    /// Corrupts a file of a killed node, chosen by the seed. Then restarts the node, and waits
    /// until it is ready or exits.
    async fn corrupt(&self, _node: NodeId, _seed: u64) -> anyhow::Result<CorruptionOutcome> {
        anyhow::bail!(NOT_DONE)
    }

    /// Brings back a node that does not run on its corrupted files, as an operator would. The error
    /// is a [`StartFailure`] if the referee has no safe way to do that.
    async fn repair(&self, node: NodeId) -> anyhow::Result<()> {
        self.replace(node).await
    }
}

/// The error message for an action that a system does not implement.
pub const NOT_DONE: &str = "the referee does not support this fault for this system";

/// Returns why an action is impossible in a system that implements only the required methods of
/// [`Running`], or `None` if those methods are enough.
pub fn unsupported_by_default(action: ActionName) -> Option<String> {
    match action {
        ActionName::Partition
        | ActionName::DropResponses
        | ActionName::Kill
        | ActionName::Pause => None,
        _ => Some(format!("{NOT_DONE}: {action}")),
    }
}

/// The peers that responded to a node's probes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reach {
    /// Peers that responded over all of the node's connections.
    pub fully: BTreeSet<NodeId>,
    /// Peers that responded over only some connections. Their links are neither blocked nor
    /// healthy.
    pub partly: BTreeSet<NodeId>,
    /// Peers that received a probe, whether or not a response came back. `None` if this is unknown.
    pub heard_by: Option<BTreeSet<NodeId>>,
}

/// The error of a node that exits when it is restarted, with its last message. Unlike other errors,
/// it is the fault of the system under test, and so leads to a verdict.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct StartFailure(pub String);

/// The reaction of a node to corrupted files. The text describes the damage and the reaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CorruptionOutcome {
    /// The node exited.
    Rejected(String),
    /// The node serves requests.
    Runs(String),
}

/// A client of one node. It performs one operation at a time, and never retries or follows a
/// redirect.
#[async_trait]
pub trait SystemClient: Send {
    /// Sends one request, and waits for its response until the deadline.
    async fn call(&mut self, operation: &Operation, deadline: Instant) -> Completion;
}

/// The result of one operation.
#[derive(Clone, Debug, PartialEq)]
pub enum Completion {
    /// The operation has a definite result, which is filled in. That includes "name taken".
    Ok(Operation),
    /// The operation has no effect, now or later. This includes reads without a response.
    Fail(OpFailure),
    /// The outcome is unknown.
    Info(OpFailure),
}

impl Completion {
    /// Returns the completion of an operation that may have reached its node.
    pub fn unknown(operation: &Operation, failure: OpFailure) -> Self {
        if operation.is_read() { Self::Fail(failure) } else { Self::Info(failure) }
    }
}

/// Stream of changes from one node.
#[async_trait]
pub trait Watcher: Send {
    /// Returns the next event, and the position from which a stream at any node can continue after
    /// it, if the position has changed. The last event is [`WatcherEvent::Ended`].
    ///
    /// This method is cancel-safe.
    async fn next(&mut self) -> (WatcherEvent, Option<String>);
}

/// The guarantees that a system claims. Other guarantees are checked too, but only these affect the
/// verdict.
///
/// A *grant* is one registration of a name, or one membership of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Guarantees {
    /// Both reads and writes are linearizable.
    pub linearizable: bool,
    /// Writes are linearizable, so a name never has two owners, but reads may be stale. A
    /// linearizable system sets this too.
    pub one_order: bool,
    /// A node never returns an older state than before, even after a restart. Fencing tokens are
    /// revisions.
    pub monotonic_reads: bool,
    /// Without consensus, a change is acknowledged only when a majority of the nodes has it.
    pub quorum_writes: bool,
    /// A connected majority of the nodes makes progress.
    pub majority: bool,
    /// Limits `majority`: one node serves, and the others may reject requests instead of forwarding
    /// them.
    #[serde(default)]
    pub leader_only: bool,
    /// Every running node serves all requests, even during a partition.
    pub available: bool,
    /// All nodes converge after a partition heals.
    pub converges: bool,
    /// A grant that loses a conflict leaves exactly one conflict record.
    pub records: bool,
    /// Without consensus, a free name is granted twice only near a fault, or if a response admits
    /// that the name was not reserved.
    #[serde(default)]
    pub reserves: bool,
    /// A lease's grants last for at least its TTL after the last acknowledged keep-alive was sent.
    pub lease_lives: bool,
    /// A lease's grants expire at most one second after that, as far as faults allow.
    pub lease_ends: bool,
}

impl Guarantees {
    /// No guarantee at all.
    pub const NONE: Self = Self {
        linearizable: false,
        one_order: false,
        monotonic_reads: false,
        quorum_writes: false,
        majority: false,
        leader_only: false,
        available: false,
        converges: false,
        records: false,
        reserves: false,
        lease_lives: false,
        lease_ends: false,
    };
    /// A majority agrees on a total order of writes. Reads may be stale.
    pub const CONSENSUS: Self =
        Self { one_order: true, majority: true, converges: true, ..Self::NONE };
    /// Consensus with linearizable reads.
    pub const LINEARIZABLE: Self = Self { linearizable: true, ..Self::CONSENSUS };

    /// Returns true if the system claims only eventual consistency. A node may then acknowledge a
    /// write before it shows the write itself, for example because it applies writes in batches.
    pub fn is_only_eventual(self) -> bool {
        self.converges && !self.one_order && !self.records && !self.quorum_writes
    }
}

/// The features that a system supports. Unsupported operations are omitted from its workload, and
/// the report shows them as blank rather than as zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capabilities {
    /// Register, unregister and whereis.
    pub names: bool,
    /// Join and members.
    pub groups: bool,
    /// Leave. Without it, each join is of a new member.
    pub leaves: bool,
    /// Read, write and cas, instead of names and groups.
    #[serde(default)]
    pub registers: bool,
    /// The local state of a node can be read, with [`Running::view`].
    pub views: bool,
    /// A node drops the entries of a node that it has lost contact to, as in Erlang.
    pub ephemeral: bool,
    /// Grants have fencing tokens, by which they can be deleted and renewed. The fencing tokens of
    /// a name increase from grant to grant.
    pub tokens: bool,
    /// Leases can be created, kept alive and revoked, and names and members can be attached to
    /// them. Clients choose the lease ids.
    pub leases: bool,
    /// Changes can be streamed, with [`Running::watch`].
    pub watch: bool,
    /// Conflicts are recorded. [`Running::conflicts`] and the results of keep-alives report them.
    pub conflicts: bool,
    /// A healthy cluster has one leader, at which faults are aimed. [`Running::leader`] returns it.
    pub leader: bool,
}

impl Capabilities {
    /// Nothing but views, as a base for the sets below.
    const VIEWS: Self = Self {
        names: false,
        groups: false,
        leaves: false,
        registers: false,
        views: true,
        ephemeral: false,
        tokens: false,
        leases: false,
        watch: false,
        conflicts: false,
        leader: false,
    };
    /// Names without fencing tokens, and views.
    pub const NAMES: Self = Self { names: true, ..Self::VIEWS };
    /// Groups that members can join and leave, and views.
    pub const GROUPS: Self = Self { groups: true, leaves: true, ..Self::VIEWS };
    /// All features of a registry, which excludes `registers` and `ephemeral`.
    pub const ALL: Self = Self {
        names: true,
        tokens: true,
        leases: true,
        watch: true,
        conflicts: true,
        leader: true,
        ..Self::GROUPS
    };
    /// Only registers, as in a key-value store.
    pub const REGISTERS: Self = Self { registers: true, views: false, ..Self::VIEWS };

    /// Returns true if the system has names or groups.
    pub fn has_entries(self) -> bool {
        self.names || self.groups
    }
}

/// Timeouts and load for a system that the defaults do not suit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pace {
    /// Time allowed for replacing a leader. The default is 2.5 s, or less in a run with short
    /// faults.
    pub election: Option<Duration>,
    /// Time allowed for a change to reach all nodes. The default is 1 s, or 5 s after a partition.
    pub convergence: Option<Duration>,
    /// Timeout of an operation. The default comes from the run's settings.
    pub timeout: Option<Duration>,
    /// Operations per second, unless the user chooses a rate.
    pub rate: Option<u32>,
    /// Clients per node that send random requests. The default comes from the run's settings.
    pub clients_per_node: Option<usize>,
}

impl Pace {
    /// Returns a pace that suits both systems: the longer time limits, the lower rate, and the
    /// larger number of clients. A value that is set takes precedence over a default.
    pub fn slower(self, other: Self) -> Self {
        Self {
            election: self.election.max(other.election),
            convergence: self.convergence.max(other.convergence),
            timeout: self.timeout.max(other.timeout),
            // `Option::min` would prefer `None` to a rate that is set.
            rate: [self.rate, other.rate].into_iter().flatten().min(),
            clients_per_node: self.clients_per_node.max(other.clients_per_node),
        }
    }

    /// Returns how long faults should last: one election, plus three seconds in which the majority
    /// has to make progress. Returns 0 if the default duration is enough.
    pub fn fault_ms(self) -> u64 {
        const PROGRESS_MS: u64 = 3_000;

        match self.election {
            Some(election) => election.as_millis() as u64 + PROGRESS_MS,
            None => 0,
        }
    }
}
