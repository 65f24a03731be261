//! External systems: real servers that a TOML file describes. The file has a command for the
//! server, a command for its adapter, and the guarantees that the system claims.
//!
//! - [`mod@file`]: the file and its placeholders
//! - [`adapter`]: the requests to an adapter, and their responses
//! - [`node`]: a server with its adapter
//! - [`storage`]: the data directory and the disk of a node
//! - [`built_in`]: the files for etcd, ZooKeeper and the other built-in systems

mod adapter;
pub mod built_in;
mod file;
mod node;
mod storage;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use async_trait::async_trait;
use futures_util::future::{join_all, try_join_all};
use quorate_api::NodeId;
use rustix::process::Signal;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use self::file::{SystemFile, fill};
use self::node::ExternalNode;
use self::storage::NodeStorage;
use super::clock;
use super::disk::{self, NodeDisk};
use super::environment::{TestEnvironment, create_dir};
use super::network::{self, Network};
use super::process::{ChildSpawner, run_tool, shell_word};
use super::program::Program;
use crate::shared::facts::{Fact, FactKind};
use crate::shared::faults::actions::ActionName;
use crate::shared::faults::active::BrokenLinks;
use crate::shared::history::{Conflict, View};
use crate::shared::system::{
    Capabilities, CorruptionOutcome, Guarantees, NOT_DONE, Pace, Reach, Running, StartFailure,
    System, SystemClient,
};

/// The first port of a node that has an address of its own.
const FIRST_PORT: u16 = 7_100;
const NO_NAMESPACES: &str = "needs --net netns: only the kernel can partition this system, or \
     slow its links";
const FAKETIME_ADVICE: &str = "With --faults skew, the servers run with libfaketime, which breaks \
    some programs. See \"Disks and clocks\" in docs/guides/your-system.md";
/// Timeout for starting a cluster. A JVM or an adapter starts slowly on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// A server that is not ready after this time has rejected its corrupted files.
const CORRUPTED_START_TIMEOUT: Duration = Duration::from_secs(25);
const POLL_PERIOD: Duration = Duration::from_millis(50);

#[derive(Clone)]
pub struct ExternalSystem {
    name: String,
    file: SystemFile,
    /// The directory of the file, in which its commands run.
    home: PathBuf,
    /// True if the built-in files have to be unpacked into `home` first.
    is_built_in: bool,
    environment: TestEnvironment,
}

/// The reason why the file that describes a system cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SystemFileError {
    #[error("cannot read {path}: {reason}")]
    Unreadable { path: PathBuf, reason: std::io::Error },
    #[error("{path}: {reason}")]
    Invalid { path: PathBuf, reason: String },
}

impl ExternalSystem {
    /// Reads a user's file. The error names the file and its line.
    pub fn read(
        name: &str,
        path: &Path,
        environment: &TestEnvironment,
    ) -> Result<Self, SystemFileError> {
        let text = fs::read_to_string(path)
            .map_err(|reason| SystemFileError::Unreadable { path: path.to_owned(), reason })?;
        let file = SystemFile::parse(&text)
            .map_err(|reason| SystemFileError::Invalid { path: path.to_owned(), reason })?;
        let home = Path::new(".").join(path).with_file_name("");
        let environment = environment.for_system(name);
        Ok(Self { name: name.to_owned(), file, home, is_built_in: false, environment })
    }

    pub fn built_in(name: &str, environment: &TestEnvironment) -> Option<Self> {
        let (_, text) = built_in::systems().find(|(known, _)| *known == name)?;
        let file = SystemFile::parse(text).expect("a test parses every built-in file");
        let environment = environment.for_system(name);
        Some(Self {
            name: name.to_owned(),
            file,
            home: environment.dir.join("files"),
            is_built_in: true,
            environment,
        })
    }

    fn unpack(&self) -> anyhow::Result<()> {
        if self.is_built_in { built_in::unpack(&self.home) } else { Ok(()) }
    }

    /// Returns the node that runs this node's server. Nodes without a server are assigned
    /// round-robin.
    fn server_of(&self, node: NodeId) -> NodeId {
        self.file.servers.map_or(node, |servers| (node - 1) % servers.get() as NodeId + 1)
    }

    /// Returns the nodes with their commands, not started yet.
    fn create_nodes(&self, count: usize) -> anyhow::Result<BTreeMap<NodeId, ExternalNode>> {
        let Self { file, environment, .. } = self;
        let ids: Vec<NodeId> = (1..=count as NodeId).collect();
        let servers = file.servers.map_or(count, |servers| servers.get());
        // The checks count every node towards a majority, and would accuse a correct system.
        ensure!(
            servers >= count || !file.guarantees().majority,
            "checking \"majority\" needs a server on each of the {count} nodes: use --nodes \
             {servers} or a scenario of that size, or remove it from `promises`"
        );
        let servers = ids
            .get(..servers)
            .with_context(|| format!("it has {servers} servers: use --nodes {servers}"))?;
        let names = file.ports.get_ref();
        let addresses = environment
            .addresses(servers, &(FIRST_PORT..).take(names.len()).collect::<Vec<_>>())?;
        let values_of = |node: NodeId| {
            let at = &addresses[&self.server_of(node)];
            let ports =
                names.iter().zip(at).map(|(name, at)| (name.as_str(), at.port().to_string()));
            ports
                .chain([("node", node.to_string()), ("address", at[0].ip().to_string())])
                .collect::<BTreeMap<_, _>>()
        };
        let peers = servers
            .iter()
            .map(|node| fill(&file.peer(), &values_of(*node)))
            .collect::<Vec<_>>()
            .join(",");
        let path =
            |path: &Path| anyhow::Ok(shell_word(&std::path::absolute(path)?.to_string_lossy()));
        create_dir(&environment.dir)?;
        let create = |id: NodeId| {
            let has_server = servers.contains(&id);
            let storage =
                NodeStorage::new(environment.data_dir(id), has_server && environment.has_disks)?;
            let clock = if has_server { environment.create_clock(id)? } else { None };
            let log = environment.log_file(id);
            let mut values = values_of(id);
            values.extend([("peers", peers.clone()), ("servers", servers.len().to_string())]);
            values
                .extend([("data", path(&storage.data_dir)?), ("shared", path(&environment.dir)?)]);
            values.insert("quorate", path(&environment.program)?);
            let program = |role: &str, command: &str, log, stop_signal| {
                Program::new(
                    format!("the {role} of node {id}"),
                    &fill(command, &values),
                    log,
                    stop_signal,
                )
            };
            let mut adapter = program(
                "adapter",
                file.adapter.get_ref(),
                log.with_extension("adapter.log"),
                Signal::KILL,
            );
            adapter.is_built_in = self.is_built_in;
            let server = has_server
                .then(|| program("server", file.server.get_ref(), log, file.stop_signal()));
            let adapter = Arc::new(adapter);
            let capabilities = file.capabilities();
            Ok((
                id,
                ExternalNode {
                    id,
                    adapter,
                    server,
                    requests: Arc::default(),
                    last_id: Arc::default(),
                    capabilities,
                    storage,
                    clock,
                },
            ))
        };
        ids.iter().copied().map(create).collect()
    }
}

#[async_trait]
impl System for ExternalSystem {
    fn name(&self) -> &str {
        &self.name
    }

    fn guarantees(&self) -> Guarantees {
        self.file.guarantees()
    }

    fn capabilities(&self) -> Capabilities {
        self.file.capabilities()
    }

    fn pace(&self) -> Pace {
        self.file.pace()
    }

    fn rules_out(&self, action: ActionName, has_namespaces: bool) -> Option<String> {
        match action {
            ActionName::Kill
            | ActionName::Terminate
            | ActionName::Pause
            | ActionName::DropResponses
            | ActionName::Corrupt => None,
            ActionName::PowerFailure | ActionName::FillDisk => disk::missing(),
            ActionName::Skew => clock::library().is_none().then(|| clock::MISSING.to_owned()),
            ActionName::Partition | ActionName::Lose | ActionName::Delay => match has_namespaces {
                true => network::cannot(action),
                false => Some(NO_NAMESPACES.to_owned()),
            },
            _ => Some(NOT_DONE.to_owned()),
        }
    }

    fn missing(&self) -> Option<String> {
        let needs = self.file.needs.as_ref()?;
        // `start` reports that error.
        self.unpack().ok()?;
        let found = run_tool(
            Command::new("/bin/sh").args(["-ec", &needs.check]).current_dir(&self.home),
            "",
        );
        found.is_err().then(|| format!("it is not installed: {}", needs.install))
    }

    async fn start(&self, nodes: usize, _seed: u64) -> anyhow::Result<Box<dyn Running>> {
        self.unpack()?;
        let cluster = ExternalCluster {
            system: self.clone(),
            nodes: self.create_nodes(nodes)?,
            spawner: ChildSpawner::new()?,
            has_had_disk_fault: AtomicBool::new(false),
            ignores_clock: OnceLock::new(),
        };
        tokio::select! {
            started = cluster.start() => started.map_err(|error| cluster.add_advice(error))?,
            error = cluster.breakdown() => return Err(error),
        }
        Ok(Box::new(cluster))
    }
}

struct ExternalCluster {
    system: ExternalSystem,
    nodes: BTreeMap<NodeId, ExternalNode>,
    spawner: ChildSpawner,
    /// Before the first disk fault, a server that exits indicates a mistake in the file, so the run
    /// ends early. Afterwards, an exit is part of the result. This applies to all servers for
    /// the rest of the run, because damage can be replicated, or be noticed late.
    has_had_disk_fault: AtomicBool,
    /// The first server on which clock skew would have no effect.
    ignores_clock: OnceLock<NodeId>,
}

impl ExternalCluster {
    fn network(&self) -> anyhow::Result<&Network> {
        self.system.environment.network.as_deref().context(NO_NAMESPACES)
    }

    async fn start(&self) -> anyhow::Result<()> {
        if let Ok(network) = self.network() {
            network.set(&BrokenLinks::default()).await?;
        }
        try_join_all(self.nodes.values().map(|node| self.start_node(node, false, START_TIMEOUT)))
            .await?;
        let first = &self.nodes[&1];
        let file = &self.system.file;
        first.echo_time().await?;
        first.try_all_requests(file.capabilities().leader && !file.has_one_server()).await?;

        // The commands may have initialised the servers without a sync, and that setup is not under
        // test.
        self.servers().try_for_each(|node| node.storage.with_disk(NodeDisk::sync))?;
        for node in self.servers() {
            if node.ignores_clock().await? {
                self.ignores_clock.get_or_init(|| node.id);
                break;
            }
        }
        Ok(())
    }

    async fn start_node(
        &self,
        node: &ExternalNode,
        restarted: bool,
        limit: Duration,
    ) -> anyhow::Result<()> {
        node.start(&self.spawner, |command| {
            command.current_dir(&self.system.home);
            if let Ok(network) = self.network() {
                network.enter(node.id, command);
            }
        })?;

        // Only an exit is held against the server. A timeout may be due to a slow machine.
        let nodes = self.nodes();
        let may_exit = self.has_had_disk_fault.load(Ordering::SeqCst);
        tokio::select! {
            ready = node.wait_until_ready(&nodes, restarted, limit) => ready,
            exit = node.wait_for_exit(), if may_exit => Err(exit.into()),
        }
    }

    /// Restarts a node whose files were corrupted. Its server may reject them by exiting, or by
    /// never becoming ready.
    async fn restart_corrupted(&self, node: NodeId) -> Result<(), StartFailure> {
        self.restart(node, CORRUPTED_START_TIMEOUT).await.map_err(|error| {
            let seconds = CORRUPTED_START_TIMEOUT.as_secs();
            let not_ready = StartFailure(format!("it was not ready within {seconds} s"));
            error.downcast().unwrap_or(not_ready)
        })
    }

    fn running(&self) -> Vec<&ExternalNode> {
        self.nodes.values().filter(|node| self.runs(node.id)).collect()
    }

    fn servers(&self) -> impl Iterator<Item = &ExternalNode> {
        self.nodes.values().filter(|node| node.server.is_some())
    }

    /// Returns an error if a program has broken the protocol, or has exited without a reason.
    fn check_programs(&self) -> anyhow::Result<()> {
        for node in self.nodes.values() {
            if let Some(Err(error)) = node.server.as_ref().map(Program::check)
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
        if self.system.environment.clock_library.is_some() {
            anyhow!("{reason:#}\n{FAKETIME_ADVICE}")
        } else {
            reason
        }
    }

    /// Notes that a disk fault begins, and returns the storage that the fault hits.
    fn begin_disk_fault(&self, node: NodeId) -> &NodeStorage {
        self.has_had_disk_fault.store(true, Ordering::SeqCst);
        &self.nodes[&node].storage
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
                let node = self.servers().find(|node| disk::has_no_data(&node.storage.data_dir))?;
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

    /// Merges the facts of all adapters. Numbers are summed, and for texts the first value wins.
    async fn facts(&self) -> Vec<Fact> {
        let mut merged = BTreeMap::<String, Value>::new();
        for node in self.running() {
            for (what, value) in node.facts().await {
                match merged.get(&what).and_then(Value::as_u64).zip(value.as_u64()) {
                    Some((sum, more)) => drop(merged.insert(what, sum.saturating_add(more).into())),
                    None => drop(merged.entry(what).or_insert(value)),
                }
            }
        }
        let mut facts = Vec::from_iter(
            self.system.file.about.clone().map(|about| Fact::of(FactKind::About, about)),
        );
        let servers = self.servers().count();
        facts.extend(
            (servers < self.nodes.len()).then(|| Fact::of(FactKind::Servers, servers.to_string())),
        );
        let text = |value: Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        facts.extend(merged.into_iter().map(|(what, value)| Fact::new(what, text(value))));
        for node in self.servers() {
            let warning = node
                .exit_message()
                .map(|message| format!("server {} is down, because {message}", node.id));
            facts.extend(warning.map(|warning| Fact::of(FactKind::Warning, warning)));
        }
        facts
    }

    /// Returns the leader if exactly one server claims to be it. A deposed leader keeps claiming
    /// leadership until it times out.
    async fn leader(&self) -> Option<NodeId> {
        let mut servers = self.running();
        servers.retain(|node| node.server.is_some());
        if !self.system.file.has_one_server() {
            let mut responses = join_all(servers.iter().map(|node| node.leads())).await.into_iter();
            servers.retain(|_| matches!(responses.next(), Some(Ok(true))));
        }
        if let [only] = servers.as_slice() { Some(only.id) } else { None }
    }

    fn cannot(&self, action: ActionName) -> Option<String> {
        self.system
            .rules_out(action, self.network().is_ok())
            .or_else(|| self.system.environment.lacks(action))
            .or_else(|| self.ineffective_reason(action))
    }

    fn server_of(&self, node: NodeId) -> NodeId {
        self.system.server_of(node)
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
        self.start_node(&self.nodes[&node], true, limit).await
    }

    async fn pause(&self, node: NodeId) -> anyhow::Result<()> {
        self.nodes[&node].live_programs().try_for_each(|program| program.process().pause())
    }

    async fn resume(&self, node: NodeId) -> anyhow::Result<()> {
        self.nodes[&node].live_programs().try_for_each(|program| program.process().resume())
    }

    async fn skew(&self, node: NodeId, offset_ms: i64) -> anyhow::Result<()> {
        let node = &self.nodes[&node];
        let (server, clock) =
            node.server.as_ref().zip(node.clock.as_ref()).context("it has no clock of its own")?;
        clock.skew(server.process().id()?, offset_ms)
    }

    async fn fail_power(&self, node: NodeId) -> anyhow::Result<()> {
        self.begin_disk_fault(node).with_disk(NodeDisk::fail_power)
    }

    async fn fill_disk(&self, node: NodeId) -> anyhow::Result<()> {
        self.begin_disk_fault(node).with_disk(NodeDisk::fill)
    }

    async fn empty_disk(&self, node: NodeId) -> anyhow::Result<String> {
        let exit_message = self.nodes[&node].exit_message();
        self.kill(node).await?;
        self.nodes[&node].storage.with_disk(|disk| Ok(disk.empty()?))?;
        Ok(exit_message
            .unwrap_or_else(|| "it kept running, and may not have needed more space".to_owned()))
    }

    async fn corrupt(&self, node: NodeId, seed: u64) -> anyhow::Result<CorruptionOutcome> {
        let damage = self.begin_disk_fault(node).damage(seed)?;
        let Err(StartFailure(message)) = self.restart_corrupted(node).await else {
            return Ok(CorruptionOutcome::Runs(format!("{damage}; it still serves requests")));
        };
        Ok(CorruptionOutcome::Rejected(format!("{damage}; {message}")))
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
        // This blocks until the processes exit, so it must not run on an async worker thread.
        Ok(tokio::task::spawn_blocking(move || drop(self)).await?)
    }
}
