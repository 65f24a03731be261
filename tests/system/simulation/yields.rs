//! An operator keeps asking holders to yield, while they are paused or partitioned and the leader
//! changes (protocol C26). Two holders must never rely on a name at the same time, even to save a
//! last checkpoint.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use quorate_client::{Client, Election, Guard, Lease, Semaphore, Shard, Shards, Token};
use rand::RngExt;
use tokio::time::{Instant, sleep};

use crate::clients::faults::{DRIFT_PPM_MAX, disturb, repair};
use crate::cluster::client_of;
use crate::faults::{ActiveFaults, Disruption, Fault, Target};
use crate::machines::{Machine, Process, Random, Simulation, lock, simulate};
use crate::recipes::HeldCheck;
use crate::scenario::pick;
use crate::scenarios::nodes::{Nodes, until};
use crate::seeds::{run_seeds, seeds_or};

const TTL: Duration = Duration::from_secs(3);
const WORKERS: usize = 3;
const FAULTS_DURATION: Duration = Duration::from_secs(40);
/// The two names that share a lease.
const PAIR: [&str; 2] = ["pair/a", "pair/b"];
const NAMES: [&str; 5] = ["lock", "slots", "pool/shards/0", PAIR[0], PAIR[1]];

type NamedCheck = (&'static str, Weak<HeldCheck>);

/// The holders of all workers, each with its name. A reference expires when its work has ended.
#[derive(Clone, Default)]
struct Holders(Arc<Mutex<Vec<NamedCheck>>>);

impl Holders {
    fn add(&self, name: &'static str, check: &Arc<HeldCheck>) {
        lock(&self.0).push((name, Arc::downgrade(check)));
    }

    /// Returns the name of each holder that would work now, including those that are paused.
    fn at_work(&self) -> Vec<&'static str> {
        let mut all = lock(&self.0);
        all.retain(|(_, check)| check.strong_count() > 0);
        let working = all.iter().filter(|(_, check)| check.upgrade().is_some_and(|held| held()));
        working.map(|(name, _)| *name).collect()
    }

    fn check(&self) -> Result<(), String> {
        let names = self.at_work();
        if BTreeSet::from_iter(&names).len() < names.len() {
            return Err(format!("two holders work on one of {names:?}"));
        }
        Ok(())
    }
}

struct Worker {
    client: Client,
    holders: Holders,
    random: Mutex<Random>,
}

impl Worker {
    /// Works until `stopping`, takes its time or hangs, and saves a checkpoint.
    async fn work(
        &self,
        names: &[&'static str],
        guard: Guard,
        is_held: Arc<HeldCheck>,
        stopping: impl Future,
    ) {
        names.iter().for_each(|name| self.holders.add(name, &is_held));
        stopping.await;
        let ttls = pick(&mut lock(&self.random), &[0.0, 0.0, 0.1, 0.4, 2.0]);
        sleep(TTL.mul_f64(ttls)).await;

        let guards = [guard];
        let saved = self.client.register("checkpoint", "worker").send_if(&guards).await;
        let is_rejected = saved.as_ref().is_err_and(|error| error.rejection().is_some());
        assert!(!(is_rejected && is_held()), "the last checkpoint of {names:?}: {saved:?}");
    }

    async fn lead(&self) {
        let election = Election::new(&self.client, "lock", "worker").unwrap().ttl(TTL);
        loop {
            let held = Arc::new(election.campaign().await.unwrap());
            let own = held.clone();
            let is_held = Arc::new(move || !own.remaining().is_zero());
            self.work(&["lock"], held.guard(), is_held, held.lost()).await;
        }
    }

    async fn hold_permits(&self) {
        let semaphore = Semaphore::new(&self.client, "slots", "worker", 1).unwrap().ttl(TTL);
        loop {
            let permit = Arc::new(semaphore.acquire().await.unwrap());
            let own = permit.clone();
            let is_held = Arc::new(move || !own.remaining().is_zero());
            self.work(&["slots"], permit.guard().unwrap(), is_held, permit.lost()).await;
        }
    }

    async fn own_shard(self: &Arc<Self>) {
        let handler = |shard: Shard| {
            let worker = self.clone();
            async move {
                let own = shard.clone();
                let is_held = Arc::new(move || own.is_held());
                worker.work(&["pool/shards/0"], shard.guard(), is_held, shard.stopping()).await;
            }
        };
        let pool = Shards::new(&self.client, "pool", "worker", 1).unwrap().ttl(TTL);
        pool.ready_after(TTL / 4).run(handler, pending::<()>()).await.unwrap();
    }

    async fn hold_pair(&self) {
        loop {
            sleep(TTL / 6).await;
            let Ok(lease) = self.client.single_lease(TTL).await else { continue };
            let Some(guard) = register_pair(&lease).await else {
                let _ = lease.close().await;
                continue;
            };

            let lease = Arc::new(lease);
            let own = lease.clone();
            self.work(&PAIR, guard, Arc::new(move || !own.remaining().is_zero()), lease.lost())
                .await;
        }
    }
}

async fn register_pair(lease: &Lease) -> Option<Guard> {
    lease.register(PAIR[0], "worker", "{}").await.ok()?;
    let token = lease.register(PAIR[1], "worker", "{}").await.ok()?.entry.token;
    Some(Guard::Token(PAIR[1].parse().unwrap(), token))
}

/// Asks random holders to yield, and records the grants that were asked.
async fn keep_asking(client: &Client, asked: &mut BTreeSet<Token>, mut random: Random) {
    loop {
        if let Ok(Some(holder)) = client.ask_to_yield(pick(&mut random, &NAMES), None, true).await {
            asked.insert(holder.token);
        }
        sleep(TTL.mul_f64(random.random_range(0.0..0.1))).await;
    }
}

async fn keep_replacing_leaders(nodes: &Nodes, mut random: Random) {
    let mut faults = ActiveFaults::new(nodes);
    let end = Instant::now() + FAULTS_DURATION;
    while Instant::now() < end {
        sleep(TTL.mul_f64(random.random_range(1.0..3.0))).await;
        let disruption = pick(&mut random, &[Disruption::Kill, Disruption::Pause]);
        faults.begin(Fault::new(disruption, Target::Leader)).await;
        sleep(TTL.mul_f64(random.random_range(0.2..1.0))).await;
        faults.end_all();
    }
}

/// Checks that a holder which never releases has its name until its deadline, and for one TTL.
async fn check_hung_holder(client: &Client) {
    let election = Election::new(client, "hung", "worker").unwrap().ttl(TTL);
    let hung = election.campaign().await.unwrap();
    sleep(TTL).await;

    client.ask_to_yield("hung", None, false).await.unwrap().unwrap();
    let asked_at = Instant::now();
    let _next = election.campaign().await.unwrap();
    assert!(hung.lost().await.is_yield() && hung.remaining().is_zero());
    assert!(asked_at.elapsed() < TTL + TTL / 5, "it took {:?}", asked_at.elapsed());
}

/// Returns the number of grants that were asked to yield.
async fn run_workload(simulation: Simulation, test: Process) -> usize {
    let nodes = Nodes::new(&simulation, &test, 3).await;
    let holders = Holders::default();
    simulation.always({
        let holders = holders.clone();
        move |_| holders.check()
    });

    let mut machines = Vec::new();
    for number in 0..WORKERS {
        let machine = simulation.add_machine(&format!("worker {number}"));
        let mut random = simulation.fork();
        machine.set_drift(random.random_range(-DRIFT_PPM_MAX..=DRIFT_PPM_MAX));
        let mut urls = nodes.urls();
        urls.rotate_left(number);
        let holders = holders.clone();
        machine.start(move |process| async move {
            let client = client_of(&urls, &process);
            let worker = Arc::new(Worker { client, holders, random: Mutex::new(random) });
            tokio::join!(
                worker.lead(),
                worker.hold_permits(),
                worker.own_shard(),
                worker.hold_pair()
            );
            unreachable!("a worker runs until it is killed")
        });
        machines.push(machine);
    }

    let client = client_of(&nodes.urls(), &test);
    let mut asked = BTreeSet::new();
    let keep_disturbing = async |machine| {
        let mut random = simulation.fork();
        loop {
            sleep(TTL.mul_f64(random.random_range(1.0..5.0))).await;
            disturb(&nodes, machine, TTL, &mut random).await;
        }
    };
    tokio::select! {
        () = keep_asking(&client, &mut asked, simulation.fork()) => {}
        _ = join_all(machines.iter().map(keep_disturbing)) => {}
        () = keep_replacing_leaders(&nodes, simulation.fork()) => {}
    }
    machines.iter().for_each(|machine| repair(&nodes, machine));

    sleep(3 * TTL).await;
    until("every name has a holder again", async || holders.at_work().len() == NAMES.len()).await;
    machines.iter().for_each(Machine::kill);
    check_hung_holder(&client).await;
    nodes.calm_down().await.unwrap();
    asked.len()
}

#[test]
fn c26_holders_that_yield_never_overlap() {
    let yields = AtomicUsize::new(0);
    run_seeds("yields", seeds_or(1), |seed| {
        simulate(seed, async |simulation, test| {
            let count = run_workload(simulation, test).await;
            assert!(count >= 10, "only {count} holders were asked");
            yields.fetch_add(count, Ordering::Relaxed);
        })
    });
    println!("{} holders were asked to yield", yields.into_inner());
}
