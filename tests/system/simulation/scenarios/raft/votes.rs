//! Durability of votes. Random faults rarely crash a voter at the right moment to test this.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, POLL_PERIOD};
use crate::scenarios::simulated;

/// After a crash, the node would forget an unsynced vote, and could vote again in the same term.
#[test]
fn a_vote_that_is_not_on_disk_elects_nobody() {
    simulated(async |simulation, test| {
        let cluster = Cluster::new(&simulation, &test, 3, |_| {});
        cluster.start_all().await.unwrap();
        // Wait until the bootstrap entries are on all disks.
        sleep(Duration::from_secs(5)).await;
        let former = cluster.leader().unwrap();
        let voter = &cluster.nodes[&(former % 3 + 1)].machine;
        let elected = async || {
            while cluster.leader().is_none_or(|leader| leader == former) {
                sleep(POLL_PERIOD).await;
            }
        };
        voter.change_disk(|disk| disk.hangs = true);
        cluster.nodes[&former].machine.kill();
        assert!(timeout(Duration::from_secs(20), elected()).await.is_err(), "a node leads");
        voter.change_disk(|disk| disk.hangs = false);
        timeout(Duration::from_secs(20), elected()).await.unwrap();
    });
}
