//! Real nodes on simulated machines.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Parser;
use quorate_api::{Mode, NodeId};
use quorate_client::{Access, Call, CallOptions, Client, ServerClient};
use quorate_referee::BrokenLinks;
use quorate_server::internals::raft::RaftInsight;
use quorate_server::{Config, RunningNode, ServeArgs};
use quorate_table::Table;
pub use simulator::HTTP_PORT;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::credentials::{ADMIN, access_token};
use crate::machines::{Files, LinkState, Machine, Process, Simulation, lock};
use crate::rules::{Coverage, Monitor, ServerProcess};
use crate::truth::Truth;

const PEER_PORT: u16 = 7501;
pub const POLL_PERIOD: Duration = Duration::from_millis(50);
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Longer than the leases of a seed, and than anything that a server keeps for a while.
const REST: Duration = Duration::from_secs(30);
const EVENT_TIMEOUT: Duration = Duration::from_secs(8);

type Configure = Arc<dyn Fn(&mut Config) + Send + Sync>;

/// A cluster whose nodes have the numbers 1, 2, … The rules of the protocol are checked after
/// every step.
///
/// Methods that wait for the cluster need no timeout, because the simulation has a time limit.
pub struct Cluster {
    pub simulation: Simulation,
    pub nodes: BTreeMap<NodeId, Node>,
    /// A client of the initial nodes. It runs on the test's machine, which is never partitioned.
    pub client: Client,
    pub test: Process,
    configure: Configure,
    /// The number of initial nodes, which are also the seed nodes.
    initial_members: NodeId,
    monitor: Arc<Mutex<Monitor>>,
}

/// A slot in the cluster. It keeps its machine when its member is replaced.
pub struct Node {
    pub machine: Machine,
    pub caller: Arc<ServerClient>,
    process: Arc<Mutex<ServerProcess>>,
    terminate: Mutex<Arc<Notify>>,
    is_stopping: AtomicBool,
}

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    serve: ServeArgs,
}

impl Node {
    fn new(simulation: &Simulation, test: &Process, id: NodeId, monitor: &Mutex<Monitor>) -> Self {
        let machine = simulation.add_machine(&format!("server {id}"));
        let access =
            Access::in_env(Some(test.client_env())).credential(&access_token(ADMIN)).unwrap();
        let caller = Arc::new(
            ServerClient::with_access(&format!("http://{}:{HTTP_PORT}", machine.ip()), &access)
                .unwrap(),
        );
        let process = Arc::new(Mutex::new(ServerProcess { member: id, ..Default::default() }));
        lock(monitor).add_server(id, machine.clone(), process.clone());
        Self { machine, caller, process, terminate: Mutex::default(), is_stopping: false.into() }
    }

    /// Returns the node id of the member that currently occupies this slot.
    pub fn member(&self) -> NodeId {
        lock(&self.process).member
    }

    /// Returns the settings of the last start.
    pub fn config(&self) -> Config {
        Config::clone(lock(&self.process).config.as_ref().expect("the node has been started"))
    }

    pub fn peer_address(&self) -> SocketAddr {
        SocketAddr::new(self.machine.ip(), PEER_PORT)
    }

    /// Returns the internal Raft state of the process, even while it is paused.
    pub fn insight(&self) -> Option<RaftInsight> {
        if !self.machine.is_alive() {
            return None;
        }
        lock(&self.process).node.upgrade()?.raft_insight()
    }

    /// Lowers the memory limit of both tables in the current process, if there is one.
    pub fn limit_tables(&self, bytes: usize) {
        if let Some(node) = lock(&self.process).node.upgrade() {
            node.budget().limit_tables(bytes);
        }
    }

    pub async fn is_ready(&self, mode: Option<Mode>) -> bool {
        self.caller
            .call(Call::ready(mode), &CallOptions::with_timeout(REQUEST_TIMEOUT))
            .await
            .is_ok_and(|response| response.ready)
    }

    /// Waits until the node serves `mode`, or both modes for `None`. Fails if its process exits.
    pub async fn wait_until_ready(&self, mode: Option<Mode>) -> anyhow::Result<()> {
        while !self.is_ready(mode).await {
            if !self.machine.is_alive() {
                bail!("the process has exited: {}", self.machine.exit_message());
            }
            sleep(POLL_PERIOD).await;
        }
        Ok(())
    }

    /// Returns whether [`Self::terminate`] has been called since the node last started.
    pub fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Shuts the node down gracefully, as SIGTERM does, and waits until it has exited.
    pub async fn terminate(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        lock(&self.terminate).notify_one();
        while self.machine.is_alive() {
            sleep(Duration::from_millis(1)).await;
        }
    }
}

impl Cluster {
    /// Adds a cluster's machines without starting them. `configure` is called before each start.
    pub fn new(
        simulation: &Simulation,
        test: &Process,
        count: usize,
        configure: impl Fn(&mut Config) + Send + Sync + 'static,
    ) -> Self {
        let monitor = Monitor::start(simulation);
        let initial_members = count as NodeId;
        let nodes = (1..=initial_members)
            .map(|id| (id, Node::new(simulation, test, id, &monitor)))
            .collect::<BTreeMap<_, _>>();
        let client = client_of(
            &nodes.values().map(|node| node.caller.url().to_owned()).collect::<Vec<_>>(),
            test,
        );
        Self {
            simulation: simulation.clone(),
            nodes,
            client,
            test: test.clone(),
            configure: Arc::new(configure),
            initial_members,
            monitor,
        }
    }

    /// Starts one more node, which joins through the others. Returns its number, which is also its
    /// id unless a member has been replaced before.
    pub fn grow(&mut self, test: &Process) -> NodeId {
        let id = self.nodes.len() as NodeId + 1;
        self.nodes.insert(id, Node::new(&self.simulation, test, id, &self.monitor));
        self.start(id);
        id
    }

    /// Starts all nodes, and waits until each serves both modes and is sure.
    pub async fn start_all(&self) -> anyhow::Result<()> {
        self.nodes.keys().for_each(|id| self.start(*id));
        for (id, node) in &self.nodes {
            node.wait_until_ready(None)
                .await
                .with_context(|| format!("server {id} does not serve"))?;
            let status = || async {
                node.caller.call(Call::cluster(), &CallOptions::with_timeout(REQUEST_TIMEOUT)).await
            };
            while !status()
                .await
                .is_ok_and(|status| status.nodes.iter().all(|node| node.sure == Some(true)))
            {
                sleep(20 * POLL_PERIOD).await;
            }
        }
        Ok(())
    }

    pub fn truth(&self) -> Truth {
        Truth::of(self.nodes.iter().map(|(id, node)| (*id, &node.machine)))
    }

    pub fn urls(&self) -> Vec<String> {
        self.nodes.values().map(|node| node.caller.url().to_owned()).collect()
    }

    /// Starts a node. All nodes have the same flags, except for their names and addresses.
    pub fn start(&self, id: NodeId) {
        self.start_with(id, |_| {});
    }

    /// Starts a node with the settings of its last start, unless it has a process.
    pub fn restart(&self, id: NodeId) {
        if !self.nodes[&id].machine.is_alive() {
            self.start_with(id, |config| *config = self.nodes[&id].config());
        }
    }

    /// Like `start`, with other settings for this one start.
    pub fn start_with(&self, id: NodeId, configure: impl FnOnce(&mut Config)) {
        let node = &self.nodes[&id];
        let seeds = self
            .nodes
            .range(..=self.initial_members)
            .map(|(_, node)| node.peer_address().to_string());
        let seeds = seeds.collect::<Vec<_>>().join(",");
        let ip = node.machine.ip();
        let peer = node.peer_address();
        let flags = format!(
            "node --name=node-{id} --http={ip}:{HTTP_PORT} --peer={peer} --data=/data \
             --seeds={seeds}"
        );
        let flags = format!(
            "{flags} --bootstrap-expect={} --found-after-ms=0 --memory=1GiB",
            self.initial_members
        );
        let mut config = Config::try_from(Flags::parse_from(flags.split(' ')).serve).unwrap();
        config.counts_from_one = true;
        (self.configure)(&mut config);
        configure(&mut config);
        let member = node.member();
        let config = Arc::new(config);
        *lock(&node.process) =
            ServerProcess { member, config: Some(config.clone()), node: Weak::new() };
        let terminate = Arc::new(Notify::new());
        *lock(&node.terminate) = terminate.clone();
        node.is_stopping.store(false, Ordering::Relaxed);
        let state = node.process.clone();
        node.machine.start(move |process| async move {
            let serving = serve(Config::clone(&config), &process, &state, &terminate);
            serving.await.unwrap_or_else(|error| format!("{error:#}"))
        });
    }

    /// Returns the running node that leads in the highest term.
    pub fn leader(&self) -> Option<NodeId> {
        let running = self.nodes.iter().filter(|(_, node)| node.machine.is_running());
        running.filter_map(|(id, node)| Some((node.insight()?.leads?, *id))).max().map(|(_, id)| id)
    }

    /// Returns the term of [`leader`](Self::leader).
    pub fn leading_term(&self) -> Option<u64> {
        self.nodes[&self.leader()?].insight()?.leads
    }

    /// Returns the members that have led so far, in the order of their terms.
    pub fn leaders(&self) -> Vec<NodeId> {
        lock(&self.monitor).world.raft.leaders.values().copied().collect()
    }

    /// Waits for something that a node does, without delay. Returns false if it does not happen
    /// within a few seconds.
    pub async fn wait_for_event(&self, mut has_happened: impl FnMut() -> bool) -> bool {
        let waiting = async {
            while !has_happened() {
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(EVENT_TIMEOUT, waiting).await.is_ok()
    }

    /// Returns the slot in which a member runs.
    pub fn node_of(&self, member: NodeId) -> Option<NodeId> {
        self.nodes.iter().find(|(_, node)| node.member() == member).map(|(id, _)| *id)
    }

    /// Breaks exactly these links between nodes, and repairs all others.
    pub fn set_links(&self, links: &BrokenLinks) {
        self.simulation.note(&format!("LINKS are {links:?}"));
        let pairs =
            self.nodes.keys().flat_map(|from| self.nodes.keys().map(move |to| (*from, *to)));
        self.simulation.set_links(pairs.map(|pair| {
            let state = LinkState {
                is_partitioned: links.partition.contains(&pair),
                loss_percent: links.loss.get(&pair).copied().unwrap_or(0),
                delay_ms: links.delay.get(&pair).copied().unwrap_or(0).into(),
            };
            ((self.nodes[&pair.0].machine.ip(), self.nodes[&pair.1].machine.ip()), state)
        }));
    }

    /// Removes the member of a node from the cluster.
    pub async fn remove(&self, id: NodeId) -> Result<(), quorate_client::Error> {
        self.client.call(Call::remove_node(self.nodes[&id].member())).await.map(drop)
    }

    /// Kills and removes the member of a node, and lets a new one join there with an empty disk.
    pub async fn replace(&self, id: NodeId) -> anyhow::Result<()> {
        let node = &self.nodes[&id];
        node.machine.kill();
        while self.remove(id).await.is_err() {
            sleep(POLL_PERIOD).await;
        }
        node.machine.replace_disk(None);
        self.start(id);
        node.wait_until_ready(None).await
    }

    /// Gives a killed node an older copy of its disk, or an empty one.
    pub fn replace_disk(&self, id: NodeId, copy: Option<Files>) {
        self.nodes[&id].machine.replace_disk(copy);
        lock(&self.monitor).world.raft.forget(self.nodes[&id].member());
    }

    /// Allows several clusters and copies of nodes, whose logs cannot be compared by their ids.
    pub fn disable_raft_checks(&self) {
        lock(&self.monitor).world.raft.is_disabled = true;
    }

    /// Checks only Raft's safety from now on, so that an injected bug reaches a later check.
    pub fn disable_rules(&self) {
        lock(&self.monitor).disable_rules();
    }

    /// Lets a cluster calm down whose clients have all ended, and checks that it comes to rest.
    pub async fn calm_down(&self) -> anyhow::Result<()> {
        self.simulation.note("THE CLUSTER CALMS DOWN");
        sleep(REST).await;
        self.check_rules_at_rest()
    }

    /// Checks that nothing is counted, reserved or queued any more. No fault may be active, and no
    /// client may have sent a request for a while.
    pub fn check_rules_at_rest(&self) -> anyhow::Result<()> {
        lock(&self.monitor).check_at_rest()
    }

    /// Returns the table of `cp` at a revision, if a node has had it at the end of a step.
    pub fn table_at(&self, revision: u64) -> Option<Table> {
        lock(&self.monitor).world.raft.tables.get(&revision).cloned()
    }

    pub fn coverage(&self) -> Coverage {
        lock(&self.monitor).world.raft.coverage()
    }
}

/// Returns a `cp` client that runs in a simulated process.
pub fn client_of(urls: &[String], process: &Process) -> Client {
    let builder = Client::builder().endpoints(urls).credential(access_token(ADMIN));
    builder.env(process.client_env()).build().unwrap()
}

/// Runs a node as `quorate serve` does, and returns its exit message.
async fn serve(
    config: Config,
    process: &Process,
    state: &Mutex<ServerProcess>,
    terminate: &Notify,
) -> anyhow::Result<String> {
    let node = Arc::new(RunningNode::start(config, process.env()).await?);
    lock(state).member = node.id();
    lock(state).node = Arc::downgrade(&node);
    let reason = tokio::select! {
        () = terminate.notified() => "terminated".to_owned(),
        reason = node.removed() => reason,
    };
    node.drain(Duration::ZERO).await;
    Arc::into_inner(node).context("only a check holds the node, between two steps")?.stop().await;
    Ok(reason)
}
