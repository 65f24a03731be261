//! The links between the nodes of a cluster, which both modes bind and partition alike.

use std::time::Duration;

use quorate_api::NodeId;
use tokio::time::Instant;

use crate::Env;
use crate::internals::net::{
    Direction, EmptyNode, FaultTable, InjectedFault, Links, NodeIdentity, NodeInfo, Purpose,
    SeedQuestion, SeedResponse, ask, to_payload,
};

/// Binds the links of one incarnation of a node, and waits if the port is still in use.
pub async fn bind(env: &Env, node: NodeId, incarnation: u64, at: &str) -> Links {
    let identity =
        NodeIdentity { cluster: "test".into(), node, incarnation, policy: "oldest".into() };
    let began = Instant::now();
    loop {
        let bound = Links::bind(
            env.network.clone(),
            identity.clone(),
            at.parse().unwrap(),
            FaultTable::new(node),
        )
        .await;
        match bound {
            Ok(links) => return links,
            // A node that was just killed may still hold the port.
            Err(error) => assert!(began.elapsed() < Duration::from_secs(5), "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Drops all traffic between a node and these peers, and removes the node's other faults.
pub fn isolate<'a>(links: &Links, peers: impl IntoIterator<Item = &'a NodeId>) {
    let drop = InjectedFault { drop: true, ..InjectedFault::default() };
    let both = |peer: &NodeId| {
        [Direction::Incoming, Direction::Outgoing].map(|direction| ((*peer, direction), drop))
    };
    links.faults().set(peers.into_iter().flat_map(both));
}

/// Joins a cluster of real nodes with only the link layer, following the steps of a node with an
/// empty disk. The node id of `links` must be unused.
pub async fn join_as_learner(links: &Links, seeds: &[String]) {
    let disk = 44;
    let peer = links.local_addr().to_string();
    let name = format!("node-{}", links.identity().node);
    links.set_own_info(NodeInfo { name, disk, peer: peer.clone(), ..NodeInfo::default() });
    let mut dials = links.accept(Purpose::Bootstrap);
    let responding = async {
        let empty = to_payload(&SeedResponse::Bootstrapping(EmptyNode {
            disk,
            seeds: Vec::new(),
            objection: None,
            expected: None,
            proposal: None,
        }));
        while let Some(mut link) = dials.recv().await {
            let _ = link.reader.recv().await;
            let _ = link.writer.send(&empty).await;
        }
    };
    let question =
        SeedQuestion { disk, stays_learner: true, join_at: Some(peer), ..SeedQuestion::default() };
    let asking = async {
        for seed in seeds.iter().cycle() {
            match ask(links, seed, &question).await.map(|reply| reply.response) {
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
