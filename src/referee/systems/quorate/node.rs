//! One node, and the member of the cluster that runs there.
//!
//! A *node* stands for a machine: it has addresses, a disk and a clock, and the referee's faults
//! refer to it by a fixed number. A *member* is a server as Quorate knows it, with an id and a data
//! directory. A member survives restarts of its process. When it is replaced, a new member with a
//! new id starts at the same node. For example, if member 2 of three is replaced, node 2 runs
//! member 4 from then on, with its data in `node-2/as-4`.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use parking_lot::Mutex;
use quorate_api::{ClusterStatus, Mode, NodeId, PeerState};
use quorate_client::{Call, CallOptions, Cause, ServerClient};

use super::RESPONSE_TIMEOUT;
use crate::systems::TestEnvironment;
use crate::systems::clock::{self, NodeClock};
use crate::systems::disk::NodeDisk;
use crate::systems::power::SyncBlocker;
use crate::systems::process::{ProcessConfig, ServerProcess};
use crate::systems::spawner::ChildSpawner;

/// The addresses at which a node listens.
#[derive(Clone, Copy)]
pub(super) struct NodeAddresses {
    /// The address for clients.
    pub http: SocketAddr,
    /// The address for other nodes.
    pub peer: SocketAddr,
}

/// A node. Dropping it kills its process and removes its data, but keeps its log.
pub(super) struct Node {
    /// The referee's number of the node: 1, 2, …
    pub number: NodeId,
    pub addresses: NodeAddresses,
    /// The id of the current member. The first members are numbered in the order of the seeds.
    member: Mutex<NodeId>,
    /// The directory for the data of all members. If the node has a disk, it is mounted here.
    dir: PathBuf,
    pub client: Arc<ServerClient>,
    pub process: ServerProcess,
    /// The node's own wall clock, if the run skews clocks.
    clock: Option<NodeClock>,
    /// The node's own disk, if the run fills disks or has power failures.
    disk: Option<NodeDisk>,
    /// The blocker of the node's syncs, which exists exactly if the disk does.
    sync_blocker: Option<SyncBlocker>,
    /// The spawner of this node alone, because the blocker intercepts all children of a spawner.
    spawner: ChildSpawner,
}

impl Node {
    /// Creates a node with its disk and clock, but does not start it. `args` are the arguments of
    /// `quorate` that all nodes have in common.
    pub fn new(
        number: NodeId,
        member: NodeId,
        addresses: NodeAddresses,
        args: Vec<String>,
        environment: &TestEnvironment,
    ) -> anyhow::Result<Self> {
        let dir = environment.data_dir(number);

        // Syncs are blocked only before a power failure, which needs a disk.
        let disk = if environment.has_disks { Some(NodeDisk::new(&dir)?) } else { None };
        let (sync_blocker, spawner) = if environment.has_disks {
            let (blocker, spawner) = SyncBlocker::new()?;
            (Some(blocker), spawner)
        } else {
            (None, ChildSpawner::new()?)
        };

        let clock = environment.create_clock(number)?;
        let client = ServerClient::new(&format!("http://{}", addresses.http))?;
        let config = ProcessConfig::new(&environment.program, args, environment.log_file(number));

        Ok(Self {
            number,
            addresses,
            member: Mutex::new(member),
            dir,
            client: Arc::new(client),
            process: ServerProcess::new(config),
            clock,
            disk,
            sync_blocker,
            spawner,
        })
    }

    /// Starts a process for the current member, without waiting for it.
    pub fn start(&self, environment: &TestEnvironment) -> anyhow::Result<()> {
        let name = format!("node-{}", self.member_id());
        let data_dir = self.data_dir().display().to_string();

        self.process.start(&self.spawner, |command| {
            command.arg("--name").arg(name);
            command.arg("--http").arg(self.addresses.http.to_string());
            command.arg("--peer").arg(self.addresses.peer.to_string());
            command.arg("--data").arg(data_dir);
            set_variables(command);

            if let Some(clock) = &self.clock {
                clock.attach(command);
            }
            if let Some(network) = &environment.network {
                network.enter(self.number, command);
            }
        })
    }

    pub fn member_id(&self) -> NodeId {
        *self.member.lock()
    }

    /// Returns the data directory of the current member.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.join(format!("as-{}", self.member_id()))
    }

    pub fn disk(&self) -> anyhow::Result<&NodeDisk> {
        self.disk.as_ref().context("it has no disk of its own")
    }

    pub fn sync_blocker(&self) -> anyhow::Result<&SyncBlocker> {
        self.sync_blocker.as_ref().context("it has no disk of its own")
    }

    /// Sets the offset of the node's wall clock, and checks that the node uses that clock.
    pub fn set_clock(&self, offset_ms: i64) -> anyhow::Result<()> {
        let clock = self.clock.as_ref().context(clock::MISSING)?;
        clock.skew(self.process.id()?, offset_ms)
    }

    /// Replaces the killed member with a new one, and removes the old data.
    pub fn replace_member(&self, id: NodeId) -> anyhow::Result<()> {
        let data_dir = self.data_dir();
        if data_dir.exists() {
            fs::remove_dir_all(&data_dir)
                .with_context(|| format!("cannot remove {}", data_dir.display()))?;
        }
        *self.member.lock() = id;
        Ok(())
    }

    /// Asks the node for its view of the cluster.
    pub async fn cluster_status(&self) -> Result<ClusterStatus, Cause> {
        self.client.call(Call::cluster(), &CallOptions::with_timeout(RESPONSE_TIMEOUT)).await
    }

    /// Returns whether the node serves clients in this mode. A node that does not respond does not.
    pub async fn is_ready(&self, mode: Mode) -> bool {
        self.ask_ready(mode).await.unwrap_or(false)
    }

    async fn ask_ready(&self, mode: Mode) -> Result<bool, Cause> {
        let options = CallOptions::with_timeout(RESPONSE_TIMEOUT);
        let response = self.client.call(Call::ready(Some(mode)), &options).await?;
        Ok(response.ready)
    }

    /// Checks that the node serves both modes, sees all its peers alive, and knows the leader.
    pub async fn check_bootstrapped(&self) -> anyhow::Result<()> {
        for mode in Mode::ALL {
            let is_ready = self.ask_ready(mode).await?;
            ensure!(is_ready, "{mode} is not ready");
        }

        let status = self.cluster_status().await?;
        for member in &status.nodes {
            if !matches!(member.state, PeerState::Me | PeerState::Alive) {
                bail!("server {} is {}", member.id, member.state.as_str());
            }
        }
        ensure!(status.leader.is_some(), "there is no leader");
        Ok(())
    }

    /// Returns whether the node rejects one of its peers, or is rejected by one.
    pub async fn has_rejection(&self) -> bool {
        let Ok(status) = self.cluster_status().await else { return false };
        status.nodes.iter().any(|peer| peer.rejected.is_some())
    }

    /// Returns whether the node has exited because one of its addresses is in use. Its exit code
    /// does not say so, but its last message quotes the error of the operating system.
    pub fn is_port_taken(&self) -> bool {
        let has_exited = matches!(self.process.exit_status(), Ok(Some(_)));
        let address_in_use = std::io::Error::from_raw_os_error(libc::EADDRINUSE);
        has_exited && self.process.last_log_line().contains(&address_in_use.to_string())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // This fails harmlessly if the node is not running.
        let _ = self.process.kill();

        // Dropping the disk unmounts it. A mount point cannot be removed before that.
        self.disk = None;
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// Adjusts the environment variables that a node would inherit from the referee.
fn set_variables(command: &mut Command) {
    // Settings for this process are not meant for its nodes.
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("QUORATE_") {
            command.env_remove(name);
        }
    }

    // The history already has every request, and audit lines would drown out the rest of the log.
    if std::env::var_os("RUST_LOG").is_none() {
        command.env("RUST_LOG", "info,openraft=off,audit=off");
    }
}
