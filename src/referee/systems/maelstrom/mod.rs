//! Nodes that were written for Maelstrom (`jepsen-io/maelstrom`). They talk only through their
//! standard input and output, so faults of links need no root.
//!
//! - [`router`]: the network between the nodes
//! - [`lin_kv`], [`broadcast`]: names and groups, in the calls of Maelstrom's workloads

mod broadcast;
mod lin_kv;
mod router;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::bail;
use async_trait::async_trait;
use futures_util::future::try_join_all;
use quorate_api::NodeId;
use rustix::process::Signal;
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::broadcast::{BroadcastClient, SentMessages};
use self::lin_kv::{FIRST_KEYS, KeyPool, KvClient};
use self::router::LineRouter;
use super::environment::{TestEnvironment, create_dir};
use super::lock;
use super::messages::node_name;
use super::process::ChildSpawner;
use super::program::{Program, first_breakdown};
use crate::run::faults::actions::ActionName;
use crate::run::faults::active::BrokenLinks;
use crate::run::history::{Conflict, View};
use crate::run::system::{ABOUT, Abilities, NOT_DONE, Pace, Promises, Reach, Running, System, SystemClient, WARNING};

/// Calls per second. Many of these nodes log their whole state with each message.
const RATE: u32 = 20;
/// Maelstrom gives a request of `lin-kv` one second, and a call here may be two requests.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The Rafts of Maelstrom's tutorial stand after two to four seconds. This allows one split vote.
const ELECTION: Duration = Duration::from_secs(9);
/// As long as Maelstrom waits before its last reads.
const CONVERGENCE: Duration = Duration::from_secs(10);
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// A silence at the end of a run that is worth a warning.
const SILENCE: Duration = Duration::from_secs(5);
const NO_DISK: &str = "Maelstrom's nodes have no disk to start again from; use pause";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MaelstromWorkload {
    LinKv,
    Broadcast,
}

/// The systems `maelstrom:COMMAND` and `maelstrom-broadcast:COMMAND`.
pub struct Maelstrom {
    pub name: String,
    pub workload: MaelstromWorkload,
    pub command: String,
    pub environment: TestEnvironment,
}

#[async_trait]
impl System for Maelstrom {
    fn name(&self) -> &str {
        &self.name
    }

    fn promises(&self) -> Promises {
        match self.workload {
            MaelstromWorkload::LinKv => Promises { converges: false, ..Promises::LINEARIZABLE },
            MaelstromWorkload::Broadcast => Promises { available: true, converges: true, ..Promises::NONE },
        }
    }

    fn abilities(&self) -> Abilities {
        match self.workload {
            MaelstromWorkload::LinKv => Abilities { leader: true, views: false, ..Abilities::NAMES },
            MaelstromWorkload::Broadcast => Abilities { leaves: false, ..Abilities::GROUPS },
        }
    }

    fn pace(&self) -> Pace {
        let pace = Pace { rate: Some(RATE), timeout: Some(CALL_TIMEOUT), ..Pace::default() };
        match self.workload {
            MaelstromWorkload::LinKv => Pace { election: Some(ELECTION), ..pace },
            MaelstromWorkload::Broadcast => Pace { convergence: Some(CONVERGENCE), ..pace },
        }
    }

    fn rules_out(&self, action: ActionName, _has_namespaces: bool) -> Option<String> {
        cannot(action)
    }

    async fn start(&self, nodes: usize, _seed: u64) -> anyhow::Result<Box<dyn Running>> {
        create_dir(&self.environment.dir)?;
        let program = |node| {
            let (label, log) = (format!("node {}", node_name(node)), self.environment.log_file(node));
            (node, Arc::new(Program::new(label, &self.command, log, Signal::KILL)))
        };
        let mut cluster = MaelstromCluster {
            workload: self.workload,
            command: self.command.clone(),
            router: Arc::new(LineRouter::new((1..=nodes as NodeId).map(program).collect())),
            pool: Arc::default(),
            sent: Arc::default(),
            pool_fillers: JoinSet::new(),
            spawner: ChildSpawner::new()?,
        };
        tokio::select! {
            ready = cluster.start() => ready?,
            why = cluster.breakdown() => return Err(why),
        }
        if self.workload == MaelstromWorkload::LinKv {
            for node in cluster.nodes() {
                cluster.pool_fillers.spawn(cluster.kv_client(node).keep_pool_filled());
            }
        }
        Ok(Box::new(cluster))
    }
}

fn cannot(action: ActionName) -> Option<String> {
    match action {
        ActionName::Cut | ActionName::Lose | ActionName::Delay | ActionName::DropAnswers | ActionName::Pause => None,
        ActionName::Kill => Some(NO_DISK.to_owned()),
        _ => Some(NOT_DONE.to_owned()),
    }
}

struct MaelstromCluster {
    workload: MaelstromWorkload,
    command: String,
    router: Arc<LineRouter>,
    pool: Arc<Mutex<KeyPool>>,
    sent: SentMessages,
    pool_fillers: JoinSet<()>,
    spawner: ChildSpawner,
}

impl MaelstromCluster {
    fn kv_client(&self, node: NodeId) -> KvClient {
        KvClient { client: self.router.client(node), pool: self.pool.clone() }
    }

    fn broadcast_client(&self, node: NodeId) -> BroadcastClient {
        BroadcastClient { client: self.router.client(node), sent: self.sent.clone() }
    }

    /// Starts the nodes, and waits until they serve.
    async fn start(&self) -> anyhow::Result<()> {
        for (node, program) in &self.router.nodes {
            let (node, router) = (*node, Arc::downgrade(&self.router));
            let route = move |line| router.upgrade().map_or((), |router| router.route(node, line));
            program.start(&self.spawner, |_| {}, Some(Box::new(route)))?;
        }
        let nodes = &self.nodes();
        try_join_all(nodes.iter().map(|node| async { self.router.client(*node).init(nodes).await })).await?;
        self.router.open_links();
        try_join_all(nodes.iter().map(|node| self.prepare(*node))).await.map(drop)
    }

    async fn prepare(&self, node: NodeId) -> anyhow::Result<()> {
        match self.workload {
            MaelstromWorkload::Broadcast => self.router.client(node).require(broadcast::topology(&self.nodes())).await,
            MaelstromWorkload::LinKv => {
                self.kv_client(node).fill_pool(FIRST_KEYS, Instant::now() + START_TIMEOUT).await.map_err(|why| {
                    let advice = "It needs write, read and cas; a node for broadcast goes after maelstrom-broadcast:";
                    self.router.nodes[&node].error(format!("it does not acknowledge writes ({why}). {advice}"))
                })
            }
        }
    }
}

impl Drop for MaelstromCluster {
    fn drop(&mut self) {
        // Aborted tasks hold the programs for a moment longer.
        self.router.nodes.values().for_each(|program| drop(program.kill()));
    }
}

#[async_trait]
impl Running for MaelstromCluster {
    fn nodes(&self) -> Vec<NodeId> {
        self.router.nodes.keys().copied().collect()
    }

    fn client(&self, node: NodeId) -> Box<dyn SystemClient> {
        match self.workload {
            MaelstromWorkload::LinKv => Box::new(self.kv_client(node)),
            MaelstromWorkload::Broadcast => Box::new(self.broadcast_client(node)),
        }
    }

    async fn breakdown(&self) -> anyhow::Error {
        first_breakdown(self.router.nodes.values().map(Arc::as_ref).collect()).await
    }

    async fn facts(&self) -> anyhow::Result<Vec<(String, String)>> {
        let mut facts = vec![("program", self.command.clone())];
        facts.push(("its links are cut", "by the referee, which passes each line on".to_owned()));
        match self.workload {
            MaelstromWorkload::Broadcast => facts.push((ABOUT, "a node for Maelstrom's broadcast".to_owned())),
            MaelstromWorkload::LinKv => facts.extend([
                (ABOUT, "a node for Maelstrom's lin-kv".to_owned()),
                ("leader", "a guess: the node that writes to most other nodes".to_owned()),
                ("keys of its names", lock(&self.pool).describe()),
            ]),
        }
        for (node, program) in &self.router.nodes {
            program.check()?;
            let silence = self.router.silence(*node);
            if silence >= SILENCE {
                let why = format!("it has been silent for the last {} s of the run", silence.as_secs());
                facts.push((WARNING, program.error(why).to_string()));
            }
        }
        Ok(facts.into_iter().map(|(what, value)| (what.to_owned(), value)).collect())
    }

    async fn leader(&self) -> Option<NodeId> {
        self.router.guess_leader()
    }

    fn cannot(&self, action: ActionName) -> Option<String> {
        cannot(action)
    }

    async fn set_links(&self, links: &BrokenLinks) -> anyhow::Result<()> {
        lock(&self.router.links).clone_from(links);
        Ok(())
    }

    async fn reached(&self, node: NodeId, _deadline: Instant) -> anyhow::Result<Reach> {
        Ok(Reach { fully: self.router.reached(node), ..Reach::default() })
    }

    async fn kill(&self, _node: NodeId) -> anyhow::Result<()> {
        bail!(NO_DISK)
    }

    async fn restart(&self, _node: NodeId) -> anyhow::Result<()> {
        bail!(NO_DISK)
    }

    async fn pause(&self, node: NodeId) -> anyhow::Result<()> {
        self.router.nodes[&node].process().pause()
    }

    async fn resume(&self, node: NodeId) -> anyhow::Result<()> {
        self.router.nodes[&node].process().resume()
    }

    async fn view(&self, node: NodeId, deadline: Instant) -> anyhow::Result<View> {
        let groups = self.broadcast_client(node).groups(deadline).await?;
        Ok(View { node, names: BTreeMap::new(), groups, leader: None })
    }

    async fn conflicts(&self, _node: NodeId, _deadline: Instant) -> anyhow::Result<Option<Vec<Conflict>>> {
        Ok(None)
    }

    async fn stop(self: Box<Self>) -> anyhow::Result<()> {
        Ok(())
    }
}
