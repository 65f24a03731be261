//! Whole nodes of `ap` over real TCP and disks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_api::FailureReason;
use test_support::temporary;
use tokio::time::Instant;

use crate::gossip::{self, GossipConfig};
use crate::registry::{CommandOptions, Registry};
use crate::tests::clusters::gossip::{Cluster, granted, soon};
use crate::tests::clusters::transport::bind;
use crate::tests::clusters::{register, test_env};

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_serves_immediately() {
    let directory = temporary();
    let transport = bind(&test_env(), 1, 7, "127.0.0.1:0").await;

    // Nothing listens at the peer's port, so the node has nobody to wait for.
    let nobody = "127.0.0.1:9".to_owned();
    let peers = BTreeMap::from([(1, transport.local_addr().to_string()), (2, nobody)]);
    let node = gossip::start(GossipConfig::new(1, peers, directory.path().to_owned()), transport)
        .await
        .unwrap();

    let began = Instant::now();
    while node.registry.ready(soon()).await.is_err() {
        assert!(began.elapsed() < Duration::from_secs(1));
        tokio::time::sleep(Duration::from_millis(5)).await;
    }

    let call = CommandOptions { acks: 2, ..CommandOptions::new(soon()) };
    let failure = node.registry.execute(register("x", "o"), &call).await.unwrap_err();
    assert_eq!(failure, crate::registry::CommandFailure::Unknown(FailureReason::NoQuorum));
    let reply = node.registry.execute(register("x", "o"), &CommandOptions::new(soon())).await;
    assert_eq!(reply.unwrap().provenance.peers, Some((0, 1)));
    node.stop().await;
}

/// In a build with injected bugs, a query also shows its result to the core's observer.
#[cfg(not(feature = "injected-bugs"))]
#[tokio::test(flavor = "multi_thread")]
async fn a_read_neither_waits_for_a_write_nor_sees_a_part_of_it() {
    use quorate_api::{Consistency, QueryResult};

    use crate::registry::QueryOptions;
    use crate::tests::clusters::gossip::names;

    let cluster = Cluster::start(1).await;
    let seen = cluster.execute(1, register("a", "o"), 1).await.revision;
    let registry = &cluster.nodes[&1].gossip.registry;

    let (began, has_begun) = tokio::sync::oneshot::channel();
    let (resume, resumed) = std::sync::mpsc::channel();
    let runtime = registry.runtime.clone();
    let write = std::thread::spawn(move || {
        runtime.step(|core, now, _| {
            core.execute(None, &register("b", "o"), now);
            began.send(()).unwrap();
            resumed.recv_timeout(Duration::from_secs(10)).is_ok()
        })
    });
    has_begun.await.unwrap();

    let options = QueryOptions {
        min_revision: Some(seen.into()),
        ..QueryOptions::new(soon(), Consistency::Local)
    };
    let listed = registry.query(names(), &options).await.unwrap().value;
    let both = ["a".parse().unwrap(), "b".parse().unwrap()];
    let found = registry.look_up(&both, &options).await.unwrap().value;
    let _ = resume.send(());

    assert!(write.join().unwrap(), "the reads have waited for the write");
    assert!(matches!(listed, QueryResult::Entries { entries, .. } if entries.len() == 1));
    assert!(matches!(found[..], [Some(_), None]), "{found:?}");
    assert_eq!(cluster.owner(1, "b").await.as_deref(), Some("o"));
}

/// A node knows of no conflicts until it has its peers' state, although the cluster may have some.
#[tokio::test(flavor = "multi_thread")]
async fn a_starting_node_does_not_report_an_empty_list_of_conflicts() {
    let directory = temporary();
    let transport = bind(&test_env(), 1, 7, "127.0.0.1:0").await;
    let peers = BTreeMap::from([(1, transport.local_addr().to_string())]);
    let config = GossipConfig {
        is_joining: true,
        ..GossipConfig::new(1, peers.clone(), directory.path().to_owned())
    };
    let node = gossip::start(config, transport).await.unwrap();

    let record = "1.1.1".parse().unwrap();
    assert_eq!(node.conflicts(None, 10), Err(FailureReason::Starting));
    assert_eq!(node.acknowledge(&record), Err(FailureReason::Starting));

    // Once the node is admitted, its empty list is the truth.
    node.set_members(peers, BTreeSet::new());
    let began = Instant::now();
    while node.registry.ready(soon()).await.is_err() {
        assert!(began.elapsed() < Duration::from_secs(10));
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(node.conflicts(None, 10), Ok(Vec::new()));
    assert_eq!(node.acknowledge(&record), Ok(false));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clock_mark_that_cannot_be_written_is_not_tried_again_with_every_write() {
    let cluster = Cluster::start(1).await;
    let directory = cluster.directory.path().join("1/ap");
    std::fs::remove_dir_all(&directory).unwrap();

    // The jump of the clock calls for a new mark, which cannot be written without the directory.
    cluster.clock.ahead_ms.store(100_000, Ordering::Relaxed);
    granted(cluster.register(1, "first", "o").await);

    // The next write does not try again, although it would now succeed.
    std::fs::create_dir(&directory).unwrap();
    granted(cluster.register(1, "second", "o").await);
    assert!(!directory.join("clock").exists());

    // The node tries again when the clock has moved on far enough.
    cluster.clock.ahead_ms.store(200_000, Ordering::Relaxed);
    granted(cluster.register(1, "third", "o").await);
    assert!(directory.join("clock").exists());
}
