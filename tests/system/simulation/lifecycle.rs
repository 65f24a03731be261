//! Random starts and replacements of machines, during which only one cluster may ever serve.
//!
//! A seed stays within the limits of protocol T4 and T9: fewer than twice the expected number of
//! empty disks take part in the bootstrap, and a copy can reach its original.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_api::{ClusterStatus, Mode, NodeId, quorum_of};
use quorate_client::{Call, CallOptions};
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::faults::{ActiveFaults, Disruption, Fault, Target, Trigger};
use crate::machines::{Ending, Random, lock, simulate};
use crate::scenario::pick;
use crate::scenarios::nodes::{Nodes, until};
use crate::seeds::{run_seeds, seeds_or};
use crate::settings::Settings;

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
    /// The intended number of servers.
    size: usize,
    unused: Vec<NodeId>,
    uses_dns: bool,
    removes_dead_voters: bool,
}

#[test]
fn seeds_start_and_replace_machines_and_keep_one_cluster() {
    run_seeds("lifecycle", seeds_or(4), |seed| run(seed, &[]));
}

/// Runs one seed, with these values of `--inject-bug`.
pub fn run(seed: u64, bugs: &[&'static str]) -> Ending<()> {
    simulate(seed, async |simulation, test| {
        let mut random = simulation.fork();
        let mut settings = Settings::draw(&mut random);
        settings.bugs.extend(bugs);
        let nodes = settings.add_nodes(&simulation, &test, MACHINES);
        nodes.disable_raft_checks();
        let uses_dns = random.random_ratio(3, 4);
        let count = *[3, 3, 4, 5, 5].choose(&mut random).unwrap();
        let mut operator = Operator {
            nodes: Arc::new(nodes),
            observations: Arc::default(),
            servers: (1..=count).collect(),
            size: count as usize,
            unused: (count + 1..=MACHINES as NodeId).collect(),
            uses_dns,
            removes_dead_voters: random.random(),
            random,
        };

        let strays = operator.start_some_without_seeds().await;
        let resets = settings.start_resets(&operator.nodes.cluster);
        let mut observers = JoinSet::new();
        for id in 1..=MACHINES as NodeId {
            observers.spawn(observe(operator.nodes.clone(), id, operator.observations.clone()));
        }
        operator.start_in_disorder(strays.is_empty()).await;
        operator.finish_start(&strays).await;
        for _ in 0..REPLACEMENTS {
            operator.replace_or_copy().await;
        }
        operator.check_grants().await;
        drop((resets, observers));
        operator.nodes.calm_down().await.unwrap();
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
            config.min_voters = self.removes_dead_voters.then_some(self.size);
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

    /// Starts machines in random order, with partial DNS results and with faults.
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

        let nodes = self.nodes.clone();
        let mut faults = ActiveFaults::among(&nodes, self.servers.clone());
        for _ in 0..self.random.random_range(10..60) {
            let id = self.draw_servers(1)[0];
            match self.random.random_range(0..16) {
                0..8 => self.start(id),
                8..11 => self.change_dns(id),
                11 => faults.begin(Fault::draw(&mut self.random)).await,
                12 => {
                    self.start(id);
                    faults.begin(Fault::new(Disruption::PowerFailure, Target::Server(id))).await;
                }
                13 if may_lose_disk && self.is_empty(id).await => {
                    may_lose_disk = false;
                    self.nodes.wipe(id);
                }
                _ => faults.end_all(),
            }
            sleep(Duration::from_millis(self.random.random_range(0..600))).await;
        }
        faults.end_all();
    }

    /// Returns whether a running node has no cluster yet. It may have accepted a bootstrap
    /// proposal.
    async fn is_empty(&self, id: NodeId) -> bool {
        let machine = self.nodes.machine(id);
        machine.health().is_up()
            && !machine.health().disk_is_filled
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

    /// Follows the advice of waiting nodes, and waits until all are ready.
    async fn finish_start(&mut self, strays: &[NodeId]) {
        self.nodes.set_dns(self.servers.clone());
        self.servers.iter().for_each(|id| self.start(*id));
        sleep(Duration::from_secs(8)).await;
        for id in strays.iter().skip(1) {
            self.nodes.wait_unready(*id, "belongs to another cluster").await;
            self.nodes.wipe(*id);
            self.start(*id);
        }
        // A DNS lookup that hangs can outlast its fault, and delay the advice.
        let finds_too_many = async || self.nodes.reports_unready(1, "more than the expected").await;
        until("machine 1 has a cluster or advice", async || {
            !self.is_empty(1).await || finds_too_many().await
        })
        .await;
        if finds_too_many().await {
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
        self.wait_until_all_are_ready().await;
    }

    async fn replace_or_copy(&mut self) {
        let old = self.draw_servers(1)[0];
        match self.random.random_range(0..7) {
            0 => {
                self.nodes.wipe(old);
                self.start(old);
            }
            1 => self.run_copies().await,
            2 => self.start_successor_first(old).await,
            3 => {
                // The old server fails just as the leader adds the new one.
                let members = self.leaders_membership();
                self.add_server();
                self.nodes.wait_for_event(|| self.leaders_membership() > members).await;
                self.retire(old);
            }
            kind => {
                self.retire(old);
                sleep(Duration::from_secs(pick(&mut self.random, &[0, 1, 2, 7]))).await;
                if kind == 4 {
                    self.abandon_successor().await;
                }
                self.add_server();
                if kind >= 5 {
                    self.disrupt_change().await;
                }
            }
        }
        self.wait_until_all_are_ready().await;
        self.check_members().await;
    }

    /// Starts a server on an unused machine.
    fn add_server(&mut self) -> NodeId {
        let new = self.unused.remove(0);
        self.servers.push(new);
        self.nodes.set_dns(self.servers.clone());
        self.start(new);
        new
    }

    fn retire(&mut self, id: NodeId) {
        self.nodes.machine(id).fail_power();
        self.servers.retain(|server| *server != id);
        self.nodes.set_dns(self.servers.clone());
    }

    /// Returns the index of the last membership in the leader's log.
    fn leaders_membership(&self) -> Option<u64> {
        self.nodes.nodes[&self.nodes.leader()?].insight()?.membership_index
    }

    /// Replaces a server as a careful rollout does, which never runs fewer servers than intended.
    async fn start_successor_first(&mut self, old: NodeId) {
        self.add_server();
        self.wait_until_all_are_ready().await;
        self.nodes.nodes[&old].terminate().await;
        self.retire(old);
        until("the old server is removed", async || {
            let member = self.nodes.nodes[&old].member();
            if !self.removes_dead_voters {
                let client = self.nodes.client_of(&[self.nodes.url(self.servers[0])], Mode::Cp);
                let _ = client.call(Call::remove_node(member)).await;
            }
            self.leaders_status().await.is_some_and(|status| status.member(member).is_none())
        })
        .await;
    }

    /// Destroys a new machine while it is joining, as automation does after a failed health check.
    async fn abandon_successor(&mut self) {
        let survivors = self.servers.clone();
        let new = self.add_server();
        until("the new server is a member", async || {
            let status = self.leaders_status().await;
            let name = format!("node-{new}");
            status.is_some_and(|status| status.nodes.iter().any(|member| member.name == name))
        })
        .await;
        self.retire(new);
        for id in survivors {
            until(&format!("machine {id} is sure beside a dead learner"), async || {
                sleep(Duration::from_secs(2)).await;
                self.nodes.status(id).await["ap"]["sure"] == true
            })
            .await;
        }
    }

    /// Injects a fault just after a server has appended one of the next memberships to its log.
    async fn disrupt_change(&mut self) {
        for _ in 0..self.random.random_range(0..4) {
            let members = self.leaders_membership();
            self.nodes.wait_for_event(|| self.leaders_membership() > members).await;
        }
        let any = Fault::draw(&mut self.random);
        let at_newcomer = Fault { target: Target::Server(*self.servers.last().unwrap()), ..any };
        let crash = Fault::new(Disruption::PowerFailure, Target::Leader);
        let fault = pick(&mut self.random, &[any, at_newcomer, crash]);

        let mut faults = ActiveFaults::among(&self.nodes, self.servers.clone());
        faults.begin(Fault { trigger: Some(Trigger::Membership), ..fault }).await;
        sleep(Duration::from_millis(pick(&mut self.random, &[0, 300, 2_000, 6_000]))).await;
        faults.end_all();
        // A newcomer exits if it cannot store its id, and asks its operator to make room.
        if matches!(fault.disruption, Disruption::FillDisk(_)) {
            self.start(*self.servers.last().unwrap());
        }
    }

    async fn leaders_status(&self) -> Option<ClusterStatus> {
        let caller = &self.nodes.nodes[&self.nodes.leader()?].caller;
        caller.call(Call::cluster(), &CallOptions::default()).await.ok()
    }

    /// Checks that a cluster whose servers are all ready tolerates as many failures as intended
    /// (protocol T12), and that it removes all dead members if it may (protocol T13).
    async fn check_members(&self) {
        let status = self.nodes.retry_until_known(self.servers[0], "GET", "/v1/cluster", "").await;
        let status = self
            .leaders_status()
            .await
            .unwrap_or_else(|| serde_json::from_str(&status.body).unwrap());
        let voters = status.voters().count();
        assert!(
            self.size >= quorum_of(voters) + (self.size - 1) / 2,
            "a replacement has used up the quorum: {} servers are left of {voters} voters",
            self.size
        );
        if self.removes_dead_voters {
            until("no dead member is left", async || {
                self.leaders_status().await.is_some_and(|status| status.nodes.len() == self.size)
            })
            .await;
        }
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

    /// Gives an empty disk to each server that was down for long enough to lose its place.
    fn rejoin_removed(&self) {
        for id in &self.servers {
            let is_removed = self.nodes.machine(*id).exit_message().contains("was removed from");
            if is_removed && self.removes_dead_voters {
                self.nodes.wipe(*id);
                self.start(*id);
            }
        }
    }

    async fn wait_until_all_are_ready(&self) {
        for id in &self.servers {
            until(&format!("machine {id} is ready"), async || {
                self.rejoin_removed();
                let Some(response) = self.nodes.try_request(*id, "GET", "/readyz", "").await else {
                    return false;
                };
                let advice = response.body.split_once("run `quorate cluster remove ");
                let dead = advice.and_then(|(_, rest)| rest.split('`').next()?.parse().ok());
                let is_gone = |dead: &NodeId| {
                    self.servers.iter().all(|id| self.nodes.nodes[id].member() != *dead)
                };
                if !self.removes_dead_voters
                    && let Some(dead) = dead.filter(is_gone)
                {
                    // A learner cannot take over, so the leader has to be among the endpoints.
                    let urls = Vec::from_iter(self.servers.iter().map(|id| self.nodes.url(*id)));
                    let client = self.nodes.client_of(&urls, Mode::Cp);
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
