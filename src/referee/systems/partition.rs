//! Partitions in the systems whose messages the referee carries itself. The referee knows which
//! links it blocks there, so it need not probe them.

use std::collections::BTreeSet;

use quorate_api::NodeId;

use crate::shared::faults::actions::DirectedLink;

/// Returns those of `nodes` that `node` reaches in both directions, without `node` itself.
pub fn reachable_peers(
    node: NodeId,
    nodes: impl Iterator<Item = NodeId>,
    partition: &BTreeSet<DirectedLink>,
) -> BTreeSet<NodeId> {
    let mut peers = BTreeSet::new();
    for peer in nodes {
        let is_blocked = partition.contains(&(node, peer)) || partition.contains(&(peer, node));
        if peer != node && !is_blocked {
            peers.insert(peer);
        }
    }
    peers
}
