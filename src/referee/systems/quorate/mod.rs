//! Quorate as a system under test. Each node is a process of this program. On loopback the nodes
//! inject network faults themselves, and with network namespaces the kernel does.
//!
//! - [`node`]: one node, and the member that runs there
//! - [`members`]: leadership transfers and membership changes
//! - [`power`]: the heavy writes before a power failure
//! - [`client`]: the referee's operations
//! - [`watch`]: the referee's watches
//! - [`applications`]: locks and a service with the client library, behind [`application_network`]

mod application_network;
pub mod applications;
pub mod client;
mod members;
mod node;
mod power;
pub mod watch;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use async_trait::async_trait;
use futures_util::future::join_all;
use quorate_api::{Consistency, DiskFault, Faults, LinkFault, Mode, NodeId, PeerState};
use quorate_client::{Call, CallOptions, Client, ServerClient};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use self::application_network::ApplicationNetwork;
use self::applications::Applications;
use self::client::{ConsistencyOptions, RegistryClient};
use self::node::Node;
use super::environment::create_dir;
use super::process::stop_all;
use super::{TestEnvironment, disk, lock, network};
use crate::shared::facts::{Fact, FactKind};
use crate::shared::faults::actions::ActionName;
use crate::shared::faults::active::BrokenLinks;
use crate::shared::history::{Conflict, View};
use crate::shared::noticed::ApplicationHost;
use crate::shared::system::{
    Capabilities, CorruptionOutcome, Guarantees, Reach, Running, StartFailure, System,
    SystemClient, Watcher,
};

/// Maximum number of attempts to start a cluster, because other programs may take its ports.
const STARTS_MAX: usize = 3;
/// Time allowed for every node to become ready and to know all its peers.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// A leader may need 5 s to hand over, and then 2 s for its requests.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of requests that are not part of the workload.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for changing a server's faults. On an overloaded machine, the request waits behind the
/// workload, and a repetition would wait just as long.
const SET_FAULTS_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for the round trip of a probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(400);
/// The pause between two requests of an application's writer or reader.
const APPLICATION_REQUEST_PAUSE: Duration = Duration::from_millis(200);
const POLL_PERIOD: Duration = Duration::from_millis(50);
/// The client port and the peer port, if each node has its own IP address.
const PORTS: [u16; 2] = [7401, 7501];

/// The guarantees that the clients ask for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientSetting {
    /// The defaults of each mode.
    Default,
    /// Stale reads in `cp`.
    StaleReads,
    /// Quorum reads and writes in `ap`.
    Quorums,
}

impl ClientSetting {
    fn consistency_options(self, nodes: usize) -> ConsistencyOptions {
        let majority = nodes / 2 + 1;
        match self {
            Self::Default => ConsistencyOptions::default(),
            Self::StaleReads => {
                ConsistencyOptions { consistency: Some(Consistency::Stale), acks: None }
            }
            Self::Quorums => ConsistencyOptions {
                consistency: Some(Consistency::Quorum(majority)),
                acks: Some(majority),
            },
        }
    }

    fn guarantees(self, mode: Mode) -> Guarantees {
        let with_leases =
            |guarantees| Guarantees { lease_lives: true, lease_ends: true, ..guarantees };
        let gossip = with_leases(Guarantees {
            converges: true,
            records: true,
            reserves: true,
            ..Guarantees::NONE
        });
        let raft = |guarantees| with_leases(Guarantees { monotonic_reads: true, ..guarantees });
        match (mode, self) {
            (Mode::Cp, Self::Default | Self::Quorums) => raft(Guarantees::LINEARIZABLE),
            (Mode::Cp, Self::StaleReads) => raft(Guarantees::CONSENSUS),
            // Requests that need a majority are not available in a minority.
            (Mode::Ap, Self::Quorums) => Guarantees { quorum_writes: true, ..gossip },
            (Mode::Ap, Self::Default | Self::StaleReads) => {
                Guarantees { available: true, ..gossip }
            }
        }
    }
}

/// Returns what a mode guarantees to clients with the default settings.
pub fn default_guarantees(mode: Mode) -> Guarantees {
    ClientSetting::Default.guarantees(mode)
}

/// The systems `cp` and `ap` and their variants, including those with an injected bug.
pub(super) struct Quorate {
    pub name: String,
    pub mode: Mode,
    pub setting: ClientSetting,
    /// Additional flags for `quorate serve`.
    pub flags: Vec<String>,
    pub environment: TestEnvironment,
}

impl Quorate {
    fn start_nodes(&self, leader: NodeId, count: usize) -> anyhow::Result<Cluster> {
        create_dir(&self.environment.dir)?;
        let addrs =
            self.environment.addresses(&(1..=count as NodeId).collect::<Vec<_>>(), &PORTS)?;
        // The first seed becomes member 1, and leads first. A transfer would distort the run,
        // because a leader that an operator has chosen does not hand over for a minute.
        let mut addrs = Vec::from_iter(addrs);
        addrs.swap(0, leader as usize - 1);
        let seeds = addrs.iter().map(|(_, at)| at[1].to_string()).collect::<Vec<_>>().join(",");
        let mut flags = self.flags.clone();
        flags.push("--enable-faults".to_owned());
        let mut cluster = Cluster {
            mode: self.mode,
            consistency_options: self.setting.consistency_options(count),
            nodes: BTreeMap::new(),
            environment: self.environment.clone(),
            next_member: AtomicU64::new(count as NodeId + 1),
            disk_faults: Mutex::default(),
            links: tokio::sync::Mutex::default(),
        };
        for (member, (id, at)) in (1..).zip(addrs) {
            let node =
                Node::new(id, member, (at[0], at[1]), &seeds, flags.clone(), &self.environment)?;
            node.start(&self.environment)?;
            cluster.nodes.insert(id, node);
        }
        Ok(cluster)
    }
}

#[async_trait]
impl System for Quorate {
    fn name(&self) -> &str {
        &self.name
    }

    /// Returns the guarantees of the mode. An injected bug does not change them, or it could not be
    /// detected.
    fn guarantees(&self) -> Guarantees {
        self.setting.guarantees(self.mode)
    }

    fn capabilities(&self) -> Capabilities {
        // In `cp`, a name is lost only by a takeover, which is not a conflict.
        Capabilities {
            conflicts: self.mode == Mode::Ap,
            leader: self.mode == Mode::Cp,
            ..Capabilities::ALL
        }
    }

    fn rules_out(&self, action: ActionName, has_namespaces: bool) -> Option<String> {
        match action {
            ActionName::PowerFailure | ActionName::FillDisk => disk::missing(),
            _ if has_namespaces => network::cannot(action),
            _ => None,
        }
    }

    async fn start(&self, nodes: usize, seed: u64) -> anyhow::Result<Box<dyn Running>> {
        self.start_led_by(1, nodes, seed).await
    }

    async fn start_led_by(
        &self,
        leader: NodeId,
        nodes: usize,
        _seed: u64,
    ) -> anyhow::Result<Box<dyn Running>> {
        let mut starts = 0;
        loop {
            starts += 1;
            if let Some(network) = &self.environment.network {
                network.set(&BrokenLinks::default()).await?;
            }
            let cluster = self.start_nodes(leader, nodes)?;
            match cluster.wait_until_ready().await {
                Ok(()) => return Ok(Box::new(cluster)),
                Err(error) if starts == STARTS_MAX || !is_port_taken(&error.to_string()) => {
                    return Err(error);
                }
                Err(_) => drop(cluster),
            }
        }
    }
}

/// A running cluster. Dropping it kills the nodes and removes their data, but keeps their logs.
struct Cluster {
    mode: Mode,
    consistency_options: ConsistencyOptions,
    nodes: BTreeMap<NodeId, Node>,
    environment: TestEnvironment,
    /// The id of the next new member. Ids are never used again.
    next_member: AtomicU64,
    /// The current disk faults. One request replaces all faults of a node, so each has to repeat
    /// these.
    disk_faults: Mutex<BTreeMap<NodeId, DiskFault>>,
    /// The current state of the links on loopback, which a restarted node has forgotten. The lock
    /// is held while it is sent to nodes, so that an older state never replaces a newer one.
    links: tokio::sync::Mutex<BrokenLinks>,
}

impl Cluster {
    fn node(&self, node: NodeId) -> anyhow::Result<&Node> {
        self.nodes.get(&node).ok_or_else(|| anyhow!("there is no server {node}"))
    }

    /// Returns the node that a member runs at.
    fn node_of(&self, member: NodeId) -> Option<NodeId> {
        self.nodes.iter().find(|(_, node)| node.member_id() == member).map(|(id, _)| *id)
    }

    /// Waits until every node serves both modes, and knows all others and the leader.
    async fn wait_until_ready(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        for (id, node) in &self.nodes {
            loop {
                node.process.check_alive()?;
                match check_ready(node).await {
                    Ok(()) => break,
                    Err(error) if Instant::now() >= deadline => {
                        return Err(error.context(format!("server {id} is not ready")));
                    }
                    Err(_) => sleep(POLL_PERIOD).await,
                }
            }
        }
        Ok(())
    }

    /// Returns whether a node is ready to serve clients.
    async fn is_ready(&self, node: &Node) -> bool {
        node.caller
            .call(Call::ready(Some(self.mode)), &CallOptions::with_timeout(RESPONSE_TIMEOUT))
            .await
            .is_ok_and(|response| response.ready)
    }

    /// Applies `call` concurrently to all running nodes, and returns the results by node.
    async fn call_all<T, F>(&self, call: impl Fn(Arc<ServerClient>) -> F) -> Vec<(NodeId, T)>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let mut tasks = JoinSet::new();
        for (id, node) in self.nodes.iter().filter(|(_, node)| node.process.is_running()) {
            let id = *id;
            let call = call(node.caller.clone());
            tasks.spawn(async move { (id, call.await) });
        }
        tasks.join_all().await
    }

    /// Starts a killed node, and waits until it has applied the current faults or has exited.
    async fn start_with_faults(&self, node: &Node) -> anyhow::Result<()> {
        let mut links = self.links.lock().await;
        node.start(&self.environment)?;

        while self.set_faults(node, &self.link_faults(&links)).await.is_err() {
            // Until this node knows of a partition, only its peers block its links. A second new
            // process would not, so the lock keeps the other nodes from starting meanwhile.
            if !links.partition.is_empty() {
                sleep(POLL_PERIOD).await;
                continue;
            }

            drop(links);
            sleep(POLL_PERIOD).await;
            links = self.links.lock().await;
        }
        Ok(())
    }

    /// Replaces all faults of a node with its share of `links`, and its current disk fault.
    async fn set_faults(
        &self,
        node: &Node,
        links: &BTreeMap<NodeId, Faults>,
    ) -> anyhow::Result<()> {
        let id = node.number;
        let disk = lock(&self.disk_faults).get(&id).copied().unwrap_or_default();
        let wanted = Faults { disk, ..links.get(&id).cloned().unwrap_or_default() };

        // Another fault may stop the node at any time. The end of that fault sets the links again.
        let stopped = async {
            while node.process.is_running() {
                sleep(POLL_PERIOD).await;
            }
        };
        let options = CallOptions::with_timeout(SET_FAULTS_TIMEOUT);
        let response = tokio::select! {
            biased;
            () = stopped => return Ok(()),
            response = node.caller.call(Call::set_faults(&wanted), &options) => response,
        };

        let in_force =
            response.with_context(|| format!("server {id} did not accept its fault settings"))?;
        ensure!(in_force == wanted, "server {id} applied {in_force:?} instead of {wanted:?}");
        Ok(())
    }

    /// Returns the link faults that each node has to apply. Both ends block a partitioned link,
    /// because a packet may already be in the sender's kernel. Only the sender applies loss and
    /// delay, which would otherwise be doubled.
    fn link_faults(&self, links: &BrokenLinks) -> BTreeMap<NodeId, Faults> {
        let mut faults = BTreeMap::<NodeId, Faults>::new();
        let member = |node: NodeId| self.nodes.get(&node).map_or(node, Node::member_id);
        let mut outgoing = |(from, to): (NodeId, NodeId), change: &dyn Fn(&mut LinkFault)| {
            change(
                &mut faults.entry(from).or_default().peers.entry(member(to)).or_default().outgoing,
            );
        };
        links.loss.iter().for_each(|(link, percent)| {
            outgoing(*link, &|fault| fault.loss = f64::from(*percent) / 1e2)
        });
        links
            .total_delays()
            .iter()
            .for_each(|(link, ms)| outgoing(*link, &|fault| fault.delay_ms = u64::from(*ms)));
        links.partition.iter().for_each(|link| outgoing(*link, &|fault| fault.drop = true));
        for (from, to) in &links.partition {
            let peers = &mut faults.entry(*to).or_default().peers;
            peers.entry(member(*from)).or_default().incoming.drop = true;
        }
        faults
    }
}

async fn check_ready(node: &Node) -> anyhow::Result<()> {
    for mode in Mode::ALL {
        if !node
            .caller
            .call(Call::ready(Some(mode)), &CallOptions::with_timeout(RESPONSE_TIMEOUT))
            .await?
            .ready
        {
            bail!("{mode} is not ready");
        }
    }
    let cluster =
        node.caller.call(Call::cluster(), &CallOptions::with_timeout(RESPONSE_TIMEOUT)).await?;
    match cluster
        .nodes
        .iter()
        .find(|other| !matches!(other.state, PeerState::Me | PeerState::Alive))
    {
        Some(other) => bail!("server {} is {}", other.id, other.state.as_str()),
        None if cluster.leader.is_none() => bail!("there is no leader"),
        None => Ok(()),
    }
}

/// Returns whether a node's last message quotes the system's error for an address that is in use.
fn is_port_taken(message: &str) -> bool {
    message.contains(&std::io::Error::from_raw_os_error(libc::EADDRINUSE).to_string())
}

/// Returns whether a node rejects one of its peers, or is rejected by one.
async fn is_rejected(node: &Node) -> bool {
    let status =
        node.caller.call(Call::cluster(), &CallOptions::with_timeout(RESPONSE_TIMEOUT)).await;
    status.is_ok_and(|status| status.nodes.iter().any(|peer| peer.rejected.is_some()))
}

#[async_trait]
impl Running for Cluster {
    fn nodes(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    fn client(&self, node: NodeId) -> Box<dyn SystemClient> {
        Box::new(RegistryClient::new(
            self.nodes[&node].caller.clone(),
            self.mode,
            self.consistency_options,
        ))
    }

    async fn run_applications(&self, run: Arc<dyn ApplicationHost>, end: Instant) {
        let ConsistencyOptions { consistency, acks } = self.consistency_options;
        let addresses = self.nodes.iter().map(|(id, node)| (*id, node.http)).collect();
        let beside = |home: &NodeId| {
            let network = Arc::new(ApplicationNetwork::new(&run, *home, &addresses));
            Applications {
                run: run.clone(),
                home: *home,
                homes: self.nodes(),
                addresses: addresses.clone(),
                builder: Client::builder().mode(self.mode).env(network),
                options: CallOptions { consistency, acks, ..CallOptions::default() },
                request_pause: APPLICATION_REQUEST_PAUSE,
            }
        };
        JoinSet::from_iter(self.nodes.keys().map(|home| beside(home).run_until(end)))
            .join_all()
            .await;
    }

    /// A server that exits by itself is to blame for that, and is judged by the guarantees.
    async fn breakdown(&self) -> anyhow::Error {
        loop {
            if let Some(node) = self.nodes.values().find(|it| it.process.was_killed_from_outside())
            {
                return anyhow!(
                    "server {} was killed by another program. Check whether the machine has run \
                     out of memory",
                    node.number
                );
            }
            sleep(POLL_PERIOD).await;
        }
    }

    async fn facts(&self) -> Vec<Fact> {
        let exits = self.nodes.values().filter_map(|node| node.process.check_alive().err());
        exits.map(|error| Fact::of(FactKind::Warning, error.to_string())).collect()
    }

    async fn leader(&self) -> Option<NodeId> {
        self.cp_leader().await
    }

    fn cannot(&self, action: ActionName) -> Option<String> {
        self.environment
            .lacks(action)
            .or_else(|| self.environment.network.as_ref().and(network::cannot(action)))
    }

    async fn set_links(&self, links: &BrokenLinks) -> anyhow::Result<()> {
        if let Some(network) = &self.environment.network {
            return network.set(links).await;
        }
        let mut current = self.links.lock().await;
        current.clone_from(links);
        let faults = self.link_faults(links);
        let replies =
            join_all(self.nodes.values().map(|node| self.set_faults(node, &faults))).await;
        replies.into_iter().collect()
    }

    async fn reached(&self, node: NodeId, deadline: Instant) -> anyhow::Result<Reach> {
        if let Some(network) = &self.environment.network {
            return network.reached(node, deadline).await;
        }
        let timeout = deadline.saturating_duration_since(Instant::now());
        let probe = Call::probe(PROBE_TIMEOUT + self.links.lock().await.longest_round_trip());
        let probes =
            self.node(node)?.caller.call(probe, &CallOptions::with_timeout(timeout)).await?;
        let responded = probes.into_iter().filter(|(_, has_responded)| *has_responded);
        Ok(Reach {
            fully: responded.filter_map(|(member, _)| self.node_of(member)).collect(),
            ..Reach::default()
        })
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

    async fn restart(&self, id: NodeId, _limit: Duration) -> anyhow::Result<()> {
        let node = self.node(id)?;
        self.start_with_faults(node).await?;

        loop {
            // Peers may permanently reject a node that has lost writes. The analysis decides
            // whether that is a violation.
            if self.is_ready(node).await || is_rejected(node).await {
                return Ok(());
            }
            if node.process.exit_status()?.is_some() {
                let last_line = node.process.last_log_line();
                // The node is not to blame if another program has taken its port.
                ensure!(!is_port_taken(&last_line), last_line);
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
        tokio::task::block_in_place(|| disk.fail_power())
    }

    async fn pause(&self, node: NodeId) -> anyhow::Result<()> {
        self.node(node)?.process.pause()
    }

    async fn resume(&self, node: NodeId) -> anyhow::Result<()> {
        self.node(node)?.process.resume()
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
        tokio::task::block_in_place(|| disk.fill())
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
        lock(&self.disk_faults).insert(node, fault);
        let caller = &self.node(node)?.caller;
        let options = CallOptions::with_timeout(RESPONSE_TIMEOUT);
        let wanted = Faults { disk: fault, ..caller.call(Call::faults(), &options).await? };
        let in_force = caller.call(Call::set_faults(&wanted), &options).await?;
        if in_force != wanted {
            bail!("it applied {in_force:?} instead of {wanted:?}");
        }
        Ok(())
    }

    async fn corrupt(&self, node: NodeId, seed: u64) -> anyhow::Result<CorruptionOutcome> {
        let node = self.node(node)?;
        let damage = disk::damage_file(&node.data_dir(), seed)?.description;
        node.start(&self.environment)?;
        // The caller has a timeout for this.
        loop {
            if node.process.check_alive().is_err() {
                return Ok(CorruptionOutcome::Rejected(format!(
                    "{damage}; it exited with: {}",
                    node.process.last_log_line()
                )));
            }
            if self.is_ready(node).await {
                return Ok(CorruptionOutcome::Runs(format!("{damage}; it still serves requests")));
            }
            sleep(POLL_PERIOD).await;
        }
    }

    async fn view(&self, node: NodeId, deadline: Instant) -> anyhow::Result<View> {
        let mut view =
            client::read_view(&self.node(node)?.caller, self.mode, node, deadline).await?;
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
            Mode::Ap => Ok(Some(client::read_conflicts(&self.node(node)?.caller, deadline).await?)),
        }
    }

    async fn watch(
        &self,
        node: NodeId,
        after: Option<&str>,
        prefix: Option<&str>,
        deadline: Instant,
    ) -> anyhow::Result<Box<dyn Watcher>> {
        watch::open(&self.node(node)?.caller, self.mode, after, prefix, deadline).await
    }

    async fn stop(self: Box<Self>) -> anyhow::Result<()> {
        let mut children =
            self.nodes.values().filter_map(|node| node.process.take_child()).collect::<Vec<_>>();
        // This blocks until the processes exit, so it must not run on an async worker thread.
        let in_time =
            tokio::task::spawn_blocking(move || stop_all(&mut children, STOP_TIMEOUT)).await?;
        if !in_time {
            bail!(
                "a server did not exit within {} s of SIGTERM and was killed",
                STOP_TIMEOUT.as_secs()
            );
        }
        Ok(())
    }
}
