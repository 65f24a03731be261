//! The settings of a node's transport and registries, as derived from its configuration.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use quorate_api::NodeId;

use super::config::{Config, leads_to};
use super::flags::host_name;
use super::identity::StoredIdentity;
use crate::env::Env;
use crate::gossip::GossipConfig;
use crate::limits::Budget;
use crate::net::identity::RELEASE;
use crate::net::transport::NodeInfo;
use crate::raft::RaftConfig;
use crate::raft::replication::autopilot::DeadMemberPolicy;
use crate::raft::storage::log::store::LogLimits;

/// Returns the part of this node's handshake information that comes from its flags and data
/// directory.
pub fn own_info(
    config: &Config,
    identity: &StoredIdentity,
    http: SocketAddr,
    peer: String,
) -> NodeInfo {
    // A node that listens on all addresses is reached at the host that its peers dial.
    let address = match peer.rsplit_once(':') {
        Some((host, _)) if http.ip().is_unspecified() => format!("{host}:{}", http.port()),
        _ => http.to_string(),
    };
    NodeInfo {
        name: identity.name.clone(),
        release: RELEASE.to_owned(),
        versions: config.versions,
        disk: identity.disk,
        http: config
            .advertise_http
            .clone()
            .unwrap_or_else(|| format!("{}://{address}", config.security.http_scheme())),
        peer,
        ..NodeInfo::default()
    }
}

/// Returns the peer address that this node advertises. The recorded address is used only if it can
/// lead to this node's listener.
pub fn advertised(config: &Config, identity: &StoredIdentity, at: SocketAddr) -> String {
    let known =
        identity.members.get(&identity.node).map(|me| &me.addr).filter(|known| leads_to(known, at));
    let address = config.advertise_peer.as_ref().or(known).cloned();
    address.unwrap_or_else(|| {
        if at.ip().is_unspecified() {
            format!("{}:{}", host_name(), at.port())
        } else {
            at.to_string()
        }
    })
}

pub fn raft_config(config: &Config, id: NodeId, env: &Env, budget: &Budget) -> RaftConfig {
    let mut raft = RaftConfig::new(id, BTreeMap::new(), config.data.clone());
    raft.timing.election_min = config.election_timeout;
    raft.timing.election_max = 2 * config.election_timeout;
    raft.timing.heartbeat = config.election_timeout / 4;
    raft.bugs = config.bugs;
    let min_voters = config.min_voters;
    raft.dead_members =
        config.remove_dead_after.map(|after| DeadMemberPolicy { after, min_voters });
    raft.watch_history = config.watch_history;
    raft.env = env.clone();
    raft.budget = budget.clone();
    raft.log_limits.cache_bytes = budget.log_cache();
    if let Some(tiny) = config.thresholds {
        raft.snapshot_every = tiny.snapshot_every;
        raft.log_kept = tiny.log_kept;
        raft.log_bytes_max = tiny.log_bytes;
        raft.log_limits = LogLimits { cache_bytes: tiny.cache_bytes, wal_bytes: tiny.wal_bytes };
    }
    raft
}

pub fn gossip_config(
    config: &Config,
    id: NodeId,
    env: &Env,
    members: &BTreeMap<NodeId, String>,
) -> GossipConfig {
    let mut gossip = GossipConfig::new(id, members.clone(), config.data.clone());
    // The API is served only once `cp` has started too, which a slow disk can delay.
    gossip.is_open_to_clients = false;
    gossip.watch_history = config.watch_history;
    gossip.env = env.clone();
    gossip.seed = env.random();
    if let Some(tiny) = config.thresholds {
        gossip.kept_operations = tiny.kept_operations;
        gossip.page_bytes = tiny.page_bytes;
    }
    gossip.bugs = config.bugs;
    gossip
}
