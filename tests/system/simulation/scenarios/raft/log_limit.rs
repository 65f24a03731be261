//! The limits that a small disk sets for the log and for snapshots (protocol S4).

use std::time::Duration;

use quorate_api::NodeId;
use quorate_server::internals::Registry;
use quorate_server::internals::clusters::raft::{Cluster, command_call, with_meta};
use quorate_server::internals::net::{Connection, Purpose};
use quorate_server::internals::raft::{SmallRequest, SnapshotMeta, Vote, rpc};
use tokio::time::{sleep, timeout};

use super::start;
use crate::machines::Process;
use crate::scenarios::simulated;

/// The number of batches that fill the log. It gets a third of the disk, and sled needs about four
/// times the size of the entries.
const LIMIT: u64 = 13;

async fn start_on_small_disk(test: &Process, count: u64) -> Cluster {
    test.machine().change_disk(|disk| disk.size = Some(160 << 20));
    start(test, count).await
}

/// Overwrites a megabyte. Returns whether that succeeds within a second.
async fn write(cluster: &Cluster, leader: NodeId) -> bool {
    let names = (0..65).map(|at| with_meta(&format!("n{at}"), 16_000)).collect();
    cluster.nodes[&leader].registry.batch(names, &command_call(1_000)).await.is_ok()
}

fn log_len(cluster: &Cluster, id: NodeId) -> u64 {
    let extent = cluster.nodes[&id].log_extent();
    extent.last.unwrap_or(0) - extent.purged.unwrap_or(0)
}

/// Announces a snapshot to a node, and sends none of its pieces.
async fn announce_snapshot(cluster: &Cluster, to: NodeId, pieces: u32) -> Connection {
    let insight = cluster.nodes[&to].insight();
    let last_membership = (*insight.last_membership).clone();
    let meta = SnapshotMeta { last_log_id: insight.applied, last_membership };
    let vote = Vote::new_committed(insight.term, 9);
    let sender = cluster.impostor(9).await;
    let mut connection = sender.dial(to, &cluster.address(to), Purpose::Snapshot).await.unwrap();
    let announcement = SmallRequest::Snapshot { vote, meta, pieces };
    connection.writer.send(&rpc::encode_small(&announcement)).await.unwrap();
    connection
}

#[test]
fn s4_a_node_purges_its_log_at_half_of_its_limit() {
    simulated(async |_, test| {
        let cluster = start_on_small_disk(&test, 1).await;
        let leader = cluster.leader().await;
        let mut longest = 0;
        for _ in 0..=LIMIT {
            assert!(write(&cluster, leader).await);
            sleep(Duration::from_millis(200)).await;
            longest = longest.max(log_len(&cluster, leader));
        }
        assert!(longest.abs_diff(LIMIT / 2) <= 2, "{longest} entries");
    });
}

#[test]
fn s4_a_log_at_its_limit_accepts_no_entries_until_it_is_purged() {
    for count in [1, 3] {
        simulated(async |_, test| {
            let cluster = start_on_small_disk(&test, count).await;
            let leader = cluster.leader().await;
            // This is the leader of one node, and a follower among three.
            let blocked = leader % count + 1;
            sleep(Duration::from_secs(1)).await;

            // While a snapshot seems to arrive, the node cannot build the one that a purge needs.
            let connection = announce_snapshot(&cluster, blocked, 1).await;

            let before = log_len(&cluster, blocked);
            for _ in 0..LIMIT + 6 {
                sleep(Duration::from_millis(50)).await;
                if !write(&cluster, leader).await {
                    break;
                }
            }
            let accepted = log_len(&cluster, blocked) - before;
            assert!((LIMIT / 2..=LIMIT + 2).contains(&accepted), "{accepted} entries");

            drop(connection);
            sleep(Duration::from_secs(3)).await;
            assert!(write(&cluster, leader).await);
            sleep(Duration::from_secs(3)).await;
            let [own, leaders] = [blocked, leader].map(|id| cluster.nodes[&id].log_extent().last);
            assert_eq!(own, leaders);
        });
    }
}

#[test]
fn s4_a_node_does_not_begin_to_receive_a_snapshot_that_does_not_fit() {
    simulated(async |_, test| {
        let cluster = start_on_small_disk(&test, 1).await;
        cluster.register(cluster.leader().await, "a", "o").await.unwrap();
        for (pieces, fits) in [(10_000, false), (1, true)] {
            let mut connection = announce_snapshot(&cluster, 1, pieces).await;
            let stays_open =
                timeout(Duration::from_secs(1), connection.reader.recv()).await.is_err();
            assert_eq!(stays_open, fits, "{pieces} pieces");
        }
    });
}
