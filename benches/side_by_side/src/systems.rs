//! The measured systems, each with its default settings: how to start it, and how to find its
//! leader.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clap::ValueEnum;
use quorate_api::{Mode, NodeId};
use quorate_client::Caller;
use quorate_referee::TestEnvironment;
use quorate_referee::internals::systems::{ChildSpawner, ProcessConfig, ServerProcess, create_dir, missing_program};
use serde_json::{Value, json};
use tempfile::TempDir;
use test_support::process_usage::Usage;
use test_support::temporary;
use tokio::select;
use tokio::task::JoinSet;
use tokio::time::{interval, sleep, timeout};

use super::connection::{Connection, Work};
use super::load::name;
use super::report::FLOOR;
use super::zookeeper;

/// The startup timeout. A JVM on a busy machine is slow.
const START_MAX: Duration = Duration::from_secs(120);
/// How long nodes get to finish their startup work.
const STARTUP_PAUSE: Duration = Duration::from_secs(3);
/// The pause between two retries while no node serves.
const TRY_PERIOD: Duration = Duration::from_millis(10);
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// The number of the first name that is registered during a measurement. Prefilled names have
/// smaller numbers.
const FRESH_NAMES: u64 = 1 << 40;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    Quorate,
    Etcd,
    #[value(name = "zookeeper")]
    ZooKeeper,
    /// One process without replication: bare axum, and append + fdatasync.
    Floor,
}

/// A system that can be started.
#[derive(Clone, Debug)]
pub struct System {
    pub name: String,
    pub kind: Kind,
    pub program: PathBuf,
}

impl System {
    pub fn new(kind: Kind) -> anyhow::Result<Self> {
        let (name, program) = match kind {
            Kind::Quorate => ("Quorate", env!("CARGO_BIN_EXE_quorate").into()),
            Kind::Etcd => ("etcd", "etcd".into()),
            Kind::ZooKeeper => ("ZooKeeper", "java".into()),
            Kind::Floor => (FLOOR, std::env::current_exe()?),
        };
        Ok(Self { name: name.to_owned(), kind, program })
    }

    /// Says what has to be installed first, if anything.
    pub fn missing(&self) -> Option<String> {
        match self.kind {
            Kind::Etcd => missing_program(&[("etcd", "etcd-server")]),
            Kind::ZooKeeper => zookeeper::missing(),
            Kind::Quorate | Kind::Floor => None,
        }
    }

    /// Returns the version that the program reports.
    pub fn version(&self) -> anyhow::Result<String> {
        let args = match self.kind {
            Kind::Quorate | Kind::Etcd => vec!["--version".to_owned()],
            Kind::ZooKeeper => java("org.apache.zookeeper.version.VersionInfoMain"),
            Kind::Floor => return Ok("bare axum, append + fdatasync".to_owned()),
        };
        let printed = Command::new(&self.program).args(args).output()?.stdout;
        Ok(String::from_utf8(printed)?.lines().next().unwrap_or_default().to_owned())
    }

    fn configure(
        &self,
        node: NodeId,
        addrs: &BTreeMap<NodeId, Vec<SocketAddr>>,
        dir: &Path,
    ) -> anyhow::Result<ProcessConfig> {
        let data = dir.join(node.to_string());
        create_dir(&data)?;
        let (http, peer) = (addrs[&node][0], addrs[&node][1]);
        let cluster = |of: fn((&NodeId, &Vec<SocketAddr>)) -> String| addrs.iter().map(of).collect::<Vec<_>>();
        let args = match self.kind {
            Kind::Quorate => vec![
                "serve".to_owned(),
                "--exit-with-stdin".to_owned(),
                format!("--name=node-{node}"),
                format!("--seeds={}", cluster(|(_, at)| at[1].to_string()).join(",")),
                format!("--http={http}"),
                format!("--peer={peer}"),
                format!("--data={}", data.display()),
                // Without it, `ap` is full after some 300,000 names.
                "--memory=8GiB".to_owned(),
            ],
            Kind::Etcd => vec![
                format!("--name=n{node}"),
                format!("--initial-cluster={}", cluster(|(node, at)| format!("n{node}=http://{}", at[1])).join(",")),
                format!("--listen-client-urls=http://{http}"),
                format!("--advertise-client-urls=http://{http}"),
                format!("--listen-peer-urls=http://{peer}"),
                format!("--initial-advertise-peer-urls=http://{peer}"),
                format!("--data-dir={}", data.display()),
            ],
            Kind::ZooKeeper => {
                fs::write(data.join("myid"), node.to_string())?;
                let servers =
                    cluster(|(node, at)| format!("server.{node}=127.0.0.1:{}:{}", at[1].port(), at[2].port()));
                let config = format!(
                    "tickTime=2000\ninitLimit=10\nsyncLimit=5\nmaxClientCnxns=0\nadmin.enableServer=false\n\
                     4lw.commands.whitelist=srvr\ndataDir={}\nclientPortAddress=127.0.0.1\nclientPort={}\n{}\n",
                    data.display(),
                    http.port(),
                    servers.join("\n"),
                );
                let file = data.join("zoo.cfg");
                fs::write(&file, config)?;
                // The heap size from its own start script.
                let heap = "-Xmx1000m".to_owned();
                [vec![heap], java(zookeeper::MAIN), vec![file.display().to_string()]].concat()
            }
            Kind::Floor => vec![format!("--floor={http}")],
        };
        Ok(ProcessConfig::new(&self.program, args, dir.join(format!("{node}.log"))))
    }

    /// Starts this many empty nodes, and waits until each one serves.
    pub async fn start(&self, voters: u64) -> anyhow::Result<Cluster> {
        let cluster = self.create(voters)?;
        cluster.start_all().await?;
        Ok(cluster)
    }

    /// Starts empty nodes like [`Self::start`], but calls them only after the election. Hundreds of
    /// retries, each on a new connection, would add to their memory.
    pub async fn start_idle(&self, voters: u64) -> anyhow::Result<Cluster> {
        let cluster = self.create(voters)?;
        cluster.spawn_all()?;
        sleep(STARTUP_PAUSE).await;
        cluster.all_served().await?;
        Ok(cluster)
    }

    fn create(&self, voters: u64) -> anyhow::Result<Cluster> {
        // In the build directory, because the system's temporary directory may be in RAM.
        let data = temporary();
        // The previous system's unwritten data must not slow this one down.
        rustix::fs::sync();
        let count = if self.kind == Kind::Floor { 1 } else { voters };
        let environment = TestEnvironment::new(self.program.clone(), data.path().to_owned());
        let addrs = environment.addresses(&(1..=count).collect::<Vec<_>>(), &[0; 3])?;
        let node = |(id, at): (&NodeId, &Vec<SocketAddr>)| {
            Ok(Node { addr: at[0], process: ServerProcess::new(self.configure(*id, &addrs, data.path())?) })
        };
        let nodes = addrs.iter().map(node).collect::<anyhow::Result<Vec<_>>>()?;
        let fresh = Arc::new(AtomicU64::new(FRESH_NAMES));
        Ok(Cluster { kind: self.kind, nodes, fresh, spawner: ChildSpawner::new()?, _data: data })
    }
}

/// Returns the arguments that run one of ZooKeeper's programs.
fn java(main: &str) -> Vec<String> {
    vec!["-cp".to_owned(), zookeeper::JARS.join(":"), main.to_owned()]
}

pub struct Node {
    pub addr: SocketAddr,
    process: ServerProcess,
}

/// A running system. Dropping it kills the nodes and removes their data.
pub struct Cluster {
    pub kind: Kind,
    pub nodes: Vec<Node>,
    /// The number of the next name that a caller registers.
    pub fresh: Arc<AtomicU64>,
    spawner: ChildSpawner,
    _data: TempDir,
}

impl Cluster {
    /// Waits until one of these nodes has completed a call.
    async fn served(&self, nodes: &[&Node], work: Work) -> anyhow::Result<()> {
        let mut ticks = interval(TRY_PERIOD);
        let mut calls = JoinSet::new();
        let served = async {
            loop {
                select! {
                    // A call that came too early may hang, so other calls keep trying.
                    _ = ticks.tick() => for node in nodes {
                        let (kind, addr) = (self.kind, node.addr);
                        let name = name(if work == Work::Lookup { 0 } else { rand::random() });
                        calls.spawn(async move { Connection::open(kind, addr).await?.call(Mode::Cp, work, &name).await });
                    },
                    Some(done) = calls.join_next() => if matches!(done, Ok(Ok(()))) { return },
                }
            }
        };
        if timeout(START_MAX, served).await.is_err() {
            let printed = nodes.iter().map(|node| node.process.last_log_line()).collect::<Vec<_>>();
            bail!("no answer within {} s; the nodes said: {printed:?}", START_MAX.as_secs());
        }
        Ok(())
    }

    async fn leader(&self) -> anyhow::Result<&Node> {
        for node in &self.nodes {
            if self.leads(node).await? {
                return Ok(node);
            }
        }
        bail!("nobody leads")
    }

    async fn leads(&self, node: &Node) -> anyhow::Result<bool> {
        let caller = Caller::new(&format!("http://{}", node.addr))?;
        let ((_, printed), own_id) = match self.kind {
            Kind::ZooKeeper => {
                let printed = tokio::time::timeout(ANSWER_MAX, zookeeper::status(node.addr)).await??;
                return Ok(printed.contains("Mode: leader"));
            }
            Kind::Etcd => (caller.post("/v3/maintenance/status", &json!({}), ANSWER_MAX).await?, "/header/member_id"),
            Kind::Quorate | Kind::Floor => (caller.get("/v1/cluster", ANSWER_MAX).await?, "/node"),
        };
        let status: Value = serde_json::from_slice(&printed)?;
        Ok(status.pointer(own_id).is_some_and(|id| *id == status["leader"]))
    }

    /// Kills the leader, and returns how long writes were unavailable. Restarts the node
    /// afterwards.
    pub async fn replace_leader(&self) -> anyhow::Result<Duration> {
        let leader = self.leader().await?;
        let others = self.nodes.iter().filter(|node| node.addr != leader.addr).collect::<Vec<_>>();
        let begun = Instant::now();
        leader.process.kill()?;
        self.served(&others, Work::Register).await?;
        let took = begun.elapsed();
        self.start_again(leader).await?;
        Ok(took)
    }

    /// Kills a follower and returns how long it takes from its next start to its first answer.
    pub async fn restart(&self) -> anyhow::Result<Duration> {
        let leader = self.leader().await?.addr;
        let node = self.nodes.iter().find(|node| node.addr != leader).context("there is no follower")?;
        node.process.kill()?;
        self.start_again(node).await
    }

    /// Kills and restarts all nodes, and waits until each one serves.
    pub async fn restart_all(&self) -> anyhow::Result<()> {
        // A node that lags would replay the last writes after its start.
        sleep(STARTUP_PAUSE).await;
        self.nodes.iter().try_for_each(|node| node.process.kill())?;
        self.start_all().await
    }

    async fn start_all(&self) -> anyhow::Result<()> {
        self.spawn_all()?;
        self.all_served().await?;
        sleep(STARTUP_PAUSE).await;
        Ok(())
    }

    fn spawn_all(&self) -> anyhow::Result<()> {
        for node in &self.nodes {
            node.process.start(&self.spawner, |_| ())?;
        }
        Ok(())
    }

    async fn all_served(&self) -> anyhow::Result<()> {
        for node in &self.nodes {
            self.served(&[node], Work::Register).await?;
        }
        Ok(())
    }

    async fn start_again(&self, node: &Node) -> anyhow::Result<Duration> {
        let begun = Instant::now();
        node.process.start(&self.spawner, |_| ())?;
        self.served(&[node], Work::Lookup).await?;
        let took = begun.elapsed();
        sleep(STARTUP_PAUSE).await;
        Ok(took)
    }

    pub fn used(&self) -> anyhow::Result<Usage> {
        self.nodes.iter().map(|node| Ok(Usage::of(node.process.id()?))).sum()
    }

    /// Returns the mean resident memory of the nodes, in MB.
    pub fn memory(&self) -> anyhow::Result<f64> {
        Ok(self.counted("status", "VmRSS")? as f64 / 1e3 / self.nodes.len() as f64)
    }

    /// Sums one field of a `/proc/PID` file over all nodes.
    pub fn counted(&self, file: &str, field: &str) -> anyhow::Result<u64> {
        let of = |node: &Node| {
            let text = fs::read_to_string(format!("/proc/{}/{file}", node.process.id()?))?;
            let line = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
            let number = line.and_then(|line| line.split_whitespace().next());
            Ok(number.with_context(|| format!("{file} has no {field}"))?.parse::<u64>()?)
        };
        self.nodes.iter().map(of).sum()
    }
}
