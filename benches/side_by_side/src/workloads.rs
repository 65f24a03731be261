//! What is measured, on which systems, and in which order.

use anyhow::ensure;
use rustix::process::Signal;
use tokio::io::{copy, sink};
use tokio::task::JoinSet;

use super::connection::{self, Mode, Work};
use super::load::{self, Load};
use super::report::{Metric, Report, Value, Workload};
use super::systems::{Cluster, Kind, System};
use super::{Args, watchers};

/// The number of names that are registered before a measurement.
pub const FIRST_NAMES: u64 = 10_000;
/// The number of clients while another parameter is varied.
pub const CLIENTS: usize = 64;
pub const MANY_CLIENTS: usize = 256;
pub const IDLE_WATCHERS: u64 = 10_000;
const SERVERS: usize = 3;

/// Measures all systems. A failure is recorded in the report, and the run continues.
pub async fn measure(report: &mut Report, systems: &[System], args: &Args) {
    let mut runs = systems.iter().map(|system| SystemRun { system, args }).collect::<Vec<_>>();
    for _ in 0..args.rounds.get() {
        for run in &runs {
            if !args.library_only {
                let result = run.requests(report).await;
                report.check(run.system, "registrations and lookups", result);
            }
            if run.system.mode == Mode::Cp && matches!(run.system.kind, Kind::Quorate | Kind::Etcd)
            {
                let result = run.library_calls(report).await;
                report.check(run.system, "the Rust client", result);
            }
        }
        // The order alternates, because the speed of a machine drifts.
        runs.reverse();
    }
    if args.requests_only || args.library_only {
        return;
    }

    for run in runs.into_iter().filter(|run| run.system.kind != Kind::Floor) {
        let system = run.system;
        let result = run.many_names(report).await;
        report.check(system, "many names", result);

        let result = run.empty_cluster(report).await;
        report.check(system, "an empty cluster", result);
        // Five JVMs would need another warm-up.
        if system.mode == Mode::Cp && system.kind != Kind::ZooKeeper {
            let result = run.five_servers(report).await;
            report.check(system, "five servers", result);
        }
        if system.mode == Mode::Cp && system.kind == Kind::Quorate {
            report.add(system, Workload::IdleWatchers, run.idle_watchers().await);
        }
    }
}

/// The measurements of one system.
struct SystemRun<'a> {
    system: &'a System,
    args: &'a Args,
}

impl SystemRun<'_> {
    fn load(&self, works: &'static [Work], clients: usize) -> Load {
        Load { works, clients, shares_library: false, names: FIRST_NAMES, time: self.args.time }
    }

    /// Returns a new cluster with the first names.
    async fn filled_cluster(&self) -> anyhow::Result<Cluster> {
        let cluster = self.system.start(SERVERS).await?;
        load::fill(&cluster, 0..FIRST_NAMES).await?;

        if cluster.kind == Kind::ZooKeeper {
            // Light load takes different code paths than heavy load.
            for clients in [CLIENTS, 16, 1] {
                let mixed = self.load(&[Work::Register, Work::Lookup, Work::Unregister], clients);
                load::run(&cluster, Load { time: self.args.jvm_warm_up / 3, ..mixed }).await?;
            }
        }
        Ok(cluster)
    }

    async fn requests(&self, report: &mut Report) -> anyhow::Result<()> {
        let cluster = self.filled_cluster().await?;
        for clients in [CLIENTS, MANY_CLIENTS] {
            let values = load::run(&cluster, self.load(&[Work::Lookup], clients)).await;
            report.add(self.system, Workload::Lookups { clients }, values);
        }
        for clients in [1, CLIENTS, MANY_CLIENTS] {
            let values = load::run(&cluster, self.load(&[Work::Register], clients)).await;
            report.add(self.system, Workload::Registrations { clients }, values);
        }
        Ok(())
    }

    async fn library_calls(&self, report: &mut Report) -> anyhow::Result<()> {
        let cluster = self.filled_cluster().await?;
        let load = |works, callers| Load { shares_library: true, ..self.load(works, callers) };
        for callers in [1, CLIENTS] {
            let values = load::run(&cluster, load(&[Work::Lookup], callers)).await;
            report.add(self.system, Workload::LibraryLookups { callers }, values);
        }
        for callers in [1, CLIENTS] {
            let values = load::run(&cluster, load(&[Work::Register], callers)).await;
            report.add(self.system, Workload::LibraryRegistrations { callers }, values);
        }
        Ok(())
    }

    async fn many_names(&self, report: &mut Report) -> anyhow::Result<()> {
        let names = self.args.names;
        let cluster = self.filled_cluster().await?;
        load::fill(&cluster, FIRST_NAMES..names).await?;

        let writes = self.load(&[Work::Register, Work::Unregister], CLIENTS);
        report.add(self.system, Workload::LargeWrites { names }, load::run(&cluster, writes).await);
        let lookups = Load { names, ..self.load(&[Work::Lookup], CLIENTS) };
        report.add(
            self.system,
            Workload::LargeLookups { names },
            load::run(&cluster, lookups).await,
        );
        if cluster.mode == Mode::Ap {
            return Ok(());
        }
        let restart =
            cluster.restart().await.map(|took| vec![(Metric::Unavailable, took.as_secs_f64())]);
        report.add(self.system, Workload::Restart { names }, restart);
        Ok(())
    }

    async fn empty_cluster(&self, report: &mut Report) -> anyhow::Result<()> {
        let cluster = self.system.start(SERVERS).await?;
        report.add(
            self.system,
            Workload::JustStarted,
            Ok(vec![(Metric::Memory, cluster.memory()?)]),
        );

        if cluster.kind != Kind::ZooKeeper {
            let values = watchers::measure(&cluster, self.args.time).await;
            report.add(self.system, Workload::Watchers, values);
        }
        if cluster.mode == Mode::Ap {
            return Ok(());
        }

        // A stopped process keeps its connections open, like a machine that has lost power.
        let faults =
            [(Workload::KilledLeader, Signal::KILL), (Workload::SilentLeader, Signal::STOP)];
        for (workload, signal) in faults {
            for _ in 0..self.args.rounds.get() {
                let took = cluster.replace_leader(signal).await?;
                let values = vec![(Metric::Unavailable, took.as_secs_f64())];
                report.add(self.system, workload, Ok(values));
            }
        }
        Ok(())
    }

    async fn five_servers(&self, report: &mut Report) -> anyhow::Result<()> {
        let cluster = self.system.start(5).await?;
        load::fill(&cluster, 0..FIRST_NAMES).await?;

        let lookups = load::run(&cluster, self.load(&[Work::Lookup], CLIENTS)).await;
        report.add(self.system, Workload::FiveServerLookups, lookups);
        let registrations = load::run(&cluster, self.load(&[Work::Register], CLIENTS)).await;
        report.add(self.system, Workload::FiveServerRegistrations, registrations);
        Ok(())
    }

    async fn idle_watchers(&self) -> anyhow::Result<Vec<Value>> {
        let system = System { has_large_budget: true, ..self.system.clone() };
        let cluster = system.start(SERVERS).await?;
        let mut watching = JoinSet::new();
        for node in cluster.nodes.iter().cycle().take(IDLE_WATCHERS as usize) {
            let mut stream = connection::watch(node.addr, "quiet").await?;
            watching.spawn(async move { copy(&mut stream, &mut sink()).await });
        }

        let values = load::run(&cluster, self.load(&[Work::Register], CLIENTS)).await?;
        ensure!(watching.try_join_next().is_none(), "a watcher was disconnected");
        Ok(values)
    }
}
