//! Clients that write faster than log compaction or the followers' disks can keep up.

use std::cell::Cell;
use std::io;
use std::time::Duration;

use quorate_api::{Consistency, NodeId, Query, QueryResult};
use quorate_server::internals::clusters::raft::{
    change_members, command_call, query_call, with_meta,
};
use quorate_server::internals::env::DiskFile;
use quorate_server::internals::raft::Barrier;
use quorate_server::internals::{MembershipChange, Registry};
use tokio::time::Instant;

use super::start_tuned;
use crate::machines::wait_for;
use crate::scenarios::simulated;

const TIMEOUT: Duration = Duration::from_secs(60);

thread_local! {
    /// Each test has a thread of its own, and its whole simulation runs there.
    static IS_SLOW: Cell<bool> = const { Cell::new(false) };
}

/// A disk that takes this many milliseconds longer, once it is slow.
struct SlowDisk(u64);

impl Barrier for SlowDisk {
    fn sync(&mut self, file: &dyn DiskFile) -> io::Result<()> {
        if IS_SLOW.get() {
            wait_for(tokio::time::sleep(Duration::from_millis(self.0)));
        }
        file.sync()
    }
}

/// Regression test: the log was compacted only on a timer, and filled a 100 MB disk between ticks.
#[test]
fn the_log_stays_short_however_quickly_it_is_written() {
    simulated(async |_, test| {
        let cluster = start_tuned(&test, 3, |config| config.log_bytes_max = 2 * 1024 * 1024).await;
        let leader = &cluster.nodes[&cluster.leader().await];
        for _ in 0..40 {
            // Each batch has 700 kB, and the limit allows three batches.
            let names = (0..44).map(|at| with_meta(&format!("n{at}"), 16_000)).collect();
            leader.registry.batch(names, &command_call(20_000)).await.unwrap();
            for extent in cluster.nodes.values().map(|node| node.log_extent()) {
                assert!(extent.last.unwrap_or(0) <= extent.purged.unwrap_or(0) + 20, "{extent:?}");
            }
        }
    });
}

/// Regression test: openraft does not purge entries that it is still sending, so the leader's log
/// grew for as long as a follower was slow.
#[test]
fn a_follower_that_is_slower_than_the_clients_gets_a_snapshot_in_place_of_the_log() {
    simulated(async |_, test| {
        const SLOW: NodeId = 3;
        let cluster = start_tuned(&test, 3, |config| {
            config.log_bytes_max = 2 * 1024 * 1024;
            if config.node == SLOW {
                // Longer than the clients need for the next writes.
                config.barrier = || Box::new(SlowDisk(700));
            }
        });
        let cluster = cluster.await;
        let leader = &cluster.nodes[&cluster.leader().await];
        IS_SLOW.set(true);
        let mut written = 0;
        while leader.log_extent().purged < Some(20) {
            written += 1;
            assert!(written < 300, "the log is not purged: {:?}", leader.log_extent());
            // The same names each time. Two such entries are too long for one message.
            let fill = |at: u64| with_meta(&format!("n{at}"), 16_000);
            leader
                .registry
                .batch((0..44).map(fill).collect(), &command_call(20_000))
                .await
                .unwrap();
            // A write takes next to no simulated time. The follower needs 700 ms for each.
            tokio::time::sleep(Duration::from_millis(200)).await;
            if written % 5 == 0 {
                leader.take_snapshot(Instant::now() + TIMEOUT).await.unwrap();
            }
        }
        assert!(test.machine().has_logged("cannot keep up with the log"));
        let began = Instant::now();
        while cluster.whereis(SLOW, "n1", Consistency::Linearizable).await != Ok(Some("a".into())) {
            assert!(began.elapsed() < TIMEOUT, "the follower never catches up");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
}

/// openraft forgets a purge that waits for a follower when the leader steps down.
#[test]
fn a_deposed_leader_resumes_its_postponed_purge() {
    simulated(async |_, test| {
        let cluster = start_tuned(&test, 3, |config| {
            config.log_bytes_max = 2 * 1024 * 1024;
            if config.node == 3 {
                config.barrier = || Box::new(SlowDisk(4_000));
            }
        });
        let cluster = cluster.await;
        assert_eq!(cluster.leader().await, 1);
        let deposed = &cluster.nodes[&1];
        IS_SLOW.set(true);
        for _ in 0..4 {
            let names = (0..44).map(|at| with_meta(&format!("n{at}"), 16_000)).collect();
            deposed.registry.batch(names, &command_call(20_000)).await.unwrap();
        }
        tokio::time::sleep(Duration::from_millis(1_500)).await;
        assert!(cluster.nodes[&2].log_extent().purged.is_some(), "a purge is due");
        assert_eq!(deposed.log_extent().purged, None, "the purge waits for the slow follower");

        change_members(&cluster, 1, MembershipChange::Lead { node: Some(2) })
            .await
            .unwrap()
            .unwrap();
        tokio::time::sleep(Duration::from_secs(4)).await;
        assert!(deposed.log_extent().purged.is_some(), "{:?}", deposed.log_extent());
    });
}

/// Regression test: after twice the election timeout, a read requested a newer read index, so a
/// lagging follower never completed it.
#[test]
fn a_follower_that_is_always_behind_serves_reads_while_others_write() {
    simulated(async |_, test| {
        const SLOW: NodeId = 3;
        let cluster = start_tuned(&test, 3, |config| {
            if config.node == SLOW {
                // The delay applies to each entry, because two entries do not fit in one message.
                config.barrier = || Box::new(SlowDisk(400));
            }
        });
        let cluster = cluster.await;
        let leader = cluster.nodes[&cluster.leader().await].registry.clone();
        IS_SLOW.set(true);
        let fill = async |name: &str| {
            let names = (0..44).map(|at| with_meta(&format!("{name}-{at}"), 16_000)).collect();
            leader.batch(names, &command_call(20_000)).await.unwrap();
        };
        for at in 0..8 {
            fill(&format!("before{at}")).await;
        }
        let others = async {
            loop {
                tokio::join!(fill("later"), tokio::time::sleep(Duration::from_millis(300)));
            }
        };
        let query = Query::Whereis { name: "before7-0".parse().unwrap(), token: None };
        let call = query_call(Consistency::Linearizable, 20_000);
        tokio::select! {
            reply = cluster.nodes[&SLOW].registry.query(query, &call) => {
                assert!(matches!(reply.unwrap().value, QueryResult::Entry(_)));
            }
            () = others => {}
        }
    });
}
