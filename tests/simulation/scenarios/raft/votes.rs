//! Votes and disks. Random faults hardly ever crash a voter in the moment that would show this.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, POLL_PERIOD};
use crate::scenarios::simulated;

/// After a crash the node would not know its vote, and could give a rival another one.
#[test]
fn a_vote_that_is_not_on_disk_elects_nobody() {
    simulated(async |simulation, test| {
        let cluster = Cluster::new(&simulation, &test, 3, |_| {});
        cluster.start_all().await.unwrap();
        // Until the founding is on all disks.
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
