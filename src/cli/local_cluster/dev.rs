//! `quorate dev`: runs a local cluster for experiments.
//!
//! Each node is a child process that runs `quorate serve`, so that it can really be killed or
//! paused. This process supervises the nodes, and serves the [control API](super::control) through
//! which commands such as `quorate kill` reach them. With the default `--http-port`:
//!
//! | process | HTTP port | peer port | data directory |
//! |---|---|---|---|
//! | this one | 7400 (control API) | | |
//! | node 1 | 7401 | 7501 | `DATA/1` |
//! | node 2 | 7402 | 7502 | `DATA/2` |
//!
//! The data of `cp` outlives the command, so a later run continues with the same cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use quorate_api::{Mode, NodeId, SERVERS_MAX};
use quorate_client::{Call, CallOptions, ServerClient};
use quorate_input::number;
use quorate_server::{ConflictPolicy, StoredIdentity, host_pattern, identity};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::sleep;

use super::control::{
    self, CONTROL_PORT_OFFSET, ControlledNode, HTTP_PORT, LocalNodes, PORT_VARIABLE,
};
use super::supervise::{Program, Supervised};
use crate::cli::os_signals::stop_signal;
use crate::cli::{Exit, logging};

/// Time that a node gets to become ready, before it is reported as not ready.
const START_TIMEOUT: Duration = Duration::from_secs(15);
/// Time that the nodes get to exit. A leader may need 5 s to hand over, and then 2 s for its
/// requests.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_PERIOD: Duration = Duration::from_millis(50);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The offset from a node's HTTP port to its peer port.
const PEER_PORT_OFFSET: u16 = 100;

#[derive(Args)]
pub(crate) struct DevArgs {
    /// The number of servers; if it is higher than last time, the new servers join the cluster
    #[arg(long, default_value_t = 5, value_parser = number::<u16>(1..=SERVERS_MAX.into()))]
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
    /// A host name that clients use to reach the servers, such as host.docker.internal (repeat for
    /// more)
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = host_pattern)]
    allow_host: Vec<String>,
}

/// Runs the cluster until SIGINT or SIGTERM.
pub(crate) fn run(args: DevArgs) -> anyhow::Result<Exit> {
    let ids = choose_nodes(&args)?;

    // Try the nodes' ports first, so that a port in use causes one clear error. These listeners are
    // closed again immediately.
    for &id in &ids {
        bind(args.client_port(id), "")?;
        bind(args.peer_port(id), "")?;
    }

    // Bind early, so that a command that connects while the nodes are starting waits for them.
    let purpose = " (the one below --http-port, for commands such as `quorate kill`)";
    let control_listener = bind(args.control_port(), purpose)?;

    let program = std::env::current_exe().context("cannot find the quorate executable")?;
    let (failure_sender, startup_failures) = unbounded_channel();
    let runtime = crate::cli::runtime()?;
    let mut nodes = LocalNodes::new();
    for &id in &ids {
        let process = Supervised::start(LocalNode {
            id,
            data: node_directory(&args.data, id),
            program: program.clone(),
            flags: args.flags_of_node(id, &ids),
            startup_failures: failure_sender.clone(),
        });
        nodes.insert(id, ControlledNode { url: args.url(id), process });
    }
    let nodes = Arc::new(nodes);

    let exit = runtime.block_on(serve(&args, &nodes, control_listener, startup_failures));

    // Dropping the runtime closes the connections to the control API.
    drop(runtime);
    Supervised::stop_all(nodes.values().map(|node| &node.process), STOP_TIMEOUT);
    Ok(exit)
}

/// Returns the ids of the nodes to start: 1 to `--nodes` and those of earlier runs, except the
/// nodes that were removed from the cluster. Explains any difference from `--nodes` to the user.
fn choose_nodes(args: &DevArgs) -> anyhow::Result<Vec<u16>> {
    let known = known_nodes(&args.data);
    let candidates = (1..=args.nodes).chain(known.keys().copied()).collect::<BTreeSet<_>>();

    let mut ids = Vec::new();
    for &id in &candidates {
        let was_removed = known.values().any(|node| node.removed.contains(&NodeId::from(id)));
        if was_removed {
            println!(
                "server {id} was removed from this cluster permanently: the others continue \
                 without it"
            );
        } else {
            ids.push(id);
        }
    }

    // The id of a removed node cannot be used again, so its replacement needs a higher one.
    let wanted = usize::from(args.nodes);
    if ids.len() < wanted
        && let Some(&highest) = candidates.last()
        && highest < SERVERS_MAX
    {
        println!("to add a new server: quorate dev --nodes {}", highest + 1);
    }
    if ids.len() > wanted {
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
    Ok(ids)
}

/// Waits for the nodes to become ready, and then serves the control API until SIGINT or SIGTERM.
async fn serve(
    args: &DevArgs,
    nodes: &Arc<LocalNodes>,
    control_listener: TcpListener,
    mut startup_failures: UnboundedReceiver<String>,
) -> Exit {
    // Both waits share one future, because a signal that arrives between two futures would be lost.
    let mut stop = pin!(stop_signal());

    let unready = tokio::select! {
        () = &mut stop => return Exit::Yes,
        Some(failure) = startup_failures.recv() => {
            eprintln!("quorate: the cluster did not start, because {failure}");
            return Exit::NotDone;
        }
        unready = wait_for_nodes(nodes) => unready,
    };

    // Closing the channel makes `LocalNode::on_exit` restart any node that exits from now on.
    drop(startup_failures);
    print_nodes(nodes, &unready);
    print_suggestions(args, nodes);

    tokio::select! {
        () = stop => Exit::Yes,
        Err(error) = control::serve(control_listener, nodes.clone()) => {
            let port = args.control_port();
            eprintln!("quorate: servers cannot be controlled at port {port}: {error}");
            Exit::NotDone
        }
    }
}

/// Waits for each node in turn. Returns the ids of the nodes that did not become ready in time.
async fn wait_for_nodes(nodes: &LocalNodes) -> Vec<u16> {
    let mut unready = Vec::new();
    for (&id, node) in nodes {
        if !wait_until_ready(&node.url).await {
            unready.push(id);
        }
    }
    unready
}

/// Waits until a node serves both registries. Returns false if that takes too long.
async fn wait_until_ready(url: &str) -> bool {
    let Ok(client) = ServerClient::new(url) else { return false };
    let deadline = Instant::now() + START_TIMEOUT;
    while Instant::now() < deadline {
        let options = CallOptions::with_timeout(RESPONSE_TIMEOUT);
        if client.call(Call::ready(None), &options).await.is_ok() {
            return true;
        }
        sleep(POLL_PERIOD).await;
    }
    false
}

fn print_nodes(nodes: &LocalNodes, unready: &[u16]) {
    if let Some(node) = nodes.values().next() {
        println!("see it live, and cut it: {}\n", node.url);
    }
    for (id, node) in nodes {
        let state = if unready.contains(id) { "is not ready yet:" } else { "serves" };
        match node.process.pid() {
            Some(pid) => println!("server {id} {state} {}, process {pid}", node.url),
            None => println!("server {id} {state} {}", node.url),
        }
    }
}

/// Prints commands that the user can try on this cluster.
fn print_suggestions(args: &DevArgs, nodes: &LocalNodes) {
    let Some(&first) = nodes.keys().next() else { return };
    let Some(&last) = nodes.keys().next_back() else { return };

    println!("\nThe default mode is {}; choose it with --mode cp or --mode ap.", args.mode);
    println!("\nTry:");
    println!("  quorate register hello --owner me --endpoints {}", args.url(first));
    println!("  quorate whereis hello --endpoints {}", args.url(last));

    if nodes.len() > 1 {
        let port_flag = if args.http_port == HTTP_PORT {
            String::new()
        } else {
            format!(" --http-port {}", args.http_port)
        };
        println!("\nCut server {first} off from the others, and heal the partition:");
        println!("  quorate cut {first}{port_flag}\n  quorate heal{port_flag}");
        println!("\nKill a server, and start it again:");
        println!("  quorate kill {last}{port_flag}\n  quorate restart {last}{port_flag}");
    }
    println!(
        "\nCtrl-C stops the cluster. The data of cp stays in {}, but ap is not stored.",
        args.data.display()
    );
}

impl DevArgs {
    /// Returns the number of processes that the cluster needs, including this one.
    pub fn processes(&self) -> usize {
        1 + known_nodes(&self.data).len().max(self.nodes.into())
    }

    fn client_port(&self, id: u16) -> u16 {
        self.http_port + id - 1
    }

    fn peer_port(&self, id: u16) -> u16 {
        self.client_port(id) + PEER_PORT_OFFSET
    }

    fn control_port(&self) -> u16 {
        self.http_port - CONTROL_PORT_OFFSET
    }

    fn url(&self, id: u16) -> String {
        format!("http://127.0.0.1:{}", self.client_port(id))
    }

    /// Returns the flags of `quorate serve` for one node of a cluster that consists of `all_ids`.
    fn flags_of_node(&self, id: u16, all_ids: &[u16]) -> Vec<(&'static str, String)> {
        let seeds = all_ids.iter().map(|&seed| loopback(self.peer_port(seed))).collect::<Vec<_>>();

        // The live page may be served by any node, and a node that has just started may not know
        // the other nodes' addresses yet.
        let mut origins = Vec::new();
        for &other in all_ids {
            for host in ["127.0.0.1", "localhost"] {
                origins.push(format!("http://{host}:{}", self.client_port(other)));
            }
        }

        let mut flags = vec![
            // The cluster derives the node id from the name.
            ("--name", format!("node-{id}")),
            ("--http", loopback(self.client_port(id))),
            ("--peer", loopback(self.peer_port(id))),
            ("--data", node_directory(&self.data, id).display().to_string()),
            ("--mode", self.mode.to_string()),
            ("--conflicts", self.conflicts.as_str().to_owned()),
            ("--seeds", seeds.join(",")),
            ("--bootstrap-expect", all_ids.len().to_string()),
            ("--allow-origin", origins.join(",")),
            ("--control", loopback(self.control_port())),
        ];
        flags.extend(self.allow_host.iter().map(|host| ("--allow-host", host.clone())));
        flags
    }
}

/// One node of the cluster, as a program for its supervisor to run.
struct LocalNode {
    id: u16,
    /// The node's own data directory.
    data: PathBuf,
    /// The path of the `quorate` executable.
    program: PathBuf,
    /// The flags of `quorate serve`, each with its value.
    flags: Vec<(&'static str, String)>,
    /// The channel for reporting an exit while the cluster starts. It is closed afterwards.
    startup_failures: UnboundedSender<String>,
}

impl Program for LocalNode {
    fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        // The seeds include every node, so there is no need to wait for an existing cluster to make
        // contact before bootstrapping.
        command.args(["serve", "--exit-with-stdin", "--enable-faults", "--found-after-ms", "0"]);
        command.arg("--count-from-one");
        for (flag, value) in &self.flags {
            command.arg(flag).arg(value);
        }

        // The user's `QUORATE_*` variables are meant for other commands.
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("QUORATE_") {
                command.env_remove(name);
            }
        }
        if std::env::var_os(logging::FILTER_VARIABLE).is_none() {
            command.env(logging::FILTER_VARIABLE, logging::LOCAL_NODE_FILTER);
        }
        command
    }

    fn on_stderr_line(&self, line: &str) {
        eprintln!("server {}: {}", self.id, line.strip_prefix("quorate: ").unwrap_or(line));
    }

    fn on_exit(&self, reason: &str) -> bool {
        if is_removed(&self.data, self.id) {
            println!("the others continue without server {}", self.id);
            return false;
        }

        // If the channel is still open, the cluster is starting, and the whole command fails.
        let failure = format!("server {} has exited ({reason})", self.id);
        if self.startup_failures.send(failure.clone()).is_ok() {
            return false;
        }

        println!("{failure} and is being restarted");
        true
    }
}

/// Reads the identities of the nodes that joined the cluster in earlier runs.
fn known_nodes(cluster_directory: &Path) -> BTreeMap<u16, StoredIdentity> {
    let mut known = BTreeMap::new();
    for id in 1..=SERVERS_MAX {
        if let Ok(node) = identity::read(&node_directory(cluster_directory, id))
            && !node.cluster.is_empty()
        {
            known.insert(id, node);
        }
    }
    known
}

/// Returns whether a node has recorded its own removal from the cluster.
fn is_removed(directory: &Path, id: u16) -> bool {
    identity::read(directory).is_ok_and(|node| node.removed.contains(&NodeId::from(id)))
}

fn node_directory(cluster_directory: &Path, id: u16) -> PathBuf {
    cluster_directory.join(id.to_string())
}

fn loopback(port: u16) -> String {
    format!("127.0.0.1:{port}")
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
