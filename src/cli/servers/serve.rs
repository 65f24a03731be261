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

#![deny(clippy::print_stderr, clippy::print_stdout)]

use std::convert::Infallible;
use std::time::Duration;

use clap::Args;
use quorate_process::{STDERR, STDOUT};
use quorate_server::{Config, Env, LogFormat, RunningNode, ServeArgs, end_process_on_panic};
use tokio::io::AsyncReadExt;

use super::health::HealthArgs;
use super::process_limits::raise_descriptor_limit;
use super::systemd::{self, Readiness, SystemdArgs};
use crate::cli::os_signals::stop_signal;
use crate::cli::{Exit, logging};

#[derive(Args, Debug)]
pub(crate) struct ServeCommand {
    #[command(flatten)]
    pub node: ServeArgs,
    #[command(flatten)]
    systemd: SystemdArgs,
}

/// The reason why a node no longer runs.
enum NodeEnd {
    /// The process was asked to stop.
    Stopped,
    /// The node was removed from its cluster. The message is for the operator.
    Removed { message: String },
}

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
        Ok(NodeEnd::Stopped) => Ok(Exit::Yes),
        Ok(NodeEnd::Removed { message }) => {
            STDERR.line(&format!("quorate: {message}"));
            // Some supervisors restart a process whatever its exit code. `--idle-when-removed`
            // prevents a loop of restarts.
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

/// Takes a node from its start to its stop. `ready_timeout` is the time after which systemd learns
/// that the node is not ready.
async fn run_node(
    config: Config,
    health: &HealthArgs,
    ready_timeout: Duration,
) -> anyhow::Result<NodeEnd> {
    let exit_with_stdin = config.exit_with_stdin;
    let drain_time = config.drain;

    // The start may take long, because a cluster bootstraps only after all its nodes have started.
    // It gets a longer timeout, because a node that replaces its former self waits for 10 s.
    let start_timeout = 2 * ready_timeout;
    let check_readiness = async || Readiness::NotReady(health.waiting_reason().await);
    let starting = async {
        match RunningNode::start(config, Env::system()).await {
            Ok(node) => Ok((node.opened().await, node)),
            Err(error) => Err(error),
        }
    };
    let started = tokio::select! {
        biased;
        started = starting => started,
        () = stop_request(exit_with_stdin) => return Ok(NodeEnd::Stopped),
        never = systemd::report_start(start_timeout, check_readiness) => match never {},
    };
    let (is_open, node) = match started {
        Ok(started) => started,
        Err(error) if error.is_removed() => {
            return Ok(NodeEnd::Removed { message: error.to_string() });
        }
        Err(error) => return Err(error.into()),
    };
    if is_open {
        greet(&node);
    }

    // The node serves in its own tasks, so this task only waits for the end.
    let end = tokio::select! {
        biased;
        () = stop_request(exit_with_stdin) => NodeEnd::Stopped,
        message = node.removed() => NodeEnd::Removed { message },
        never = announce_join(&node) => match never {},
        never = report_readiness(&node, ready_timeout) => match never {},
    };

    if let NodeEnd::Stopped = end {
        drain(&node, drain_time).await;
    }
    node.stop().await;
    Ok(end)
}

/// Prints that the node has started.
fn greet(node: &RunningNode) {
    if cfg!(debug_assertions) {
        tracing::warn!(
            target: "quorate::debug_build",
            "this is a debug build, which is many times slower than a release build: build with \
             --release for production or benchmarks"
        );
    }
    STDOUT.line(&node.greeting());
}

/// Prints a line when a new node has finished joining its cluster. Never returns.
async fn announce_join(node: &RunningNode) -> Infallible {
    STDOUT.line(&node.joined().await);
    std::future::pending().await
}

/// Reports to systemd when the node has become ready. Never returns.
async fn report_readiness(node: &RunningNode, timeout: Duration) -> Infallible {
    let check = async || match node.check_ready().await {
        Ok(()) => Readiness::Ready,
        Err(reason) => Readiness::NotReady(reason),
    };
    systemd::report_start(timeout, check).await
}

/// Lets the node drain, unless another signal cuts that short.
async fn drain(node: &RunningNode, time: Duration) {
    systemd::report_stop(time);
    tokio::select! {
        () = node.drain(time) => {}
        () = stop_signal() => {}
    }
}

/// Waits for SIGINT or SIGTERM or, with `--exit-with-stdin`, for the end of standard input.
async fn stop_request(exit_with_stdin: bool) {
    tokio::select! {
        biased;
        () = stop_signal() => {}
        () = stdin_ended(), if exit_with_stdin => {}
    }
}

/// Waits until standard input is closed. If it is a pipe from the parent process, this detects the
/// parent's exit, even after SIGKILL.
async fn stdin_ended() {
    let mut stdin = tokio::io::stdin();
    let mut ignored = [0; 64];
    while stdin.read(&mut ignored).await.is_ok_and(|bytes| bytes > 0) {}
}
