//! A private network for a cluster: one network namespace per node, connected by a bridge. The
//! kernel drops the packets, so network faults work for any system.
//!
//! This process first moves into its own namespace ([`isolate_network`]), and creates the bridge
//! and the links there, so the machine's interfaces and packet filter are never touched. The kernel
//! removes everything when the last process exits. The referee's clients are attached to the
//! bridge, so they can always reach every node.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, anyhow};
use quorate_api::NodeId;
use tokio::net::{TcpListener, TcpSocket, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::delay_line::{DEVICE, DEVICE_FILE, DelayLine, LinkDelays, create_device};
use super::lock;
use super::namespace::NetworkNamespace;
use super::process::{missing_program, run_tool};
use crate::shared::faults::actions::ActionName;
use crate::shared::faults::active::BrokenLinks;
use crate::shared::system::Reach;

pub use super::namespace::isolate_network;

/// The first three bytes of all addresses. The network exists only here, so it cannot collide.
const SUBNET: [u8; 3] = [10, 75, 0];
/// The last byte of the referee's own address.
const REFEREE: u8 = 254;
/// Timeout for the round trip of a probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(400);
/// Number of UDP probes per link. One is not enough, because a busy machine may lose a datagram.
const DATAGRAMS: u32 = 4;

/// The network namespaces of all nodes.
pub struct Network {
    namespaces: BTreeMap<NodeId, NetworkNamespace>,
    /// `None` until a link has been slow.
    delay_line: Mutex<Option<Arc<DelayLine>>>,
    /// The time that a probe has to allow for the latency.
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
    (action == ActionName::Delay && !Path::new(DEVICE_FILE).exists())
        .then(|| format!("slow links between namespaces need {DEVICE_FILE}: run `modprobe tun`"))
}

impl Network {
    /// Creates namespaces for the nodes 1, 2, …, `nodes`, without faults. Call [`isolate_network`]
    /// first.
    pub fn new(nodes: usize) -> anyhow::Result<Self> {
        let last = u8::try_from(nodes)
            .ok()
            .filter(|last| *last < REFEREE)
            .context("too many nodes for one network")?;
        let bridge = [
            "link set lo up".to_owned(),
            "link add br0 type bridge".to_owned(),
            format!("addr add {}/24 dev br0", address(REFEREE)),
            "link set br0 up".to_owned(),
        ];
        run_ip(None, &bridge).context("cannot create a bridge")?;
        let mut bridge_ends = Vec::new();
        let mut namespaces = BTreeMap::new();
        for number in 1..=last {
            let namespace = NetworkNamespace::new().context("cannot create a network namespace")?;
            let link = [
                "link set lo up".to_owned(),
                format!(
                    "link add eth0 type veth peer name node{number} netns {}",
                    std::process::id()
                ),
                format!("addr add {}/24 dev eth0", address(number)),
                "link set eth0 up".to_owned(),
            ];
            run_ip(Some(&namespace), &link)
                .with_context(|| format!("cannot create the link of node {number}"))?;
            bridge_ends.extend([
                format!("link set node{number} master br0"),
                format!("link set node{number} up"),
            ]);
            namespaces.insert(NodeId::from(number), namespace);
        }
        run_ip(None, &bridge_ends).context("cannot attach the links to the bridge")?;
        Ok(Self { namespaces, delay_line: Mutex::default(), round_trip: Mutex::default() })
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
        *lock(&self.round_trip) = links.longest_round_trip();
        let has_delay_line = self.set_delays(links)?;
        let mut tasks = JoinSet::new();
        for (node, namespace) in &self.namespaces {
            let node = *node;
            let namespace = namespace.clone();
            let rules = filter_rules(node, links);
            let routes = has_delay_line.then(|| self.routes(node, links));
            tasks.spawn_blocking(move || {
                if let Some(routes) = routes {
                    run_ip(Some(&namespace), &routes)
                        .with_context(|| format!("the routes of node {node}"))?;
                }
                let mut nft = Command::new("nft");
                nft.args(["-f", "-"]);
                namespace.enter(&mut nft);
                run_tool(&mut nft, &rules).with_context(|| format!("the links of node {node}"))
            });
        }
        tasks.join_all().await.into_iter().collect()
    }

    /// Passes the delays to the delay line, which starts with the first slow link. Returns whether
    /// it has started.
    fn set_delays(&self, links: &BrokenLinks) -> anyhow::Result<bool> {
        let delay = |((from, to), ms): (_, u32)| {
            ((node_address(from), node_address(to)), Duration::from_millis(ms.into()))
        };
        let delays: LinkDelays = links.total_delays().into_iter().map(delay).collect();
        let mut line = lock(&self.delay_line);
        if line.is_none() && !delays.is_empty() {
            let mut devices = BTreeMap::new();
            for (node, namespace) in &self.namespaces {
                let device = namespace.run(create_device).context("cannot create a TUN device")?;
                devices.insert(node_address(*node), device);
            }
            *line = Some(DelayLine::start(devices));
        }
        Ok(line.as_ref().map(|line| line.set(delays)).is_some())
    }

    /// Returns the commands that route a node's slow links through the delay line. Both directions
    /// take the same way, because a reverse path filter would drop the packets otherwise.
    fn routes(&self, node: NodeId, links: &BrokenLinks) -> Vec<String> {
        let delays = links.total_delays();
        let route = |peer: NodeId| {
            let is_slow = delays.contains_key(&(node, peer)) || delays.contains_key(&(peer, node));
            let device = if is_slow { DEVICE } else { "eth0" };
            format!("route replace {} dev {device} src {}", node_address(peer), node_address(node))
        };
        let peers = self.namespaces.keys().copied().filter(|peer| *peer != node);
        [format!("link set {DEVICE} up")].into_iter().chain(peers.map(route)).collect()
    }

    /// Probes the links of a node over TCP and UDP. UDP is needed to detect a link that works in
    /// only one direction. The sockets belong to the referee, so the nodes need not be running.
    pub async fn reached(&self, node: NodeId, deadline: Instant) -> anyhow::Result<Reach> {
        let deadline = deadline.min(Instant::now() + PROBE_TIMEOUT + *lock(&self.round_trip));
        let mut tasks = JoinSet::new();
        for peer in self.namespaces.keys().copied().filter(|peer| *peer != node) {
            let remote = ProbeSockets::open(self.namespace(peer)?, self.addr(peer)).await?;
            let local = ProbeSockets::open(self.namespace(node)?, self.addr(node)).await?;
            tasks.spawn(async move { (peer, probe(local, remote, deadline).await) });
        }
        let mut reach = Reach { heard_by: Some(BTreeSet::new()), ..Reach::default() };
        for (peer, result) in tasks.join_all().await {
            let ProbeResult { tcp, udp, heard } = result?;
            match (tcp, udp) {
                (true, true) => drop(reach.fully.insert(peer)),
                (true, false) | (false, true) => drop(reach.partly.insert(peer)),
                (false, false) => {}
            }
            if heard {
                reach.heard_by.get_or_insert_default().insert(peer);
            }
        }
        Ok(reach)
    }
}

/// Sockets at one end of a link.
struct ProbeSockets {
    addr: Ipv4Addr,
    udp: UdpSocket,
    listener: TcpListener,
    caller: TcpSocket,
}

impl ProbeSockets {
    async fn open(namespace: &NetworkNamespace, addr: Ipv4Addr) -> anyhow::Result<Self> {
        let namespace = namespace.clone();
        let sockets = tokio::task::spawn_blocking(move || {
            namespace.run(move || {
                let udp = std::net::UdpSocket::bind((addr, 0))?;
                let listener = std::net::TcpListener::bind((addr, 0))?;
                udp.set_nonblocking(true)?;
                listener.set_nonblocking(true)?;
                Ok((udp, listener, TcpSocket::new_v4()?))
            })
        });
        let (udp, listener, caller) =
            sockets.await?.context("cannot create the sockets for a probe")?;
        Ok(Self {
            addr,
            udp: UdpSocket::from_std(udp)?,
            listener: TcpListener::from_std(listener)?,
            caller,
        })
    }
}

struct ProbeResult {
    tcp: bool,
    udp: bool,
    /// A datagram arrived, with or without an echo.
    heard: bool,
}

async fn probe(
    local: ProbeSockets,
    remote: ProbeSockets,
    deadline: tokio::time::Instant,
) -> io::Result<ProbeResult> {
    let udp = remote.udp.local_addr()?;
    let tcp = remote.listener.local_addr()?;
    let own: SocketAddr = (local.addr, 0).into();
    let connect = async {
        local.caller.bind(own).ok()?;
        timeout_at(deadline, local.caller.connect(tcp)).await.ok()?.ok()
    };
    let (heard, was_heard) = tokio::sync::watch::channel(false);
    let echo = async {
        let mut datagram = [0; 8];
        while let Ok(Ok((_, from))) =
            timeout_at(deadline, remote.udp.recv_from(&mut datagram)).await
        {
            heard.send_replace(true);
            let _ = remote.udp.send_to(&datagram, from).await;
        }
    };
    let ping = async {
        let mut datagram = [0; 8];
        for left in (1..=DATAGRAMS).rev() {
            // A send error, such as a missing route, counts as a lost datagram.
            let _ = local.udp.send_to(b"quorate?", udp).await;
            let now = Instant::now();
            let next = now + deadline.saturating_duration_since(now) / left;
            if matches!(timeout_at(next, local.udp.recv_from(&mut datagram)).await, Ok(Ok(_))) {
                return true;
            }
        }
        false
    };
    let udp = async {
        tokio::select! {
            responded = ping => responded,
            () = echo => false,
        }
    };
    let (connection, udp) = tokio::join!(connect, udp);
    let heard = *was_heard.borrow();
    Ok(ProbeResult { tcp: connection.is_some(), udp, heard })
}

fn address(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(SUBNET[0], SUBNET[1], SUBNET[2], last)
}

fn node_address(node: NodeId) -> Ipv4Addr {
    address(u8::try_from(node).unwrap_or(REFEREE))
}

/// Returns the rules for the packet filter of one node.
fn filter_rules(node: NodeId, links: &BrokenLinks) -> String {
    let partition = links.partition.iter().filter(|(_, to)| *to == node);
    let mut rules = partition
        .map(|(from, _)| format!("ip saddr {} drop\n", node_address(*from)))
        .collect::<String>();
    for ((from, _), percent) in links.loss.iter().filter(|((_, to), _)| *to == node) {
        rules +=
            &format!("ip saddr {} numgen random mod 100 < {percent} drop\n", node_address(*from));
    }
    format!(
        "flush ruleset\ntable ip quorate {{\nchain input {{\n\
         type filter hook input priority filter; policy accept;\n{rules}}}\n}}\n"
    )
}

/// Runs a batch of `ip` commands in the given namespace, or else in this process's namespace.
fn run_ip(namespace: Option<&NetworkNamespace>, lines: &[String]) -> anyhow::Result<()> {
    let mut ip = Command::new("ip");
    ip.args(["-batch", "-"]);
    if let Some(namespace) = namespace {
        namespace.enter(&mut ip);
    }
    run_tool(&mut ip, &(lines.join("\n") + "\n"))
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
