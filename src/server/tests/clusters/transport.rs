//! The transports of the nodes of a cluster, which both modes bind and partition alike.

use std::time::Duration;

use quorate_api::NodeId;
use tokio::time::Instant;

use crate::Env;
use crate::internals::net::{
    Direction, EmptyNode, FaultTable, InjectedFault, NodeIdentity, NodeInfo, PeerTransport,
    Purpose, SeedRequest, SeedResponse, ask, to_payload,
};

/// Binds the transport of one incarnation of a node, and waits if the port is still in use.
pub async fn bind(env: &Env, node: NodeId, incarnation: u64, at: &str) -> PeerTransport {
    let identity =
        NodeIdentity { cluster: "test".into(), node, incarnation, policy: "oldest".into() };
    let began = Instant::now();
    loop {
        let bound = PeerTransport::bind(
            env.network.clone(),
            identity.clone(),
            at.parse().unwrap(),
            FaultTable::new(node),
        )
        .await;

        match bound {
            Ok(transport) => return transport,
            // A node that was just killed may still hold the port.
            Err(error) => assert!(began.elapsed() < Duration::from_secs(5), "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Drops all traffic between a node and these peers, and removes the node's other faults.
pub fn isolate<'a>(transport: &PeerTransport, peers: impl IntoIterator<Item = &'a NodeId>) {
    let drop = InjectedFault { drop: true, ..InjectedFault::default() };
    let both = |peer: &NodeId| {
        [Direction::Incoming, Direction::Outgoing].map(|direction| ((*peer, direction), drop))
    };
    transport.faults().set(peers.into_iter().flat_map(both));
}

/// Joins a cluster of real nodes with only a transport, following the steps of a node with an
/// empty disk. The node id of `transport` must be unused.
pub async fn join_as_learner(transport: &PeerTransport, seeds: &[String]) {
    let disk = 44;
    let peer = transport.local_addr().to_string();
    let name = format!("node-{}", transport.identity().node);
    transport.set_own_info(NodeInfo { name, disk, peer: peer.clone(), ..NodeInfo::default() });

    // A seed that connects to this node must get the response of a node with an empty disk.
    let mut dials = transport.accept(Purpose::Bootstrap);
    let responding = async {
        let empty = to_payload(&SeedResponse::Bootstrapping(EmptyNode {
            disk,
            seeds: Vec::new(),
            objection: None,
            expected: None,
            proposal: None,
        }));
        while let Some(mut connection) = dials.recv().await {
            let _ = connection.reader.recv().await;
            let _ = connection.writer.send(&empty).await;
        }
    };

    // Ask the seeds in turn, until one of them reports that this node is a member.
    let question =
        SeedRequest { disk, stays_learner: true, join_at: Some(peer), ..SeedRequest::default() };
    let asking = async {
        for seed in seeds.iter().cycle() {
            match ask(transport, seed, &question).await.map(|reply| reply.response) {
                Ok(SeedResponse::Member(_)) => return,
                _ => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    };

    tokio::select! {
        () = responding => panic!("the links were closed"),
        () = asking => {}
    }
}
