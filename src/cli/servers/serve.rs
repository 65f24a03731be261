//! `quorate serve`: runs one node.
//!
//! The node itself is the crate `quorate_server`. This file takes it through the life of a process:
//!
//! 1. Start: read the data directory, and find or bootstrap the cluster.
//! 2. Serve, until the process is asked to stop or the node is removed from its cluster.
//! 3. Drain, unless the node was removed: keep serving while load balancers move clients away.
//! 4. Stop.
//!
//! Under [systemd](super::systemd), the process also reports its start and its stop.

#![allow(unsafe_code)]
#![deny(clippy::print_stderr, clippy::print_stdout)]

use std::convert::Infallible;
use std::time::Duration;

use anyhow::bail;
use clap::Args;
use quorate_server::{
    Config, Env, LogFormat, RunningNode, STDERR, STDOUT, ServeArgs, end_process_on_panic,
};
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::io::AsyncReadExt;
use tokio::signal::unix::{SignalKind, signal};

use super::health::HealthArgs;
use super::systemd::{self, Readiness, SystemdArgs};
use crate::cli::{Exit, logging};

#[derive(Args, Debug)]
pub(crate) struct ServeCommand {
    #[command(flatten)]
    pub node: ServeArgs,
    #[command(flatten)]
    systemd: SystemdArgs,
}

/// The error of a node that was removed from its cluster, with a message for the operator.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct RemovedError(String);

/// Runs a node until SIGINT or SIGTERM, or until it is removed from its cluster.
pub(crate) fn run(command: ServeCommand) -> anyhow::Result<Exit> {
    let ready_timeout = command.systemd.ready_timeout();
    let args = command.node;
    let health = HealthArgs::of_node(&args);
    let idle_when_removed = args.idle_when_removed;
    let log_format = args.log_format;
    let config = match Config::try_from(args) {
        Ok(config) => config,
        Err(reason) => return Ok(crate::cli::usage(&reason.to_string())),
    };

    end_process_on_panic();
    raise_descriptor_limit();
    crate::cli::keep_files_private();
    let runtime = crate::cli::runtime()?;
    log_warnings(&config, log_format);

    let result = match runtime.block_on(run_node(config, &health, ready_timeout)) {
        Ok(()) => Ok(Exit::Yes),
        Err(error) if error.is::<RemovedError>() => {
            STDERR.line(&format!("quorate: {error}"));
            // Some supervisors restart a process whatever its exit code, so the process can idle.
            if idle_when_removed {
                systemd::report_failed_start();
                runtime.block_on(stop_signal());
            }
            Ok(Exit::Removed)
        }
        Err(error) => Err(error),
    };

    // Dropping the runtime would wait for the thread that still reads standard input.
    runtime.shutdown_background();
    result
}

fn log_warnings(config: &Config, log_format: LogFormat) {
    for warning in config.warnings() {
        match log_format {
            LogFormat::Text => STDERR.line(&format!("warning: {warning}")),
            LogFormat::Json => tracing::warn!(target: logging::CONFIGURATION, "{warning}"),
        }
    }
}

/// Takes a node from its start to its stop. Fails with [`RemovedError`] if the node was removed.
async fn run_node(
    config: Config,
    health: &HealthArgs,
    ready_timeout: Duration,
) -> anyhow::Result<()> {
    let exit_with_stdin = config.exit_with_stdin;
    let drain_time = config.drain;

    let Some(node) = start_node(config, health, ready_timeout).await? else {
        return Ok(());
    };
    if cfg!(debug_assertions) {
        tracing::warn!(
            target: "quorate::debug_build",
            "this is a debug build, which is many times slower than a release build: build with \
             --release for production or benchmarks"
        );
    }
    STDOUT.line(&node.greeting());

    // The node serves in its own tasks. The last two branches only report on it.
    let check_readiness = async || match node.check_ready().await {
        Ok(()) => Readiness::Ready,
        Err(reason) => Readiness::NotReady(reason),
    };
    let removal = tokio::select! {
        () = stop_signal() => None,
        () = stdin_ended(), if exit_with_stdin => None,
        reason = node.removed() => Some(RemovedError(reason)),
        never = announce_join(&node) => match never {},
        never = systemd::report_start(ready_timeout, check_readiness) => match never {},
    };
    if let Some(error) = removal {
        node.stop().await;
        bail!(error);
    }

    // A second signal skips the drain.
    systemd::report_stop(drain_time);
    tokio::select! {
        () = node.drain(drain_time) => {}
        () = stop_signal() => {}
    }
    node.stop().await;
    Ok(())
}

/// Starts a node. This may take a long time, because a cluster bootstraps only after all its nodes
/// have started. Returns `None` if the process is asked to stop meanwhile.
async fn start_node(
    config: Config,
    health: &HealthArgs,
    ready_timeout: Duration,
) -> anyhow::Result<Option<RunningNode>> {
    let exit_with_stdin = config.exit_with_stdin;

    // Reading the data and finding the cluster get their own, longer timeout, because a node that
    // replaces its former self waits for 10 s.
    let start_timeout = 2 * ready_timeout;
    let check_readiness = async || Readiness::NotReady(health.waiting_reason().await);
    let started = tokio::select! {
        biased;
        started = RunningNode::start(config, Env::system()) => started,
        () = stop_signal() => return Ok(None),
        () = stdin_ended(), if exit_with_stdin => return Ok(None),
        never = systemd::report_start(start_timeout, check_readiness) => match never {},
    };

    match started {
        Ok(node) => Ok(Some(node)),
        Err(error) if error.is_removed() => bail!(RemovedError(error.to_string())),
        Err(error) => Err(error.into()),
    }
}

/// Prints a line when a new node has finished joining its cluster.
async fn announce_join(node: &RunningNode) -> Infallible {
    STDOUT.line(&node.joined().await);
    std::future::pending().await
}

/// Ignores two signals that would kill this process in silence. A node that has files to reload
/// handles SIGHUP later, and without SIGXFSZ, a write beyond `ulimit -f` returns an error.
pub(crate) fn ignore_signals() {
    for signal in [libc::SIGHUP, libc::SIGXFSZ] {
        // SAFETY: no handler is installed.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
}

/// Raises the soft limit of open files to the hard limit. The soft limit is often 1,024, and a node
/// can have more connections than that.
pub(crate) fn raise_descriptor_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!("cannot raise the limit of open files: {error}");
    }
}

/// Waits for SIGINT or SIGTERM. The handlers are installed when the future is first polled.
pub(crate) async fn stop_signal() {
    let Ok(mut terminate) = signal(SignalKind::terminate()) else {
        let _ = tokio::signal::ctrl_c().await;
        return;
    };
    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        _ = terminate.recv() => {}
    }
}

/// Waits until standard input is closed. If it is a pipe from the parent process, this detects the
/// parent's exit, even after SIGKILL.
async fn stdin_ended() {
    let mut stdin = tokio::io::stdin();
    let mut ignored = [0; 64];
    while stdin.read(&mut ignored).await.is_ok_and(|bytes| bytes > 0) {}
}
