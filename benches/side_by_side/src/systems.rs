//! The measured systems: how to run their servers, and how to find their leaders. The servers'
//! arguments come from `benches/servers.py`, which all benchmarks share.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clap::ValueEnum;
use hyper::Request;
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::select;
use tokio::task::JoinSet;
use tokio::time::{interval, sleep, timeout};

use super::connection::{Connection, Mode, Work, fetch_json};
use super::load::name;
use super::process::{Process, first_line, free_addresses};
use super::{delay, zookeeper};

/// The startup timeout. A JVM on a busy machine is slow.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// How long new nodes get for their election before the first request.
const STARTUP_PAUSE: Duration = Duration::from_secs(3);
/// A cluster is idle if it uses at most a fifth of a core during this period.
const IDLE_PERIOD: Duration = Duration::from_millis(500);
const IDLE_WAIT_MAX: Duration = Duration::from_secs(10);
/// The time in which a snapshot that is due begins. Quorate postpones one by up to 10 s, and checks
/// once a second.
const SNAPSHOT_DELAY: Duration = Duration::from_secs(11);
const LAUNCHER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../servers.py");
/// The pause between two retries while no node serves.
const RETRY_PERIOD: Duration = Duration::from_millis(10);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of the first name that is registered during a measurement. Prefilled names have
/// smaller numbers.
const FRESH_NAMES: u64 = 1 << 40;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    Quorate,
    Etcd,
    #[value(name = "zookeeper")]
    ZooKeeper,
    /// HTTP alone: one bare hyper server.
    Floor,
}

/// A system that can be started.
#[derive(Clone, Debug)]
pub struct System {
    pub name: &'static str,
    pub kind: Kind,
    pub mode: Mode,
    pub program: PathBuf,
    /// Whether Quorate gets more than its default memory budget, with which `ap` is full after
    /// some 300,000 names.
    pub has_large_budget: bool,
    /// The latency that a proxy adds between the servers of Quorate or etcd.
    pub round_trip: Option<Duration>,
}

impl System {
    pub fn new(name: &'static str, kind: Kind, program: impl Into<PathBuf>) -> Self {
        Self {
            name,
            kind,
            mode: Mode::Cp,
            program: program.into(),
            has_large_budget: false,
            round_trip: None,
        }
    }

    /// Returns the version that the program reports. An error says how to install the program.
    pub fn version(&self) -> anyhow::Result<String> {
        let command = match self.kind {
            Kind::Quorate => "cargo build --release",
            Kind::Etcd => "PATH=$(benches/side_by_side/fetch-etcd):$PATH",
            Kind::ZooKeeper => "apt-get install zookeeper default-jre-headless libslf4j-java",
            Kind::Floor => return Ok(env!("CARGO_PKG_VERSION").to_owned()),
        };
        let line = first_line(&self.program, &self.ask_launcher(Vec::new())?.concat())
            .with_context(|| format!("{} needs `{command}`", self.name))?;
        let number = line.split(' ').find(|word| word.starts_with(|c: char| c.is_ascii_digit()));
        Ok(number.with_context(|| format!("there is no version in {line:?}"))?.to_owned())
    }

    /// Returns the arguments of each server, given a directory and each server's ports. Given
    /// nothing, returns the arguments that print the version.
    fn ask_launcher(&self, mut args: Vec<String>) -> anyhow::Result<Vec<Vec<String>>> {
        let kind = self.kind.to_possible_value().context("each kind has a name")?;
        args.insert(0, kind.get_name().to_owned());
        Ok(serde_json::from_str(&first_line(LAUNCHER, &args)?)?)
    }

    /// Starts a cluster of empty nodes, and waits until each node serves requests.
    pub async fn start(&self, voters: usize) -> anyhow::Result<Cluster> {
        let cluster = self.create(voters)?;
        cluster.spawn_all()?;
        if self.kind != Kind::Floor {
            // Hundreds of retries, each on a new connection, would add to the memory of the nodes.
            sleep(STARTUP_PAUSE).await;
        }
        cluster.wait_until_all_serve().await?;
        Ok(cluster)
    }

    fn create(&self, voters: usize) -> anyhow::Result<Cluster> {
        // Use the build directory, because the system's temporary directory may be in RAM.
        let generator = std::env::current_exe()?;
        let data =
            tempfile::tempdir_in(generator.parent().context("the generator has no directory")?)?;
        // The previous system's unwritten data must not slow this one down.
        rustix::fs::sync();

        let count = if self.kind == Kind::Floor { 1 } else { voters };
        let free = free_addresses(count * 4)?;
        let (addrs, _) = free.as_chunks();
        let mut layout = vec![data.path().display().to_string()];
        let mut proxies = JoinSet::new();
        for &[client, peer, proxy, election] in addrs {
            let mut advertised = peer;
            if let Some(round_trip) = self.round_trip {
                proxies.spawn(delay::serve(proxy, peer, round_trip / 2));
                advertised = proxy;
            }
            let ports = [client, peer, advertised, election].map(|addr| addr.port().to_string());
            layout.push(ports.join(","));
        }

        let commands = match self.kind {
            Kind::Floor => vec![vec![format!("--floor={}", free[0])]],
            _ => self.ask_launcher(layout)?,
        };
        let mut nodes = Vec::new();
        for (mut args, &[addr, ..]) in commands.into_iter().zip(addrs) {
            if self.kind == Kind::Quorate && self.has_large_budget {
                args.push("--memory=8GiB".to_owned());
            }
            let log = data.path().join(format!("{}.log", nodes.len() + 1));
            nodes.push(Node { addr, process: Process::new(self.program.clone(), args, log) });
        }

        let fresh = Arc::new(AtomicU64::new(FRESH_NAMES));
        Ok(Cluster { kind: self.kind, mode: self.mode, nodes, fresh, data, _proxies: proxies })
    }
}

pub struct Node {
    pub addr: SocketAddr,
    process: Process,
}

/// A running system. Dropping it kills the nodes and removes their data.
pub struct Cluster {
    pub kind: Kind,
    pub mode: Mode,
    pub nodes: Vec<Node>,
    /// The number of the next name that a client registers.
    pub fresh: Arc<AtomicU64>,
    pub data: TempDir,
    _proxies: JoinSet<std::io::Result<()>>,
}

impl Cluster {
    /// Waits until a request succeeds on one of the given nodes.
    async fn wait_until_any_serves(&self, nodes: &[&Node], work: Work) -> anyhow::Result<()> {
        let mut ticks = interval(RETRY_PERIOD);
        let mut requests = JoinSet::new();
        let served = async {
            loop {
                select! {
                    // A request that is sent too early may hang, so keep sending new ones.
                    _ = ticks.tick() => {
                        for node in nodes {
                            let kind = self.kind;
                            let addr = node.addr;
                            let number = if work == Work::Lookup {
                                0
                            } else {
                                self.fresh.fetch_add(1, Ordering::Relaxed)
                            };
                            let name = name(number);
                            requests.spawn(async move {
                                Connection::open(kind, addr)
                                    .await?
                                    .send(Mode::Cp, work, &name)
                                    .await
                            });
                        }
                    }
                    Some(done) = requests.join_next() => if matches!(done, Ok(Ok(()))) { return },
                }
            }
        };
        if timeout(START_TIMEOUT, served).await.is_err() {
            let printed = nodes.iter().map(|node| node.process.last_log_line()).collect::<Vec<_>>();
            bail!("no response within {} s; last log lines: {printed:?}", START_TIMEOUT.as_secs());
        }
        Ok(())
    }

    pub async fn leader(&self) -> anyhow::Result<&Node> {
        for node in &self.nodes {
            if self.is_leader(node).await? {
                return Ok(node);
            }
        }
        bail!("there is no leader")
    }

    pub async fn follower(&self) -> anyhow::Result<&Node> {
        let leader = self.leader().await?.addr;
        self.nodes.iter().find(|node| node.addr != leader).context("there is no follower")
    }

    async fn is_leader(&self, node: &Node) -> anyhow::Result<bool> {
        let own_id = match self.kind {
            Kind::ZooKeeper => {
                let printed = timeout(RESPONSE_TIMEOUT, zookeeper::status(node.addr)).await??;
                return Ok(printed.contains("Mode: leader"));
            }
            Kind::Etcd => "/header/member_id",
            Kind::Quorate | Kind::Floor => "/node",
        };
        let status = self.status(node).await?;
        Ok(status.pointer(own_id).is_some_and(|id| *id == status["leader"]))
    }

    /// Returns the Raft term of Quorate or etcd.
    pub async fn term(&self) -> anyhow::Result<u64> {
        let status = self.status(&self.nodes[0]).await?;
        let term = status["term"].as_u64().or_else(|| status["raftTerm"].as_str()?.parse().ok());
        term.with_context(|| format!("there is no term in {status}"))
    }

    async fn status(&self, node: &Node) -> anyhow::Result<serde_json::Value> {
        let (request, body) = match self.kind {
            Kind::Etcd => (Request::post("/v3/maintenance/status"), "{}"),
            _ => (Request::get("/v1/cluster"), ""),
        };
        timeout(RESPONSE_TIMEOUT, fetch_json(node.addr, request, body)).await?
    }

    /// Sends a signal to the leader, and returns how long writes were unavailable. Restarts the
    /// node afterwards.
    pub async fn replace_leader(&self, signal: Signal) -> anyhow::Result<Duration> {
        let leader = self.leader().await?;
        let others = self.nodes.iter().filter(|node| node.addr != leader.addr).collect::<Vec<_>>();
        let begun = Instant::now();
        leader.process.signal(signal)?;
        self.wait_until_any_serves(&others, Work::Register).await?;
        let took = begun.elapsed();

        leader.process.kill()?;
        self.start_again(leader, Work::Register).await?;
        sleep(STARTUP_PAUSE).await;
        Ok(took)
    }

    /// Kills and restarts a follower. Returns the time from its start to its first successful
    /// lookup.
    pub async fn restart(&self) -> anyhow::Result<Duration> {
        let node = self.follower().await?;
        node.process.kill()?;
        self.start_again(node, Work::Lookup).await
    }

    /// Kills and restarts all nodes, and waits until each one serves.
    pub async fn restart_all(&self) -> anyhow::Result<()> {
        self.nodes.iter().try_for_each(|node| node.process.kill())?;
        self.spawn_all()?;
        self.wait_until_all_serve().await
    }

    /// Waits for the snapshots that earlier writes have made due, so that they do not disturb the
    /// next measurement.
    pub async fn wait_for_snapshots(&self) -> anyhow::Result<()> {
        if self.mode == Mode::Cp && self.kind != Kind::Floor {
            sleep(SNAPSHOT_DELAY).await;
        }
        self.wait_until_idle().await
    }

    /// Waits until the nodes have finished their background work, or for [`IDLE_WAIT_MAX`].
    pub async fn wait_until_idle(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + IDLE_WAIT_MAX;
        loop {
            let before = self.cpu()?;
            sleep(IDLE_PERIOD).await;
            if self.cpu()? - before <= IDLE_PERIOD / 5 || Instant::now() >= deadline {
                return Ok(());
            }
        }
    }

    fn spawn_all(&self) -> anyhow::Result<()> {
        for node in &self.nodes {
            node.process.start()?;
        }
        Ok(())
    }

    async fn wait_until_all_serve(&self) -> anyhow::Result<()> {
        for node in &self.nodes {
            self.wait_until_any_serves(&[node], Work::Register).await?;
        }
        self.wait_until_idle().await
    }

    async fn start_again(&self, node: &Node, work: Work) -> anyhow::Result<Duration> {
        let begun = Instant::now();
        node.process.start()?;
        self.wait_until_any_serves(&[node], work).await?;
        Ok(begun.elapsed())
    }

    pub fn cpu(&self) -> anyhow::Result<Duration> {
        self.nodes.iter().map(|node| node.process.cpu()).sum()
    }

    /// Returns the mean resident memory of the nodes, in MB.
    pub fn memory(&self) -> anyhow::Result<f64> {
        Ok(self.sum_counter("status", "VmRSS")? as f64 / 1e3 / self.nodes.len() as f64)
    }

    /// Sums one field of a `/proc/PID` file over all nodes.
    pub fn sum_counter(&self, file: &str, field: &str) -> anyhow::Result<u64> {
        self.nodes.iter().map(|node| node.process.counter(file, field)).sum()
    }
}
