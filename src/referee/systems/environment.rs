//! The environment in which systems run: the program, the directory, addresses, and fault support.
//!
//! Some faults need preparation before any node starts: clock skew needs libfaketime, a full disk
//! and a power failure need a disk for each node, and a network in the kernel needs namespaces.
//! [`TestEnvironment::prepare`] does that once for all systems of a comparison. If the machine does
//! not support a fault of disks or clocks, that fault is skipped, and [`TestEnvironment::lacks`]
//! gives the reason.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use quorate_api::NodeId;
use rand::RngExt;

use super::clock::NodeClock;
use super::network::{self, Network};
use super::{clock, disk};
use crate::shared::faults::actions::ActionName;

/// The ports of nodes on loopback. They are below the ephemeral ports of Linux and macOS. Otherwise
/// a client that connects to a killed node might get that node's port as its source port, connect
/// to itself, and keep the node from restarting.
const LOOPBACK_PORTS: Range<u16> = 12_000..32_000;
/// The number of random ports to try before giving up.
const PORT_TRIES: usize = 200;

/// Everything that a system needs to start its nodes.
#[derive(Clone)]
pub struct TestEnvironment {
    /// The `quorate` program.
    pub program: PathBuf,
    /// The directory for data and logs, on a real disk.
    pub dir: PathBuf,
    /// The network namespaces of the nodes, or `None` if they share the loopback interface.
    pub network: Option<Arc<Network>>,
    /// The path of libfaketime, or `None` if it is not needed or not installed.
    pub clock_library: Option<PathBuf>,
    /// True if each node gets a small disk of its own.
    pub has_disks: bool,
}

impl TestEnvironment {
    /// Returns an environment for faults that need no preparation.
    pub fn new(program: PathBuf, dir: PathBuf) -> Self {
        Self { program, dir, network: None, clock_library: None, has_disks: false }
    }

    /// Prepares for these fault actions as far as the machine allows, and creates a network if
    /// wanted. Moves the process into new namespaces, so call this before starting a second thread.
    pub fn prepare(
        mut self,
        actions: &[ActionName],
        wants_network: bool,
        nodes: usize,
    ) -> anyhow::Result<Self> {
        if actions.contains(&ActionName::Skew) {
            self.clock_library = clock::library();
        }

        let needs_disks =
            actions.contains(&ActionName::FillDisk) || actions.contains(&ActionName::PowerFailure);
        if needs_disks && disk::missing().is_none() {
            disk::isolate_mounts().context("cannot move into a mount namespace")?;
            self.has_disks = true;
        }

        if wants_network {
            network::isolate_network().context("cannot move into a network namespace")?;
            self.network = Some(Arc::new(Network::new(nodes)?));
        }
        Ok(self)
    }

    /// Returns what this environment lacks for a fault of disks or clocks.
    pub(super) fn lacks(&self, action: ActionName) -> Option<String> {
        match action {
            ActionName::Skew if self.clock_library.is_none() => Some(clock::MISSING.to_owned()),
            ActionName::FillDisk | ActionName::PowerFailure if !self.has_disks => Some(
                disk::missing().unwrap_or_else(|| "no disks were prepared for this run".to_owned()),
            ),
            _ => None,
        }
    }

    /// Creates the wall clock of a node, if the faults of the run need one.
    pub(super) fn create_clock(&self, node: NodeId) -> io::Result<Option<NodeClock>> {
        let Some(library) = &self.clock_library else { return Ok(None) };
        let file = self.data_dir(node).with_extension("clock");
        Ok(Some(NodeClock::new(library, file)?))
    }

    /// Returns the same environment with a directory for one system.
    pub fn for_system(&self, name: &str) -> Self {
        Self { dir: self.dir.join(name), ..self.clone() }
    }

    /// Returns the directory for the data of a node.
    pub fn data_dir(&self, node: NodeId) -> PathBuf {
        self.dir.join(format!("node-{node}"))
    }

    /// Returns the file for the output of a node.
    pub fn log_file(&self, node: NodeId) -> PathBuf {
        self.dir.join(format!("node-{node}.log"))
    }

    /// Returns one free address per node for each of `ports`. The given port numbers are used only
    /// with network namespaces. On loopback all nodes share one IP address, and get random free
    /// ports.
    pub fn addresses(
        &self,
        nodes: &[NodeId],
        ports: &[u16],
    ) -> io::Result<BTreeMap<NodeId, Vec<SocketAddr>>> {
        let mut addresses = BTreeMap::new();
        // All ports stay reserved until this function returns, so that no two are the same.
        let mut reservations = Vec::new();

        for &node in nodes {
            let mut node_addresses = Vec::new();
            for &port in ports {
                if let Some(network) = &self.network {
                    node_addresses.push(SocketAddr::from((network.addr(node), port)));
                } else {
                    let reservation = ReservedPort::new()?;
                    node_addresses.push(reservation.addr);
                    reservations.push(reservation);
                }
            }
            addresses.insert(node, node_addresses);
        }
        Ok(addresses)
    }
}

/// Creates a directory and its parents.
pub fn create_dir(dir: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))
}

/// A free port of the loopback interface, held until it is dropped.
struct ReservedPort {
    addr: SocketAddr,
    _listener: TcpListener,
}

impl ReservedPort {
    fn new() -> io::Result<Self> {
        let mut rng = rand::rng();
        let mut last_error = io::ErrorKind::AddrInUse.into();
        for _ in 0..PORT_TRIES {
            let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, rng.random_range(LOOPBACK_PORTS)));
            match TcpListener::bind(addr) {
                Ok(listener) => return Ok(Self { addr, _listener: listener }),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }
}
