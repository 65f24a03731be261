//! One node, and the member of the cluster that runs there.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use anyhow::Context;
use quorate_api::NodeId;
use quorate_client::ServerClient;

use crate::systems::clock::{self, NodeClock};
use crate::systems::disk::NodeDisk;
use crate::systems::power::SyncBlocker;
use crate::systems::process::{ChildSpawner, ProcessConfig, ServerProcess};
use crate::systems::{TestEnvironment, lock};

/// A node. It keeps its addresses, disk and clock when its cluster member is replaced.
pub(super) struct Node {
    /// The referee's number of the node: 1, 2, …
    pub number: NodeId,
    pub http: SocketAddr,
    peer: SocketAddr,
    /// The id of the current member. The first members are numbered in the order of the seeds.
    member: Mutex<NodeId>,
    /// The directory for the data of all members.
    dir: PathBuf,
    pub caller: Arc<ServerClient>,
    pub process: ServerProcess,
    clock: Option<NodeClock>,
    disk: Option<NodeDisk>,
    sync_blocker: Option<SyncBlocker>,
    spawner: ChildSpawner,
}

impl Node {
    /// Creates a node of a new cluster, not started yet. `seeds` lists all nodes of the cluster.
    pub fn new(
        number: NodeId,
        member: NodeId,
        (http, peer): (SocketAddr, SocketAddr),
        seeds: &str,
        flags: Vec<String>,
        environment: &TestEnvironment,
    ) -> anyhow::Result<Self> {
        let dir = environment.data_dir(number);
        let disk = environment.has_disks.then(|| NodeDisk::new(&dir)).transpose()?;
        let (sync_blocker, spawner) = match environment.has_disks {
            true => SyncBlocker::new().map(|(blocker, spawner)| (Some(blocker), spawner))?,
            false => (None, ChildSpawner::new()?),
        };
        let clock = environment.create_clock(number)?;
        let count = seeds.split(',').count().to_string();
        let args = [
            "serve",
            "--exit-with-stdin",
            "--found-after-ms",
            "0",
            "--seeds",
            seeds,
            "--bootstrap-expect",
            &count,
        ]
        .map(str::to_owned)
        .into_iter()
        .chain(flags)
        .collect();
        let config = ProcessConfig::new(&environment.program, args, environment.log_file(number));
        Ok(Self {
            number,
            http,
            peer,
            member: Mutex::new(member),
            dir,
            caller: Arc::new(ServerClient::new(&format!("http://{http}"))?),
            process: ServerProcess::new(config),
            clock,
            disk,
            sync_blocker,
            spawner,
        })
    }

    /// Returns the node id of the current member.
    pub fn member_id(&self) -> NodeId {
        *lock(&self.member)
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
        self.clock.as_ref().context(clock::MISSING)?.skew(self.process.id()?, offset_ms)
    }

    pub fn start(&self, environment: &TestEnvironment) -> anyhow::Result<()> {
        let flags = [
            ("--name", format!("node-{}", self.member_id())),
            ("--http", self.http.to_string()),
            ("--peer", self.peer.to_string()),
            ("--data", self.data_dir().display().to_string()),
        ];
        self.process.start(&self.spawner, |command| {
            command.args(flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]));
            // Settings for this process are not meant for its nodes.
            for (name, _) in std::env::vars_os()
                .filter(|(name, _)| name.to_string_lossy().starts_with("QUORATE_"))
            {
                command.env_remove(name);
            }
            // The history already has every request, and audit lines would drown out the rest of
            // the log.
            if std::env::var_os("RUST_LOG").is_none() {
                command.env("RUST_LOG", "info,openraft=off,audit=off");
            }
            if let Some(clock) = &self.clock {
                clock.attach(command);
            }
            if let Some(network) = &environment.network {
                network.enter(self.number, command);
            }
        })
    }

    /// Replaces the killed member with a new one, and removes the old data.
    pub fn replace_member(&self, id: NodeId) -> anyhow::Result<()> {
        let data_dir = self.data_dir();
        if data_dir.exists() {
            fs::remove_dir_all(&data_dir)
                .with_context(|| format!("cannot remove {}", data_dir.display()))?;
        }
        *lock(&self.member) = id;
        Ok(())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // This fails harmlessly if the node is not running.
        let _ = self.process.kill();
        self.disk = None;
        let _ = fs::remove_dir_all(&self.dir);
    }
}
