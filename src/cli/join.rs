//! The way of a new node into its cluster.
//!
//! The simulation includes this file, so it uses no other module of the command line.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, bail};
use quorate_api::{ClusterStatus, Code, NodeId};
use quorate_client::{Builder, Call, Cause, Client, Error};
use quorate_server::{ClusterToJoin, Config, JoinArgs, RunningNode};
use tokio::time::{Instant, sleep};

/// How long one call of a joining node may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node may take to join before it logs why it has not joined yet.
const LOG_AFTER: Duration = Duration::from_secs(5);
/// The pause after a call that failed.
const RETRY_PAUSE: Duration = Duration::from_millis(300);

/// The end of a node that was removed from its cluster, with one line for its operator.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct RemovedError(pub String);

/// The servers through which a new node joins its cluster.
pub struct ClusterEntry {
    urls: Vec<String>,
    /// A client's settings with credential and certificates, but without servers.
    builder: Builder,
    client: Client,
    is_voter: bool,
}

impl ClusterEntry {
    /// Fails with one line if the URLs cannot be used.
    pub fn new(args: &JoinArgs, builder: Builder) -> Result<Self, String> {
        let (urls, builder) = (args.urls.clone(), builder.timeout(CALL_TIMEOUT));
        let client = builder.clone().endpoints(&urls).build().map_err(|why| format!("--join: {why}"))?;
        Ok(Self { urls, builder, client, is_voter: !args.learner })
    }

    /// Asks for the cluster's id and members. Fails if another node has the new node's id.
    pub async fn find_cluster(&self, config: &Config) -> anyhow::Result<ClusterToJoin> {
        let (id, own) = (config.id, config.advertise_peer.clone().unwrap_or_else(|| config.peer.to_string()));
        // If no server answers, the user who starts the node should know at once.
        let cluster = self.client.asking_once().call(Call::cluster()).await;
        let cluster = cluster.context("cannot join: --join takes the URLs of nodes that serve")?;
        if let Some(known) = cluster.nodes.iter().find(|node| node.id == id)
            && own != known.peer
        {
            bail!("node {id} is at {} already: give this node an --id that was never used", known.peer);
        }
        // Such an address leads to the machine that dials it.
        let ip = |peer: &str| peer.parse::<SocketAddr>().ok().map(|peer| peer.ip());
        if !ip(&own).is_some_and(|ip| ip.is_loopback())
            && let Some(node) = cluster.nodes.iter().find(|node| ip(&node.peer).is_some_and(|ip| ip.is_unspecified()))
        {
            bail!("node {} gives {} as its address: start that node with --advertise-peer first", node.id, node.peer);
        }
        let members = cluster.nodes.into_iter().map(|node| (node.id, node.peer)).collect();
        Ok(ClusterToJoin { cluster: cluster.cluster, members })
    }

    /// Adds a running node to its cluster, and promotes the node once it has caught up. Returns the
    /// node's role. Fails only if the cluster will never accept the node.
    pub async fn join(&self, node: &RunningNode) -> anyhow::Result<&'static str> {
        let (id, peer) = (node.id(), node.peer_addr());
        // The given servers may end before this node has joined.
        let client = match self.client.call(Call::cluster()).await {
            Ok(cluster) => self.with_others(id, &cluster),
            Err(_) => self.client.clone(),
        };
        repeat(|| client.call(Call::add_node(id, peer))).await?;
        if self.is_voter {
            repeat(|| client.call(Call::promote_node(id))).await?;
        }
        node.become_member().await.map_err(anyhow::Error::msg)?;
        Ok(if self.is_voter { "voter" } else { "learner" })
    }

    /// Returns a client of the given servers, and after them of the cluster's other nodes.
    fn with_others(&self, id: NodeId, cluster: &ClusterStatus) -> Client {
        let is_usable = |url: &&String| self.builder.clone().endpoints([*url]).build().is_ok();
        let others = cluster.nodes.iter().filter(|node| node.id != id).filter_map(|node| node.http.as_ref());
        let others = others.filter(|url| !self.urls.contains(url)).filter(is_usable);
        let all = self.builder.clone().endpoints(&self.urls).endpoints(others);
        all.build().unwrap_or_else(|_| self.client.clone())
    }
}

/// Repeats a call until it succeeds. Fails if the cluster refuses for good.
async fn repeat<T, F: Future<Output = Result<T, Error>>>(call: impl Fn() -> F) -> anyhow::Result<()> {
    let (began, mut logged) = (Instant::now(), None);
    loop {
        let error = match call().await {
            Ok(_) => return Ok(()),
            Err(error) => error,
        };
        if let Some(Cause::Rejected { code, detail }) = error.cause()
            && !code.is_transient()
        {
            let why = format!("the cluster does not let this node in: {detail} ({})", code.row().text);
            return Err(if *code == Code::NodeRemoved { RemovedError(why).into() } else { anyhow::Error::msg(why) });
        }
        let why = error.to_string();
        // A new node always lacks a part of the log at first, which is not worth a line.
        if began.elapsed() > LOG_AFTER && logged.as_ref() != Some(&why) {
            tracing::warn!("not in the cluster yet: {why}");
            logged = Some(why);
        }
        sleep(RETRY_PAUSE).await;
    }
}
