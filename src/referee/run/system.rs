//! Interface to a system under test: how to call it, and how to cause faults in it.

use std::collections::BTreeSet;
use std::time::Duration;

use async_trait::async_trait;
use quorate_api::NodeId;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::faults::actions::ActionName;
use super::faults::active::BrokenLinks;
use super::faults::kinds::FaultChoice;
use super::history::{Conflict, Operation, View};
use super::watched::WatcherEvent;

/// Peers that answered a node's probes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reach {
    /// Peers that answered over all connections of the node.
    pub fully: BTreeSet<NodeId>,
    /// Peers that answered over some connections only. Their links are neither cut nor healthy.
    pub partly: BTreeSet<NodeId>,
    /// Peers that the node reached, whether or not an answer came back. None: unknown.
    pub heard_by: Option<BTreeSet<NodeId>>,
}

/// Result of one call.
#[derive(Clone, Debug, PartialEq)]
pub enum Completion {
    /// The call took effect or was definitely refused. Its result is filled in.
    Ok(Operation),
    /// The call certainly has no effect, now or later. Unanswered reads are among these.
    ///
    /// If no answer came, the error says "timed out" or "connection lost". The report counts every
    /// other failure as refused.
    Fail(String),
    /// The outcome is unknown.
    Info(String),
}

/// Client that is bound to one node. It makes one call at a time, and never retries or follows a
/// redirect.
#[async_trait]
pub trait SystemClient: Send {
    async fn call(&mut self, operation: &Operation, deadline: Instant) -> Completion;
}

/// How a node reacted to changed files, with what was changed and what the node said.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CorruptionOutcome {
    /// The node ended.
    Refused(String),
    /// The node answers clients.
    Runs(String),
}

/// Name of the fact with the protocol that a teaching model shows. The summary calls the system so.
pub const MODEL: &str = "teaching model";

/// Returns the name of the fact in which a teaching model says, in a sentence, at which message a
/// partition interrupted this registration.
pub fn interruption_fact(name: &str, owner: &str) -> String {
    format!("registration of {name} by {owner}")
}

/// Name of facts about problems that are no broken promise. The terminal shows them too.
pub const WARNING: &str = "the referee warns";

/// Name of facts that say why the run tested too little to be a pass.
pub const DOUBT: &str = "the run is in doubt";

/// Name of the fact with half a sentence on what the system is.
pub const ABOUT: &str = "about";

/// Name of the fact with the number of servers, if the other nodes are only their clients.
pub const SERVERS: &str = "nodes that run a server";

/// Name of the fact whose presence says that servers 1, 2, … are called `n0`, `n1`, ….
pub const MAELSTROM_NAMES: &str = "node names as in Maelstrom";

/// Name of the fact with the time that an adapter adds to each call.
pub const ADAPTER_TIME: &str = "its adapter adds";

/// End of the error with which a teaching model refuses a call on a locked name.
pub const LOCKED: &str = "is locked: this site voted yes and does not know the outcome";

/// Reason for actions that a system does not implement.
pub const NOT_DONE: &str = "the referee cannot do this to it";

/// Promises of a system, on which its verdict depends. Everything is measured on every system.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promises {
    /// All results, also those of reads, are as if one machine took one call at a time.
    pub linearizable: bool,
    /// The results of writes are so, whatever reads show, and a name never has two owners.
    /// Linearizable systems promise this too.
    pub one_order: bool,
    /// A node's own reads never go back, not even after a restart. Tokens are revisions.
    pub monotonic_reads: bool,
    /// Without consensus, a change is acknowledged only when a majority of the nodes has it.
    pub quorum_writes: bool,
    /// Nodes that are a majority and reach each other go on.
    pub majority: bool,
    /// Limits `majority`: one node serves, and the others may reject requests instead of forwarding
    /// them.
    #[serde(default)]
    pub leader_only: bool,
    /// Every node that is up answers all calls, cut off or not.
    pub available: bool,
    /// After a heal all nodes agree.
    pub converges: bool,
    /// A grant that loses a conflict leaves exactly one conflict record.
    pub records: bool,
    /// Grants under a lease last at least for its time to live after the sending of the last
    /// answered keep-alive.
    pub lease_lives: bool,
    /// Grants under a lease end at most a second after that, as far as faults allow.
    pub lease_ends: bool,
}

impl Promises {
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
        lease_lives: false,
        lease_ends: false,
    };
    /// One order of writes that a majority agrees on. Reads may lag behind.
    pub const CONSENSUS: Self =
        Self { one_order: true, majority: true, converges: true, ..Self::NONE };
    /// The same, with linearizable reads.
    pub const LINEARIZABLE: Self = Self { linearizable: true, ..Self::CONSENSUS };

    /// Returns true if the system claims only eventual consistency. A node may then acknowledge a
    /// write before it shows the write itself, for example because it applies writes in batches.
    pub fn is_only_eventual(self) -> bool {
        self.converges && !self.one_order && !self.records && !self.quorum_writes
    }
}

/// Abilities of a system. Calls that it lacks are left out of its workload, and are blank in the
/// report, never zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Abilities {
    /// Register, unregister and whereis.
    pub names: bool,
    /// Join and members.
    pub groups: bool,
    /// Leave. Without it, each join is of a new member.
    pub leaves: bool,
    /// Read, write and cas, instead of names and groups.
    #[serde(default)]
    pub registers: bool,
    /// [`Running::view`].
    pub views: bool,
    /// A node drops the entries of a node that it has lost contact to, as in Erlang.
    pub ephemeral: bool,
    /// Grants have tokens, by which they can be ended and renewed. Tokens of one name rise from
    /// grant to grant.
    pub tokens: bool,
    /// Leases can be created, kept alive and revoked, and names and members can belong to them.
    /// Callers choose their ids.
    pub leases: bool,
    /// [`Running::watch`].
    pub watch: bool,
    /// [`Running::conflicts`], and `lost` in the results of keep-alives.
    pub conflicts: bool,
    /// [`Running::leader`]: one node leads when all is well, and faults are aimed by it.
    pub leader: bool,
}

impl Abilities {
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
    pub const NAMES: Self = Self { names: true, ..Self::VIEWS };
    pub const GROUPS: Self = Self { groups: true, leaves: true, ..Self::VIEWS };
    pub const ALL: Self = Self {
        names: true,
        tokens: true,
        leases: true,
        watch: true,
        conflicts: true,
        leader: true,
        ..Self::GROUPS
    };
    pub const REGISTERS: Self = Self { registers: true, views: false, ..Self::VIEWS };

    /// Returns true if the system has names or groups.
    pub fn has_entries(self) -> bool {
        self.names || self.groups
    }
}

/// Times and load that suit a system, where the usual ones do not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pace {
    /// Time to replace a lost leader. None: 2.5 s, or less in a run whose faults are short.
    pub election: Option<Duration>,
    /// Time in which a change reaches all nodes, also after a heal. None: 1 s, or 5 s then.
    pub convergence: Option<Duration>,
    /// Time that a call may take. None: that of the settings.
    pub timeout: Option<Duration>,
    /// Calls per second, unless the user chooses a rate.
    pub rate: Option<u32>,
    /// Clients on each node that make random requests. None: as in the settings.
    pub clients_per_node: Option<usize>,
}

impl Pace {
    /// Returns the pace that suits both systems.
    pub fn slower(self, other: Self) -> Self {
        Self {
            election: self.election.max(other.election),
            convergence: self.convergence.max(other.convergence),
            timeout: self.timeout.max(other.timeout),
            rate: self.rate.into_iter().chain(other.rate).min(),
            clients_per_node: self.clients_per_node.max(other.clients_per_node),
        }
    }

    /// Returns how long faults should last: for an election, and three seconds in which the large
    /// side is judged. 0: as usual.
    pub fn fault_ms(self) -> u64 {
        self.election.map_or(0, |election| election.as_millis() as u64 + 3_000)
    }
}

/// Stream of changes from one node.
#[async_trait]
pub trait Watcher: Send {
    /// Returns the next event, and the position from which a stream at any node can continue after
    /// it, if the position has changed. The last event is [`WatcherEvent::Ended`].
    ///
    /// The call can be cancelled without loss.
    async fn next(&mut self) -> (WatcherEvent, Option<String>);
}

/// System that can be tested.
#[async_trait]
pub trait System: Send + Sync {
    /// Returns the name in `--systems`.
    fn name(&self) -> &str;
    fn promises(&self) -> Promises;
    fn abilities(&self) -> Abilities;
    fn pace(&self) -> Pace {
        Pace::default()
    }
    /// Returns the faults that suit the system better than `halves`, if the user chooses none.
    fn default_faults(&self) -> Option<FaultChoice> {
        None
    }
    /// Returns why an action is impossible, as far as that is known before the start.
    /// [`Running::cannot`] has the last word.
    fn rules_out(&self, _action: ActionName, _has_namespaces: bool) -> Option<String> {
        None
    }
    /// Returns what this machine lacks to run the system, with a command that helps. The system is
    /// then left out.
    fn missing(&self) -> Option<String> {
        None
    }
    /// Starts nodes with the ids 1, 2, … and waits until they serve.
    async fn start(&self, nodes: usize, seed: u64) -> anyhow::Result<Box<dyn Running>>;
}

/// The error of a node that exits when it is restarted, with its last message. Unlike other errors,
/// it is the fault of the system under test, and so leads to a verdict.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct StartFailure(pub String);

/// System under test. Dropping it ends everything that it started.
#[async_trait]
pub trait Running: Send + Sync {
    fn nodes(&self) -> Vec<NodeId>;
    fn client(&self, node: NodeId) -> Box<dyn SystemClient>;
    /// Returns facts for the report with their names: program, version and unusual settings. It is
    /// the last call of a run, and an error is a breakdown.
    async fn facts(&self) -> anyhow::Result<Vec<(String, String)>> {
        Ok(Vec::new())
    }
    /// Waits until the run cannot be judged any more, because a program has crashed or has broken
    /// its protocol. The run then ends with this error, and without a verdict.
    async fn breakdown(&self) -> anyhow::Error {
        std::future::pending().await
    }
    /// Returns the leader as most nodes see it now, if there is one. Only for systems with
    /// [`Abilities::leader`].
    async fn leader(&self) -> Option<NodeId> {
        None
    }
    /// Returns why an action is impossible here and what would help. The fault is skipped then.
    fn cannot(&self, action: ActionName) -> Option<String> {
        match action {
            ActionName::Cut | ActionName::DropAnswers | ActionName::Kill | ActionName::Pause => {
                None
            }
            _ => Some(format!("{NOT_DONE}: {action}")),
        }
    }
    /// Returns the node whose server handles the requests of this node. That is another node only
    /// in a system with fewer servers than nodes.
    fn server_of(&self, node: NodeId) -> NodeId {
        node
    }
    /// Breaks exactly these links and repairs all others, on all nodes that are not stopped.
    async fn set_links(&self, links: &BrokenLinks) -> anyhow::Result<()>;
    /// Returns the peers that a node reaches now. Error: the node itself did not answer.
    async fn reached(&self, node: NodeId, deadline: Instant) -> anyhow::Result<Reach>;
    /// Returns whether a node's process exists and is not paused.
    fn runs(&self, _node: NodeId) -> bool {
        true
    }
    /// SIGKILL.
    async fn kill(&self, node: NodeId) -> anyhow::Result<()>;
    /// Starts a killed node on its old disk and addresses, and waits until it answers clients.
    /// The error is a [`StartFailure`] if the node exits instead.
    async fn restart(&self, node: NodeId) -> anyhow::Result<()>;
    /// Brings nodes to the instant at which a power failure does the most damage, and blocks their
    /// syncs there until [`cut_power`](Self::cut_power). Returns how many nodes have got there.
    async fn block_syncs(&self, _nodes: &[NodeId]) -> anyhow::Result<usize> {
        Ok(0)
    }
    /// Removes all unsynced data from the disk of a killed node.
    async fn cut_power(&self, _node: NodeId) -> anyhow::Result<()> {
        anyhow::bail!(NOT_DONE)
    }
    /// SIGSTOP.
    async fn pause(&self, node: NodeId) -> anyhow::Result<()>;
    /// SIGCONT.
    async fn resume(&self, node: NodeId) -> anyhow::Result<()>;
    /// Makes a node the leader, and returns when it leads.
    async fn transfer(&self, _to: NodeId) -> anyhow::Result<()> {
        anyhow::bail!(NOT_DONE)
    }
    /// Sets the difference between a node's wall clock and the machine's.
    async fn skew(&self, _node: NodeId, _offset_ms: i64) -> anyhow::Result<()> {
        anyhow::bail!(NOT_DONE)
    }
    /// Removes a killed node from the cluster for good.
    async fn remove(&self, _node: NodeId) -> anyhow::Result<()> {
        anyhow::bail!(NOT_DONE)
    }
    /// Replaces a killed node by a new member with the same addresses and an empty disk, and waits
    /// until it answers clients. Removes the old member first if that has not been done.
    async fn replace(&self, _node: NodeId) -> anyhow::Result<()> {
        anyhow::bail!(NOT_DONE)
    }
    /// Fills a node's disk.
    async fn fill_disk(&self, _node: NodeId) -> anyhow::Result<()> {
        anyhow::bail!(NOT_DONE)
    }
    /// Makes room on a node's disk and ends the node, unless it has ended by itself. Returns its
    /// last message.
    async fn empty_disk(&self, _node: NodeId) -> anyhow::Result<String> {
        anyhow::bail!(NOT_DONE)
    }
    /// Makes a node's disk hang or slow, or ends that.
    async fn set_disk(&self, _node: NodeId, _fault: quorate_api::DiskFault) -> anyhow::Result<()> {
        anyhow::bail!(NOT_DONE)
    }
    /// Changes files of a killed node as the seed says, starts the node, and waits until it answers
    /// clients or ends.
    async fn corrupt(&self, _node: NodeId, _seed: u64) -> anyhow::Result<CorruptionOutcome> {
        anyhow::bail!(NOT_DONE)
    }
    /// Brings back a node that does not run on its corrupted files, as an operator would. The error
    /// is a [`StartFailure`] if the referee has no safe way to do that.
    async fn repair(&self, node: NodeId) -> anyhow::Result<()> {
        self.replace(node).await
    }
    /// Returns the state that a node shows, whatever others know. Only for systems with
    /// [`Abilities::views`].
    async fn view(&self, node: NodeId, deadline: Instant) -> anyhow::Result<View>;
    /// Returns the conflict records of a node. None: the system has no such records.
    async fn conflicts(
        &self,
        node: NodeId,
        deadline: Instant,
    ) -> anyhow::Result<Option<Vec<Conflict>>>;
    /// Watches a node, after the position of an earlier stream or with the state. With a prefix,
    /// only names and groups that begin with it are reported.
    async fn watch(
        &self,
        _node: NodeId,
        _after: Option<&str>,
        _prefix: Option<&str>,
        _deadline: Instant,
    ) -> anyhow::Result<Box<dyn Watcher>> {
        anyhow::bail!("it cannot be watched")
    }
    /// Ends the system in good order.
    async fn stop(self: Box<Self>) -> anyhow::Result<()>;
}
