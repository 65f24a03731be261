//! One tenant floods servers that can send 100 Mbit/s each, which is the documented minimum. The
//! small requests of another tenant must not wait behind its large ones (protocols C17 and M7).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use quorate_api::NodeId;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::nodes::{Nodes, send_request};
use super::simulated;
use crate::cluster::POLL_PERIOD;
use crate::machines::{Machine, Process, Simulation};

const BYTES_PER_MS: u64 = 12_500;
/// The time in which a flood fills the queues.
const RAMP_TIME: Duration = Duration::from_millis(1_500);

async fn start_servers(simulation: &Simulation, test: &Process, count: usize) -> Nodes {
    let nodes = Nodes::unstarted(simulation, test, count, |_| {});
    nodes.change_peer_routes(|route| {
        route.bytes_per_ms = Some(BYTES_PER_MS);
        route.shares_uplink = true;
    });
    nodes.start_and_wait().await;
    nodes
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
            let response = send_request(process, server, &self.target, "", body).await;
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

            let results = join_all((0..NAMES).map(async |number| {
                sleep(Duration::from_millis(75 * number)).await;
                let began = Instant::now();
                let path = format!("/v1/cp/names/free-{number}");
                let body = r#"{"owner":"a","ttl_ms":10000}"#;
                (nodes.call(number % size + 1, "PUT", &path, body).await.status, began.elapsed())
            }))
            .await;
            let granted = results.iter().filter(|(status, _)| *status == 201).count() as u64;
            let slowest = results.iter().map(|(_, time)| *time).max().unwrap();
            let batches = flood.stop();

            println!("{size} servers: {granted} names within {slowest:?}, and {batches} batches");
            assert!(granted >= NAMES * 95 / 100, "{size} servers: {results:?}");
            assert!(batches >= 8, "the flood has only written {batches} batches");
        });
    }
}
