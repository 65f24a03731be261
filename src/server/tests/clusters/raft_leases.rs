//! Helpers for lease requests to a `cp` cluster.

use quorate_api::{
    Action, Consistency, KeepAliveReply, LeaseId, LeaseStatus, NodeId, Outcome, Page, Query,
    QueryResult, Rejection,
};

use super::raft::{Cluster, command_call, query_call};
use crate::internals::{CommandFailure, KeepAlive, Registry};

pub fn id(text: &str) -> LeaseId {
    text.parse().unwrap()
}

/// Executes a command at a node, and panics if the request fails.
pub async fn execute(cluster: &Cluster, node: NodeId, action: Action) -> Outcome {
    cluster.nodes[&node].registry.execute(action, &command_call(10_000)).await.unwrap().value
}

pub fn create(lease: &str, ttl_ms: u64) -> Action {
    Action::CreateLease { lease: Some(id(lease)), ttl_ms, credential: None }
}

pub type KeepAliveResult = Result<KeepAliveReply, Rejection>;

/// Sends a keep-alive, and returns one result for each of its leases.
pub async fn keep_all(
    cluster: &Cluster,
    node: NodeId,
    keep: KeepAlive,
) -> Result<Vec<KeepAliveResult>, CommandFailure> {
    cluster.nodes[&node]
        .registry
        .keep_alive(keep, &command_call(10_000))
        .await
        .map(|reply| reply.value)
}

/// Keeps one lease alive through a node.
pub async fn keep(
    cluster: &Cluster,
    node: NodeId,
    lease: &str,
) -> Result<KeepAliveResult, CommandFailure> {
    let keep = KeepAlive { leases: vec![id(lease)], ..KeepAlive::default() };
    keep_all(cluster, node, keep).await.map(|mut kept| kept.pop().unwrap())
}

/// Looks up a lease with a linearizable read.
pub async fn status(
    cluster: &Cluster,
    node: NodeId,
    lease: &str,
) -> Result<LeaseStatus, Rejection> {
    let query = Query::Lease { lease: id(lease), page: Page::default() };
    let reply = cluster.nodes[&node]
        .registry
        .query(query, &query_call(Consistency::Linearizable, 10_000))
        .await;
    match reply.unwrap().value {
        QueryResult::Lease(status) => Ok(status),
        QueryResult::Rejected(rejection) => Err(rejection),
        other => panic!("{other:?}"),
    }
}
