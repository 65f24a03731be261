//! Adapts a simulated cluster to the referee, which provides the workload, the faults and the
//! checks.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use quorate_api::{DiskFault, Mode, NodeId};
use quorate_client::{Call, CallOptions};
use quorate_referee::internals::systems::{
    ConsistencyOptions, RegistryClient, default_guarantees, open_watch, read_conflicts, read_view,
};
use quorate_referee::{
    ActionName, BrokenLinks, Capabilities, Conflict, CorruptionOutcome, Guarantees, Reach, Running,
    System, SystemClient, View, Watcher,
};
use rand::RngExt;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::{Cluster, POLL_PERIOD};
use crate::machines::{Machine, Process, Random, Simulation, lock};
use crate::scenario::Scenario;

const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for the round trip of a link probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(400);
/// Enough time for a peer to persist or reject a node's new incarnation.
pub const HANDSHAKE_TIME: Duration = Duration::from_secs(2);

/// The cluster of a scenario. Clones share it.
#[derive(Clone)]
pub struct SimulatedSystem {
    pub cluster: Arc<Cluster>,
    referee: Machine,
    mode: Mode,
    random: Arc<Mutex<Random>>,
}

impl SimulatedSystem {
    /// Starts the nodes, and waits until they serve.
    pub async fn new(
        simulation: &Simulation,
        test: &Process,
        scenario: &Scenario,
    ) -> anyhow::Result<Self> {
        let cluster = scenario.settings.add_nodes(simulation, test, scenario.plan.nodes).cluster;
        if !scenario.checks_rules {
            cluster.disable_rules();
        }
        timeout(START_TIMEOUT, cluster.start_all()).await??;
        Ok(Self {
            cluster,
            referee: test.machine().clone(),
            mode: scenario.mode,
            random: Arc::new(simulation.fork().into()),
        })
    }

    /// Drops the referee's connections to a node that is down. A power failure leaves them open,
    /// and a request that failed on one of them would be blamed on the node's next process.
    fn disconnect(&self, node: NodeId) {
        self.cluster.simulation.disconnect(&self.referee, &self.cluster.nodes[&node].machine);
    }

    fn is_likely(&self, one_in: u32) -> bool {
        lock(&self.random).random_ratio(1, one_in)
    }
}

#[async_trait]
impl System for SimulatedSystem {
    fn name(&self) -> &str {
        self.mode.as_str()
    }

    fn guarantees(&self) -> Guarantees {
        default_guarantees(self.mode)
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            conflicts: self.mode == Mode::Ap,
            leader: self.mode == Mode::Cp,
            ..Capabilities::ALL
        }
    }

    async fn start(&self, _: usize, _: u64) -> anyhow::Result<Box<dyn Running>> {
        Ok(Box::new(self.clone()))
    }
}

#[async_trait]
impl Running for SimulatedSystem {
    fn nodes(&self) -> Vec<NodeId> {
        self.cluster.nodes.keys().copied().collect()
    }

    fn client(&self, node: NodeId) -> Box<dyn SystemClient> {
        Box::new(RegistryClient::new(
            self.cluster.nodes[&node].caller.clone(),
            self.mode,
            ConsistencyOptions::default(),
        ))
    }

    async fn leader(&self) -> Option<NodeId> {
        self.cluster.leader()
    }

    fn cannot(&self, _: ActionName) -> Option<String> {
        None
    }

    async fn set_links(&self, links: &BrokenLinks) -> anyhow::Result<()> {
        self.cluster.set_links(links);
        Ok(())
    }

    async fn reached(&self, node: NodeId, deadline: Instant) -> anyhow::Result<Reach> {
        let options = CallOptions::with_timeout(deadline - Instant::now());
        let probes =
            self.cluster.nodes[&node].caller.call(Call::probe(PROBE_TIMEOUT), &options).await?;
        let responded = probes
            .into_iter()
            .filter(|(_, responds)| *responds)
            .filter_map(|(member, _)| self.cluster.node_of(member));
        Ok(Reach { fully: responded.collect(), ..Reach::default() })
    }

    fn runs(&self, node: NodeId) -> bool {
        self.cluster.nodes[&node].machine.is_running()
    }

    /// Stops a node by a kill, a power failure or a graceful shutdown, chosen at random.
    async fn kill(&self, node: NodeId) -> anyhow::Result<()> {
        let node = &self.cluster.nodes[&node];
        if self.is_likely(4) {
            // Like a supervisor, allow a grace period after SIGTERM.
            let _ = timeout(HANDSHAKE_TIME, node.terminate()).await;
        }
        if self.is_likely(3) {
            node.machine.fail_power();
        }
        node.machine.kill();
        Ok(())
    }

    /// Starts a node, sometimes with another power failure during its crash recovery.
    async fn restart(&self, id: NodeId, _limit: Duration) -> anyhow::Result<()> {
        let node = &self.cluster.nodes[&id];
        if self.is_likely(4) {
            self.cluster.start(id);
            node.machine.block_at_random_write().await;
            node.machine.fail_power();
        }
        self.disconnect(id);
        self.cluster.start(id);
        node.wait_until_ready(Some(self.mode)).await
    }

    async fn block_syncs(&self, nodes: &[NodeId]) -> anyhow::Result<usize> {
        let blocking =
            nodes.iter().map(|node| self.cluster.nodes[node].machine.block_at_random_write());
        Ok(join_all(blocking).await.into_iter().filter(|is_blocked| *is_blocked).count())
    }

    async fn fail_power(&self, node: NodeId) -> anyhow::Result<()> {
        self.cluster.nodes[&node].machine.fail_power();
        Ok(())
    }

    async fn pause(&self, node: NodeId) -> anyhow::Result<()> {
        self.cluster.nodes[&node].machine.set_paused(true);
        Ok(())
    }

    async fn resume(&self, node: NodeId) -> anyhow::Result<()> {
        self.cluster.nodes[&node].machine.set_paused(false);
        Ok(())
    }

    async fn transfer(&self, to: NodeId) -> anyhow::Result<()> {
        self.cluster
            .client
            .call(Call::transfer_leader(Some(self.cluster.nodes[&to].member())))
            .await?;
        while self.cluster.leader() != Some(to) {
            sleep(POLL_PERIOD).await;
        }
        Ok(())
    }

    async fn skew(&self, node: NodeId, offset_ms: i64) -> anyhow::Result<()> {
        self.cluster.nodes[&node].machine.set_skew(offset_ms);
        Ok(())
    }

    async fn remove(&self, node: NodeId) -> anyhow::Result<()> {
        Ok(self.cluster.remove(node).await?)
    }

    async fn replace(&self, node: NodeId) -> anyhow::Result<()> {
        self.disconnect(node);
        self.cluster.replace(node).await
    }

    /// Fills the disk, or makes its syncs fail.
    async fn fill_disk(&self, node: NodeId) -> anyhow::Result<()> {
        let is_full = self.is_likely(2);
        let machine = &self.cluster.nodes[&node].machine;
        if is_full {
            machine.fill_disk(0)
        } else {
            machine.change_disk(|disk| disk.is_failing = true)
        }
        Ok(())
    }

    async fn empty_disk(&self, node: NodeId) -> anyhow::Result<String> {
        let machine = &self.cluster.nodes[&node].machine;
        machine.kill();
        machine.change_disk(|disk| {
            disk.taken = 0;
            disk.is_failing = false;
        });
        Ok(machine.exit_message())
    }

    async fn set_disk(
        &self,
        node: NodeId,
        DiskFault { hang, sync_delay_ms }: DiskFault,
    ) -> anyhow::Result<()> {
        self.cluster.nodes[&node].machine.change_disk(|disk| {
            disk.hangs = hang;
            disk.sync_delay_ms = sync_delay_ms;
        });
        Ok(())
    }

    /// Starts a node on an empty disk, or on a copy that predates an incarnation that its peers
    /// have seen. The peers must reject the node (protocol T4 and T9).
    async fn corrupt(&self, id: NodeId, _: u64) -> anyhow::Result<CorruptionOutcome> {
        let node = &self.cluster.nodes[&id];
        let copy = self.is_likely(2).then(|| node.machine.copy_disk());
        if copy.is_some() {
            self.cluster.start(id);
            node.wait_until_ready(None).await?;
            sleep(HANDSHAKE_TIME).await;
            node.machine.kill();
        }
        self.cluster.replace_disk(id, copy);
        self.cluster.start(id);
        let serves = timeout(HANDSHAKE_TIME, node.wait_until_ready(Some(Mode::Cp))).await;
        anyhow::ensure!(
            !matches!(serves, Ok(Ok(()))),
            "it serves cp from a disk that was rolled back"
        );
        node.machine.kill();
        Ok(CorruptionOutcome::Rejected("its peers have rejected its disk".to_owned()))
    }

    async fn view(&self, node: NodeId, deadline: Instant) -> anyhow::Result<View> {
        let view = read_view(&self.cluster.nodes[&node].caller, self.mode, node, deadline).await?;
        Ok(View { leader: view.leader.and_then(|member| self.cluster.node_of(member)), ..view })
    }

    async fn conflicts(
        &self,
        node: NodeId,
        deadline: Instant,
    ) -> anyhow::Result<Option<Vec<Conflict>>> {
        match self.mode {
            Mode::Cp => Ok(None),
            Mode::Ap => read_conflicts(&self.cluster.nodes[&node].caller, deadline).await.map(Some),
        }
    }

    async fn watch(
        &self,
        node: NodeId,
        after: Option<&str>,
        prefix: Option<&str>,
        deadline: Instant,
    ) -> anyhow::Result<Box<dyn Watcher>> {
        open_watch(&self.cluster.nodes[&node].caller, self.mode, after, prefix, deadline).await
    }

    /// Leaves the nodes running, because the run continues after the referee's phase.
    async fn stop(self: Box<Self>) -> anyhow::Result<()> {
        Ok(())
    }
}
