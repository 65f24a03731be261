//! Keeps the connections open that any next leader will need (protocol C19).
//!
//! In a stable cluster, Raft's traffic flows only between the leader and each follower. When the
//! leader changes, the followers suddenly need each other: for votes, then for heartbeats and
//! entries, and to forward their clients' requests. This task dials those connections in advance.
//!
//! A change of leader then waits for no dial, and succeeds even if a firewall has begun to drop new
//! connections. That matters most when a leader transfers its leadership, which cannot be undone.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::NodeId;
use tokio::time::timeout;

use super::pool::PeerPool;
use crate::net::transport::PeerTransport;
use crate::raft::election::leadership::Leadership;
use crate::raft::handles::RaftHandles;
use crate::raft::requests::router::Router;
use crate::raft::storage::log::store::LogStore;

/// The time within which a closed connection is noticed, and dialled again.
const CHECK_PERIOD: Duration = Duration::from_millis(400);

/// The task that dials the voters before a change of leader needs the connections.
pub struct Standby {
    /// Has the connections for votes, heartbeats and entries.
    pool: Arc<PeerPool>,
    /// Has the connections for forwarded requests.
    router: Router,

    node: NodeId,
    log: LogStore,
    leadership: Arc<Leadership>,
    transport: PeerTransport,
}

impl Standby {
    pub fn new(handles: &RaftHandles, router: Router) -> Self {
        Self {
            pool: handles.pool.clone(),
            router,
            node: handles.node,
            log: handles.log.clone(),
            leadership: handles.leadership.clone(),
            transport: handles.transport.clone(),
        }
    }

    /// Keeps this node's connections to the voters open, until Raft stops.
    pub async fn run(self) {
        let mut changes = self.leadership.role_changes();
        loop {
            self.pool.retain(|peer| self.leadership.address(peer).is_some());
            self.open_connections(&self.leadership.latest_voters());

            if let Ok(Err(_has_stopped)) = timeout(CHECK_PERIOD, changes.changed()).await {
                return;
            }
        }
    }

    /// Opens the connections that this node would need if any of these voters became the leader.
    fn open_connections(&self, voters: &BTreeSet<NodeId>) {
        // A peer reads only the newest replication connection (protocol T7). If this node leads, a
        // spare connection would therefore close the one that it is using. A node stores its vote
        // for itself before it can lead, so the stored vote is a safe test.
        let voted_for = self.log.stored_vote().map(|vote| vote.leader_id().voted_for);
        let may_be_replicating = voted_for == Some(self.node);

        for peer in voters.iter().copied().filter(|id| *id != self.node) {
            // Skip a silent peer. The transport's link monitor already dials it, and notices when
            // it returns.
            if !self.transport.table().hears(peer) {
                continue;
            }
            let Some(address) = self.leadership.address(peer) else { continue };

            // Any voter may become the leader, to which even a learner forwards its requests.
            self.router.open_connection(peer);

            // A learner sends no votes, heartbeats or entries.
            if !voters.contains(&self.node) {
                continue;
            }

            let connections = self.pool.shared(peer, &address);
            connections.open_for_votes_and_heartbeats();
            if !may_be_replicating {
                connections.open_for_replication();
            }
        }
    }
}
