//! Routine restarts between regions, under faults that heartbeats do not notice.
//!
//! An operator asks `can-stop` at random moments, and stops the server after a yes. No write, lock
//! or service may be lost then (protocol T14), and a healthy cluster must get a yes. The referee
//! cannot run these seeds, because its time limits assume short round trips.
//!
//! - [`deployment`]: distances and budgets
//! - [`clients`]: a lock holder and a writer, in addition to the applications

pub mod clients;
mod deployment;

use std::sync::Arc;
use std::time::Duration;

use quorate_api::{Mode, NodeId};
use quorate_client::{Call, CallOptions, Client};
use rand::RngExt;
use rand::seq::SliceRandom;
use tokio::time::{Instant, sleep, timeout};

use self::clients::{Clients, LARGE_LEN, TTL, registration};
use self::deployment::{Deployment, MIB};
use crate::clients::applications::{ApplicationSettings, RunningApplications};
use crate::clients::greedy::GreedyClient;
use crate::faults::{ActiveFaults, Disruption, Fault, Target};
use crate::link_fault::Lost;
use crate::machines::{NameServers, Process, Random, Simulation, simulate};
use crate::scenarios::nodes::{Nodes, until};
use crate::seeds::{run_seeds, seeds_or};

const EPISODES: usize = 4;
/// The time within which a healthy cluster gets a yes, and accepts a write.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(20);
/// The time within which a write reaches all servers of a healthy cluster.
const REPLICATED_AFTER: Duration = Duration::from_secs(5);

#[test]
fn seeds_survive_gray_failures_and_routine_restarts() {
    run_seeds("gray", seeds_or(2), |seed| simulate(seed, run));
}

async fn run(simulation: Simulation, test: Process) {
    let mut random = simulation.fork();
    let deployment = Deployment::draw(&mut random);
    simulation.note(&format!("{deployment:?}"));
    let settings = deployment.draw_settings(&mut random);

    // The last machine is for a learner.
    let nodes = Arc::new(settings.add_nodes(&simulation, &test, deployment.budgets.len() + 1));
    deployment.connect(&nodes, &mut random);
    deployment.voters().for_each(|id| start(&nodes, &deployment, id));
    for id in deployment.voters() {
        nodes.wait_ready(id).await;
    }

    let urls = Vec::from_iter(deployment.voters().map(|id| nodes.url(id)));
    let client = nodes.client_of(&urls, Mode::Cp);
    let clients = Clients::start(&nodes, &deployment);
    let voters = Vec::from_iter(deployment.voters());

    // A yes from `can-stop` holds only if no further fault begins. So the applications' machines
    // stay healthy, and no connections are reset.
    let steady = ApplicationSettings {
        ttl: TTL,
        has_faults: false,
        ..ApplicationSettings::draw(&mut random)
    };
    let mut applications = RunningApplications::start(&nodes.cluster, &voters, steady);
    let greedy = GreedyClient::start(&nodes.cluster, &test, &voters, &settings);

    let mut operator =
        Operator { nodes: nodes.clone(), deployment, client, clients, random, fault: None };
    sleep(TTL + TTL / 2).await;
    for _ in 0..EPISODES {
        operator.play_episode().await;
    }
    drop(greedy);
    applications.check_recovery().await.unwrap();
    drop(applications);

    operator.add_small_learner().await;
    drop(operator);
    nodes.calm_down().await.unwrap();
}

fn start(nodes: &Nodes, deployment: &Deployment, id: NodeId) {
    let address = |id: NodeId| match deployment.uses_host_names {
        true => format!("{}:7501", nodes.machine(id).host_name()),
        false => nodes.nodes[&id].peer_address().to_string(),
    };
    let budget = deployment.budgets.get(id as usize - 1).copied();
    nodes.start_with(id, |config| {
        config.seeds = deployment.voters().map(address).collect();
        config.bootstrap_expect = None;
        config.advertise_peer = Some(address(id));
        config.memory = budget.unwrap_or(192 * MIB);
        config.is_learner = budget.is_none();
    });
}

/// Draws a fault that leaves the heartbeats intact, and so costs the clients nothing by itself.
fn draw_gray_fault(random: &mut Random) -> Fault {
    loop {
        let fault = Fault::draw(random);
        match (fault.disruption, fault.target) {
            (Disruption::Drop(Lost::LargePackets | Lost::NewConnections, _), _)
            | (Disruption::NameServers(_), _)
            | (Disruption::HangDisk, Target::Follower | Target::Minority) => return fault,
            _ => {}
        }
    }
}

struct Operator {
    nodes: Arc<Nodes>,
    deployment: Deployment,
    client: Client,
    clients: Clients,
    random: Random,
    fault: Option<Disruption>,
}

impl Operator {
    /// Restarts some servers of a healthy cluster, usually after a fault has begun.
    async fn play_episode(&mut self) {
        self.wait_until_healthy().await;
        let mut servers = Vec::from_iter(self.deployment.voters());
        servers.shuffle(&mut self.random);
        servers.sort_by_key(|id| Some(*id) != self.nodes.leader());
        let nodes = self.nodes.clone();
        let mut faults = ActiveFaults::among(&nodes, servers.clone());
        if self.random.random_ratio(3, 4) {
            let fault = draw_gray_fault(&mut self.random);
            self.fault = Some(fault.disruption);
            faults.begin(fault).await;
        }
        let has_quorum = nodes.truth().healthy_quorum(&servers).is_some();
        sleep(Duration::from_millis(self.random.random_range(0..3_000))).await;

        match self.fault {
            Some(Disruption::NameServers(_)) if self.random.random() => {
                self.kill_leader(servers[0]).await
            }
            Some(Disruption::Drop(..)) if has_quorum && self.random.random() => {
                self.write_in_time().await
            }
            Some(_) | None => {}
        }
        servers.shuffle(&mut self.random);
        for id in &servers[..2] {
            self.restart_if_allowed(*id).await;
        }
        faults.end_all();
        self.fault = None;
    }

    async fn wait_until_healthy(&self) {
        for id in self.deployment.voters() {
            self.nodes.wait_ready(id).await;
        }
        self.wait_for_yes(None).await;
        until("the holder has its lock", async || self.clients.lock_token().is_some()).await;
    }

    async fn ask(&self, server: Option<NodeId>) -> bool {
        let verdict = self.client.can_stop(server.map(|id| id.to_string()).as_deref()).await;
        self.nodes.simulation.note(&format!("CAN-STOP says {verdict:?}"));
        verdict.is_ok_and(|verdict| verdict.can_stop)
    }

    /// Returns the time at which the question with the first yes was asked.
    async fn wait_for_yes(&self, server: Option<NodeId>) -> Instant {
        let began = Instant::now();
        loop {
            let asked = Instant::now();
            if self.ask(server).await {
                return asked;
            }
            assert!(began.elapsed() < PROGRESS_TIMEOUT, "a healthy cluster gets no yes");
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Stops a server if `can-stop` says yes, checks that nothing is lost, and starts it again.
    async fn restart_if_allowed(&mut self, id: NodeId) {
        let mut asked = Instant::now();
        match self.fault {
            None => asked = self.wait_for_yes(Some(id)).await,
            Some(_) if self.ask(Some(id)).await => {}
            Some(_) => return,
        }
        let voters = Vec::from_iter(self.deployment.voters());
        let leaves_quorum = self.nodes.truth().allows_stop(&voters, id);
        assert!(leaves_quorum, "can-stop says yes, but leaves no quorum: server {id}");

        let lock_token = self.clients.lock_token();
        self.nodes.nodes[&id].terminate().await;
        self.clients.forget_writes(id, asked);

        let downtime = if self.random.random() { TTL + TTL / 4 } else { Duration::ZERO };
        let restarting = async {
            sleep(downtime).await;
            self.restart(id).await;
        };
        // A lock or a service would be lost only when its TTL has passed.
        tokio::join!(restarting, self.write_in_time(), sleep(TTL + TTL / 4));
        if lock_token.is_some() {
            assert_eq!(self.clients.lock_token(), lock_token, "the stop of {id} has cost the lock");
        }
        let lost = self.clients.lost_writes(&voters, asked).await;
        assert!(lost.is_empty(), "the stop of {id} has lost writes: {lost:?}");
    }

    /// Starts a server. If it can reach its peers, it must have their state as soon as it is ready
    /// (protocol A13).
    async fn restart(&self, id: NodeId) {
        let began = Instant::now();
        start(&self.nodes, &self.deployment, id);
        if self.fault.is_none_or(|it| it == Disruption::NameServers(NameServers::FirstIsSilent)) {
            let node = &self.nodes.nodes[&id];
            let ready = timeout(2 * PROGRESS_TIMEOUT, node.wait_until_ready(Some(Mode::Ap))).await;
            ready.expect("no progress: a restarted server is not ready").unwrap();
            let lacking = self.clients.lost_writes(&[id], began - REPLICATED_AFTER).await;
            assert!(lacking.is_empty(), "server {id} is ready, but lacks {} names", lacking.len());
        }
    }

    /// Checks that the other servers elect a leader, without any name server's help.
    async fn kill_leader(&self, leader: NodeId) {
        self.nodes.kill(leader);
        self.clients.forget_writes(leader, Instant::now() - REPLICATED_AFTER);
        self.write_in_time().await;
        self.restart(leader).await;
    }

    /// Sends a large write to the leader, until one is acknowledged.
    async fn write_in_time(&self) {
        let action = registration("large", LARGE_LEN);
        let writing = async {
            loop {
                if let Some(leader) = self.nodes.leader() {
                    let caller = &self.nodes.nodes[&leader].caller;
                    let write = Call::execute(Mode::Cp, &action);
                    if caller.call(write, &CallOptions::default()).await.is_ok() {
                        return;
                    }
                }
                sleep(Duration::from_millis(200)).await;
            }
        };
        timeout(PROGRESS_TIMEOUT, writing)
            .await
            .expect("no progress: a healthy quorum accepts no write");
    }

    /// Starts a learner with the smallest budget, and then destroys it. It must never make the
    /// registry full, and its budget must not count once it is dead (protocol M2 and T10).
    async fn add_small_learner(&self) {
        self.wait_until_healthy().await;
        for batch in 0..if self.deployment.has_much_data { 32 } else { 0 } {
            let names = (0..16).map(|at| registration(&format!("much/{batch}/{at}"), 16_000));
            self.client.call(Call::batch(Mode::Cp, &Vec::from_iter(names))).await.unwrap();
        }
        let limit =
            async || self.nodes.status(1).await["memory"]["cp_table"]["limit_bytes"].clone();
        let before = limit().await;

        let learner = self.deployment.budgets.len() as NodeId + 1;
        start(&self.nodes, &self.deployment, learner);
        match self.deployment.has_much_data {
            true => self.nodes.wait_unready(learner, "cannot hold the cluster's data").await,
            false => until("the learner's budget counts", async || limit().await != before).await,
        }
        let write = registration("beside-the-learner", LARGE_LEN);
        self.client.call(Call::execute(Mode::Cp, &write)).await.unwrap();
        self.nodes.machine(learner).fail_power();
        until("a dead learner's budget does not count", async || limit().await == before).await;
    }
}
