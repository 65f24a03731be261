//! Requests between distant servers, measured in round trips.

use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::NodeId;
use tokio::time::{Instant, sleep};

use super::nodes::{Nodes, until};
use super::simulated;
use crate::cluster::POLL_PERIOD;
use crate::machines::{Process, Simulation};

const QUIET_TIME: Duration = Duration::from_secs(3);
const JOB: &str = "/v1/cp/names/job";
const ACQUIRE: &str = r#"{"owner":"a","ttl_ms":60000}"#;

/// Three servers at the same distance from each other. The test is close to all of them.
struct Regions {
    nodes: Nodes,
    round_trip: Duration,
    leader: NodeId,
    follower: NodeId,
}

impl Regions {
    async fn start(simulation: &Simulation, test: &Process, round_trip_ms: u64) -> Self {
        let nodes = Nodes::unstarted(simulation, test, 3, |_| {});
        // The network adds a millisecond of its own.
        nodes.change_peer_routes(|route| route.delay_ms = round_trip_ms / 2 - 1);
        nodes.start_and_wait().await;
        sleep(QUIET_TIME).await;

        let leader = nodes.leader_known_to(1).await;
        let round_trip = Duration::from_millis(round_trip_ms);
        Self { nodes, round_trip, leader, follower: leader % 3 + 1 }
    }

    /// Registers a free name, and returns the number of round trips that this took.
    async fn register(&self, server: NodeId, path: &str, body: &str) -> f64 {
        let began = Instant::now();
        let response = self.nodes.call(server, "PUT", path, body).await;
        assert_eq!(response.status, 201, "{response:?}");
        began.elapsed().div_duration_f64(self.round_trip)
    }

    /// Returns the mean round trips of writes by clients that do not keep in step.
    async fn mean_write(&self, server: NodeId, clients: u64) -> f64 {
        const WRITES: u64 = 5;
        let totals = join_all((0..clients).map(async |client| {
            let mut total = 0.0;
            for write in 0..WRITES {
                sleep(Duration::from_millis(3 * client)).await;
                let path = format!("{JOB}-{server}-{clients}-{client}-{write}");
                total += self.register(server, &path, r#"{"owner":"a"}"#).await;
            }
            total
        }));
        totals.await.iter().sum::<f64>() / (clients * WRITES) as f64
    }

    async fn revision(&self) -> String {
        let head = self.nodes.call(self.leader, "GET", JOB, "").await.head;
        head.lines()
            .find(|line| line.to_lowercase().starts_with("quorate-revision"))
            .unwrap()
            .into()
    }
}

#[test]
fn t15_a_round_trip_of_400_ms_breaks_no_link_and_causes_no_election() {
    simulated(async |simulation, test| {
        let Regions { nodes, follower, .. } = Regions::start(&simulation, &test, 400).await;
        let term = nodes.leading_term();
        let body = format!(r#"{{"owner":"a","meta":{{"x":"{}"}}}}"#, "x".repeat(8_000));
        // The writes outlast the period of the probes.
        for number in 0..50 {
            let response = nodes.call(follower, "PUT", &format!("{JOB}-{number}"), &body).await;
            assert_eq!(response.status, 201, "{response:?}");
            assert_eq!(nodes.status(follower).await["failure_tolerance"], 1);
        }
        assert_eq!(nodes.leading_term(), term);
    });
}

#[test]
fn c19_a_leader_does_not_wait_for_a_successor_when_all_servers_stop() {
    simulated(async |simulation, test| {
        let Regions { nodes, .. } = Regions::start(&simulation, &test, 20).await;
        let began = Instant::now();
        join_all(nodes.nodes.values().map(|node| node.terminate())).await;
        assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
    });
}

#[test]
fn c19_writes_pause_for_few_round_trips_during_a_rolling_restart() {
    simulated(async |simulation, test| {
        let Regions { nodes, round_trip, .. } = Regions::start(&simulation, &test, 400).await;
        for _ in 0..3 {
            let leader = nodes.leader().unwrap();
            let stopping = nodes.nodes[&leader].terminate();
            let (pause, ()) = tokio::join!(longest_pause(&nodes, leader), stopping);
            assert!(pause <= 4 * round_trip, "no write succeeded for {pause:?}");

            nodes.start(leader);
            nodes.wait_ready(leader).await;
            sleep(QUIET_TIME).await;
        }
    });
}

#[test]
fn c19_writes_pause_for_as_few_round_trips_when_a_leader_resigns_by_itself() {
    simulated(async |simulation, test| {
        let Regions { nodes, round_trip, leader, .. } =
            Regions::start(&simulation, &test, 400).await;
        let filling = async {
            sleep(Duration::from_secs(1)).await;
            nodes.machine(leader).fill_disk(4 << 20);
        };
        let (pause, ()) = tokio::join!(longest_pause(&nodes, leader), filling);
        assert_ne!(nodes.leader(), Some(leader));
        assert!(pause <= 4 * round_trip, "no write succeeded for {pause:?}");
    });
}

/// Writes through the two followers for 6 s, and returns the longest time between two successes.
async fn longest_pause(nodes: &Nodes, leader: NodeId) -> Duration {
    let writes = (0..60).map(async |number| {
        sleep(Duration::from_millis(100 * number)).await;
        let server = (leader + number % 2) % 3 + 1;
        while nodes.call(server, "PUT", JOB, r#"{"owner":"a"}"#).await.status >= 300 {
            sleep(POLL_PERIOD).await;
        }
        Instant::now()
    });
    let mut times = join_all(writes).await;
    times.sort();
    times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap()
}

#[test]
fn c20_a_write_takes_one_round_trip_at_the_leader_and_two_at_a_follower() {
    simulated(async |simulation, test| {
        let regions = Regions::start(&simulation, &test, 200).await;
        for clients in [1, 64] {
            for (server, limit) in [(regions.leader, 1.2), (regions.follower, 2.3)] {
                let round_trips = regions.mean_write(server, clients).await;
                assert!(round_trips <= limit, "{clients} clients: {round_trips:.2} round trips");
            }
        }
    });
}

#[test]
fn c8_a_lone_read_takes_one_round_trip_at_the_leader() {
    for round_trip_ms in [70, 200] {
        simulated(async |simulation, test| {
            let Regions { nodes, round_trip, leader, .. } =
                Regions::start(&simulation, &test, round_trip_ms).await;
            let term = nodes.leading_term();
            for pause_ms in (0..300).step_by(13) {
                sleep(Duration::from_millis(pause_ms)).await;
                let began = Instant::now();
                assert_eq!(nodes.call(leader, "GET", JOB, "").await.status, 404);
                let took = began.elapsed();
                assert!(took < round_trip.mul_f64(1.25), "{pause_ms}: {took:?}");
            }
            assert_eq!(nodes.leading_term(), term);
        });
    }
}

#[test]
fn c20_a_follower_that_returns_to_a_new_leader_catches_up_in_few_round_trips() {
    simulated(async |simulation, test| {
        let regions = Regions::start(&simulation, &test, 100).await;
        let Regions { nodes, leader, follower, .. } = &regions;
        regions.mean_write(*leader, 30).await;
        nodes.kill(*follower);
        regions.mean_write(*leader, 40).await;

        // The next leader does not know where the follower's log ends.
        let transfer = nodes.call(*leader, "POST", "/v1/cluster/transfer-leader", "{}").await;
        assert_eq!(transfer.status, 200, "{transfer:?}");
        sleep(QUIET_TIME).await;

        let applied = async |server| nodes.status(server).await["applied"].as_u64();
        let wanted = applied(*leader).await;
        nodes.start(*follower);
        let hears_leader =
            async || match nodes.try_request(*follower, "GET", "/v1/cluster", "").await {
                Some(response) => response.json()["leader"].is_u64(),
                None => false,
            };
        until("the follower hears the leader", hears_leader).await;

        let began = Instant::now();
        until("the follower catches up", async || applied(*follower).await >= wanted).await;
        let round_trips = began.elapsed().div_duration_f64(regions.round_trip);
        assert!(round_trips <= 9.0, "{round_trips:.1} round trips");
    });
}

#[test]
fn c4_keep_alives_in_a_loop_wait_for_nothing_but_their_rounds() {
    simulated(async |simulation, test| {
        let Regions { nodes, .. } = Regions::start(&simulation, &test, 2).await;
        let lease = r#"{"lease":"l","ttl_ms":60000}"#;
        assert_eq!(nodes.call(1, "POST", "/v1/cp/leases", lease).await.status, 201);

        let nodes = &nodes;
        join_all([1, 1, 2, 2, 3, 3].map(async |server| {
            for _ in 0..50 {
                let began = Instant::now();
                let response = nodes.call(server, "POST", "/v1/cp/leases/l/keepalive", "").await;
                assert_eq!(response.status, 200);
                assert!(began.elapsed() < Duration::from_millis(25), "{:?}", began.elapsed());
            }
        }))
        .await;
    });
}

#[test]
fn c20_requests_that_queue_at_a_disk_that_suddenly_slows_down_share_their_syncs() {
    simulated(async |simulation, test| {
        let regions = Regions::start(&simulation, &test, 400).await;
        for id in 1..=3 {
            regions.nodes.machine(id).change_disk(|disk| disk.sync_delay_ms = 200);
        }

        // All of these are sent before the first response shows the leader the slow disks.
        join_all((0..15).map(async |number| {
            sleep(Duration::from_millis(25 * number)).await;
            let path = format!("{JOB}-{number}");
            let round_trips = regions.register(regions.leader, &path, r#"{"owner":"a"}"#).await;
            assert!(round_trips <= 3.0, "write {number}: {round_trips:.2} round trips");
        }))
        .await;
    });
}

#[test]
fn c20_entries_that_wait_for_room_in_the_socket_keep_to_the_window() {
    simulated(async |simulation, test| {
        let regions = Regions::start(&simulation, &test, 250).await;
        regions.nodes.change_peer_routes(|route| route.bytes_per_ms = Some(1_000));

        // The rules judge the requests, of which one takes a round trip to enter the socket.
        let body = format!(r#"{{"owner":"a","meta":{{"x":"{}"}}}}"#, "x".repeat(16_000));
        join_all((0..40).map(async |number| {
            sleep(Duration::from_millis(5 * number)).await;
            regions.register(regions.leader, &format!("{JOB}-{number}"), &body).await;
        }))
        .await;
    });
}

#[test]
fn c13_two_candidates_whose_requests_cross_do_not_split_the_vote() {
    simulated(async |simulation, test| {
        let Regions { nodes, leader, .. } = Regions::start(&simulation, &test, 200).await;
        let term = nodes.leading_term().unwrap();
        nodes.kill(leader);

        sleep(QUIET_TIME).await;
        let lowest_id = if leader == 1 { 2 } else { 1 };
        assert_eq!((nodes.leader(), nodes.leading_term()), (Some(lowest_id), Some(term + 1)));
    });
}

#[test]
fn h7_a_distant_follower_grants_a_free_name_in_time_and_writes_nothing_for_a_taken_one() {
    simulated(async |simulation, test| {
        let regions = Regions::start(&simulation, &test, 400).await;
        let Regions { nodes, leader, follower, .. } = &regions;
        regions.register(*follower, JOB, ACQUIRE).await;

        let before = regions.revision().await;
        assert_eq!(nodes.call(*follower, "PUT", JOB, ACQUIRE).await.status, 409);
        assert_eq!(regions.revision().await, before);

        // The follower's copy still has the name when the next request arrives.
        let entry = nodes.call(*leader, "GET", JOB, "").await.json();
        let release = format!("{JOB}?token={}", entry["token"].as_str().unwrap());
        assert_eq!(nodes.call(*leader, "DELETE", &release, "").await.status, 200);
        regions.register(*follower, JOB, ACQUIRE).await;
    });
}

#[test]
fn h7_a_request_without_time_for_both_writes_leaves_the_name_free() {
    simulated(async |simulation, test| {
        let Regions { nodes, follower, .. } = Regions::start(&simulation, &test, 400).await;
        for timeout_ms in [1_200, 1_500] {
            let path = format!("{JOB}?timeout_ms={timeout_ms}");
            let response = nodes.call(follower, "PUT", &path, ACQUIRE).await;
            assert_eq!(response.json()["outcome"], "not_applied");
            sleep(QUIET_TIME).await;
            assert_eq!(nodes.call(follower, "GET", JOB, "").await.status, 404);
        }
    });
}
