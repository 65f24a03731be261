//! The requests that a test sends to the nodes of a simulated cluster, and its views of their
//! state.

use quorate_api::{
    Action, ApStatus, Condition, Entry, KeepAlive, KeepAliveReply, LeaseId, Meta, NodeId, Outcome,
    Query, QueryResult, Rejection, Token,
};

use super::cluster::{TestCluster, register, whereis};
use crate::contacts::Liveness;
use crate::crdt::lease_timers::LeaseState;
use crate::crdt::operation::{Grant, Operation};
use crate::crdt::version_vector::OpId;

impl TestCluster {
    /// Executes a command immediately. A registration does not ask an arbiter (protocol A16).
    pub fn execute(&mut self, node: NodeId, action: Action) -> Outcome {
        self.with(node, |core, now, _| core.execute(None, &action, now)).outcome
    }

    /// Registers a name without a lease, if the name is free.
    pub fn register(&mut self, node: NodeId, name: &str, owner: &str) -> Outcome {
        self.execute(node, register(name, owner, Condition::Free))
    }

    /// Creates a lease and returns its id.
    pub fn lease(&mut self, node: NodeId, ttl_ms: u64) -> LeaseId {
        let create = Action::CreateLease { lease: None, ttl_ms, credential: None };
        match self.execute(node, create) {
            Outcome::LeaseCreated { lease, .. } => lease,
            other => panic!("{other:?}"),
        }
    }

    /// Keeps a lease alive through a node.
    pub fn keep(&mut self, node: NodeId, lease: &LeaseId) -> Result<KeepAliveReply, Rejection> {
        let keep = KeepAlive { leases: vec![lease.clone()], ..KeepAlive::default() };
        self.keep_all(node, &keep).remove(0)
    }

    /// Advances time, and keeps a lease alive through a node every 250 ms.
    pub fn run_keeping(&mut self, ms: u64, node: NodeId, lease: &LeaseId) {
        for _ in 0..ms / 250 {
            self.keep(node, lease).expect("the lease lives");
            self.run(250);
        }
    }

    /// Keeps leases alive through a node, which first looks for those that it does not know.
    pub fn keep_all(
        &mut self,
        node: NodeId,
        keep: &KeepAlive,
    ) -> Vec<Result<KeepAliveReply, Rejection>> {
        let is_decided = |cluster: &Self| {
            keep.leases.iter().all(|lease| cluster.nodes[&node].lease_view().is_decided(lease))
        };

        // Like a server, the node waits briefly for a lease whose creation may still be in flight.
        if !is_decided(self) {
            self.with(node, |core, now, effects| {
                keep.leases.iter().for_each(|lease| core.look_for(lease, now, effects))
            });
            let until_ms = self.now_ms + 200;
            while self.now_ms < until_ms && !is_decided(self) {
                self.run(1);
            }
        }

        self.with(node, |core, now, _| core.keep_alive(keep, now))
    }

    /// Registers a name under a lease, if the name is free.
    pub fn register_with(
        &mut self,
        node: NodeId,
        name: &str,
        owner: &str,
        lease: &LeaseId,
    ) -> Outcome {
        let name = name.parse().unwrap();
        let owner = owner.parse().unwrap();
        let lease = Some(lease.clone());
        self.execute(
            node,
            Action::Register {
                name,
                owner,
                meta: Meta::empty(),
                lease,
                condition: Condition::Free,
            },
        )
    }

    /// Returns what the node `at` thinks of a peer.
    pub fn liveness(&self, at: NodeId, peer: NodeId) -> Liveness {
        self.nodes[&at].contacts().liveness(peer)
    }

    pub fn lease_state(&self, node: NodeId, lease: &LeaseId) -> LeaseState {
        self.nodes[&node].map().timers.state(lease)
    }

    pub fn status(&self, node: NodeId) -> ApStatus {
        self.nodes[&node].status(self.now(node))
    }

    pub fn query(&self, node: NodeId, query: &Query) -> QueryResult {
        self.nodes[&node].query(query, false, self.now(node))
    }

    /// Runs a query that includes hidden entries.
    pub fn query_hidden(&self, node: NodeId, query: &Query) -> QueryResult {
        self.nodes[&node].query(query, true, self.now(node))
    }

    /// Returns the entry that a node shows for a name.
    pub fn owner(&self, node: NodeId, name: &str) -> Option<Entry> {
        match self.query(node, &whereis(name, None)) {
            QueryResult::Entry(entry) => Some(entry),
            _ => None,
        }
    }

    /// Returns the owner that each node shows for a name, in the order of their ids. Dead nodes are
    /// left out.
    pub fn owners(&self, name: &str) -> Vec<Option<String>> {
        let entries = self.nodes.keys().map(|node| self.owner(*node, name));
        entries.map(|entry| entry.map(|entry| entry.holder_text().to_owned())).collect()
    }

    /// Returns the grant that has this fencing token, even if it has since been removed.
    pub fn grant(&self, token: Token) -> &Grant {
        let Token::Ap(token) = token else { panic!("an ap token") };
        match &self.made[&OpId::of(&token)] {
            Operation::Add(grant) => grant,
            other => panic!("no grant: {other:?}"),
        }
    }

    /// Returns the losers of all conflict records at a node.
    pub fn losers(&self, node: NodeId) -> Vec<String> {
        self.nodes[&node]
            .conflicts(None, 1_000)
            .into_iter()
            .map(|record| record.loser.owner.to_string())
            .collect()
    }
}
