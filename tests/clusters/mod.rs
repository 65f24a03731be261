//! Clusters in the test's own process, in the real world or in a simulated one.
//!
//! Each test program includes this directory as a module. It cannot be a crate, because the
//! server's unit tests would then see a second copy of the server's types.

#![allow(dead_code, reason = "each test program uses only a part")]

pub mod gossip;
pub mod raft;
pub mod raft_leases;
pub mod raft_watches;

use std::time::Duration;

use quorate_server::internals::net::{Links, NodeInfo, Purpose, SeedAnswer, SeedQuestion, ask, to_payload};

/// Returns the real world for a node within a test's process. A fatal error fails the test.
pub fn test_world() -> quorate_server::World {
    quorate_server::World::system().on_fatal(|line| panic!("{line}"))
}

/// Makes bare links a member of a cluster of whole nodes, as a node with an empty disk would. The
/// links' id must be unused.
pub async fn join_as_learner(links: &Links, seeds: &[String]) {
    let (disk, peer, name) = (44, links.local_addr().to_string(), format!("node-{}", links.identity().node));
    links.set_own_info(NodeInfo { name, disk, peer: peer.clone(), ..NodeInfo::default() });
    let mut dials = links.accept(Purpose::Founding);
    let answering = async {
        let empty = to_payload(&SeedAnswer::Empty { disk, seeds: Vec::new(), objection: None });
        while let Some(mut link) = dials.recv().await {
            let _ = link.reader.recv().await;
            let _ = link.writer.send(&empty).await;
        }
    };
    let question = SeedQuestion { disk, stays_learner: true, join_at: Some(peer), ..SeedQuestion::default() };
    let asking = async {
        for seed in seeds.iter().cycle() {
            match ask(links, seed, &question).await.map(|reply| reply.answer) {
                Ok(SeedAnswer::Member(_)) => return,
                _ => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    };
    tokio::select! {
        () = answering => panic!("the links were closed"),
        () = asking => {}
    }
}
