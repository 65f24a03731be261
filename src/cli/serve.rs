//! `quorate serve`: runs one node, and lets it join its cluster.

#![deny(clippy::print_stderr, clippy::print_stdout)]

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, bail};
use quorate_api::{ClusterStatus, Code, NodeId};
use quorate_client::{Builder, Call, Cause, Client, Error};
use quorate_server::{
    ClusterToJoin, Config, JoinArgs, RunningNode, STDERR, STDOUT, ServeArgs, World, end_process_on_panic, identity,
};
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, sleep};

use super::Exit;
use super::connect::{AccessFiles, UsageError};

/// How long one call of a joining node may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node may take to join before it logs why it has not joined yet.
const LOG_AFTER: Duration = Duration::from_secs(5);
/// The pause after a call that failed.
const RETRY_PAUSE: Duration = Duration::from_millis(300);

/// Keeps SIGHUP from ending this process. A node that has files to read again listens for it later.
pub(super) fn ignore_sighup() {
    // SAFETY: no handler is installed.
    unsafe { libc::signal(libc::SIGHUP, libc::SIG_IGN) };
}

/// The end of a node that was removed from its cluster, with one line for its operator.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct RemovedError(String);

/// Runs a node until SIGINT or SIGTERM, or until it was removed from its cluster.
pub(super) fn run(args: ServeArgs) -> anyhow::Result<Exit> {
    let idle_when_removed = args.idle_when_removed;
    let parsed = ClusterEntry::new(&args.join).and_then(|entry| Ok((entry, Config::try_from(args)?)));
    let (entry, mut config) = match parsed {
        Ok(parsed) => parsed,
        Err(UsageError(why)) => return Ok(super::usage(&why)),
    };
    end_process_on_panic();
    raise_descriptor_limit();
    super::keep_files_private();
    let runtime = super::runtime()?;
    let done = runtime.block_on(async {
        let (exit_with_stdin, drain) = (config.exit_with_stdin, config.drain);
        match &entry {
            Some(_) if identity::is_taken(&config.data) => {}
            Some(entry) => {
                let own = config.advertise_peer.clone().unwrap_or_else(|| config.peer.to_string());
                config.joining = Some(entry.find_cluster(config.id, &own).await?);
            }
            None => {}
        }
        for warning in config.security.warnings(config.http, config.peer) {
            STDERR.line(&format!("warning: {warning}"));
        }
        // This may take long, because a cluster is founded once all its nodes were started.
        let node = tokio::select! {
            biased;
            node = RunningNode::start(config, World::system()) => match node {
                Err(error) if error.is_removed() => bail!(RemovedError(error.to_string())),
                node => node?,
            },
            () = stop_signal() => return Ok(Exit::Yes),
            () = stdin_ended(), if exit_with_stdin => return Ok(Exit::Yes),
        };
        STDOUT.line(&node.greeting());
        match &entry {
            Some(_) if !node.is_joining() => {
                STDOUT.line("note: this node is in its cluster already: --join is ignored")
            }
            None if node.is_joining() => STDOUT.line(&format!(
                "note: node {} has not joined its cluster yet: start it with --join and the URL of a node that serves",
                node.id()
            )),
            Some(_) | None => {}
        }
        let joining = async {
            match &entry {
                Some(entry) if node.is_joining() => match entry.join(&node).await {
                    Ok(()) => std::future::pending().await,
                    Err(why) => why,
                },
                Some(_) | None => std::future::pending().await,
            }
        };
        let failed = tokio::select! {
            () = stop_signal() => None,
            () = stdin_ended(), if exit_with_stdin => None,
            why = node.removed() => Some(RemovedError(why).into()),
            why = joining => Some(why),
        };
        if failed.is_none() {
            // A second signal stops it at once.
            tokio::select! {
                () = node.drain(drain) => {}
                () = stop_signal() => {}
            }
        }
        node.stop().await;
        match failed {
            None => Ok(Exit::Yes),
            Some(why) => Err(why),
        }
    });
    let done = match done {
        Err(error) if error.is::<RemovedError>() => {
            STDERR.line(&format!("quorate: {error}"));
            if idle_when_removed {
                runtime.block_on(stop_signal());
            }
            Ok(Exit::Removed)
        }
        other => other,
    };
    // Otherwise the runtime would wait for the thread that still reads standard input.
    runtime.shutdown_background();
    done
}

/// The servers through which a new node joins its cluster.
struct ClusterEntry {
    urls: Vec<String>,
    /// A client's settings with credential and certificates, but without servers.
    builder: Builder,
    client: Client,
    is_voter: bool,
}

impl ClusterEntry {
    /// Returns none if no servers were given.
    fn new(args: &JoinArgs) -> Result<Option<Self>, UsageError> {
        if args.urls.is_empty() {
            return Ok(None);
        }
        let files = AccessFiles {
            credential: args.credential.as_deref(),
            roots: args.tls_roots.as_deref(),
            cert: args.tls_cert.as_deref(),
            key: args.tls_key.as_deref(),
        };
        let builder = files.add_to(Client::builder().timeout(CALL_TIMEOUT))?;
        let urls = args.urls.clone();
        let client = builder.clone().endpoints(&urls).build().map_err(|why| UsageError(format!("--join: {why}")))?;
        Ok(Some(Self { urls, builder, client, is_voter: !args.learner }))
    }

    /// Asks for the cluster's id and members. Fails if another node has the new node's id.
    async fn find_cluster(&self, id: NodeId, own: &str) -> anyhow::Result<ClusterToJoin> {
        // If no server answers, the user who starts the node should know at once.
        let cluster = self.client.asking_once().call(Call::cluster()).await;
        let cluster = cluster.context("cannot join: --join takes the URLs of nodes that serve")?;
        if let Some(known) = cluster.nodes.iter().find(|node| node.id == id)
            && own != known.peer
        {
            bail!("node {id} is at {} already: give this node an --id that was never used", known.peer);
        }
        // Such an address leads to the machine that dials it.
        let ip = |peer: &str| peer.parse::<SocketAddr>().ok().map(|peer| peer.ip());
        if !ip(own).is_some_and(|ip| ip.is_loopback())
            && let Some(node) = cluster.nodes.iter().find(|node| ip(&node.peer).is_some_and(|ip| ip.is_unspecified()))
        {
            bail!("node {} gives {} as its address: start that node with --advertise-peer first", node.id, node.peer);
        }
        let members = cluster.nodes.into_iter().map(|node| (node.id, node.peer)).collect();
        Ok(ClusterToJoin { cluster: cluster.cluster, members })
    }

    /// Adds a running node to its cluster, and promotes the node once it has caught up. Fails only
    /// if the cluster will never accept the node.
    async fn join(&self, node: &RunningNode) -> anyhow::Result<()> {
        let (id, peer) = (node.id(), node.peer_addr());
        // The given servers may end before this node has joined.
        let client = match self.client.call(Call::cluster()).await {
            Ok(cluster) => self.with_others(id, &cluster),
            Err(_) => self.client.clone(),
        };
        repeat(async || client.call(Call::add_node(id, peer)).await.map(|_| ())).await?;
        if self.is_voter {
            repeat(async || client.call(Call::promote_node(id)).await.map(|_| ())).await?;
        }
        node.become_member().await.map_err(anyhow::Error::msg)?;
        let role = if self.is_voter { "voter" } else { "learner" };
        STDOUT.line(&format!("node {id} has joined the cluster as a {role}"));
        Ok(())
    }

    /// Returns a client of the given servers, and after them of the cluster's other nodes.
    fn with_others(&self, id: NodeId, cluster: &ClusterStatus) -> Client {
        let is_usable = |url: &&String| self.builder.clone().endpoints([*url]).build().is_ok();
        let others = cluster.nodes.iter().filter(|node| node.id != id).filter_map(|node| node.http.as_ref());
        let others = others.filter(|url| !self.urls.contains(url)).filter(is_usable);
        let all = self.builder.clone().endpoints(&self.urls).endpoints(others);
        all.build().unwrap_or_else(|_| self.client.clone())
    }
}

/// Repeats a call until it succeeds. Fails if the cluster refuses for good.
async fn repeat(call: impl AsyncFn() -> Result<(), Error>) -> anyhow::Result<()> {
    let (began, mut logged) = (Instant::now(), None);
    loop {
        let error = match call().await {
            Ok(()) => return Ok(()),
            Err(error) => error,
        };
        if let Some(Cause::Rejected { code, detail }) = error.cause()
            && !code.is_transient()
        {
            let why = format!("the cluster does not let this node in: {detail} ({})", code.row().text);
            return Err(if *code == Code::NodeRemoved { RemovedError(why).into() } else { anyhow::Error::msg(why) });
        }
        let why = error.to_string();
        // A new node always lacks a part of the log at first, which is not worth a line.
        if began.elapsed() > LOG_AFTER && logged.as_ref() != Some(&why) {
            tracing::warn!("not in the cluster yet: {why}");
            logged = Some(why);
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Raises the limit of open files as far as the process may. It is often 1,024, and a node has more
/// connections than that.
pub(super) fn raise_descriptor_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(e) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!("the limit of open files stays as it was: {e}");
    }
}

/// Waits for SIGINT or SIGTERM.
pub(super) async fn stop_signal() {
    use tokio::signal::unix::{SignalKind, signal};
    match signal(SignalKind::terminate()) {
        Ok(mut terminate) => {
            tokio::select! {
                _ = tokio::signal::ctrl_c() => {}
                _ = terminate.recv() => {}
            }
        }
        Err(_) => {
            let _ = tokio::signal::ctrl_c().await;
        }
    }
}

/// Waits until standard input is closed. With a pipe from its parent, a node so ends with its
/// parent, however the parent ends.
async fn stdin_ended() {
    let mut stdin = tokio::io::stdin();
    let mut ignored = [0; 64];
    while matches!(stdin.read(&mut ignored).await, Ok(1..)) {}
}
