//! A cluster whose version this release only reads (protocol V3).

use std::time::Duration;

use quorate_api::FailureReason;
use tokio::time::Instant;

use crate::net::identity::{PROTOCOL_VERSION_MIN, READABLE_VERSION_MIN};
use crate::raft::RaftConfig;
use crate::tests::clusters::raft::{Cluster, is_granted};

fn at_version_3(config: &mut RaftConfig) {
    config.cluster_members.values_mut().for_each(|member| member.version = READABLE_VERSION_MIN);
    config.may_bootstrap = config.node == 2;
}

#[tokio::test]
async fn v3_a_server_names_the_upgrade_until_a_leader_raises_the_version_without_all_members() {
    // Node 2 would bootstrap the cluster. The others only know its version.
    let mut cluster = Cluster::start_tuned(3, |config| {
        at_version_3(config);
        config.may_bootstrap &= config.data_dir.exists();
    })
    .await;
    let Err(FailureReason::Internal(advice)) = cluster.nodes[&1].registry.check_version() else {
        panic!("the server serves cp at version 3");
    };
    assert!(advice.ends_with("run `quorate cluster upgrade`"), "{advice}");

    cluster.stop(3).await;
    cluster.stop(2).await;
    cluster.restart(2).await;
    for id in [1, 2, 3] {
        if id == 3 {
            cluster.restart(3).await;
        }
        let node = &cluster.nodes[&id];
        node.membership().wait_for(|it| it.version() == PROTOCOL_VERSION_MIN).await.unwrap();
        assert_eq!(node.registry.check_version(), Ok(()));
        assert!(is_granted(&cluster.register(id, &format!("name-{id}"), "owner").await));
        node.take_snapshot(Instant::now() + Duration::from_secs(30)).await.unwrap();
    }
}
