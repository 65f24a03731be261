//! Opens the connections of the next leadership while the present leader still serves (protocol
//! C19).

use std::sync::Arc;

use futures_util::future::join_all;
use quorate_api::NodeId;
use tokio::time::sleep;

use super::pool::SharedConnections;
use crate::net::links::Purpose;
use crate::raft::election::leadership::KnownLeader;
use crate::raft::registry::RaftRegistry;

impl RaftRegistry {
    /// Tells the peers that this leader is about to hand over, and gives them time to dial each
    /// other. The announcement is a new election connection, which older releases ignore.
    pub(super) async fn announce_transfer(&self, successor: NodeId) {
        let members = self.view.membership().borrow().members();
        let mut awaited = Vec::new();
        for (peer, connections) in self.connections_to(members.into_keys()) {
            let dial = tokio::spawn(connections.reopen_election());
            // A machine without power must not delay the transfer.
            if peer == successor || self.leadership.follower_capacity(peer).is_some() {
                awaited.push(dial);
            }
        }
        let dial_times = join_all(awaited).await.into_iter().flatten().flatten();

        // The peers need about as long for their dials as this node did.
        sleep(dial_times.max().unwrap_or_default()).await;
    }

    /// Opens the connections that this node will soon need, now that a peer has dialled it.
    pub async fn dial_ahead(self: Arc<Self>, peer: NodeId, purpose: Purpose) {
        if purpose == Purpose::Replication {
            return self.forwarder.dial_ahead(peer).await;
        }
        if purpose != Purpose::Election || self.leadership.leader() != KnownLeader::Other(peer) {
            return;
        }

        let voters = self.view.membership().borrow().voters();
        let others = self.connections_to(voters.iter().copied());
        if voters.contains(&self.node) {
            others.iter().for_each(|(_, connections)| connections.redial());
        }
        join_all(others.iter().map(|(voter, _)| self.forwarder.dial_ahead(*voter))).await;
    }

    fn connections_to(
        &self,
        nodes: impl Iterator<Item = NodeId>,
    ) -> Vec<(NodeId, Arc<SharedConnections>)> {
        let shared = |peer| Some((peer, self.pool.shared(peer, &self.leadership.address(peer)?)));
        nodes.filter(|node| *node != self.node).filter_map(shared).collect()
    }
}
