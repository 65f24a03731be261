//! An in-process `cp` cluster, whose registries a test calls directly.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use quorate_api::injected_bugs::InjectedBugs;
use quorate_api::{
    Action, Condition, Consistency, FailureReason, NodeId, Outcome, Page, Query, QueryResult,
    Rejection,
};
use tempfile::TempDir;
use tokio::time::Instant;

use super::transport::{bind, isolate};
use super::{register, temporary, test_env};
use crate::Env;
use crate::internals::injected_bugs::BuggyRegistry;
use crate::internals::net::{Direction, InjectedFault, PeerTransport};
use crate::internals::raft::{ClusterMember, RaftConfig, RaftNode, RaftStartError, Timing, start};
use crate::internals::{
    CommandFailure, CommandOptions, MembershipChange, MembershipOutcome, MembershipRejection,
    QueryFailure, QueryOptions, Registry,
};

/// Short timeouts for fast tests, in the same ratios as the defaults.
pub fn timing() -> Timing {
    let ms = Duration::from_millis;
    Timing { heartbeat: ms(60), election_min: ms(300), election_max: ms(600) }
}

/// A cluster of `cp` nodes, which share one environment.
pub struct Cluster {
    /// The running nodes. A stopped node is absent.
    pub nodes: BTreeMap<NodeId, RaftNode>,
    transports: BTreeMap<NodeId, PeerTransport>,
    /// The address of every node that was ever started. A node keeps it across restarts.
    members: BTreeMap<NodeId, String>,
    /// A simulated disk uses only the path of this directory.
    data: TempDir,
    env: Env,
    /// Adjusts the settings of a node each time that it starts.
    tune: fn(&mut RaftConfig),
}

impl Cluster {
    pub async fn start(count: u64) -> Self {
        Self::start_tuned(count, |_| {}).await
    }

    pub async fn start_tuned(count: u64, tune: fn(&mut RaftConfig)) -> Self {
        Self::start_in(test_env(), count, tune).await
    }

    /// Starts `count` nodes in this environment, without waiting for a leader.
    pub async fn start_in(env: Env, count: u64, tune: fn(&mut RaftConfig)) -> Self {
        let data = temporary();
        let nodes = BTreeMap::new();
        let transports = BTreeMap::new();
        let members = BTreeMap::new();
        let mut cluster = Self { nodes, transports, members, data, env, tune };

        // Every node needs all addresses when it starts, so all ports are bound first.
        for id in 1..=count {
            let transport = cluster.bind(id, "127.0.0.1:0").await;
            cluster.members.insert(id, transport.local_addr().to_string());
            cluster.transports.insert(id, transport);
        }

        for id in 1..=count {
            cluster.run(id).await.unwrap();
        }
        cluster
    }

    /// Starts a node that is not a member yet, and returns its address for peers.
    pub async fn newcomer(&mut self, id: NodeId) -> String {
        let transport = self.bind(id, "127.0.0.1:0").await;
        let at = transport.local_addr().to_string();
        self.members.insert(id, at.clone());
        self.transports.insert(id, transport);
        self.run(id).await.unwrap();
        at
    }

    /// Binds a transport for a new incarnation of a node.
    async fn bind(&self, id: NodeId, at: &str) -> PeerTransport {
        bind(&self.env, id, self.env.random(), at).await
    }

    /// Starts a node whose transport is already bound.
    async fn run(&mut self, id: NodeId) -> Result<(), RaftStartError> {
        let mut config = RaftConfig::new(id, self.members.clone(), self.data_dir(id));
        config.timing = timing();
        config.env = self.env.clone();
        (self.tune)(&mut config);

        self.nodes.insert(id, start(config, self.transports[&id].clone()).await?);
        Ok(())
    }

    pub fn data_dir(&self, id: NodeId) -> PathBuf {
        self.data.path().join(id.to_string())
    }

    /// Stops a node, as if its process had ended.
    pub async fn stop(&mut self, id: NodeId) {
        self.transports.remove(&id).unwrap().close();
        self.nodes.remove(&id).unwrap().stop().await;
    }

    /// Returns a transport that claims to be this node, which is stopped.
    pub async fn outsider(&self, id: NodeId) -> PeerTransport {
        self.bind(id, &self.members[&id]).await
    }

    /// Returns a transport at another port that claims to be this node, which may be running.
    pub async fn impostor(&self, id: NodeId) -> PeerTransport {
        self.bind(id, "127.0.0.1:0").await
    }

    pub async fn restart(&mut self, id: NodeId) {
        self.try_restart(id).await.unwrap();
    }

    /// Starts a stopped node again, with its data directory and its address.
    pub async fn try_restart(&mut self, id: NodeId) -> Result<(), RaftStartError> {
        self.transports.insert(id, self.bind(id, &self.members[&id]).await);
        self.run(id).await
    }

    /// Cuts every link between these nodes and all others, and restores the rest.
    pub fn partition(&self, side: &[NodeId]) {
        for (id, transport) in &self.transports {
            isolate(
                transport,
                self.members.keys().filter(|peer| side.contains(peer) != side.contains(id)),
            );
        }
    }

    /// Delays everything that this node receives, and restores all other links.
    pub fn delay(&self, node: NodeId, delay: Duration) {
        let late = InjectedFault { delay, ..InjectedFault::default() };
        for (id, transport) in &self.transports {
            let delays = self.members.keys().map(|peer| ((*peer, Direction::Incoming), late));
            transport.faults().set(if *id == node { delays.collect() } else { Vec::new() });
        }
    }

    /// Returns a node's address for its peers.
    pub fn address(&self, id: NodeId) -> String {
        self.members[&id].clone()
    }

    /// Waits until all running nodes agree on a leader.
    pub async fn leader(&self) -> NodeId {
        self.leader_among(&self.members.keys().copied().collect::<Vec<_>>()).await
    }

    /// Waits until all running nodes of this side agree on a leader among them.
    pub async fn leader_among(&self, side: &[NodeId]) -> NodeId {
        let deadline = Instant::now() + Duration::from_secs(20);
        loop {
            let running = self.nodes.iter().filter(|(id, _)| side.contains(id));
            let mut leaders = running.map(|(_, node)| node.status().leader).collect::<Vec<_>>();
            leaders.dedup();

            // The nodes may still agree on a leader that has been stopped or partitioned.
            if let [Some(leader)] = leaders[..]
                && side.contains(&leader)
                && self.nodes.contains_key(&leader)
            {
                return leader;
            }

            assert!(Instant::now() < deadline, "no leader among {side:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub async fn register(
        &self,
        node: NodeId,
        name: &str,
        owner: &str,
    ) -> Result<Outcome, CommandFailure> {
        let registry = &self.nodes[&node].registry;
        registry.execute(register(name, owner), &command_call(3_000)).await.map(|reply| reply.value)
    }

    /// Returns a node's registry with these bugs injected.
    pub fn buggy(&self, node: NodeId, bugs: InjectedBugs) -> BuggyRegistry {
        BuggyRegistry::cp(self.nodes[&node].registry.clone(), bugs)
    }

    pub async fn whereis(
        &self,
        node: NodeId,
        name: &str,
        level: Consistency,
    ) -> Result<Option<String>, FailureReason> {
        whereis(&self.nodes[&node], name, level).await
    }
}

/// Returns the owner of a name, or `None` if the name is free.
pub async fn whereis(
    node: &RaftNode,
    name: &str,
    consistency: Consistency,
) -> Result<Option<String>, FailureReason> {
    whereis_in(&*node.registry, name, consistency).await
}

pub async fn whereis_in(
    registry: &dyn Registry,
    name: &str,
    consistency: Consistency,
) -> Result<Option<String>, FailureReason> {
    let query = Query::Whereis { name: name.parse().unwrap(), token: None };
    match registry.query(query, &query_call(consistency, 3_000)).await {
        Ok(reply) => match reply.value {
            QueryResult::Entry(entry) => Ok(Some(entry.holder_text().to_owned())),
            QueryResult::Rejected(Rejection::NotFound) => Ok(None),
            other => panic!("{other:?}"),
        },
        Err(QueryFailure(reason)) => Err(reason),
    }
}

/// Returns the options of a command that times out after `timeout_ms`.
pub fn command_call(timeout_ms: u64) -> CommandOptions {
    CommandOptions::new(Instant::now() + Duration::from_millis(timeout_ms))
}

/// Returns the options of a query that times out after `timeout_ms`.
pub fn query_call(consistency: Consistency, timeout_ms: u64) -> QueryOptions {
    let deadline = Instant::now() + Duration::from_millis(timeout_ms);
    QueryOptions::new(deadline, consistency)
}

pub fn is_granted(outcome: &Result<Outcome, CommandFailure>) -> bool {
    matches!(outcome, Ok(Outcome::Granted { .. }))
}

/// Returns a registration whose metadata is padded with `meta_len` bytes.
pub fn with_meta(name: &str, meta_len: usize) -> Action {
    let meta = format!("{{\"fill\":\"{}\"}}", "x".repeat(meta_len)).parse().unwrap();
    let name = name.parse().unwrap();
    let owner = "a".parse().unwrap();
    Action::Register { name, owner, meta, lease: None, condition: Condition::Free }
}

/// Counts the names with this prefix, by linearizable reads of all pages.
pub async fn count_names(node: &RaftNode, prefix: &str) -> usize {
    let mut page = Page { prefix: prefix.into(), limit: 1000, ..Page::default() };
    let mut count = 0;
    loop {
        let call = query_call(Consistency::Linearizable, 20_000);
        let reply = node.registry.query(Query::Names { page: page.clone() }, &call).await.unwrap();
        let QueryResult::Entries { entries, next } = reply.value else {
            panic!("expected a list of entries")
        };

        count += entries.len();
        match next {
            Some(next) => page.after = Some(next),
            None => return count,
        }
    }
}

/// The result of a membership change. The outer error is a failure of the request, and the inner
/// one is the leader's rejection.
pub type ChangeResult = Result<Result<MembershipOutcome, MembershipRejection>, CommandFailure>;

/// Requests a membership change, and follows redirects to the leader as a client does.
pub async fn change(
    cluster: &Cluster,
    mut through: NodeId,
    change: MembershipChange,
) -> ChangeResult {
    loop {
        match cluster.nodes[&through].registry.change(change.clone(), &command_call(8_000)).await {
            Err(CommandFailure::NotApplied(FailureReason::NotLeader { leader: Some(leader) })) => {
                through = leader
            }
            outcome => return outcome,
        }
    }
}

/// Retries a change as long as the error may be temporary.
pub async fn change_members(
    cluster: &Cluster,
    through: NodeId,
    wanted: MembershipChange,
) -> ChangeResult {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let outcome = change(cluster, through, wanted.clone()).await;
        let may_be_temporary = matches!(
            outcome,
            Ok(Err(MembershipRejection::Behind { .. }
                | MembershipRejection::UnderWay
                | MembershipRejection::CannotLead { .. }))
                | Err(CommandFailure::NotApplied(FailureReason::NoLeader))
                | Err(CommandFailure::Unknown(_))
        );
        if !may_be_temporary || Instant::now() >= deadline {
            return outcome;
        }

        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns the change that adds the node with this id, which must be unused.
pub fn addition(id: NodeId, peer: &str) -> MembershipChange {
    MembershipChange::Add {
        member: ClusterMember { name: format!("node-{id}"), disk: id, ..ClusterMember::new(peer) },
    }
}
