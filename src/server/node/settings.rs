//! Derives the settings of a node's parts from its configuration: the addresses that it advertises,
//! and the settings of its two registries, `cp` (Raft) and `ap` (gossip).
//!
//! A node *advertises* the addresses that others should dial, which can differ from those that it
//! listens on. For example, a node that listens on `0.0.0.0:7501` may advertise `db-1:7501`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use quorate_api::NodeId;

use super::config::{Config, leads_to};
use super::flags::host_name;
use super::identity::StoredIdentity;
use crate::env::Env;
use crate::gossip::GossipConfig;
use crate::limits::{BUDGET_MIN, Budget};
use crate::net::identity::{NodeInfo, RELEASE};
use crate::raft::RaftConfig;
use crate::raft::replication::autopilot::DeadMemberPolicy;
use crate::raft::storage::log::store::LogLimits;

const HEARTBEATS_PER_ELECTION_TIMEOUT: u32 = 4;

/// Returns the description of this node that peers get in a handshake. The caller adds the id of
/// this start and the memory budget.
pub fn own_info(
    config: &Config,
    identity: &StoredIdentity,
    http_listener: SocketAddr,
    peer_address: String,
) -> NodeInfo {
    NodeInfo {
        name: identity.name.clone(),
        release: RELEASE.to_owned(),
        versions: config.versions,
        disk: identity.disk,
        http: advertised_http_url(config, http_listener, &peer_address),
        peer: peer_address,
        ..NodeInfo::default()
    }
}

/// Returns the URL at which clients reach this node, given its HTTP listener and peer address.
fn advertised_http_url(config: &Config, listener: SocketAddr, peer_address: &str) -> String {
    if let Some(url) = &config.advertise_http {
        return url.clone();
    }

    // A node that listens on all addresses is reached at the host that its peers dial.
    let address = match peer_address.rsplit_once(':') {
        Some((host, _)) if listener.ip().is_unspecified() => format!("{host}:{}", listener.port()),
        _ => listener.to_string(),
    };
    format!("{}://{address}", config.security.http_scheme())
}

/// Returns the address at which peers should dial this node's listener.
pub fn advertised_peer_address(
    config: &Config,
    identity: &StoredIdentity,
    listener: SocketAddr,
) -> String {
    if let Some(address) = &config.advertise_peer {
        return address.clone();
    }

    // Prefer the address in the stored membership, because peers already know it. It may be
    // unusable if `--peer` has changed since.
    if let Some(recorded) = identity.members.get(&identity.node)
        && leads_to(&recorded.addr, listener)
    {
        return recorded.addr.clone();
    }

    // Another machine cannot dial an address such as 0.0.0.0.
    if listener.ip().is_unspecified() {
        return format!("{}:{}", host_name(), listener.port());
    }
    listener.to_string()
}

/// Returns the settings of `cp`. The caller adds the members.
pub fn raft_config(config: &Config, id: NodeId, env: &Env, budget: &Budget) -> RaftConfig {
    let mut raft = RaftConfig::new(id, BTreeMap::new(), config.data.clone());
    raft.env = env.clone();
    raft.bugs = config.bugs;
    raft.watch_history = config.watch_history;

    // One flag scales all three timers, so that they cannot be configured to contradict each other.
    raft.timing.election_min = config.election_timeout;
    raft.timing.election_max = 2 * config.election_timeout;
    raft.timing.heartbeat = config.election_timeout / HEARTBEATS_PER_ELECTION_TIMEOUT;

    let min_voters = config.min_voters;
    raft.dead_members =
        config.remove_dead_after.map(|after| DeadMemberPolicy { after, min_voters });

    raft.budget = budget.clone();
    raft.log_limits.cache_bytes = budget.log_cache();

    // The simulation lowers the thresholds, so that a short run reaches snapshots and compaction.
    if let Some(thresholds) = config.thresholds {
        raft.snapshot_every = thresholds.snapshot_every;
        raft.log_kept = thresholds.log_kept;
        raft.log_bytes_max = thresholds.log_bytes;
        raft.log_limits =
            LogLimits { cache_bytes: thresholds.cache_bytes, wal_bytes: thresholds.wal_bytes };
    }
    raft
}

/// Returns the settings of `ap`, given the peer addresses of all members.
pub fn gossip_config(
    config: &Config,
    id: NodeId,
    env: &Env,
    members: &BTreeMap<NodeId, String>,
) -> GossipConfig {
    let mut gossip = GossipConfig::new(id, members.clone(), config.data.clone());
    gossip.env = env.clone();
    gossip.seed = env.random();
    gossip.bugs = config.bugs;
    gossip.watch_history = config.watch_history;

    // Clients reach this node only once `cp` has started too, which a slow disk can delay. Until
    // then, `ap` reports that it may lack entries (protocol A15).
    gossip.is_open_to_clients = false;

    if let Some(thresholds) = config.thresholds {
        gossip.kept_operations = thresholds.kept_operations;
        gossip.page_bytes = thresholds.page_bytes;
    }
    gossip
}

/// Returns a warning for the operator if this node has less memory than the smallest budget.
pub(super) fn memory_notice(config: &Config) -> Option<String> {
    if config.memory >= BUDGET_MIN {
        return None;
    }

    let has_mib = config.memory >> 20;
    let needs_mib = BUDGET_MIN >> 20;
    Some(format!(
        "this server may be killed: its cgroup has {has_mib} MiB; give it {needs_mib} MiB or more"
    ))
}

pub(super) fn warn_about_dead_voters(config: &Config) {
    if config.remove_dead_after.is_some() && config.min_voters.is_none() {
        tracing::warn!(
            "--remove-dead-after-ms removes a dead voter only while a new server is waiting: add \
             --min-voters with the intended number of voters, or a rollout that starts each new \
             server first leaves dead voters behind"
        );
    }
}
