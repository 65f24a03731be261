//! One tenant floods servers that can send 100 Mbit/s each, which is the documented minimum. The
//! small requests of another tenant must not wait behind its large ones (protocols C17 and M7).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::{LARGE_META_LEN_MAX, NodeId};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::nodes::{Nodes, send_request};
use super::simulated;
use crate::cluster::POLL_PERIOD;
use crate::machines::{Machine, Process, Simulation};

const BYTES_PER_MS: u64 = 12_500;
/// The time in which a flood fills the queues.
const RAMP_TIME: Duration = Duration::from_millis(1_500);
const SPREAD_TIME_MAX: Duration = Duration::from_secs(3);
const LARGE_META: &str = "Quorate-Large-Meta: true\r\n";
const LARGE_MEMBER: &str = "/v1/ap/groups/large/members/one";

async fn start_servers(simulation: &Simulation, test: &Process, count: usize) -> Nodes {
    let nodes = Nodes::unstarted(simulation, test, count, |_| {});
    nodes.change_peer_routes(|route| {
        route.bytes_per_ms = Some(BYTES_PER_MS);
        route.shares_uplink = true;
    });
    nodes.start_and_wait().await;
    nodes
}

/// Returns the body of a join with 16 KB of metadata, which differs for each version.
fn large_join(version: usize) -> String {
    json!({"meta": {"text": format!("{version:016000}")}}).to_string()
}

/// Returns a batch in which each join overwrites the 16 KB of the previous one.
fn large_batch(len: usize) -> String {
    let join = |version: usize| {
        let meta = json!({"text": format!("{version:016000}")});
        json!({"join": {"group": "large", "member": "one", "meta": meta}})
    };
    json!({"commands": Vec::from_iter((0..len).map(join))}).to_string()
}

/// The load of the greedy tenant.
struct Flood {
    /// The method and the path.
    target: String,
    /// The bodies, which are sent in turn.
    bodies: Vec<String>,
    /// The server of each client. A client sends one request at a time.
    servers: Vec<NodeId>,
    /// The time between a response and the client's next request.
    pause: Duration,
}

/// A flood from its own machine. Without credentials, each address is a tenant.
struct RunningFlood {
    machine: Machine,
    successes: Arc<AtomicUsize>,
}

impl Flood {
    fn start(self, nodes: &Nodes) -> RunningFlood {
        let machine = nodes.simulation.add_machine("greedy tenant");
        let servers = Vec::from_iter(self.servers.iter().map(|id| nodes.machine(*id).clone()));
        let successes = Arc::new(AtomicUsize::new(0));
        let flood = RunningFlood { machine, successes: successes.clone() };
        flood.machine.start(move |process| async move {
            let clients = servers.iter().map(|server| self.write(&process, server, &successes));
            join_all(Vec::from_iter(clients)).await;
            unreachable!("a flood lasts until it is killed")
        });
        flood
    }

    async fn write(&self, process: &Process, server: &Machine, successes: &AtomicUsize) {
        loop {
            let body = &self.bodies[successes.load(Ordering::Relaxed) % self.bodies.len()];
            let response = send_request(process, server, &self.target, LARGE_META, body).await;
            if response.is_some_and(|response| response.status < 300) {
                successes.fetch_add(1, Ordering::Relaxed);
            }
            sleep(self.pause).await;
        }
    }
}

impl RunningFlood {
    /// Ends the flood, and returns the number of its writes that have succeeded.
    fn stop(self) -> usize {
        self.machine.kill();
        self.successes.load(Ordering::Relaxed)
    }
}

#[test]
fn c17_another_tenant_gets_its_free_names_beside_a_flood_of_batches() {
    const NAMES: u64 = 40;

    // A batch of 15 joins is short enough to share a forwarded request with other commands.
    for (size, batch_len) in [(3, 62), (5, 62), (5, 15)] {
        simulated(async |simulation, test| {
            let nodes = start_servers(&simulation, &test, size as usize).await;
            let flood = Flood {
                target: "POST /v1/cp/batch".to_owned(),
                bodies: vec![large_batch(batch_len)],
                servers: (1..=size).chain(1..=size).collect(),
                pause: POLL_PERIOD,
            };
            let flood = flood.start(&nodes);
            sleep(RAMP_TIME).await;

            let results = acquire_free_names(&nodes, NAMES).await;
            let granted = results.iter().filter(|(status, _)| *status == 201).count() as u64;
            let slowest = results.iter().map(|(_, time)| *time).max().unwrap();
            let batches = flood.stop();

            println!("{size} servers: {granted} names within {slowest:?}, and {batches} batches");
            assert!(granted >= NAMES * 95 / 100, "{size} servers: {results:?}");
            assert!(batches >= 8, "the flood has only written {batches} batches");
        });
    }
}

#[test]
fn c17_another_tenant_gets_its_free_names_beside_a_flood_of_single_writes_from_afar() {
    const NAMES: u64 = 40;

    let largest = |version: usize| {
        let text = version.to_string().repeat(LARGE_META_LEN_MAX - 20);
        json!({"owner": "a", "meta": {"text": text}}).to_string()
    };
    for (target, bodies, clients) in [
        ("PUT /v1/cp/groups/large/members/one", Vec::from_iter((0..7).map(large_join)), 150),
        ("PUT /v1/cp/names/large", Vec::from_iter((0..3).map(largest)), 9),
    ] {
        simulated(async |simulation, test| {
            let nodes = start_servers(&simulation, &test, 3).await;
            nodes.change_peer_routes(|route| route.delay_ms = 35);
            let flood = Flood {
                target: target.to_owned(),
                bodies: bodies.clone(),
                servers: (1..=3).cycle().take(clients).collect(),
                pause: POLL_PERIOD,
            };
            let flood = flood.start(&nodes);
            sleep(RAMP_TIME).await;

            let results = acquire_free_names(&nodes, NAMES).await;
            let granted = results.iter().filter(|(status, _)| *status == 201).count() as u64;
            let slowest = results.iter().map(|(_, time)| *time).max().unwrap();
            let writes = flood.stop();

            println!("{target}: {granted} names within {slowest:?}, and {writes} writes");
            // Half of the timeout leaves room for the packets that a real link loses.
            assert!(granted == NAMES && slowest < Duration::from_secs(1), "{target}: {results:?}");
            assert!(writes >= 8, "the flood has only made {writes} writes");
        });
    }
}

/// Registers names with `ttl_ms` at all servers in turn, and returns each status and time.
async fn acquire_free_names(nodes: &Nodes, count: u64) -> Vec<(u16, Duration)> {
    join_all((0..count).map(async |number| {
        sleep(Duration::from_millis(75 * number)).await;
        let began = Instant::now();
        let server = number % nodes.nodes.len() as u64 + 1;
        let path = format!("/v1/cp/names/free-{number}");
        let body = r#"{"owner":"a","ttl_ms":10000}"#;
        (nodes.call(server, "PUT", &path, body).await.status, began.elapsed())
    }))
    .await
}

/// Joins a group at one server, and returns the time until all servers list the member.
async fn time_to_spread(nodes: &Nodes, server: NodeId, member: u64) -> Duration {
    let began = Instant::now();
    let path = format!("/v1/ap/groups/small/members/{member}");
    assert_eq!(nodes.call(server, "PUT", &path, "{}").await.status, 201);
    assert!(began.elapsed() < POLL_PERIOD, "a small write never waits");

    for other in nodes.nodes.keys() {
        while nodes.call(*other, "GET", &path, "").await.status != 200 {
            assert!(began.elapsed() <= SPREAD_TIME_MAX, "server {other} lacks member {member}");
            sleep(POLL_PERIOD).await;
        }
    }
    began.elapsed()
}

#[test]
fn m7_the_joins_of_another_tenant_spread_beside_a_flood_of_large_writes() {
    let flood = Flood {
        target: format!("PUT {LARGE_MEMBER}"),
        bodies: (0..7).map(large_join).collect(),
        servers: vec![1; 3],
        pause: Duration::ZERO,
    };
    check_spread(flood, 10);
}

#[test]
#[ignore = "long: saturates five servers for 15 simulated seconds"]
fn m7_the_joins_of_another_tenant_spread_beside_batches_at_every_server() {
    let flood = Flood {
        target: "POST /v1/ap/batch".to_owned(),
        bodies: vec![large_batch(62)],
        servers: (1..=5).collect(),
        pause: POLL_PERIOD,
    };
    check_spread(flood, 75);
}

/// Checks that each of five joins a second reaches all servers in time, despite the flood.
fn check_spread(flood: Flood, joins: u64) {
    simulated(async |simulation, test| {
        let nodes = start_servers(&simulation, &test, 5).await;
        let target = flood.target.clone();
        let flood = flood.start(&nodes);
        sleep(RAMP_TIME).await;

        let times = join_all((0..joins).map(async |member| {
            sleep(Duration::from_millis(200 * member)).await;
            time_to_spread(&nodes, 1, member).await
        }))
        .await;
        let slowest = times.into_iter().max().unwrap();
        let writes = flood.stop();

        println!("{target}: joins spread within {slowest:?}, beside {writes} writes");
        assert!(writes >= 20, "the flood has only made {writes} writes");
    });
}

/// Sends large writes to server 1 for a while, at a quarter of the rate that its uplink can pass
/// on, which leaves room for a catch-up. Each of them has to succeed.
async fn write_steadily(nodes: &Nodes, phase: &str, time: Duration) {
    const PERIOD: Duration = Duration::from_millis(10);

    join_all((0..time.div_duration_f64(PERIOD) as u32).map(async |version| {
        sleep(version * PERIOD).await;
        let response = nodes.call(1, "PUT", LARGE_MEMBER, &large_join(version as usize)).await;
        assert!(response.status < 300, "{phase}, write {version}: {}", response.body);
    }))
    .await;
}

#[test]
fn m7_a_peer_that_is_silent_or_catching_up_causes_no_rejection() {
    const PHASE: Duration = Duration::from_secs(2);

    simulated(async |simulation, test| {
        let nodes = start_servers(&simulation, &test, 3).await;
        let peer = nodes.machine(3);

        peer.set_paused(true);
        write_steadily(&nodes, "paused", PHASE).await;
        peer.set_paused(false);
        write_steadily(&nodes, "resumed", 2 * PHASE).await;

        // This peer stays alive, because its heartbeats are small.
        simulation.change_route(nodes.machine(1), peer, |route| route.drops_large_packets = true);
        write_steadily(&nodes, "wrong MTU", PHASE).await;
    });
}
