//! Clusters of systems by others: one server process for each node, and the same faults for all of
//! them. An [`ExternalApi`] says how a system is called.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use async_trait::async_trait;
use quorate_api::NodeId;
use tokio::time::{Instant, sleep};

use super::environment::{TestEnvironment, create_dir};
use super::network::{self, Network};
use super::process::{ChildSpawner, ProcessConfig, ServerProcess};
use crate::run::faults::actions::ActionName;
use crate::run::faults::active::BrokenLinks;
use crate::run::history::{Conflict, View};
use crate::run::system::{Reach, Running, SystemClient};

/// The longest start of a cluster. A JVM takes its time on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_PERIOD: Duration = Duration::from_millis(100);

/// The calls to a system whose servers run.
#[async_trait]
pub trait ExternalApi: Send + Sync {
    fn client(&self, node: NodeId) -> Box<dyn SystemClient>;
    /// Returns an error while the node does not serve its clients.
    async fn check_ready(&self, node: NodeId) -> anyhow::Result<()>;
    /// Returns program, version and unusual settings.
    async fn facts(&self) -> Vec<(&'static str, String)>;
    /// Asks the nodes whose servers run for the leader, if the system has one.
    async fn leader(&self, _running: &[NodeId]) -> Option<NodeId> {
        None
    }
    async fn view(&self, node: NodeId, deadline: Instant) -> anyhow::Result<View>;
    /// Passes the state of a node on to its virtual processes.
    async fn set_node_state(&self, _node: NodeId, _state: NodeState) {}
}

/// The state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    Up,
    Paused,
    Killed,
}

/// The nodes of a cluster with their servers. Dropped, it kills the servers and removes their data.
pub struct ServerSet {
    network: Option<Arc<Network>>,
    nodes: BTreeSet<NodeId>,
    processes: BTreeMap<NodeId, ServerProcess>,
    spawner: ChildSpawner,
    user: Option<SystemUser>,
    data_dirs: Vec<PathBuf>,
}

impl ServerSet {
    /// Creates an empty set. The servers run as `user`, or as this process does.
    pub fn new(environment: &TestEnvironment, user: Option<SystemUser>) -> anyhow::Result<Self> {
        create_dir(&environment.dir)?;
        Ok(Self {
            network: environment.network.clone(),
            nodes: BTreeSet::new(),
            processes: BTreeMap::new(),
            spawner: ChildSpawner::new()?,
            user,
            data_dirs: Vec::new(),
        })
    }

    /// Adds a node with a server that keeps its data in a directory.
    pub fn add_server(&mut self, node: NodeId, config: ProcessConfig, data_dir: PathBuf) {
        self.add_node(node);
        self.processes.insert(node, ServerProcess::new(config));
        self.data_dirs.push(data_dir);
    }

    /// Adds a node without a server.
    pub fn add_node(&mut self, node: NodeId) {
        self.nodes.insert(node);
    }

    /// Starts the server of a node in the node's namespace.
    fn start(&self, node: NodeId) -> anyhow::Result<()> {
        self.with_server(node, |process| {
            process.start(&self.spawner, |command| {
                if let Some(network) = &self.network {
                    network.enter(node, command);
                }
                // Last: another user may not change the namespace any more.
                if let Some(user) = self.user {
                    user.apply(command);
                }
            })
        })
    }

    /// Calls a function with the server of a node. Does nothing if the node has none.
    fn with_server(&self, node: NodeId, act: impl FnOnce(&ServerProcess) -> anyhow::Result<()>) -> anyhow::Result<()> {
        self.processes.get(&node).map_or(Ok(()), act)
    }

    fn is_running(&self, node: NodeId) -> bool {
        self.processes.get(&node).is_none_or(ServerProcess::is_running)
    }

    fn network(&self) -> anyhow::Result<&Network> {
        self.network.as_deref().context("its links are the kernel's alone")
    }
}

impl Drop for ServerSet {
    fn drop(&mut self) {
        // Kills the servers before their data is removed.
        self.processes.clear();
        for data_dir in &self.data_dirs {
            let _ = fs::remove_dir_all(data_dir);
        }
    }
}

/// A user of this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SystemUser {
    pub uid: u32,
    pub gid: u32,
}

impl SystemUser {
    /// Makes a child run as this user.
    #[cfg(target_os = "linux")]
    pub fn apply(self, command: &mut Command) {
        use std::os::unix::process::CommandExt;

        use rustix::process::{Gid, Uid};
        use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};
        // SAFETY: between fork and exec the closure makes system calls and touches no memory of the
        // parent. The child has one thread, so the calls change the whole process.
        unsafe {
            command.pre_exec(move || {
                set_thread_groups(&[])?;
                set_thread_gid(Gid::from_raw(self.gid))?;
                Ok(set_thread_uid(Uid::from_raw(self.uid))?)
            });
        }
    }

    #[cfg(not(target_os = "linux"))]
    pub fn apply(self, command: &mut Command) {
        use std::os::unix::process::CommandExt;
        command.uid(self.uid).gid(self.gid);
    }
}

/// A running cluster of a system by others.
pub struct ExternalCluster<A> {
    servers: ServerSet,
    pub api: A,
}

impl<A: ExternalApi> ExternalCluster<A> {
    /// Starts all servers, and waits until every node serves its clients.
    pub async fn start(servers: ServerSet, api: A) -> anyhow::Result<Self> {
        if let Some(network) = &servers.network {
            network.set(&BrokenLinks::default()).await?;
        }
        servers.processes.keys().try_for_each(|node| servers.start(*node))?;
        let deadline = Instant::now() + START_TIMEOUT;
        for node in &servers.nodes {
            loop {
                servers.with_server(*node, ServerProcess::check_alive)?;
                match api.check_ready(*node).await {
                    Ok(()) => break,
                    Err(why) if Instant::now() >= deadline => {
                        return Err(why.context(format!("node {node} does not serve")));
                    }
                    Err(_) => sleep(POLL_PERIOD).await,
                }
            }
        }
        Ok(Self { servers, api })
    }
}

#[async_trait]
impl<A: ExternalApi + 'static> Running for ExternalCluster<A> {
    fn nodes(&self) -> Vec<NodeId> {
        self.servers.nodes.iter().copied().collect()
    }

    fn client(&self, node: NodeId) -> Box<dyn SystemClient> {
        self.api.client(node)
    }

    async fn facts(&self) -> Vec<(&'static str, String)> {
        self.api.facts().await
    }

    async fn leader(&self) -> Option<NodeId> {
        let nodes = self.servers.nodes.iter().copied();
        self.api.leader(&nodes.filter(|node| self.servers.is_running(*node)).collect::<Vec<_>>()).await
    }

    fn cannot(&self, action: ActionName) -> Option<String> {
        match action {
            ActionName::Kill | ActionName::Pause => None,
            ActionName::Cut | ActionName::Lose | ActionName::Delay if self.servers.network.is_none() => {
                Some("needs --net netns: its links are the kernel's alone".to_owned())
            }
            ActionName::Cut | ActionName::Lose | ActionName::Delay => network::cannot(action),
            // The referee's own client reads the answer, and then reports that there was none.
            ActionName::DropAnswers => None,
            ActionName::CutPower
            | ActionName::Skew
            | ActionName::Replace
            | ActionName::Transfer
            | ActionName::FillDisk
            | ActionName::HangDisk
            | ActionName::SlowDisk
            | ActionName::Corrupt => Some(format!("the referee cannot do this to it: {action}")),
        }
    }

    async fn set_links(&self, links: &BrokenLinks) -> anyhow::Result<()> {
        self.servers.network()?.set(links).await
    }

    async fn reached(&self, node: NodeId, deadline: Instant) -> anyhow::Result<Reach> {
        self.servers.network()?.reached(node, deadline).await
    }

    fn runs(&self, node: NodeId) -> bool {
        self.servers.is_running(node)
    }

    async fn kill(&self, node: NodeId) -> anyhow::Result<()> {
        self.api.set_node_state(node, NodeState::Killed).await;
        self.servers.with_server(node, ServerProcess::kill)
    }

    async fn restart(&self, node: NodeId) -> anyhow::Result<()> {
        self.servers.start(node)?;
        while self.api.check_ready(node).await.is_err() {
            self.servers.with_server(node, ServerProcess::check_alive)?;
            sleep(POLL_PERIOD).await;
        }
        self.api.set_node_state(node, NodeState::Up).await;
        Ok(())
    }

    async fn pause(&self, node: NodeId) -> anyhow::Result<()> {
        self.api.set_node_state(node, NodeState::Paused).await;
        self.servers.with_server(node, ServerProcess::pause)
    }

    async fn resume(&self, node: NodeId) -> anyhow::Result<()> {
        self.api.set_node_state(node, NodeState::Up).await;
        self.servers.with_server(node, ServerProcess::resume)
    }

    async fn view(&self, node: NodeId, deadline: Instant) -> anyhow::Result<View> {
        self.api.view(node, deadline).await
    }

    async fn conflicts(&self, _node: NodeId, _deadline: Instant) -> anyhow::Result<Option<Vec<Conflict>>> {
        Ok(None)
    }

    /// Kills the servers: nobody needs the data that they would write first.
    async fn stop(self: Box<Self>) -> anyhow::Result<()> {
        // Waits for processes, so not on a thread that drives other tasks.
        Ok(tokio::task::spawn_blocking(move || drop(self)).await?)
    }
}
