//! `quorate dev`: runs a local cluster for experiments. Each node is a separate process.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use quorate_api::{Mode, NodeId};
use quorate_client::{Call, CallOptions, ServerClient};
use quorate_server::{ConflictPolicy, StoredIdentity, identity, number};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::sleep;

use super::control::{self, ControlledNode, HTTP_PORT, LocalNodes, PORT_BELOW, PORT_VARIABLE};
use super::supervise::{Program, Supervised};
use crate::cli::servers::serve::stop_signal;
use crate::cli::{Exit, logging};

/// How long to wait for a node to become ready before reporting that it is not.
const START_MAX: Duration = Duration::from_secs(15);
/// How long to wait for the nodes to exit. A leader may need 5 s to hand over, and then 2 s for its
/// requests.
const STOP_MAX: Duration = Duration::from_secs(10);
const POLL_PERIOD: Duration = Duration::from_millis(50);
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(1);
/// The offset from a node's HTTP port to its peer port.
const PEER_PORT_OFFSET: u16 = 100;
const NODES_MAX: u16 = 15;

#[derive(Args)]
pub(crate) struct DevArgs {
    /// The number of servers; if it is higher than last time, the new servers join the cluster
    #[arg(long, default_value_t = 5, value_parser = number::<u16>(1..=NODES_MAX.into()))]
    nodes: u16,
    /// The first server's HTTP port; the other servers use the following ports. Peer ports are 100
    /// higher, and the port below this one is for commands such as `quorate kill`
    #[arg(
        long,
        env = PORT_VARIABLE,
        default_value_t = HTTP_PORT,
        value_parser = number::<u16>(2..=65_400)
    )]
    http_port: u16,
    /// The directory for the servers' data
    #[arg(long, default_value = "quorate-data/dev")]
    data: PathBuf,
    /// The default registry, for commands and API paths that do not specify a mode
    #[arg(long, default_value = "cp")]
    mode: Mode,
    /// Which owner keeps an ap name that was registered on both sides of a partition
    #[arg(long, value_enum, default_value_t = ConflictPolicy::Oldest)]
    conflicts: ConflictPolicy,
}

/// Runs the cluster until SIGINT or SIGTERM.
pub(crate) fn run(args: DevArgs) -> anyhow::Result<Exit> {
    let known = known_nodes(&args.data);
    let removed = known.values().flat_map(|node| &node.removed).copied().collect::<BTreeSet<_>>();
    let all = (1..=args.nodes).chain(known.keys().copied()).collect::<BTreeSet<_>>();
    let (removed, ids): (Vec<u16>, Vec<u16>) =
        all.into_iter().partition(|id| removed.contains(&NodeId::from(*id)));
    for id in &removed {
        println!(
            "server {id} was removed from this cluster permanently: the others continue without it"
        );
    }
    if ids.len() < usize::from(args.nodes)
        && let Some(next) =
            ids.iter().chain(&removed).max().map(|last| last + 1).filter(|next| *next <= NODES_MAX)
    {
        println!("to add a new server: quorate dev --nodes {next}");
    }
    if ids.len() > usize::from(args.nodes) {
        println!(
            "the cluster in {} keeps its {} servers: for a smaller one, choose another --data \
             directory",
            args.data.display(),
            ids.len()
        );
    }
    ensure!(
        !ids.is_empty(),
        "no server of this cluster is left: choose a --data directory other than {}",
        args.data.display()
    );
    let control = args.control();
    for port in ids.iter().flat_map(|id| [args.port(*id), args.port(*id) + PEER_PORT_OFFSET]) {
        bind(port, "")?;
    }
    // Bind early, so that a command that connects while the nodes are starting waits for them.
    let listener =
        bind(control, " (the one below --http-port, for commands such as `quorate kill`)")?;
    let (failed, mut failures) = unbounded_channel();
    let node = |id: &u16| LocalNode::new(&args, *id, &ids, failed.clone());
    let nodes = ids
        .iter()
        .map(node)
        .collect::<io::Result<Vec<_>>>()
        .context("cannot find the quorate executable")?;
    let (exit, nodes) = crate::cli::runtime()?.block_on(async {
        let mut running = LocalNodes::new();
        let serving = async {
            let mut waiting = Vec::new();
            running.extend(nodes.iter().map(|node| (node.id, node.start())));
            for node in nodes {
                if !node.wait_until_ready().await {
                    waiting.push(node.id);
                }
            }
            waiting
        };
        // Both waits share one future, because a signal that arrives between two futures would be
        // lost.
        let mut stop = pin!(stop_signal());
        let waiting = tokio::select! {
            () = &mut stop => return (Exit::Yes, Arc::new(running)),
            Some(failure) = failures.recv() => {
                eprintln!("quorate: the cluster did not start, because {failure}");
                return (Exit::NotDone, Arc::new(running));
            }
            waiting = serving => waiting,
        };
        // From now on, a node that exits is restarted.
        drop(failures);
        let running = Arc::new(running);
        if let Some(node) = running.values().next() {
            println!("see it live, and cut it: {}\n", node.url);
        }
        for (id, node) in running.iter() {
            let pid = node.process.pid().map_or_else(String::new, |pid| format!(", process {pid}"));
            let serves = if waiting.contains(id) { "is not ready yet:" } else { "serves" };
            println!("server {id} {serves} {}{pid}", node.url);
        }
        args.suggest(&ids);
        tokio::select! {
            () = stop => (Exit::Yes, running.clone()),
            Err(error) = control::serve(listener, running.clone()) => {
                eprintln!("quorate: servers cannot be controlled at port {control}: {error}");
                (Exit::NotDone, running)
            }
        }
    });
    Supervised::stop(nodes.values().map(|node| &node.process), STOP_MAX);
    Ok(exit)
}

impl DevArgs {
    /// Returns the number of processes that the cluster needs, including this one.
    pub fn processes(&self) -> usize {
        1 + known_nodes(&self.data).len().max(self.nodes.into())
    }

    /// Returns the port at which a node serves clients.
    fn port(&self, id: u16) -> u16 {
        self.http_port + id - 1
    }

    /// Returns the port of the control API.
    fn control(&self) -> u16 {
        self.http_port - PORT_BELOW
    }

    fn url(&self, id: u16) -> String {
        format!("http://127.0.0.1:{}", self.port(id))
    }

    fn suggest(&self, ids: &[u16]) {
        let (Some(first), Some(last)) = (ids.first(), ids.last()) else { return };
        let first_url = self.url(*first);
        let last_url = self.url(*last);
        println!("\nThe default mode is {}; choose it with --mode cp or --mode ap.", self.mode);
        println!("\nTry:");
        println!("  quorate register hello --owner me --endpoints {first_url}");
        println!("  quorate whereis hello --endpoints {last_url}");
        if ids.len() > 1 {
            let port = if self.http_port == HTTP_PORT {
                String::new()
            } else {
                format!(" --http-port {}", self.http_port)
            };
            println!("\nCut server {first} off from the others, and heal the partition:");
            println!("  quorate cut {first}{port}\n  quorate heal{port}");
            println!("\nKill a server, and start it again:");
            println!("  quorate kill {last}{port}\n  quorate restart {last}{port}");
        }
        println!("\nCtrl-C stops the cluster; its data stays in {}.", self.data.display());
    }
}

/// One node of the cluster, and how it is started.
#[derive(Clone)]
struct LocalNode {
    id: u16,
    url: String,
    data: PathBuf,
    /// The path of this program.
    program: PathBuf,
    flags: Vec<String>,
    /// Receives a message if the node exits during cluster startup. The channel is closed
    /// afterwards.
    failed: UnboundedSender<String>,
}

impl LocalNode {
    fn new(
        args: &DevArgs,
        id: u16,
        ids: &[u16],
        failed: UnboundedSender<String>,
    ) -> io::Result<Self> {
        let peer = |id: u16| format!("127.0.0.1:{}", args.port(id) + PEER_PORT_OFFSET);
        let data = args.data.join(id.to_string());
        let flags = [
            // The cluster derives the node id from the name.
            ("--name", format!("node-{id}")),
            ("--http", format!("127.0.0.1:{}", args.port(id))),
            ("--peer", peer(id)),
            ("--data", data.display().to_string()),
            ("--mode", args.mode.to_string()),
            ("--conflicts", args.conflicts.as_str().to_owned()),
            ("--seeds", ids.iter().copied().map(peer).collect::<Vec<_>>().join(",")),
            ("--bootstrap-expect", ids.len().to_string()),
        ];
        // The live page may be served by any node, and a node that has just started may not know
        // the other nodes' addresses yet.
        let origins = ids.iter().flat_map(|id| {
            ["127.0.0.1", "localhost"].map(|host| format!("http://{host}:{}", args.port(*id)))
        });
        let page = [
            ("--allow-origin", origins.collect::<Vec<_>>().join(",")),
            ("--control", format!("127.0.0.1:{}", args.control())),
        ];
        let flags = flags
            .into_iter()
            .chain(page)
            .flat_map(|(flag, value)| [flag.to_owned(), value])
            .collect();
        Ok(Self { id, url: args.url(id), data, program: std::env::current_exe()?, flags, failed })
    }

    /// Starts the node's process.
    fn start(&self) -> ControlledNode {
        ControlledNode { url: self.url.clone(), process: Supervised::start(self.clone()) }
    }

    /// Waits until the node serves both registries. Returns false if that takes too long.
    async fn wait_until_ready(&self) -> bool {
        let Ok(caller) = ServerClient::new(&self.url) else { return false };
        let deadline = Instant::now() + START_MAX;
        while Instant::now() < deadline {
            if caller
                .call(Call::ready(None), &CallOptions::with_timeout(RESPONSE_TIME_MAX))
                .await
                .is_ok()
            {
                return true;
            }
            sleep(POLL_PERIOD).await;
        }
        false
    }
}

impl Program for LocalNode {
    fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        // The seeds include every node, so there is no need to wait for an existing cluster to make
        // contact before bootstrapping.
        command
            .args(["serve", "--exit-with-stdin", "--enable-faults", "--found-after-ms", "0"])
            .args(&self.flags);
        // The user's `QUORATE_*` variables are meant for other commands.
        for (name, _) in
            std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("QUORATE_"))
        {
            command.env_remove(name);
        }
        if std::env::var_os(logging::VARIABLE).is_none() {
            command.env(logging::VARIABLE, logging::QUIET);
        }
        command
    }

    fn on_stderr_line(&self, line: &str) {
        eprintln!("server {}: {}", self.id, line.strip_prefix("quorate: ").unwrap_or(line));
    }

    fn on_exit(&self, how: &str) -> bool {
        if is_removed(&self.data, self.id) {
            println!("the others continue without server {}", self.id);
            return false;
        }
        let failure = format!("server {} has exited ({how})", self.id);
        if self.failed.send(failure.clone()).is_ok() {
            return false;
        }
        println!("{failure} and is being restarted");
        true
    }
}

/// Reads the identities of the cluster's nodes from their data directories.
fn known_nodes(data: &Path) -> BTreeMap<u16, StoredIdentity> {
    let read = |id: u16| identity::read(&data.join(id.to_string())).ok().map(|node| (id, node));
    (1..=NODES_MAX).filter_map(read).filter(|(_, node)| !node.cluster.is_empty()).collect()
}

fn is_removed(data: &Path, id: u16) -> bool {
    identity::read(data).is_ok_and(|node| node.removed.contains(&NodeId::from(id)))
}

/// Listens on a port of the loopback interface. `purpose` follows the port in an error.
fn bind(port: u16, purpose: &str) -> anyhow::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).with_context(|| {
        format!(
            "cannot use port {port}{purpose}: stop what listens there (another quorate dev?) or \
             choose another --http-port"
        )
    })
}
