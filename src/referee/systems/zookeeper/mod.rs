//! ZooKeeper. A name is a node of its tree; the name's token is the transaction that created the
//! node.
//!
//! - [`jute`]: the protocol's requests and replies
//! - [`session`]: a client's session with one server
//! - [`store`]: a registry's calls

pub mod jute;
pub mod session;
mod store;

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, bail};
use async_trait::async_trait;
use futures_util::future::join_all;
use quorate_api::NodeId;
use tokio::time::Instant;

use self::jute::{JuteReply, JuteRequest, NODE_EXISTS};
use self::session::{Session, four_letters};
use self::store::{CounterVersions, ZookeeperStore, decode_part};
use super::entry_store::{CallError, CallResult, StoreClient};
use super::environment::create_dir;
use super::external::{ExternalApi, ExternalCluster, ServerSet};
use super::process::{ProcessConfig, missing_program};
use super::{TestEnvironment, lock};
use crate::run::history::View;
use crate::run::system::{Abilities, Promises, Running, System, SystemClient};

/// The files of Debian's packages: the server, and what it writes its log with.
pub const JARS: [&str; 2] = ["/usr/share/java/zookeeper.jar", "/usr/share/java/slf4j-simple.jar"];
const PACKAGES: &str = "zookeeper default-jre-headless libslf4j-java";
/// The class that runs a server.
pub const MAIN: &str = "org.apache.zookeeper.server.quorum.QuorumPeerMain";
/// ZooKeeper's unit of time. A follower looks for another leader after `SYNC_LIMIT` ticks of
/// silence; with the defaults, 5 ticks of 2,000 ms, that would take longer than a fault lasts.
const TICK_MS: u32 = 500;
const SYNC_LIMIT: u32 = 4;
/// The ports for clients, peers and elections, where each node has its own address.
const PORTS: [u16; 3] = [2181, 2182, 2183];
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The parts of the tree: names, groups, and a counter for each entry.
const NAMES: &str = "/n";
const GROUPS: &str = "/g";
const COUNTERS: &str = "/c";

/// The system `zookeeper`.
pub struct Zookeeper {
    environment: TestEnvironment,
}

impl Zookeeper {
    pub fn new(environment: &TestEnvironment) -> Self {
        Self { environment: environment.for_system("zookeeper") }
    }

    /// Writes the files that a server reads at its start.
    fn configure(
        &self,
        node: NodeId,
        addrs: &BTreeMap<NodeId, Vec<SocketAddr>>,
        data_dir: &Path,
    ) -> anyhow::Result<ProcessConfig> {
        fs::write(data_dir.join("myid"), node.to_string())?;
        let own = addrs[&node][0];
        let servers = addrs.iter().map(|(node, at)| {
            let (quorum, election) = (at[1], at[2]);
            format!("server.{node}={}:{}:{}\n", quorum.ip(), quorum.port(), election.port())
        });
        let config = format!(
            "tickTime={TICK_MS}\ninitLimit=20\nsyncLimit={SYNC_LIMIT}\ndataDir={}\nclientPort={}\nclientPortAddress={}\n\
             maxClientCnxns=0\nadmin.enableServer=false\n4lw.commands.whitelist=srvr\n{}",
            data_dir.display(),
            own.port(),
            own.ip(),
            servers.collect::<String>(),
        );
        let path = self.environment.dir.join(format!("node-{node}.cfg"));
        fs::write(&path, config).with_context(|| format!("cannot write {}", path.display()))?;
        let flags = ["-Xmx128m", "-XX:+UseSerialGC", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp"];
        let mut args = flags.map(str::to_owned).to_vec();
        args.extend([JARS.join(":"), MAIN.to_owned(), path.display().to_string()]);
        Ok(ProcessConfig::new("java", args, self.environment.log_file(node)))
    }
}

#[async_trait]
impl System for Zookeeper {
    fn name(&self) -> &str {
        "zookeeper"
    }

    /// Returns what its documentation promises: linearizable writes. A read after `sync` is as new
    /// as the leader's state, but no majority confirms that the leader still leads.
    fn promises(&self) -> Promises {
        Promises::CONSENSUS
    }

    fn election_bound(&self) -> Option<Duration> {
        // Followers notice the loss after the sync limit. They need as long to elect, and to sync.
        Some(Duration::from_millis((3 * SYNC_LIMIT * TICK_MS).into()))
    }

    fn abilities(&self) -> Abilities {
        Abilities { groups: true, tokens: true, leader: true, ..Abilities::NAMES }
    }

    fn missing(&self) -> Option<String> {
        let missing_jar = JARS.iter().find(|jar| !Path::new(jar).exists());
        let missing_jar = missing_jar.map(|jar| format!("{jar} is not there: apt-get install {PACKAGES}"));
        missing_program(&[("java", PACKAGES)]).or(missing_jar)
    }

    async fn start(&self, nodes: usize, _seed: u64) -> anyhow::Result<Box<dyn Running>> {
        let nodes = (1..=nodes as NodeId).collect::<Vec<_>>();
        let addrs = self.environment.addresses(&nodes, &PORTS)?;
        let mut servers = ServerSet::new(&self.environment, None)?;
        let mut admins = BTreeMap::new();
        for (node, at) in &addrs {
            let data_dir = self.environment.data_dir(*node);
            create_dir(&data_dir)?;
            servers.add_server(*node, self.configure(*node, &addrs, &data_dir)?, data_dir);
            let session = tokio::sync::Mutex::new(Session::new(at[0]));
            admins.insert(*node, ServerAdmin { addr: at[0], session, version: Mutex::default() });
        }
        let api = ZookeeperApi { servers: admins, versions: CounterVersions::default() };
        Ok(Box::new(ExternalCluster::start(servers, api).await?))
    }
}

/// Access to a server for calls that are not part of the workload.
struct ServerAdmin {
    addr: SocketAddr,
    session: tokio::sync::Mutex<Session>,
    version: Mutex<Option<String>>,
}

struct ZookeeperApi {
    servers: BTreeMap<NodeId, ServerAdmin>,
    versions: CounterVersions,
}

impl ZookeeperApi {
    async fn call_all(&self, node: NodeId, requests: &[JuteRequest], deadline: Instant) -> CallResult<Vec<JuteReply>> {
        self.servers[&node].session.lock().await.call_all(requests, deadline).await
    }

    async fn children(&self, node: NodeId, path: &str, deadline: Instant) -> CallResult<Vec<String>> {
        match self.call_all(node, &[JuteRequest::Children { path: path.to_owned() }], deadline).await?.pop() {
            Some(JuteReply::Children(children)) => Ok(children),
            other => Err(CallError::unexpected(other)),
        }
    }
}

#[async_trait]
impl ExternalApi for ZookeeperApi {
    fn client(&self, node: NodeId) -> Box<dyn SystemClient> {
        Box::new(StoreClient(ZookeeperStore::new(self.servers[&node].addr, self.versions.clone())))
    }

    async fn check_ready(&self, node: NodeId) -> anyhow::Result<()> {
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        let server = &self.servers[&node];
        let status = four_letters(server.addr, "srvr", deadline).await?;
        if let Some(version) = status.lines().find_map(|line| line.strip_prefix("Zookeeper version: ")) {
            *lock(&server.version) = Some(version.split('-').next().unwrap_or(version).to_owned());
        }
        // A write needs a majority, so it proves that the cluster serves. The first node creates
        // the paths; the others find them.
        for path in [NAMES, GROUPS, COUNTERS] {
            let create = JuteRequest::Create { path: path.to_owned(), data: String::new() };
            match self.call_all(node, &[create], deadline).await?.pop() {
                Some(JuteReply::Done | JuteReply::Refused(NODE_EXISTS)) => {}
                other => bail!("{path} cannot be made: {other:?}"),
            }
        }
        Ok(())
    }

    async fn facts(&self) -> Vec<(&'static str, String)> {
        let version = self.servers.values().find_map(|server| lock(&server.version).clone());
        let version = version.unwrap_or_else(|| "of unknown version".to_owned());
        let settings = format!("tickTime {TICK_MS} ms (its own: 2000 ms), syncLimit {SYNC_LIMIT} (5), forceSync on");
        vec![("program", format!("ZooKeeper {version}, {settings}")), ("reads", "sync, then get".to_owned())]
    }

    /// Returns the only server that says that it leads. A former leader says so until it times out.
    async fn leader(&self, running: &[NodeId]) -> Option<NodeId> {
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        let statuses =
            join_all(running.iter().map(|node| four_letters(self.servers[node].addr, "srvr", deadline))).await;
        let leads = |status: &anyhow::Result<String>| status.as_ref().is_ok_and(|text| text.contains("Mode: leader"));
        let mut leaders = running.iter().zip(statuses).filter(|(_, status)| leads(status)).map(|(node, _)| *node);
        leaders.next().filter(|_| leaders.next().is_none())
    }

    async fn view(&self, node: NodeId, deadline: Instant) -> anyhow::Result<View> {
        let get = |name: &String| JuteRequest::Get { path: format!("{NAMES}/{name}") };
        let children = |group: &String| JuteRequest::Children { path: format!("{GROUPS}/{group}") };
        let names = self.children(node, NAMES, deadline).await?;
        let groups = self.children(node, GROUPS, deadline).await?;
        let owners = self.call_all(node, &names.iter().map(get).collect::<Vec<_>>(), deadline).await?;
        let members = self.call_all(node, &groups.iter().map(children).collect::<Vec<_>>(), deadline).await?;
        let mut view = View { node, names: BTreeMap::new(), groups: BTreeMap::new(), leader: None };
        for (name, reply) in names.iter().zip(owners) {
            // A name that ended between the two requests has no owner.
            if let JuteReply::Data(owner, stat) = reply {
                view.names.insert(decode_part(name)?, (owner, stat.created.to_string()));
            }
        }
        for (group, reply) in groups.iter().zip(members) {
            if let JuteReply::Children(members) = reply {
                let members = members.iter().map(|member| decode_part(member)).collect::<Result<_, _>>()?;
                view.groups.insert(decode_part(group)?, members);
            }
        }
        Ok(view)
    }
}
