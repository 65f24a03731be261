//! The replacement of a leader that died, froze or cannot write (protocol C13).

use std::io;
use std::sync::OnceLock;
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use quorate_server::internals::clusters::raft::timing;
use quorate_server::internals::env::DiskFile;
use quorate_server::internals::net::{NodeInfo, Purpose};
use quorate_server::internals::raft::{Barrier, RaftConfig, RaftResponse, Timing, Vote, rpc};
use tokio::time::Instant;

use super::{start, start_tuned};
use crate::machines::wait_for;
use crate::scenarios::simulated;

/// Timeouts so long that they cause no election during a test.
fn long_timeouts(config: &mut RaftConfig) {
    let election_min = Duration::from_secs(30);
    let election_max = Duration::from_secs(60);
    config.timing = Timing { election_min, election_max, ..timing() };
}

#[test]
fn a_leader_whose_process_has_ended_is_replaced_before_any_election_timeout() {
    simulated(async |_, test| {
        for count in [3, 5] {
            let mut cluster = start_tuned(&test, count, long_timeouts).await;
            let mut left = (1..=count).collect::<Vec<_>>();
            // Keep stopping leaders while the remaining nodes form a majority.
            while left.len() as u64 * 2 > count + 1 {
                let leader = cluster.leader_among(&left).await;
                cluster.register(leader, &format!("n{leader}"), "a").await.unwrap();
                cluster.stop(leader).await;
                left.retain(|id| *id != leader);
            }
            let leader = cluster.leader_among(&left).await;
            cluster.register(leader, "last", "a").await.unwrap();
        }
    });
}

static LEADER_STOPPED: OnceLock<Instant> = OnceLock::new();

/// A disk that does not sync for this many milliseconds after the leader has stopped.
struct StalledDisk(u64);

impl Barrier for StalledDisk {
    fn sync(&mut self, file: &dyn DiskFile) -> io::Result<()> {
        if let Some(stopped) = LEADER_STOPPED.get() {
            wait_for(tokio::time::sleep_until(*stopped + Duration::from_millis(self.0)));
        }
        file.sync()
    }
}

/// Node 2 campaigns first. Node 3's turn comes after 750 ms, while it is still persisting its vote
/// for node 2.
#[test]
fn a_voter_that_is_still_writing_its_vote_does_not_run_against_its_candidate() {
    simulated(async |_, test| {
        let cluster = start_tuned(&test, 5, |config| {
            long_timeouts(config);
            config.timing.heartbeat = Duration::from_secs(3);
            match config.node {
                3 => config.barrier = || Box::new(StalledDisk(1_200)),
                4 | 5 => config.barrier = || Box::new(StalledDisk(1_600)),
                _ => {}
            }
        });
        let mut cluster = cluster.await;
        assert_eq!(cluster.leader().await, 1);
        // The first entries must reach all disks before the disks stall.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let term = cluster.nodes[&1].status().term;
        LEADER_STOPPED.get_or_init(Instant::now);
        cluster.stop(1).await;
        assert_eq!(cluster.leader_among(&[2, 3, 4, 5]).await, 2);
        cluster.register(2, "name", "a").await.unwrap();
        assert!(cluster.nodes.values().all(|node| node.status().term == term + 1));
    });
}

#[test]
fn a_leader_that_restarts_immediately_is_replaced_before_any_election_timeout() {
    simulated(async |_, test| {
        let mut cluster = start_tuned(&test, 3, long_timeouts).await;
        let leader = cluster.leader().await;
        let before = cluster.nodes[&leader].status().term;
        cluster.stop(leader).await;
        cluster.restart(leader).await;
        let next = cluster.leader().await;
        assert!(cluster.nodes[&next].status().term > before);
    });
}

/// Without TLS, a peer can impersonate the leader, advertise a closed port, and disconnect. If only
/// one follower is deceived, the others reject its campaign. Only a deceived majority elects a new
/// leader.
#[test]
fn one_follower_that_suspects_the_leader_cannot_depose_it() {
    simulated(async |_, test| {
        let cluster = start(&test, 3).await;
        let leader = cluster.leader().await;
        let term = cluster.nodes[&leader].status().term;
        let deceive = async |follower: u64| {
            let impostor = cluster.impostor(leader).await;
            impostor.set_own_info(NodeInfo { peer: "127.0.0.1:9".into(), ..NodeInfo::default() });
            let mut connection = impostor
                .dial(follower, &cluster.address(follower), Purpose::Heartbeat)
                .await
                .unwrap();
            let vote = Vote::new_committed(term, leader);
            let beat = AppendEntriesRequest {
                vote,
                prev_log_id: None,
                entries: Vec::new(),
                leader_commit: None,
            };
            connection.writer.send(&rpc::encode_append(&beat)).await.unwrap();
            let response = rpc::decode_response(&connection.reader.recv().await.unwrap()).unwrap();
            assert!(matches!(response, RaftResponse::Append(_)));
        };
        let one = leader % 3 + 1;
        let other = (leader + 1) % 3 + 1;
        deceive(one).await;
        tokio::time::sleep(timing().election_max * 2).await;
        assert_eq!((cluster.leader().await, cluster.nodes[&leader].status().term), (leader, term));
        cluster.register(leader, "name", "a").await.unwrap();

        // Now deceive both, to show that the leader did not stay by accident.
        deceive(other).await;
        let deadline = Instant::now() + Duration::from_secs(20);
        while cluster.nodes[&other].status().term == term {
            assert!(Instant::now() < deadline, "nobody was deceived");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
}

#[test]
fn a_partitioned_leader_is_replaced_sooner_than_a_busy_one() {
    simulated(async |_, test| {
        // Replacing a busy leader takes both timeouts in sequence, which is at least 12 s.
        let cluster = start_tuned(&test, 3, |config| {
            let election_min = Duration::from_secs(4);
            let election_max = Duration::from_secs(8);
            config.timing = Timing { election_min, election_max, ..timing() };
        })
        .await;
        let leader = cluster.leader().await;
        cluster.register(leader, "name", "a").await.unwrap();
        cluster.partition(&[leader]);
        let began = Instant::now();
        cluster.leader_among(&[leader % 3 + 1, (leader + 1) % 3 + 1]).await;
        assert!(began.elapsed() < Duration::from_millis(11_900), "{:?}", began.elapsed());
    });
}
