//! `cp` nodes that run in the test's own process, and whose registries are called directly.

mod batch;
mod cluster;
mod failover;
mod histories;
mod leases;
mod log_limit;
mod members;
mod outcomes;
mod slow_followers;
mod votes;
mod watch_cluster;

use quorate_server::internals::clusters::raft::Cluster;
use quorate_server::internals::raft::RaftConfig;

use super::env_of;
use crate::machines::Process;

pub async fn start(test: &Process, count: u64) -> Cluster {
    start_tuned(test, count, |_| {}).await
}

async fn start_tuned(test: &Process, count: u64, tune: fn(&mut RaftConfig)) -> Cluster {
    Cluster::start_in(env_of(test), count, tune).await
}
