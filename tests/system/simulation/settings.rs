//! The settings that every family of seeds draws, so that each setting meets every kind of fault.

use std::sync::Arc;
use std::time::Duration;

use quorate_server::internals::env::Thresholds;
use quorate_server::{Config, ConflictPolicy};
use rand::RngExt;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::credentials;
use crate::faults::{ActiveFaults, Disruption, Fault, Target};
use crate::machines::{Dialler, Process, Random, Simulation};
use crate::scenario::pick;
use crate::scenarios::nodes::Nodes;

/// The properties of the servers and their machines, which stay the same during a run.
#[derive(Clone, Debug)]
pub struct Settings {
    pub latency_ms_max: u64,
    pub sync_ms_max: u64,
    pub thresholds: Option<Thresholds>,
    pub watch_history: usize,
    /// The servers' clocks run slow by up to this many parts per million. They never run fast,
    /// because the referee's lease checks do not allow for drift. The clocks of applications drift
    /// in both directions.
    pub drift_ppm_max: i64,
    /// True if connections between servers are occasionally reset.
    pub has_resets: bool,
    /// The memory budget of each server in bytes, and the size of each disk if it is small.
    pub memory: usize,
    pub disk_size: Option<u64>,
    pub has_credentials: bool,
    /// Limits that one greedy client can reach.
    pub limits: Option<ClientLimits>,
    pub conflicts: ConflictPolicy,
    /// The values of `--inject-bug`.
    pub bugs: Vec<&'static str>,
}

/// Limits that leave just enough room for the honest clients of a run.
#[derive(Clone, Copy, Debug)]
pub struct ClientLimits {
    pub requests: usize,
    pub streams: usize,
    pub connections: usize,
}

impl Settings {
    /// `QUORATE_BUG` injects a bug, to measure how many ordinary seeds detect it.
    pub fn draw(random: &mut Random) -> Self {
        let thresholds = Thresholds {
            snapshot_every: pick(random, &[5, 30, 200]),
            log_kept: pick(random, &[1, 10, 100]),
            log_bytes: pick(random, &[2_000, 20_000, 1 << 20]),
            cache_bytes: pick(random, &[200, 5_000, 1 << 20]),
            wal_bytes: pick(random, &[512, 4_096, 65_536]),
            // Keep more operations than occur in one round trip. Otherwise a peer would need a full
            // state transfer even in a healthy network, which exceeds the referee's time limit for
            // replicating a write.
            kept_operations: pick(random, &[20, 50, 10_000]),
            page_bytes: pick(random, &[300, 3_000, 100_000]),
        };
        let limits = ClientLimits {
            requests: pick(random, &[64, 96]),
            streams: pick(random, &[32, 48]),
            connections: pick(random, &[96, 128]),
        };
        let mut settings = Self {
            latency_ms_max: pick(random, &[1, 2, 5, 15]),
            sync_ms_max: pick(random, &[0, 2, 10, 30]),
            thresholds: random.random_ratio(7, 8).then_some(thresholds),
            watch_history: pick(random, &[20, 200, 100_000]),
            drift_ppm_max: pick(random, &[0, 0, 0, 20_000]),
            has_resets: random.random_ratio(1, 4),
            memory: pick(random, &[192 << 20, 1 << 30]),
            disk_size: pick(random, &[None, Some(64 << 20), Some(100 << 20)]),
            has_credentials: random.random(),
            limits: random.random::<bool>().then_some(limits),
            conflicts: match random.random_ratio(1, 4) {
                true => ConflictPolicy::Newest,
                false => ConflictPolicy::Oldest,
            },
            bugs: Vec::from_iter(std::env::var("QUORATE_BUG").ok().map(|bug| &*bug.leak())),
        };
        settings.fit_pages_to(settings.latency_ms_max);
        settings
    }

    /// Enlarges the pages of a state transfer, each of which costs a round trip. The time limits of
    /// all checks are for a state that arrives within a second or so, as it does with real pages.
    pub fn fit_pages_to(&mut self, latency_ms: u64) {
        if let Some(thresholds) = &mut self.thresholds {
            thresholds.page_bytes = thresholds.page_bytes.max(200 * latency_ms as usize);
        }
    }

    /// Returns the settings that lack one unusual property.
    pub fn simpler(&self) -> Vec<Self> {
        let candidates = [
            (self.disk_size.is_some(), Self { disk_size: None, ..self.clone() }),
            (self.has_resets, Self { has_resets: false, ..self.clone() }),
            (self.drift_ppm_max > 0, Self { drift_ppm_max: 0, ..self.clone() }),
            (self.thresholds.is_some(), Self { thresholds: None, ..self.clone() }),
            (self.has_credentials, Self { has_credentials: false, ..self.clone() }),
            (self.limits.is_some(), Self { limits: None, ..self.clone() }),
        ];
        candidates.into_iter().filter_map(|(differs, simpler)| differs.then_some(simpler)).collect()
    }

    /// Adds the machines of a cluster with these settings, without starting them.
    pub fn add_nodes(&self, simulation: &Simulation, test: &Process, count: usize) -> Nodes {
        simulation.note(&format!("{self:?}"));
        let settings = self.clone();
        let nodes =
            Nodes::unstarted(simulation, test, count, move |config| settings.configure(config));

        simulation.set_latency(self.latency_ms_max);
        let mut random = simulation.fork();
        for node in nodes.nodes.values() {
            node.machine.change_disk(|disk| {
                disk.sync_ms_max = self.sync_ms_max;
                disk.size = self.disk_size;
            });
            node.machine.set_drift(random.random_range(-self.drift_ppm_max..=0));
        }
        nodes
    }

    fn configure(&self, config: &mut Config) {
        config.thresholds = self.thresholds;
        config.watch_history = self.watch_history;
        config.memory = self.memory;
        config.conflicts = self.conflicts;
        config.security.fixed_credentials = self.has_credentials.then(credentials::file);
        if let Some(limits) = self.limits {
            config.max_in_flight = limits.requests;
            config.max_streams = Some(limits.streams);
            config.security.max_connections = Some(limits.connections);
        }
        // The referee's link probes need the fault API.
        config.faults_enabled = true;
        config.bugs = self.bugs.iter().map(|bug| bug.parse().unwrap()).collect();
    }

    /// Keeps resetting connections if these settings say so, until the result is dropped.
    pub fn start_resets(&self, cluster: &Arc<Cluster>) -> JoinSet<()> {
        let mut task = JoinSet::new();
        if self.has_resets {
            task.spawn(reset_connections(cluster.clone()));
        }
        task
    }
}

async fn reset_connections(cluster: Arc<Cluster>) {
    let reset = Fault::new(Disruption::ResetConnection(Dialler::Peer), Target::Any);
    let mut random = cluster.simulation.fork();
    loop {
        sleep(Duration::from_millis(random.random_range(1..1_000))).await;
        ActiveFaults::new(&cluster).begin(reset).await;
    }
}
