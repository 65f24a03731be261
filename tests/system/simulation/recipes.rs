//! Workers that share a lock, a semaphore, a pool of shards and a value through the real Rust
//! client, while workers and servers are killed, paused and partitioned (protocol C21, H5, H6).
//!
//! Half of the workers decide for themselves when they have a permit, as clients of 0.7.0 do.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use quorate_client::{
    Client, Election, Entry, Error, Group, HeldEntry, Meta, RecipeError, Semaphore, Shard, Shards,
    SharedConfig, Token,
};
use rand::RngExt;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::clients::faults::{DRIFT_PPM_MAX, disturb, repair};
use crate::clients::greedy::GreedyClient;
use crate::cluster::{Cluster, client_of};
use crate::faults::{ActiveFaults, Fault};
use crate::machines::{Ending, Machine, Process, Random, Simulation, lock, simulate};
use crate::scenarios::nodes::until;
use crate::seeds::{run_seeds, seeds_or};
use crate::settings::Settings;

const TTL: Duration = Duration::from_secs(3);
const WORKERS: usize = 4;
const SHARDS: usize = 6;
const WORK_STEP: Duration = Duration::from_millis(50);
const FAULTS_DURATION: Duration = Duration::from_secs(30);

/// A bug in the workers, which one of the checks must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InjectedBug {
    NeverChecksPermit,
    NeverChecksShard,
    IgnoresUnknownOutcome,
}

#[derive(Default, Serialize, Deserialize)]
struct UpdateLog {
    /// The number of each update that was applied.
    updates: Vec<usize>,
}

/// A function that owns what a worker holds, and tells whether the worker may rely on it.
pub type HeldCheck = dyn Fn() -> bool + Send + Sync;

/// The state of all workers. Each weak reference expires with the task that holds the resource.
#[derive(Default)]
struct Observed {
    bug: Option<InjectedBug>,
    locks: Vec<Weak<HeldEntry>>,
    /// The workers that have held the lock, in order.
    lock_turns: Vec<usize>,
    /// Each permit with the limit of its holder.
    permits: Vec<(usize, Weak<HeldCheck>)>,
    permits_by_worker: [usize; WORKERS],
    shards: Vec<(usize, Weak<Shard>)>,
    /// The number of shards that each worker was started with.
    counts: [usize; WORKERS],
    newest_tokens: BTreeMap<usize, Token>,
    /// The outcome of each update: true if it was applied, and `None` if that is unknown.
    outcomes: Vec<Option<bool>>,
}

type Shared = Arc<Mutex<Observed>>;

impl Observed {
    /// Checks every worker that would act now if it were scheduled, including paused workers.
    fn check(&mut self) -> Result<(), String> {
        self.permits.retain(|(_, permit)| permit.strong_count() > 0);
        self.shards.retain(|(_, shard)| shard.strong_count() > 0);

        self.locks.retain(|held| held.strong_count() > 0);
        if self.locks.iter().filter_map(Weak::upgrade).filter(|held| held.is_held()).count() > 1 {
            return Err("two workers hold the lock".to_owned());
        }

        let is_used =
            |is_held: Arc<HeldCheck>| is_held() || self.bug == Some(InjectedBug::NeverChecksPermit);
        let used = self.permits.iter().filter(|(_, permit)| permit.upgrade().is_some_and(is_used));
        let limits = Vec::from_iter(used.map(|(limit, _)| *limit));
        let holders = limits.len();
        if let Some(limit) = limits.into_iter().find(|limit| holders > *limit) {
            return Err(format!("{holders} workers hold a permit, and the limit is {limit}"));
        }
        for shard in self.shards.iter().filter_map(|(_, shard)| shard.upgrade()) {
            let is_working = shard.is_held() || self.bug == Some(InjectedBug::NeverChecksShard);
            if is_working && shard.token() < self.newest_tokens[&shard.index()] {
                return Err(format!(
                    "shard {} has an owner with the old fencing token {}",
                    shard.index(),
                    shard.token()
                ));
            }
        }

        let held = self
            .shards
            .iter()
            .filter(|(_, shard)| shard.upgrade().is_some_and(|shard| shard.is_held()));
        let counts = BTreeSet::from_iter(held.map(|(worker, _)| self.counts[*worker]));
        if counts.len() > 1 {
            return Err(format!("handlers run for different numbers of shards: {counts:?}"));
        }
        Ok(())
    }

    fn shares(&self) -> [usize; WORKERS] {
        let mut shares = [0; WORKERS];
        for (worker, shard) in &self.shards {
            shares[*worker] += usize::from(shard.upgrade().is_some_and(|shard| shard.is_active()));
        }
        shares.sort();
        shares
    }
}

/// Takes the lock again and again. The first worker never gives up, and so must never starve.
async fn hold_lock(client: Client, worker: usize, observed: Shared, mut random: Random) {
    let election = Election::new(&client, "lock", "worker").unwrap().ttl(TTL);
    loop {
        let ttls = if worker == 0 { 1e6 } else { random.random_range(0.0..1.5_f64).powi(3) };
        let Ok(held) = timeout(TTL.mul_f64(ttls), election.campaign()).await else { continue };
        let held = Arc::new(held.unwrap().release_on_drop());
        lock(&observed).locks.push(Arc::downgrade(&held));
        lock(&observed).lock_turns.push(worker);
        sleep(TTL.mul_f64(random.random_range(0.1..0.3))).await;
    }
}

/// Follows the recipe of 0.7.0, in which the place and the name have a lease each. Returns `None`
/// after any failure.
async fn acquire_by_hand(client: &Client, limit: usize, id: u64) -> Option<Arc<HeldCheck>> {
    let meta = Meta::encode(&json!({ "limit": limit })).unwrap();
    let queue = Group::new(client, "slots/waiters").unwrap();
    let place = queue.join_once(format!("old/{id:016x}"), &meta, TTL).await.ok()?.release_on_drop();
    loop {
        let members = queue.members().await.ok()?;
        members.iter().find(|member| member.token == place.token())?;
        let up_to_own = members.iter().filter(|member| member.token <= place.token());
        let limit_of = |member: &Entry| member.meta.decode::<Value>().unwrap()["limit"].as_u64();
        let limits = Vec::from_iter(up_to_own.filter_map(limit_of));

        let is_admitted = limits.iter().all(|limit| limits.len() as u64 <= *limit);
        if is_admitted && limit == 1 {
            let election = Election::new(client, "slots", "old").unwrap().ttl(TTL).meta(meta);
            let name = election.campaign().await.unwrap().release_on_drop();
            return Some(Arc::new(move || place.is_held() && name.is_held()));
        }
        if is_admitted && client.whereis("slots").await.ok()?.is_none() {
            return Some(Arc::new(move || place.is_held()));
        }
        sleep(2 * WORK_STEP).await;
    }
}

async fn hold_permits(
    client: Client,
    worker: usize,
    limit: usize,
    observed: Shared,
    mut random: Random,
) {
    let semaphore = Semaphore::new(&client, "slots", "worker", limit).unwrap().ttl(TTL);
    loop {
        // Some waiters are cancelled, at any point of their wait.
        let wait_max = TTL.mul_f64(random.random_range(0.0..2.0_f64).powi(3));
        let acquiring = async {
            if worker >= WORKERS / 2 {
                return acquire_by_hand(&client, limit, random.random()).await;
            }
            let permit = semaphore.acquire().await.unwrap();
            Some(Arc::new(move || permit.is_held()) as Arc<HeldCheck>)
        };
        let Ok(Some(permit)) = timeout(wait_max, acquiring).await else {
            sleep(WORK_STEP).await;
            continue;
        };
        lock(&observed).permits.push((limit, Arc::downgrade(&permit)));
        lock(&observed).permits_by_worker[worker] += 1;
        sleep(TTL.mul_f64(random.random_range(0.0..1.0))).await;
    }
}

/// Works in small steps, which continue for a while after the signal to stop. Each step
/// must come before the first step of the shard's next handler. The handler asks the client only
/// after a pause, because at any other time the client has to cancel it.
async fn work_on(shard: Arc<Shard>, observed: Shared) {
    let working = async {
        loop {
            let began = Instant::now();
            sleep(WORK_STEP).await;
            if began.elapsed() > 2 * WORK_STEP && !shard.is_held() {
                return;
            }
            let newest = lock(&observed).newest_tokens[&shard.index()];
            assert!(shard.token() == newest, "two handlers run {shard:?}: the other has {newest}");
        }
    };
    let cleaning_up = async {
        shard.stopping().await;
        sleep(TTL / 10).await;
    };
    tokio::select! {
        () = working => {}
        () = cleaning_up => {}
    }
}

async fn own_shards(client: Client, worker: usize, observed: Shared) {
    let handler = |shard: Shard| {
        let shard = Arc::new(shard);
        let mut known = lock(&observed);
        let previous = known.newest_tokens.insert(shard.index(), shard.token());
        assert!(previous < Some(shard.token()), "{previous:?} came before {shard:?}");
        known.shards.push((worker, Arc::downgrade(&shard)));
        work_on(shard, observed.clone())
    };
    let count = lock(&observed).counts[worker];
    Shards::new(&client, "pool", "worker", count)
        .unwrap()
        .ready_after(TTL / 4)
        .ttl(TTL)
        .run(handler, pending::<()>())
        .await
        .unwrap();
}

async fn update_config(client: Client, observed: Shared) {
    let config = SharedConfig::new(&client, "config").unwrap();
    loop {
        let number = lock(&observed).outcomes.len();
        lock(&observed).outcomes.push(None);
        let append = |log: Option<UpdateLog>| {
            let mut log = log.unwrap_or_default();
            log.updates.push(number);
            log
        };
        let ignores_unknown = lock(&observed).bug == Some(InjectedBug::IgnoresUnknownOutcome);
        match config.update(append).await {
            Err(RecipeError::Client(Error::Unknown(_))) if !ignores_unknown => {}
            result => lock(&observed).outcomes[number] = Some(result.is_ok()),
        }
        sleep(Duration::from_millis(200)).await;
    }
}

async fn keep_disturbing(cluster: &Cluster, worker: &Machine) {
    let mut random = cluster.simulation.fork();
    loop {
        sleep(TTL.mul_f64(random.random_range(0.5..3.0))).await;
        disturb(cluster, worker, TTL, &mut random).await;
    }
}

/// Repeatedly kills a worker, or replaces the fault of the servers.
async fn inject_faults(
    mut faults: ActiveFaults<'_>,
    workers: &[Machine],
    start: impl Fn(usize),
    mut random: Random,
) {
    let end = Instant::now() + FAULTS_DURATION;
    while Instant::now() < end {
        if random.random_ratio(1, 3) {
            let worker = random.random_range(0..WORKERS);
            workers[worker].kill();
            start(worker);
        } else {
            faults.end_all();
            faults.begin(Fault::draw(&mut random)).await;
        }
        sleep(TTL.mul_f64(random.random_range(0.5..2.0))).await;
    }
    faults.end_all();
}

async fn run_workload(simulation: Simulation, test: Process, bug: Option<InjectedBug>) {
    let mut random = simulation.fork();
    let settings = Settings::draw(&mut random);
    let nodes = settings.add_nodes(&simulation, &test, 3);
    nodes.start_and_wait().await;

    // In half of the runs, a deploy of another number of shards is under way.
    let other_count = SHARDS * random.random_range(1..=2);
    let counts = [SHARDS, other_count, SHARDS, other_count];
    let observed = Arc::new(Mutex::new(Observed { bug, counts, ..Observed::default() }));
    simulation.always({
        let observed = observed.clone();
        move |_| lock(&observed).check()
    });

    let workers = Vec::from_iter(
        (0..WORKERS).map(|worker| simulation.add_machine(&format!("worker {worker}"))),
    );
    let start = |worker: usize| {
        let mut urls = nodes.urls();
        urls.rotate_left(worker % 3);
        let observed = observed.clone();
        let mut random = simulation.fork();
        let limit = random.random_range(1..=3);
        let lock_random = simulation.fork();
        workers[worker].start(move |process| {
            let client = client_of(&urls, &process);
            tokio::spawn(hold_lock(client.clone(), worker, observed.clone(), lock_random));
            tokio::spawn(hold_permits(client.clone(), worker, limit, observed.clone(), random));
            tokio::spawn(own_shards(client.clone(), worker, observed.clone()));
            tokio::spawn(update_config(client, observed));
            pending()
        });
    };
    for (worker, machine) in workers.iter().enumerate() {
        machine.set_drift(random.random_range(-DRIFT_PPM_MAX..=DRIFT_PPM_MAX));
        start(worker);
    }

    let resets = settings.start_resets(&nodes.cluster);
    let greedy = GreedyClient::start(&nodes.cluster, &test, &[1, 2, 3], &settings);
    tokio::select! {
        _ = join_all(workers.iter().map(|worker| keep_disturbing(&nodes, worker))) => {}
        () = inject_faults(ActiveFaults::new(&nodes), &workers, start, random) => {}
    }
    drop((resets, greedy));
    workers.iter().for_each(|worker| repair(&nodes, worker));

    for worker in (0..WORKERS).filter(|worker| counts[*worker] != SHARDS) {
        workers[worker].kill();
        lock(&observed).counts[worker] = SHARDS;
        start(worker);
    }

    lock(&observed).permits_by_worker = [0; WORKERS];
    until("the shards are balanced", async || lock(&observed).shares() == [1, 1, 2, 2]).await;
    for worker in 0..WORKERS {
        until("the worker gets a permit", async || lock(&observed).permits_by_worker[worker] > 0)
            .await;
    }

    // Between two turns of the patient worker, each other worker has at most one.
    lock(&observed).lock_turns.clear();
    let turns_of_first = || lock(&observed).lock_turns.iter().filter(|it| **it == 0).count();
    for count in 1..=3 {
        until("the patient worker gets the lock", async || turns_of_first() >= count).await;
    }
    let turns = lock(&observed).lock_turns.clone();
    let waits = Vec::from_iter(turns.split(|worker| *worker == 0).map(<[usize]>::len));
    assert!(waits[2] < WORKERS, "the patient worker is overtaken: {turns:?}");

    workers.iter().for_each(Machine::kill);
    let config =
        SharedConfig::<UpdateLog>::new(&client_of(&nodes.urls(), &test), "config").unwrap();
    let log = config.get().await.unwrap().unwrap();
    for (number, outcome) in lock(&observed).outcomes.iter().enumerate() {
        let times = log.updates.iter().filter(|applied| **applied == number).count();
        let is_right = outcome.map_or(times <= 1, |is_applied| times == usize::from(is_applied));
        assert!(
            is_right,
            "update {number} was applied {times} times, and its outcome was {outcome:?}"
        );
    }
    nodes.calm_down().await.unwrap();
}

fn run(seed: u64, bug: Option<InjectedBug>) -> Ending<()> {
    simulate(seed, async |simulation, test| run_workload(simulation, test, bug).await)
}

#[test]
fn seeds_share_permits_shards_and_a_configuration() {
    run_seeds("recipes", seeds_or(2), |seed| run(seed, None));
}

#[test]
#[ignore = "long: runs seeds until each bug is found"]
fn injected_bugs_of_the_workers_are_detected() {
    for (bug, symptom) in [
        (InjectedBug::NeverChecksPermit, "hold a permit"),
        (InjectedBug::NeverChecksShard, "old fencing token"),
        (InjectedBug::IgnoresUnknownOutcome, "was applied"),
    ] {
        let failure = (1..=30).find_map(|seed| run(seed, Some(bug)).result.err());
        assert!(
            failure.as_ref().is_some_and(|reason| reason.contains(symptom)),
            "{bug:?}: {failure:?}"
        );
    }
}
