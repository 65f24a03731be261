//! An in-process `ap` cluster, whose registries a test calls directly.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_api::{
    Action, Consistency, Entry, LeaseId, Meta, NodeId, Outcome, Page, PeerState, Query,
    QueryResult, Rejection, Reply, Token,
};
use tokio::time::Instant;

use super::transport::{bind, isolate};
use super::{register, temporary, test_env};
use crate::Env;
use crate::internals::env::Clock;
use crate::internals::gossip::{self, GossipConfig, GossipNode};
use crate::internals::net::{Direction, InjectedFault, PeerTransport};
use crate::internals::{CommandOptions, QueryFailure, QueryOptions, Registry};

/// A watcher that lags by more events is disconnected.
pub const WATCH_HISTORY: usize = 200;

pub struct Node {
    pub gossip: GossipNode,
    pub transport: PeerTransport,
}

/// A cluster of `ap` nodes, which share one environment and one clock.
pub struct Cluster {
    /// The running nodes. A killed node is absent.
    pub nodes: BTreeMap<NodeId, Node>,
    /// The address of every member. A node keeps its address across restarts.
    addrs: BTreeMap<NodeId, String>,
    /// A simulated disk uses only the path of this directory.
    pub directory: tempfile::TempDir,
    /// Adjusts the settings of a node each time that it starts.
    tune: fn(&mut GossipConfig),
    /// The highest incarnation so far. Each restart takes the next one.
    incarnations: u64,
    env: Env,
    pub clock: Arc<JumpingClock>,
}

/// The machine's clocks, which a test can move forward.
pub struct JumpingClock {
    machine: Arc<dyn Clock>,
    /// The time by which the wall clock has jumped forward.
    pub ahead_ms: AtomicU64,
    /// The time for which the machine appears to have been suspended.
    pub suspended_ms: AtomicU64,
}

impl Clock for JumpingClock {
    fn wall(&self) -> Duration {
        self.machine.wall() + Duration::from_millis(self.ahead_ms.load(Ordering::Relaxed))
    }

    fn boot(&self) -> Duration {
        self.machine.boot() + Duration::from_millis(self.suspended_ms.load(Ordering::Relaxed))
    }
}

impl Cluster {
    pub async fn start(nodes: u64) -> Self {
        Self::start_in(test_env(), nodes).await
    }

    pub async fn start_in(env: Env, nodes: u64) -> Self {
        Self::start_tuned(env, nodes, |_| {}).await
    }

    /// Starts a cluster in which `tune` adjusts the settings of each node.
    pub async fn start_tuned(mut env: Env, nodes: u64, tune: fn(&mut GossipConfig)) -> Self {
        let clock = Arc::new(JumpingClock {
            machine: env.clock,
            ahead_ms: 0.into(),
            suspended_ms: 0.into(),
        });
        env.clock = clock.clone();

        let directory = temporary();

        // Every node needs all addresses when it starts, so all ports are bound first.
        let mut bound = Vec::new();
        for node in 1..=nodes {
            bound.push(bind(&env, node, node * 1000, "127.0.0.1:0").await);
        }
        let addrs = bound
            .iter()
            .map(|transport| (transport.identity().node, transport.local_addr().to_string()))
            .collect();

        let mut cluster = Self {
            nodes: BTreeMap::new(),
            addrs,
            directory,
            tune,
            incarnations: nodes * 1000,
            env,
            clock,
        };
        for transport in bound {
            cluster.start_node(transport).await;
        }

        cluster.wait("every node serves and sees all others", Self::is_connected).await;
        cluster
    }

    /// Returns whether every node serves requests and reaches all its peers.
    async fn is_connected(&self) -> bool {
        let peers = self.addrs.len().saturating_sub(1);
        for node in self.nodes.values() {
            if node.gossip.registry.ready(soon()).await.is_err() {
                return false;
            }

            let reply = self.query(node, names(), Consistency::Local).await.unwrap();
            if reply.provenance.peers != Some((peers, peers)) {
                return false;
            }
        }
        true
    }

    /// Starts the node that owns this transport, with the data directory of its last incarnation.
    pub async fn start_node(&mut self, transport: PeerTransport) {
        let node = transport.identity().node;
        let data = self.directory.path().join(node.to_string());
        let mut config = GossipConfig::new(node, self.addrs.clone(), data);
        config.env = self.env.clone();
        config.watch_history = WATCH_HISTORY;
        config.watch_progress = Duration::from_millis(300);
        (self.tune)(&mut config);

        let gossip = gossip::start(config, transport.clone()).await.unwrap();
        self.nodes.insert(node, Node { gossip, transport });
    }

    /// Stops a node abruptly, like `kill -9`.
    pub fn kill(&mut self, node: NodeId) {
        let node = self.nodes.remove(&node).unwrap();
        node.transport.close();
    }

    /// Starts a new incarnation of a killed node, at the same address.
    pub async fn restart(&mut self, node: NodeId) {
        self.incarnations += 1;
        let addr = self.addrs[&node].clone();
        let transport = bind(&self.env, node, self.incarnations, &addr).await;
        self.start_node(transport).await;
    }

    /// Starts a new incarnation of a node, which cannot reach any peer yet.
    pub async fn restart_alone(&mut self, node: NodeId) {
        self.incarnations += 1;
        let transport = bind(&self.env, node, self.incarnations, &self.addrs[&node].clone()).await;

        // The faults are set before the node starts, so that none of its messages gets out.
        let drop = InjectedFault { drop: true, ..InjectedFault::default() };
        transport.faults().set(self.addrs.keys().map(|peer| ((*peer, Direction::Outgoing), drop)));
        self.start_node(transport).await;
    }

    /// Cuts every link between these nodes and all others, and restores the rest.
    pub fn partition(&self, side: &[NodeId]) {
        for (id, node) in &self.nodes {
            isolate(
                &node.transport,
                self.addrs.keys().filter(|peer| side.contains(peer) != side.contains(id)),
            );
        }
    }

    /// Cuts the link between two nodes. The others still reach both.
    pub fn block_link(&self, one: NodeId, other: NodeId) {
        isolate(&self.nodes[&one].transport, &[other]);
        isolate(&self.nodes[&other].transport, &[one]);
    }

    pub fn heal(&self) {
        self.partition(&[]);
    }

    /// Polls a condition for up to 15 s, and returns how long it took to become true.
    pub async fn wait<'a, F: Future<Output = bool>>(
        &'a self,
        what: &str,
        holds: impl Fn(&'a Self) -> F,
    ) -> Duration {
        let began = Instant::now();
        while !holds(self).await {
            assert!(began.elapsed() < Duration::from_secs(15), "timed out waiting until: {what}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        began.elapsed()
    }

    /// Executes a command, and waits until `acks` nodes have it (protocol A8).
    pub async fn execute(&self, node: NodeId, action: Action, acks: usize) -> Reply<Outcome> {
        let call = CommandOptions { acks, ..CommandOptions::new(soon()) };
        self.nodes[&node].gossip.registry.execute(action, &call).await.unwrap()
    }

    pub async fn register(&self, node: NodeId, name: &str, owner: &str) -> Outcome {
        self.execute(node, register(name, owner), 1).await.value
    }

    pub async fn query(
        &self,
        node: &Node,
        query: Query,
        consistency: Consistency,
    ) -> Result<Reply<QueryResult>, QueryFailure> {
        let call = QueryOptions::new(soon(), consistency);
        node.gossip.registry.query(query, &call).await
    }

    /// Returns the owner of a name according to a node's local state.
    pub async fn owner(&self, node: NodeId, name: &str) -> Option<String> {
        match self.query(&self.nodes[&node], whereis(name), Consistency::Local).await.unwrap().value
        {
            QueryResult::Entry(entry) => Some(entry.holder_text().to_owned()),
            QueryResult::Rejected(Rejection::NotFound) => None,
            other => panic!("{other:?}"),
        }
    }

    /// Returns whether every running node shows this owner for a name.
    pub async fn all_say(&self, name: &str, owner: Option<&str>) -> bool {
        for node in self.nodes.keys() {
            if self.owner(*node, name).await.as_deref() != owner {
                return false;
            }
        }
        true
    }

    /// Returns whether all running nodes report the same counts and the same digest.
    pub fn agree(&self) -> bool {
        let views = self.nodes.values().map(|node| {
            let status = node.gossip.status();
            (status.names, status.members, status.digest, status.conflicts)
        });
        let views = views.collect::<Vec<_>>();
        views.windows(2).all(|pair| pair[0] == pair[1])
    }

    /// Returns whether a node considers all of these peers down.
    pub fn all_down(&self, node: NodeId, peers: &[NodeId]) -> bool {
        let states = self.nodes[&node].gossip.peer_states();
        peers.iter().all(|peer| states[peer] == PeerState::Down)
    }
}

/// Returns a deadline that a request does not reach, even on a busy machine.
pub fn soon() -> Instant {
    Instant::now() + Duration::from_secs(20)
}

pub fn unregister(name: &str, token: Option<Token>) -> Action {
    Action::Unregister { name: name.parse().unwrap(), token }
}

/// Returns the command that adds a member to the group `g`.
pub fn join(member: &str, lease: Option<&LeaseId>) -> Action {
    let group = "g".parse().unwrap();
    let member = member.parse().unwrap();
    Action::Join { group, member, meta: Meta::empty(), lease: lease.cloned() }
}

pub fn create_lease(lease: &LeaseId, ttl_ms: u64) -> Action {
    Action::CreateLease { lease: Some(lease.clone()), ttl_ms, credential: None }
}

pub fn whereis(name: &str) -> Query {
    Query::Whereis { name: name.parse().unwrap(), token: None }
}

pub fn names() -> Query {
    Query::Names { page: Page::default() }
}

pub fn granted(outcome: Outcome) -> Entry {
    match outcome {
        Outcome::Granted { entry, .. } => entry,
        other => panic!("{other:?}"),
    }
}
