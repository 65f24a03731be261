//! Tests nodes that were written for Maelstrom (`jepsen-io/maelstrom`), Jepsen's workbench for
//! learning distributed systems.
//!
//! Such a node is a program that reads JSON messages from its standard input, and prints its own to
//! its standard output. The referee starts the user's command once for each node, and carries all
//! messages itself, so network faults do not need root. [`Maelstrom`] describes the system before a
//! run, and [`MaelstromCluster`] is the running system.
//!
//! - [`lin_kv`], [`broadcast`]: the clients for two of Maelstrom's workloads
//! - [`router`]: passes each message to a node, a client or the service
//! - [`network`]: the links between the nodes, and their faults
//! - [`service`]: the key-value store that nodes may use
//! - [`traffic`]: a guess of the leader
//! - [`trace`]: the file of all messages between nodes

mod broadcast;
mod lin_kv;
mod network;
mod router;
mod service;
mod trace;
mod traffic;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::{select_ok, try_join_all};
use quorate_api::NodeId;
use quorate_process::shell_word;
use rustix::process::Signal;
use tokio::time::Instant;

use self::broadcast::{BroadcastClient, SentMessages};
use self::lin_kv::KvClient;
use self::network::node_name;
use self::router::LineRouter;
use self::trace::MessageTrace;
use super::environment::{TestEnvironment, create_dir};
use super::messages::SETUP_TIMEOUT;
use super::program::{OutputLine, Program, first_breakdown};
use super::spawner::ChildSpawner;
use crate::shared::facts::{Fact, FactKind};
use crate::shared::faults::actions::ActionName;
use crate::shared::faults::active::BrokenLinks;
use crate::shared::faults::kinds::{FaultChoice, FaultKind, FaultKinds};
use crate::shared::history::{Conflict, View};
use crate::shared::system::{
    Capabilities, Guarantees, NOT_DONE, Pace, Reach, Running, System, SystemClient,
};

/// Clients on each node for `lin-kv`: enough that some are free while others time out.
const LIN_KV_CLIENTS: usize = 20;
/// Requests per second, except under `stress`. Many nodes log their state with each message.
const RATE: u32 = 20;
/// Long enough for a deposed leader to respond after a short partition has healed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The Raft nodes of Maelstrom's tutorial campaign after 2 to 4 s. This allows for one split vote.
const ELECTION_TIME: Duration = Duration::from_secs(9);
/// The same time that Maelstrom waits before its final reads.
const CONVERGENCE_TIME: Duration = Duration::from_secs(10);
/// The time in which a new `lin-kv` cluster has to acknowledge its first write.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The report warns about a node that has printed nothing for this long at the end of a run.
const SILENCE_WARNING: Duration = Duration::from_secs(5);
/// The placeholder in a command by which a node declares that it can be killed and restarted.
const DATA_PLACEHOLDER: &str = "{data}";
const NO_DATA: &str =
    "its command has no {data}, the placeholder for a directory that survives a kill";

/// The problem that the nodes solve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MaelstromWorkload {
    /// Linearizable registers, usually implemented with Raft.
    LinKv,
    /// A growing set of numbers, which must eventually reach every node.
    Broadcast,
}

/// The systems `maelstrom:COMMAND` and `maelstrom-broadcast:COMMAND`.
pub struct Maelstrom {
    pub name: String,
    pub workload: MaelstromWorkload,
    /// The shell command that runs one node.
    pub command: String,
    pub environment: TestEnvironment,
}

#[async_trait]
impl System for Maelstrom {
    fn name(&self) -> &str {
        &self.name
    }

    fn guarantees(&self) -> Guarantees {
        match self.workload {
            MaelstromWorkload::LinKv => {
                Guarantees { converges: false, leader_only: true, ..Guarantees::LINEARIZABLE }
            }
            MaelstromWorkload::Broadcast => Guarantees { converges: true, ..Guarantees::NONE },
        }
    }

    fn capabilities(&self) -> Capabilities {
        match self.workload {
            MaelstromWorkload::LinKv => Capabilities { leader: true, ..Capabilities::REGISTERS },
            MaelstromWorkload::Broadcast => Capabilities { leaves: false, ..Capabilities::GROUPS },
        }
    }

    fn pace(&self) -> Pace {
        let pace = Pace { rate: Some(RATE), timeout: Some(REQUEST_TIMEOUT), ..Pace::default() };
        match self.workload {
            MaelstromWorkload::LinKv => Pace {
                election: Some(ELECTION_TIME),
                clients_per_node: Some(LIN_KV_CLIENTS),
                ..pace
            },
            MaelstromWorkload::Broadcast => Pace { convergence: Some(CONVERGENCE_TIME), ..pace },
        }
    }

    fn default_faults(&self) -> Option<FaultChoice> {
        match self.workload {
            MaelstromWorkload::LinKv => Some(FaultChoice::Stress),
            MaelstromWorkload::Broadcast if self.command.contains(DATA_PLACEHOLDER) => {
                Some(FaultChoice::Turns(FaultKinds(vec![FaultKind::Halves, FaultKind::Kill])))
            }
            MaelstromWorkload::Broadcast => None,
        }
    }

    fn rules_out(&self, action: ActionName, _has_namespaces: bool) -> Option<String> {
        unsupported_reason(&self.command, action)
    }

    async fn start(&self, node_count: usize, _seed: u64) -> anyhow::Result<Box<dyn Running>> {
        create_dir(&self.environment.dir)?;
        let trace = MessageTrace::create(&self.environment.dir);
        let mut programs = BTreeMap::new();
        for node in 1..=node_count as NodeId {
            programs.insert(node, Arc::new(self.program(node)?));
        }
        let cluster = MaelstromCluster {
            workload: self.workload,
            command: self.command.clone(),
            router: Arc::new(LineRouter::new(programs, trace)),
            sent: Arc::default(),
            spawner: ChildSpawner::new()?,
        };

        // If a node crashes, report the crash instead of waiting for a timeout.
        let started = tokio::select! {
            started = cluster.start() => started,
            error = cluster.breakdown() => Err(error),
        };

        // The messages are saved after a failure too, because they show why no leader was elected.
        // Dropping the cluster then flushes them, and kills the nodes.
        cluster.router.network.trace.lock().start_clock();
        started?;
        Ok(Box::new(cluster))
    }
}

impl Maelstrom {
    /// Returns the program of a node, and creates its data directory if it needs one. The directory
    /// stays after the run, because the saved state helps to explain a violation.
    fn program(&self, node: NodeId) -> anyhow::Result<Program> {
        let name = node_name(node);
        let data = std::path::absolute(self.environment.dir.join(&name))?;
        if self.command.contains(DATA_PLACEHOLDER) {
            create_dir(&data)?;
        }

        let command = self.command.replace(DATA_PLACEHOLDER, &shell_word(&data.to_string_lossy()));
        let log = self.environment.dir.join(format!("{name}.log"));
        Ok(Program::new(format!("node {name}"), &command, log, Signal::KILL))
    }
}

/// Returns why a fault action cannot be applied to the nodes of a command, or `None` if it can.
fn unsupported_reason(command: &str, action: ActionName) -> Option<String> {
    match action {
        ActionName::Partition
        | ActionName::Lose
        | ActionName::Delay
        | ActionName::DropResponses
        | ActionName::Pause => None,
        // A node without a directory would forget its state, and be blamed for the loss.
        ActionName::Kill if !command.contains(DATA_PLACEHOLDER) => Some(NO_DATA.to_owned()),
        ActionName::Kill => None,
        _ => Some(NOT_DONE.to_owned()),
    }
}

/// The running nodes. Dropping the cluster kills them.
struct MaelstromCluster {
    workload: MaelstromWorkload,
    command: String,
    router: Arc<LineRouter>,
    sent: SentMessages,
    spawner: ChildSpawner,
}

impl MaelstromCluster {
    /// Starts the nodes, and waits until they serve requests.
    async fn start(&self) -> anyhow::Result<()> {
        let nodes = self.nodes();

        // As in Maelstrom, `init` must be the first message that a node receives.
        try_join_all(nodes.iter().map(|node| self.start_node(*node, SETUP_TIMEOUT))).await?;
        self.router.network.open_links();

        try_join_all(nodes.iter().map(|node| self.send_topology(*node))).await?;

        // One writable node is enough, because followers need not forward requests.
        if self.workload == MaelstromWorkload::LinKv {
            let writes = nodes.iter().map(|node| Box::pin(self.wait_until_writable(*node)));
            select_ok(writes).await?;
        }
        Ok(())
    }

    /// Starts a node's program, and waits until it has responded to `init`.
    async fn start_node(&self, node: NodeId, timeout: Duration) -> anyhow::Result<()> {
        // The router owns the program, which owns this handler, so a strong reference would leak.
        let router = Arc::downgrade(&self.router);
        let route_line = move |line: OutputLine| {
            if let Some(router) = router.upgrade() {
                router.route(node, line);
            }
        };
        self.router.nodes[&node].start(&self.spawner, |_| {}, Some(Box::new(route_line)))?;

        let names = self.nodes().into_iter().map(node_name).collect();
        self.router.setup_client(node).init(names, timeout).await
    }

    /// Sends a `broadcast` node its neighbours. The `lin-kv` workload has no topology.
    async fn send_topology(&self, node: NodeId) -> anyhow::Result<()> {
        match self.workload {
            MaelstromWorkload::Broadcast => {
                let topology = broadcast::topology(&self.nodes());
                self.router.setup_client(node).require(topology, SETUP_TIMEOUT).await
            }
            MaelstromWorkload::LinKv => Ok(()),
        }
    }

    async fn wait_until_writable(&self, node: NodeId) -> anyhow::Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        let Err(reason) = self.kv_client(node).wait_until_writable(deadline).await else {
            return Ok(());
        };

        let advice = "A lin-kv node has to support write, read and cas. For a broadcast node, use \
            maelstrom-broadcast:COMMAND";
        let program = &self.router.nodes[&node];
        Err(program.error(format!("no node acknowledges a write ({reason}). {advice}")))
    }

    fn kv_client(&self, node: NodeId) -> KvClient {
        KvClient { client: self.router.workload_client(node) }
    }

    fn broadcast_client(&self, node: NodeId) -> BroadcastClient {
        BroadcastClient { client: self.router.workload_client(node), sent: self.sent.clone() }
    }

    /// Returns a warning for each node that has stopped printing, and so has probably hung.
    fn silence_warnings(&self) -> Vec<Fact> {
        let mut warnings = Vec::new();
        for (node, program) in &self.router.nodes {
            let silence = self.router.silence(*node);
            if silence >= SILENCE_WARNING {
                let reason =
                    format!("it has been silent for the last {} s of the run", silence.as_secs());
                warnings.push(Fact::of(FactKind::Warning, program.error(reason).to_string()));
            }
        }
        warnings
    }
}

impl Drop for MaelstromCluster {
    fn drop(&mut self) {
        // Aborted tasks may keep the router alive a little longer, so do not wait for its drop.
        for program in self.router.nodes.values() {
            let _ = program.kill();
        }
        let _ = self.router.network.trace.lock().flush();
    }
}

#[async_trait]
impl Running for MaelstromCluster {
    fn nodes(&self) -> Vec<NodeId> {
        self.router.nodes.keys().copied().collect()
    }

    fn client(&self, node: NodeId) -> Box<dyn SystemClient> {
        match self.workload {
            MaelstromWorkload::LinKv => Box::new(self.kv_client(node)),
            MaelstromWorkload::Broadcast => Box::new(self.broadcast_client(node)),
        }
    }

    async fn breakdown(&self) -> anyhow::Error {
        first_breakdown(self.router.nodes.values().map(Arc::as_ref).collect()).await
    }

    fn take_late_mismatches(&self) -> Vec<String> {
        self.router.requests.take_late_mismatches()
    }

    async fn facts(&self) -> Vec<Fact> {
        let mut facts = vec![
            Fact::new("program", &self.command),
            Fact::of(FactKind::MaelstromNames, "n0 is node 1 in the history and the schedule"),
            Fact::new("its links are cut", "by the referee, which routes all messages"),
        ];

        match self.workload {
            MaelstromWorkload::Broadcast => {
                facts.push(Fact::of(FactKind::About, "a node for Maelstrom's broadcast"))
            }
            MaelstromWorkload::LinKv => facts.extend([
                Fact::of(FactKind::About, "a node for Maelstrom's lin-kv"),
                Fact::new(
                    "leader",
                    "a guess: the node that last exchanged messages with a majority",
                ),
            ]),
        }

        match self.router.network.trace.lock().flush() {
            Ok(saved) => facts.push(Fact::new("messages between nodes", saved)),
            Err(error) => facts.push(Fact::of(FactKind::Warning, error)),
        }

        facts.extend(self.silence_warnings());
        facts
    }

    async fn leader(&self) -> Option<NodeId> {
        *self.router.serving_leader.lock()
    }

    fn cannot(&self, action: ActionName) -> Option<String> {
        unsupported_reason(&self.command, action)
    }

    async fn set_links(&self, links: &BrokenLinks) -> anyhow::Result<()> {
        self.router.network.links.lock().clone_from(links);
        Ok(())
    }

    async fn reached(&self, node: NodeId, _deadline: Instant) -> anyhow::Result<Reach> {
        Ok(Reach { fully: self.router.network.reachable_peers(node), ..Reach::default() })
    }

    async fn kill(&self, node: NodeId) -> anyhow::Result<()> {
        // The kill must not hide a crash that has just happened.
        let program = self.router.nodes[&node].clone();
        program.check()?;

        self.router.network.disconnect(node);
        tokio::task::spawn_blocking(move || program.kill()).await?
    }

    async fn restart(&self, node: NodeId, limit: Duration) -> anyhow::Result<()> {
        self.start_node(node, limit).await?;
        self.send_topology(node).await?;
        self.router.network.reconnect(node);
        Ok(())
    }

    async fn pause(&self, node: NodeId) -> anyhow::Result<()> {
        self.router.nodes[&node].process().pause()
    }

    async fn resume(&self, node: NodeId) -> anyhow::Result<()> {
        self.router.nodes[&node].process().resume()
    }

    /// Returns the messages that a node has. Only the `broadcast` workload has views.
    async fn view(&self, node: NodeId, deadline: Instant) -> anyhow::Result<View> {
        let groups = self.broadcast_client(node).groups(deadline).await?;
        Ok(View { node, names: BTreeMap::new(), groups, leader: None })
    }

    async fn conflicts(
        &self,
        _node: NodeId,
        _deadline: Instant,
    ) -> anyhow::Result<Option<Vec<Conflict>>> {
        Ok(None)
    }

    async fn stop(self: Box<Self>) -> anyhow::Result<()> {
        Ok(())
    }
}
