//! PostgreSQL: one database, or two-phase commit over three. The servers run at the first nodes,
//! and each node has a client.
//!
//! - [`database`]: one database and its entries
//! - [`two_phase`]: changes of several databases at once
//! - [`virtual_process`]: a client that pauses and dies with its node

mod database;
mod two_phase;
mod virtual_process;

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, anyhow};
use async_trait::async_trait;
use quorate_api::NodeId;
use rustix::process::Signal;
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::database::{Database, SCHEMA, owner_and_token};
use self::two_phase::{Coordinator, TwoPhaseStore};
use self::virtual_process::VirtualProcess;
use crate::run::history::{Operation, View};
use crate::run::system::{Abilities, Completion, Promises, Running, System, SystemClient};
use crate::systems::TestEnvironment;
use crate::systems::entry_store::{CallError, StoreClient, call, completion, view_of_keys};
use crate::systems::external::{ExternalApi, ExternalCluster, NodeState, ServerSet, SystemUser};
use crate::systems::process::{ProcessConfig, run_tool};

/// The superuser of the databases.
const USER: &str = "quorate";
/// The user that Debian's package creates for the server, which refuses to run as root.
const SYSTEM_USER: &str = "postgres";
const PACKAGE: &str = "postgresql";
const PORTS: [u16; 1] = [5432];
/// The number of databases for two-phase commit.
const DATABASES: usize = 3;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The systems `postgresql` and `postgresql-2pc`.
pub struct PostgreSql {
    name: String,
    is_two_phase: bool,
    environment: TestEnvironment,
}

/// Returns the system with this name.
pub fn system(name: &str, is_two_phase: bool, environment: &TestEnvironment) -> Box<dyn System> {
    Box::new(PostgreSql { name: name.to_owned(), is_two_phase, environment: environment.for_system(name) })
}

/// Returns the directory of the newest server programs. Debian has one for each version.
fn program_dir() -> Option<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql").ok()?.filter_map(|entry| {
        let entry = entry.ok()?;
        let version: u32 = entry.file_name().to_str()?.parse().ok()?;
        let dir = entry.path().join("bin");
        (dir.join("postgres").is_file() && dir.join("initdb").is_file()).then_some((version, dir))
    });
    versions.max().map(|(_, dir)| dir)
}

/// Returns the user for the servers. None: this process is not root, and the servers run as it
/// does.
fn server_user() -> anyhow::Result<Option<SystemUser>> {
    if !rustix::process::geteuid().is_root() {
        return Ok(None);
    }
    let users = fs::read_to_string("/etc/passwd").context("cannot read /etc/passwd")?;
    let line = users.lines().find_map(|line| line.strip_prefix(&format!("{SYSTEM_USER}:")));
    let line = line.ok_or_else(|| anyhow!("there is no user {SYSTEM_USER}, and the server refuses to be root"))?;
    let mut fields = line.split(':').skip(1);
    let mut id = || fields.next().and_then(|id| id.parse().ok()).context("/etc/passwd cannot be read");
    Ok(Some(SystemUser { uid: id()?, gid: id()? }))
}

/// Creates an empty data directory for a server that lets everybody in.
fn init_data(programs: &Path, data_dir: &Path, user: Option<SystemUser>) -> anyhow::Result<()> {
    fs::create_dir_all(data_dir)?;
    let mut initdb = Command::new(programs.join("initdb"));
    initdb.arg("-D").arg(data_dir).args(["-U", USER, "-A", "trust", "-N", "-E", "UTF8", "--no-locale"]);
    if let Some(user) = user {
        std::os::unix::fs::chown(data_dir, Some(user.uid), Some(user.gid))?;
        user.apply(&mut initdb);
    }
    run_tool(&mut initdb, "")?;
    let mut access = OpenOptions::new().append(true).open(data_dir.join("pg_hba.conf"))?;
    Ok(access.write_all(b"host all all 0.0.0.0/0 trust\n")?)
}

impl PostgreSql {
    fn configure(&self, programs: &Path, node: NodeId, addr: SocketAddr) -> ProcessConfig {
        let settings = [
            format!("listen_addresses={}", addr.ip()),
            format!("port={}", addr.port()),
            "unix_socket_directories=".to_owned(),
            "max_connections=200".to_owned(),
            "max_prepared_transactions=100".to_owned(),
            "shared_buffers=16MB".to_owned(),
            "log_min_messages=fatal".to_owned(),
        ];
        let mut args = vec!["-D".to_owned(), self.environment.data_dir(node).display().to_string()];
        args.extend(settings.into_iter().flat_map(|setting| ["-c".to_owned(), setting]));
        let config = ProcessConfig::new(programs.join("postgres"), args, self.environment.log_file(node));
        // Ends the server at once, but after it has freed its shared memory.
        ProcessConfig { stop_signal: Signal::QUIT, ..config }
    }
}

#[async_trait]
impl System for PostgreSql {
    fn name(&self) -> &str {
        &self.name
    }

    /// Returns the promises of one database, which needs no majority. Several databases order their
    /// writes, since each write begins at the first one; reads of different databases may disagree.
    fn promises(&self) -> Promises {
        Promises { linearizable: !self.is_two_phase, one_order: true, converges: true, ..Promises::NONE }
    }

    fn abilities(&self) -> Abilities {
        // A single database takes the place of a leader.
        Abilities { groups: true, tokens: true, leader: !self.is_two_phase, ..Abilities::NAMES }
    }

    fn missing(&self) -> Option<String> {
        program_dir().is_none().then(|| format!("its server is not installed: apt-get install {PACKAGE}"))
    }

    async fn start(&self, nodes: usize, _seed: u64) -> anyhow::Result<Box<dyn Running>> {
        let programs = program_dir().context("its server is not installed")?;
        let user = server_user()?;
        let nodes = (1..=nodes as NodeId).collect::<Vec<_>>();
        let with_server = &nodes[..nodes.len().min(if self.is_two_phase { DATABASES } else { 1 })];
        let mut servers = ServerSet::new(&self.environment, user)?;
        let mut inits = JoinSet::new();
        let mut databases = Vec::new();
        for (node, at) in self.environment.addresses(with_server, &PORTS)? {
            let data_dir = self.environment.data_dir(node);
            servers.add_server(node, self.configure(&programs, node, at[0]), data_dir.clone());
            databases.push(at[0]);
            let programs = programs.clone();
            inits.spawn_blocking(move || init_data(&programs, &data_dir, user));
        }
        inits.join_all().await.into_iter().collect::<anyhow::Result<()>>()?;
        let (mut clients, mut recoveries) = (BTreeMap::new(), JoinSet::new());
        for node in nodes {
            servers.add_node(node);
            let process = Arc::new(VirtualProcess::new(node, self.environment.network.clone()));
            let coordinator = match self.is_two_phase {
                true => Some(Arc::new(Coordinator::new(process.clone(), databases.clone(), &self.environment.dir)?)),
                false => None,
            };
            coordinator.iter().cloned().for_each(|coordinator| drop(recoveries.spawn(coordinator.recover())));
            clients.insert(node, NodeClients { process, coordinator });
        }
        let api = PostgreSqlApi { clients, databases, _recoveries: recoveries, version: OnceLock::new() };
        Ok(Box::new(ExternalCluster::start(servers, api).await?))
    }
}

/// State shared by the clients of a node.
struct NodeClients {
    process: Arc<VirtualProcess>,
    coordinator: Option<Arc<Coordinator>>,
}

struct PostgreSqlApi {
    clients: BTreeMap<NodeId, NodeClients>,
    databases: Vec<SocketAddr>,
    /// Tasks of the coordinators, which end when this is dropped.
    _recoveries: JoinSet<()>,
    version: OnceLock<String>,
}

impl PostgreSqlApi {
    /// Returns the database that a node reads from: its own, or one of another node.
    fn database_of(&self, node: NodeId) -> SocketAddr {
        self.databases[(node as usize - 1) % self.databases.len()]
    }
}

#[async_trait]
impl ExternalApi for PostgreSqlApi {
    fn client(&self, node: NodeId) -> Box<dyn SystemClient> {
        let NodeClients { process, coordinator } = &self.clients[&node];
        let addr = self.database_of(node);
        match coordinator {
            Some(coordinator) => Box::new(StoreClient(TwoPhaseStore::new(coordinator.clone(), addr))),
            None => {
                Box::new(DatabaseClient { database: Database::new(process.clone(), addr), process: process.clone() })
            }
        }
    }

    async fn check_ready(&self, node: NodeId) -> anyhow::Result<()> {
        if node as usize > self.databases.len() {
            return Ok(());
        }
        let mut database = Database::new(self.clients[&node].process.clone(), self.database_of(node));
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        database.run(SCHEMA, deadline).await?;
        let rows = database.query("SHOW server_version", &[], deadline).await?;
        if let Some(version) = rows.first().and_then(|row| row.try_get::<_, String>(0).ok()) {
            let _ = self.version.set(version);
        }
        Ok(())
    }

    async fn set_node_state(&self, node: NodeId, state: NodeState) {
        self.clients[&node].process.set_state(state);
    }

    async fn facts(&self) -> Vec<(&'static str, String)> {
        let version = self.version.get().map_or("of unknown version", String::as_str);
        let databases = match self.databases.len() {
            1 => "one, at server 1; a client of it at every server".to_owned(),
            n => format!("{n}, at the servers 1 to {n}; a coordinator at every server"),
        };
        vec![("program", format!("PostgreSQL {version}, fsync on")), ("databases", databases)]
    }

    async fn leader(&self, running: &[NodeId]) -> Option<NodeId> {
        running.first().copied().filter(|node| *node == 1)
    }

    async fn view(&self, node: NodeId, deadline: Instant) -> anyhow::Result<View> {
        let process = &self.clients[&node].process;
        let mut database = Database::new(process.clone(), self.database_of(node));
        let sql = "SELECT owner, token, key FROM entries";
        let mut entries = Vec::new();
        for row in process.run(database.query(sql, &[], deadline)).await?? {
            let (owner, token) = owner_and_token(&row)?;
            entries.push((row.try_get(2)?, owner, token));
        }
        Ok(view_of_keys(node, entries))
    }
}

/// A client at a node that calls one database.
struct DatabaseClient {
    process: Arc<VirtualProcess>,
    database: Database,
}

#[async_trait]
impl SystemClient for DatabaseClient {
    async fn call(&mut self, operation: &Operation, deadline: Instant) -> Completion {
        let result = self.process.run(call(&mut self.database, operation, deadline)).await;
        completion(
            operation,
            result.unwrap_or_else(|killed| {
                self.database.close();
                Err(CallError::from(killed))
            }),
        )
    }
}
