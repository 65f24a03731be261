//! A private network for a cluster: one network namespace per node, connected by a bridge. The
//! kernel drops the packets, so network faults work for any system.
//!
//! This process first moves into its own namespace ([`isolate_network`]), and creates the bridge
//! and the links there, so the machine's interfaces and packet filter are never touched. The kernel
//! removes everything when the last process exits. The referee's clients are attached to the
//! bridge, so they can always reach every node.
//!
//! ```text
//!  referee: bridge br0, 10.75.0.254
//!           ├── node1 ── eth0, 10.75.0.1   in the namespace of node 1
//!           └── node2 ── eth0, 10.75.0.2   in the namespace of node 2
//! ```
//!
//! Partitions and packet loss are rules in the receiver's packet filter (nftables). A slow link is
//! a route that avoids the bridge, and leads through the [`DelayLine`] instead.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use parking_lot::Mutex;
use quorate_api::NodeId;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::delay_line::{DEVICE, DEVICE_FILE, DelayLine, LinkDelays, create_device};
use super::namespace::NetworkNamespace;
use super::probe::{LinkFindings, ProbeSockets, probe};
use super::tools::{missing_program, run_tool};
use crate::shared::faults::actions::ActionName;
use crate::shared::faults::active::BrokenLinks;
use crate::shared::system::Reach;

pub use super::namespace::isolate_network;

/// The first three bytes of all addresses. The network exists only here, so it cannot collide.
const SUBNET: [u8; 3] = [10, 75, 0];
/// The last byte of the referee's own address. That of a node's address is the node's id.
const REFEREE: u8 = 254;
/// Timeout for the round trip of a probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(400);

/// The network namespaces of all nodes.
pub struct Network {
    namespaces: BTreeMap<NodeId, NetworkNamespace>,
    /// The delay line, which starts with the first slow link and then never stops.
    delay_line: Mutex<Option<Arc<DelayLine>>>,
    /// The longest round trip between regions, which a probe adds to its timeout.
    round_trip: Mutex<Duration>,
}

/// Returns why this machine cannot have network namespaces, and how to change that.
pub fn missing() -> Option<String> {
    if !cfg!(target_os = "linux") {
        return Some("network namespaces need Linux: use --net loopback".to_owned());
    }
    if !rustix::process::geteuid().is_root() {
        return Some("network namespaces need root: use sudo, or choose --net loopback".to_owned());
    }
    missing_program(&[("ip", "iproute2"), ("nft", "nftables")])
}

/// Returns the reason if network namespaces do not support this action.
pub fn cannot(action: ActionName) -> Option<String> {
    if action == ActionName::Delay && !Path::new(DEVICE_FILE).exists() {
        return Some(format!(
            "slow links between namespaces need {DEVICE_FILE}: run `modprobe tun`"
        ));
    }
    None
}

impl Network {
    /// Creates namespaces for the nodes 1, 2, …, `nodes`, without faults. Call [`isolate_network`]
    /// first.
    pub fn new(nodes: usize) -> anyhow::Result<Self> {
        if nodes >= usize::from(REFEREE) {
            bail!("too many nodes for one network");
        }
        create_bridge()?;

        let mut namespaces = BTreeMap::new();
        for node in 1..=nodes as NodeId {
            namespaces.insert(node, create_linked_namespace(node)?);
        }

        let mut commands = Vec::new();
        for node in namespaces.keys() {
            commands.push(format!("link set node{node} master br0"));
            commands.push(format!("link set node{node} up"));
        }
        run_ip(None, &commands).context("cannot attach the links to the bridge")?;

        Ok(Self { namespaces, delay_line: Mutex::default(), round_trip: Mutex::default() })
    }

    /// Returns all nodes except this one.
    fn peers_of(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        self.namespaces.keys().copied().filter(move |peer| *peer != node)
    }

    fn namespace(&self, node: NodeId) -> anyhow::Result<&NetworkNamespace> {
        self.namespaces.get(&node).ok_or_else(|| anyhow!("there is no node {node}"))
    }

    /// Returns the address of a node, for other nodes and for the referee.
    pub fn addr(&self, node: NodeId) -> Ipv4Addr {
        debug_assert!(self.namespaces.contains_key(&node), "there is no node {node}");
        node_address(node)
    }

    /// Makes a child start in the namespace of a node.
    pub fn enter(&self, node: NodeId, command: &mut Command) {
        if let Some(namespace) = self.namespaces.get(&node) {
            namespace.enter(command);
        }
    }

    /// Replaces the faults of all links. Packets are dropped at the receiver, so packets that are
    /// already in flight are dropped too.
    pub async fn set(&self, links: &BrokenLinks) -> anyhow::Result<()> {
        *self.round_trip.lock() = links.longest_round_trip();
        let has_delay_line = self.set_delays(links)?;

        // Each node needs a program or two to run, so the nodes are configured concurrently.
        let mut tasks = JoinSet::new();
        for (&node, namespace) in &self.namespaces {
            let namespace = namespace.clone();
            let rules = filter_rules(node, links);
            let routes = if has_delay_line { Some(self.routes(node, links)) } else { None };
            tasks.spawn_blocking(move || {
                if let Some(routes) = routes {
                    run_ip(Some(&namespace), &routes)
                        .with_context(|| format!("the routes of node {node}"))?;
                }
                run_nft(&namespace, &rules).with_context(|| format!("the links of node {node}"))
            });
        }
        tasks.join_all().await.into_iter().collect()
    }

    /// Passes the delays to the delay line, and starts it if this is the first slow link. Returns
    /// whether the delay line is running.
    fn set_delays(&self, links: &BrokenLinks) -> anyhow::Result<bool> {
        let mut delays = LinkDelays::new();
        for ((from, to), delay_ms) in links.total_delays() {
            let link = (node_address(from), node_address(to));
            delays.insert(link, Duration::from_millis(delay_ms.into()));
        }

        let mut delay_line = self.delay_line.lock();
        if delay_line.is_none() && !delays.is_empty() {
            *delay_line = Some(self.start_delay_line()?);
        }
        let Some(delay_line) = delay_line.as_ref() else { return Ok(false) };
        delay_line.set(delays);
        Ok(true)
    }

    fn start_delay_line(&self) -> anyhow::Result<Arc<DelayLine>> {
        let mut devices = BTreeMap::new();
        for (&node, namespace) in &self.namespaces {
            let device = namespace.run(create_device).context("cannot create a TUN device")?;
            devices.insert(node_address(node), device);
        }
        Ok(DelayLine::start(devices))
    }

    /// Returns the `ip` commands that route a node's slow links through the delay line, and its
    /// other links through the bridge.
    fn routes(&self, node: NodeId, links: &BrokenLinks) -> Vec<String> {
        let delays = links.total_delays();
        let source = node_address(node);

        let mut commands = vec![format!("link set {DEVICE} up")];
        for peer in self.peers_of(node) {
            // Both directions take the same way, or a reverse path filter would drop the packets.
            let is_slow = delays.contains_key(&(node, peer)) || delays.contains_key(&(peer, node));
            let device = if is_slow { DEVICE } else { "eth0" };
            let destination = node_address(peer);
            commands.push(format!("route replace {destination} dev {device} src {source}"));
        }
        commands
    }

    /// Probes the links of a node over TCP and UDP. UDP is needed to detect a link that works in
    /// only one direction. The sockets belong to the referee, so the nodes need not be running.
    pub async fn reached(&self, node: NodeId, deadline: Instant) -> anyhow::Result<Reach> {
        let deadline = deadline.min(Instant::now() + PROBE_TIMEOUT + *self.round_trip.lock());

        // The probe of a broken link takes until the deadline, so all probes run concurrently.
        let mut probes = JoinSet::new();
        for peer in self.peers_of(node) {
            let remote = ProbeSockets::open(self.namespace(peer)?, self.addr(peer)).await?;
            let local = ProbeSockets::open(self.namespace(node)?, self.addr(node)).await?;
            probes.spawn(async move { (peer, probe(local, remote, deadline).await) });
        }

        let mut fully = BTreeSet::new();
        let mut partly = BTreeSet::new();
        let mut heard_by = BTreeSet::new();
        for (peer, result) in probes.join_all().await {
            let LinkFindings { is_connected, is_echoed, is_heard } = result?;
            if is_connected && is_echoed {
                fully.insert(peer);
            } else if is_connected || is_echoed {
                partly.insert(peer);
            }
            if is_heard {
                heard_by.insert(peer);
            }
        }
        Ok(Reach { fully, partly, heard_by: Some(heard_by) })
    }
}

/// Creates the bridge in this process's namespace, and gives it the referee's address.
fn create_bridge() -> anyhow::Result<()> {
    let commands = [
        "link set lo up".to_owned(),
        "link add br0 type bridge".to_owned(),
        format!("addr add {}/24 dev br0", address(REFEREE)),
        "link set br0 up".to_owned(),
    ];
    run_ip(None, &commands).context("cannot create a bridge")
}

/// Creates the namespace of a node, with a virtual cable (a veth pair). One end is the node's
/// `eth0`. The other end is in this process's namespace, and is not attached to the bridge yet.
fn create_linked_namespace(node: NodeId) -> anyhow::Result<NetworkNamespace> {
    let namespace = NetworkNamespace::new().context("cannot create a network namespace")?;

    let referee_pid = std::process::id();
    let commands = [
        "link set lo up".to_owned(),
        format!("link add eth0 type veth peer name node{node} netns {referee_pid}"),
        format!("addr add {}/24 dev eth0", node_address(node)),
        "link set eth0 up".to_owned(),
    ];
    run_ip(Some(&namespace), &commands)
        .with_context(|| format!("cannot create the link of node {node}"))?;
    Ok(namespace)
}

fn address(last_byte: u8) -> Ipv4Addr {
    Ipv4Addr::new(SUBNET[0], SUBNET[1], SUBNET[2], last_byte)
}

fn node_address(node: NodeId) -> Ipv4Addr {
    address(u8::try_from(node).unwrap_or(REFEREE))
}

/// Returns the nftables script that replaces all rules of one node. It drops the packets that
/// arrive over a partitioned link, and a random share of those that arrive over a lossy link.
fn filter_rules(node: NodeId, links: &BrokenLinks) -> String {
    let mut rules = String::new();
    for &(from, to) in &links.partition {
        if to == node {
            rules += &format!("ip saddr {} drop\n", node_address(from));
        }
    }
    for (&(from, to), percent) in &links.loss {
        if to == node {
            let source = node_address(from);
            rules += &format!("ip saddr {source} numgen random mod 100 < {percent} drop\n");
        }
    }

    format!(
        "flush ruleset\n\
         table ip quorate {{\n\
         chain input {{\n\
         type filter hook input priority filter; policy accept;\n\
         {rules}\
         }}\n\
         }}\n"
    )
}

/// Runs an nftables script in a namespace.
fn run_nft(namespace: &NetworkNamespace, script: &str) -> anyhow::Result<()> {
    let mut nft = Command::new("nft");
    nft.args(["-f", "-"]);
    namespace.enter(&mut nft);
    run_tool(&mut nft, script)
}

/// Runs a batch of `ip` commands in the given namespace, or else in this process's namespace.
fn run_ip(namespace: Option<&NetworkNamespace>, commands: &[String]) -> anyhow::Result<()> {
    let mut ip = Command::new("ip");
    ip.args(["-batch", "-"]);
    if let Some(namespace) = namespace {
        namespace.enter(&mut ip);
    }
    run_tool(&mut ip, &(commands.join("\n") + "\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_receiver_drops_the_packets_of_a_blocked_link_and_of_no_other() {
        let partition = [(1, 2), (3, 2), (2, 1)].into();
        let loss = [((1, 3), 20)].into();
        let links = BrokenLinks { partition, loss, ..BrokenLinks::default() };
        let drops =
            |node| filter_rules(node, &links).lines().filter(|line| line.ends_with("drop")).count();
        assert_eq!([1, 2, 3, 4].map(drops), [1, 2, 1, 0]);
        assert!(filter_rules(2, &links).contains("ip saddr 10.75.0.3 drop"));
        assert!(
            filter_rules(3, &links).contains("ip saddr 10.75.0.1 numgen random mod 100 < 20 drop")
        );
    }
}
