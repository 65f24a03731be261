//! Turns the command templates in a system's file into the nodes of one run.
//!
//! The file has one command for all servers and one for all adapters, with placeholders for what
//! differs between nodes. This module assigns addresses, ports and directories, and fills them in:
//!
//! ```text
//! in the file:   my-server --id {node} --listen {address}:{port} --dir {data}
//! for node 2:    my-server --id 2 --listen 127.0.0.1:21873 --dir /path/to/its/data
//! ```
//!
//! Every node has an adapter, but a system may have fewer servers than nodes. The first nodes then
//! run the servers, and each other node gets the address and the ports of one of those servers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::ensure;
use quorate_api::NodeId;
use quorate_process::shell_word;
use rustix::process::Signal;

use super::file::{SystemFile, fill};
use super::node::ExternalNode;
use super::storage::NodeStorage;
use crate::systems::environment::{TestEnvironment, create_dir};
use crate::systems::program::Program;

/// The first port of a node that has an address of its own.
const FIRST_PORT: u16 = 7_100;

/// The value of each placeholder, by name.
type Values<'a> = BTreeMap<&'a str, String>;

/// The nodes of a run, with the addresses of their servers.
pub struct ClusterLayout<'a> {
    file: &'a SystemFile,
    environment: &'a TestEnvironment,
    node_count: usize,
    /// The nodes that run a server. Each has one address for each port name, in the file's order.
    servers: BTreeMap<NodeId, Vec<SocketAddr>>,
}

impl<'a> ClusterLayout<'a> {
    /// Assigns the addresses. Fails if the system cannot be tested with this number of nodes.
    pub fn new(
        file: &'a SystemFile,
        environment: &'a TestEnvironment,
        node_count: usize,
    ) -> anyhow::Result<Self> {
        let server_count = file.servers.map_or(node_count, |servers| servers.get());

        // The checks count every node towards a majority, and would accuse a correct system.
        ensure!(
            server_count >= node_count || !file.guarantees().majority,
            "checking \"majority\" needs a server on each of the {node_count} nodes: use --nodes \
             {server_count} or a scenario of that size, or remove it from `promises`"
        );
        ensure!(
            server_count <= node_count,
            "it has {server_count} servers: use --nodes {server_count}"
        );

        let server_ids: Vec<NodeId> = (1..=server_count as NodeId).collect();
        let port_count = file.ports.get_ref().len();
        let ports: Vec<u16> = (FIRST_PORT..).take(port_count).collect();
        let servers = environment.addresses(&server_ids, &ports)?;
        Ok(Self { file, environment, node_count, servers })
    }

    /// Creates the nodes with their directories, but does not start them.
    pub fn create_nodes(&self) -> anyhow::Result<BTreeMap<NodeId, ExternalNode>> {
        create_dir(&self.environment.dir)?;

        let mut nodes = BTreeMap::new();
        for id in 1..=self.node_count as NodeId {
            nodes.insert(id, self.create_node(id)?);
        }
        Ok(nodes)
    }

    fn create_node(&self, id: NodeId) -> anyhow::Result<ExternalNode> {
        let Self { file, environment, .. } = self;

        // Disk and clock faults hit only servers.
        let has_server = self.servers.contains_key(&id);
        let has_disk = has_server && environment.has_disks;
        let storage = NodeStorage::new(environment.data_dir(id), has_disk)?;
        let clock = if has_server { environment.create_clock(id)? } else { None };

        let values = self.command_values(id, &storage.data_dir)?;
        let log = environment.log_file(id);

        let label = format!("the adapter of node {id}");
        let command = fill(file.adapter.get_ref(), &values);
        let adapter_log = log.with_extension("adapter.log");
        let mut adapter = Program::new(label, &command, adapter_log, Signal::KILL);
        adapter.is_built_in = file.is_built_in;

        let server = if has_server {
            let label = format!("the server of node {id}");
            let command = fill(file.server.get_ref(), &values);
            Some(Program::new(label, &command, log, file.stop_signal()))
        } else {
            None
        };

        Ok(ExternalNode {
            id,
            adapter: Arc::new(adapter),
            server,
            requests: Arc::default(),
            last_id: Arc::default(),
            capabilities: file.capabilities(),
            storage,
            clock,
        })
    }

    /// Returns the values of all placeholders in a node's commands.
    fn command_values(&self, node: NodeId, data_dir: &Path) -> anyhow::Result<Values<'a>> {
        let mut values = self.node_values(node);
        values.insert("peers", self.peers());
        values.insert("servers", self.servers.len().to_string());
        values.insert("data", shell_path(data_dir)?);
        values.insert("shared", shell_path(&self.environment.dir)?);
        values.insert("quorate", shell_path(&self.environment.program)?);
        Ok(values)
    }

    /// Returns the value of `{peers}`: the file's `peer` template, filled in for each server.
    fn peers(&self) -> String {
        let template = self.file.peer();
        let peers: Vec<String> =
            self.servers.keys().map(|server| fill(&template, &self.node_values(*server))).collect();
        peers.join(",")
    }

    /// Returns the values of `{node}`, `{address}` and the ports.
    fn node_values(&self, node: NodeId) -> Values<'a> {
        let addresses = &self.servers[&self.file.server_of(node)];

        let mut values = Values::new();
        for (port_name, address) in self.file.ports.get_ref().iter().zip(addresses) {
            values.insert(port_name, address.port().to_string());
        }
        values.insert("node", node.to_string());
        values.insert("address", addresses[0].ip().to_string());
        values
    }
}

/// Returns a path as one word for the shell. The path is made absolute, because the commands run in
/// the directory of the system's file.
fn shell_path(path: &Path) -> anyhow::Result<String> {
    Ok(shell_word(&std::path::absolute(path)?.to_string_lossy()))
}
