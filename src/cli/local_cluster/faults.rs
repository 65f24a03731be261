//! `quorate cut`, `heal`, `kill`, `pause`, `resume` and `restart`: faults for the cluster of
//! `quorate dev`.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::{Args, Subcommand};
use quorate_api::{Faults, LinkFault, NodeId, PeerFaults};
use quorate_client::{Call, CallOptions, ServerClient};
use quorate_server::number;

use super::control::{HTTP_PORT, NodeAction, NodeBody, PORT_BELOW, PORT_VARIABLE};
use super::supervise::ProcessState;
use crate::cli::Exit;

const RESPONSE_TIME_MAX: Duration = Duration::from_secs(2);
/// `quorate dev` opens its control port immediately, but responds only after its nodes have
/// started.
const FIRST_RESPONSE_TIME_MAX: Duration = Duration::from_secs(20);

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
    Ids(BTreeSet<u16>),
    Leader,
    All,
}

impl FromStr for NodeList {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "leader" => Ok(Self::Leader),
            "all" => Ok(Self::All),
            _ => {
                let ids = text.split(',').map(str::parse).collect::<Result<_, _>>();
                ids.map(Self::Ids)
                    .map_err(|_| "give node ids such as 1 or 1,2, or `leader`, or `all`")
            }
        }
    }
}

impl NodeList {
    /// Returns the ids of the selected nodes. Fails if one does not exist.
    async fn ids(&self, nodes: &[NodeBody]) -> anyhow::Result<BTreeSet<u16>> {
        let all = nodes.iter().map(|node| node.node).collect::<BTreeSet<_>>();
        match self {
            Self::Ids(ids) => match ids.difference(&all).next() {
                Some(node) => bail!("there is no server {node}: this cluster has {}", listed(&all)),
                None => Ok(ids.clone()),
            },
            Self::Leader => Ok([leader(nodes).await?].into()),
            Self::All => Ok(all),
        }
    }
}

/// Returns the Raft leader with the highest term, because a partitioned former leader may not know
/// about its successor.
async fn leader(nodes: &[NodeBody]) -> anyhow::Result<u16> {
    let mut leaders = BTreeMap::new();
    for node in nodes.iter().filter(|node| node.condition == ProcessState::Running) {
        let status = ServerClient::new(&node.url)?
            .call(Call::cluster(), &CallOptions::with_timeout(RESPONSE_TIME_MAX))
            .await;
        if let Some(status) = status.ok().filter(|status| status.leader == Some(status.node)) {
            leaders.insert(status.term, node.node);
        }
    }
    leaders
        .into_values()
        .next_back()
        .context("no running server is the leader: pass a node id, which `quorate cluster` lists")
}

pub fn run(command: LocalCommand) -> anyhow::Result<Exit> {
    let message = crate::cli::runtime()?.block_on(async {
        match command {
            LocalCommand::Cut(args) => cut(args).await,
            LocalCommand::Heal(args) => heal(&args.cluster).await,
            LocalCommand::Kill(args) => act(&args, NodeAction::Kill).await,
            LocalCommand::Pause(args) => act(&args, NodeAction::Pause).await,
            LocalCommand::Resume(args) => act(&args, NodeAction::Resume).await,
            LocalCommand::Restart(args) => act(&args, NodeAction::Restart).await,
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
        sides.push(side.ids(&nodes).await?);
    }
    let sides = complete_sides(sides, &nodes)?;
    set_links(&nodes, |node| {
        let Some(own) = sides.iter().find(|side| side.contains(&node)) else {
            return BTreeSet::new();
        };
        sides.iter().filter(|side| *side != own).flatten().copied().collect()
    })
    .await?;
    let sides = sides.iter().map(listed).collect::<Vec<_>>().join(" from ");
    Ok(format!("cut {sides}; heal it with: quorate heal"))
}

async fn heal(cluster: &LocalCluster) -> anyhow::Result<String> {
    set_links(&cluster.nodes().await?, |_| BTreeSet::new()).await?;
    Ok("all servers reach each other again".to_owned())
}

/// Applies an action to the processes of the selected nodes.
async fn act(args: &NodeArgs, action: NodeAction) -> anyhow::Result<String> {
    let nodes = args.cluster.nodes().await?;
    let mut ids = BTreeSet::new();
    for list in &args.nodes {
        ids.extend(list.ids(&nodes).await?);
    }
    // A node that is down must not keep `resume all` from resuming the others.
    let mut lines = Vec::new();
    let mut has_failed = false;
    for id in ids {
        let response = args
            .cluster
            .control()?
            .post(&format!("/nodes/{id}/{}", action.as_str()), &(), RESPONSE_TIME_MAX)
            .await;
        let (status, body) = response.with_context(|| args.cluster.unreachable())?;
        if status == 200 {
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
    fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.http_port - PORT_BELOW)
    }

    fn control(&self) -> anyhow::Result<ServerClient> {
        Ok(ServerClient::new(&self.url())?)
    }

    fn unreachable(&self) -> String {
        format!(
            "no local cluster responds at {}: start one with quorate dev, or give the --http-port \
             that it was given",
            self.url()
        )
    }

    async fn nodes(&self) -> anyhow::Result<Vec<NodeBody>> {
        let control = self.control()?;
        let mut asking = pin!(control.get("/nodes", FIRST_RESPONSE_TIME_MAX));
        let response = match tokio::time::timeout(RESPONSE_TIME_MAX, &mut asking).await {
            Ok(response) => response,
            Err(_) => {
                eprintln!("quorate: waiting for the local cluster at {} to start", self.url());
                asking.await
            }
        };
        let (_, body) = response.with_context(|| self.unreachable())?;
        serde_json::from_slice(&body).with_context(|| self.unreachable())
    }
}

/// Validates the sides of a partition. If there is only one side, adds the rest of the cluster as
/// the other.
fn complete_sides(
    mut sides: Vec<BTreeSet<u16>>,
    nodes: &[NodeBody],
) -> anyhow::Result<Vec<BTreeSet<u16>>> {
    let all = nodes.iter().map(|node| node.node).collect::<BTreeSet<_>>();
    let mut seen = BTreeSet::new();
    for node in sides.iter().flatten() {
        ensure!(seen.insert(*node), "server {node} cannot be on two sides");
    }
    if sides.len() == 1 {
        let rest = all.difference(&seen).copied().collect::<BTreeSet<_>>();
        ensure!(!rest.is_empty(), "name fewer servers: no server is left on the other side");
        sides.push(rest);
    }
    Ok(sides)
}

fn listed(nodes: &BTreeSet<u16>) -> String {
    let ids = nodes.iter().map(u16::to_string).collect::<Vec<_>>();
    format!("server{} {}", if ids.len() == 1 { "" } else { "s" }, ids.join(", "))
}

/// Tells every node to drop traffic to and from the nodes that it is cut off from. Both ends of a
/// link drop traffic, so that the partition survives a restart of either end.
async fn set_links(
    nodes: &[NodeBody],
    isolate_from: impl Fn(u16) -> BTreeSet<u16>,
) -> anyhow::Result<()> {
    if let Some(NodeBody { node, .. }) =
        nodes.iter().find(|node| node.condition == ProcessState::Paused)
    {
        // A paused node cannot receive the change, and would resume with its old link faults.
        bail!("server {node} is paused; resume it first with: quorate resume {node}");
    }
    let dropped = LinkFault { drop: true, ..LinkFault::default() };
    let mut reached = 0;
    for node in nodes.iter().filter(|node| node.condition == ProcessState::Running) {
        let peers = isolate_from(node.node).into_iter();
        let cut = |peer| (NodeId::from(peer), PeerFaults { outgoing: dropped, incoming: dropped });
        let faults =
            Faults { peers: peers.map(cut).collect::<BTreeMap<_, _>>(), ..Faults::default() };
        let set = ServerClient::new(&node.url)?
            .call(Call::set_faults(&faults), &CallOptions::with_timeout(RESPONSE_TIME_MAX))
            .await;
        set.with_context(|| format!("server {} did not accept the change", node.node))?;
        reached += 1;
    }
    if reached == 0 {
        bail!("no server is running: start one with quorate restart 1");
    }
    Ok(())
}
