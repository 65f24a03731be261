//! Candidates that compete for one name through the real Rust client, on machines that are paused,
//! partitioned and subject to clock drift. The checks use each candidate's own belief that it holds
//! the name (design: one job, one holder).

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::ensure;
use quorate_api::{Mode, Token};
use quorate_client::{Client, Election, HeldEntry};
use rand::RngExt;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, POLL_PERIOD, client_of};
use crate::machines::{LinkState, Machine, Random, lock};

const COUNT: usize = 3;
pub const TTL: Duration = Duration::from_secs(3);
/// Maximum clock drift of a candidate. Added to the servers' drift, it stays within the client's
/// safety margin of 10%.
pub const DRIFT_PPM_MAX: i64 = 40_000;
/// Exactly one candidate must hold the name within this time after the last fault. In `ap`, this
/// includes 10 s in which the servers are unsure, and a former holder's grace period of 10 s.
const ONE_HOLDER_TIMEOUT: Duration = Duration::from_secs(30);

type Holdings = Arc<Mutex<BTreeMap<usize, Arc<HeldEntry>>>>;

/// The candidates for one name.
pub struct Candidates {
    machines: Vec<Machine>,
    holdings: Holdings,
    faults: JoinSet<()>,
}

impl Candidates {
    /// Starts the candidates. In `cp`, also checks after every step that at most one candidate
    /// believes that it holds the name, and that each new holder has a greater fencing token.
    pub fn start(cluster: &Arc<Cluster>, mode: Mode) -> Self {
        let simulation = &cluster.simulation;
        let holdings = Holdings::default();
        let mut machines = Vec::new();
        let mut faults = JoinSet::new();
        for number in 0..COUNT {
            let machine = simulation.add_machine(&format!("client {number}"));
            let mut random = simulation.fork();
            machine.set_drift(random.random_range(-DRIFT_PPM_MAX..=DRIFT_PPM_MAX));
            let mut urls = cluster.urls();
            let holdings = holdings.clone();
            urls.rotate_left(number % cluster.nodes.len());
            let program = machine.clone();
            machine.start(move |process| {
                hold(client_of(&urls, &process).with_mode(mode), number, holdings, program, random)
            });
            faults.spawn(disturb(cluster.clone(), machine.clone(), simulation.fork()));
            machines.push(machine);
        }
        if mode == Mode::Cp {
            let holdings = holdings.clone();
            let mut last = None;
            simulation.always(move |_| match apparent_holders(&holdings)[..] {
                [] => Ok(()),
                [(number, token)] => match last.replace(token) {
                    Some(last) if last > token => {
                        Err(format!("client {number} holds token {token}, after {last}"))
                    }
                    Some(_) | None => Ok(()),
                },
                ref several => {
                    Err(format!("several clients are certain that they hold the name: {several:?}"))
                }
            });
        }
        Self { machines, holdings, faults }
    }

    /// Stops injecting faults into the candidates, and waits until exactly one holds the name.
    pub async fn check_one_holder(mut self, cluster: &Cluster) -> anyhow::Result<()> {
        self.faults.shutdown().await;
        for machine in &self.machines {
            machine.set_paused(false);
            set_links(cluster, machine, LinkState::default());
        }
        let deadline = Instant::now() + ONE_HOLDER_TIMEOUT;
        loop {
            let holders = apparent_holders(&self.holdings);
            if holders.len() == 1 {
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "long after the last fault, these clients hold the name: {holders:?}"
            );
            sleep(POLL_PERIOD).await;
        }
    }
}

/// Returns the candidates that would act as the holder if they ran now, including paused ones.
fn apparent_holders(holdings: &Holdings) -> Vec<(usize, Token)> {
    lock(holdings)
        .iter()
        .filter(|(_, held)| held.is_held())
        .map(|(number, held)| (*number, held.token()))
        .collect()
}

/// Repeatedly acquires the name and holds it for a few seconds.
async fn hold(
    client: Client,
    number: usize,
    holdings: Holdings,
    machine: Machine,
    mut random: Random,
) -> String {
    let election = Election::new(&client, "the-job", format!("client-{number}")).unwrap().ttl(TTL);
    loop {
        let held = Arc::new(election.campaign().await.expect("all errors here are transient"));
        machine.note(&format!("holds the name with token {}", held.token()));
        lock(&holdings).insert(number, held.clone());
        tokio::select! {
            reason = held.lost() => machine.note(&format!("has lost the name: {reason}")),
            () = sleep(TTL.mul_f64(random.random_range(0.1..5.0))) => machine.note("resigns"),
        }
        lock(&holdings).remove(&number);
        // If this fails, the name expires with its lease.
        let _ = Arc::into_inner(held).expect("no check runs during a turn").resign().await;
    }
}

/// Occasionally pauses or partitions a candidate for about its TTL. Often delays the responses
/// first, to expose a client that measures its TTL from the response instead of the request.
pub async fn disturb(cluster: impl Deref<Target = Cluster>, machine: Machine, mut random: Random) {
    loop {
        sleep(TTL.mul_f64(random.random_range(0.5..3.0))).await;
        if random.random_ratio(2, 3) {
            let delay_ms = TTL.mul_f64(random.random_range(0.1..0.3)).as_millis() as u64;
            set_links(&cluster, &machine, LinkState { delay_ms, ..LinkState::default() });
            sleep(TTL.mul_f64(random.random_range(0.5..1.0))).await;
        }
        match random.random() {
            true => machine.set_paused(true),
            false => set_links(
                &cluster,
                &machine,
                LinkState { is_partitioned: true, ..LinkState::default() },
            ),
        }
        sleep(TTL.mul_f64(random.random_range(0.1..2.0))).await;
        machine.set_paused(false);
        set_links(&cluster, &machine, LinkState::default());
    }
}

/// Sets the links between a candidate and all servers. Only responses are delayed.
pub fn set_links(cluster: &Cluster, machine: &Machine, state: LinkState) {
    machine.note(&format!("LINKS are {state:?}"));
    let own = machine.ip();
    let outgoing = LinkState { delay_ms: 0, ..state };
    let servers = cluster.nodes.values().map(|node| node.machine.ip());
    cluster
        .simulation
        .set_links(servers.flat_map(|server| [((own, server), outgoing), ((server, own), state)]));
}
