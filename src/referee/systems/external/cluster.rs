//! A running external system: starts its nodes, and applies the referee's faults to them.
//!
//! The referee cannot look inside another system, so every fault works from outside: signals for
//! the processes, network namespaces for the links, libfaketime for the wall clock, and a disk
//! image for each data directory. If a fault would have no effect on this system, the cluster
//! reports the fault as impossible, so that the run does not claim to have tested it.
//!
//! A program that exits by itself or breaks the adapter protocol causes a *breakdown*, which ends
//! the run early. After a disk fault, however, a server may exit to protect its data.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use async_trait::async_trait;
use futures_util::future::{join_all, try_join_all};
use quorate_api::NodeId;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::file::SystemFile;
use super::layout::ClusterLayout;
use super::node::{ExternalNode, NodeStart};
use super::storage::NodeStorage;
use crate::shared::facts::{Fact, FactKind};
use crate::shared::faults::actions::ActionName;
use crate::shared::faults::active::BrokenLinks;
use crate::shared::history::{Conflict, View};
use crate::shared::system::{
    CorruptionOutcome, NOT_DONE, Reach, Running, StartFailure, SystemClient,
};
use crate::systems::clock;
use crate::systems::damage::has_no_data;
use crate::systems::disk::{self, NodeDisk};
use crate::systems::environment::TestEnvironment;
use crate::systems::network::{self, Network};
use crate::systems::program::Program;
use crate::systems::spawner::ChildSpawner;

const NO_NAMESPACES: &str = "needs --net netns: only the kernel can partition this system, or \
     slow its links";
const FAKETIME_ADVICE: &str = "With --faults skew, the servers run with libfaketime, which breaks \
    some programs. See \"Disks and clocks\" in docs/guides/your-system.md";
/// Timeout for starting a cluster. A JVM or an adapter starts slowly on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// A server that is not ready after this time has rejected its corrupted files.
const CORRUPTED_START_TIMEOUT: Duration = Duration::from_secs(25);
const POLL_PERIOD: Duration = Duration::from_millis(50);

/// The nodes of one run. Dropping the cluster stops their programs, and removes their data.
pub struct ExternalCluster {
    file: SystemFile,
    /// The directory in which the commands run.
    home: PathBuf,
    environment: TestEnvironment,
    nodes: BTreeMap<NodeId, ExternalNode>,
    spawner: ChildSpawner,
    /// True once any disk fault has begun. Until then, a server that exits indicates a mistake in
    /// the file. Afterwards, an exit is part of the result. This applies to all servers for the
    /// rest of the run, because damage can be replicated, or be noticed late.
    has_had_disk_fault: AtomicBool,
    /// The first server on which clock skew would have no effect.
    ignores_clock: OnceLock<NodeId>,
}

impl ExternalCluster {
    /// Starts a cluster, and waits until it is ready for the workload.
    pub async fn start(
        file: &SystemFile,
        home: PathBuf,
        environment: &TestEnvironment,
        node_count: usize,
    ) -> anyhow::Result<Self> {
        let nodes = ClusterLayout::new(file, environment, node_count)?.create_nodes()?;
        let cluster = Self {
            file: file.clone(),
            home,
            environment: environment.clone(),
            nodes,
            spawner: ChildSpawner::new()?,
            has_had_disk_fault: AtomicBool::new(false),
            ignores_clock: OnceLock::new(),
        };

        // If a program crashes, report the crash instead of waiting for a timeout.
        tokio::select! {
            started = cluster.start_nodes() => started.map_err(|error| cluster.add_advice(error))?,
            error = cluster.breakdown() => return Err(error),
        }
        Ok(cluster)
    }

    async fn start_nodes(&self) -> anyhow::Result<()> {
        // An earlier run in the same namespaces may have left links broken.
        if let Ok(network) = self.network() {
            network.set(&BrokenLinks::default()).await?;
        }

        // The nodes start concurrently, because a server may need its peers to become ready.
        let starts =
            self.nodes.values().map(|node| self.start_node(node, NodeStart::First, START_TIMEOUT));
        try_join_all(starts).await?;

        // All adapters run the same command, so trying one of them is enough.
        let first = &self.nodes[&1];
        first.echo_time().await?;
        first.try_all_operations().await?;
        if self.file.capabilities().leader && !self.file.has_one_server() {
            first.try_leader_request().await?;
        }

        // The commands may have initialised the servers without a sync, and that setup is not under
        // test.
        for node in self.servers() {
            node.storage.with_disk(NodeDisk::sync)?;
        }

        for node in self.servers() {
            if node.ignores_clock().await? {
                self.ignores_clock.get_or_init(|| node.id);
                break;
            }
        }
        Ok(())
    }

    /// Starts the programs of a node, and waits until the node is ready.
    async fn start_node(
        &self,
        node: &ExternalNode,
        start: NodeStart,
        timeout: Duration,
    ) -> anyhow::Result<()> {
        let prepare = |command: &mut Command| {
            command.current_dir(&self.home);
            if let Ok(network) = self.network() {
                network.enter(node.id, command);
            }
        };
        node.start(&self.spawner, prepare)?;

        // Only an exit yields a `StartFailure`, which counts against the server. A timeout may be
        // due to a slow machine. Before the first disk fault, an exit is a breakdown instead.
        let all_nodes = self.nodes();
        let may_exit = self.has_had_disk_fault.load(Ordering::SeqCst);
        tokio::select! {
            ready = node.wait_until_ready(&all_nodes, start, timeout) => ready,
            exit = node.wait_for_exit(), if may_exit => Err(exit.into()),
        }
    }

    /// Restarts a node whose files were corrupted. Its server may reject them by exiting, or by
    /// never becoming ready.
    async fn restart_corrupted(&self, node: NodeId) -> Result<(), StartFailure> {
        let Err(error) = self.restart(node, CORRUPTED_START_TIMEOUT).await else { return Ok(()) };
        if let Ok(exit) = error.downcast::<StartFailure>() {
            return Err(exit);
        }

        let seconds = CORRUPTED_START_TIMEOUT.as_secs();
        Err(StartFailure(format!("it was not ready within {seconds} s")))
    }

    /// Returns the network namespaces, or an error if the run has none.
    fn network(&self) -> anyhow::Result<&Network> {
        self.environment.network.as_deref().context(NO_NAMESPACES)
    }

    fn running_nodes(&self) -> Vec<&ExternalNode> {
        self.nodes.values().filter(|node| self.runs(node.id)).collect()
    }

    /// Returns the nodes that have a server, and not only an adapter.
    fn servers(&self) -> impl Iterator<Item = &ExternalNode> {
        self.nodes.values().filter(|node| node.server.is_some())
    }

    /// Returns an error if there is a breakdown.
    fn check_programs(&self) -> anyhow::Result<()> {
        for node in self.nodes.values() {
            if let Some(server) = &node.server
                && let Err(error) = server.check()
                && !self.has_had_disk_fault.load(Ordering::SeqCst)
            {
                return Err(self.add_advice(error));
            }
            node.adapter.check()?;
        }
        Ok(())
    }

    /// Adds a possible cause to the failure of a server.
    fn add_advice(&self, reason: anyhow::Error) -> anyhow::Error {
        if self.environment.clock_library.is_some() {
            anyhow!("{reason:#}\n{FAKETIME_ADVICE}")
        } else {
            reason
        }
    }

    /// Allows servers to exit from now on, and returns the storage that the fault hits.
    fn begin_disk_fault(&self, node: NodeId) -> &NodeStorage {
        self.has_had_disk_fault.store(true, Ordering::SeqCst);
        &self.nodes[&node].storage
    }

    /// Merges the facts of all adapters. Numbers are summed, and for texts the first value wins.
    async fn adapter_facts(&self) -> BTreeMap<String, Value> {
        let mut merged = BTreeMap::<String, Value>::new();
        for node in self.running_nodes() {
            for (name, value) in node.facts().await {
                let Some(known) = merged.get_mut(&name) else {
                    merged.insert(name, value);
                    continue;
                };
                if let (Some(sum), Some(addend)) = (known.as_u64(), value.as_u64()) {
                    *known = sum.saturating_add(addend).into();
                }
            }
        }
        merged
    }

    /// Returns why the servers would not notice a fault, so that the run must not claim it.
    fn ineffective_reason(&self, action: ActionName) -> Option<String> {
        match action {
            ActionName::Skew => {
                let node = self.ignores_clock.get()?;
                Some(format!(
                    "server {node} does not read the time through libfaketime; Go and static \
                     programs never do"
                ))
            }
            ActionName::PowerFailure | ActionName::FillDisk | ActionName::Corrupt => {
                let node = self.servers().find(|node| has_no_data(&node.storage.data_dir))?;
                Some(format!("server {} has stored nothing in {{data}}", node.id))
            }
            _ => None,
        }
    }
}

#[async_trait]
impl Running for ExternalCluster {
    fn nodes(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    fn client(&self, node: NodeId) -> Box<dyn SystemClient> {
        Box::new(self.nodes[&node].client())
    }

    async fn breakdown(&self) -> anyhow::Error {
        loop {
            if let Err(error) = self.check_programs() {
                return error;
            }
            sleep(POLL_PERIOD).await;
        }
    }

    async fn echo(&self, node: NodeId) -> Option<Duration> {
        self.nodes[&node].echo_time().await.ok()
    }

    async fn facts(&self) -> Vec<Fact> {
        let mut facts = Vec::new();
        if let Some(about) = &self.file.about {
            facts.push(Fact::of(FactKind::About, about.clone()));
        }
        let server_count = self.servers().count();
        if server_count < self.nodes.len() {
            facts.push(Fact::of(FactKind::Servers, server_count.to_string()));
        }

        for (name, value) in self.adapter_facts().await {
            // A string is shown without its quotes.
            let text = match value {
                Value::String(text) => text,
                other => other.to_string(),
            };
            facts.push(Fact::new(name, text));
        }

        for node in self.servers() {
            if let Some(message) = node.exit_message() {
                let warning = format!("server {} is down, because {message}", node.id);
                facts.push(Fact::of(FactKind::Warning, warning));
            }
        }
        facts
    }

    /// Returns the leader if exactly one server claims to be it. A deposed leader keeps claiming
    /// leadership until it times out.
    async fn leader(&self) -> Option<NodeId> {
        let mut servers = self.running_nodes();
        servers.retain(|node| node.server.is_some());

        // A single server takes the place of a leader, and need not be asked.
        if self.file.has_one_server() {
            return servers.first().map(|server| server.id);
        }

        let responses = join_all(servers.iter().map(|server| server.leads())).await;
        let mut claimants = Vec::new();
        for (server, response) in servers.iter().zip(responses) {
            if let Ok(true) = response {
                claimants.push(server.id);
            }
        }
        if let [leader] = claimants[..] { Some(leader) } else { None }
    }

    fn cannot(&self, action: ActionName) -> Option<String> {
        let has_namespaces = self.network().is_ok();
        if let Some(reason) = unsupported_reason(action, has_namespaces) {
            return Some(reason);
        }
        if let Some(reason) = self.environment.lacks(action) {
            return Some(reason);
        }
        self.ineffective_reason(action)
    }

    fn server_of(&self, node: NodeId) -> NodeId {
        self.file.server_of(node)
    }

    async fn set_links(&self, links: &BrokenLinks) -> anyhow::Result<()> {
        self.network()?.set(links).await
    }

    async fn reached(&self, node: NodeId, deadline: Instant) -> anyhow::Result<Reach> {
        self.network()?.reached(node, deadline).await
    }

    fn runs(&self, node: NodeId) -> bool {
        self.nodes[&node].programs().all(|program| program.process().is_running())
    }

    async fn kill(&self, node: NodeId) -> anyhow::Result<()> {
        self.nodes[&node].programs().try_for_each(Program::kill)
    }

    async fn terminate(&self, node: NodeId) -> anyhow::Result<()> {
        let node = &self.nodes[&node];
        node.adapter.kill()?;
        match &node.server {
            Some(server) => server.terminate().await,
            None => Ok(()),
        }
    }

    async fn restart(&self, node: NodeId, limit: Duration) -> anyhow::Result<()> {
        self.start_node(&self.nodes[&node], NodeStart::Restart, limit).await
    }

    async fn pause(&self, node: NodeId) -> anyhow::Result<()> {
        self.nodes[&node].live_programs().try_for_each(|program| program.process().pause())
    }

    async fn resume(&self, node: NodeId) -> anyhow::Result<()> {
        self.nodes[&node].live_programs().try_for_each(|program| program.process().resume())
    }

    async fn skew(&self, node: NodeId, offset_ms: i64) -> anyhow::Result<()> {
        let node = &self.nodes[&node];
        let (Some(server), Some(clock)) = (&node.server, &node.clock) else {
            bail!("it has no clock of its own");
        };
        clock.skew(server.process().id()?, offset_ms)
    }

    async fn fail_power(&self, node: NodeId) -> anyhow::Result<()> {
        self.begin_disk_fault(node).with_disk(NodeDisk::fail_power)
    }

    async fn fill_disk(&self, node: NodeId) -> anyhow::Result<()> {
        self.begin_disk_fault(node).with_disk(NodeDisk::fill)
    }

    async fn empty_disk(&self, node: NodeId) -> anyhow::Result<String> {
        // This must be read first, because a killed server has no exit message.
        let exit_message = self.nodes[&node].exit_message();
        self.kill(node).await?;

        self.nodes[&node].storage.with_disk(|disk| Ok(disk.empty()?))?;
        Ok(exit_message
            .unwrap_or_else(|| "it kept running, and may not have needed more space".to_owned()))
    }

    async fn corrupt(&self, node: NodeId, seed: u64) -> anyhow::Result<CorruptionOutcome> {
        let damage = self.begin_disk_fault(node).damage(seed)?;
        match self.restart_corrupted(node).await {
            Ok(()) => Ok(CorruptionOutcome::Runs(format!("{damage}; it still serves requests"))),
            Err(StartFailure(message)) => {
                Ok(CorruptionOutcome::Rejected(format!("{damage}; {message}")))
            }
        }
    }

    /// Restores the damaged file. The referee cannot replace a member of another system, and a
    /// member that came back with an empty disk would have forgotten its votes.
    async fn repair(&self, node: NodeId) -> anyhow::Result<()> {
        self.kill(node).await?;
        self.nodes[&node].storage.undo_damage()?;
        Ok(self.restart_corrupted(node).await?)
    }

    async fn view(&self, node: NodeId, deadline: Instant) -> anyhow::Result<View> {
        Ok(self.nodes[&node].client().view(node, deadline).await?)
    }

    async fn conflicts(
        &self,
        _node: NodeId,
        _deadline: Instant,
    ) -> anyhow::Result<Option<Vec<Conflict>>> {
        Ok(None)
    }

    async fn stop(self: Box<Self>) -> anyhow::Result<()> {
        // The drop blocks until the processes exit, so it must not run on an async worker thread.
        Ok(tokio::task::spawn_blocking(move || drop(self)).await?)
    }
}

/// Returns why this machine cannot apply a fault action to an external system, or `None` if it can.
pub fn unsupported_reason(action: ActionName, has_namespaces: bool) -> Option<String> {
    match action {
        ActionName::Kill
        | ActionName::Terminate
        | ActionName::Pause
        | ActionName::DropResponses
        | ActionName::Corrupt => None,
        ActionName::PowerFailure | ActionName::FillDisk => disk::missing(),
        ActionName::Skew => match clock::library() {
            Some(_) => None,
            None => Some(clock::MISSING.to_owned()),
        },
        ActionName::Partition | ActionName::Lose | ActionName::Delay => {
            if has_namespaces {
                network::cannot(action)
            } else {
                Some(NO_NAMESPACES.to_owned())
            }
        }
        _ => Some(NOT_DONE.to_owned()),
    }
}
