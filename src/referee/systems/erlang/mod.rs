//! Erlang's own registries on real nodes: `global` for names and `pg` for groups.
//! `registry_node.erl` makes them callable over HTTP.
//!
//! Owners and members are Erlang processes. A client first starts a process at its node, then
//! registers the process; the referee remembers which owner each process stands for.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, bail};
use async_trait::async_trait;
use quorate_api::NodeId;
use quorate_api::path::quote;
use quorate_client::Caller;
use rand::RngExt;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::time::Instant;

use super::entry_store::{CallError, CallResult, EntryKey, EntryStore, StoreClient, StoredEntry, post_json};
use super::external::{ExternalApi, ExternalCluster, ServerSet};
use super::process::{ProcessConfig, missing_program};
use super::{TestEnvironment, lock};
use crate::run::history::{EndResult, View};
use crate::run::system::{Abilities, Promises, Running, System, SystemClient};

/// The program of each node, compiled when the system starts.
const SOURCE: &str = include_str!("registry_node.erl");
const MODULE: &str = "registry_node";
/// The time after which a node takes a silent one for lost, and the time that it tries to connect.
/// With the defaults, 60 s and 7 s, no node would notice a cut of seconds.
const TICK_S: u32 = 1;
const SETUP_S: u32 = 1;
/// The pause between two attempts to connect to lost nodes again.
const REDIAL_MS: u32 = 500;
/// The ports for other nodes and for clients. Each node has its own address, so no port mapper is
/// needed.
const PORTS: (u16, u16) = (9100, 9101);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// One of OTP's registries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OtpRegistry {
    Global,
    Pg,
}

/// The settings of OTP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OtpSettings {
    pub registry: OtpRegistry,
    /// Whether OTP cuts healthy links so that partitions do not overlap: the default since OTP 25.
    pub prevents_overlap: bool,
    /// Whether nodes connect to lost nodes again. OTP itself does not.
    pub redials: bool,
}

/// The systems `erlang-global`, its variants, and `erlang-pg`.
pub struct Erlang {
    name: String,
    settings: OtpSettings,
    environment: TestEnvironment,
}

impl Erlang {
    pub fn new(name: &str, settings: OtpSettings, environment: &TestEnvironment) -> Self {
        Self { name: name.to_owned(), settings, environment: environment.for_system(name) }
    }

    fn addresses(&self, nodes: &[NodeId]) -> BTreeMap<NodeId, Ipv4Addr> {
        let mut rng = rand::rng();
        // All of 127.0.0.0/8 is this machine. Random addresses keep two runs apart.
        let (a, b) = (rng.random_range(16..240), rng.random_range(1..255));
        let address = |node: NodeId| match &self.environment.network {
            Some(network) => network.addr(node),
            None => Ipv4Addr::new(127, a, b, u8::try_from(node).unwrap_or(255)),
        };
        nodes.iter().map(|node| (*node, address(*node))).collect()
    }

    fn configure(&self, node: NodeId, addrs: &BTreeMap<NodeId, Ipv4Addr>) -> ProcessConfig {
        let addr = addrs[&node];
        let octets = addr.octets().map(|octet| octet.to_string()).join(",");
        let peers = addrs.iter().map(|(node, addr)| node_name(*node, *addr)).collect::<Vec<_>>().join(",");
        let redial_ms = if self.settings.redials { REDIAL_MS } else { 0 };
        let line = format!(
            "-noshell -noinput +sbwt none -name {name} -setcookie quorate -start_epmd false -erl_epmd_port {dist} \
             -kernel inet_dist_use_interface {{{octets}}} -kernel net_ticktime {TICK_S} -kernel net_setuptime {SETUP_S} \
             -kernel prevent_overlapping_partitions {prevent} -pa {dir} -run {MODULE} start {addr} {http} {redial_ms} {peers}",
            name = node_name(node, addr),
            dist = PORTS.0,
            http = PORTS.1,
            prevent = self.settings.prevents_overlap,
            dir = "%",
        );
        // The directory is put in after the split, because its name may contain blanks.
        let dir = self.environment.dir.display().to_string();
        let args = line.split(' ').map(|word| if word == "%" { dir.clone() } else { word.to_owned() }).collect();
        ProcessConfig { env: vec![("HOME", dir)], ..ProcessConfig::new("erl", args, self.environment.log_file(node)) }
    }
}

fn node_name(node: NodeId, addr: Ipv4Addr) -> String {
    format!("n{node}@{addr}")
}

/// Compiles the program of the nodes into a directory.
fn compile(dir: &Path) -> anyhow::Result<()> {
    let source = dir.join(format!("{MODULE}.erl"));
    fs::write(&source, SOURCE)?;
    let output = Command::new("erlc").arg("-o").arg(dir).arg(&source).output().context("cannot start erlc")?;
    if !output.status.success() {
        bail!("erlc: {}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

#[async_trait]
impl System for Erlang {
    fn name(&self) -> &str {
        &self.name
    }

    /// Returns what the documentation promises. `global`: each change updates the tables of all
    /// nodes. `pg`: membership is eventually consistent. `pg` answers at once, but this is no
    /// promise here: the workload also removes members of other nodes, which `pg` does not offer.
    fn promises(&self) -> Promises {
        Promises { converges: true, ..Promises::NONE }
    }

    /// Returns abilities without tokens: process ids do not rise from one registration to the next,
    /// so they cannot fence.
    fn abilities(&self) -> Abilities {
        match self.settings.registry {
            OtpRegistry::Global => Abilities::NAMES,
            OtpRegistry::Pg => Abilities::GROUPS,
        }
    }

    fn missing(&self) -> Option<String> {
        if self.environment.network.is_none() && !cfg!(target_os = "linux") {
            return Some("its nodes need addresses of their own, which loopback has on Linux alone".to_owned());
        }
        missing_program(&[("erl", "erlang-base"), ("erlc", "erlang-base")])
    }

    async fn start(&self, nodes: usize, _seed: u64) -> anyhow::Result<Box<dyn Running>> {
        let mut servers = ServerSet::new(&self.environment, None)?;
        let dir = self.environment.dir.clone();
        tokio::task::spawn_blocking(move || compile(&dir)).await??;
        let addrs = self.addresses(&(1..=nodes as NodeId).collect::<Vec<_>>());
        let mut callers = BTreeMap::new();
        for (node, addr) in &addrs {
            servers.add_server(*node, self.configure(*node, &addrs), self.environment.data_dir(*node));
            callers.insert(*node, Arc::new(Caller::new(&format!("http://{addr}:{}", PORTS.1))?));
        }
        let (owners, has_started) = (Owners::default(), AtomicBool::new(false));
        let api = ErlangApi { callers, settings: self.settings, owners, has_started };
        let cluster = ExternalCluster::start(servers, api).await?;
        cluster.api.has_started.store(true, Ordering::Relaxed);
        Ok(Box::new(cluster))
    }
}

/// The owner or member that each process stands for.
type Owners = Arc<Mutex<HashMap<String, String>>>;

/// Returns the owner of a process, or the process itself if the referee did not start it.
fn owner_of(owners: &Owners, process: &str) -> String {
    lock(owners).get(process).cloned().unwrap_or_else(|| process.to_owned())
}

struct ErlangApi {
    callers: BTreeMap<NodeId, Arc<Caller>>,
    settings: OtpSettings,
    owners: Owners,
    /// Whether all nodes have found each other once. A node that restarts later may be cut off.
    has_started: AtomicBool,
}

#[derive(Debug, Deserialize)]
struct StateReply {
    nodes: usize,
    version: String,
    ticktime: u32,
    killed: Vec<String>,
}

/// A reply about one name or membership.
#[derive(Debug, Deserialize)]
struct ProcessReply {
    /// Whether this call registered the process or made it a member.
    #[serde(default)]
    is_new: bool,
    process: Option<String>,
}

#[derive(Debug, Deserialize)]
struct ViewReply {
    names: BTreeMap<String, Option<String>>,
    groups: BTreeMap<String, Vec<String>>,
}

#[derive(Debug, Deserialize)]
struct MembersReply {
    members: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct LeaveReply {
    left: usize,
}

async fn call<T: DeserializeOwned>(caller: &Caller, path: &str, deadline: Instant) -> CallResult<T> {
    post_json(caller, path, &json!({}), deadline).await
}

#[async_trait]
impl ExternalApi for ErlangApi {
    fn client(&self, node: NodeId) -> Box<dyn SystemClient> {
        Box::new(StoreClient(ErlangStore { caller: self.callers[&node].clone(), owners: self.owners.clone() }))
    }

    async fn check_ready(&self, node: NodeId) -> anyhow::Result<()> {
        let state: StateReply = call(&self.callers[&node], "/state", Instant::now() + ANSWER_TIMEOUT).await?;
        let others = self.callers.len() - 1;
        if state.nodes < others && !self.has_started.load(Ordering::Relaxed) {
            bail!("it has found {} of {others} nodes", state.nodes);
        }
        Ok(())
    }

    async fn facts(&self) -> Vec<(&'static str, String)> {
        let (mut version, mut ticktime, mut killed) = ("unknown".to_owned(), 0, 0);
        for caller in self.callers.values() {
            if let Ok(state) = call::<StateReply>(caller, "/state", Instant::now() + ANSWER_TIMEOUT).await {
                (version, ticktime) = (state.version, state.ticktime);
                killed += state.killed.len();
            }
        }
        let redials =
            if self.settings.redials { format!("every {REDIAL_MS} ms") } else { "nobody, as OTP itself".to_owned() };
        let times = format!("net_ticktime {ticktime} s (OTP's own: 60 s), net_setuptime {SETUP_S} s (7 s)");
        let mut facts = vec![
            ("program", format!("Erlang/OTP {version}, {times}")),
            ("prevent_overlapping_partitions", self.settings.prevents_overlap.to_string()),
            ("who dials servers that were lost", redials),
        ];
        if self.settings.registry == OtpRegistry::Global {
            facts.push(("processes killed by a conflict", killed.to_string()));
        }
        facts
    }

    async fn view(&self, node: NodeId, deadline: Instant) -> anyhow::Result<View> {
        let reply: ViewReply = call(&self.callers[&node], "/view", deadline).await?;
        let owner = |process: &String| owner_of(&self.owners, process);
        let names = reply.names.into_iter().filter_map(|(name, process)| {
            let process = process?;
            Some((name, (owner(&process), process)))
        });
        let groups = reply.groups.into_iter().map(|(group, members)| (group, members.iter().map(owner).collect()));
        Ok(View { node, names: names.collect(), groups: groups.collect(), leader: None })
    }
}

/// The calls of one client to one node: names go to `global`, members to `pg`.
struct ErlangStore {
    caller: Arc<Caller>,
    owners: Owners,
}

impl ErlangStore {
    async fn call<T: DeserializeOwned>(&self, path: &str, deadline: Instant) -> CallResult<T> {
        call(&self.caller, path, deadline).await
    }

    /// Starts a process at this node that stands for an owner.
    async fn start_process(&self, owner: &str, deadline: Instant) -> CallResult<String> {
        let reply: ProcessReply = self.call("/start", deadline).await.map_err(CallError::before_change)?;
        let process = reply.process.unwrap_or_default();
        lock(&self.owners).insert(process.clone(), owner.to_owned());
        Ok(process)
    }

    /// Returns the process that is registered under a name.
    async fn registered(&self, name: &str, deadline: Instant) -> CallResult<Option<String>> {
        let reply: ProcessReply = self.call(&format!("/whereis?name={}", quote(name)), deadline).await?;
        Ok(reply.process)
    }

    async fn member_processes(&self, group: &str, deadline: Instant) -> CallResult<Vec<String>> {
        let reply: MembersReply = self.call(&format!("/members?group={}", quote(group)), deadline).await?;
        Ok(reply.members)
    }
}

#[async_trait]
impl EntryStore for ErlangStore {
    async fn create(&mut self, key: EntryKey, owner: &str, deadline: Instant) -> CallResult<StoredEntry> {
        let process = quote(&self.start_process(owner, deadline).await?).to_string();
        let path = match key {
            EntryKey::Name(name) => format!("/register?name={}&process={process}", quote(&name)),
            EntryKey::Member { group, member } => {
                format!("/join?group={}&member={}&process={process}", quote(&group), quote(&member))
            }
        };
        loop {
            let reply: ProcessReply = self.call(&path, deadline).await?;
            // Without a process, the name was taken and became free again: the call changed
            // nothing.
            if let Some(token) = reply.process {
                let owner = owner_of(&self.owners, &token);
                return Ok(StoredEntry { is_new: reply.is_new, owner, token, revision: None });
            }
        }
    }

    async fn remove(&mut self, key: EntryKey, token: Option<&str>, deadline: Instant) -> CallResult<EndResult> {
        let was_removed = match key {
            EntryKey::Name(name) => {
                let only = token.map(|token| format!("&process={}", quote(token))).unwrap_or_default();
                let path = format!("/unregister?name={}{only}", quote(&name));
                self.call::<ProcessReply>(&path, deadline).await?.process.is_some()
            }
            EntryKey::Member { group, member } => {
                // The processes of the member that this node knows, at whatever node they run.
                let mut processes = self.member_processes(&group, deadline).await.map_err(CallError::before_change)?;
                processes.retain(|process| owner_of(&self.owners, process) == member);
                processes.retain(|process| token.is_none_or(|token| token == process));
                let path = format!("/leave?group={}&processes={}", quote(&group), quote(&processes.join(",")));
                self.call::<LeaveReply>(&path, deadline).await?.left > 0
            }
        };
        Ok(match (was_removed, token) {
            (true, _) => EndResult::Now,
            (false, None) => EndResult::Absent,
            // This node does not know the process. That is no end: other nodes may still show it.
            (false, Some(_)) => EndResult::Never,
        })
    }

    async fn whereis(&mut self, name: &str, deadline: Instant) -> CallResult<Option<(String, String)>> {
        let process = self.registered(name, deadline).await?;
        Ok(process.map(|process| (owner_of(&self.owners, &process), process)))
    }

    async fn members(&mut self, group: &str, deadline: Instant) -> CallResult<(BTreeSet<String>, Option<u64>)> {
        let processes = self.member_processes(group, deadline).await?;
        Ok((processes.iter().map(|process| owner_of(&self.owners, process)).collect(), None))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_setting_for_overlapping_partitions_is_passed_to_otp() {
        let environment = TestEnvironment::new("quorate".into(), "a place".into());
        for prevents_overlap in [true, false] {
            let settings = OtpSettings { registry: OtpRegistry::Global, prevents_overlap, redials: false };
            let erlang = Erlang::new("erlang-global", settings, &environment);
            let args = erlang.configure(2, &erlang.addresses(&[1, 2, 3])).args;
            let at = args.iter().position(|arg| arg == "prevent_overlapping_partitions").unwrap();
            assert_eq!(args[at + 1], prevents_overlap.to_string());
            assert!(args.contains(&"a place/erlang-global".to_owned()), "{args:?}");
        }
    }
}
