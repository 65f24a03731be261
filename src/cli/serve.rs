//! `quorate serve`: runs one node, and lets it join its cluster.

#![deny(clippy::print_stderr, clippy::print_stdout)]

use anyhow::bail;
use quorate_client::Client;
use quorate_server::{Config, JoinArgs, RunningNode, STDERR, STDOUT, ServeArgs, World, end_process_on_panic, identity};
use tokio::io::AsyncReadExt;

use super::Exit;
use super::connect::{AccessFiles, UsageError};
use super::join::{ClusterEntry, RemovedError};

/// Keeps SIGHUP from ending this process. A node that has files to read again listens for it later.
pub(super) fn ignore_sighup() {
    // SAFETY: no handler is installed.
    unsafe { libc::signal(libc::SIGHUP, libc::SIG_IGN) };
}

/// Runs a node until SIGINT or SIGTERM, or until it was removed from its cluster.
pub(super) fn run(args: ServeArgs) -> anyhow::Result<Exit> {
    let idle_when_removed = args.idle_when_removed;
    let parsed = cluster_entry(&args.join).and_then(|entry| Ok((entry, Config::try_from(args)?)));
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
            Some(entry) => config.joining = Some(entry.find_cluster(&config).await?),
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
                    Ok(role) => {
                        STDOUT.line(&format!("node {} has joined the cluster as a {role}", node.id()));
                        std::future::pending().await
                    }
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

/// Returns the servers of `--join`, if any were given.
fn cluster_entry(args: &JoinArgs) -> Result<Option<ClusterEntry>, UsageError> {
    if args.urls.is_empty() {
        return Ok(None);
    }
    let files = AccessFiles {
        credential: args.credential.as_deref(),
        roots: args.tls_roots.as_deref(),
        cert: args.tls_cert.as_deref(),
        key: args.tls_key.as_deref(),
    };
    ClusterEntry::new(args, files.add_to(Client::builder())?).map(Some).map_err(UsageError)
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
