//! A running cluster of Quorate nodes, and the way in which each fault is applied to it.
//!
//! The referee knows a [`Node`] by a fixed number: 1, 2, … Quorate knows the *member* that runs
//! there by an id of its own, which can differ from that number, and which changes when the member
//! is replaced. All methods of [`Running`] take and return the referee's numbers, so an id in a
//! server's response is translated with [`Cluster::node_of`].
//!
//! With network namespaces, the kernel injects the network faults. On loopback, the nodes inject
//! them into themselves: see [`faults`](super::faults).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use async_trait::async_trait;
use quorate_api::{DiskFault, Mode, NodeId};
use quorate_client::{CallOptions, Client};
use tokio::sync::Mutex;
use tokio::task::{JoinSet, block_in_place, spawn_blocking};
use tokio::time::{Instant, sleep};

use super::application_network::ApplicationNetwork;
use super::applications::Applications;
use super::checkpointer::Checkpointer;
use super::client::{self, ConsistencyOptions, RegistryClient};
use super::editor::Editor;
use super::node::Node;
use super::saver::Saver;
use super::teller::{self, Teller};
use super::{POLL_PERIOD, watch};
use crate::shared::facts::{Fact, FactKind};
use crate::shared::faults::actions::ActionName;
use crate::shared::faults::active::BrokenLinks;
use crate::shared::history::{Conflict, View};
use crate::shared::noticed::ApplicationHost;
use crate::shared::system::{
    CorruptionOutcome, Reach, Running, StartFailure, SystemClient, Watcher,
};
use crate::systems::damage::damage_file;
use crate::systems::process::stop_all;
use crate::systems::{TestEnvironment, network};

/// Time allowed for every node to become ready and to know all its peers.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for the nodes to exit. A leader may need 5 s to hand over, and then 2 s for its
/// requests.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two requests of an application's writer or reader.
const APPLICATION_REQUEST_PAUSE: Duration = Duration::from_millis(200);

/// A running cluster. Dropping it kills the nodes and removes their data, but keeps their logs.
pub(super) struct Cluster {
    /// The mode that the workload uses. Every node serves both modes.
    pub mode: Mode,
    consistency_options: ConsistencyOptions,
    /// The nodes by their numbers. A node stays here when it is killed or its member is removed.
    pub nodes: BTreeMap<NodeId, Node>,
    pub environment: TestEnvironment,
    /// The id of the next new member. Ids are never used again.
    pub next_member: AtomicU64,
    /// The faults that the nodes inject into themselves, which a restarted node has forgotten. The
    /// lock is held while they are sent to nodes, so that old faults never replace newer ones.
    pub faults: Mutex<InjectedFaults>,
}

/// The current faults of the whole cluster. Both fields use the referee's numbers of nodes.
#[derive(Default)]
pub(super) struct InjectedFaults {
    /// The broken links. There are none here if the kernel injects the network faults.
    pub links: BrokenLinks,
    /// The state of each disk that has ever had a fault.
    pub disks: BTreeMap<NodeId, DiskFault>,
}

impl Cluster {
    /// Returns a cluster without nodes. The caller adds those of the members 1 to `size`.
    pub fn new(
        mode: Mode,
        consistency_options: ConsistencyOptions,
        environment: TestEnvironment,
        size: usize,
    ) -> Self {
        Self {
            mode,
            consistency_options,
            nodes: BTreeMap::new(),
            environment,
            next_member: AtomicU64::new(size as NodeId + 1),
            faults: Mutex::default(),
        }
    }

    pub fn node(&self, number: NodeId) -> anyhow::Result<&Node> {
        self.nodes.get(&number).ok_or_else(|| anyhow!("there is no server {number}"))
    }

    /// Returns the number of the node at which a member runs, or `None` if it has been replaced.
    pub fn node_of(&self, member: NodeId) -> Option<NodeId> {
        let node = self.nodes.values().find(|node| node.member_id() == member)?;
        Some(node.number)
    }

    /// Waits until every node serves both modes, and knows all others and the leader.
    pub async fn wait_until_ready(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        for (number, node) in &self.nodes {
            loop {
                node.process.check_alive()?;
                let Err(error) = node.check_bootstrapped().await else { break };
                if Instant::now() >= deadline {
                    return Err(error.context(format!("server {number} is not ready")));
                }
                sleep(POLL_PERIOD).await;
            }
        }
        Ok(())
    }

    /// Writes what the applications need from their start on.
    pub async fn prepare_applications(&self) -> anyhow::Result<()> {
        if self.mode != Mode::Cp {
            return Ok(());
        }

        let urls = self.nodes.values().map(|node| format!("http://{}", node.addresses.http));
        let client = Client::builder().mode(self.mode).endpoints(urls).build()?;
        let deadline = Instant::now() + START_TIMEOUT;
        while let Err(error) = teller::open_bank(&client).await {
            ensure!(Instant::now() < deadline, "the first writes have failed: {error}");
            sleep(POLL_PERIOD).await;
        }
        Ok(())
    }
}

#[async_trait]
impl Running for Cluster {
    fn nodes(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    fn client(&self, node: NodeId) -> Box<dyn SystemClient> {
        let server = self.nodes[&node].client.clone();
        Box::new(RegistryClient::new(server, self.mode, self.consistency_options))
    }

    async fn run_applications(&self, run: Arc<dyn ApplicationHost>, end: Instant) {
        let ConsistencyOptions { consistency, acks } = self.consistency_options;
        let addresses =
            self.nodes.values().map(|node| (node.number, node.addresses.http)).collect();

        let mut tasks = JoinSet::new();
        for &home in self.nodes.keys() {
            let network = Arc::new(ApplicationNetwork::new(&run, home, &addresses));
            let applications = Applications {
                run: run.clone(),
                home,
                homes: self.nodes(),
                addresses: addresses.clone(),
                builder: Client::builder().mode(self.mode).env(network),
                options: CallOptions { consistency, acks, ..CallOptions::default() },
                request_pause: APPLICATION_REQUEST_PAUSE,
            };

            // In `ap`, a late attempt may take effect, and a read may be stale, so no read would
            // prove anything. Nor does `ap` have guards.
            if self.mode == Mode::Cp {
                tasks.spawn(Editor::beside(&applications).run_until(end));
                tasks.spawn(Checkpointer::beside(&applications).run_until(end));
                tasks.spawn(Saver::beside(&applications).run_until(end));
                tasks.spawn(Teller::beside(&applications).run_until(end));
            }
            tasks.spawn(applications.run_until(end));
        }
        tasks.join_all().await;
    }

    /// Waits until another program kills a server. A server that exits by itself is not a
    /// breakdown: it is to blame for that, and is judged by the guarantees.
    async fn breakdown(&self) -> anyhow::Error {
        loop {
            for (number, node) in &self.nodes {
                if node.process.was_killed_from_outside() {
                    return anyhow!(
                        "server {number} was killed by another program. Check whether the machine \
                         has run out of memory"
                    );
                }
            }
            sleep(POLL_PERIOD).await;
        }
    }

    /// Returns a warning for each server that has exited by itself.
    async fn facts(&self) -> Vec<Fact> {
        let exits = self.nodes.values().filter_map(|node| node.process.check_alive().err());
        exits.map(|error| Fact::of(FactKind::Warning, error.to_string())).collect()
    }

    async fn leader(&self) -> Option<NodeId> {
        self.cp_leader().await
    }

    fn cannot(&self, action: ActionName) -> Option<String> {
        if let Some(reason) = self.environment.lacks(action) {
            return Some(reason);
        }
        if self.environment.network.is_some() { network::cannot(action) } else { None }
    }

    async fn set_links(&self, links: &BrokenLinks) -> anyhow::Result<()> {
        match &self.environment.network {
            Some(network) => network.set(links).await,
            None => self.inject_link_faults(links).await,
        }
    }

    async fn reached(&self, node: NodeId, deadline: Instant) -> anyhow::Result<Reach> {
        match &self.environment.network {
            Some(network) => network.reached(node, deadline).await,
            None => self.probe_from(node, deadline).await,
        }
    }

    fn runs(&self, node: NodeId) -> bool {
        self.node(node).is_ok_and(|node| node.process.is_running())
    }

    async fn kill(&self, node: NodeId) -> anyhow::Result<()> {
        self.node(node)?.process.kill()
    }

    async fn terminate(&self, node: NodeId) -> anyhow::Result<()> {
        self.node(node)?.process.terminate().await
    }

    async fn restart(&self, node: NodeId, _limit: Duration) -> anyhow::Result<()> {
        let node = self.node(node)?;
        self.start_with_faults(node).await?;

        loop {
            // Peers may permanently reject a node that has lost writes. The analysis decides
            // whether that is a violation.
            if node.is_ready(self.mode).await || node.has_rejection().await {
                return Ok(());
            }

            if node.process.exit_status()?.is_some() {
                let last_line = node.process.last_log_line();
                // The node is not to blame if another program has taken its port.
                ensure!(!node.is_port_taken(), last_line);
                return Err(StartFailure(last_line).into());
            }
            sleep(POLL_PERIOD).await;
        }
    }

    async fn block_syncs(&self, nodes: &[NodeId]) -> anyhow::Result<usize> {
        match self.mode {
            Mode::Cp => self.write_until_blocked(nodes).await,
            // This mode keeps its data in memory.
            Mode::Ap => Ok(0),
        }
    }

    async fn fail_power(&self, node: NodeId) -> anyhow::Result<()> {
        let node = self.node(node)?;
        node.sync_blocker()?.reset();
        let disk = node.disk()?;
        block_in_place(|| disk.fail_power())
    }

    async fn pause(&self, node: NodeId) -> anyhow::Result<()> {
        self.node(node)?.process.pause()
    }

    async fn resume(&self, node: NodeId) -> anyhow::Result<()> {
        self.resume_with_faults(self.node(node)?).await
    }

    async fn transfer(&self, to: NodeId) -> anyhow::Result<()> {
        self.transfer_leader(to).await
    }

    async fn skew(&self, node: NodeId, offset_ms: i64) -> anyhow::Result<()> {
        self.node(node)?.set_clock(offset_ms)
    }

    async fn remove(&self, node: NodeId) -> anyhow::Result<()> {
        self.remove_member(node).await
    }

    async fn replace(&self, node: NodeId) -> anyhow::Result<()> {
        self.replace_member(node).await
    }

    async fn fill_disk(&self, node: NodeId) -> anyhow::Result<()> {
        let disk = self.node(node)?.disk()?;
        block_in_place(|| disk.fill())
    }

    async fn empty_disk(&self, node: NodeId) -> anyhow::Result<String> {
        let node = self.node(node)?;
        let last_message = match node.process.check_alive() {
            Err(error) => format!("{error:#}"),
            Ok(()) => "it kept running with a full disk".to_owned(),
        };

        node.process.kill()?;
        node.disk()?.empty()?;
        Ok(last_message)
    }

    async fn set_disk(&self, node: NodeId, fault: DiskFault) -> anyhow::Result<()> {
        self.inject_disk_fault(self.node(node)?, fault).await;
        Ok(())
    }

    async fn corrupt(&self, node: NodeId, seed: u64) -> anyhow::Result<CorruptionOutcome> {
        let node = self.node(node)?;
        let damage = damage_file(&node.data_dir(), seed)?.description;
        self.start_with_faults(node).await?;

        // The node either notices the damage and exits, or serves. The caller applies a timeout.
        loop {
            if node.process.check_alive().is_err() {
                let last_line = node.process.last_log_line();
                let description = format!("{damage}; it exited with: {last_line}");
                return Ok(CorruptionOutcome::Rejected(description));
            }
            if node.is_ready(self.mode).await {
                return Ok(CorruptionOutcome::Runs(format!("{damage}; it still serves requests")));
            }
            sleep(POLL_PERIOD).await;
        }
    }

    async fn view(&self, node: NodeId, deadline: Instant) -> anyhow::Result<View> {
        let server = &self.node(node)?.client;
        let mut view = client::read_view(server, self.mode, node, deadline).await?;
        view.leader = view.leader.and_then(|member| self.node_of(member));
        Ok(view)
    }

    async fn conflicts(
        &self,
        node: NodeId,
        deadline: Instant,
    ) -> anyhow::Result<Option<Vec<Conflict>>> {
        match self.mode {
            Mode::Cp => Ok(None),
            Mode::Ap => Ok(Some(client::read_conflicts(&self.node(node)?.client, deadline).await?)),
        }
    }

    async fn watch(
        &self,
        node: NodeId,
        after: Option<&str>,
        prefix: Option<&str>,
        deadline: Instant,
    ) -> anyhow::Result<Box<dyn Watcher>> {
        watch::open(&self.node(node)?.client, self.mode, after, prefix, deadline).await
    }

    async fn stop(self: Box<Self>) -> anyhow::Result<()> {
        let mut children =
            self.nodes.values().filter_map(|node| node.process.take_child()).collect::<Vec<_>>();

        // This blocks until the processes exit, so it must not run on an async worker thread.
        let in_time = spawn_blocking(move || stop_all(&mut children, STOP_TIMEOUT)).await?;
        if !in_time {
            bail!(
                "a server did not exit within {} s of SIGTERM and was killed",
                STOP_TIMEOUT.as_secs()
            );
        }
        Ok(())
    }
}
