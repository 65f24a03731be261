//! Nodes that were written for Maelstrom (`jepsen-io/maelstrom`). They communicate only through
//! standard input and output, so network faults do not need root.
//!
//! - [`router`]: the network between the nodes, and its [`trace`] of their messages
//! - [`lin_kv`], [`broadcast`]: the clients for two of Maelstrom's workloads

mod broadcast;
mod lin_kv;
mod router;
mod trace;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::{select_ok, try_join_all};
use quorate_api::NodeId;
use rustix::process::Signal;
use tokio::time::Instant;

use self::broadcast::{BroadcastClient, SentMessages};
use self::lin_kv::KvClient;
use self::router::{LineRouter, node_name};
use self::trace::MessageTrace;
use super::environment::{TestEnvironment, create_dir};
use super::lock;
use super::messages::SETUP_TIMEOUT;
use super::process::{ChildSpawner, shell_word};
use super::program::{Program, first_breakdown};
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
const ELECTION: Duration = Duration::from_secs(9);
/// The same time that Maelstrom waits before its final reads.
const CONVERGENCE: Duration = Duration::from_secs(10);
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The report warns about a node that has printed nothing for this long at the end of a run.
const SILENCE: Duration = Duration::from_secs(5);
/// The placeholder in a command by which a node declares that it can be killed and restarted.
const DATA: &str = "{data}";
const NO_DATA: &str =
    "its command has no {data}, the placeholder for a directory that survives a kill";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MaelstromWorkload {
    LinKv,
    Broadcast,
}

/// The systems `maelstrom:COMMAND` and `maelstrom-broadcast:COMMAND`.
pub struct Maelstrom {
    pub name: String,
    pub workload: MaelstromWorkload,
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
            MaelstromWorkload::LinKv => {
                Pace { election: Some(ELECTION), clients_per_node: Some(LIN_KV_CLIENTS), ..pace }
            }
            MaelstromWorkload::Broadcast => Pace { convergence: Some(CONVERGENCE), ..pace },
        }
    }

    fn default_faults(&self) -> Option<FaultChoice> {
        match self.workload {
            MaelstromWorkload::LinKv => Some(FaultChoice::Stress),
            MaelstromWorkload::Broadcast => {
                let with_kills = FaultKinds(vec![FaultKind::Halves, FaultKind::Kill]);
                self.command.contains(DATA).then_some(FaultChoice::Turns(with_kills))
            }
        }
    }

    fn rules_out(&self, action: ActionName, _has_namespaces: bool) -> Option<String> {
        cannot(&self.command, action)
    }

    async fn start(&self, nodes: usize, _seed: u64) -> anyhow::Result<Box<dyn Running>> {
        create_dir(&self.environment.dir)?;
        let programs = (1..=nodes as NodeId).map(|node| Ok((node, Arc::new(self.program(node)?))));
        let trace = MessageTrace::create(&self.environment.dir);
        let cluster = MaelstromCluster {
            workload: self.workload,
            command: self.command.clone(),
            router: Arc::new(LineRouter::new(programs.collect::<anyhow::Result<_>>()?, trace)),
            sent: Arc::default(),
            spawner: ChildSpawner::new()?,
        };
        let started = tokio::select! {
            started = cluster.start() => started,
            error = cluster.breakdown() => Err(error),
        };
        // The messages are saved after a failure too, because they show why no leader was elected.
        lock(&cluster.router.trace).start_clock();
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
        if self.command.contains(DATA) {
            create_dir(&data)?;
        }
        let command = self.command.replace(DATA, &shell_word(&data.to_string_lossy()));
        let log = self.environment.dir.join(format!("{name}.log"));
        Ok(Program::new(format!("node {name}"), &command, log, Signal::KILL))
    }
}

fn cannot(command: &str, action: ActionName) -> Option<String> {
    match action {
        ActionName::Partition
        | ActionName::Lose
        | ActionName::Delay
        | ActionName::DropResponses
        | ActionName::Pause => None,
        ActionName::Kill => (!command.contains(DATA)).then(|| NO_DATA.to_owned()),
        _ => Some(NOT_DONE.to_owned()),
    }
}

struct MaelstromCluster {
    workload: MaelstromWorkload,
    command: String,
    router: Arc<LineRouter>,
    sent: SentMessages,
    spawner: ChildSpawner,
}

impl MaelstromCluster {
    fn kv_client(&self, node: NodeId) -> KvClient {
        KvClient(self.router.client(node))
    }

    fn broadcast_client(&self, node: NodeId) -> BroadcastClient {
        BroadcastClient { client: self.router.client(node), sent: self.sent.clone() }
    }

    /// Starts the nodes, and waits until they serve.
    async fn start(&self) -> anyhow::Result<()> {
        try_join_all(self.nodes().into_iter().map(|node| self.start_node(node, SETUP_TIMEOUT)))
            .await?;
        self.router.open_links();
        try_join_all(self.nodes().into_iter().map(|node| self.send_topology(node))).await?;
        if self.workload == MaelstromWorkload::LinKv {
            // One node is enough, because followers need not forward requests.
            select_ok(
                self.nodes().into_iter().map(|node| Box::pin(self.wait_until_writable(node))),
            )
            .await?;
        }
        Ok(())
    }

    async fn start_node(&self, node: NodeId, limit: Duration) -> anyhow::Result<()> {
        let router = Arc::downgrade(&self.router);
        let route = move |line| router.upgrade().map_or((), |router| router.route(node, line));
        self.router.nodes[&node].start(&self.spawner, |_| {}, Some(Box::new(route)))?;
        let names = self.nodes().into_iter().map(node_name).collect();
        self.router.setup_client(node).init(names, limit).await
    }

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
        self.kv_client(node).wait_until_writable(Instant::now() + START_TIMEOUT).await.map_err(
            |reason| {
                let advice = "A lin-kv node has to support write, read and cas. For a broadcast \
                    node, use maelstrom-broadcast:COMMAND";
                self.router.nodes[&node]
                    .error(format!("no node acknowledges a write ({reason}). {advice}"))
            },
        )
    }
}

impl Drop for MaelstromCluster {
    fn drop(&mut self) {
        // Aborted tasks hold the programs for a moment longer.
        self.router.nodes.values().for_each(|program| drop(program.kill()));
        let _ = lock(&self.router.trace).flush();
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
        facts.push(match lock(&self.router.trace).flush() {
            Ok(saved) => Fact::new("messages between nodes", saved),
            Err(error) => Fact::of(FactKind::Warning, error),
        });
        for (node, program) in &self.router.nodes {
            let silence = self.router.silence(*node);
            if silence >= SILENCE {
                let error =
                    format!("it has been silent for the last {} s of the run", silence.as_secs());
                facts.push(Fact::of(FactKind::Warning, program.error(error).to_string()));
            }
        }
        facts
    }

    async fn leader(&self) -> Option<NodeId> {
        *lock(&self.router.serving_leader)
    }

    fn cannot(&self, action: ActionName) -> Option<String> {
        cannot(&self.command, action)
    }

    async fn set_links(&self, links: &BrokenLinks) -> anyhow::Result<()> {
        lock(&self.router.links).clone_from(links);
        Ok(())
    }

    async fn reached(&self, node: NodeId, _deadline: Instant) -> anyhow::Result<Reach> {
        Ok(Reach { fully: self.router.reached(node), ..Reach::default() })
    }

    async fn kill(&self, node: NodeId) -> anyhow::Result<()> {
        let program = self.router.nodes[&node].clone();
        // The kill must not hide a crash that has just happened.
        program.check()?;
        self.router.disconnect(node);
        tokio::task::spawn_blocking(move || program.kill()).await?
    }

    async fn restart(&self, node: NodeId, limit: Duration) -> anyhow::Result<()> {
        self.start_node(node, limit).await?;
        self.send_topology(node).await?;
        self.router.reconnect(node);
        Ok(())
    }

    async fn pause(&self, node: NodeId) -> anyhow::Result<()> {
        self.router.nodes[&node].process().pause()
    }

    async fn resume(&self, node: NodeId) -> anyhow::Result<()> {
        self.router.nodes[&node].process().resume()
    }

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
