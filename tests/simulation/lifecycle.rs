//! Random starts and replacements of machines, during which only one cluster may ever serve.
//!
//! A seed stays within the limits of protocol T4 and T9: fewer than twice the expected number of
//! empty disks take part in the bootstrap, and a copy can reach its original.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_api::NodeId;
use quorate_client::Call;
use quorate_referee::BrokenLinks;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use tokio::time::sleep;

use crate::machines::{Ending, Random, lock, simulate};
use crate::scenarios::nodes::{Nodes, until};
use crate::seeds::{seeds, setting};

const EXPECTED: usize = 3;
/// Enough machines for five initial nodes, and for the successors and copies of all replacements.
const MACHINES: usize = 5 + 2 * REPLACEMENTS;
const REPLACEMENTS: usize = 3;

/// The evidence that clients have collected from all machines.
#[derive(Default)]
struct Observations {
    /// The ids of the clusters whose nodes have served either mode.
    clusters: BTreeSet<String>,
    /// The path of each acknowledged registration, by its fencing token.
    grants: BTreeMap<String, String>,
}

/// Ordinary automation, which trusts `/readyz` and follows the advice that it finds there.
struct Operator {
    nodes: Arc<Nodes>,
    random: Random,
    observations: Arc<Mutex<Observations>>,
    /// The machines that are meant to run a member.
    servers: Vec<NodeId>,
    unused: Vec<NodeId>,
    uses_dns: bool,
    removes_dead_voters: bool,
}

#[test]
fn seeds_start_and_replace_machines_and_keep_one_cluster() {
    let began = Instant::now();
    let limit = setting("QUORATE_SECONDS").map_or(Duration::MAX, Duration::from_secs);
    let mut runs = 0;
    let mut failed = Vec::new();
    for seed in seeds().take_while(|_| began.elapsed() < limit) {
        runs += 1;
        let Ending { result: Err(error), trace, .. } = run(seed, &[]) else { continue };
        let path = format!("{}/lifecycle-{seed}.txt", env!("CARGO_TARGET_TMPDIR"));
        std::fs::write(&path, trace.join("\n")).unwrap();
        println!("seed {seed} FAILS: {error} (the trace is in {path})");
        failed.push(seed);
    }
    println!("{runs} seeds of starts and replacements");
    assert!(
        runs > 0 && failed.is_empty(),
        "repeat one with QUORATE_SEEDS=1 and QUORATE_FIRST_SEED: {failed:?}"
    );
}

/// Runs one seed, with these values of `--inject-bug`.
pub fn run(seed: u64, bugs: &[&str]) -> Ending<()> {
    let bugs = bugs.iter().map(|bug| bug.parse().unwrap()).collect();
    simulate(seed, async |simulation, test| {
        let nodes =
            Nodes::unstarted(&simulation, &test, MACHINES, move |config| config.bugs = bugs);
        nodes.disable_raft_checks();
        let mut random = simulation.fork();
        simulation.set_latency(random.random_range(1..=20));
        let uses_dns = random.random_ratio(3, 4);
        let count = *[3, 3, 4, 5, 5].choose(&mut random).unwrap();
        let mut operator = Operator {
            nodes: Arc::new(nodes),
            observations: Arc::default(),
            servers: (1..=count).collect(),
            unused: (count + 1..=MACHINES as NodeId).collect(),
            uses_dns,
            removes_dead_voters: random.random(),
            random,
        };

        let strays = operator.start_some_without_seeds().await;
        for id in 1..=MACHINES as NodeId {
            tokio::spawn(observe(operator.nodes.clone(), id, operator.observations.clone()));
        }
        operator.start_in_disorder(strays.is_empty()).await;
        operator.finish_start(&strays).await;
        for _ in 0..REPLACEMENTS {
            operator.replace_or_copy().await;
        }
        operator.check_grants().await;
    })
}

/// Registers new names at one machine, and fails if there is evidence of a second cluster.
async fn observe(nodes: Arc<Nodes>, id: NodeId, observations: Arc<Mutex<Observations>>) {
    let request = async |method: &'static str, path: String, body: &'static str| {
        let response = tokio::time::timeout(
            Duration::from_secs(1),
            nodes.try_request(id, method, &path, body),
        )
        .await;
        response
            .ok()?
            .filter(|response| response.status < 300)?
            .body
            .parse::<serde_json::Value>()
            .ok()
    };
    for attempt in 0.. {
        sleep(Duration::from_millis(500)).await;
        let Some(status) = request("GET", "/v1/cluster".to_owned(), "").await else { continue };
        let path = format!("/v1/cp/names/{id}-{attempt}");
        let grant = request("PUT", path.clone(), r#"{"owner":"o"}"#).await;

        let Observations { clusters, grants } = &mut *lock(&observations);
        if grant.is_some() || status["suspended"].is_null() {
            clusters.insert(status["cluster"].to_string());
            assert!(clusters.len() == 1, "two clusters have served: {clusters:?}");
        }
        if let Some(other) =
            grant.and_then(|grant| grants.insert(grant["token"].to_string(), path.clone()))
        {
            panic!("two clusters have served: {other} and {path} have the same fencing token");
        }
    }
}

impl Operator {
    /// Starts a node unless it is running.
    fn start(&self, id: NodeId) {
        if !self.nodes.machine(id).is_alive() {
            self.start_as(id, id, &self.servers[..EXPECTED]);
        }
    }

    fn start_as(&self, id: NodeId, name: NodeId, seeds: &[NodeId]) {
        self.nodes.start_with(id, |config| {
            config.name = Some(format!("node-{name}"));
            config.seeds = match self.uses_dns {
                true => vec!["registry:7501".to_owned()],
                false => seeds
                    .iter()
                    .map(|seed| self.nodes.nodes[seed].peer_address().to_string())
                    .collect(),
            };
            config.bootstrap_expect = self.uses_dns.then_some(EXPECTED);
            config.found_after = Duration::from_secs(2);
            config.replaces = true;
            config.remove_dead_after = self.removes_dead_voters.then_some(Duration::from_secs(3));
        });
    }

    /// Returns `count` random servers, in random order.
    fn draw_servers(&mut self, count: usize) -> Vec<NodeId> {
        let mut servers = self.servers.clone();
        servers.shuffle(&mut self.random);
        servers.truncate(count);
        servers
    }

    /// Starts and stops some machines before their seeds are configured. Returns those machines.
    async fn start_some_without_seeds(&mut self) -> Vec<NodeId> {
        let happens = self.servers.len() == EXPECTED && self.random.random();
        let count = if happens { self.random.random_range(1..=EXPECTED) } else { 0 };
        let strays = self.draw_servers(count);
        for id in &strays {
            self.nodes.start_with(*id, |config| {
                config.seeds = Vec::new();
                config.bootstrap_expect = None;
            });
            self.nodes.wait_ready(*id).await;
            self.nodes.kill(*id);
        }
        strays
    }

    /// Starts machines in random order, with partial DNS results, partitions and power failures.
    async fn start_in_disorder(&mut self, may_lose_disk: bool) {
        let mut may_lose_disk = may_lose_disk && self.servers.len() + 1 < 2 * EXPECTED;
        // The machines begin with two resolvers, whose results may overlap.
        let order = self.draw_servers(self.servers.len());
        let count = *[2, EXPECTED].choose(&mut self.random).unwrap();
        for listed in [&order[..count], &order[order.len() - count..]] {
            self.set_dns(listed, listed);
        }
        if self.random.random() {
            order.iter().for_each(|id| self.start(*id));
            sleep(Duration::from_millis(self.random.random_range(2_000..3_000))).await;
        }

        for _ in 0..self.random.random_range(10..60) {
            let id = self.draw_servers(1)[0];
            match self.random.random_range(0..16) {
                0..8 => self.start(id),
                8..11 => self.change_dns(id),
                11 => {
                    let side = self.draw_servers(2);
                    let pairs = self
                        .servers
                        .iter()
                        .flat_map(|one| self.servers.iter().map(|other| (*one, *other)));
                    let partition = pairs
                        .filter(|(one, other)| side.contains(one) != side.contains(other))
                        .collect();
                    self.nodes.set_links(&BrokenLinks { partition, ..BrokenLinks::default() });
                }
                12 => self.nodes.machine(id).fail_power(),
                13 if may_lose_disk && self.is_empty(id).await => {
                    may_lose_disk = false;
                    self.nodes.wipe(id);
                }
                _ => self.nodes.heal(),
            }
            sleep(Duration::from_millis(self.random.random_range(0..600))).await;
        }
    }

    /// Returns whether a running node has no cluster yet. It may have accepted a bootstrap
    /// proposal.
    async fn is_empty(&self, id: NodeId) -> bool {
        let machine = self.nodes.machine(id);
        machine.is_alive()
            && self.nodes.try_request(id, "GET", "/livez", "").await.is_some()
            && serde_json::from_slice::<serde_json::Value>(
                &machine.read_file("/data/identity.json"),
            )
            .unwrap()["node"]
                == 0
    }

    /// Gives a partial DNS result to one machine, and sometimes to all machines in that result.
    fn change_dns(&mut self, id: NodeId) {
        let count = *[0, 1, 2, 3, 3, 3, 3, 4].choose(&mut self.random).unwrap();
        let mut listed = self.draw_servers(count);
        if !listed.is_empty() && !listed.contains(&id) && self.random.random_ratio(3, 4) {
            listed[0] = id;
        }
        let machines = if self.random.random() { listed.clone() } else { vec![id] };
        self.set_dns(&machines, &listed);
    }

    fn set_dns(&self, machines: &[NodeId], listed: &[NodeId]) {
        for machine in machines {
            self.nodes
                .machine(*machine)
                .set_dns(listed.iter().map(|id| self.nodes.machine(*id).ip()).collect());
        }
    }

    /// Stops the faults, follows the advice of waiting nodes, and waits until all are ready.
    async fn finish_start(&mut self, strays: &[NodeId]) {
        self.nodes.heal();
        self.nodes.set_dns(self.servers.clone());
        self.servers.iter().for_each(|id| self.start(*id));
        sleep(Duration::from_secs(8)).await;
        for id in strays.iter().skip(1) {
            self.nodes.wait_unready(*id, "belongs to another cluster").await;
            self.nodes.wipe(*id);
            self.start(*id);
        }
        if self.nodes.reports_unready(1, "more than the expected").await {
            self.servers[EXPECTED..].iter().for_each(|id| self.nodes.kill(*id));
            sleep(Duration::from_secs(3)).await;
            for id in &self.servers[..EXPECTED] {
                if self.nodes.reports_unready(*id, "restart this server with an empty --data").await
                {
                    self.nodes.wipe(*id);
                    self.start(*id);
                }
            }
            self.nodes.wait_ready(1).await;
            self.servers.iter().for_each(|id| self.start(*id));
        }
        // A voter that was down for long enough has lost its place to a spare server.
        for id in self.servers.iter().filter(|_| self.removes_dead_voters) {
            let machine = self.nodes.machine(*id);
            if !machine.is_alive() && machine.exit_message().contains("was removed from") {
                assert!(
                    self.servers.len() > EXPECTED,
                    "machine {id} was removed without a successor"
                );
                self.nodes.wipe(*id);
                self.start(*id);
            }
        }
        self.wait_until_all_are_ready().await;
    }

    async fn replace_or_copy(&mut self) {
        let old = self.draw_servers(1)[0];
        match self.random.random_range(0..4) {
            0 => {
                self.nodes.wipe(old);
                self.start(old);
            }
            1 => self.run_copies().await,
            _ => {
                let new = self.unused.remove(0);
                self.nodes.machine(old).fail_power();
                self.servers.retain(|id| *id != old);
                self.servers.push(new);
                self.nodes.set_dns(self.servers.clone());
                sleep(Duration::from_secs(self.random.random_range(0..3))).await;
                self.start(new);
            }
        }
        self.wait_until_all_are_ready().await;
    }

    /// Starts copies of two servers for a while, with each other as seeds.
    async fn run_copies(&mut self) {
        let copies = [self.unused.remove(0), self.unused.remove(0)];
        for (copy, original) in copies.into_iter().zip(self.draw_servers(2)) {
            self.nodes.machine(copy).replace_disk(Some(self.nodes.machine(original).copy_disk()));
            self.set_dns(&[copy], &copies);
            self.start_as(copy, original, &copies);
        }
        sleep(Duration::from_secs(4)).await;
        copies.into_iter().for_each(|copy| self.nodes.kill(copy));
    }

    async fn wait_until_all_are_ready(&self) {
        for id in &self.servers {
            until(&format!("machine {id} is ready"), async || {
                let Some(response) = self.nodes.try_request(*id, "GET", "/readyz", "").await else {
                    return false;
                };
                let advice = response.body.split_once("run `quorate cluster remove ");
                let dead = advice.and_then(|(_, rest)| rest.split('`').next()?.parse().ok());
                let is_gone = |dead: &NodeId| {
                    self.servers.iter().all(|id| self.nodes.nodes[id].member() != *dead)
                };
                if let Some(dead) = dead.filter(is_gone).filter(|_| !self.removes_dead_voters) {
                    let client =
                        self.nodes.client_of(&[self.nodes.url(*id)], quorate_api::Mode::Cp);
                    let _ = client.call(Call::remove_node(dead)).await;
                }
                response.status == 200
            })
            .await;
        }
    }

    /// Checks that the cluster has every registration that any machine has acknowledged.
    async fn check_grants(&self) {
        let paths = lock(&self.observations).grants.values().cloned().collect::<Vec<_>>();
        assert!(!paths.is_empty(), "no machine has served");
        let listed = self
            .nodes
            .retry_until_known(self.servers[0], "GET", "/v1/cp/names?limit=1000", "")
            .await
            .body;
        for path in paths {
            let name = path.rsplit('/').next().unwrap();
            assert!(listed.contains(&format!("\"{name}\"")), "the acknowledged {path} is lost");
        }
    }
}
