//! `quorate cut`, `heal`, `kill`, `pause`, `resume` and `restart`: faults for the cluster of
//! `quorate dev`.
//!
//! Each command first gets the list of nodes from the [control API](super::control). The faults
//! then take one of two routes:
//!
//! - A fault of a process goes to the control API, because `quorate dev` owns the processes.
//! - A network partition is simulated by the nodes themselves. `cut` sends each node the peers
//!   whose traffic it must drop, and `heal` sends each node an empty list.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use axum::http::StatusCode;
use clap::{Args, Subcommand};
use quorate_api::{Faults, LinkFault, NodeId, PeerFaults};
use quorate_client::{Call, CallOptions, ServerClient};
use quorate_input::number;

use super::control::{CONTROL_PORT_OFFSET, HTTP_PORT, NodeAction, NodeBody, PORT_VARIABLE};
use super::supervise::ProcessState;
use crate::cli::Exit;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// `quorate dev` opens its control port immediately, but responds only after its nodes have
/// started.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// The ids of some nodes, such as one side of a partition.
type NodeIds = BTreeSet<u16>;

#[derive(Subcommand)]
pub enum LocalCommand {
    /// Partitions the local cluster: `cut 1`, `cut leader`, or `cut 1,2 3,4,5`
    Cut(CutArgs),
    /// Heals all network partitions in the local cluster
    Heal(HealArgs),
    /// Kills servers of the local cluster; they stay down until restarted
    Kill(NodeArgs),
    /// Pauses servers of the local cluster
    Pause(NodeArgs),
    /// Resumes paused servers
    Resume(NodeArgs),
    /// Restarts servers of the local cluster
    Restart(NodeArgs),
}

/// The flags that select a local cluster.
#[derive(Args)]
pub struct LocalCluster {
    /// The --http-port that `quorate dev` was given
    #[arg(
        long,
        env = PORT_VARIABLE,
        default_value_t = HTTP_PORT,
        value_parser = number::<u16>(2..=65_400)
    )]
    http_port: u16,
}

#[derive(Args)]
pub struct CutArgs {
    /// The sides of the partition, as lists of node ids: `1,2 3,4,5`. A single list is cut off from
    /// all other servers
    #[arg(required = true, value_name = "SERVERS")]
    sides: Vec<NodeList>,
    #[command(flatten)]
    cluster: LocalCluster,
}

#[derive(Args)]
pub struct HealArgs {
    #[command(flatten)]
    cluster: LocalCluster,
}

#[derive(Args)]
pub struct NodeArgs {
    /// The servers: node ids, `leader` or `all`
    #[arg(required = true, value_name = "SERVERS")]
    nodes: Vec<NodeList>,
    #[command(flatten)]
    cluster: LocalCluster,
}

/// A selection of nodes on the command line.
#[derive(Clone, Debug)]
enum NodeList {
    Ids(NodeIds),
    Leader,
    All,
}

impl FromStr for NodeList {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "leader" => Ok(Self::Leader),
            "all" => Ok(Self::All),
            _ => match text.split(',').map(quorate_input::list_item(str::parse)).collect() {
                Ok(ids) => Ok(Self::Ids(ids)),
                Err(_) => Err("give node ids such as 1 or 1,2, or `leader`, or `all`"),
            },
        }
    }
}

/// Runs a command, and prints what it has done.
pub fn run(command: LocalCommand) -> anyhow::Result<Exit> {
    let message = crate::cli::runtime()?.block_on(async {
        match command {
            LocalCommand::Cut(args) => cut(args).await,
            LocalCommand::Heal(args) => heal(&args.cluster).await,
            LocalCommand::Kill(args) => apply_action(&args, NodeAction::Kill).await,
            LocalCommand::Pause(args) => apply_action(&args, NodeAction::Pause).await,
            LocalCommand::Resume(args) => apply_action(&args, NodeAction::Resume).await,
            LocalCommand::Restart(args) => apply_action(&args, NodeAction::Restart).await,
        }
    })?;
    println!("{message}");
    Ok(Exit::Yes)
}

/// Partitions the network between the sides, replacing any earlier partition.
async fn cut(args: CutArgs) -> anyhow::Result<String> {
    let nodes = args.cluster.nodes().await?;
    let mut sides = Vec::new();
    for side in &args.sides {
        sides.push(side.resolve(&nodes).await?);
    }
    let sides = complete_sides(sides, &nodes)?;

    set_partition(&nodes, &sides).await?;
    let described = sides.iter().map(describe_ids).collect::<Vec<_>>().join(" from ");
    Ok(format!("cut {described}; heal it with: quorate heal"))
}

/// Validates the sides of a partition. If there is only one side, adds the rest of the cluster as
/// the other.
fn complete_sides(mut sides: Vec<NodeIds>, nodes: &[NodeBody]) -> anyhow::Result<Vec<NodeIds>> {
    let mut named = NodeIds::new();
    for node in sides.iter().flatten() {
        ensure!(named.insert(*node), "server {node} cannot be on two sides");
    }

    if sides.len() == 1 {
        let rest = &all_ids(nodes) - &named;
        ensure!(!rest.is_empty(), "name fewer servers: no server is left on the other side");
        sides.push(rest);
    }
    Ok(sides)
}

async fn heal(cluster: &LocalCluster) -> anyhow::Result<String> {
    set_partition(&cluster.nodes().await?, &[]).await?;
    Ok("all servers reach each other again".to_owned())
}

/// Replaces the link faults of every running node, so that the sides cannot reach each other. Both
/// ends of a link drop traffic, so that the partition survives a restart of either end.
async fn set_partition(nodes: &[NodeBody], sides: &[NodeIds]) -> anyhow::Result<()> {
    // A paused node cannot receive the change, and would resume with its old link faults.
    if let Some(paused) = nodes.iter().find(|node| node.condition == ProcessState::Paused) {
        let id = paused.node;
        bail!("server {id} is paused; resume it first with: quorate resume {id}");
    }
    ensure!(nodes.iter().any(is_running), "no server is running: start one with quorate restart 1");

    let options = CallOptions::with_timeout(RESPONSE_TIMEOUT);
    for node in nodes.iter().filter(|node| is_running(node)) {
        let faults = link_faults(node.node, sides);
        let result = ServerClient::new(&node.url)?.call(Call::set_faults(&faults), &options).await;
        result.with_context(|| format!("server {} did not accept the change", node.node))?;
    }
    Ok(())
}

/// Returns the faults that cut a node off from the other sides. A node that is on no side keeps all
/// its links.
fn link_faults(node: u16, sides: &[NodeIds]) -> Faults {
    let mut peers = BTreeMap::new();
    if sides.iter().any(|side| side.contains(&node)) {
        let dropped = LinkFault { drop: true, ..LinkFault::default() };
        let other_sides = sides.iter().filter(|side| !side.contains(&node));
        for &peer in other_sides.flatten() {
            peers.insert(NodeId::from(peer), PeerFaults { outgoing: dropped, incoming: dropped });
        }
    }
    Faults { peers, ..Faults::default() }
}

/// Applies an action to the processes of the selected nodes. Returns a line for each node.
async fn apply_action(args: &NodeArgs, action: NodeAction) -> anyhow::Result<String> {
    let cluster = &args.cluster;
    let nodes = cluster.nodes().await?;
    let mut ids = NodeIds::new();
    for list in &args.nodes {
        ids.extend(list.resolve(&nodes).await?);
    }

    // Continue after a rejection, because a node that is down must not keep `resume all` from
    // resuming the others.
    let mut lines = Vec::new();
    let mut has_failed = false;
    for id in ids {
        let path = format!("/nodes/{id}/{}", action.as_str());
        let response = cluster.control_client()?.post(&path, &(), RESPONSE_TIMEOUT).await;
        let (status, body) = response.with_context(|| cluster.unreachable_message())?;
        if status == StatusCode::OK.as_u16() {
            lines.push(action.describe_result(id));
        } else {
            lines.push(String::from_utf8_lossy(&body).into_owned());
            has_failed = true;
        }
    }

    let report = lines.join("\n");
    ensure!(!has_failed, report);
    Ok(report)
}

impl LocalCluster {
    /// Fetches the list of nodes, and waits for it if the cluster is still starting.
    async fn nodes(&self) -> anyhow::Result<Vec<NodeBody>> {
        let client = self.control_client()?;
        let mut request = pin!(client.get("/nodes", FIRST_RESPONSE_TIMEOUT));
        let response = match tokio::time::timeout(RESPONSE_TIMEOUT, &mut request).await {
            Ok(response) => response,
            Err(_) => {
                let url = self.control_url();
                eprintln!("quorate: waiting for the local cluster at {url} to start");
                request.await
            }
        };

        let (_, body) = response.with_context(|| self.unreachable_message())?;
        serde_json::from_slice(&body).with_context(|| self.unreachable_message())
    }

    fn control_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.http_port - CONTROL_PORT_OFFSET)
    }

    fn control_client(&self) -> anyhow::Result<ServerClient> {
        Ok(ServerClient::new(&self.control_url())?)
    }

    fn unreachable_message(&self) -> String {
        format!(
            "no local cluster responds at {}: start one with quorate dev, or give the --http-port \
             that it was given",
            self.control_url()
        )
    }
}

impl NodeList {
    /// Returns the ids of the selected nodes. Fails if one does not exist.
    async fn resolve(&self, nodes: &[NodeBody]) -> anyhow::Result<NodeIds> {
        let all = all_ids(nodes);
        match self {
            Self::Ids(ids) => {
                if let Some(unknown) = ids.difference(&all).next() {
                    bail!("there is no server {unknown}: this cluster has {}", describe_ids(&all));
                }
                Ok(ids.clone())
            }
            Self::Leader => Ok(NodeIds::from([find_leader(nodes).await?])),
            Self::All => Ok(all),
        }
    }
}

/// Returns the Raft leader with the highest term, because a partitioned former leader may not know
/// about its successor.
async fn find_leader(nodes: &[NodeBody]) -> anyhow::Result<u16> {
    let options = CallOptions::with_timeout(RESPONSE_TIMEOUT);
    let mut leaders_by_term = BTreeMap::new();
    for node in nodes.iter().filter(|node| is_running(node)) {
        if let Ok(status) = ServerClient::new(&node.url)?.call(Call::cluster(), &options).await
            && status.leader == Some(status.node)
        {
            leaders_by_term.insert(status.term, node.node);
        }
    }

    let Some((_, leader)) = leaders_by_term.pop_last() else {
        bail!("no running server is the leader: pass a node id, which `quorate cluster` lists");
    };
    Ok(leader)
}

fn is_running(node: &NodeBody) -> bool {
    node.condition == ProcessState::Running
}

fn all_ids(nodes: &[NodeBody]) -> NodeIds {
    nodes.iter().map(|node| node.node).collect()
}

/// Returns a phrase such as "server 1" or "servers 1, 2".
fn describe_ids(ids: &NodeIds) -> String {
    let noun = if ids.len() == 1 { "server" } else { "servers" };
    let ids = ids.iter().map(u16::to_string).collect::<Vec<_>>();
    format!("{noun} {}", ids.join(", "))
}
